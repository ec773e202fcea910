//! Reports whether `reload` would refuse a file because of the other control plane nodes.

use std::path::Path;

use super::report::Report;
use super::running::fetch_config;
use crate::commands::control_plane::daemon_client;
use crate::commands::promotion::{Change, OVERRIDE, Permission};
use crate::config::load::{LoadedConfig, Sources};
use crate::health::diagnosis::ProblemKind;
use crate::text::one_line;

/// Reports nothing unless `loaded` would promote a key of the running daemon.
pub(crate) async fn check_promotion(
    report: &mut Report,
    explicit_url: Option<&str>,
    sources: &Sources,
    loaded: &LoadedConfig,
    kubeconfig: Option<&Path>,
) {
    let configured_url = daemon_client::admin_url(&loaded.settings);
    let Some(admin_url) = explicit_url.or(configured_url.as_deref()) else { return };
    // The comparison with the running configuration has already reported an error.
    let Ok(Some(running)) = fetch_config(explicit_url, sources, &loaded.settings).await else {
        return;
    };
    let change =
        Change { admin_url, running: running.current(), file: &loaded.redacted, kubeconfig };
    let Some(key) = change.promoted_key() else { return };

    report.heading(format_args!("other control plane nodes"));
    match change.decide(key).await {
        Ok(confirmed @ Permission::Confirmed(_)) => report.ok(one_line(&confirmed.describe(key))),
        Ok(unchecked) => report.warn(unchecked.describe(key)),
        Err(refusal) => {
            for reason in refusal.reasons(key) {
                report.fail_once(ProblemKind::KeyNotOnAllNodes.of_key(key), one_line(&reason));
            }
            report.note(format_args!(
                "If you are sure that every node can decrypt with {key}, run `{OVERRIDE}`."
            ));
        }
    }
}
