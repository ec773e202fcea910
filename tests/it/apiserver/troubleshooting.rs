//! Causes each fault in the troubleshooting guide, and compares the guide with what kubectl,
//! kube-apiserver and `status` print. The faults share one cluster, because a start is expensive.

use std::fs;

use lab::{
    Authority, Config, Context as _, Daemon, DevNode, Etcd, Kubernetes, RELOAD_SUCCEEDED,
    WAIT_TIMEOUT, encryption_config, eventually, fail, free_port, install, policy_for,
};
use serde_json::json;
use tokio::process::Command;

use crate::DAEMON;
use crate::support::Run as _;
use crate::support::troubleshooting::{Quote, SLOW_SECTIONS, quotes};

const KEY: &str = "prod-1";
const OTHER_KEY: &str = "prod-1-b";
/// The name of the AppRole and of its policy.
const ROLE: &str = "kms-prod-1";

const FIND_THE_CAUSE: &str = "Find the cause";
const KUBECTL_FAILS: &str = "kubectl cannot read or write Secrets";
const NOT_READY: &str = "kube-apiserver is not ready";
const NO_START: &str = "kube-apiserver does not start";

const LIST: Source = Source::Kubectl("get secrets");
const CREATE: Source = Source::Kubectl("create secret generic new");
const READYZ: Source = Source::Kubectl("get --raw /readyz");

