//! The examples for cloud-init and Cluster API contain copies of the files in `config`. These tests keep them equal.

use lab::Context;
use serde_json::Value;

use super::{ENCRYPTION, KNOWN_KEYS_PLACEHOLDER, example};

fn parse(text: &str) -> lab::Result<Value> {
    Ok(serde_saphyr::from_str(text)?)
}

/// Returns the content of the entry for `path` in a list of files.
fn content<'a>(files: &'a Value, path: &str) -> lab::Result<&'a str> {
    let file = files.as_array().into_iter().flatten().find(|file| file["path"] == path);
    file.and_then(|file| file["content"].as_str()).context(format!("no file {path}"))
}

#[test]
fn every_node_gets_the_shipped_files() -> lab::Result {
    let init = parse(&example("kubeadm/init.yaml")?)?;
    let join = parse(&example("kubeadm/join.yaml")?)?;
    let control_plane = parse(&example("cluster-api/control-plane.yaml")?)?;
    let cluster_api = &control_plane["spec"]["kubeadmConfigSpec"];

    let mut daemon_config = parse(include_str!("../../../../config/vault-plugin.yaml"))?;
    daemon_config["vaultCACert"] = "/etc/vault-kms-proxy/ca.pem".into();
    daemon_config["knownKeys"] = parse(KNOWN_KEYS_PLACEHOLDER)?["knownKeys"].take();
    for files in [&init["write_files"], &join["write_files"], &cluster_api["files"]] {
        assert_eq!(content(files, "/etc/kubernetes/encryption/config.yaml")?, ENCRYPTION);
        assert_eq!(
            parse(content(files, "/etc/vault-kms-proxy/vault-plugin.yaml")?)?,
            daemon_config
        );
    }

    let shipped = parse(include_str!("../../../../config/kubernetes/kubeadm.yaml"))?;
    let kubeadm = parse(content(&init["write_files"], "/etc/kubernetes/kubeadm.yaml")?)?;
    assert_eq!(kubeadm["apiServer"], shipped["apiServer"]);
    assert_eq!(cluster_api["clusterConfiguration"]["apiServer"], shipped["apiServer"]);
    Ok(())
}

/// The tests on machines replace this exact text, and `kind/try.sh` the line that begins with it.
#[test]
fn the_examples_have_the_placeholder_for_the_known_key() -> lab::Result {
    for path in ["kubeadm/init.yaml", "kubeadm/join.yaml", "cluster-api/control-plane.yaml"] {
        assert!(example(path)?.contains(KNOWN_KEYS_PLACEHOLDER), "{path}");
    }
    let static_pod = example("static-pod/vault-plugin.yaml")?;
    assert!(static_pod.lines().any(|line| line.starts_with(KNOWN_KEYS_PLACEHOLDER)));
    Ok(())
}
