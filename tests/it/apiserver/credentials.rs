//! Variations of the kubeconfig, and of the certificates for kube-apiserver and etcd.
//!
//! To also check the tables against kubectl, set `KUBECTL` to its path.

use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::{Context as _, Etcd, Testbed, Validity};
use tokio::process::Command;
use tokio::time::timeout;

use self::variations::{EDITS, Expected, FILES, IDENTITIES, KUBECONFIG, LISTS};
use crate::DAEMON;
use crate::support::{COMMAND_TIMEOUT, Run as _, contains_key};

mod variations;

/// Two kube-apiservers and an etcd that accept the certificates from `certificates.sh`.
struct Fixture {
    bed: Testbed,
    /// The variations that had an unexpected result.
    failures: Vec<String>,
}

#[tokio::test]
#[ignore = "needs kube-apiserver, etcd, openssl and user namespaces"]
async fn each_variation_works_or_is_explained() -> lab::Result {
    lab::with_kubernetes(async || {
        let mut fixture = Fixture::start().await?;
        kubeconfigs(&mut fixture).await?;
        etcd_certificates(&mut fixture).await?;
        a_certificate_error_on_another_node_is_named(&mut fixture).await?;
        assert!(fixture.failures.is_empty(), "{:#?}", fixture.failures);
        Ok(())
    })
    .await
}

async fn kubeconfigs(fixture: &mut Fixture) -> lab::Result {
    let path = fixture.directory().join("admin.conf").display().to_string();
    for (from, to, expected) in EDITS {
        assert!(KUBECONFIG.contains(from), "{from}");
        let replacement = to.replace("$0", from);
        fixture.write("admin.conf", &KUBECONFIG.replace(from, &fixture.expand(&replacement)?))?;
        fixture.check_kubeconfig(&format!("{from:?} to {to:?}"), &path, *expected).await?;
    }
    for (certificate, key, expected) in IDENTITIES {
        let text = KUBECONFIG.replace("admin.pem", certificate).replace("admin-key.pem", key);
        fixture.write("admin.conf", &text)?;
        fixture.check_kubeconfig(&format!("{certificate} and {key}"), &path, *expected).await?;
    }
    fixture.write("admin.conf", KUBECONFIG)?;
    for (list, expected) in LISTS {
        let value = fixture.expand(list)?;
        fixture.check_kubeconfig(&format!("KUBECONFIG={list}"), &value, *expected).await?;
    }
    Ok(())
}

async fn etcd_certificates(fixture: &mut Fixture) -> lab::Result {
    let misplaced_key = ("admin.pem", "$PEM", Expected::Invalid("instead of its path"));
    for (certificate, key, expected) in IDENTITIES.iter().chain([&misplaced_key]) {
        let mut scan = fixture.command("scan");
        scan.env("ETCDCTL_CERT", certificate).env("ETCDCTL_KEY", fixture.expand(key)?);
        fixture.check(&format!("etcd with {certificate} and {key}"), scan, *expected).await?;
    }
    let mut scan = fixture.command("scan");
    scan.env_remove("ETCDCTL_CACERT");
    fixture.check("etcd with the system's CAs", scan, Expected::Works).await
}

async fn a_certificate_error_on_another_node_is_named(fixture: &mut Fixture) -> lab::Result {
    let text = KUBECONFIG.replace("bundle.pem", "bundle.pem, tls-server-name: node-0.example");
    fixture.write("admin.conf", &text)?;
    let cause = "cannot be queried (10.9.0.2:6443: its certificate is not valid for node-0.example";
    for (name, arguments) in [
        ("scan", ""),
        ("reencrypt", "--wait=1s --request-timeout=1s"),
        ("enable", "--apply --no-flags --wait=1s --request-timeout=1s"),
    ] {
        let mut command = fixture.command(name);
        command.args(arguments.split_whitespace());
        fixture.check(name, command, Expected::Unsupported(cause)).await?;
    }
    Ok(())
}

// === impl Fixture ===

impl Fixture {
    async fn start() -> lab::Result<Self> {
        let etcd = Etcd::start_with_tls().await?;
        let directory = etcd.directory().display().to_string();
        let flags: [&str; 3] = [
            &format!("--etcd-cafile={directory}/ca.pem"),
            &format!("--etcd-certfile={directory}/client.pem"),
            &format!("--etcd-keyfile={directory}/client-key.pem"),
        ];
        let bed = Testbed::start_with_flags(etcd, DAEMON, 2, "secrets: V2, PLAIN", &flags).await?;
        bed.create(1).await?;
        let fixture = Self { bed, failures: Vec::new() };
        fixture.write_files().await?;

        for n in 0..2 {
            let flags = [
                format!("--client-ca-file={directory}/bundle.pem"),
                format!("--token-auth-file={directory}/tokens.csv"),
                format!("--tls-sni-cert-key={directory}/node-{n}.pem,{directory}/node-{n}-key.pem"),
                format!("--tls-sni-cert-key={directory}/self-signed.pem,{directory}/admin-key.pem"),
            ];
            fixture.bed.kubernetes.restart(n, &flags).await?;
        }
        fixture.bed.kubernetes.wait_listed(2).await?;
        Ok(fixture)
    }

