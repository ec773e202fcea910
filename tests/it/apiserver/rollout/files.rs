//! No command writes or prints an EncryptionConfiguration that kube-apiserver rejects.

use std::process::Stdio;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::{Context as _, Testbed, encryption_config};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{ChildStdout, Command};
use tokio::time::timeout;

use super::{ENABLE, command, refuses, run};
use crate::DAEMON;
use crate::apiserver::reencrypt::files::with_manifest;
use crate::support::{COMMAND_TIMEOUT, Run as _};

/// The file to which each row of [`OPTIONS`] applies.
const ORIGINAL: &str = "secrets: PLAIN | pods: V1";

/// Options of `enable`, and the entry that they would add to [`ORIGINAL`].
const OPTIONS: &[(&str, &str)] = &[
    ("--resource events,events.events.k8s.io", "events.events.k8s.io: PLAIN"),
    ("--resource ingresses.extensions", "ingresses.extensions: PLAIN"),
    ("--resource ConfigMaps", "ConfigMaps: PLAIN"),
    ("--resource *", "'*': PLAIN"),
    ("--resource configmaps.*", "'configmaps.*': PLAIN"),
    ("--resource apiserveripinfo", "apiserveripinfo: PLAIN"),
    ("--resource serviceipallocations", "serviceipallocations: PLAIN"),
    ("--resource servicenodeportallocations", "servicenodeportallocations: PLAIN"),
    ("--resource a:b", "'a:b': {kms: {apiVersion: v2, name: 'vault-v2-a:b', endpoint: SOCKET}}"),
    ("--name a:b", "nodes: {kms: {apiVersion: v2, name: 'a:b', endpoint: SOCKET}}"),
    ("--name=", "nodes: {kms: {apiVersion: v2, name: '', endpoint: SOCKET}}"),
    ("--name vault-v1", "nodes: {kms: {apiVersion: v2, name: vault-v1, endpoint: SOCKET}}"),
];

/// Entries that follow the one for Secrets in an existing file, and whether they are valid. `KEYn` is
/// a key of n bytes.
const ENTRIES: &[(&str, bool)] = &[
    (": PLAIN", false),
    ("pods: ", false),
    ("pods, pods.: PLAIN", false),
    ("pods: PLAIN | pods: AES", true),
    ("pods, '*.': PLAIN", false),
    ("'*.*', jobs.batch: PLAIN", false),
    ("'*.apps', '*.batch', pods: PLAIN", true),
    ("'*.apps': PLAIN | deployments.apps: AES", false),
    ("'*.apps': PLAIN | '*.apps': AES", false),
    ("'*.*': PLAIN | '*.apps': AES", false),
    ("deployments.apps: AES | '*.apps': PLAIN | '*.*': PLAIN", true),
    ("'*.events.k8s.io': PLAIN", false),
    ("pods: {}", false),
    ("pods: {rot13: {}}", false),
    ("pods: {identity: {name: a}}", false),
    ("pods: {identity: {}, aescbc: {keys: [{name: a, secret: KEY16}]}}", false),
    ("pods: {identity: {}, aescbc: null}", true),
    ("pods: {aescbc: {keys: []}}", false),
    ("pods: {aescbc: {keys: [{secret: KEY16}]}}", false),
    ("pods: {aescbc: {keys: [{name: a}]}}", false),
    ("pods: {aescbc: {keys: [{name: a, Secret: KEY16}]}}", false),
    ("pods: {aescbc: {keys: [{name: a, secret: 'not Base64'}]}}", false),
    ("pods: {aescbc: {keys: [{name: a, secret: KEY20}]}}", false),
    ("pods: {aescbc: {keys: [{name: a, secret: \"AAAAAAAAAAAAAAAAAAAAAB==\\n\"}]}}", true),
    ("pods: {aesgcm: {keys: [{name: a, secret: KEY24}, {name: b, secret: KEY32}]}}", true),
    ("pods: {secretbox: {keys: [{name: a, secret: KEY16}]}}", false),
    ("pods: {secretbox: {keys: [{name: a, secret: KEY32}]}}", true),
    ("pods: V1 | nodes: V1", false),
    ("pods: {kms: {name: 'a:b', endpoint: SOCKET, cachesize: -1, timeout: 1m0.5s}}", true),
    ("pods: {kms: {name: a, endpoint: SOCKET, cachesize: 0}}", false),
    ("pods: {kms: {name: a, endpoint: SOCKET, cacheSize: 1}}", false),
    ("pods: {kms: {name: a, endpoint: SOCKET, apiVersion: v2, cachesize: 1}}", false),
    ("pods: {kms: {name: a, endpoint: SOCKET, apiVersion: v3}}", false),
    ("pods: {kms: {name: a, endpoint: SOCKET, timeout: 0s}}", false),
    ("pods: {kms: {name: a, endpoint: SOCKET, timeout: -3s}}", false),
    ("pods: {kms: {name: a, endpoint: SOCKET, timeout: 3}}", false),
    ("pods: {kms: {name: a, endpoint: SOCKET, timeout: 1d}}", false),
    ("pods: {kms: {name: a}}", false),
    ("pods: {kms: {name: a, endpoint: /run/kms.sock}}", false),
    ("pods: {kms: {name: a, endpoint: 'tcp://127.0.0.1:1'}}", false),
    ("pods: {kms: {name: a, endpoint: 'unix:///run/100%.sock'}}", false),
];

