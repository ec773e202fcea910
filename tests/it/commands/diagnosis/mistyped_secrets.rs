//! A secret that a typo has made part of another setting appears in no output.

use lab::RELOAD_FAILED;

use super::{ready_daemon, vault};
use crate::support::{Run as _, cli};

const CANARY: &str = "hunter2";

/// Returns the lines of `reference.yaml` without comments and quotes, both of which end a value.
fn reference_lines() -> Vec<String> {
    let lines = include_str!("../../../../config/reference.yaml").lines();
    let settings = lines.map(|line| line.split('#').next().unwrap_or_default().trim_end());
    settings.filter(|line| !line.is_empty()).map(|line| line.replace('"', "")).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_secret_on_an_indented_line_after_any_setting_is_never_shown() -> lab::Result {
    let (_vault, config) = vault().await?;
    let daemon = ready_daemon(config).await?;
    let url = daemon.admin_url().await?;
    let reference = reference_lines();
    assert!(reference.len() > 50);

    let mut leaks = Vec::new();
    for (index, setting) in reference.iter().enumerate() {
        let mut lines = reference.clone();
        lines.insert(index + 1, format!("        secretID:{CANARY}"));
        let log_mark = daemon.log().len();
        daemon.reload(lines.join("\n"), RELOAD_FAILED).await?;

        let mut outputs = vec![("the log", daemon.log().split_off(log_mark))];
        for path in ["/readyz", "/statusz", "/configz", "/metrics"] {
            outputs.push((path, daemon.admin_get(path).await?.1));
        }
        outputs.push(("status", cli(["status", "--running", &url]).run().await?.to_string()));
        for line in ["check", "check --file-only", "check --file-only --oracle", "serve"] {
            let output =
                cli(line.split(' ')).arg("--config").arg(daemon.config_file()).run().await?;
            // A file that is accepted would show the secret later.
            if output.code != 64 {
                leaks.push(format!("`{line}` accepts it after `{setting}`"));
            }
            outputs.push((line, output.to_string()));
        }
        for (name, _) in outputs.iter().filter(|(_, text)| text.contains(CANARY)) {
            leaks.push(format!("{name} shows it after `{setting}`"));
        }
    }
    assert!(leaks.is_empty(), "{} leaks: {leaks:#?}", leaks.len());
    Ok(())
}
