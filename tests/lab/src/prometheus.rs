//! Starts a real Prometheus.

use std::process::Command;
use std::time::Duration;

use reqwest::Url;
use serde_json::Value;

use crate::process::{Process, storage_directory};
use crate::{Result, WAIT_TIMEOUT, eventually, fail, free_port, install};

/// A running Prometheus on loopback with its own temporary directory. It is killed when dropped.
#[derive(Debug)]
pub struct Prometheus {
    process: Process,
    address: String,
    http: reqwest::Client,
    // Keep this field last, so that the directory is removed after the process has ended.
    _directory: tempfile::TempDir,
}

// === impl Prometheus ===

impl Prometheus {
    /// Starts a Prometheus with the content of a `prometheus.yml`.
    pub async fn start(config: &str) -> Result<Self> {
        let mut tries = 3;
        loop {
            match Self::try_start(config).await {
                Err(error) if tries > 1 && error.to_string().contains("address already in use") => {
                    tries -= 1;
                }
                result => return result,
            }
        }
    }

    async fn try_start(config: &str) -> Result<Self> {
        let program = tokio::task::spawn_blocking(install::prometheus).await??;
        let directory = storage_directory("lab-prometheus-")?;
        let file = directory.path().join("prometheus.yml");
        std::fs::write(&file, config)?;
        let address = format!("127.0.0.1:{}", free_port()?);
        let mut command = Command::new(program);
        command.arg(format!("--config.file={}", file.display()));
        command.arg(format!("--storage.tsdb.path={}", directory.path().join("data").display()));
        command.arg(format!("--web.listen-address={address}"));
        let log = directory.path().join("prometheus.log");
        let process = Process::spawn("Prometheus", command, &log)?;
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(crate::tls::client_config_without_roots()?)
            .no_proxy()
            .timeout(Duration::from_secs(5))
            .build()?;
        let prometheus = Self { process, address, http, _directory: directory };
        prometheus.wait_until_up().await?;
        Ok(prometheus)
    }

    async fn wait_until_up(&self) -> Result {
        let up = eventually("Prometheus responds", WAIT_TIMEOUT, || async {
            if self.process.exited().is_some() {
                return Ok(Some(false));
            }
            self.query("1").await?;
            Ok(Some(true))
        });
        match up.await {
            Ok(true) => Ok(()),
            Ok(false) => fail!("Prometheus has exited:\n{}", self.process.tail()),
            Err(error) => fail!("{error}:\n{}", self.process.tail()),
        }
    }

    /// The series that a PromQL query returns.
    pub async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let data = self.get("query", &[("query", query)]).await?;
        Ok(data["result"].as_array().cloned().unwrap_or_default())
    }

    /// The alerts of the configured rule files, with their `name`, `query`, `health` and `state`.
    pub async fn alerts(&self) -> Result<Vec<Value>> {
        let data = self.get("rules", &[("type", "alert")]).await?;
        let groups = data["groups"].as_array().into_iter().flatten();
        Ok(groups.flat_map(|group| group["rules"].as_array()).flatten().cloned().collect())
    }

    /// Returns the `data` field of a response from the HTTP API.
    async fn get(&self, what: &str, parameters: &[(&str, &str)]) -> Result<Value> {
        let url = format!("http://{}/api/v1/{what}", self.address);
        let url = Url::parse_with_params(&url, parameters)?;
        let mut response: Value = self.http.get(url).send().await?.json().await?;
        if response["status"] != "success" {
            fail!("{parameters:?}: {response}");
        }
        Ok(response["data"].take())
    }
}
