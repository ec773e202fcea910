//! Vault clusters: addresses, proxies, TLS and namespaces. [`auth`] reads how to log in.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use super::auth::{self, AuthSettings};
use super::names::ClusterName;
use crate::config::KUBEADM_KEY;
use crate::config::diagnostics::Problem;
use crate::config::file::schema::CLUSTER;
use crate::config::merged::Field;
use crate::config::report::{FileForm, FileKind, Report, shown};
use crate::config::values::{has_valid_authority, is_loopback, port};

/// A Vault cluster: servers that share their storage, and therefore tokens and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The name in the file; `default` if the file has no `clusters`.
    pub name: ClusterName,
    /// The addresses in the file's order; never empty. Requests go to `<address>/v1/…`.
    pub addresses: Vec<Uri>,
    /// The HTTP proxies. Addresses without one are reached directly.
    pub proxies: Proxies,
    /// The namespace of KEKs that set none; `None` is the root.
    pub namespace: Option<String>,
    /// The namespace of the login; `None` is the root.
    pub auth_namespace: Option<String>,
    pub tls: TlsSettings,
    pub auth: AuthSettings,
    /// Whether `http://` is allowed for addresses other than loopback.
    pub allow_plaintext: bool,
}

/// Vault addresses, each with its HTTP proxy. All values compare equal, because proxies come from
/// the environment of the process, which does not change.
#[derive(Clone, Debug, Default)]
pub struct Proxies(pub Vec<(Uri, Intercept)>);

/// TLS settings for the connection to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct TlsSettings {
    /// The PEM file of the certificate authorities; `None` uses the built-in public ones.
    pub ca_file: Option<PathBuf>,
    pub client: Option<ClientIdentity>,
    /// The name in the server's certificate, if it is not the host of the address.
    pub server_name: Option<String>,
}

/// The PEM files of a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The certificate chain, beginning with the client certificate.
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

/// A cluster, and what [`super::keyring`] needs to read its KEKs.
pub(super) struct Cluster {
    pub(super) settings: Arc<ClusterSettings>,
    /// The mount of KEKs that set none.
    pub(super) mount: String,
}

/// The mount that both Vault's documentation and the Oracle plugin use.
const DEFAULT_MOUNT: &str = "transit";

// === impl ClusterSettings ===

impl ClusterSettings {
    /// The HTTP proxy for `address`, if there is one.
    pub fn proxy(&self, address: &Uri) -> Option<&Intercept> {
        self.proxies.0.iter().find(|(proxied, _)| proxied == address).map(|(_, proxy)| proxy)
    }

    /// The key of the client certificate, if that is the login.
    pub fn login_key(&self) -> Option<&Path> {
        let is_login = matches!(&self.auth, AuthSettings::Login(login) if login.method == "cert");
        self.tls.client.as_ref().filter(|_| is_login).map(|client| client.key_file.as_path())
    }
}

/// Reads all clusters, in the file's order. A file without `clusters` describes one cluster,
/// called `default`.
pub(super) fn clusters(report: &mut Report<'_>, root: &Field<'_>) -> Vec<Cluster> {
    let Some(block) = root.get("clusters") else {
        let name = ClusterName::try_new("default").expect("it follows the rules of names");
        return vec![cluster(report, root, root, name)];
    };
    let flat = CLUSTER.iter().map(|key| key.name).chain(auth::FLAT_KEYS).chain(["authPath"]);
    for field in flat.filter_map(|key| root.get(key)) {
        let advice = format!("move it into a cluster: clusters.<name>.{}", field.path);
        report.error(&field.path, "this key cannot be used together with `clusters`", advice);
    }
    let mut entries = block.entries();
    entries.sort_by_cached_key(|(_, keys)| report.places.of_key(&keys.path));
    if entries.is_empty() {
        let advice = "write a name and, below it, addr and auth";
        report.error(&block.path, "there is no cluster", advice);
    }
    let mut clusters = Vec::new();
    for (name, keys) in entries {
        match ClusterName::try_new(name) {
            Ok(name) => clusters.push(cluster(report, root, &keys, name)),
            Err(error) => {
                report.error(&keys.path, error.to_string(), "give the cluster another name");
            }
        }
    }
    clusters
}

