//! Variations of the files that the commands read. Each table in `testdata` says how its expected
//! results were checked against Kubernetes.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::commands::control_plane::command_line::{CommandLine, ENCRYPTION_CONFIG_FLAG};
use crate::commands::control_plane::manifest::Manifest;
use crate::commands::control_plane::paths::{DAEMON_SOCKET, ENCRYPTION_CONFIG};
use crate::commands::encryption_config::{EncryptionConfig, Provider, SECRETS};
use crate::commands::kubernetes_yaml::{Error, parse};
use crate::commands::rollout::{desired_kubeadm_config, desired_manifest};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A file, the facts that must be read from it, and its variations.
#[derive(Deserialize)]
struct Table {
    text: String,
    expected: Map<String, Value>,
    rows: Vec<Row>,
}

/// How a variation differs from the file of its table.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Row {
    name: String,
    text: Option<String>,
    replace: BTreeMap<String, String>,
    prefix: String,
    suffix: String,
    format: Option<Format>,
    expected: Map<String, Value>,
    /// A part of the error message.
    refused: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Format {
    Utf16Le,
    Utf16Be,
    Json,
}

impl Row {
    fn file(&self, base: &str) -> Vec<u8> {
        let mut body = self.text.as_deref().unwrap_or(base).to_owned();
        for (from, to) in &self.replace {
            assert!(body.contains(from), "{}: nothing to replace", self.name);
            body = body.replace(from, to);
        }
        let text = format!("{}{body}{}", self.prefix, self.suffix);
        match self.format {
            None => text.into(),
            Some(Format::Utf16Le) => utf16(&text, u16::to_le_bytes),
            Some(Format::Utf16Be) => utf16(&text, u16::to_be_bytes),
            Some(Format::Json) => {
                serde_saphyr::from_str::<Value>(&text).unwrap().to_string().into()
            }
        }
    }
}

/// Encodes `text` with a byte order mark.
pub(crate) fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes).collect()
}

/// Checks the facts that `read` returns for each row of the table, and for each syntax.
fn check(table: &str, read: impl Fn(Vec<u8>) -> Result<Value>) {
    let table: Table = serde_saphyr::from_str(table).unwrap();
    let syntax: Vec<Row> = serde_saphyr::from_str(include_str!("testdata/syntax.yaml")).unwrap();
    let mut failures = Vec::new();
    for row in syntax.iter().chain(&table.rows) {
        let mut expected = table.expected.clone();
        expected.extend(row.expected.clone());
        match (read(row.file(&table.text)), &row.refused) {
            (Ok(facts), None) if facts.as_object() == Some(&expected) => {}
            (Err(error), Some(message)) if error.to_string().contains(message) => {}
            (Ok(facts), _) => failures.push(format!("{}: {facts}", row.name)),
            (Err(error), _) => failures.push(format!("{}: {error}", row.name)),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn with_flags(pod: &Manifest) -> Result<Manifest> {
    Ok(desired_manifest::with_flags(pod, Path::new(ENCRYPTION_CONFIG), Path::new(DAEMON_SOCKET))?)
}

#[test]
fn reads_encryption_configurations_like_kube_apiserver() {
    check(include_str!("testdata/encryption_config.yaml"), |bytes| {
        let config = EncryptionConfig::parse(bytes)?;
        assert_eq!(EncryptionConfig::parse(config.to_yaml())?, config);
        Ok(json!({
            "first_prefix": config.entry(SECRETS).unwrap().write_provider().prefixes()[0],
            "socket": config.providers().find_map(Provider::socket),
        }))
    });
}

#[test]
fn reads_manifests_like_kubelet() {
    check(include_str!("testdata/manifest.yaml"), |bytes| {
        let pod = Manifest::parse(bytes)?;
        pod.check_flags_are_known()?;
        let edit = with_flags(&pod);
        if let Ok(edited) = &edit {
            assert_eq!(with_flags(edited)?, *edited);
            assert_eq!(edited.file(), pod.file());
            assert!(edited.volume(Path::new(DAEMON_SOCKET)).is_some());
        }
        Ok(json!({
            "file": pod.file()?,
            "etcd_servers": pod.split_command_line().etcd_servers(),
            "etcd_prefix": pod.split_command_line().etcd_prefix(),
            "user": pod.non_root_user(),
            "is_editable": edit.is_ok(),
        }))
    });
}

#[test]
fn reads_cluster_configurations_like_kubeadm() {
    let original = Manifest::parse("spec: {containers: [command: [kube-apiserver]]}").unwrap();
    let pod = with_flags(&original).unwrap();
    check(include_str!("testdata/kubeadm.yaml"), |bytes| {
        // A ConfigMap contains text, so it has no encoding of its own.
        let text = super::decode(&bytes)?;
        let config_map = json!({ "data": { "ClusterConfiguration": text } });
        let config = parse(text.as_bytes())?;
        let mut added = Value::Null;
        if let Ok(Some(change)) =
            desired_kubeadm_config::change_to_add_flags(&config_map, &pod, Path::new(DAEMON_SOCKET))
        {
            added = change.patch["metadata"]["annotations"]["vault-kms-proxy.io/added"].clone();
            let removal = desired_kubeadm_config::change_to_remove_flags(&change.patch)?.unwrap();
            let restored = parse(removal.after.as_bytes())?;
            for field in ["/clusterName", "/apiServer/extraArgs", "/apiServer/extraVolumes"] {
                assert_eq!(restored.pointer(field), config.pointer(field));
            }
        }
        let flags = CommandLine::from_extra_args(&config["apiServer"]["extraArgs"]);
        Ok(json!({ "has_flag": flags.flag(ENCRYPTION_CONFIG_FLAG).is_some(), "added": added }))
    });
}

#[test]
fn reads_values_like_kubernetes() {
    // Each row has a document, and the JSON to which `ToJSON` in k8s.io/apimachinery converts it.
    let rows: Vec<(String, Value)> =
        serde_json::from_str(include_str!("testdata/values.json")).unwrap();
    for (text, expected) in rows {
        assert_eq!(parse(text.as_bytes()), Ok(expected), "{text}");
    }
}

#[test]
fn unusable_files_are_rejected() {
    let doubling = (1..40).map(|next| format!("- &{next} [*{0}, *{0}]\n", next - 1));
    let aliases = format!("- &0 a\n{}", doubling.collect::<String>());
    for (bytes, error) in [
        (aliases.as_bytes(), Error::ExcessiveAliases),
        (b"a: &a [*a]", Error::Syntax { line: 1, column: 8 }),
        (b"a: b\nsecret: *hunter2", Error::Syntax { line: 2, column: 9 }),
        (b"a:\n\tb: c", Error::Syntax { line: 2, column: 2 }),
        (b"\xff\xfea", Error::Encoding),
        ("a: b # comment\u{2028}a: c".as_bytes(), Error::LineSeparator),
    ] {
        assert_eq!(parse(bytes), Err(error));
    }
}

#[test]
fn the_work_for_a_file_is_limited() {
    let list = format!("a:\n{}", "- a\n".repeat(100_000));
    assert_eq!(parse(list.as_bytes()), Err(super::Error::TooManyValues));

    let needs_repairs = |lines| format!("a:\n{}", "- 'a'#comment\n".repeat(lines));
    assert!(parse(needs_repairs(100).as_bytes()).is_ok());
    let refused = super::Error::TooManyRepairs { limit: 14, line: 16 };
    assert_eq!(parse(needs_repairs(10_000).as_bytes()), Err(refused));
}
