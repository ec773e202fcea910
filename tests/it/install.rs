//! The files that an operator installs: packages, systemd units, manifests and the Vault policy.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::{Run as _, cli};
use crate::write_private;

/// The image in the manifests.
const IMAGE: &str = concat!("registry.example/vault-kms-proxy:", env!("CARGO_PKG_VERSION"));

/// The liveness probe in the manifests. It must not depend on Vault, because an outage would then
/// restart every daemon.
const PROBE: [&str; 3] =
    ["/usr/bin/vault-kms-proxy", "probe", "--socket=/run/vault-kms-proxy/kms.sock"];

fn config_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("config")
}

/// The rules of a policy, without comments and white space.
fn rules(policy: &str) -> BTreeSet<String> {
    let lines = policy.lines().filter(|line| !line.starts_with('#'));
    let text: String = lines.collect();
    text.split('}')
        .map(|rule| rule.split_whitespace().collect())
        .filter(|r: &String| !r.is_empty())
        .collect()
}

#[test]
fn both_packages_contain_the_same_files() -> lab::Result {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR"));
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let described = Command::new(cargo)
        .args(["metadata", "--no-deps", "--format-version=1", "--manifest-path"])
        .arg(repository.join("Cargo.toml"))
        .output()?;
    let described: Value = serde_json::from_slice(&described.stdout)?;
    let packages = described["packages"].as_array().expect("a list");
    let manifest =
        packages.iter().find(|package| package["name"] == "vault-kms-proxy").expect("a package");
    let sources = |package: &str| -> BTreeSet<String> {
        let assets = manifest["metadata"][package]["assets"].as_array();
        let assets = assets.expect("a list").iter();
        // An asset is a list for cargo-deb, and a table for cargo-generate-rpm.
        let source = assets.map(|asset| asset.get(0).unwrap_or(&asset["source"]));
        source.map(|source| source.as_str().expect("a path").to_owned()).collect()
    };
    let deb = sources("deb");
    assert_eq!(deb, sources("generate-rpm"));
    for source in deb.iter().filter(|source| !source.starts_with("target/")) {
        match source.split_once('*') {
            Some((directory, _)) => assert!(repository.join(directory).is_dir(), "{source}"),
            None => assert!(repository.join(source).is_file(), "{source}"),
        }
    }
    Ok(())
}

#[test]
fn a_tag_is_refused_while_a_packaged_file_has_a_placeholder() -> lab::Result {
    let checkout = tempfile::tempdir()?;
    let path = |name: &str| checkout.path().join(name);
    for directory in [".ci", "config", "docs", "src"] {
        std::fs::create_dir(path(directory))?;
    }
    for script in [".ci/release", ".ci/package-settings.sh"] {
        std::fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join(script), path(script))?;
    }
    std::fs::write(path("Cargo.toml"), "version = \"1.2.3\"\n")?;
    std::fs::write(path("CHANGELOG.md"), "## [1.2.3] - 2027-01-01\n\nA release.\n")?;
    let check_tag =
        || Command::new("bash").arg(path(".ci/release")).args(["notes", "v1.2.3"]).output();

    // The placeholders are split, so that replacing them in the repository does not change this test.
    for placeholder in [concat!("OWNER/", "REPOSITORY"), concat!("registry.", "example")] {
        for file in ["README.md", "config/pod.yaml", "docs/page.txt"] {
            std::fs::write(path(file), placeholder)?;
            let output = check_tag()?;
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success() && error.contains(file), "{file}: {output:?}");
            std::fs::remove_file(path(file))?;
        }
    }
    let output = check_tag()?;
    assert!(output.status.success(), "{output:?}");
    Ok(())
}

#[tokio::test]
async fn the_version_is_followed_by_the_commit() -> lab::Result {
    let printed = cli(["--version"]).run().await?.stdout;
    let version = concat!("vault-kms-proxy ", env!("CARGO_PKG_VERSION"), " (");
    assert!(printed.starts_with(version) && printed.ends_with(")\n"), "{printed}");
    Ok(())
}

