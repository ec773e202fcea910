//! The examples for Ansible and Kubespray, run with real ansible-core.

mod fleet;
mod kubespray;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use lab::{Machine, Site};
use tokio::process::Command;

use crate::kubeadm::platforms::substitute;
use crate::kubeadm::wait_for_status;

/// A copy of an example, and the commands of Ansible with which to run it on machines.
struct Project {
    directory: tempfile::TempDir,
}

// === impl Project ===

impl Project {
    /// Copies the example, and adds the files that its user must supply. `hosts` maps the addresses in the inventory to
    /// machines that a [`Site`] has booted.
    async fn new(example: &str, hosts: &[(&str, &Machine)]) -> lab::Result<Self> {
        let project = Self { directory: tempfile::tempdir()? };
        let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/config/examples");
        project.run(&format!("cp -r '{examples}/{example}/.' . && mkdir -p bin files")).await?;
        let (_, machine) = hosts[0];
        let package = machine.path("root/vault-kms-proxy_0.deb")?;
        fs::copy(package, project.path("files/vault-kms-proxy.deb"))?;
        fs::copy(format!("{examples}/../vault.sh"), project.path("vault.sh"))?;

        let python = lab::install::ansible()?;
        for command in ["playbook", "vault"] {
            let script = format!("exec '{}' -m ansible {command} \"$@\"", python.display());
            project.add_command(&format!("ansible-{command}"), &script)?;
        }
        // The machines have no SSH server. The last two arguments of `ssh` are the host and the command.
        let mut ssh = "case ${*: -2:1} in\n".to_owned();
        for (host, machine) in hosts {
            ssh += &format!("{host}) exec {} -c \"${{*: -1}}\" ;;\n", machine.shell()?.join(" "));
        }
        project.add_command("ssh", &format!("{ssh}*) exit 255 ;;\nesac"))?;
        fs::write(project.path("vault-password"), "test")?;
        fs::write(
            project.path("ansible.cfg"),
            "[defaults]\nremote_user = root\ninterpreter_python = /usr/bin/python3\n\
             vault_password_file = vault-password\nforks = 1\n\
             [ssh_connection]\npipelining = true\ntransfer_method = piped\n",
        )?;
        Ok(project)
    }

    fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.directory.path().join(path)
    }

    fn add_command(&self, name: &str, script: &str) -> lab::Result {
        let path = self.path("bin").join(name);
        fs::write(&path, format!("#!/bin/bash\n{script}\n"))?;
        Ok(fs::set_permissions(path, Permissions::from_mode(0o755))?)
    }

    /// Replaces a placeholder in a file of the example.
    fn edit(&self, file: &str, placeholder: &str, value: &str) -> lab::Result {
        let text = fs::read_to_string(self.path(file))?;
        Ok(fs::write(self.path(file), substitute(&text, placeholder, value)?)?)
    }

    /// Prefixes `script` with the commands that enter the project.
    fn inside(&self, script: &str) -> String {
        let directory = self.directory.path().display();
        format!(
            "cd '{directory}'\nexport PATH=$PWD/bin:$PATH ANSIBLE_HOME=$PWD/.ansible LC_ALL=C.UTF-8\n{script}"
        )
    }

    /// Runs shell commands in the project. Returns their exit code and output.
    async fn exit_code(&self, script: &str) -> lab::Result<(i32, String)> {
        let mut command = Command::new("bash");
        command.args(["-euo", "pipefail", "-c", &self.inside(&format!("exec 2>&1\n{script}"))]);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
        let text = String::from_utf8(output.stdout)?;
        println!("ansible$ {script}\n{text}");
        Ok((output.status.code().unwrap_or(-1), text))
    }

    /// Runs shell commands that must succeed, and returns their output.
    async fn run(&self, script: &str) -> lab::Result<String> {
        let (code, output) = self.exit_code(script).await?;
        assert_eq!(code, 0, "{script}");
        Ok(output)
    }

    /// Runs shell commands in the project as Vault's administrator.
    async fn administer(&self, site: &Site, script: &str) -> lab::Result {
        site.administer(&self.inside(&format!("exec </dev/null\n{script}"))).await.map(drop)
    }

    /// Creates the directory of `cluster`, with an address by which the machines reach Vault.
    async fn prepare_vault(&self, site: &Site, cluster: &str) -> lab::Result {
        self.administer(site, &format!("./vault.sh setup {cluster}")).await?;
        let file = format!("{cluster}/vault-plugin.yaml");
        self.edit(&file, site.vault.node(0).address(), "https://vault-0.example:8200")
    }

    /// Issues a credential for `prod-1`. `playbook` must install it on `node` without printing it.
    async fn replace_credential(&self, site: &Site, node: &Machine, playbook: &str) -> lab::Result {
        self.administer(site, "./vault.sh issue prod-1 second").await?;
        let verbose = format!("{} --diff -vvv &>playbook.log", playbook.trim_end());
        let (code, _) = self.exit_code(&verbose).await?;
        let log = fs::read_to_string(self.path("playbook.log"))?;
        let secret_id = fs::read_to_string(self.path("prod-1/secret-id"))?;
        assert!(!log.contains(secret_id.trim()), "Ansible printed the secret ID");
        assert_eq!(code, 0, "{log}");
        wait_for_status(node, "credential second").await
    }
}

/// The number of hosts on which a playbook has changed nothing, according to its recap.
fn unchanged_hosts(output: &str) -> usize {
    output.matches(" changed=0 ").count()
}
