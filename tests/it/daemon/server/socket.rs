//! The unix socket of the daemon: its mode, stale sockets, and unsuitable paths.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use lab::{Config, Context, Daemon, WAIT_TIMEOUT};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;

use crate::DAEMON;

/// A configuration with an unreachable Vault, because the socket does not need one.
fn config() -> Config {
    Config::new()
        .keys(&["kube"])
        .addresses(&["https://127.0.0.1:1"])
        .token("hvs.nobody")
        .with("admin", json!({ "listen": "off" }))
}

/// Starts a daemon that cannot use its socket. Returns its exit code and log.
async fn start_failure(
    config: impl ToString,
    socket: impl Into<PathBuf>,
) -> lab::Result<(i32, String)> {
    let daemon = Daemon::builder(DAEMON).config(config).socket(socket).spawn()?;
    let code = daemon.wait(WAIT_TIMEOUT).await?;
    Ok((code, daemon.log()))
}

fn mode(path: &Path) -> u32 {
    path.metadata().expect("the file is there").mode() & 0o7777
}

#[tokio::test]
#[ignore = "slow"]
async fn a_second_daemon_fails_and_the_first_continues() -> lab::Result {
    let first = Daemon::start(DAEMON, config()).await?;
    let kms = first.kms();
    let (code, log) = start_failure(config(), first.socket()).await?;
    assert_eq!(code, 1, "{log}");
    assert!(log.contains("Waiting for another process"), "{log}");
    let phrase = format!("another process is listening on {}; stop it", first.socket().display());
    assert!(log.contains(&phrase), "{log}");
    assert_eq!(kms.v1().version().await?.version, "v1beta1", "the old connection");
    assert_eq!(first.kms().v1().version().await?.version, "v1beta1", "a new connection");
    assert_eq!(first.stop().await?, 0);
    assert!(!first.socket().exists(), "the socket file is left behind");
    Ok(())
}

#[tokio::test]
async fn a_stale_socket_is_replaced() -> lab::Result {
    let directory = tempfile::tempdir_in("/tmp")?;
    let socket = directory.path().join("kms.sock");
    let builder = Daemon::builder(DAEMON).config(config()).socket(&socket);
    let first = builder.clone().start().await?;
    first.kill();
    assert!(socket.metadata()?.file_type().is_socket(), "a killed daemon leaves its socket");
    assert!(first.kms().v1().version().await.is_err());

    let second = builder.clone().start().await?;
    assert_eq!(second.kms().v1().version().await?.version, "v1beta1");
    assert_eq!(second.stop().await?, 0);

    Ok(())
}

#[tokio::test]
async fn an_unsuitable_socket_path_is_rejected_with_a_remedy() -> lab::Result {
    let directory = tempfile::tempdir_in("/tmp")?;
    let at = |name: &str| directory.path().join(name);
    let shown = |name: &str| at(name).display().to_string();

    fs::write(at("file"), "not yours")?;
    let (code, log) = start_failure(config(), at("file")).await?;
    assert_eq!(code, 1, "{log}");
    let phrase = "exists and is not a socket; remove it or change socket.path";
    assert!(log.contains(&format!("{} {phrase}", shown("file"))), "{log}");
    assert_eq!(fs::read_to_string(at("file"))?, "not yours");

    fs::create_dir(at("open"))?;
    fs::set_permissions(at("open"), fs::Permissions::from_mode(0o777))?;
    let (code, log) = start_failure(config(), at("open/kms.sock")).await?;
    assert_eq!(code, 1, "{log}");
    assert!(log.contains(&format!("run `chmod o-w {}`", shown("open"))), "{log}");
    assert!(!at("open/kms.sock").exists());

    let (code, log) = start_failure(config(), at("missing/kms.sock")).await?;
    assert_eq!(code, 1, "{log}");
    assert!(log.contains(&format!("{}: No such file", shown("missing"))), "{log}");

    let long = at(&"x".repeat(120));
    let (code, log) = start_failure(config(), &long).await?;
    assert_eq!(code, 64, "{log}");
    assert!(log.contains(&format!("{} bytes", long.as_os_str().len())), "{log}");
    assert!(log.contains("107"), "{log}");

    let (code, log) = start_failure(config(), "@vault-kms-proxy-for-anybody").await?;
    assert_eq!(code, 64, "{log}");
    assert!(log.contains("abstract sockets have no permissions"), "{log}");
    Ok(())
}

#[tokio::test]
async fn the_socket_has_the_configured_mode_and_owner() -> lab::Result {
    let closed = Daemon::start(DAEMON, config()).await?;
    assert_eq!(mode(closed.socket()), 0o600, "the default");

    let directory = tempfile::tempdir_in("/tmp")?;
    let socket = directory.path().join("kms.sock");
    let owner = own_ids();
    let config = config().with("socket", json!({ "mode": "0660", "group": owner.1.to_string() }));
    let open = Daemon::builder(DAEMON)
        .config(config)
        .socket(&socket)
        .args(["serve", "--config", "{config}", "--socket"])
        // kube-apiserver's configuration uses the same form.
        .arg(format!("unix://{}", socket.display()))
        .start()
        .await?;
    assert_eq!(mode(&socket), 0o660);
    assert_eq!((socket.metadata()?.uid(), socket.metadata()?.gid()), owner);
    assert_eq!(open.stop().await?, 0);
    assert!(!socket.exists(), "the socket file is left behind");
    Ok(())
}

fn own_ids() -> (u32, u32) {
    let own = fs::metadata("/proc/self").expect("Linux has /proc/self");
    (own.uid(), own.gid())
}

#[tokio::test]
async fn a_new_connection_waits_for_a_free_file_descriptor() -> lab::Result {
    let daemon = Daemon::start(DAEMON, config()).await?;
    let connected = daemon.kms();
    connected.v1().version().await?;

    let pid = Pid::from_raw(i32::try_from(daemon.pid())?).context("the daemon has a pid")?;
    let set_limit = |limit| prlimit(Some(pid), Resource::Nofile, limit);
    // Open descriptors stay open; the daemon cannot open another one.
    let before = set_limit(Rlimit { current: Some(0), ..getrlimit(Resource::Nofile) })?;
    let new = daemon.kms().timeout(WAIT_TIMEOUT);
    let call = tokio::spawn(async move { new.v1().version().await });
    daemon.wait_for_log("LimitNOFILE=", WAIT_TIMEOUT).await?;
    connected.v1().version().await?;
    assert!(!call.is_finished(), "the new connection waits");

    set_limit(before)?;
    assert_eq!(call.await??.version, "v1beta1");
    assert_eq!(daemon.stop().await?, 0);
    Ok(())
}
