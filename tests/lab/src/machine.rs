//! Machines with systemd, containerd and kubelet, on which kubeadm sets up real control plane
//! nodes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::time::Instant;

use crate::process::{Process, storage_directory};
use crate::{Cluster, Context, FaultProxy, Gate, Result, eventually, fail, install};

/// The timeout for a command. `enable` with several machines takes some minutes.
const LIMIT: Duration = Duration::from_secs(900);

/// The names of all machines. `cluster.example` is the first one, and `kubernetes.example` is for a
/// load balancer.
const HOSTS: &str = "10.9.0.11 cp1 cluster.example\n10.9.0.12 cp2\n10.9.0.13 cp3\n\
                     10.9.0.14 cp4\n10.9.0.1 kubernetes.example\n\
                     10.9.0.1 vault-0.example\n10.9.0.2 vault-1.example\n10.9.0.3 vault-2.example\n";

/// Shell functions for the programs of [`Site::administer`], which are not on `PATH`.
const ADMINISTRATOR_TOOLS: &str = r#"vault() { "$VAULT" "$@"; }
envsubst() { "$ENVSUBST" "$@"; }"#;

/// A lightweight machine with its own processes, disk and network, which runs the host's Debian
/// installation. Use it inside [`crate::with_machines`].
#[derive(Debug)]
pub struct Machine {
    name: String,
    address: String,
    programs: PathBuf,
    /// `unshare`, whose child is systemd. `None` if the machine is off.
    process: Option<Process>,
    // Keep this field last, so that the directory is removed after the processes have ended.
    disk: tempfile::TempDir,
}

/// The environment that machines share: the daemon's package, and a Vault server that they reach as
/// `https://vault-0.example:8200` through `vault-2.example`.
#[derive(Debug)]
pub struct Site {
    /// Vault, with one node.
    pub vault: Cluster,
    proxies: Vec<FaultProxy>,
    package: PathBuf,
    directory: tempfile::TempDir,
}

// === impl Machine ===

impl Machine {
    /// Boots a new machine. Numbers 1 to 4 give the host names `cp1` to `cp4`, and the addresses
    /// 10.9.0.11 to 10.9.0.14.
    pub async fn boot(number: usize) -> Result<Self> {
        let programs = install::kubeadm().context("kubeadm is not installed")?;
        let disk = storage_directory("lab-machine-")?;
        std::fs::write(disk.path().join("hosts"), HOSTS)?;
        let name = format!("cp{number}");
        let address = format!("10.9.0.{}", 10 + number);
        let mut machine = Self { name, address, programs, process: None, disk };
        machine.start().await?;
        machine
            .run("ctr -n k8s.io images import --digests=false /usr/share/kubeadm/image.tar")
            .await?;
        Ok(machine)
    }

    /// Boots the machine again after [`Machine::power_cut`].
    pub async fn start(&mut self) -> Result {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/kubeadm/node.sh");
        let mut command = Command::new(script);
        command.args([&self.name, &self.address]).arg(self.disk.path()).arg(&self.programs);
        let console = self.disk.path().join("console");
        self.process = Some(Process::spawn(&self.name, command, &console)?);
        let booted = eventually("the machine has booted", Duration::from_secs(60), || async {
            let units = self.output("systemctl is-active multi-user.target containerd.service");
            Ok(units.await?.0 == 0).map(|is_up| is_up.then_some(()))
        });
        booted.await.or_else(|error| fail!("{error}:\n{}", std::fs::read_to_string(&console)?))
    }

    /// Simulates a power failure by killing all of the machine's processes.
    pub async fn power_cut(&mut self) -> Result {
        rustix::process::kill_process(self.systemd()?, Signal::KILL)?;
        let process = self.process.take().context("it is off")?;
        process.wait(Duration::from_secs(60)).await.map(drop)
    }

    /// Whether any file that the machine has written contains `secret`: as it is, in hex or in
    /// base64. Call this after [`Machine::power_cut`], so that the files do not change.
    pub async fn disk_contains(&self, secret: &[u8]) -> Result<bool> {
        let secret_file = tempfile::NamedTempFile::new()?;
        std::fs::write(&secret_file, secret)?;
        let mut command = tokio::process::Command::new("python3");
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/kubeadm/search-disk.py"));
        let output = command.arg(secret_file.path()).arg(self.disk.path()).output().await?;
        if !output.status.success() {
            fail!("cannot search the disk: {}", String::from_utf8_lossy(&output.stderr));
        }
        print!("{}", String::from_utf8_lossy(&output.stdout));
        Ok(!output.stdout.is_empty())
    }

