//! The daemon serves a client that shares no code with it: gRPC's C core, used from Python.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use lab::{Config, Context, Daemon, DevNode, FaultProxy, WAIT_TIMEOUT};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::DAEMON;
use crate::support::python_client;

/// Longer than the short deadlines of the client, and shorter than its last one.
const SLOW: Duration = Duration::from_secs(3);

/// What the client must print.
const EXPECTED: [&str; 12] = [
    "ok authority raw path (Kubernetes up to 1.28): :authority=",
    "ok authority percent-encoded path (1.29 to 1.31): :authority=%",
    "ok authority @name: :authority=@",
    "ok authority localhost (1.32 and later): :authority=localhost ",
    "ok deadline of 1 us: ",
    "ok deadline of 300000 us: ",
    "ok deadline of 900000 us: ",
    "ok deadline of 20 s: ",
    "ok cancellation: ",
    "ok four connections at once: ",
    "ok 64 KiB uid: ",
    "ok bad input: ",
];

/// An OpenBao behind a fault proxy, and the configuration that uses it.
struct Lab {
    proxy: FaultProxy,
    config: Config,
    _bao: DevNode,
}

#[tokio::test]
#[ignore = "slow: uses a short deadline"]
async fn a_python_client_works_through_a_socket_file() -> lab::Result {
    let lab = Lab::start().await?;
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("kms.sock");
    let printed = lab.run_client(&socket, lab.config.clone()).await?;
    let raw = format!(":authority={} all six methods", socket.display());
    assert!(printed.contains(&raw), "no {raw:?}");
    Ok(())
}

// === impl Lab ===

impl Lab {
    async fn start() -> lab::Result<Self> {
        let bao = DevNode::start().await?;
        bao.create_keys(&["kube"]).await?;
        let proxy = FaultProxy::start(bao.address()).await?;
        let config = bao.config(&["kube"]).await?.addresses(&[proxy.https()]);
        Ok(Self { proxy, config, _bao: bao })
    }

    /// Runs the client against a daemon on `socket`, and returns the client's output. When the
    /// client asks for it, restarts the daemon, or slows down or heals its connection to Vault.
    async fn run_client(&self, socket: &Path, config: Config) -> lab::Result<String> {
        let builder = Daemon::builder(DAEMON).config(config).socket(socket);
        let mut daemon = builder.clone().start().await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;

        let mut client = python_client(socket)
            .await?
            .spawn()
            .context("cannot run python3; install it for the independent client")?;
        let mut stdin = client.stdin.take().context("the client's stdin is a pipe")?;
        let stdout = client.stdout.take().context("the client's stdout is a pipe")?;
        let mut lines = BufReader::new(stdout).lines();
        let mut printed = String::new();
        let next = |e| lab::Error::new(format!("the client printed nothing for too long: {e}"));
        while let Some(line) =
            tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await.map_err(next)??
        {
            println!("{line}");
            match line.as_str() {
                "slow now" => self.proxy.delay(SLOW),
                "heal now" => self.proxy.heal().await?,
                "restart now" => daemon = restart(daemon, &builder, socket).await?,
                _ => printed.extend([&line, "\n"]),
            }
            if line.ends_with(" now") {
                stdin.write_all(b"done\n").await?;
            }
        }
        let end = client.wait().await?;
        assert!(end.success(), "the client ended with {end}:\n{printed}");
        for expected in EXPECTED.iter().chain(&["ok reconnect after a restart: "]) {
            assert!(
                printed.lines().any(|l| l.starts_with(expected)),
                "no {expected:?} in:\n{printed}"
            );
        }
        assert!(printed.contains("all checks passed with grpcio "), "{printed}");
        assert_eq!(daemon.stop().await?, 0);
        assert!(!socket.exists(), "the socket file is left behind");
        Ok(printed)
    }
}

/// Kills the daemon, which leaves its socket file, and starts another one on the same socket.
async fn restart(old: Daemon, builder: &lab::DaemonBuilder, socket: &Path) -> lab::Result<Daemon> {
    old.kill();
    // A hard link keeps the inode of the old file in use, so that the new file gets another one.
    let old_file = socket.with_extension("old");
    if socket.exists() {
        std::fs::hard_link(socket, &old_file)?;
    }
    let new = builder.clone().start().await?;
    new.wait_ready(WAIT_TIMEOUT).await?;
    if old_file.exists() {
        let inodes = (old_file.metadata()?.ino(), socket.metadata()?.ino());
        assert_ne!(inodes.0, inodes.1, "the stale socket file is still there");
    }
    Ok(new)
}