fn cluster(
    report: &mut Report<'_>,
    root: &Field<'_>,
    keys: &Field<'_>,
    name: ClusterName,
) -> Cluster {
    let allow_plaintext =
        keys.get("allowPlaintext").is_some() && report.flag(keys, "allowPlaintext");
    let addresses = addresses(report, keys, allow_plaintext);
    let proxied = addresses.iter().filter_map(|it| Some((it.clone(), proxy(report, root, it)?)));
    let proxies = Proxies(proxied.collect());
    let namespace = keys.get("namespace").and_then(|field| report.namespace(&field));
    let auth_namespace = match keys.get("auth.namespace") {
        Some(field) => report.namespace(&field),
        None => namespace.clone(),
    };
    let mount = keys.get("transitPath").and_then(|field| report.vault_path(&field));
    let settings = ClusterSettings {
        name,
        addresses,
        proxies,
        namespace,
        auth_namespace,
        tls: tls(report, keys),
        auth: auth::login(report, keys),
        allow_plaintext: allow_plaintext || report.form == FileForm::Oracle,
    };
    // Only root can read kubeadm's key until the systemd unit starts the daemon for the first time.
    if let (Some(client), Some(field)) = (&settings.tls.client, keys.get("clientKey"))
        && settings.login_key() != Some(Path::new(KUBEADM_KEY))
    {
        report.readability(&field.path, &client.key_file);
    }
    Cluster {
        settings: Arc::new(settings),
        mount: mount.unwrap_or_else(|| DEFAULT_MOUNT.to_owned()),
    }
}

fn addresses(report: &mut Report<'_>, keys: &Field<'_>, allow_plaintext: bool) -> Vec<Uri> {
    let path = keys.below("addr");
    let items = keys.get("addr").map(|list| list.items()).unwrap_or_default();
    if items.is_empty() {
        let advice =
            "write the address of every node: addr: [https://vault-0:8200, https://vault-1:8200]";
        report.error(&path, "there is no address", advice);
    }
    let mut addresses = Vec::new();
    for item in &items {
        let Some(uri) = report.url(item, "https://vault.example:8200") else { continue };
        let named = shown(item.text());
        // An address may have a path, but with `/v1` it is the URL of a request.
        if uri.path().ends_with("/v1") || uri.path().starts_with("/v1/") {
            let what = format!("`{named}` contains `/v1`, which every request adds");
            let advice = "write the address without it; mounts and namespaces have their own keys";
            report.error(&item.path, what, advice);
        }
        if uri.scheme_str() == Some("http") && !allow_plaintext && !is_loopback(&uri) {
            report.error_unless_oracle(
                &item.path,
                format!("`{named}` sends tokens and keys over the network unencrypted"),
                "write https://, or add `allowPlaintext: true` if the network encrypts the traffic",
            );
        }
        if !addresses.contains(&uri) {
            addresses.push(uri);
        }
    }
    addresses
}

fn tls(report: &mut Report<'_>, keys: &Field<'_>) -> TlsSettings {
    let ca_file = keys.get("vaultCACert").map(|field| report.file(&field, FileKind::Public));
    let server_name = keys.get("tlsServerName").map(|field| {
        let name = field.text();
        if rustls_pki_types::ServerName::try_from(name).is_err() {
            let what = format!("`{}` is not a host name", shown(name));
            let advice = "write the name in the server's certificate, without a port";
            report.error(&field.path, what, advice);
        }
        name.to_owned()
    });
    let client = match (keys.get("clientCert"), keys.get("clientKey")) {
        (Some(cert), Some(key)) => Some(ClientIdentity {
            cert_file: report.file(&cert, FileKind::Public),
            key_file: report.file(&key, FileKind::Key),
        }),
        (Some(one), None) | (None, Some(one)) => {
            let advice = "write the same path for both if the file contains both";
            report.error(&one.path, "clientCert and clientKey need each other", advice);
            None
        }
        (None, None) => None,
    };
    TlsSettings { ca_file, client, server_name }
}

/// The HTTP proxy that the environment sets for a Vault address. As with Vault's own tools,
/// `VAULT_PROXY_ADDR` has precedence over `HTTPS_PROXY` and `HTTP_PROXY`, and ignores `NO_PROXY`.
/// Loopback addresses never use a proxy.
fn proxy(report: &mut Report<'_>, root: &Field<'_>, vault: &Uri) -> Option<Intercept> {
    let variables = root.get("proxy").filter(|_| !is_loopback(vault))?;
    let exceptions = variables.text_of("none").unwrap_or_default();
    let variable = variables.get("vault").or_else(|| {
        let of_scheme = variables.get(vault.scheme_str()?);
        of_scheme.filter(|_| !is_excepted(exceptions, vault))
    })?;
    let proxy = Matcher::builder().all(variable.text()).build().intercept(vault);
    let is_usable = |proxy: &Intercept| {
        // `Matcher` has removed the user and the password. A remaining `@` is part of a password
        // that was not percent-encoded.
        let has_user = proxy.uri().authority().is_some_and(|a| a.as_str().contains('@'));
        proxy.uri().scheme_str() == Some("http") && has_valid_authority(proxy.uri()) && !has_user
    };
    let proxy = proxy.filter(is_usable);
    if proxy.is_none() {
        // The value is not shown, because it may contain a password.
        let problem = Problem::error(
            "",
            report.places.of_key(&variable.path),
            "this is not the URL of an HTTP proxy",
            "write http://proxy.example:3128 (https:// and socks5:// are not supported), with a \
             percent-encoded USER:PASSWORD@ before the host if the proxy requires it",
        );
        if !report.problems.contains(&problem) {
            report.problems.push(problem); // once, not for each address
        }
    }
    proxy
}