    /// Disconnects the machine from the network, or reconnects it.
    pub async fn set_disconnected(&self, is_cut_off: bool) -> Result {
        let state = if is_cut_off { "down" } else { "up" };
        let mut command = Command::new("ip");
        command.args(["link", "set", &self.name, state]);
        run(command).await
    }

    fn systemd(&self) -> Result<Pid> {
        let pid = self.process.as_ref().context("it is off")?.pid();
        let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        let child = children.trim().parse().ok().and_then(Pid::from_raw);
        child.context(format!("{} does not run", self.name))
    }

    /// Returns the command that opens a shell on the machine.
    pub fn shell(&self) -> Result<Vec<String>> {
        let pid = self.systemd()?.as_raw_nonzero().to_string();
        let arguments = ["nsenter", "--all", "--target", &pid, "env", "--ignore-environment"];
        let environment = ["HOME=/root", "TERM=xterm", "PATH=/usr/sbin:/usr/bin"];
        let last = ["KUBECONFIG=/etc/kubernetes/admin.conf", "bash"];
        Ok(arguments.into_iter().chain(environment).chain(last).map(str::to_owned).collect())
    }

    /// Returns the host path of a file or socket on the machine.
    pub fn path(&self, path: &str) -> Result<PathBuf> {
        Ok(format!("/proc/{}/root/{path}", self.systemd()?.as_raw_nonzero()).into())
    }

    /// Runs commands as root, in the directory `/root`. Returns their output.
    ///
    /// # Errors
    /// Fails if any command fails.
    pub async fn run(&self, script: &str) -> Result<String> {
        match self.exit_code(script).await? {
            (0, output) => Ok(output),
            (code, output) => fail!("{}: exit code {code}: {script}\n{output}", self.name),
        }
    }

    /// Like [`Machine::run`], but also returns the exit code.
    pub async fn exit_code(&self, script: &str) -> Result<(i32, String)> {
        let start = Instant::now();
        let (code, text) = self.output(script).await?;
        println!("{} ({:.0?})$ {script}\n{text}", self.name, start.elapsed());
        Ok((code, text))
    }

    async fn output(&self, script: &str) -> Result<(i32, String)> {
        let shell = self.shell()?;
        let with_stderr = format!("cd && exec 2>&1\n{script}");
        let mut command = tokio::process::Command::new(&shell[0]);
        command.args(&shell[1..]).args(["-euo", "pipefail", "-c", &with_stderr]).kill_on_drop(true);
        let output = tokio::time::timeout(LIMIT, command.output()).await;
        let output = output.context(format!("{} is still running: {script}", self.name))??;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok((output.status.code().unwrap_or(-1), text))
    }

    /// Writes a file on the machine.
    pub async fn write(&self, path: &str, text: &str) -> Result {
        self.run(&format!("cat >{path} <<'END OF FILE'\n{text}\nEND OF FILE")).await.map(drop)
    }

    /// Copies a file to the machine.
    pub fn copy(&self, file: &Path, to: &str) -> Result {
        std::fs::copy(file, self.path(to)?).map(drop).context(format!("cannot copy it to {to}"))
    }

    /// Packs `binary` as the daemon's OCI image, and loads it as
    /// `registry.example/vault-kms-proxy:VERSION`.
    pub async fn load_image(&self, binary: impl AsRef<Path>) -> Result {
        let search_path = format!("{}:{}", install::umoci()?.display(), std::env::var("PATH")?);
        let mut command = Command::new(install::workspace().join(".ci/package"));
        command.arg("image").env("PATH", search_path);
        command
            .env("BINARY", std::path::absolute(binary)?)
            .env("OUT", self.disk.path().join("home/image"));
        run(command).await?;
        let import =
            "ctr --namespace k8s.io images import --base-name registry.example/vault-kms-proxy";
        self.run(&format!("{import} image/*.oci.tar")).await.map(drop)
    }

    /// Gives the machine a software TPM, and the libraries that systemd needs to use it. The TPM
    /// keeps its state across power cuts. `kubeadm/tpm.sh` describes how a test controls it.
    pub async fn add_tpm(&self) -> Result {
        self.add_packages(&install::swtpm()?).await?;
        self.copy(&install::workspace().join("tests/lab/kubeadm/tpm.sh"), "root/tpm.sh")?;
        self.run("./tpm.sh").await.map(drop)
    }