/// Where an operator sees a message.
#[derive(Clone, Copy, Debug)]
enum Source {
    Status,
    Scan,
    Kubectl(&'static str),
    /// The log of kube-apiserver since its last start.
    Log,
}

/// A control plane node with outage protection, and the Secret `db`.
struct Fixture {
    kubernetes: Kubernetes,
    daemon: Daemon,
    config: Config,
    vault: DevNode,
    etcd: Etcd,
    /// The length of kube-apiserver's log at its last start.
    log_start: usize,
    /// The quotes that a real message has matched.
    confirmed: Vec<Quote>,
}

#[tokio::test]
#[ignore = "needs kube-apiserver, kubectl, etcd and user namespaces"]
async fn every_quoted_error_is_real() -> lab::Result {
    // Nothing can be downloaded inside the network namespace.
    tokio::task::spawn_blocking(install::kubectl).await??;
    lab::with_kubernetes(async || {
        let mut fixture = Fixture::start().await?;
        sealed_vault(&mut fixture).await?;
        wrong_policy(&mut fixture).await?;
        deleted_socket(&mut fixture).await?;
        stopped_daemon(&mut fixture).await?;
        no_access_to_vault(&mut fixture).await?;
        lost_flags(&mut fixture).await?;
        unusable_file(&mut fixture).await?;
        missing_provider(&mut fixture).await?;
        missing_key(&mut fixture).await?;
        archived_version(&mut fixture).await?;
        deleted_key(&mut fixture).await?;

        let mut unconfirmed = quotes()?;
        unconfirmed.retain(|quote| !SLOW_SECTIONS.contains(&quote.section.as_str()));
        unconfirmed.retain(|quote| !fixture.confirmed.contains(quote));
        assert!(unconfirmed.is_empty(), "no fault produced {unconfirmed:#?}");
        Ok(())
    })
    .await
}

async fn sealed_vault(fixture: &mut Fixture) -> lab::Result {
    fixture.vault.seal().await?;
    fixture.expect_diagnosis("Vault is sealed").await?;
    fixture.restart_daemon(fixture.config.clone()).await?;
    apiserver_starts_without_a_key(fixture, "Vault is sealed").await?;
    fixture.vault.unseal().await?;
    fixture.expect_recovery().await
}

async fn wrong_policy(fixture: &mut Fixture) -> lab::Result {
    write_policy(&fixture.vault, &[OTHER_KEY]).await?;
    fixture.expect_diagnosis("The policy lacks a rule").await?;
    fixture.restart_daemon(fixture.config.clone()).await?;
    apiserver_starts_without_a_key(fixture, "The policy lacks a rule").await?;
    write_policy(&fixture.vault, &[KEY, OTHER_KEY]).await?;
    fixture.expect_recovery().await
}

async fn deleted_socket(fixture: &mut Fixture) -> lab::Result {
    fs::remove_file(fixture.daemon.socket())?;
    fixture.expect_diagnosis("The socket file is gone").await
}

async fn stopped_daemon(fixture: &mut Fixture) -> lab::Result {
    fixture.daemon.stop().await?;
    apiserver_starts_without_a_key(fixture, "The daemon is not running").await?;
    let kms_check = Source::Kubectl("get --raw /readyz/kms-providers");
    fixture.expect(NOT_READY, "dial unix", kms_check).await?;
    fixture.restart_daemon(fixture.config.clone()).await?;
    fixture.expect_recovery().await
}

/// Kubernetes reports the same errors for every `cause`, and `status` tells the causes apart.
async fn apiserver_starts_without_a_key(fixture: &mut Fixture, cause: &str) -> lab::Result {
    fixture.restart_apiserver(&[])?;
    fixture.expect(NOT_READY, "cacher", Source::Log).await?;
    fixture.expect(KUBECTL_FAILS, "Error from server", LIST).await?;
    fixture.expect(KUBECTL_FAILS, "The daemon has not worked", LIST).await?;
    fixture.expect(KUBECTL_FAILS, "failed to create", CREATE).await?;
    fixture.expect(NOT_READY, "The daemon is unhealthy", READYZ).await?;
    fixture.expect_diagnosis(cause).await
}

async fn no_access_to_vault(fixture: &mut Fixture) -> lab::Result {
    let other_ca = fixture.vault.directory().join("other-ca.pem");
    fs::write(&other_ca, Authority::new("other")?.pem())?;
    for (setting, value, cause) in [
        ("addr", json!("https://127.0.0.1:1"), "Vault is down"),
        ("vaultCACert", json!(other_ca), "The daemon does not trust Vault"),
        ("secretID", json!("revoked"), "Vault rejects the credential"),
    ] {
        fixture.restart_daemon(fixture.config.clone().with(setting, value)).await?;
        fixture.expect_diagnosis(cause).await?;
    }
    let static_token = fixture.config.clone().without("roleID").without("secretID");
    fixture.restart_daemon(static_token.with("token", "expired")).await?;
    fixture.expect_diagnosis("A static token has expired").await?;
    fixture.restart_daemon(fixture.config.clone()).await
}

/// Leaves the unencrypted Secret `new` in etcd.
async fn lost_flags(fixture: &mut Fixture) -> lab::Result {
    fixture.restart_apiserver(&[
        "--encryption-provider-config=",
        "--encryption-provider-config-automatic-reload=false",
    ])?;
    fixture.expect(NOT_READY, "cacher", Source::Log).await?;
    fixture.expect(KUBECTL_FAILS, "lost its encryption flags", LIST).await?;
    fixture.expect(NOT_READY, "unable to read a Secret", READYZ).await?;
    fixture.expect_diagnosis("The daemon and Vault work").await?;
    fixture.wait_for(Source::Scan, "Drift: kube-apiserver runs without the encryption").await?;
    fixture.wait_for(CREATE, "secret/new created").await
}

async fn unusable_file(fixture: &mut Fixture) -> lab::Result {
    let file = fixture.kubernetes.encryption_file(0);
    let valid = fs::read_to_string(&file)?;
    fs::remove_file(&file)?;
    fixture.restart_apiserver(&[])?;
    fixture.expect(NO_START, "is missing", Source::Log).await?;
    fixture.expect(NO_START, "kubectl reports", LIST).await?;

    fs::write(&file, valid.replace("endpoint", "socket"))?;
    fixture.restart_apiserver(&[])?;
    fixture.expect(NO_START, "is invalid", Source::Log).await?;
    fs::write(&file, valid)?;
    fixture.restart_apiserver(&[])
}

async fn missing_provider(fixture: &mut Fixture) -> lab::Result {
    fixture.wait_for(Source::Log, "/registry/secrets/default/new").await?;
    fixture.expect(KUBECTL_FAILS, "the Secret is unencrypted", LIST).await?;
    fixture.wait_for(Source::Scan, "Drift: etcd contains unencrypted secrets").await?;

    fixture.configure("secrets: AES, PLAIN").await?;
    fixture.expect(KUBECTL_FAILS, "lacks this Secret's provider", LIST).await?;
    fixture.expect_diagnosis("The daemon and Vault work").await?;
    fixture.wait_for(Source::Scan, "Drift: kube-apiserver cannot read 1 secrets").await
}

async fn missing_key(fixture: &mut Fixture) -> lab::Result {
    fixture.restart_daemon(fixture.config.clone().keys(&[OTHER_KEY])).await?;
    fixture.configure("secrets: V2, PLAIN").await?;
    fixture.expect(KUBECTL_FAILS, "The daemon cannot decrypt", LIST).await?;
    fixture.expect_diagnosis("A key is missing").await?;
    fixture.config = fixture.config.clone().keys(&[OTHER_KEY, KEY]);
    fixture.daemon.reload(&fixture.config, RELOAD_SUCCEEDED).await?;
    fixture.expect_recovery().await
}

async fn archived_version(fixture: &mut Fixture) -> lab::Result {
    fixture.vault.admin().rotate(KEY).await?;
    fixture.vault.admin().set_min_decryption_version(KEY, 2).await?;
    fixture.restart_daemon(fixture.config.clone()).await?;
    fixture.configure("secrets: V2, PLAIN").await?;
    // A list would come from kube-apiserver's cache.
    let get = Source::Kubectl("get secret db");
    fixture.expect(KUBECTL_FAILS, "The daemon cannot decrypt", get).await?;
    fixture.expect_diagnosis("A key version was archived").await?;
    fixture.vault.admin().set_min_decryption_version(KEY, 1).await?;
    fixture.expect_recovery().await
}

async fn deleted_key(fixture: &mut Fixture) -> lab::Result {
    fixture.vault.admin().delete_key(OTHER_KEY).await?;
    fixture.expect_diagnosis("Vault has lost the key").await
}

/// Allows the daemon to use `keys` with outage protection.
async fn write_policy(vault: &DevNode, keys: &[&str]) -> lab::Result {
    let mut rules = vec![policy_for(keys)];
    for key in keys {
        rules.push(format!(r#"path "transit/hmac/{key}" {{ capabilities = ["update"] }}"#));
    }
    vault.admin().write_policy(ROLE, &rules.join("\n")).await
}

// === impl Fixture ===

impl Fixture {
    async fn start() -> lab::Result<Self> {
        let vault = DevNode::start().await?;
        vault.create_keys(&[KEY, OTHER_KEY]).await?;
        write_policy(&vault, &[KEY, OTHER_KEY]).await?;
        let role = vault.admin().create_approle(ROLE, json!({ "token_policies": [ROLE] })).await?;
        let config = vault
            .config(&[KEY])
            .await?
            .without("secretIDFile")
            .with("roleID", role.role_id)
            .with("secretID", role.secret_id)
            .with("outage", json!({ "enabled": true }))
            .with("stateDir", json!(vault.directory().join("daemon-state")))
            .with("admin", json!({ "listen": format!("127.0.0.1:{}", free_port()?) }));
        let socket = vault.directory().join("kms.sock");
        let daemon = Daemon::builder(DAEMON).config(&config).socket(&socket).start().await?;
        daemon.wait_ready(WAIT_TIMEOUT).await?;

        let etcd = Etcd::start().await?;
        let encryption = encryption_config("secrets: V2", &socket);
        let kubernetes = Kubernetes::start(&etcd, 1, &encryption).await?;
        let confirmed = Vec::new();
        let fixture = Self { kubernetes, daemon, config, vault, etcd, log_start: 0, confirmed };
        fixture.wait_for(Source::Kubectl("create secret generic db"), "secret/db created").await?;
        Ok(fixture)
    }

    /// The daemon has no state key, so it loses its local keys, as it does in a reboot.
    async fn restart_daemon(&mut self, config: Config) -> lab::Result {
        if self.daemon.is_running() {
            self.daemon.stop().await?;
        }
        let builder = Daemon::builder(DAEMON).config(config).socket(self.daemon.socket());
        self.daemon = builder.start().await?;
        Ok(())
    }

    fn restart_apiserver(&mut self, flags: &[&str]) -> lab::Result {
        self.kubernetes.stop(0);
        self.log_start = self.kubernetes.log(0).len();
        let flags: Vec<_> = flags.iter().map(ToString::to_string).collect();
        self.kubernetes.spawn(0, &flags)
    }

    /// Loads an EncryptionConfiguration, which also makes kube-apiserver drop its cached keys.
    async fn configure(&self, entries: &str) -> lab::Result {
        self.daemon.wait_ready(WAIT_TIMEOUT).await?;
        self.kubernetes.configure_all(&encryption_config(entries, self.daemon.socket())).await
    }

    async fn read(&self, source: Source) -> lab::Result<String> {
        let mut command = match source {
            Source::Log => return Ok(self.kubernetes.log(0).split_off(self.log_start)),
            Source::Status => self.daemon.command("status"),
            Source::Scan => {
                let mut scan = self.daemon.command("scan");
                scan.args(self.etcd.options());
                scan.arg("--file").arg(self.kubernetes.encryption_file(0));
                scan
            }
            Source::Kubectl(arguments) => {
                let mut kubectl = Command::new(install::kubectl()?);
                kubectl.args(arguments.split(' ')).env_clear().env("HOME", self.etcd.directory());
                kubectl
            }
        };
        Ok(command.env("KUBECONFIG", self.kubernetes.kubeconfig()).run().await?.to_string())
    }

    /// Waits until `source` shows the message in the line of `section` that contains `phrase`. If
    /// that line is a table row, no earlier row may match.
    async fn expect(&mut self, section: &str, phrase: &str, source: Source) -> lab::Result {
        let mut quotes = quotes()?;
        quotes.retain(|quote| quote.section == section);
        let expected = quotes.iter().find(|quote| quote.line.contains(phrase));
        let expected = expected.context(format!("{section:?} has no message for {phrase:?}"))?;
        eventually(&format!("{source:?} leads to {expected:?}"), WAIT_TIMEOUT, || async {
            let output = self.read(source).await?;
            if !expected.is_in(&output) {
                fail!("the message is not in:\n{output}");
            }
            let first = quotes.iter().find(|quote| quote.is_table_row() && quote.is_in(&output));
            if expected.is_table_row() && first != Some(expected) {
                fail!("an earlier row matches: {first:?}");
            }
            Ok(Some(()))
        })
        .await?;
        self.confirmed.push(expected.clone());
        Ok(())
    }

    /// Waits until the output of `status` leads the reader to the row with this cause.
    async fn expect_diagnosis(&mut self, cause: &str) -> lab::Result {
        self.expect(FIND_THE_CAUSE, cause, Source::Status).await
    }

    /// Waits until kube-apiserver can decrypt again, without a restart.
    async fn expect_recovery(&self) -> lab::Result {
        eventually("kube-apiserver recovers", WAIT_TIMEOUT, || async {
            // kubelet's readiness probe makes kube-apiserver call the daemon in the same way.
            self.kubernetes.get(0, "/readyz/kms-providers").await?;
            self.kubernetes.get(0, "/api/v1/namespaces/default/secrets/db").await?;
            Ok(Some(()))
        })
        .await
    }

    async fn wait_for(&self, source: Source, phrase: &str) -> lab::Result {
        eventually(&format!("{source:?} shows {phrase:?}"), WAIT_TIMEOUT, || async {
            Ok(self.read(source).await?.contains(phrase).then_some(()))
        })
        .await
    }
}
