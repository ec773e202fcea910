//! The setup in Vault, as `config/vault.sh` and the Terraform module create it.
//!
//! [`shared`] tests the guarantees that both tools must provide. [`script`] and [`module`] test
//! those that are specific to one tool, and [`credentials`] replaces and revokes credentials.
//! [`connection`] tests what the script does with the CLI's environment variables, and
//! [`known_keys`] tests how both tools identify the key.

mod allow_key;
mod connection;
mod credentials;
mod export_key;
mod known_keys;
mod module;
mod script;
mod shared;

use std::collections::BTreeMap;
use std::path::PathBuf;

use lab::{Admin, Cluster, ClusterBuilder, Context as _};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::manual::PREPARE_VAULT;
use crate::support::{Output, Run as _, block, cli};
use crate::write_private;

const CONFIG_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/config");

/// The role of the cluster `prod-1`.
const ROLE: &str = "auth/kms-prod-1/role/control-plane";

/// Shortens `vault.sh revoke`, for tests in which no login of a revoked credential is in flight.
const SHORT_WAIT: &str = "--max-request-duration 1";

/// What the control plane nodes of a cluster log in with.
pub(crate) struct Credential {
    cluster: String,
    secret_id: String,
}

impl Credential {
    pub(crate) fn new(cluster: &str, secret_id: String) -> Self {
        Self { cluster: cluster.to_owned(), secret_id }
    }

    /// Returns a client with a new token, or `None` if Vault rejects the login.
    pub(crate) async fn log_in(&self, vault: &Cluster) -> lab::Result<Option<Admin>> {
        let client = vault.admin().with_token("");
        let response = client.request("POST", &self.login_path(), &self.login_body()).await?;
        assert!(matches!(response.status, 200 | 400 | 403), "{response}");
        Ok(response.body["auth"]["client_token"].as_str().map(|token| client.with_token(token)))
    }

    fn login_path(&self) -> String {
        format!("auth/kms-{}/login", self.cluster)
    }

    fn login_body(&self) -> Value {
        json!({ "role_id": self.cluster, "secret_id": self.secret_id })
    }
}

fn text(value: &Value) -> lab::Result<String> {
    value.as_str().map(str::to_owned).context("a field is missing")
}

/// Returns the entry in `knownKeys` for `name`, with the oldest version of the key at `path`.
pub(crate) async fn known_key(admin: &Admin, name: &str, path: &str) -> lab::Result<String> {
    let listed = admin.read(path).await?["data"]["keys"].take();
    let versions: BTreeMap<u32, u64> = serde_json::from_value(listed)?;
    let (version, created) = versions.first_key_value().context("the key has no version")?;
    Ok(format!("{name}:v{version}@{created}"))
}

/// Logs in at the shared mount `auth/approle`, as an unrelated application does.
pub(crate) async fn other_teams_token(vault: &Cluster) -> lab::Result<Admin> {
    let admin = vault.admin();
    admin.enable_approle().await?;
    let role = admin.create_approle("web", json!({ "token_policies": "default" })).await?;
    let login = json!({ "role_id": role.role_id, "secret_id": role.secret_id });
    let response = admin.with_token("").write("auth/approle/login", login).await?;
    Ok(admin.with_token(&text(&response["auth"]["client_token"])?))
}

/// Whether the token may encrypt with this key in the mount `kms`.
async fn can_use_key(token: &Admin, key: &str) -> lab::Result<bool> {
    let path = format!("kms/encrypt/{key}");
    let response = token.request("POST", &path, &json!({ "plaintext": "AA==" })).await?;
    assert!(matches!(response.status, 200 | 403), "{response}");
    Ok(response.status == 200)
}

