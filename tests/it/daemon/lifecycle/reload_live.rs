//! Reloads with `watchConfig`, and what `check` reports about a reload of the running daemon.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use lab::{Config, Daemon, DevNode, RELOAD_FAILED, RELOAD_SUCCEEDED, WAIT_TIMEOUT, eventually};
use serde_json::json;

use crate::DAEMON;
use crate::support::{Run as _, cli};

const KEYS: [&str; 2] = ["kube-2025", "kube-2026"];
const SWAPPED: [&str; 2] = ["kube-2026", "kube-2025"];

async fn vault() -> lab::Result<(DevNode, Config)> {
    let bao = DevNode::start().await?;
    bao.create_keys(&KEYS).await?;
    let config = bao.config(&KEYS).await?;
    Ok((bao, config))
}

async fn reloads(daemon: &Daemon) -> lab::Result<f64> {
    daemon.metric("vault_kms_proxy_reloads_total", "").await
}

/// The file changes after the second daemon has read it, while that daemon waits for the socket of
/// the first one.
#[tokio::test]
async fn a_change_during_startup_causes_a_reload() -> lab::Result {
    let (_bao, config) = vault().await?;
    let first = Daemon::start(DAEMON, &config).await?;
    let config = config.with("watchConfig", "true");
    let second = Daemon::builder(DAEMON).config(&config).socket(first.socket()).spawn()?;
    second.wait_for_log("Waiting for another process to release the socket", WAIT_TIMEOUT).await?;
    second.write_config(config.clone().keys(&SWAPPED))?;
    assert_eq!(first.stop().await?, 0);
    second.wait_for_log(RELOAD_SUCCEEDED, WAIT_TIMEOUT).await?;
    assert!(second.kms().v1().encrypt(&[7; 32]).await?.starts_with(b"kube-2026:v1:"));
    assert_eq!(second.stop().await?, 0);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_changed_file_causes_a_reload() -> lab::Result {
    let (_bao, config) = vault().await?;
    let config = config.with("watchConfig", "true");
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let wait_for = async |count: f64| {
        eventually("the reload is counted", WAIT_TIMEOUT, || async {
            Ok((reloads(&daemon).await? == count).then_some(()))
        })
        .await
    };

    daemon.write_config(config.clone().keys(&SWAPPED))?;
    wait_for(1.0).await?;
    assert!(daemon.kms().v1().encrypt(&[7; 32]).await?.starts_with(b"kube-2026:v1:"));

    // Writing the same content causes no reload. A signal always does.
    daemon.write_config(config.clone().keys(&SWAPPED))?;
    daemon.sighup()?;
    wait_for(2.0).await?;

    // An invalid file is reported once, as after a signal.
    daemon.write_config("keyNames: []\n")?;
    wait_for(3.0).await?;
    let (_, checks) = daemon.admin_get("/readyz").await?;
    assert!(
        checks
            .contains("The last reload was rejected, and a restart would load the rejected file. "),
        "{checks}"
    );

    // As in a mounted ConfigMap: the file is behind two symbolic links, and one of them is
    // replaced.
    let directory = daemon.directory();
    let publish = |version: &str, text: &Config| -> lab::Result {
        std::fs::create_dir(directory.join(version))?;
        std::fs::write(directory.join(version).join("config.yaml"), text.to_string())?;
        symlink(version, directory.join("..data_tmp"))?;
        std::fs::rename(directory.join("..data_tmp"), directory.join("..data"))?;
        Ok(())
    };
    publish("..1", &config)?;
    symlink("..data/config.yaml", directory.join("link"))?;
    std::fs::rename(directory.join("link"), daemon.config_file())?;
    wait_for(4.0).await?;
    assert!(daemon.kms().v1().encrypt(&[7; 32]).await?.starts_with(b"kube-2025:v1:"));
    publish("..2", &config.clone().keys(&SWAPPED))?;
    wait_for(5.0).await?;
    assert!(daemon.kms().v1().encrypt(&[7; 32]).await?.starts_with(b"kube-2026:v1:"));

    // A reload can also switch `watchConfig` off.
    publish("..3", &config.clone().keys(&SWAPPED).without("watchConfig"))?;
    wait_for(6.0).await?;
    let (_, text) = daemon.admin_get("/configz").await?;
    assert!(text.contains("\"watchConfig\": \"false\""), "{text}");
    // Now a change causes no reload. The test waits for twice the usual time.
    publish("..4", &config)?;
    let until = tokio::time::Instant::now() + Duration::from_secs(3);
    eventually("the time is over", WAIT_TIMEOUT, || async {
        assert_eq!(reloads(&daemon).await?, 6.0, "the file is still watched");
        Ok((tokio::time::Instant::now() > until).then_some(()))
    })
    .await?;
    assert_eq!(daemon.metric("vault_kms_proxy_reloads_total", "result=\"failed\"").await?, 1.0);
    Ok(())
}

/// Runs `check`, and returns its exit code and output.
async fn check(arguments: Vec<String>) -> lab::Result<(i32, String)> {
    Ok(cli(["check"]).args(arguments).run().await?.code_and_text())
}

#[tokio::test]
async fn check_compares_a_file_with_the_running_daemon() -> lab::Result {
    let (bao, config) = vault().await?;
    let at = format!("127.0.0.1:{}", lab::free_port()?);
    let config = config.with("admin", json!({ "listen": at }));
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let file = daemon.config_file().display().to_string();
    let same = || check(vec!["--config".into(), file.clone()]);

    // The comparison includes the `--socket` flag of the daemon.
    let (code, text) = same().await?;
    println!("{text}");
    assert!(text.contains("generation 1) would change nothing.\n"), "{text}");
    assert_eq!(code, 0);

    daemon.write_config(config.clone().keys(&SWAPPED).with("log", json!({ "level": "debug" })))?;
    let (code, text) = same().await?;
    println!("{text}");
    let generation = format!("A reload of the running daemon (pid {}, generation 1)", daemon.pid());
    for part in [
        &*generation,
        "  kube-2026 becomes the encryption key. Every other node must already list it.\n",
        "  log.level: info -> debug\n",
    ] {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
    assert_eq!(code, 0, "{text}");

    // With `--running`, any file can be compared. The output must not contain the secret.
    let other = daemon.directory().join("other.yaml");
    let secret = bao.root_token();
    let wanted = config.clone().token(secret).keys(&["kube-2027", "kube-2025"]);
    std::fs::write(&other, wanted.with("stateDir", "/tmp/other").to_string())?;
    std::fs::set_permissions(&other, std::fs::Permissions::from_mode(0o600))?;
    let other = other.display().to_string();
    let (code, text) = check(vec!["--config".into(), other.clone()]).await?;
    assert!(code == 0 && !text.contains("A reload of"), "{text}");
    let running = ["--running".into(), format!("http://{at}")];
    let (code, text) =
        check([vec!["--config".into(), other.clone()], running.into()].concat()).await?;
    println!("{text}");
    for part in [
        "  keyNames: kube-2025, kube-2026 -> kube-2027, kube-2025\n",
        "  token: (unset) -> (not shown)\n",
        "  (role IDs and secrets that are set inline in the configuration are not compared)\n",
        "The daemon would reject the reload:\n",
        &format!("  FAIL {other}:"),
        "the key `kube-2026` was removed",
        "the key `kube-2027` would be used for encryption immediately",
        "stateDir: cannot change from ",
    ] {
        assert!(text.contains(part), "{part:?} is not in\n{text}");
    }
    assert_eq!(code, 2);
    assert!(!text.contains(secret), "{text}");

    // Without a running daemon, `check` fails only with `--running`.
    assert_eq!(daemon.stop().await?, 0);
    let (code, text) = same().await?;
    assert_eq!(code, 0, "{text}");
    let running = ["--running".into(), format!("http://{at}")];
    let (code, text) = check([vec!["--config".into(), file], running.into()].concat()).await?;
    let error = format!("cannot read the running configuration from http://{at}: ");
    assert!(code == 2 && text.contains(&error), "{text}");
    Ok(())
}

/// An earlier process may have needed the key a minute ago.
#[tokio::test]
async fn no_key_can_be_removed_right_after_a_start() -> lab::Result {
    let (bao, config) = vault().await?;
    let config = config.with("stateDir", bao.directory().join("state").display().to_string());
    // A daemon can be ready before it has read the keys that only decrypt.
    let earlier = Daemon::start(DAEMON, &config.clone().keys(&SWAPPED)).await?;
    earlier.wait_ready(WAIT_TIMEOUT).await?;
    earlier.stop().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let without = config.keys(&["kube-2025"]).with("retired", json!(["kube-2026"]));
    let line = daemon.reload(without, RELOAD_FAILED).await?;
    assert!(line.contains("an object may have needed the key `kube-2026`"), "{line}");
    Ok(())
}

#[tokio::test]
async fn check_reports_when_a_used_key_can_be_removed() -> lab::Result {
    let (_bao, config) = vault().await?;
    let daemon = Daemon::start(DAEMON, &config).await?;
    daemon.wait_ready(WAIT_TIMEOUT).await?;
    let v1 = daemon.kms().v1();
    let old = v1.encrypt(&[7; 32]).await?;
    let line = daemon.reload(config.clone().keys(&SWAPPED), RELOAD_SUCCEEDED).await?;
    assert!(
        line.contains(
            "kube-2026 becomes the encryption key. Every other node must already list it."
        ),
        "{line}"
    );

    let without = config.keys(&["kube-2026"]).with("retired", json!(["kube-2025"]));
    daemon.write_config(&without)?;
    let file = daemon.config_file().display().to_string();
    let arguments = ["--config".into(), file, "--running".into(), daemon.admin_url().await?];
    let (code, text) = check(arguments.to_vec()).await?;
    assert_eq!(code, 0, "no object needed the old key: {text}");

    assert_eq!(v1.decrypt(&old).await?, [7; 32]);
    let (code, text) = check(arguments.to_vec()).await?;
    println!("{text}");
    assert_eq!(code, 2, "{text}");
    let line = daemon.reload(&without, RELOAD_FAILED).await?;
    for text in [text, line] {
        for part in [
            "retired: an object may have needed the key `kube-2025` in the last ten minutes; ",
            "If there are none, reload again after 20",
        ] {
            assert!(text.contains(part), "{part:?} is not in\n{text}");
        }
    }
    Ok(())
}
