//! Checks the opposite of a loss: a daemon that can find its keys must serve calls, and must not
//! report that they are lost.

use std::time::Duration;

use tokio::time::Instant;

use super::{Sequence, to_vault_ciphertext};
use crate::kms::APISERVER_TIMEOUT;
use crate::sequences::step::{NODES, World};
use crate::{Context as _, Result, eventually, fail, sum_metric};

/// How long a daemon may take to find its keys. After a fault of the original cluster, the daemon
/// may pass over that cluster for 30 seconds. A regular health check takes another 10.
const RECOVERY_LIMIT: Duration = Duration::from_secs(45);

/// The kinds of problem that declare a key lost.
const LOSSES: [&str; 3] = ["key_lost", "mount_moved", "other_vault"];

/// The kinds of problem that a daemon may report until it has found the original cluster.
const DOUBTS: [&str; 3] = ["key_mismatch", "loss_suspected", "vault_replaced"];

/// The results of the checks so far.
#[derive(Debug, Default)]
pub(super) struct ServiceRecord {
    pub(super) false_alarms: Vec<String>,
    /// Whether a daemon was seen working, and has been able to find its keys ever since.
    is_undisturbed: [bool; NODES],
}

impl Sequence<'_> {
    /// Checks each daemon that can find its keys in `world`.
    pub(super) async fn check_service(&mut self, world: &World) {
        let nodes: Vec<usize> = (0..NODES).filter(|node| world.can_find_keys(*node)).collect();
        self.expect_service(&nodes).await;
    }

    /// Waits until the daemons of `nodes` work, and records a false alarm for each one that does
    /// not. Returns whether all of them work.
    pub(super) async fn expect_service(&mut self, nodes: &[usize]) -> bool {
        // A sequence that has already failed continues only to count the lost objects.
        let has_failed = !self.service.false_alarms.is_empty();
        let deadline = Instant::now() + if has_failed { Duration::ZERO } else { RECOVERY_LIMIT };
        let mut all_work = true;
        for &node in nodes {
            // The daemons recover at the same time, but each needs time for its own attempt.
            let within = deadline.duration_since(Instant::now()).max(APISERVER_TIMEOUT);
            let what = format!("daemon {node} works");
            let works =
                eventually(&what, within, || async { self.test_daemon(node).await.map(Some) });
            let result = works.await;
            self.service.is_undisturbed[node] = result.is_ok();
            if let Err(error) = result {
                self.record_false_alarm(node, &error.to_string()).await;
                all_work = false;
            }
        }
        all_work
    }

    /// Notes which daemons work now. An earlier fault cannot explain a loss that they report later.
    pub(super) async fn note_working_daemons(&mut self) {
        for node in 0..NODES {
            self.service.is_undisturbed[node] =
                self.world.can_find_keys(node) && self.test_daemon(node).await.is_ok();
        }
    }

    /// Records a false alarm for each daemon that reports a loss only because of a rebuilt Vault
    /// node, even if it would withdraw the report later.
    pub(super) async fn look_for_false_alarms(&mut self) {
        for node in 0..NODES {
            self.service.is_undisturbed[node] &=
                self.world.rebuilt.is_some() && self.world.can_find_keys(node);
            if self.service.is_undisturbed[node]
                && let Ok(Some(kind)) = self.reported_kind(node, &LOSSES).await
            {
                self.service.is_undisturbed[node] = false;
                self.record_false_alarm(node, &format!("daemon {node} reports {kind}")).await;
            }
        }
    }

    /// Fails unless a daemon encrypts with the original key, decrypts through the original
    /// cluster, and reports no loss.
    async fn test_daemon(&self, node: usize) -> Result {
        const PLAINTEXT: &[u8] = b"test";
        let name = &self.names[self.world.primary_key_of(node)];
        let kms = self.plane.daemon(node).kms().with_apiserver_deadline();
        let status = kms.v2().status().await.context("Status")?;
        if status.healthz != "ok" {
            fail!("healthz is {:?}", status.healthz);
        }
        if let Some(kind) = self.reported_kind(node, &[LOSSES, DOUBTS].concat()).await? {
            fail!("it reports {kind}");
        }

        // No local key can decrypt a ciphertext that Vault has produced.
        let from_vault = self.admin.encrypt(name, PLAINTEXT).await?.replacen("vault", name, 1);
        if kms.v1().decrypt(from_vault.as_bytes()).await.context("Decrypt")? != PLAINTEXT {
            fail!("Decrypt returns a wrong plaintext");
        }

        let from_v1 = kms.v1().encrypt(PLAINTEXT).await.context("KMS v1 Encrypt")?;
        let from_v2 = kms.v2().encrypt(PLAINTEXT, "test").await.context("KMS v2 Encrypt")?;
        for ciphertext in [from_v1, from_v2.ciphertext] {
            let ciphertext = to_vault_ciphertext(&String::from_utf8(ciphertext)?);
            self.admin.decrypt(name, &ciphertext).await.context("Encrypt uses another key")?;
        }
        Ok(())
    }

    /// The first of these `kinds` of problem that a daemon reports.
    async fn reported_kind(
        &self,
        node: usize,
        kinds: &[&'static str],
    ) -> Result<Option<&'static str>> {
        let metrics = self.plane.daemon(node).metrics().await?;
        let count = |kind: &str| {
            sum_metric(&metrics, "vault_kms_proxy_problem", &format!("kind=\"{kind}\""))
        };
        Ok(kinds.iter().copied().find(|kind| count(kind) > 0.0))
    }

    async fn record_false_alarm(&mut self, node: usize, reason: &str) {
        let at = self.started_at.elapsed().as_secs_f32();
        let (_, report) = self.plane.daemon(node).admin_get("/readyz").await.unwrap_or_default();
        let report = report.trim_end().replace('\n', "\n      ");
        self.service.false_alarms.push(format!("at {at:.1} s, {reason}\n      {report}"));
    }
}
