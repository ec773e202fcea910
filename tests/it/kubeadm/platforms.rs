//! The examples in `config/examples`, for control planes that another tool manages. Each test reads the example files
//! themselves, and replaces only what is specific to a site, such as Vault's address.

use lab::{Context, Machine, Site};

pub(super) use crate::support::manual::DECLARED_CLUSTERS;
use crate::support::{sum_of_lines, unencrypted_secrets_search};

pub(super) mod cloud_init;
pub(super) mod cluster;
mod examples;
mod k3s;
mod static_pod;

pub(super) const ENCRYPTION: &str = include_str!("../../../config/kubernetes/encryption.yaml");
pub(super) const ENCRYPTION_READ: &str =
    include_str!("../../../config/kubernetes/encryption-1-read.yaml");
pub(super) const ENCRYPTION_WRITE: &str =
    include_str!("../../../config/kubernetes/encryption-2-write.yaml");

/// Returns the content of a file in `config/examples`.
pub(super) fn example(path: &str) -> lab::Result<String> {
    let path = format!("{}/config/examples/{path}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(&path).context(path)
}

/// Replaces a placeholder of an example. Fails if the example no longer has it.
pub(super) fn substitute(text: &str, placeholder: &str, value: &str) -> lab::Result<String> {
    let found = text.contains(placeholder).then(|| text.replace(placeholder, value));
    found.context(format!("the example does not contain {placeholder}"))
}

/// The line in the examples that users replace with the one that `vault.sh` has written.
const KNOWN_KEYS_PLACEHOLDER: &str = r#"knownKeys: ["prod-1:v1@CREATION_TIME"]"#;

/// Copies `knownKeys` from the file that `vault.sh setup prod-1` has written into an example.
async fn copy_known_keys(site: &Site, example: &str) -> lab::Result<String> {
    let line = site.administer("grep ^knownKeys: prod-1/vault-plugin.yaml").await?;
    substitute(example, KNOWN_KEYS_PLACEHOLDER, line.trim_end())
}

/// How many Secrets the database file and the write-ahead log of an etcd member contain, including old revisions.
#[derive(Debug)]
pub(super) struct SecretsOnDisk {
    pub(super) unencrypted: usize,
    pub(super) encrypted: usize,
}

impl SecretsOnDisk {
    /// Searches the files of the etcd member on `node`.
    pub(super) async fn find(node: &Machine) -> lab::Result<Self> {
        Self::find_in(node, "/var/lib/etcd").await
    }

    /// Searches other files or directories on `node`. `paths` may contain shell patterns.
    pub(super) async fn find_in(node: &Machine, paths: &str) -> lab::Result<Self> {
        let encrypted_search = format!("grep -rach k8s:enc:kms:v2:vault-v2: {paths} || [ $? = 1 ]");
        Ok(Self {
            unencrypted: sum_of_lines(&node.run(&unencrypted_secrets_search(paths)?).await?)?,
            encrypted: sum_of_lines(&node.run(&encrypted_search).await?)?,
        })
    }

    /// Asserts that the etcd member on `node` has stored Secrets, and that none of them was ever unencrypted.
    pub(super) async fn assert_all_encrypted(node: &Machine) -> lab::Result {
        let found = Self::find(node).await?;
        assert!(found.unencrypted == 0 && found.encrypted > 0, "{found:?}");
        Ok(())
    }
}
