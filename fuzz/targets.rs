//! The functions that the fuzz targets run. They call the parsers of untrusted input. `cargo test`
//! runs the same functions with the inputs in `fuzz/corpus`.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::LazyLock;

use futures_util::FutureExt as _;
use http::{HeaderMap, StatusCode, Uri};
use tokio::io::AsyncReadExt as _;

use crate::commands::control_plane::manifest::Manifest;
use crate::commands::encryption_config::EncryptionConfig;
use crate::commands::etcd::snapshot::search::stored_values;
use crate::commands::etcd::value::Value;
use crate::config::load::{self, FileFormat, Sources};
use crate::config::settings::{KekName, WriteFormat};
use crate::keyring::envelope::{self, Ciphertext, Envelope};
use crate::keyring::{DecryptHints, KEK_ANNOTATION};
use crate::server::authority::RewriteAuthority;
use crate::transit::{VaultCiphertext, wire};
use crate::vault::{EndpointName, Response, Verb, health_check};

/// Runs a target with an input.
pub type Run = fn(&[u8]);

/// The targets by name. The corpus of a target is in `fuzz/corpus/<name>`.
pub const TARGETS: [(&str, Run); 6] = [
    ("authority", authority),
    ("ciphertext", ciphertext),
    ("config", config),
    ("etcd_value", etcd_value),
    ("kubernetes_yaml", kubernetes_yaml),
    ("vault_response", vault_response),
];

/// Rewrites `:authority` in the bytes of an HTTP/2 connection. The result must not depend on the
/// size of the reads, and rewriting the result again must not change it.
pub fn authority(input: &[u8]) {
    let whole = rewrite(input, 1 << 16);
    let chunk = input.last().map_or(1, |byte| 1 + usize::from(*byte));
    assert_eq!(rewrite(input, chunk), whole, "in chunks of {chunk} bytes");
    if let Some(whole) = whole {
        assert_eq!(rewrite(&whole, 1 << 16).as_ref(), Some(&whole), "rewritten again");
    }
}

/// `None` if a header block is too large.
fn rewrite(input: &[u8], chunk: usize) -> Option<Vec<u8>> {
    let mut stream = RewriteAuthority::new(input);
    let (mut output, mut buffer) = (Vec::new(), vec![0; chunk]);
    loop {
        let read = stream.read(&mut buffer).now_or_never().expect("a slice is always ready");
        match read {
            Ok(0) => return Some(output),
            Ok(length) => output.extend_from_slice(&buffer[..length]),
            Err(_) => return None,
        }
    }
}

/// Reads a ciphertext from kube-apiserver. If it is valid, it must not change when it is written
/// and read again.
pub fn ciphertext(input: &[u8]) {
    let keks = ["kube", "old", "vault"].map(|name| KekName::try_new(name).expect("a valid name"));
    let length = input.first().map_or(0, |byte| usize::from(*byte) % 32);
    let (key_id, rest) = input.split_at(length.min(input.len()));
    let annotations = HashMap::from([(KEK_ANNOTATION.to_owned(), key_id.to_vec())]);
    let key_id = String::from_utf8_lossy(key_id).into();
    let hints = DecryptHints { key_id, annotations, ..DecryptHints::default() };
    for (bytes, hints) in [(input, &DecryptHints::default()), (rest, &hints)] {
        match envelope::parse(&keks, bytes, hints) {
            Ok(Envelope::Named { kek, ciphertext }) => {
                let written = match &ciphertext {
                    Ciphertext::Vault(vault) => envelope::encode(WriteFormat::Named, &kek, vault),
                    Ciphertext::Local(local) => local.as_str().as_bytes().to_vec(),
                };
                let again = envelope::parse(&keks, &written, &DecryptHints::default());
                assert_eq!(again.ok(), Some(Envelope::Named { kek, ciphertext }));
            }
            Ok(Envelope::Bare { ciphertext, .. }) => {
                assert_eq!(VaultCiphertext::parse(&ciphertext.to_vault()), Some(ciphertext));
            }
            Err(error) => assert_one_line(&error.to_string()),
        }
    }
}

