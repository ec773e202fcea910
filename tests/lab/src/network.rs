//! Runs a test or an experiment in its own network namespace.
//!
//! Kubernetes rejects loopback addresses in an EndpointSlice, so each kube-apiserver needs a
//! non-loopback address. In a new network namespace, the lab can use 10.9.0.0/24 without root, and
//! nothing outside is reachable. A thread cannot enter such a namespace without root, so the
//! program re-executes itself.

use std::process::{Command, ExitStatus};
use std::time::Duration;

use crate::process::{Process, temporary_directory};
use crate::{Context, Result, fail, install};

/// The environment variable that is set inside the namespace.
const INSIDE: &str = "VAULT_KMS_PROXY_LAB_NETWORK";

/// Makes all addresses of 10.9.0.0/24 local.
const SETUP: &str = r#"ip link set lo up && ip route add local 10.9.0.0/24 dev lo && exec "$@""#;

/// Creates a bridge for the machines. The host gets the first addresses and a default route,
/// without which kubeadm cannot even create a CA. The bridge has a fixed MAC address. Otherwise it
/// would adopt the address of a port, and be unreachable for a while after that port's machine
/// loses power.
const SWITCH: &str = r#"ip link set lo up && ip link add lan address 02:00:00:00:00:01 type bridge && ip link set lan up &&
for n in 1 2 3; do ip address add 10.9.0.$n/24 dev lan; done && ip route add default dev lan && exec "$@""#;

/// The timeout for a test. With Kubernetes' own kube-apiserver, 30 reloads take half an hour.
const LIMIT: Duration = Duration::from_secs(3_600);

/// The kind of test environment that runs in the network namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Environment {
    /// kube-apiservers as plain processes. This needs user namespaces, but not root.
    KubeApiserver,
    /// [`Machine`](crate::Machine)s with kubeadm. This needs root.
    Kubeadm,
}

impl Environment {
    /// Installs the small dependencies, which cannot be downloaded inside the namespace.
    ///
    /// # Errors
    /// Fails if kube-apiserver or kubeadm is missing. They take too long to build for a test to
    /// install them.
    pub fn prepare(self) -> Result {
        let missing =
            |name| format!("{name} is missing; run `cargo run --bin lab -- install {name}`");
        install::server()?;
        match self {
            Self::KubeApiserver => {
                install::kube_apiserver()?.context(missing("kube-apiserver"))?;
                install::etcd()?;
            }
            Self::Kubeadm => {
                if !rustix::process::geteuid().is_root() {
                    fail!("the machines for kubeadm need root");
                }
                install::kubeadm().context(missing("kubeadm"))?;
                install::grpcio()?;
            }
        }
        Ok(())
    }
}

/// Runs a test that needs real kube-apiservers: re-executes only this test, in its own network
/// namespace. Mark the test `#[ignore]`, and pass a closure that is defined in the test function
/// itself.
///
/// # Errors
/// Fails if the test fails or does not run, or if kube-apiserver is missing.
pub async fn with_kubernetes<T: AsyncFnOnce() -> Result>(test: T) -> Result {
    inside(test, Environment::KubeApiserver).await
}

/// Runs a test that needs [`Machine`](crate::Machine)s with kubeadm, like [`with_kubernetes`]. It
/// needs root.
pub async fn with_machines<T: AsyncFnOnce() -> Result>(test: T) -> Result {
    inside(test, Environment::Kubeadm).await
}

async fn inside<T: AsyncFnOnce() -> Result>(test: T, environment: Environment) -> Result {
    // The name of a closure is `crate::module::function::{{closure}}`.
    let path = std::any::type_name::<T>();
    let name = path.split("::{{closure}}").next().and_then(|path| path.split_once("::"));
    let Some((_, name)) = name else { fail!("{path} is not a test") };
    if is_inside() {
        test().await?;
        println!("{}", completion_line(name));
        return Ok(());
    }
    tokio::task::spawn_blocking(move || environment.prepare()).await??;

    let directory = temporary_directory("lab-test-")?;
    let arguments = ["--exact", name, "--include-ignored", "--nocapture"];
    let command = command_in_namespace(environment, arguments)?;
    let process = Process::spawn(name, command, &directory.path().join("log"))?;
    let status = process.wait(LIMIT).await;
    let output = process.output();
    println!("{output}");
    check_child(name, status?, &output)
}

/// The line that the child process prints after the body of the test has succeeded.
fn completion_line(test: &str) -> String {
    format!("{test} ran to completion in its network namespace.")
}

/// Checks that the child process ran the test to completion. Its exit status is not enough: the
/// test harness also exits with 0 if it ignores the test, or finds no test with that name.
fn check_child(test: &str, status: ExitStatus, output: &str) -> Result {
    if !output.contains("running ") {
        fail!(
            "{test} was not started. Are user namespaces allowed? See docs/development/testing.md"
        );
    }
    if !status.success() {
        fail!("{test}: {status}; its output is above");
    }
    if !output.contains(&completion_line(test)) {
        fail!("the child process exited successfully without running {test}");
    }
    Ok(())
}

/// Whether this process runs in its own network namespace.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Returns a command that runs this program with other arguments in its own network namespace.
pub fn command_in_namespace<S: AsRef<std::ffi::OsStr>>(
    environment: Environment,
    arguments: impl IntoIterator<Item = S>,
) -> Result<Command> {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount"]);
    match environment {
        Environment::Kubeadm => command.args(["sh", "-c", SWITCH, "sh"]),
        Environment::KubeApiserver => command.args(["--map-root-user", "sh", "-c", SETUP, "sh"]),
    };
    command.arg(std::env::current_exe()?).args(arguments).env(INSIDE, "1");
    Ok(command)
}

/// Runs a command, which must succeed. Its output is not captured.
pub async fn run(command: Command) -> Result {
    let status = tokio::process::Command::from(command).kill_on_drop(true).status().await?;
    if status.success() { Ok(()) } else { fail!("it has failed: {status}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_that_did_not_run_the_test_fails() {
        let success = ExitStatus::default();
        for output in [
            "running 1 test\ntest a::b ... ignored\ntest result: ok. 0 passed; 0 failed; 1 ignored",
            "running 0 tests\ntest result: ok. 0 passed; 0 failed; 0 ignored",
        ] {
            assert!(check_child("a::b", success, output).is_err(), "{output}");
        }
        let completed = format!("running 1 test\n{}\n", completion_line("a::b"));
        assert!(check_child("a::b", success, &completed).is_ok());
    }
}
