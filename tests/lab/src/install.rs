//! Finds the servers that the lab runs, or installs them into `target/lab`.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Context, Error, Result, fail};

mod debian;
mod server;

pub use self::server::{is_vault, openbao, require_openbao, server, vault, vault_release};

/// The environment variable that selects the etcd binary.
pub const ETCD_VARIABLE: &str = "VAULT_KMS_PROXY_LAB_ETCD";

/// The environment variable that selects the kube-apiserver binary.
pub const KUBE_APISERVER_VARIABLE: &str = "VAULT_KMS_PROXY_LAB_KUBE_APISERVER";

/// The environment variable that names the directory with the programs of a Kubernetes release, for
/// [`kubeadm`].
pub const KUBERNETES_VARIABLE: &str = "VAULT_KMS_PROXY_LAB_KUBERNETES";

/// The release of Kubernetes whose kube-apiserver the tests use.
pub const KUBERNETES: &str = "1.36.3";

/// The default release of the control planes that the tests create with kubeadm: the newest one on
/// conda-forge.
const KUBEADM: &str = "1.34.3";

/// The programs of Kubernetes that a control plane node needs.
const NODE_PROGRAMS: [&str; 6] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubeadm",
    "kubectl",
    "kubelet",
];

/// The release of etcd in these control planes.
const ETCD_OF_KUBEADM: &str = "3.6.17";

/// The release of kine, the default datastore of k3s.
const KINE: &str = "0.17.6";

const GRPCIO: Package = Package {
    name: "grpcio",
    directory: "grpcio-1.86.1",
    marker: "grpc/__init__.py",
    remedy: "only the independent client needs it",
};

const FAKETIME: debian::Package = debian::Package {
    name: "libfaketime",
    programs: &[if cfg!(target_arch = "aarch64") {
        "usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1"
    } else {
        "usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1"
    }],
    remedy: "or name a libfaketime.so.1 in VAULT_KMS_PROXY_LAB_FAKETIME",
};

const ETCD: debian::Package = debian::Package {
    name: "etcd-server",
    programs: &["usr/bin/etcd"],
    remedy: "put etcd on PATH, or set VAULT_KMS_PROXY_LAB_ETCD",
};

/// The packages that a machine with systemd needs to run containers, and the one program that an empty container runs.
const CONTAINERS: [debian::Package; 3] = [
    debian::Package {
        name: "containerd",
        programs: &[
            "lib/systemd/system/containerd.service",
            "usr/bin/containerd",
            "usr/bin/containerd-shim-runc-v2",
            "usr/bin/ctr",
        ],
        remedy: "only the tests with kubeadm need it",
    },
    debian::Package { name: "runc", programs: &["usr/sbin/runc"], remedy: "see containerd" },
    debian::Package {
        name: "busybox-static",
        programs: &["bin/busybox"],
        remedy: "see containerd",
    },
];

/// The Debian packages of a software TPM, its tools, and the libraries with which systemd uses a TPM.
const TPM_PACKAGES: [&str; 11] = [
    "swtpm",
    "swtpm-libs",
    "libtpms0",
    "tpm2-tools",
    "libtss2-esys-3.0.2-0",
    "libtss2-fapi1",
    "libtss2-mu0",
    "libtss2-rc0",
    "libtss2-sys1",
    "libtss2-tcti-swtpm0",
    "libtss2-tctildr0",
];

/// The Debian packages of cloud-init, of the Python libraries that it imports, and of `envsubst`.
const CLOUD_INIT_PACKAGES: [&str; 22] = [
    "cloud-init",
    "gettext-base",
    "python3-attr",
    "python3-certifi",
    "python3-chardet",
    "python3-charset-normalizer",
    "python3-configobj",
    "python3-idna",
    "python3-jinja2",
    "python3-json-pointer",
    "python3-jsonpatch",
    "python3-jsonschema",
    "python3-markupsafe",
    "python3-netifaces",
    "python3-oauthlib",
    "python3-pkg-resources",
    "python3-pyrsistent",
    "python3-requests",
    "python3-serial",
    "python3-six",
    "python3-urllib3",
    "python3-yaml",
];

const PROMETHEUS: debian::Package = debian::Package {
    name: "prometheus",
    programs: &["usr/bin/prometheus"],
    remedy: "put prometheus on PATH",
};