/// A configuration file, parsed both in the native format and in the Oracle plugin's format.
pub fn config(input: &[u8]) {
    // One file for each process, because the fuzzer runs several processes.
    static FILE: LazyLock<PathBuf> = LazyLock::new(|| {
        let name = format!("vault-kms-proxy-fuzz-{}", std::process::id());
        std::env::temp_dir().join(name)
    });
    for (extension, format) in [("yaml", FileFormat::Native), ("json", FileFormat::Oracle)] {
        let file = FILE.with_extension(extension);
        std::fs::write(&file, input).expect("the temporary directory is writable");
        let sources = Sources { file: Some(file), format, ..Sources::default() };
        match load::load(&sources) {
            Ok(loaded) => assert!(!loaded.settings.keyring.keks.is_empty()),
            Err(problems) => {
                problems.iter().for_each(|problem| assert_one_line(&problem.one_line()))
            }
        }
        let _ = std::fs::remove_file(FILE.with_extension(extension));
    }
}

/// Parses a value from etcd and searches it like a page of a snapshot, which must not panic.
pub fn etcd_value(input: &[u8]) {
    stored_values(input, "/").for_each(drop);
    if let Value::Kms(kms) = Value::parse(input, &[]) {
        let _ = kms.origin();
    }
}

/// A response from Vault, or from anything else at its address. The first two bytes select the status
/// and the kind of request.
pub fn vault_response(input: &[u8]) {
    const STATUS: [u16; 12] = [200, 204, 302, 400, 403, 404, 412, 429, 472, 473, 500, 503];
    const VERBS: [Verb; 9] = [
        Verb::Encrypt,
        Verb::Decrypt,
        Verb::ReadKey,
        Verb::Login,
        Verb::LookupSelf,
        Verb::RenewSelf,
        Verb::Health,
        Verb::Read,
        Verb::Hmac,
    ];
    let [status, verb, body @ ..] = input else { return };
    let verb = VERBS[usize::from(*verb) % VERBS.len()];
    let body: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let data = body["data"].clone();
    let status = StatusCode::from_u16(STATUS[usize::from(*status) % STATUS.len()]);
    let endpoint = EndpointName::from_url(&Uri::from_static("https://vault.example:8200"));
    let response =
        Response::new(verb, status.expect("a valid status"), HeaderMap::new(), body, endpoint);
    if let Some(fault) = &response.fault {
        assert_one_line(&fault.to_string());
    }
    if let Err(error) = health_check::parse(&response) {
        assert_one_line(&error.to_string());
    }

    match wire::ciphertext(&data, None) {
        Ok(ciphertext) => {
            assert_eq!(VaultCiphertext::parse(&ciphertext.to_vault()), Some(ciphertext));
        }
        Err(error) => assert_one_line(&error),
    }
    match wire::plaintext(&data) {
        Ok(plaintext) => assert!(!plaintext.expose().is_empty()),
        Err(error) => assert_one_line(&error),
    }
    if let Ok(key) = wire::key_metadata(&data) {
        assert!(key.soft_deleted || !key.versions.is_empty());
    }
    if let Ok(hmac) = wire::hmac(&data, 1) {
        assert_eq!(hmac.len(), 32);
    }
    let _ = wire::capabilities(&data, "transit/encrypt/kube");
    if let Ok(items) = wire::batch_results(&data, "tag", 2) {
        assert_eq!(items.len(), 2);
    }
}

/// Reads a file of Kubernetes, which must not panic.
pub fn kubernetes_yaml(input: &[u8]) {
    if let Err(error) = EncryptionConfig::parse(input) {
        assert_one_line(&error.to_string());
    }
    let _ = Manifest::parse(input).and_then(|manifest| manifest.file());
}

/// A message must fit on one line of the log, and must not quote a long input.
fn assert_one_line(message: &str) {
    assert!(!message.contains(char::is_control), "{message:?}");
    assert!(message.len() < 2_000, "{message}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_corpus_of_each_fuzz_target_passes() {
        let corpus = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
        for (name, run) in TARGETS {
            let inputs = std::fs::read_dir(corpus.join(name)).unwrap();
            let inputs: Vec<_> = inputs.map(|input| input.unwrap().path()).collect();
            assert!(inputs.len() > 5, "{name} has {} inputs", inputs.len());
            for input in inputs {
                println!("{}", input.display()); // names the input that fails
                run(&std::fs::read(input).unwrap());
            }
        }
    }
}
