//! Starts a real nginx or HAProxy in front of Vault.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;

use tokio::net::TcpStream;

use crate::process::{Process, temporary_directory};
use crate::{Result, WAIT_TIMEOUT, eventually, fail, free_port, install};

/// A reverse proxy that listens on loopback without TLS, and connects to Vault with TLS. It is
/// killed when dropped.
#[derive(Debug)]
pub struct ReverseProxy {
    process: Process,
    port: u16,
    // Keep this field last, so that the directory is removed after the process has ended.
    _directory: tempfile::TempDir,
}

impl ReverseProxy {
    /// Starts nginx in front of `node`, a base URL. `directives` are added to its `server` block.
    pub async fn nginx(node: &str, directives: &str) -> Result<Self> {
        Self::start_nginx("", node, directives).await
    }

    /// Starts nginx in front of `nodes`, which are base URLs. It uses them in turn, without health
    /// checks.
    pub async fn nginx_round_robin(nodes: &[String]) -> Result<Self> {
        let mut servers = String::new();
        for node in nodes {
            write!(servers, "server {} max_fails=0;", node.trim_start_matches("https://"))?;
        }
        Self::start_nginx(&format!("upstream vault {{ {servers} }}"), "https://vault", "").await
    }

    async fn start_nginx(upstream: &str, target: &str, directives: &str) -> Result<Self> {
        let program = tokio::task::spawn_blocking(install::nginx).await??;
        Self::start("nginx", |directory, port| {
            let temporary_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
                .map(|module| format!("{module}_temp_path {module};"))
                .join("\n");
            let config = format!(
                "daemon off;
                 master_process off;
                 user root; # In a user namespace, no other user can own the temporary paths.
                 pid nginx.pid;
                 events {{}}
                 http {{
                   access_log off;
                   {temporary_paths}
                   {upstream}
                   server {{
                     listen 127.0.0.1:{port};
                     location / {{ proxy_pass {target}; }}
                     {directives}
                   }}
                 }}"
            );
            std::fs::write(directory.join("nginx.conf"), config)?;
            let mut command = Command::new(&program);
            command.arg("-p").arg(directory).args(["-c", "nginx.conf", "-e", "stderr"]);
            Ok(command)
        })
        .await
    }

    /// Starts HAProxy in HTTP mode in front of `nodes`, which are base URLs, without health checks.
    /// `directives` are added to its `listen` section.
    pub async fn haproxy(nodes: &[String], directives: &[&str]) -> Result<Self> {
        let program = tokio::task::spawn_blocking(install::haproxy).await??;
        Self::start("HAProxy", |directory, port| {
            let mut config = format!(
                "global
                   maxconn 200
                   noreuseport
                 listen vault
                   bind 127.0.0.1:{port}
                   mode http
                   timeout connect 5s
                   timeout client 60s
                   timeout server 60s
                   {}\n",
                directives.join("\n")
            );
            for (index, node) in nodes.iter().enumerate() {
                let address = node.trim_start_matches("https://");
                writeln!(config, "  server n{index} {address} ssl verify none")?;
            }
            let file = directory.join("haproxy.cfg");
            std::fs::write(&file, config)?;
            let mut command = Command::new(&program);
            command.env("LD_LIBRARY_PATH", program.with_file_name("../lib"));
            command.args(["-db", "-f"]).arg(file);
            Ok(command)
        })
        .await
    }

    /// The base URL.
    pub fn address(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// `configure` gets an empty directory and a port, and returns the command that starts the
    /// proxy.
    async fn start(
        name: &str,
        configure: impl FnOnce(&Path, u16) -> Result<Command>,
    ) -> Result<Self> {
        let directory = temporary_directory("lab-proxy-")?;
        let port = free_port()?;
        let command = configure(directory.path(), port)?;
        let process = Process::spawn(name, command, &directory.path().join("proxy.log"))?;
        let proxy = Self { process, port, _directory: directory };
        let is_listening = eventually(&format!("{name} listens"), WAIT_TIMEOUT, || async {
            if proxy.process.exited().is_some() {
                return Ok(Some(false));
            }
            TcpStream::connect(("127.0.0.1", port)).await?;
            Ok(Some(true))
        })
        .await?;
        if !is_listening {
            fail!("{name} has exited:\n{}", proxy.process.tail());
        }
        Ok(proxy)
    }
}