    /// Copies `usr` from each subdirectory of `packages` to the machine.
    async fn add_packages(&self, packages: &Path) -> Result {
        for package in std::fs::read_dir(packages)? {
            let mut command = Command::new("cp");
            command.args(["--recursive", "--no-dereference"]).arg(package?.path().join("usr/."));
            command.arg(self.path("usr")?);
            run(command).await?;
        }
        Ok(())
    }

    /// Waits until cloud-init has run the user data of [`Site::boot_with_cloud_init`]. Returns 0 if
    /// it succeeded, and the output of its commands.
    pub async fn wait_for_cloud_init(&self) -> Result<(i32, String)> {
        self.exit_code("trap 'cat /var/log/cloud-init-output.log' EXIT; cloud-init status --wait")
            .await
    }

    /// The host name, such as `cp1`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The IPv4 address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Cuts the power, and boots the machine again.
    pub async fn reboot(&mut self) -> Result {
        self.power_cut().await?;
        self.start().await
    }

    /// Initializes a cluster with this machine as its first control plane node. etcd is compacted
    /// every 20 seconds, because `enable` waits for that.
    pub async fn init(&self) -> Result {
        self.init_with_version(&install::kubeadm_version()?).await
    }

    /// Like [`Machine::init`], with another `kubernetesVersion`, such as `1.34.0`. The machine must
    /// have images with that tag.
    pub async fn init_with_version(&self, version: &str) -> Result {
        let address = &self.address;
        let config = format!(
            "apiVersion: kubeadm.k8s.io/v1beta4\nkind: InitConfiguration\n\
             localAPIEndpoint: {{ advertiseAddress: {address} }}\nskipPhases: [addon]\n---\n\
             apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n\
             kubernetesVersion: v{version}\ncontrolPlaneEndpoint: cluster.example:6443\n\
             apiServer: {{ extraArgs: [{{ name: etcd-compaction-interval, value: 20s }}] }}\n---\n\
             apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
             cgroupDriver: cgroupfs\nfailCgroupV1: false\n"
        );
        self.write("init.yaml", &config).await?;
        self.run("kubeadm init --config init.yaml --ignore-preflight-errors=all").await.map(drop)
    }

    /// Joins this machine to the control plane of `first`.
    pub async fn join(&self, first: &Self) -> Result {
        let key = "$(kubeadm init phase upload-certs --upload-certs 2>/dev/null | tail -n 1)";
        let token = "kubeadm token create --print-join-command 2>/dev/null --certificate-key";
        let join = first.run(&format!("{token} {key}")).await?;
        self.run(&format!(
            "{} --apiserver-advertise-address {} --ignore-preflight-errors=all",
            join.trim(),
            self.address
        ))
        .await
        .map(drop)
    }
}

// === impl Site ===