/// Replacements in the text of an existing file, and whether the result is valid.
const EDITS: &[(&str, &str, bool)] = &[
    ("kind: EncryptionConfiguration\n", "", false),
    ("config.k8s.io/v1", "config.k8s.io/v1beta1", false),
    ("kind: ", "metadata: {name: a}\nkind: ", false),
    ("providers: ", "comment: a, providers: ", false),
    (
        "apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration",
        "v1\nkind: EncryptionConfig",
        true,
    ),
];

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn files_are_validated_as_by_kube_apiserver() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        let mut mismatches = Vec::new();
        for (options, entry) in OPTIONS {
            let result = file_text(&bed, &format!("{ORIGINAL} | {entry}"));
            assert!(!is_accepted(&bed, &result).await?, "kube-apiserver accepts {entry}");
            if print(&bed, &file_text(&bed, ORIGINAL), options).await?.is_some() {
                mismatches.push(options.to_string());
            }
        }

        let with_entries = ENTRIES.iter().map(|(entries, is_valid)| {
            (*entries, file_text(&bed, &format!("secrets: PLAIN | {entries}")), *is_valid)
        });
        let edited = EDITS.iter().map(|(old, new, is_valid)| {
            (*new, file_text(&bed, ORIGINAL).replace(old, new), *is_valid)
        });
        for (row, text, is_valid) in with_entries.chain(edited) {
            assert_eq!(is_accepted(&bed, &text).await?, is_valid, "{row}");
            let agrees = match print(&bed, &text, "--resource secrets").await? {
                Some(printed) => is_valid && is_accepted(&bed, &printed).await?,
                None => !is_valid,
            };
            if !agrees {
                mismatches.push(row.to_owned());
            }
        }
        assert_eq!(mismatches, Vec::<String>::new());
        Ok(())
    })
    .await
}

fn file_text(bed: &Testbed, entries: &str) -> String {
    let text = encryption_config(entries, bed.daemon.socket());
    [16, 20, 24, 32].into_iter().fold(text, |text, size| {
        text.replace(&format!("KEY{size}"), &BASE64_STANDARD.encode(vec![0; size]))
    })
}

/// Whether kube-apiserver loads the file.
async fn is_accepted(bed: &Testbed, text: &str) -> lab::Result<bool> {
    match bed.kubernetes.configure(0, text).await {
        Ok(()) => Ok(true),
        Err(error) if error.to_string().contains("rejects the EncryptionConfiguration") => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Returns the file with which `enable --print` follows `text`, or `None` if it refuses.
async fn print(bed: &Testbed, text: &str, options: &str) -> lab::Result<Option<String>> {
    let path = bed.etcd.directory().join("printed.yaml");
    std::fs::write(&path, text)?;
    let mut command = bed.command("enable");
    let output =
        command.args(options.split(' ')).args(["--print", "--file"]).arg(path).run().await?;
    assert_eq!(output.code == 3, !output.stdout.is_empty(), "{output}");
    Ok((output.code == 3).then_some(output.stdout))
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn both_names_of_events_are_refused() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        let both_names = "enable --apply --resource events,events.events.k8s.io";
        refuses(&bed, both_names, 1, "its objects are stored as `events`").await.map(drop)
    })
    .await
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_misspelled_resource_is_refused_without_a_file() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        let mut enable = bed.command("enable");
        enable.args(["--apply", "--wait=1s", "--resource=widget.example.com"]);
        let manifest =
            "spec: {containers: [command: [kube-apiserver, --advertise-address=10.9.0.1]]}";
        let (code, text) = with_manifest(enable, manifest).run().await?.code_and_text();
        assert!(code == 1 && text.contains("did you mean `widgets.example.com`?"), "{text}");
        Ok(())
    })
    .await
}

/// The file is valid, but nothing listens on the socket that kube-apiserver sees.
#[tokio::test]
#[ignore = "needs kube-apiserver, etcd and user namespaces"]
async fn a_rejected_file_can_be_undone() -> lab::Result {
    lab::with_kubernetes(async || {
        let bed = Testbed::start(DAEMON, 1, "secrets: PLAIN").await?;
        let path = bed.kubernetes.encryption_file(0);
        let original = std::fs::read(&path)?;
        bed.kubernetes.mount_on_node(0, "/dev/null".as_ref(), bed.daemon.socket()).await?;
        let mut rollout = command(&bed, 0, ENABLE).stdout(Stdio::piped()).spawn()?;
        let output = rollout.stdout.take().context("no output")?;
        let message = find_line(output, "Action required: ").await?;
        rollout.kill().await?;

        assert!(message.contains("Do not restart kube-apiserver"), "{message}");
        let rollback = message.split('`').nth(1).context("no command")?;
        assert_eq!(Command::new("sh").args(["-c", rollback]).run().await?.code, 0);
        assert_eq!(std::fs::read(&path)?, original);

        // The restart also removes the mount.
        bed.kubernetes.restart(0, &[]).await?;
        assert_eq!(run(&bed, 0, ENABLE).await?.0, 0);
        assert!(!path.with_extension("yaml.before-reload").exists());
        Ok(())
    })
    .await
}

/// Reads the output of a running command up to the first line that contains `phrase`.
async fn find_line(output: ChildStdout, phrase: &str) -> lab::Result<String> {
    let mut lines = BufReader::new(output).lines();
    loop {
        let line =
            timeout(COMMAND_TIMEOUT, lines.next_line()).await.context("no further line")??;
        let line = line.context(format!("the command ended without {phrase:?}"))?;
        println!("{line}");
        if line.contains(phrase) {
            return Ok(line);
        }
    }
}
