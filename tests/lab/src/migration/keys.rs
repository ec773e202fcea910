//! Migration to another key, by changing the order of `keyNames`.

use std::path::Path;

use super::Transcript;
use super::control_plane::{MigrationCluster, OBJECTS, Scan};
use crate::{Callers, Config, Result, WAIT_TIMEOUT};

const ONE: &str = "/registry/secrets/default/before-00";

/// Two keys, and the configuration of each step between them.
#[derive(Debug)]
pub(super) struct Steps {
    pub(super) from: &'static str,
    pub(super) to: &'static str,
    /// Only `from`.
    pub(super) start: Config,
    /// Like `start`, but with a `clusters` section, so that another cluster can be added.
    pub(super) before: Option<Config>,
    /// `to` is added as the last key.
    pub(super) last: Config,
    /// `to` is the first key.
    pub(super) first: Config,
    /// `from` is retired.
    pub(super) without: Config,
}

// === impl Steps ===

impl Steps {
    /// Runs the migration. `end` is called when `from` is no longer needed.
    pub(super) async fn run(
        &self,
        daemon: &Path,
        transcript: Transcript,
        end: impl FnOnce(),
    ) -> Result<Transcript> {
        let mut plane = MigrationCluster::start(daemon, &self.start, transcript).await?;
        plane.create("before").await?;
        let old = plane.daemon.kms().v1().encrypt(&[7; 32]).await?;
        let callers =
            Callers::start(&plane.daemon.kms().with_apiserver_deadline(), 4, &[(old, vec![7; 32])]);
        callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
        // kube-apiserver itself has created a few more.
        let before = plane.count(self.from, false).await?.with_key(self.from);
        ensure!(before >= 2 * OBJECTS, "only {before} objects are encrypted");

        if let Some(before) = &self.before {
            plane.transcript.step("move the cluster's settings below `clusters`");
            plane.reload(before, false).await?;
            callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
        }

        // The new key is only used for Decrypt.
        plane.transcript.step(&format!("add {} as the last key", self.to));
        plane.reload(&self.last, true).await?;
        callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
        plane.read(&["before"]).await?;
        plane.run(&["scan"], 0).await?;
        let scan = plane.count(self.from, false).await?;
        self.check_scan(&scan, [before, 0])?;

        // The new key encrypts. Existing objects are readable, and scan reports them as not
        // migrated.
        plane.transcript.step(&format!("move {} to the front", self.to));
        plane.reload(&self.first, false).await?;
        callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
        plane.create("between").await?;
        plane.read(&["before", "between"]).await?;
        plane.run(&["scan", "--require-none-on", self.from], 2).await?;
        let scan = plane.count(self.from, false).await?;
        self.check_scan(&scan, [before, 2 * OBJECTS])?;
        plane.inspect(ONE).await?;

        // Re-encrypt the objects under load.
        plane.transcript.step("re-encrypt the objects");
        plane.reencrypt().await?;
        callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
        plane.run(&["scan", "--require-none-on", self.from], 0).await?;
        let scan = plane.count(self.from, true).await?;
        self.check_scan(&scan, [0, before + 2 * OBJECTS])?;
        plane.inspect(ONE).await?;
        callers.expect_no_failure().await?;

        // Remove the old key and its cluster.
        plane.transcript.step(&format!("retire {}", self.from));
        plane.restart(&self.without).await?;
        end();
        let callers = Callers::start(&plane.daemon.kms().with_apiserver_deadline(), 4, &[]);
        callers.wait_for_successes(50, WAIT_TIMEOUT).await?;
        plane.read(&["before", "between"]).await?;
        plane.run(&["scan"], 0).await?;
        plane.create("after").await?;
        plane.read(&["after"]).await?;
        let stats = callers.expect_no_failure().await?;
        let is_new = |version: &String| *version == format!("{}:v1", self.to);
        ensure!(
            stats.ciphertexts_by_version.keys().any(is_new),
            "no ciphertext has the new key: {:?}",
            stats.ciphertexts_by_version
        );
        plane.end().await
    }

    fn check_scan(&self, scan: &Scan, expected: [usize; 2]) -> Result {
        let counted = [scan.with_key(self.from), scan.with_key(self.to)];
        ensure!(counted == expected, "{expected:?}: {}", scan.0);
        Ok(())
    }
}