/// The packages that may contain `promtool`. It has its own package since Debian 13, and was part of
/// `prometheus` before.
const PROMTOOL: [debian::Package; 2] = [
    debian::Package { name: "promtool", programs: PROMTOOL_PATH, remedy: "put promtool on PATH" },
    debian::Package { name: "prometheus", programs: PROMTOOL_PATH, remedy: "put promtool on PATH" },
];

const PROMTOOL_PATH: &[&str] = &["usr/bin/promtool"];

const NGINX: debian::Package =
    debian::Package { name: "nginx", programs: &["usr/sbin/nginx"], remedy: "put nginx on PATH" };

/// The Debian packages of HAProxy, and of the libraries that it needs beyond those of a base system.
const HAPROXY_PACKAGES: [&str; 4] =
    ["haproxy", "liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1"];

const KUBE_APISERVER: &str = include_str!("../kube-apiserver/main.go");

/// The files of the program that renders user data with Cluster API's functions.
const CLUSTER_API: [(&str, &str); 2] = [
    ("go.mod", include_str!("../cluster-api/go.mod")),
    ("main.go", include_str!("../cluster-api/main.go")),
];

const INSTALL_KUBEADM: &str = include_str!("../kubeadm/install.sh");

/// The prefix of a directory whose installation has not finished.
const PARTIAL_PREFIX: &str = "installing-";

/// The versions and hashes of the Python packages.
const PYTHON: &str = include_str!("../../../.ci/python.txt");

/// A Python package of [`PYTHON`].
struct Package {
    name: &'static str,
    directory: &'static str,
    /// The package is installed if this file exists.
    marker: &'static str,
    remedy: &'static str,
}

/// Returns `jq` from PATH, or else from conda-forge.
pub fn jq() -> Result<PathBuf> {
    on_path("jq").map_or_else(|| conda("jq=1.8.1", "bin/jq"), Ok)
}

/// Returns `postgres` from conda-forge. `initdb` is in the same directory.
pub fn postgres() -> Result<PathBuf> {
    // The programs contain their installation path, so only a link to them can be moved.
    let prefix = lab_directory().join("postgresql-18.6-files");
    let directory = once(&lab_directory(), "postgresql-18.6", "bin/postgres", |partial| {
        micromamba("postgresql=18.6", &prefix)?;
        Ok(std::os::unix::fs::symlink(prefix.join("bin"), partial.join("bin"))?)
    })?;
    Ok(directory.join("bin/postgres"))
}

/// Returns a program from one or more conda-forge packages, such as `jq=1.8.1`. `micromamba` installs
/// them on first use.
pub fn conda(packages: &str, program: &str) -> Result<PathBuf> {
    let name = packages.replace(['=', ' '], "-");
    let directory =
        once(&lab_directory(), &name, program, |partial| micromamba(packages, partial))?;
    Ok(directory.join(program))
}

