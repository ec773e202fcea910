//! Starts a real PostgreSQL server, in which OpenBao can store its data.

use std::path::PathBuf;

use tokio::process::Command;

use crate::process::{Process, storage_directory, unprivileged};
use crate::{Context as _, Result, WAIT_TIMEOUT, eventually, fail, free_port, install};

/// A PostgreSQL server on loopback that needs no password. It is killed when dropped.
#[derive(Debug)]
pub struct Postgres {
    _process: Process,
    port: u16,
    psql: PathBuf,
    // Keep this field last, so that the directory is removed after the process has ended.
    _directory: tempfile::TempDir,
}

impl Postgres {
    /// Creates an empty database, and waits until the server accepts connections.
    pub async fn start() -> Result<Self> {
        let program = tokio::task::spawn_blocking(install::postgres).await??;
        let directory = storage_directory("lab-postgres-")?;
        let data = directory.path().join("data");
        let log = directory.path().join("postgres.log");

        // PostgreSQL refuses to run as root.
        let mut command = unprivileged(&program.with_file_name("initdb"));
        command.args(["--username=lab", "--auth=trust", "--no-locale", "--no-sync"]).arg(&data);
        let initdb = Process::spawn("initdb", command, &log)?;
        if !initdb.wait(WAIT_TIMEOUT).await?.success() {
            fail!("initdb has failed:\n{}", initdb.tail());
        }

        let port = free_port()?;
        let mut command = unprivileged(&program);
        command.arg("-D").arg(&data).args(["-h", "127.0.0.1", "-p", &port.to_string()]);
        // Create neither a Unix socket nor a file in `/dev/shm`, which a killed server leaves behind.
        command.args(["--unix_socket_directories=", "--dynamic_shared_memory_type=mmap"]);
        let process = Process::spawn("PostgreSQL", command, &log)?;
        eventually("PostgreSQL accepts connections", WAIT_TIMEOUT, || async {
            Ok(process.output().contains("ready to accept connections").then_some(()))
        })
        .await?;
        let psql = program.with_file_name("psql");
        Ok(Self { _process: process, port, psql, _directory: directory })
    }

    /// The connection URL of the database.
    pub fn url(&self) -> String {
        format!("postgres://lab@127.0.0.1:{}/postgres?sslmode=disable", self.port)
    }

    /// Runs SQL statements in one transaction.
    pub async fn execute(&self, sql: &str) -> Result {
        let mut command = Command::new(&self.psql);
        command.args(["--no-psqlrc", "--command", sql, &self.url()]).kill_on_drop(true);
        let output =
            tokio::time::timeout(WAIT_TIMEOUT, command.output()).await.context("psql")??;
        if !output.status.success() {
            fail!("psql has failed:\n{}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(())
    }
}
