//! Compiles the proto files with protox, so that `protoc` is not needed, and sets the `--version`
//! text.

use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // The name must not begin with VAULT_KMS_PROXY_: cargo also sets this variable for tests, and
    // the daemon would read it as a setting.
    println!("cargo:rustc-env=VERSION_AND_COMMIT={} ({})", env!("CARGO_PKG_VERSION"), commit());

    let kms = ["kms/v1beta1/api.proto", "kms/v2/api.proto"];
    let descriptors = protox::compile(kms, ["proto"])?;
    tonic_prost_build::configure().compile_fds(descriptors)?;

    // Only the etcd client is needed. `bytes` avoids copying keys and values out of the receive
    // buffer.
    let etcd = ["etcd/kv.proto", "etcd/rpc.proto"];
    let descriptors = protox::compile(etcd, ["proto"])?;
    tonic_prost_build::configure().build_server(false).bytes(".mvccpb").compile_fds(descriptors)?;

    for file in kms.iter().chain(&etcd) {
        println!("cargo:rerun-if-changed=proto/{file}");
    }
    Ok(())
}

/// The commit hash for a release build. Debug builds omit it, because every commit would otherwise
/// trigger a rebuild.
fn commit() -> String {
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        return "development build".to_owned();
    }
    println!("cargo:rerun-if-env-changed=VAULT_KMS_PROXY_COMMIT");
    if let Ok(commit) = std::env::var("VAULT_KMS_PROXY_COMMIT") {
        return commit;
    }
    // Watch the reflog only if it exists. A missing file makes cargo rerun this script on every
    // build.
    if let Some(log) = rev_parse("--git-path", "logs/HEAD").filter(|log| Path::new(log).exists()) {
        println!("cargo:rerun-if-changed={log}");
    }
    rev_parse("--short=12", "HEAD").unwrap_or_else(|| "unknown".to_owned())
}

fn rev_parse(option: &str, name: &str) -> Option<String> {
    let output = Command::new("git").args(["rev-parse", option, name]).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