    async fn write_files(&self) -> lab::Result {
        let directory = self.directory();
        fs::create_dir(directory.join("sub"))?;
        for (name, text) in FILES {
            self.write(name, text)?;
        }

        let authority = self.bed.etcd.ca().context("etcd has no CA")?;
        authority.identity().write(directory, "ca")?;
        for node in ["node-0", "node-1"] {
            let names = ["api.example", &format!("{node}.example")];
            authority.server_for(&names, Validity::Now)?.write(directory, node)?;
        }
        let kubernetes_ca = self.bed.kubernetes.kubeconfig().with_file_name("ca.pem");
        fs::copy(kubernetes_ca, directory.join("kubernetes-ca.pem"))?;

        let script =
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/apiserver/credentials/certificates.sh");
        let output = Command::new("bash").arg(script).current_dir(directory).run().await?;
        assert_eq!(output.code, 0, "{output}");
        Ok(())
    }

    fn directory(&self) -> &Path {
        self.bed.etcd.directory()
    }

    fn read(&self, name: &str) -> lab::Result<String> {
        Ok(fs::read_to_string(self.directory().join(name))?)
    }

    fn write(&self, name: &str, text: &str) -> lab::Result {
        Ok(fs::write(self.directory().join(name), text)?)
    }

    /// Replaces the placeholders that [`EDITS`] describes.
    fn expand(&self, text: &str) -> lab::Result<String> {
        let key = self.read("admin-key.pem")?;
        Ok(text
            .replace("$CA", &BASE64_STANDARD.encode(self.read("bundle.pem")?))
            .replace("$CERT", &BASE64_STANDARD.encode(self.read("admin.pem")?))
            .replace("$KEY", &BASE64_STANDARD.encode(&key))
            .replace("$PEM", &format!("{key:?}")))
    }

    fn command(&self, name: &str) -> Command {
        let mut command = self.bed.command(name);
        command.arg("--file").arg(self.bed.kubernetes.encryption_file(0));
        command.current_dir(self.directory()).envs([
            ("KUBECONFIG", "admin.conf"),
            ("SSL_CERT_FILE", "bundle.pem"),
            ("ETCDCTL_CACERT", "ca.pem"),
            ("ETCDCTL_CERT", "client.pem"),
            ("ETCDCTL_KEY", "client-key.pem"),
        ]);
        command
    }

    /// Runs `scan`, which succeeds only if it can query etcd and every kube-apiserver.
    async fn check_kubeconfig(
        &mut self,
        name: &str,
        list: &str,
        expected: Expected,
    ) -> lab::Result {
        let mut scan = self.command("scan");
        scan.env("KUBECONFIG", list);
        self.check(name, scan, expected).await?;

        let Some(program) = std::env::var_os("KUBECTL") else { return Ok(()) };
        let mut kubectl = Command::new(program);
        kubectl.args(["get", "namespace", "default"]).current_dir(self.directory());
        kubectl.env_clear().env("KUBECONFIG", list).env("SSL_CERT_FILE", "bundle.pem");
        let (has_succeeded, _) = run_silently(kubectl).await?;
        if has_succeeded == matches!(expected, Expected::Invalid(_)) {
            self.failures.push(format!("kubectl disagrees: {name}"));
        }
        Ok(())
    }

    /// Runs `command`, and records a failure if the result is not as expected.
    async fn check(&mut self, name: &str, command: Command, expected: Expected) -> lab::Result {
        let (has_succeeded, text) = run_silently(command).await?;
        if contains_key(&text, &self.read("admin-key.pem")?) || text.contains("hunter2") {
            self.failures.push(format!("printed a secret: {name}"));
            return Ok(());
        }
        println!("=== {name}\n{text}");
        let problem = match expected {
            Expected::Works => (!has_succeeded).then_some("wrongly rejected"),
            _ if has_succeeded => Some("wrongly accepted"),
            Expected::Unsupported(message) | Expected::Invalid(message) => {
                (!text.contains(message)).then_some("wrong message")
            }
        };
        self.failures.extend(problem.map(|problem| format!("{problem}: {name}")));
        Ok(())
    }
}

/// Returns whether `command` succeeded, and its output, which may contain a key.
async fn run_silently(mut command: Command) -> lab::Result<(bool, String)> {
    command.stdin(std::process::Stdio::null()).kill_on_drop(true);
    let output = timeout(COMMAND_TIMEOUT, command.output()).await??;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((output.status.success(), text))
}