/// Whether the token has a cubbyhole, which an attacker could fill until revoking the tokens times out.
async fn has_cubbyhole(token: &Admin) -> lab::Result<bool> {
    let response = token.request("POST", "cubbyhole/filler", &json!({ "a": "b" })).await?;
    assert!(matches!(response.status, 204 | 403), "{response}");
    Ok(response.status == 204)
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
        Self::start_with(tool, Cluster::builder().nodes(1)).await
    }

    async fn start_with(tool: Tool, builder: ClusterBuilder) -> lab::Result<Self> {
        let vault = builder.audit(false).start().await?;
        if tool == Tool::Module {
            vault.admin().transit("kms").mount_transit().await?;
        }
        Ok(Self { tool, vault, directory: tempfile::tempdir()?, inputs: BTreeMap::new() })
    }

    /// Runs the setup, and binds the role to `cidrs` unless that is empty.
    async fn setup(&mut self, cluster: &str, cidrs: &[&str]) -> lab::Result<Output> {
        match self.tool {
            Tool::Script => {
                let options = cidrs.iter().flat_map(|cidr| ["--cidr", cidr]);
                self.script(&format!("setup {cluster}"))?.args(options).run().await
            }
            Tool::Module if cidrs.is_empty() => self.apply(cluster, json!({})).await,
            Tool::Module => self.apply(cluster, json!({ "bound_cidrs": cidrs })).await,
        }
    }

    /// Sets up a new cluster, and returns its credential, which is named `initial`.
    async fn create_cluster(&mut self, cluster: &str) -> lab::Result<Credential> {
        assert_succeeded(&self.setup(cluster, &[]).await?);
        match self.tool {
            Tool::Script => self.credential(cluster),
            Tool::Module => self.issue(cluster, "initial").await,
        }
    }

    async fn issue(&self, cluster: &str, name: &str) -> lab::Result<Credential> {
        assert_succeeded(&self.script(&format!("issue {cluster} {name}"))?.run().await?);
        self.credential(cluster)
    }

    /// Reads the credential from the cluster's directory.
    fn credential(&self, cluster: &str) -> lab::Result<Credential> {
        Ok(Credential::new(cluster, std::fs::read_to_string(self.path(cluster).join("secret-id"))?))
    }

    /// Returns `vault.sh` with these arguments, which are separated by spaces.
    fn script(&self, arguments: &str) -> lab::Result<Command> {
        let mut command = self.vault.command(format!("{CONFIG_DIRECTORY}/vault.sh"))?;
        command.args(arguments.split_whitespace()).current_dir(self.directory.path());
        // These variables change the CLI's output, so every test sets them.
        command.env("VAULT_FORMAT", "json").env("BAO_FORMAT", "json");
        Ok(command)
    }

    /// Runs the commands of a page that follow `heading` and begin with `vault write`.
    async fn run_documented(&self, page: &str, heading: &str) -> lab::Result {
        let commands = block(page, heading, "vault write")?;
        let script = format!("vault() {{ command \"$VAULT\" \"$@\"; }}\n{commands}");
        let mut shell = self.vault.command("bash")?;
        shell.args(["-ec", &script]).current_dir(self.directory.path());
        assert_succeeded(&shell.run().await?);
        Ok(())
    }

    /// Returns a path in the team's working directory.
    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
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
        let directory = self.path("terraform").join(cluster);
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
        let mirror = self.path("providers");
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
        command.args(arguments.split(' ')).current_dir(self.path("terraform").join(cluster));
        command.env("TF_CLI_ARGS", "-no-color");
        Ok(command)
    }

    /// Writes a file, and returns its path.
    fn file(&self, name: &str, content: &str) -> lab::Result<String> {
        let path = self.path(name);
        write_private(&path, content)?;
        Ok(path.display().to_string())
    }

    /// Whether a node with this credential can log in and use the key of its cluster.
    async fn admits(&self, credential: &Credential) -> lab::Result<bool> {
        match credential.log_in(&self.vault).await? {
            Some(token) => can_use_key(&token, &credential.cluster).await,
            None => Ok(false),
        }
    }

    async fn token(&self, credential: &Credential) -> lab::Result<Admin> {
        credential.log_in(&self.vault).await?.context("the login was rejected")
    }

    /// Returns the tool's `vault-plugin.yaml` for `prod-1`, adapted to read its files directly from the
    /// cluster's directory. Issuing a credential therefore also installs it.
    async fn plugin_config(&self) -> lab::Result<String> {
        let config = match self.tool {
            Tool::Script => std::fs::read_to_string(self.path("prod-1/vault-plugin.yaml"))?,
            Tool::Module => {
                let config = self.tofu("prod-1", "output -raw config")?.run().await?.stdout;
                let address = self.vault.node(0).address();
                let ca_file = self.vault.ca_file().display();
                format!("{config}addr: {address}\nvaultCACert: {ca_file}\n")
            }
        };
        let directory = self.path("prod-1").display().to_string();
        Ok(config.replace("/etc/vault-kms-proxy", &directory)
            + "admin: { listen: \"127.0.0.1:0\" }\n")
    }

    /// Asserts that `check --online` passes with the tool's configuration, without a warning.
    async fn check_online(&self) -> lab::Result {
        self.check_online_with(&self.plugin_config().await?).await
    }

    async fn check_online_with(&self, config: &str) -> lab::Result {
        let file = self.file("vault-plugin.yaml", config)?;
        let output = cli(["check", "--online", "--config", &file]).run().await?;
        assert!(output.code == 0 && !output.stdout.contains("warn "), "{output}");
        Ok(())
    }

    /// The mounts, the policies and [`ROLE`], with everything that changes when a mount is recreated or a policy is written.
    async fn snapshot(&self) -> lab::Result<Value> {
        let admin = self.vault.admin();
        let mut snapshot = json!({
            "auth": admin.read("sys/auth").await?["data"],
            "mounts": admin.read("sys/mounts").await?["data"],
            "role": admin.request("GET", ROLE, &Value::Null).await?.body["data"],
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

/// Asserts that the tool failed with a message that contains `phrase`, wherever its lines are wrapped.
#[track_caller]
fn assert_refused(output: &Output, phrase: &str) {
    let message = output.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(output.code != 0 && message.contains(phrase), "expected {phrase:?}: {output}");
}
