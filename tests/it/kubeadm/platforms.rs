//! The examples in `config/examples`, for control planes that another tool manages. Each test reads the example files
//! themselves, and replaces only what is specific to a site, such as Vault's address.

use lab::{Context, Machine};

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

/// How many Secrets the database file and the write-ahead log of an etcd member contain, including old revisions.
#[derive(Debug)]
pub(super) struct SecretsOnDisk {
    pub(super) unencrypted: usize,
    pub(super) encrypted: usize,
}

impl SecretsOnDisk {
    /// Searches the files of the etcd member on `node`.
    pub(super) async fn find(node: &Machine) -> lab::Result<Self> {
        let files = "/var/lib/etcd/member/snap/db /var/lib/etcd/member/wal/*.wal";
        let count = async |pattern: &str| -> lab::Result<usize> {
            // grep exits with 1 if it finds nothing.
            let search = format!("{{ grep -aoP '{pattern}' {files} || [ $? = 1 ]; }} | wc -l");
            Ok(node.run(&search).await?.trim().parse()?)
        };
        Ok(Self {
            // The protobuf encoding of `apiVersion: v1` and `kind: Secret`.
            unencrypted: count(r"v1\x12\x06Secret").await?,
            encrypted: count("k8s:enc:kms:v2:vault-v2:").await?,
        })
    }

    /// Asserts that the etcd member on `node` has stored Secrets, and that none of them was ever unencrypted.
    pub(super) async fn assert_all_encrypted(node: &Machine) -> lab::Result {
        let found = Self::find(node).await?;
        assert!(found.unencrypted == 0 && found.encrypted > 0, "{found:?}");
        Ok(())
    }
}
