//! The binary that `.ci/release build` has written to `target/package`. It has another C compiler,
//! linker and optimization level than the binary of all other tests.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use lab::{Cluster, Daemon, WAIT_TIMEOUT};
use tokio::process::Command;

use crate::DAEMON;
use crate::support::Run as _;

/// Returns the path of the release's file `vault-kms-proxy-VERSION-{suffix}`.
pub(crate) fn release_file(suffix: &str) -> PathBuf {
    let name = format!("vault-kms-proxy-{}-{suffix}", env!("CARGO_PKG_VERSION"));
    Path::new(env!("CARGO_MANIFEST_DIR")).join("target/package").join(name)
}

/// Extracts the archive for `$ARCH` into `directory`. Returns the binary, or a script that runs it
/// under qemu-user if this machine has another architecture.
async fn extract(directory: &Path) -> lab::Result<PathBuf> {
    let arch = std::env::var("ARCH").unwrap_or_else(|_| std::env::consts::ARCH.to_owned());
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--strip-components=1", "--file"]);
    tar.arg(release_file(&format!("{arch}.tar.gz"))).current_dir(directory);
    assert_eq!(tar.run().await?.code, 0);

    let binary = directory.join("vault-kms-proxy");
    if arch == std::env::consts::ARCH {
        return Ok(binary);
    }
    let script = directory.join("emulated");
    let emulator = format!("qemu-{arch} -L /usr/{arch}-linux-gnu");
    std::fs::write(&script, format!("#!/bin/sh\nexec {emulator} '{}' \"$@\"\n", binary.display()))?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
    Ok(script)
}

#[tokio::test]
#[ignore = "needs the files of a release"]
async fn the_release_and_the_tested_build_decrypt_each_others_ciphertexts() -> lab::Result {
    let directory = tempfile::tempdir()?;
    let binary = extract(directory.path()).await?;
    let vault = Cluster::builder().nodes(1).start().await?;
    vault.create_keys(&["kube"]).await?;
    let unprotected = vault.config(&["kube"]).await?;
    let protected = vault.config_with_outage_protection(&["kube"]).await?;
    let plaintext = [7; 32];

    for (config, has_outage_protection) in [(unprotected, false), (protected, true)] {
        let released = Daemon::start(&binary, &config).await?;
        let tested = Daemon::start(DAEMON, &config).await?;
        released.wait_ready(WAIT_TIMEOUT).await?;
        tested.wait_ready(WAIT_TIMEOUT).await?;

        for (writer, reader) in [(released.kms(), tested.kms()), (tested.kms(), released.kms())] {
            let ciphertext = writer.v1().encrypt(&plaintext).await?;
            assert_eq!(reader.v1().decrypt(&ciphertext).await?, plaintext);

            let encrypted = writer.v2().encrypt(&plaintext, "uid").await?;
            let is_local = String::from_utf8_lossy(&encrypted.ciphertext).contains(":local2:");
            assert_eq!(is_local, has_outage_protection);
            assert_eq!(reader.v2().decrypt(&encrypted, "uid").await?, plaintext);
        }
        assert_eq!(released.stop().await?, 0);
    }
    Ok(())
}