#[test]
fn the_static_pod_has_this_version_and_its_liveness_probe_ignores_vault() -> lab::Result {
    let manifest = config_directory().join("examples/static-pod/static-pod.yaml");
    let pod: Value = serde_saphyr::from_str(&std::fs::read_to_string(manifest)?)?;
    let container = &pod["spec"]["containers"][0];
    assert_eq!(container["image"], IMAGE);
    assert_eq!(container["livenessProbe"]["exec"]["command"], json!(PROBE));
    Ok(())
}

#[tokio::test]
async fn the_sidecar_has_a_valid_configuration() -> lab::Result {
    let manifests = config_directory().join("kubernetes");
    let text = std::fs::read_to_string(manifests.join("sidecar.yaml"))?;
    let parts = text.split("\n---\n");
    let documents: Vec<Value> =
        parts.map(|part| serde_saphyr::from_str(part).expect("valid YAML")).collect();

    let directory = tempfile::tempdir()?;
    let at = |name: &str| directory.path().join(name);
    let root = directory.path().display().to_string();
    write_private(&at("token"), "x")?;
    for (name, text) in documents[0]["data"].as_object().expect("the files of the ConfigMap") {
        let text = text.as_str().expect("a text");
        std::fs::write(at(name), text.replace("/var/run/secrets/vault", &root))?;
    }
    let file = at("vault-plugin.yaml");
    let unedited = cli(["check", "--config"]).arg(&file).run().await?;
    let names_placeholder = unedited.to_string().contains("CREATION_TIME is the placeholder");
    assert!(unedited.code != 0 && names_placeholder, "{unedited}");

    std::fs::write(&file, std::fs::read_to_string(&file)?.replace("CREATION_TIME", "1767225600"))?;
    let checked = cli(["check", "--config"]).arg(&file).run().await?;
    assert_eq!(checked.code, 0, "{checked}");
    assert!(checked.stdout.contains("Encrypts with prod-1;"), "{checked}");

    let pod = &documents[2]["spec"]["template"]["spec"];
    let (daemon, apiserver) = (&pod["initContainers"][0], &pod["containers"][0]);
    assert_eq!(daemon["image"], IMAGE);
    assert_eq!(daemon["restartPolicy"], "Always", "kube-apiserver would wait for its end");
    for probe in ["startupProbe", "livenessProbe"] {
        assert_eq!(daemon[probe]["exec"]["command"], json!(PROBE), "{probe}");
    }
    let mounts = apiserver["volumeMounts"].as_array().expect("a list").iter();
    let mounted: Vec<&str> = mounts.filter_map(|mount| mount["name"].as_str()).collect();
    assert_eq!(mounted, ["kms-socket", "kms-config"], "only the daemon needs the token");
    // The role in Vault must accept the token.
    let page = crate::support::manual::HOSTED_CONTROL_PLANES;
    let token = &pod["volumes"][3]["projected"]["sources"][0]["serviceAccountToken"];
    let audience = token["audience"].as_str().expect("a text");
    let account = pod["serviceAccountName"].as_str().expect("a text");
    assert!(page.contains(&format!(" bound_audiences={audience} ")), "{audience}");
    assert!(page.contains(&format!("system:serviceaccount:$cluster:{account}\"")), "{account}");
    Ok(())
}

#[test]
fn the_tests_use_the_same_policy_as_the_script() -> lab::Result {
    let mut script = Command::new(config_directory().join("vault.sh"));
    let printed = String::from_utf8(script.args(["policy", "kube"]).output()?.stdout)?;
    let printed = rules(&printed);
    let outage = "path\"kms/hmac/kube\"{capabilities=[\"update\"]";
    assert!(printed.contains(outage), "{printed:?}");
    let mut expected = rules(&lab::policy_for_mount("kms", &["kube"]));
    // Only AppRoles get the rule for secret IDs.
    expected.retain(|rule| !rule.contains("auth/approle/"));
    expected.insert(outage.to_owned());
    expected.extend(rules(r#"path "auth/token/revoke-self" { capabilities = ["update"] }"#));
    assert_eq!(printed, expected);
    Ok(())
}
