//! Socket activation and systemd notifications. The `kubeadm` tests cover both with a real systemd.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};

use lab::{Config, Daemon, DaemonBuilder, Kms, WAIT_TIMEOUT, eventually};
use serde_json::json;

use crate::DAEMON;

/// A daemon whose Vault is unreachable.
fn without_vault() -> DaemonBuilder {
    let config = Config::new()
        .keys(&["kube"])
        .addresses(&["https://127.0.0.1:1"])
        .token("hvs.nobody")
        .with("admin", json!({ "listen": "off" }));
    Daemon::builder(DAEMON).config(config)
}

/// With `Type=notify-reload`, systemd 253 and later ignores a message that is older than its signal.
#[tokio::test]
async fn a_reload_notification_includes_a_timestamp() -> lab::Result {
    let directory = tempfile::tempdir_in("/tmp")?;
    let notifications = UnixDatagram::bind(directory.path().join("notify"))?;
    notifications.set_read_timeout(Some(WAIT_TIMEOUT))?;
    let daemon =
        without_vault().env("NOTIFY_SOCKET", directory.path().join("notify")).start().await?;
    let before = monotonic_usec();
    daemon.sighup()?;
    let mut message = [0; 8_192];
    let time = loop {
        let length = notifications.recv(&mut message)?;
        let message = std::str::from_utf8(&message[..length])?;
        if message.lines().any(|line| line == "RELOADING=1") {
            break message
                .lines()
                .find_map(|line| line.strip_prefix("MONOTONIC_USEC=")?.parse().ok());
        }
    };
    assert!(time.is_some_and(|time| (before..=monotonic_usec()).contains(&time)), "{time:?}");
    Ok(())
}

fn monotonic_usec() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(now.tv_sec * 1_000_000 + now.tv_nsec / 1_000).expect("it is not negative")
}

#[tokio::test]
async fn an_unsuitable_inherited_socket_is_rejected() -> lab::Result {
    let directory = tempfile::tempdir_in("/tmp")?;
    let datagrams = UnixDatagram::bind(directory.path().join("datagrams"))?;
    let listener = UnixListener::bind(directory.path().join("listener"))?;
    let wrong = [
        (without_vault().inherit(datagrams), "is not a valid unix stream socket"),
        (without_vault().inherit(listener).env("LISTEN_FDS", "2"), "fd 4 is not a socket"),
    ];
    for (daemon, phrase) in wrong {
        let daemon = daemon.spawn()?;
        assert_eq!(daemon.wait(WAIT_TIMEOUT).await?, 1, "{}", daemon.log());
        assert!(daemon.log().contains(phrase), "{}", daemon.log());
        assert!(!daemon.log().contains("panicked"), "{}", daemon.log());
    }
    Ok(())
}

#[tokio::test]
async fn the_inherited_socket_is_used_unchanged() -> lab::Result {
    let directory = tempfile::tempdir_in("/tmp")?;
    let inherited = directory.path().join("inherited.sock");
    let listener = UnixListener::bind(&inherited)?;
    let set_mode =
        |mode| std::fs::set_permissions(&inherited, std::fs::Permissions::from_mode(mode));
    set_mode(0o666)?;
    let configured = directory.path().join("configured.sock");
    let socket = |path: &str| json!({ "path": path });
    let config = |path: &std::path::Path| {
        Config::new()
            .keys(&["kube"])
            .addresses(&["https://127.0.0.1:1"])
            .token("hvs.nobody")
            .with("admin", json!({ "listen": "off" }))
            .with("socket", socket(&path.display().to_string()))
    };
    let start = || -> lab::Result<Daemon> {
        let daemon = without_vault().config(config(&configured));
        let daemon = daemon.args(["serve", "--config", "{config}"]);
        daemon.inherit(listener.try_clone()?).spawn()
    };
    let open_to_all = start()?;
    assert_eq!(open_to_all.wait(WAIT_TIMEOUT).await?, 1);
    assert!(open_to_all.log().contains("set `SocketMode=0600`"), "{}", open_to_all.log());
    set_mode(0o600)?;
    let daemon = start()?;
    let kms = Kms::new(&inherited);
    eventually("the inherited socket answers", WAIT_TIMEOUT, || async {
        Ok(Some(kms.v1().version().await?))
    })
    .await?;
    let differs = daemon.wait_for_log("socket.path is not", WAIT_TIMEOUT).await?;
    assert!(differs.contains("WARN") && differs.contains("configured.sock"), "{differs}");
    assert!(!configured.exists(), "the configured socket was bound too");

    let mark = daemon.log_mark();
    daemon.write_config(config(&directory.path().join("another.sock")))?;
    daemon.sighup()?;
    let refused = daemon.wait_for_log_after(mark, "Reload failed", WAIT_TIMEOUT).await?;
    assert!(refused.contains("socket"), "{refused}");
    assert_eq!(kms.v1().version().await?.version, "v1beta1");
    assert_eq!(daemon.stop().await?, 0);
    assert!(inherited.exists(), "the file of the socket unit was removed");
    assert!(UnixStream::connect(&inherited).is_ok(), "the socket no longer listens");
    Ok(())
}
