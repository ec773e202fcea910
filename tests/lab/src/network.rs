//! Runs a test or an experiment in a network of its own.
//!
//! Kubernetes rejects loopback addresses in an EndpointSlice, so each kube-apiserver needs another one.
//! In a new network namespace, the lab can use 10.9.0.0/24 without root, and nothing outside is
//! reachable. A thread cannot enter such a namespace without root, so the program starts itself again.

use std::process::Command;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::process::{Process, temporary_folder};
use crate::{Result, fail, install};

/// The variable that is set inside.
const INSIDE: &str = "VAULT_KMS_PROXY_LAB_NETWORK";

/// Makes all addresses of 10.9.0.0/24 local.
const SETUP: &str = r#"ip link set lo up && ip route add local 10.9.0.0/24 dev lo && exec "$@""#;

/// Creates a switch for machines. This one has the first addresses.
const SWITCH: &str = r#"ip link set lo up && ip link add lan type bridge && ip link set lan up &&
for n in 1 2 3; do ip address add 10.9.0.$n/24 dev lan; done && exec "$@""#;

/// The time limit for a test. With Kubernetes' own kube-apiserver, 30 reloads take half an hour.
const LIMIT: Duration = Duration::from_secs(3_600);

/// How many tests with kube-apiservers run at the same time, however many processors there are.
const PLACES: u32 = 4;

static FREE_PLACES: Semaphore = Semaphore::const_new(PLACES as usize);

/// Keeps the tests of [`with_kubernetes`] waiting until the result is dropped. Beside them, three machines get so
/// little of two processors that their kube-apiservers do not answer for minutes.
pub async fn take_all_places() -> Result<SemaphorePermit<'static>> {
    Ok(FREE_PLACES.acquire_many(PLACES).await?)
}

/// Runs a test that needs real kube-apiservers: starts only this test again, in a network of its own.
///
/// Without a kube-apiserver, the test is not run, and a line on stderr says so.
///
/// # Errors
/// When the test fails, or when there is no kube-apiserver although [`install::REQUIRE_VARIABLE`] is
/// set.
pub async fn with_kubernetes<T: AsyncFnOnce() -> Result>(test: T) -> Result {
    inside(test, "kube-apiserver").await
}

/// Runs a test that needs [`Machine`](crate::Machine)s with kubeadm, like [`with_kubernetes`]. It needs root.
pub async fn with_machines<T: AsyncFnOnce() -> Result>(test: T) -> Result {
    inside(test, "kubeadm").await
}

async fn inside<T: AsyncFnOnce() -> Result>(test: T, needs: &'static str) -> Result {
    if is_inside() {
        return test().await;
    }
    // The name of a closure is `crate::module::function::{{closure}}`.
    let path = std::any::type_name::<T>();
    let name = path.split("::{{closure}}").next().and_then(|path| path.split_once("::"));
    let Some((_, name)) = name else { fail!("{path} is not a test") };
    if !tokio::task::spawn_blocking(|| install::prepare(name, needs)).await?? {
        return Ok(());
    }

    // Nodes of kubeadm wait most of the time.
    let _place = if needs == "kubeadm" { None } else { Some(FREE_PLACES.acquire().await?) };
    let folder = temporary_folder("lab-test-")?;
    let command = command_in_namespace(needs, ["--exact", name, "--nocapture"])?;
    let process = Process::spawn(name, command, &folder.path().join("log"))?;
    let status = process.wait(LIMIT).await;
    let output = process.output();
    println!("{output}");
    match status? {
        _ if !output.contains("running 1 test") => {
            fail!("{name} was not started. Are user namespaces allowed? See CONTRIBUTING.md")
        }
        status if status.success() => Ok(()),
        status => fail!("{name}: {status}; its output is above"),
    }
}

/// Whether this process runs in a network of its own.
pub fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Returns a command that runs this program with other arguments in a network of its own, for what
/// `needs` names: `kube-apiserver` or `kubeadm`.
pub fn command_in_namespace<S: AsRef<std::ffi::OsStr>>(
    needs: &str,
    arguments: impl IntoIterator<Item = S>,
) -> Result<Command> {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount"]);
    match needs {
        "kubeadm" => command.args(["sh", "-c", SWITCH, "sh"]),
        _ => command.args(["--map-root-user", "sh", "-c", SETUP, "sh"]),
    };
    command.arg(std::env::current_exe()?).args(arguments).env(INSIDE, "1");
    Ok(command)
}

/// Runs a command of [`command_in_namespace`], which must succeed. Its output is not captured.
pub async fn run(command: Command) -> Result {
    let status = tokio::process::Command::from(command).kill_on_drop(true).status().await?;
    if status.success() { Ok(()) } else { fail!("it has failed: {status}") }
}