impl Site {
    /// Starts Vault, and builds a package from `binary`.
    pub async fn start(binary: impl Into<PathBuf>) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let binary = std::path::absolute(binary.into())?;
        // One node serves all three addresses. Three nodes would use CPU time that the machines
        // need.
        let vault = Cluster::builder().nodes(1).audit(false).start().await?;
        let mut proxies = Vec::new();
        for n in 1..=3 {
            let address = format!("10.9.0.{n}:8200").parse()?;
            proxies.push(FaultProxy::start_at(address, vault.node(0).authority()).await?);
        }
        let mut command = Command::new(install::workspace().join(".ci/package"));
        command.arg("deb").env("BINARY", binary).env("OUT", directory.path());
        run(command).await?;
        let script = install::workspace().join("config/vault.sh");
        std::os::unix::fs::symlink(script, directory.path().join("vault.sh"))?;
        let mut files =
            std::fs::read_dir(directory.path())?.filter_map(|entry| Some(entry.ok()?.path()));
        let package =
            files.find(|file| file.extension().is_some_and(|extension| extension == "deb"));
        Ok(Self { vault, proxies, package: package.context("no package")?, directory })
    }

    /// Boots a new machine, with the package in `/root`. Once Vault is prepared, the cluster's
    /// directory `prod-1` is there too.
    pub async fn boot(&self, number: usize) -> Result<Machine> {
        let machine = Machine::boot(number).await?;
        machine.copy(&self.package, "root/vault-kms-proxy_0.deb")?;
        if self.cluster_directory().exists() {
            self.deliver_cluster_directory(&machine)?;
        }
        Ok(machine)
    }

    /// Boots a new machine from an image that has cloud-init, and the package as
    /// `/opt/vault-kms-proxy.deb`. Returns while cloud-init runs `user_data`.
    pub async fn boot_with_cloud_init(&self, number: usize, user_data: &str) -> Result<Machine> {
        let mut machine = Machine::boot(number).await?;
        machine.add_packages(&install::cloud_init()?).await?;
        // Unlike `Machine::write`, this does not print the text, which contains keys.
        std::fs::write(machine.path("root/user-data")?, user_data)?;
        machine.copy(
            &install::workspace().join("tests/lab/kubeadm/cloud-image.sh"),
            "root/cloud-image.sh",
        )?;
        machine.run("./cloud-image.sh").await?;
        machine.copy(&self.package, "opt/vault-kms-proxy.deb")?;
        machine.reboot().await?;
        Ok(machine)
    }

    /// Prepares Vault for the cluster `prod-1`, and returns the secret ID.
    pub async fn prepare_vault(&self) -> Result<String> {
        self.administer("./vault.sh setup prod-1").await?;
        self.secret_id()
    }

    /// Prepares Vault for the cluster `prod-1`, and gives the machine the cluster's directory.
    pub async fn grant(&self, machine: &Machine) -> Result {
        self.prepare_vault().await?;
        self.deliver_cluster_directory(machine)
    }

    /// Returns the secret ID that `vault.sh` has issued last. Do not pass it to [`Machine::run`] or
    /// [`Machine::write`], which print their arguments.
    pub fn secret_id(&self) -> Result<String> {
        std::fs::read_to_string(self.cluster_directory().join("secret-id")).context("no secret ID")
    }

    /// Runs shell commands as Vault's administrator, in a directory that contains `vault.sh`. They
    /// can use `vault` and `envsubst`. Returns their standard output.
    ///
    /// # Errors
    /// Fails if any command fails.
    pub async fn administer(&self, script: &str) -> Result<String> {
        let mut command = self.vault.command("bash")?;
        command.env("ENVSUBST", install::cloud_init()?.join("gettext-base/usr/bin/envsubst"));
        let with_cli = format!("{ADMINISTRATOR_TOOLS}\n{script}");
        command.args(["-euo", "pipefail", "-c", &with_cli]).current_dir(self.directory.path());
        let output = command.output().await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        println!("vault$ {script}\n{stderr}");
        if !output.status.success() {
            fail!("{}: {script}\n{stderr}", output.status);
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Writes a file in the administrator's directory.
    pub fn write(&self, name: &str, text: &str) -> Result {
        std::fs::write(self.directory.path().join(name), text).context(name)
    }

    /// Copies a file from a machine to the administrator's directory.
    pub fn fetch(&self, machine: &Machine, path: &str, name: &str) -> Result {
        std::fs::copy(machine.path(path)?, self.directory.path().join(name)).map(drop).context(path)
    }

    /// Copies a file from the administrator's directory to `/root` on a machine.
    pub fn deliver(&self, machine: &Machine, name: &str) -> Result {
        machine.copy(&self.directory.path().join(name), &format!("root/{name}"))
    }

    /// Copies the directory that `vault.sh` has written to `/root/prod-1` on a machine. The copy of
    /// `vault-plugin.yaml` has the addresses by which the machine reaches Vault.
    pub fn deliver_cluster_directory(&self, machine: &Machine) -> Result {
        let copy = machine.path("root/prod-1")?;
        std::fs::create_dir_all(&copy)?;
        for entry in std::fs::read_dir(self.cluster_directory())? {
            let entry = entry?;
            std::fs::copy(entry.path(), copy.join(entry.file_name()))?;
        }
        let config_file = copy.join("vault-plugin.yaml");
        let config = std::fs::read_to_string(&config_file)?;
        let addresses = [0, 1, 2].map(|n| format!("https://vault-{n}.example:8200")).join("\", \"");
        Ok(std::fs::write(config_file, config.replace(self.vault.node(0).address(), &addresses))?)
    }

    fn cluster_directory(&self) -> PathBuf {
        self.directory.path().join("prod-1")
    }

    /// Makes `vault-0.example` lead to the server at `address`, and closes its connections.
    pub fn redirect_first_address(&self, address: &str) -> Result {
        self.proxies[0].redirect(address)
    }

    /// Makes Vault unreachable from the machines, or reachable again.
    pub async fn set_vault_unreachable(&self, is_unreachable: bool) -> Result {
        for proxy in &self.proxies {
            proxy.gate(if is_unreachable { Gate::Unreachable } else { Gate::Open }).await?;
        }
        Ok(())
    }
}

/// Runs a command that must succeed.
async fn run(command: Command) -> Result {
    let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
    match output.status.success() {
        true => Ok(()),
        false => fail!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr)),
    }
}
