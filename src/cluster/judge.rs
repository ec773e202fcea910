//! Whether every kube-apiserver stores new objects as it should.

use futures_util::future::join_all;

use super::expected::Expected;
use super::kubernetes::{KEY_LIFE, Kubernetes, Server};
use crate::encryption_config::hash;

/// What prevents the kube-apiservers from storing all objects alike.
#[derive(Debug, Default)]
pub(crate) struct Problems {
    /// Texts about those that store objects in another way. The others may not be able to read them, or the reverse.
    pub(crate) wrong: Vec<String>,
    /// Texts about those that do not work, or do not answer.
    pub(crate) silent: Vec<String>,
}

/// Asks every kube-apiserver. In `kubernetes`, those that work are then the first ones.
pub(crate) async fn find_problems(
    kubernetes: &mut Kubernetes,
    expected: &Expected,
) -> Result<Problems, String> {
    kubernetes.find_servers(None).await?;
    let asked = kubernetes.servers.drain(..).map(async |server| {
        let mut problems = Problems::default();
        problems.add(&server, expected).await;
        (problems, server)
    });
    let mut asked = join_all(asked).await;
    asked.sort_by_key(|(problems, _)| problems.all().count());
    let mut all = Problems::default();
    for (problems, server) in asked {
        all.wrong.extend(problems.wrong);
        all.silent.extend(problems.silent);
        kubernetes.servers.push(server);
    }

    // A frozen one is in no EndpointSlice after 15 seconds. When it continues, it may write with an old key.
    let listed = kubernetes.servers.len();
    let leases = kubernetes.leases().await;
    match leases.map(|all| all.into_iter().filter(|it| it.age < KEY_LIFE).collect::<Vec<_>>()) {
        Err(why) => all.silent.push(why),
        Ok(running) if running.len() > listed => {
            let seen = running.iter().map(|it| format!("{} {} s ago", it.host, it.age.as_secs()));
            all.silent.push(format!(
                "only {listed} of {} kube-apiservers are ready. They were last seen: {}",
                running.len(),
                seen.collect::<Vec<_>>().join(", ")
            ));
        }
        Ok(_) => {}
    }
    Ok(all)
}

// === impl Problems ===

impl Problems {
    async fn add(&mut self, server: &Server, expected: &Expected) {
        let name = &server.name;
        let key = hash(&expected.key_id);
        match server.shown().await {
            Err(why) => self.silent.push(format!("{name}: {why}")),
            Ok(None) => self.wrong.push(server.explain_hidden_file()),
            Ok(Some(shown)) if !expected.files.iter().any(|it| shown.file.starts_with(it)) => {
                self.wrong
                    .push(format!("{name} uses another EncryptionConfiguration than this node"));
            }
            Ok(Some(shown)) if expected.plugins().any(|it| shown.keys.get(it) != Some(&key)) => {
                self.wrong.push(format!(
                    "{name} does not use {} yet; if this lasts for minutes, run `vault-kms-proxy status` there",
                    expected.key_id
                ));
            }
            // It shows the key_id before it replaces its data key, under a lock for which this waits.
            Ok(Some(_)) => {
                if let Err(why) = server.readiness().await {
                    self.silent.push(format!("{name} is not ready: {why}"));
                }
            }
        }
    }

    /// All texts.
    pub(crate) fn all(&self) -> impl Iterator<Item = &str> {
        self.wrong.iter().chain(&self.silent).map(String::as_str)
    }
}
