//! The setup in Vault, as `config/vault.sh` and the Terraform module create it.
//!
//! [`shared`] tests the guarantees that both tools must provide. [`script`] and [`module`] test
//! those that are specific to one tool.

mod module;
mod script;
mod shared;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use lab::{Admin, Authority, Cluster, Context as _, Identity, Validity};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::{Output, Run as _, cli};
use crate::write_private;

const CONFIG_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/config");

/// The common name in the etcd client certificates that kubeadm creates.
const COMMON_NAME: &str = "kube-apiserver-etcd-client";

/// What a node logs in with.
pub(crate) enum Credential {
    Certificate(Identity),
    AppRole { role_id: String, secret_id: String },
}

impl Credential {
    /// Issues a certificate as kubeadm does. An attacker who has the CA's key can do the same.
    fn issue_certificate(ca: &Authority) -> lab::Result<Self> {
        Ok(Self::Certificate(ca.client(COMMON_NAME, Validity::Now)?))
    }

    /// Issues a new secret ID for the AppRole of a node.
    pub(crate) async fn issue_approle(
        vault: &Cluster,
        cluster: &str,
        node: &str,
    ) -> lab::Result<Self> {
        let role = format!("auth/kms-{cluster}.approle/role/{node}");
        let role_id = vault.admin().read(&format!("{role}/role-id")).await?;
        let secret_id = vault.admin().write(&format!("{role}/secret-id"), json!({})).await?;
        Ok(Self::AppRole {
            role_id: text(&role_id["data"]["role_id"])?,
            secret_id: text(&secret_id["data"]["secret_id"])?,
        })
    }

    /// Logs in at the cluster's auth mount, and returns a client with the token. `None` if Vault refuses the login.
    pub(crate) async fn log_in(
        &self,
        vault: &Cluster,
        cluster: &str,
    ) -> lab::Result<Option<Admin>> {
        let mount = match self {
            Self::Certificate(_) => format!("kms-{cluster}"),
            Self::AppRole { .. } => format!("kms-{cluster}.approle"),
        };
        self.log_in_at(vault, &mount).await
    }

    async fn log_in_at(&self, vault: &Cluster, mount: &str) -> lab::Result<Option<Admin>> {
        let (client, body) = match self {
            Self::Certificate(identity) => (vault.client_as(identity)?, json!({})),
            Self::AppRole { role_id, secret_id } => (
                vault.admin().with_token(""),
                json!({ "role_id": role_id, "secret_id": secret_id }),
            ),
        };
        let reply = client.request("POST", &format!("auth/{mount}/login"), &body).await?;
        Ok(reply.body["auth"]["client_token"].as_str().map(|token| client.with_token(token)))
    }

    /// # Panics
    /// If this is not a certificate.
    fn certificate(&self) -> &str {
        match self {
            Self::Certificate(identity) => &identity.cert_pem,
            Self::AppRole { .. } => panic!("not a certificate"),
        }
    }
}

fn text(value: &Value) -> lab::Result<String> {
    value.as_str().map(str::to_owned).context("a field is missing")
}

/// Logs in at the shared mount `auth/cert`, as an unrelated application does.
pub(crate) async fn other_teams_token(vault: &Cluster) -> lab::Result<Admin> {
    let ca = Authority::new("another team")?;
    vault.admin().write("sys/auth/cert", json!({ "type": "cert" })).await?;
    vault.admin().write("auth/cert/certs/web", json!({ "certificate": ca.pem() })).await?;
    let token = Credential::issue_certificate(&ca)?.log_in_at(vault, "cert").await?;
    token.context("the other team cannot log in")
}

