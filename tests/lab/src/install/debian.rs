//! Downloads a Debian package and unpacks it, without root and without installing it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::{Context, Error, Result, fail};

/// A Debian package with programs that the lab runs.
pub(super) struct Package {
    /// Its name, which is also the installation directory under the lab's directory.
    pub(super) name: &'static str,
    /// The programs that are taken from it.
    pub(super) programs: &'static [&'static str],
    /// The advice to print if the package cannot be downloaded.
    pub(super) remedy: &'static str,
}

// === impl Package ===

impl Package {
    /// Unpacks the programs into `directory`. If apt has no package lists, they are downloaded into
    /// a temporary directory; the system is not changed.
    pub(super) fn unpack(&self, directory: &Path) -> Result {
        let Self { name, programs, remedy } = self;
        let work = tempfile::Builder::new().prefix("fetching-").tempdir_in(directory)?;
        let archive = match fetch(name, work.path(), &[]) {
            Ok(archive) => archive,
            Err(first) => fetch_with_own_lists(name, work.path()).map_err(|second| {
                Error::new(format!(
                    "cannot download {name}: {first}\n  after updating the package lists: \
                     {second}\n  check that apt-get can reach its mirror, or {remedy}"
                ))
            })?,
        };
        let mut unpacking = Command::new("dpkg-deb");
        unpacking.arg("--extract").arg(&archive).arg(work.path().join("root"));
        run(unpacking)?;
        for program in *programs {
            let from = work.path().join("root").join(program);
            let to = directory.join(program);
            fs::create_dir_all(to.parent().unwrap_or(directory))?;
            fs::rename(&from, &to).context(format!("{name} does not contain {program}"))?;
        }
        Ok(())
    }
}

fn fetch_with_own_lists(package: &str, directory: &Path) -> Result<PathBuf> {
    let state = directory.join("state");
    fs::create_dir_all(state.join("lists/partial"))?;
    fs::create_dir_all(directory.join("cache/archives/partial"))?;
    let options = [
        format!("Dir::State={}", state.display()),
        "Dir::State::status=/var/lib/dpkg/status".to_owned(),
        format!("Dir::Cache={}", directory.join("cache").display()),
    ];
    run(apt(directory, &options, &["update"]))?;
    fetch(package, directory, &options)
}

/// Downloads the package into `directory`.
fn fetch(package: &str, directory: &Path, options: &[String]) -> Result<PathBuf> {
    run(apt(directory, options, &["download", package]))?;
    let files = fs::read_dir(directory)?.filter_map(|entry| Some(entry.ok()?.path()));
    let mut archives = files.filter(|path| path.extension().is_some_and(|e| e == "deb"));
    archives.next().context("apt-get download left no .deb file")
}

fn apt(directory: &Path, options: &[String], arguments: &[&str]) -> Command {
    let mut command = Command::new("apt-get");
    command.current_dir(directory).arg("--quiet=2");
    // apt's download user has no permission to write into this directory.
    command.args(["-o", "APT::Sandbox::User=root"]);
    for option in options {
        command.args(["-o", option]);
    }
    command.args(arguments);
    command
}

fn run(mut command: Command) -> Result<Output> {
    let program = command.get_program().to_string_lossy().into_owned();
    command.stdin(std::process::Stdio::null());
    let output = command.output().map_err(|e| Error::new(format!("{program}: {e}")))?;
    if !output.status.success() {
        fail!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(output)
}