/// Whether `NO_PROXY` lists the host of `address`, as programs in Go read it: an entry with a port is
/// only for this port, and `.domain` and `*.domain` are only for names below the domain.
fn is_excepted(no_proxy: &str, address: &Uri) -> bool {
    let is_it = |entry: &str| {
        let (name, is_port) = match entry.rsplit_once(':') {
            // An IPv6 address without a port has several colons, and no brackets around it.
            Some((name, of)) if !name.contains(':') || name.ends_with(']') => {
                (name, of == port(address).to_string())
            }
            _ => (entry, true),
        };
        let name = name.trim_matches(['[', ']']).trim_start_matches('*');
        let is_domain = name
            .strip_prefix('.')
            .is_some_and(|name| address.host().is_some_and(|host| host.eq_ignore_ascii_case(name)));
        let matcher = Matcher::builder().all("http://proxy").no(name).build();
        is_port && !is_domain && (entry == "*" || matcher.intercept(address).is_none())
    };
    no_proxy.split(',').map(str::trim).filter(|entry| !entry.is_empty()).any(is_it)
}

// === impl Proxies ===

impl PartialEq for Proxies {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Proxies {}

#[cfg(test)]
mod tests {
    use crate::config::{Sources, load};

    /// The proxy for `address` with these environment variables.
    fn proxy(address: &str, variables: &[(&str, &str)]) -> String {
        let needed = [("KEY_NAMES", "kube"), ("ADDR", address), ("TOKEN_FILE", "/nowhere/token")];
        let needed = needed.map(|(key, value)| (format!("VAULT_KMS_PROXY_{key}"), value));
        let others = variables.iter().map(|(name, value)| ((*name).to_owned(), *value));
        let all = needed.into_iter().chain(others);
        let environment = all.map(|(name, value)| (name, value.to_owned())).collect();
        let loaded = load(&Sources { environment, ..Sources::default() });
        let loaded = loaded.unwrap_or_else(|problems| panic!("{problems}"));
        let cluster = &loaded.settings.clusters[0];
        cluster.proxy(&cluster.addresses[0]).map_or("none".into(), |proxy| proxy.uri().to_string())
    }

    #[test]
    fn proxies_are_chosen_as_vaults_tools_do() {
        let (vault, p, q) = ("https://vault.corp:8200", "http://p:1/", "http://q:2/");
        for (address, variables, expected) in [
            (vault, &[("HTTPS_PROXY", p), ("HTTP_PROXY", q)][..], p),
            (vault, &[("https_proxy", "p:1")], p),
            (vault, &[("HTTP_PROXY", p)], "none"),
            (vault, &[("HTTPS_PROXY", p), ("VAULT_PROXY_ADDR", q), ("NO_PROXY", "*")], q),
            (vault, &[("VAULT_PROXY_ADDR", p), ("BAO_PROXY_ADDR", q)], q),
            (vault, &[("VAULT_HTTP_PROXY", p), ("VAULT_PROXY_ADDR", q)], q),
            ("https://127.0.0.1:8200", &[("HTTPS_PROXY", p), ("VAULT_PROXY_ADDR", p)], "none"),
            ("https://localhost", &[("HTTPS_PROXY", p)], "none"),
        ] {
            assert_eq!(proxy(address, variables), expected, "{address} {variables:?}");
        }
    }

    #[test]
    fn no_proxy_excepts_names_addresses_and_networks() {
        let (name, ip) = ("https://vault.corp:8200", "https://10.1.2.3:8200");
        for (address, list, is_excepted) in [
            (name, "other, vault.corp", true),
            (name, "corp", true),
            (name, ".corp", true),
            (name, "*.corp", true),
            (name, "*", true),
            (name, "ault.corp,vault", false),
            (name, ".vault.corp", false),
            (name, "vault.corp:8200", true),
            (name, "corp:443", false),
            (ip, "10.1.2.3", true),
            (ip, "10.0.0.0/8", true),
            (ip, "*", true),
            (ip, "10.1.2.3:8200", true),
            ("https://[fd00::1]:8200", "[fd00::1]:8200", true),
            ("https://[fd00::1]:8200", "fd00::1", true),
            (ip, "10.1.0.0/24,::1", false),
        ] {
            let variables = [("HTTPS_PROXY", "http://p:1"), ("NO_PROXY", list)];
            let expected = if is_excepted { "none" } else { "http://p:1/" };
            assert_eq!(proxy(address, &variables), expected, "{address} {list}");
        }
    }
}