/// Installs conda-forge packages, which are separated by spaces, into `target`.
fn micromamba(packages: &str, target: &Path) -> Result {
    let program = on_path("micromamba")
        .context(format!("cannot install {packages}, because micromamba is not on PATH"))?;
    let mut command = Command::new(program);
    command.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]);
    let output = command.arg(target).args(packages.split(' ')).output();
    let output = output.context(format!("cannot install {packages} with micromamba"))?;
    if !output.status.success() {
        fail!("micromamba cannot install {packages}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Returns the etcd binary: `$VAULT_KMS_PROXY_LAB_ETCD`, then `etcd` on PATH, then the one from
/// Debian's package `etcd-server`, which is downloaded and unpacked on first use (about 25 MB).
pub fn etcd() -> Result<PathBuf> {
    if let Some(named) = named_by(ETCD_VARIABLE)? {
        return Ok(named);
    }
    if let Some(found) = on_path("etcd") {
        return Ok(found);
    }
    Ok(unpack(&ETCD)?.join(ETCD.programs[0]))
}

/// Returns the kube-apiserver binary: `$VAULT_KMS_PROXY_LAB_KUBE_APISERVER`, the one in
/// `$KUBEBUILDER_ASSETS` (which `setup-envtest` prints), the one that [`build_kube_apiserver`] has
/// built, or the one on PATH. `None` if there is none.
pub fn kube_apiserver() -> Result<Option<PathBuf>> {
    if let Some(named) = named_by(KUBE_APISERVER_VARIABLE)? {
        return Ok(Some(named));
    }
    let assets = std::env::var_os("KUBEBUILDER_ASSETS").map(PathBuf::from);
    let own = cache_directory()?.join(cached("kube-apiserver", KUBERNETES, KUBE_APISERVER));
    let found =
        [assets, Some(own)].into_iter().flatten().map(|directory| directory.join("kube-apiserver"));
    Ok(found.chain(on_path("kube-apiserver")).find(|file| file.is_file()))
}

/// Installs the control plane of the demo, and returns the kube-apiserver binary. Unless
/// [`kube_apiserver`] finds one that is new enough for `reencrypt`, it comes from conda-forge.
pub fn demo() -> Result<PathBuf> {
    let is_supported = |program: &PathBuf| minor_version(program).is_some_and(|minor| minor >= 34);
    let program = match kube_apiserver()?.filter(is_supported) {
        Some(found) => found,
        None => kubernetes_release()?.join("kube-apiserver"),
    };
    etcd()?;
    Ok(program)
}

/// Returns the kubectl on `PATH`, or installs one from conda-forge.
pub fn kubectl() -> Result<PathBuf> {
    match on_path("kubectl") {
        Some(found) => Ok(found),
        None => Ok(kubernetes_release()?.join("kubectl")),
    }
}

/// Returns the directory with the programs of the Kubernetes release `KUBEADM`, from conda-forge.
fn kubernetes_release() -> Result<PathBuf> {
    let packages = format!("kubernetes-server={KUBEADM} kubernetes-client={KUBEADM}");
    Ok(conda(&packages, "bin/kubeadm")?.with_file_name(""))
}

/// Returns the name and version that `program --version` prints, such as `etcd 3.4.23`.
pub fn version(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output()?;
    let text = String::from_utf8(output.stdout)?;
    let mut words = text.split_whitespace();
    let name = words.next().unwrap_or_default();
    let mut trimmed = words.map(|word| word.trim_matches(['v', ',']));
    let version = trimmed.find(|word| word.starts_with(|c: char| c.is_ascii_digit()));
    Ok(format!("{name} {}", version.unwrap_or("?")))
}

/// The second number in the version of a program, such as 34 for Kubernetes 1.34.3.
fn minor_version(program: &Path) -> Option<u32> {
    version(program).ok()?.split('.').nth(1)?.parse().ok()
}

/// Builds the kube-apiserver of a Kubernetes release, unless it already exists. This takes several
/// minutes on two cores. Go verifies the downloaded source with its checksum database.
pub fn build_kube_apiserver(version: &str) -> Result<PathBuf> {
    let directory = cached("kube-apiserver", version, KUBE_APISERVER);
    let built = once(&cache_directory()?, &directory, "kube-apiserver", |partial| {
        write_kubernetes_module(partial, version)?;
        fs::write(partial.join("main.go"), KUBE_APISERVER)?;
        go_build(partial, "kube-apiserver", ".", &kubernetes_linker_flags(version)?)
    })?;
    Ok(built.join("kube-apiserver"))
}

/// Builds the unmodified programs of a control plane node, unless they already exist, and returns
/// their directory. This takes about 20 minutes on two cores.
pub fn build_kubernetes(version: &str) -> Result<PathBuf> {
    once(&cache_directory()?, &format!("kubernetes-{version}"), "kubeadm", |partial| {
        write_kubernetes_module(partial, version)?;
        let flags = kubernetes_linker_flags(version)?;
        for program in NODE_PROGRAMS {
            let package = format!("k8s.io/kubernetes/cmd/{program}");
            go_build(partial, program, &package, &flags)?;
        }
        Ok(())
    })
}

/// Writes a `go.mod` that depends on a release of Kubernetes.
fn write_kubernetes_module(directory: &Path, version: &str) -> Result {
    let module = format!("k8s.io/kubernetes@v{version}");
    let download = go(directory, &["mod", "download", "-json", &module])?;
    let download: serde_json::Value = serde_json::from_str(&download)?;
    let kubernetes = fs::read_to_string(download["GoMod"].as_str().unwrap_or_default())?;
    // Kubernetes names the libraries of its own repository with the version v0.0.0. They are
    // published with the same minor version.
    let mut module = format!("module kubernetes\n\nrequire k8s.io/kubernetes v{version}\n");
    for line in kubernetes.lines() {
        if line.starts_with("go ") {
            module += &format!("\n{line}\n\n");
        } else if let Some(name) = line.trim().strip_suffix(" v0.0.0") {
            module += &format!("replace {name} => {name} v0{}\n", &version[1..]);
        }
    }
    Ok(fs::write(directory.join("go.mod"), module)?)
}

/// Returns the linker flags that tell a Kubernetes program its own version.
fn kubernetes_linker_flags(version: &str) -> Result<String> {
    let minor = version.split('.').nth(1).context("expected a version such as 1.36.3")?;
    let package = "k8s.io/component-base/version";
    Ok(format!(
        "-X {package}.gitVersion=v{version} -X {package}.gitMajor=1 \
         -X {package}.gitMinor={minor}"
    ))
}

/// Returns etcd 3.6, which neither Debian nor conda-forge has. The first use builds it, which is not
/// possible inside a test's network namespace.
pub fn etcd_3_6() -> Result<PathBuf> {
    let directory =
        build_etcd(ETCD_OF_KUBEADM).context("run `cargo run --bin lab -- install etcd-3.6`")?;
    Ok(directory.join("etcd"))
}

/// Builds a release of etcd and etcdctl, unless they already exist, and returns their directory.
pub fn build_etcd(version: &str) -> Result<PathBuf> {
    once(&cache_directory()?, &format!("etcd-{version}"), "etcd", |partial| {
        let module = "module etcd\n\ngo 1.24\n\nrequire (\n\tgo.etcd.io/etcd/server/v3 vX\n\t\
                      go.etcd.io/etcd/etcdctl/v3 vX\n)\n";
        fs::write(partial.join("go.mod"), module.replace('X', version))?;
        for (program, package) in [("etcdctl", "etcdctl"), ("etcd", "server")] {
            let package = format!("go.etcd.io/etcd/{package}/v3");
            go_build(partial, program, &package, "")?;
        }
        Ok(())
    })
}

/// Returns the `etcdutl` that matches the etcd of a control plane. The first use builds it.
pub fn build_etcdutl() -> Result<PathBuf> {
    let version = ETCD_OF_KUBEADM;
    let built = once(&cache_directory()?, &format!("etcdutl-{version}"), "etcdutl", |partial| {
        let package = "go.etcd.io/etcd/etcdutl/v3";
        let module = format!("module etcdutl\n\ngo 1.24\n\nrequire {package} v{version}\n");
        fs::write(partial.join("go.mod"), module)?;
        go_build(partial, "etcdutl", package, "")
    })?;
    Ok(built.join("etcdutl"))
}

/// Returns kine with SQLite. The first use builds it, which takes about six CPU minutes.
pub fn build_kine() -> Result<PathBuf> {
    let built = once(&cache_directory()?, &format!("kine-{KINE}"), "kine", |partial| {
        let package = "github.com/k3s-io/kine";
        let module = format!("module kine\n\ngo 1.26.5\n\nrequire {package} v{KINE}\n");
        fs::write(partial.join("go.mod"), module)?;
        go_build(partial, "kine", package, "")
    })?;
    Ok(built.join("kine"))
}

/// Builds a Go package as `directory/program`. Debug information would only make the build slower.
fn go_build(directory: &Path, program: &str, package: &str, linker_flags: &str) -> Result {
    let compiler = "-gcflags=all=-dwarf=false";
    let linker = format!("-ldflags=-s -w {linker_flags}");
    go(directory, &["build", "-mod=mod", compiler, &linker, "-o", program, package]).map(drop)
}

/// Runs a `go` command in `directory`, and returns its output.
fn go(directory: &Path, arguments: &[&str]) -> Result<String> {
    let program = match on_path("go") {
        Some(program) => program,
        None => conda("go-nocgo=1.26.3", "bin/go")?,
    };
    let mut command = Command::new(program);
    // A new release of Kubernetes can need a newer Go, which Go then downloads and verifies.
    command.env("GOTOOLCHAIN", "auto");
    // The compiler is faster if it collects garbage less often.
    command.env("GOGC", "400");
    // Without C, so that the programs also run in an empty container.
    let output = command.args(arguments).current_dir(directory).env("CGO_ENABLED", "0").output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        fail!("go {} in {}: {stderr}", arguments.join(" "), directory.display());
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the directory with the programs of a control plane node, which [`install_kubeadm`] has created.
pub fn kubeadm() -> Result<PathBuf> {
    let directory = lab_directory().join(cached("kubeadm", &kubeadm_version()?, INSTALL_KUBEADM));
    if !directory.is_dir() {
        fail!("{} does not exist", directory.display());
    }
    Ok(directory)
}

/// Returns the release of the programs in [`kubeadm`], such as `1.34.3`.
pub(crate) fn kubeadm_version() -> Result<String> {
    let Some(directory) = std::env::var_os(KUBERNETES_VARIABLE) else {
        return Ok(KUBEADM.to_owned());
    };
    let kubelet = version(&Path::new(&directory).join("kubelet"))
        .context(format!("cannot run the kubelet in {KUBERNETES_VARIABLE}"))?;
    Ok(kubelet.trim_start_matches("Kubernetes ").to_owned())
}

/// Creates the directory with the programs of a control plane node, unless it already exists, and installs the
/// tool that packages the daemon. It needs `micromamba`, or a directory with the programs of Kubernetes in
/// [`KUBERNETES_VARIABLE`].
pub fn install_kubeadm() -> Result<PathBuf> {
    let tools = Command::new(workspace().join(".ci/package")).arg("tools").status()?;
    if !tools.success() {
        fail!(".ci/package tools: {tools}");
    }
    swtpm()?;
    cloud_init()?;
    umoci()?;
    let etcd = build_etcd(ETCD_OF_KUBEADM)?;
    let kubernetes = match std::env::var_os(KUBERNETES_VARIABLE) {
        Some(directory) => std::path::absolute(directory)?,
        None => kubernetes_release()?,
    };
    let directory = cached("kubeadm", &kubeadm_version()?, INSTALL_KUBEADM);
    once(&lab_directory(), &directory, "usr/bin/kubeadm", |partial| {
        for package in &CONTAINERS {
            package.unpack(partial)?;
        }
        let mut command = Command::new("bash");
        command.args(["-c", INSTALL_KUBEADM, "install.sh"]).arg(partial).args([&kubernetes, &etcd]);
        let output = command.output()?;
        if !output.status.success() {
            fail!("cannot install kubeadm: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(())
    })
}

/// Returns a directory with one subdirectory for each package of the software TPM, which are downloaded on first use.
pub fn swtpm() -> Result<PathBuf> {
    once(&lab_directory(), "swtpm", "swtpm/usr/bin/swtpm", |partial| {
        for name in TPM_PACKAGES {
            let directory = partial.join(name);
            fs::create_dir(&directory)?;
            let remedy = "skip the tests with kubeadm";
            debian::Package { name, programs: &["usr"], remedy }.unpack(&directory)?;
        }
        Ok(())
    })
}

/// Returns a directory with one subdirectory for each package that cloud-init needs, which are downloaded on first use.
pub fn cloud_init() -> Result<PathBuf> {
    once(&lab_directory(), "cloud-init", "cloud-init/usr/bin/cloud-init", |partial| {
        for name in CLOUD_INIT_PACKAGES {
            let directory = partial.join(name);
            fs::create_dir(&directory)?;
            let programs: &[_] = if name == "cloud-init" { &["usr", "lib"] } else { &["usr"] };
            debian::Package { name, programs, remedy: "skip the tests with kubeadm" }
                .unpack(&directory)?;
        }
        // On the machines, /lib is a link to /usr/lib.
        Ok(fs::rename(
            partial.join("cloud-init/lib/systemd"),
            partial.join("cloud-init/usr/lib/systemd"),
        )?)
    })
}

/// Returns a directory with the program `render` of `tests/lab/cluster-api`, and with `crd.yaml`, which defines
/// KubeadmControlPlane. The first call builds the program, which takes about three minutes.
pub fn cluster_api() -> Result<PathBuf> {
    let source = CLUSTER_API.map(|(_, text)| text).concat();
    once(&cache_directory()?, &cached("cluster-api", "render", &source), "render", |partial| {
        for (name, text) in CLUSTER_API {
            fs::write(partial.join(name), text)?;
        }
        go_build(partial, "render", ".", "")?;
        let module = go(partial, &["list", "-m", "-f", "{{.Dir}}", "sigs.k8s.io/cluster-api"])?;
        let crd = "controlplane/kubeadm/config/crd/bases/controlplane.cluster.x-k8s.io_kubeadmcontrolplanes.yaml";
        Ok(fs::write(partial.join("crd.yaml"), fs::read(Path::new(module.trim()).join(crd))?)?)
    })
}

/// Returns the directory that contains `umoci`, which packs the daemon's image. It is downloaded on first use.
pub fn umoci() -> Result<PathBuf> {
    let remedy = "skip the tests with kubeadm";
    let package = debian::Package { name: "umoci", programs: &["usr/bin/umoci"], remedy };
    let directory =
        once(&lab_directory(), "umoci", "usr/bin/umoci", |partial| package.unpack(partial))?;
    Ok(directory.join("usr/bin"))
}

/// Returns OpenTofu from conda-forge. The provider that our module needs is in `../plugins`, relative to its directory.
pub fn opentofu() -> Result<PathBuf> {
    conda("opentofu=1.11.5 terraform-provider-vault=5.9.0", "bin/tofu")
}

/// Returns a Python interpreter from conda-forge that has ansible-core. Run `python3 -m ansible playbook`, because the
/// package's own scripts name the temporary directory in which it was installed.
pub fn ansible() -> Result<PathBuf> {
    conda("ansible-core=2.19.3 python=3.13", "bin/python3")
}

/// Returns a Python interpreter that has the package `cryptography`: the system's, or one from conda-forge.
pub fn python_with_cryptography() -> Result<PathBuf> {
    let system = PathBuf::from("/usr/bin/python3");
    let import = Command::new(&system).args(["-I", "-c", "import cryptography"]).output();
    if import.is_ok_and(|output| output.status.success()) {
        return Ok(system);
    }
    conda("python=3.15 cryptography=50", "bin/python3")
}

/// Returns `prometheus`: the one on PATH, or the one from Debian's package, which is downloaded and unpacked on
/// first use.
pub fn prometheus() -> Result<PathBuf> {
    match on_path("prometheus") {
        Some(found) => Ok(found),
        None => Ok(unpack(&PROMETHEUS)?.join(PROMETHEUS.programs[0])),
    }
}

/// Returns `promtool`, like [`prometheus`].
pub fn promtool() -> Result<PathBuf> {
    if let Some(found) = on_path("promtool") {
        return Ok(found);
    }
    let [own_package, old_package] = &PROMTOOL;
    let directory = once(&lab_directory(), "promtool", PROMTOOL_PATH[0], |partial| {
        own_package.unpack(partial).or_else(|error| old_package.unpack(partial).context(error))
    })?;
    Ok(directory.join(PROMTOOL_PATH[0]))
}

/// Returns `nginx`, like [`prometheus`].
pub fn nginx() -> Result<PathBuf> {
    match on_path("nginx") {
        Some(found) => Ok(found),
        None => Ok(unpack(&NGINX)?.join(NGINX.programs[0])),
    }
}

/// Returns `haproxy`, like [`prometheus`]. Debian's build needs the libraries in `../lib`, relative to its directory.
pub fn haproxy() -> Result<PathBuf> {
    const PROGRAM: &str = "sbin/haproxy";
    if let Some(found) = on_path("haproxy") {
        return Ok(found);
    }
    let directory = once(&lab_directory(), "haproxy", PROGRAM, |partial| {
        let [haproxy, libraries @ ..] = HAPROXY_PACKAGES;
        let remedy = "put haproxy on PATH";
        debian::Package { name: haproxy, programs: &["usr/sbin"], remedy }.unpack(partial)?;
        fs::rename(partial.join("usr/sbin"), partial.join("sbin"))?;
        fs::create_dir(partial.join("lib"))?;
        for name in libraries {
            debian::Package { name, programs: &["usr/lib"], remedy }.unpack(partial)?;
            let unpacked = partial.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
            for library in fs::read_dir(unpacked)? {
                let library = library?;
                fs::rename(library.path(), partial.join("lib").join(library.file_name()))?;
            }
            fs::remove_dir_all(partial.join("usr"))?;
        }
        Ok(())
    })?;
    Ok(directory.join(PROGRAM))
}

/// Returns a directory for `PYTHONPATH` with gRPC for Python, which is installed on first use.
pub fn grpcio() -> Result<PathBuf> {
    once(&lab_directory(), GRPCIO.directory, GRPCIO.marker, |partial| pip(&GRPCIO, partial))
}

/// Returns the library that changes the wall clock of a process when it is preloaded:
/// `$VAULT_KMS_PROXY_LAB_FAKETIME`, or libfaketime, which is installed on first use.
pub fn faketime() -> Result<PathBuf> {
    if let Some(named) = std::env::var_os("VAULT_KMS_PROXY_LAB_FAKETIME") {
        return Ok(PathBuf::from(named));
    }
    Ok(unpack(&FAKETIME)?.join(FAKETIME.programs[0]))
}

/// The directory for installed servers: `lab` in the workspace's target directory.
pub fn lab_directory() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
    workspace().join(target).join("lab")
}

/// The directory of this repository.
pub(crate) fn workspace() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(2).unwrap_or(package)
}

/// The directory for programs that take long to build, which `cargo clean` must not delete.
fn cache_directory() -> Result<PathBuf> {
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache"));
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).or_else(home);
    Ok(cache.context("neither XDG_CACHE_HOME nor HOME is set")?.join("vault-kms-proxy"))
}

/// Names the directory of a component whose build also depends on our own `source`.
fn cached(name: &str, version: &str, source: &str) -> String {
    let mut hasher = DefaultHasher::new();
    source.hash(&mut hasher);
    format!("{name}-{version}-{:04x}", hasher.finish() as u16)
}

fn on_path(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

fn named_by(variable: &str) -> Result<Option<PathBuf>> {
    let named = std::env::var_os(variable).map(PathBuf::from);
    if let Some(named) = named.as_ref().filter(|named| !named.is_file()) {
        fail!("{variable} is {}, which is not a file", named.display());
    }
    Ok(named)
}

fn unpack(package: &debian::Package) -> Result<PathBuf> {
    once(&lab_directory(), package.name, package.programs[0], |partial| package.unpack(partial))
}

/// Installs into `directory` once, with a lock against other test binaries. The directory is renamed into
/// place, so an interrupted installation is never used.
fn once(
    lab: &Path,
    directory: &str,
    marker: &str,
    fill: impl FnOnce(&Path) -> Result,
) -> Result<PathBuf> {
    let done = lab.join(directory);
    if done.join(marker).is_file() {
        return Ok(done);
    }
    fs::create_dir_all(lab).context(format!("cannot make {}", lab.display()))?;
    let lock = File::create(lab.join("install.lock"))?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;
    if done.join(marker).is_file() {
        return Ok(done);
    }

    // This process holds the lock, so any other partial directory was left by a killed installer.
    for entry in fs::read_dir(lab)?.flatten() {
        if entry.file_name().to_string_lossy().starts_with(PARTIAL_PREFIX) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    let partial = tempfile::Builder::new().prefix(PARTIAL_PREFIX).tempdir_in(lab)?;
    fill(partial.path())?;
    if !partial.path().join(marker).is_file() {
        fail!("{directory} was installed but does not contain {marker}");
    }
    let partial = partial.keep();
    let _ = fs::remove_dir_all(&done);
    fs::rename(&partial, &done).context(format!("cannot rename it to {}", done.display()))?;
    Ok(done)
}

fn pip(package: &Package, target: &Path) -> Result {
    let help = |cause: String| {
        Error::new(format!(
            "cannot install {}: {cause}\n  check that `python3 -m pip --version` works and that \
             the package index is reachable, {}",
            package.name, package.remedy
        ))
    };
    let wanted = PYTHON.split("\n\n").find(|wanted| wanted.starts_with(package.name));
    let requirements = target.join("requirements.txt");
    fs::write(&requirements, wanted.context(format!("{} has no version", package.name))?)?;
    let mut command = Command::new("python3");
    command.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]);
    command.args(["--no-input", "--only-binary", ":all:", "--require-hashes"]);
    command.arg("--target").arg(target).arg("--requirement").arg(requirements);
    let output = command.output().map_err(|error| help(format!("python3: {error}")))?;
    if !output.status.success() {
        return Err(help(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    Ok(())
}
