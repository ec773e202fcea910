//! The examples in `config/examples`, for control planes that another tool manages. Each test reads the example files
//! themselves, and replaces only what is specific to a site, such as Vault's address.

use lab::{Context, Machine};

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

/// The page about what all platforms have in common.
pub(super) const DECLARED_CLUSTERS: &str =
    include_str!("../../../docs/get-started/declared-clusters.md");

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

/// The documented commands that count Secrets in etcd's files. The first line names the files.
fn search_script() -> lab::Result<String> {
    super::block(DECLARED_CLUSTERS, "## Verify that etcd has no unencrypted Secret", "files=")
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
        Self::search(node, &search_script()?).await
    }

    /// Searches other `files` on `node`, which may contain shell patterns.
    pub(super) async fn find_in(node: &Machine, files: &str) -> lab::Result<Self> {
        let script = search_script()?;
        let (_, searches) = script.split_once('\n').context("the script has only one line")?;
        Self::search(node, &format!("files='{files}'\n{searches}")).await
    }

    async fn search(node: &Machine, script: &str) -> lab::Result<Self> {
        // grep exits with 1 if it finds nothing. If it cannot read a file, its error fails to parse as a number.
        let output = node.run(&format!("set +e +o pipefail\n{script}")).await?;
        let counts: Vec<usize> =
            output.lines().map(str::parse).collect::<Result<_, _>>().context(&output)?;
        let [unencrypted, encrypted] = counts[..] else {
            lab::fail!("expected two numbers: {output}")
        };
        Ok(Self { unencrypted, encrypted })
    }

    /// Asserts that the etcd member on `node` has stored Secrets, and that none of them was ever unencrypted.
    pub(super) async fn assert_all_encrypted(node: &Machine) -> lab::Result {
        let found = Self::find(node).await?;
        assert!(found.unencrypted == 0 && found.encrypted > 0, "{found:?}");
        Ok(())
    }
}