/// Whether the token may encrypt with the cluster's key.
async fn can_use_key(token: &Admin, cluster: &str) -> lab::Result<bool> {
    let path = format!("kms/encrypt/{cluster}");
    let reply = token.request("POST", &path, &json!({ "plaintext": "AA==" })).await?;
    assert!(matches!(reply.status, 200 | 403), "{reply}");
    Ok(reply.status == 200)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tool {
    Script,
    Module,
}

/// A Vault, and the team that manages it with one of the tools. Each operation returns the tool's result.
struct Team {
    tool: Tool,
    vault: Cluster,
    directory: tempfile::TempDir,
    /// The inputs of the module for each cluster, as of the last successful apply.
    inputs: BTreeMap<String, Value>,
}

impl Team {
    async fn start(tool: Tool) -> lab::Result<Self> {
        let vault = Cluster::builder().nodes(1).audit(false).start().await?;
        if tool == Tool::Module {
            vault.admin().transit("kms").mount_transit().await?;
        }
        Ok(Self { tool, vault, directory: tempfile::tempdir()?, inputs: BTreeMap::new() })
    }

    async fn setup(&mut self, cluster: &str, ca: &str) -> lab::Result<Output> {
        match self.tool {
            Tool::Script => {
                self.script(&["setup", cluster, &self.file("ca.crt", ca)?])?.run().await
            }
            Tool::Module => self.apply(cluster, json!({ "etcd_ca": ca, "allow_only": {} })).await,
        }
    }

    async fn replace_ca(&mut self, cluster: &str, ca: &str) -> lab::Result<Output> {
        match self.tool {
            Tool::Script => {
                self.script(&["replace-ca", cluster, &self.file("ca.crt", ca)?])?.run().await
            }
            Tool::Module => self.setup(cluster, ca).await,
        }
    }

    /// The lock-out for certificate auth. `nodes` has the name and the certificate of each remaining node.
    async fn allow_only(&mut self, cluster: &str, nodes: &[(&str, &str)]) -> lab::Result<Output> {
        match self.tool {
            Tool::Script => self.allow_only_command(cluster, nodes)?.run().await,
            Tool::Module => {
                let ca = &self.inputs[cluster]["etcd_ca"];
                let nodes: BTreeMap<_, _> = nodes.iter().copied().collect();
                self.apply(cluster, json!({ "locked_out_cas": [ca], "allow_only": nodes })).await
            }
        }
    }

    /// Creates AppRoles. Each node has the form `NAME` or `NAME=CIDR`.
    async fn approle(&mut self, cluster: &str, nodes: &[&str]) -> lab::Result<Output> {
        match self.tool {
            Tool::Script => self.script(&["approle", cluster])?.args(nodes).run().await,
            Tool::Module => {
                let nodes = nodes.iter().map(|node| match node.split_once('=') {
                    Some((name, cidr)) => (name, vec![cidr]),
                    None => (*node, vec![]),
                });
                let nodes: BTreeMap<_, _> = nodes.collect();
                self.apply(cluster, json!({ "approle_nodes": nodes })).await
            }
        }
    }

    /// The lock-out for AppRole.
    async fn allow_only_approles(&mut self, cluster: &str, nodes: &[&str]) -> lab::Result<Output> {
        match self.tool {
            Tool::Script => self.script(&["allow-only", cluster])?.args(nodes).run().await,
            Tool::Module => self.approle(cluster, nodes).await,
        }
    }

    fn script(&self, arguments: &[&str]) -> lab::Result<Command> {
        let mut command = self.vault.command(format!("{CONFIG_DIRECTORY}/vault.sh"))?;
        // These variables change the CLI's output, so every test sets them.
        command.args(arguments).env("VAULT_FORMAT", "json").env("BAO_FORMAT", "json");
        Ok(command)
    }

    fn allow_only_command(&self, cluster: &str, nodes: &[(&str, &str)]) -> lab::Result<Command> {
        let mut command = self.script(&["allow-only", cluster])?;
        for (name, certificate) in nodes {
            command.arg(format!("{name}={}", self.file(name, certificate)?));
        }
        Ok(command)
    }

    /// Changes some inputs of the cluster's module, and applies it.
    async fn apply(&mut self, cluster: &str, changes: Value) -> lab::Result<Output> {
        let source = format!("{CONFIG_DIRECTORY}/terraform");
        let initial = json!({ "source": source, "cluster": cluster });
        let mut inputs = self.inputs.get(cluster).cloned().unwrap_or(initial);
        for (name, value) in changes.as_object().context("not an object")? {
            inputs[name] = value.clone();
        }
        let output = json!({ "config": { "value": "${module.kms.vault_plugin_yaml}" } });
        let root = json!({ "module": { "kms": inputs }, "output": output });
        self.write_root_module(cluster, root).await?;
        let output = self.tofu(cluster, "apply -auto-approve")?.run().await?;
        if output.code == 0 {
            self.inputs.insert(cluster.to_owned(), inputs);
        }
        Ok(output)
    }

    async fn write_root_module(&self, cluster: &str, mut root: Value) -> lab::Result {
        let directory = self.directory.path().join(cluster);
        let is_new = !directory.exists();
        std::fs::create_dir_all(&directory)?;
        root["provider"] = json!({ "vault": { "skip_child_token": true } });
        std::fs::write(directory.join("main.tf.json"), root.to_string())?;
        if is_new {
            let plugins = self.provider_mirror().await?;
            let output = self.tofu(cluster, "init -plugin-dir")?.arg(plugins).run().await?;
            assert_eq!(output.code, 0, "{output}");
        }
        Ok(())
    }

    /// Returns a directory with the providers below the name of OpenTofu's registry. conda-forge installs them below
    /// that of Terraform's.
    async fn provider_mirror(&self) -> lab::Result<PathBuf> {
        let mirror = self.directory.path().join("providers");
        if mirror.exists() {
            return Ok(mirror);
        }
        let tofu = lab::install::opentofu()?;
        let mut command = self.vault.command(&tofu)?;
        command.arg("providers").current_dir(format!("{CONFIG_DIRECTORY}/terraform"));
        // The lines have the form `provider[REGISTRY/hashicorp/vault]`.
        let required = command.run().await?.stdout;
        let (before, _) = required.split_once("/hashicorp/").context("no provider is required")?;
        let (_, registry) = before.rsplit_once('[').context("no registry")?;

        let mut installed = std::fs::read_dir(tofu.with_file_name("../plugins"))?;
        let installed = installed.next().context("no provider is installed")??.path();
        std::fs::create_dir(&mirror)?;
        let mut link = Command::new("cp");
        link.args(["--recursive", "--symbolic-link"]).args([installed, mirror.join(registry)]);
        assert_succeeded(&link.run().await?);
        Ok(mirror)
    }

    fn tofu(&self, cluster: &str, arguments: &str) -> lab::Result<Command> {
        let mut command = self.vault.command(lab::install::opentofu()?)?;
        command.args(arguments.split(' ')).current_dir(self.directory.path().join(cluster));
        command.env("TF_CLI_ARGS", "-no-color");
        Ok(command)
    }

    /// Writes a file, and returns its path.
    fn file(&self, name: &str, content: &str) -> lab::Result<String> {
        let path = self.directory.path().join(format!("file-{name}"));
        write_private(&path, content)?;
        Ok(path.display().to_string())
    }

    /// Whether a node with this credential can log in at the cluster's mount and use its key.
    async fn admits(&self, credential: &Credential, cluster: &str) -> lab::Result<bool> {
        match credential.log_in(&self.vault, cluster).await? {
            Some(token) => can_use_key(&token, cluster).await,
            None => Ok(false),
        }
    }

    async fn token(&self, credential: &Credential, cluster: &str) -> lab::Result<Admin> {
        credential.log_in(&self.vault, cluster).await?.context("the login was refused")
    }

    /// Returns the `vault-plugin.yaml` from a setup's `output`, adapted to read `credential` from temporary files.
    async fn plugin_config(
        &self,
        output: Output,
        cluster: &str,
        credential: &Credential,
    ) -> lab::Result<String> {
        let config = match self.tool {
            Tool::Script => output.stdout,
            Tool::Module => {
                let config = self.tofu(cluster, "output -raw config")?.run().await?.stdout;
                let address = self.vault.node(0).address();
                format!("{config}addr: {address}\nvaultCACert: /etc/vault-kms-proxy/ca.pem\n")
            }
        };
        let files = match credential {
            Credential::Certificate(identity) => [
                ("/etc/kubernetes/pki/apiserver-etcd-client.crt", &identity.cert_pem),
                ("/etc/kubernetes/pki/apiserver-etcd-client.key", &identity.key_pem),
            ],
            Credential::AppRole { role_id, secret_id } => [
                ("/etc/vault-kms-proxy/role-id", role_id),
                ("/etc/vault-kms-proxy/secret-id", secret_id),
            ],
        };
        let ca_file = self.vault.ca_file().display().to_string();
        let mut config = config.replace("/etc/vault-kms-proxy/ca.pem", &ca_file);
        for (path, content) in files {
            let name = Path::new(path).file_name().unwrap().to_string_lossy();
            config = config.replace(path, &self.file(&name, content)?);
        }
        Ok(config + "admin: { listen: \"127.0.0.1:0\" }\n")
    }

    /// Asserts that `check --online` passes with this configuration, without a warning.
    async fn check_online(&self, config: &str) -> lab::Result {
        let file = self.file("vault-plugin.yaml", config)?;
        let output = cli(["check", "--online", "--config", &file]).run().await?;
        assert!(output.code == 0 && !output.stdout.contains("warn "), "{output}");
        Ok(())
    }

    /// The mounts and policies, with everything that changes when a mount is recreated or a policy is written.
    async fn snapshot(&self) -> lab::Result<Value> {
        let admin = self.vault.admin();
        let mut snapshot = json!({
            "auth": admin.read("sys/auth").await?["data"],
            "mounts": admin.read("sys/mounts").await?["data"],
        });
        let policies = admin.read("sys/policies/acl?list=true").await?;
        for name in policies["data"]["keys"].as_array().context("no policies")? {
            let name = text(name)?;
            let path = format!("sys/policies/acl/{name}");
            snapshot[&name] = admin.request("GET", &path, &Value::Null).await?.body["data"].take();
        }
        Ok(snapshot)
    }
}

#[track_caller]
fn assert_succeeded(output: &Output) {
    assert_eq!(output.code, 0, "{output}");
}

/// Asserts that the tool failed with a message that contains `words`, wherever its lines are wrapped.
#[track_caller]
fn assert_refused(output: &Output, words: &str) {
    let message = output.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(output.code != 0 && message.contains(words), "expected {words:?}: {output}");
}
