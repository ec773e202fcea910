//! Settings for a Vault cluster: URLs, HTTP proxies, TLS and namespaces. The auth method is handled
//! by [`auth`].

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};

use super::auth::{self, AuthSettings};
use super::names::ClusterName;
use crate::config::diagnostics::Problem;
use crate::config::file::schema::CLUSTER_KEYS;
use crate::config::merged::Field;
use crate::config::report::{FileFormat, FileKind, Report, printable};
use crate::config::values::{has_valid_authority, is_loopback, port};

/// The limit for the entries of `addr`.
pub(crate) const MAX_ADDRESSES: usize = 64;

/// A Vault cluster: servers that share storage, and therefore have the same tokens and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The configured name, or `default` if the file has no `clusters`.
    pub name: ClusterName,
    /// The URLs from the `addr` setting, in the order in which they are configured. Never empty.
    /// Requests go to `<address>/v1/…`.
    pub addresses: Vec<Uri>,
    /// The HTTP proxies. Addresses without a proxy are reached directly.
    pub proxies: Proxies,
    /// The default Vault namespace for key encryption keys (KEKs). `None` is the root namespace.
    pub namespace: Option<String>,
    /// The namespace of the auth method. `None` is the root namespace.
    pub auth_namespace: Option<String>,
    pub tls: TlsSettings,
    pub auth: AuthSettings,
    /// Whether `http://` is allowed for non-loopback addresses.
    pub allow_plaintext: bool,
}

/// Pairs of a Vault address and its HTTP proxy. Any two `Proxies` compare equal, because proxies
/// come from environment variables and so cannot change during a reload.
#[derive(Clone, Debug, Default)]
pub struct Proxies(pub Vec<(Uri, Intercept)>);

/// TLS settings for the connection to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct TlsSettings {
    /// The PEM file with the CA certificates to trust. `None` uses the built-in public CAs.
    pub ca_file: Option<PathBuf>,
    pub client: Option<ClientIdentity>,
    /// The name in the server's certificate, if it differs from the host in the address.
    pub server_name: Option<String>,
}

/// The PEM files of a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The certificate chain, beginning with the client certificate.
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

/// A Vault cluster's settings, plus the default Transit mount that [`super::keyring`] applies to
/// the cluster's KEKs.
pub(super) struct ParsedCluster {
    pub(super) settings: Arc<ClusterSettings>,
    /// The default Transit mount path for KEKs.
    pub(super) mount: String,
}

/// The default Transit mount path. Vault's documentation and the Oracle plugin use the same one.
const DEFAULT_MOUNT: &str = "transit";

// === impl ClusterSettings ===

impl ClusterSettings {
    /// Returns the HTTP proxy for `address`, if there is one.
    pub fn proxy(&self, address: &Uri) -> Option<&Intercept> {
        self.proxies.0.iter().find(|(proxied, _)| proxied == address).map(|(_, proxy)| proxy)
    }
}

/// Reads all Vault clusters, in the order in which they are configured. A file without `clusters`
/// describes a single cluster named `default`.
pub(super) fn read_clusters(report: &mut Report<'_>, root: &Field<'_>) -> Vec<ParsedCluster> {
    let Some(clusters_mapping) = root.get("clusters") else {
        let name = ClusterName::try_new(ClusterName::DEFAULT).expect("`default` is a valid name");
        return vec![read_cluster(report, root, root, name)];
    };

    let top_level_keys = CLUSTER_KEYS
        .iter()
        .map(|key| key.name)
        .chain(auth::TOP_LEVEL_AUTH_KEYS)
        .chain(["authPath"]);
    for field in top_level_keys.filter_map(|key| root.get(key)) {
        let advice = format!("move it into a cluster: clusters.<name>.{}", field.path);
        report.error(&field.path, "this key cannot be used together with `clusters`", advice);
    }

    let mut entries = clusters_mapping.entries();
    entries.sort_by_cached_key(|(_, mapping)| report.locations.find(&mapping.path));
    if entries.is_empty() {
        let advice = "add a cluster name, with addr and auth nested under it";
        report.error(&clusters_mapping.path, "no clusters are configured", advice);
    }

    let mut clusters = Vec::new();
    for (name, mapping) in entries {
        match ClusterName::try_new(name) {
            Ok(name) => clusters.push(read_cluster(report, root, &mapping, name)),
            Err(error) => {
                report.error(&mapping.path, error.to_string(), "rename the cluster");
            }
        }
    }
    clusters
}

/// Reads one Vault cluster. `mapping` is either its entry in `clusters` or the top level of the
/// file.
fn read_cluster(
    report: &mut Report<'_>,
    root: &Field<'_>,
    mapping: &Field<'_>,
    name: ClusterName,
) -> ParsedCluster {
    let allow_plaintext =
        mapping.get("allowPlaintext").is_some() && report.read_boolean(mapping, "allowPlaintext");
    let addresses = read_addresses(report, mapping, allow_plaintext);
    let proxied = addresses
        .iter()
        .filter_map(|address| Some((address.clone(), select_proxy(report, root, address)?)));
    let proxies = Proxies(proxied.collect());

    let namespace = mapping.get("namespace").and_then(|field| report.read_namespace(&field));
    let auth_namespace = match mapping.get("auth.namespace") {
        Some(field) => report.read_namespace(&field),
        None => namespace.clone(),
    };
    let mount = mapping.get("transitPath").and_then(|field| report.read_vault_path(&field));

    let settings = ClusterSettings {
        name,
        addresses,
        proxies,
        namespace,
        auth_namespace,
        tls: read_tls(report, mapping),
        auth: auth::read(report, mapping),
        allow_plaintext: allow_plaintext || report.format == FileFormat::Oracle,
    };

    ParsedCluster {
        settings: Arc::new(settings),
        mount: mount.unwrap_or_else(|| DEFAULT_MOUNT.to_owned()),
    }
}

/// Reads the URLs in a Vault cluster's `addr` setting, skipping duplicates.
fn read_addresses(report: &mut Report<'_>, mapping: &Field<'_>, allow_plaintext: bool) -> Vec<Uri> {
    let path = mapping.path_of("addr");
    let items = mapping.get("addr").map(|list| list.items()).unwrap_or_default();
    if items.is_empty() {
        let advice =
            "list every Vault node, for example addr: [https://vault-0:8200, https://vault-1:8200]";
        report.error(&path, "no address is configured", advice);
    } else if items.len() > MAX_ADDRESSES {
        let message =
            format!("there are {} addresses, but the limit is {MAX_ADDRESSES}", items.len());
        report.error(&path, message, "list fewer Vault nodes, or a load balancer");
        return Vec::new();
    }

    let mut addresses = Vec::new();
    for item in &items {
        let Some(uri) = report.read_url(item, "https://vault.example:8200") else { continue };
        let quoted = printable(item.as_str());
        // An address may have a path, but a path with `/v1` indicates an API URL that was pasted by
        // mistake.
        if uri.path().ends_with("/v1") || uri.path().starts_with("/v1/") {
            let message =
                format!("`{quoted}` contains `/v1`, which is added to every request automatically");
            let advice =
                "remove it from the address; mounts and namespaces have their own settings";
            report.error(&item.path, message, advice);
        }
        if uri.scheme_str() == Some("http") && !allow_plaintext && !is_loopback(&uri) {
            // In the Oracle plugin's file format, this is only a warning.
            report.error_if_native_format(
                &item.path,
                format!("`{quoted}` sends tokens and keys over the network unencrypted"),
                "use https://, or set `allowPlaintext: true` if the traffic is encrypted by other \
                 means, such as WireGuard or IPsec",
            );
        }
        if !addresses.contains(&uri) {
            addresses.push(uri);
        }
    }
    addresses
}

fn read_tls(report: &mut Report<'_>, mapping: &Field<'_>) -> TlsSettings {
    let ca_file =
        mapping.get("vaultCACert").map(|field| report.read_file_path(&field, FileKind::Public));
    let server_name = mapping.get("tlsServerName").map(|field| {
        let name = field.as_str();
        if rustls_pki_types::ServerName::try_from(name).is_err() {
            let message = format!("`{}` is not a host name", printable(name));
            let advice = "use the name in the server's certificate, without a port";
            report.error(&field.path, message, advice);
        }
        name.to_owned()
    });
    let client = match (mapping.get("clientCert"), mapping.get("clientKey")) {
        (Some(cert), Some(key)) => Some(ClientIdentity {
            cert_file: report.read_file_path(&cert, FileKind::Public),
            key_file: report.read_file_path(&key, FileKind::PrivateKey),
        }),
        (Some(field), None) | (None, Some(field)) => {
            let advice =
                "if one file contains both the certificate and the key, use its path for both";
            report.error(&field.path, "clientCert and clientKey must be set together", advice);
            None
        }
        (None, None) => None,
    };
    TlsSettings { ca_file, client, server_name }
}

/// Returns the HTTP proxy that the environment specifies for a Vault address. As in the Vault CLI,
/// `VAULT_PROXY_ADDR` takes precedence over `HTTPS_PROXY` and `HTTP_PROXY`, and ignores `NO_PROXY`.
/// Loopback addresses never use a proxy.
fn select_proxy(report: &mut Report<'_>, root: &Field<'_>, vault: &Uri) -> Option<Intercept> {
    // `load::environment` stores the variables under `proxy`: `vault` is VAULT_PROXY_ADDR, `https`
    // and `http` are HTTPS_PROXY and HTTP_PROXY, and `none` is NO_PROXY.
    let variables = root.get("proxy").filter(|_| !is_loopback(vault))?;
    let no_proxy = variables.get_str("none").unwrap_or_default();
    let variable = variables.get("vault").or_else(|| {
        let for_scheme = variables.get(vault.scheme_str()?);
        for_scheme.filter(|_| !bypasses_proxy(no_proxy, vault))
    })?;

    let parsed = Matcher::builder().all(variable.as_str()).build_lossy().intercept(vault);
    let is_usable = |proxy: &Intercept| {
        proxy.uri().scheme_str() == Some("http")
            && has_valid_authority(proxy.uri())
            && !has_unescaped_userinfo(variable.as_str())
    };
    let proxy = parsed.filter(is_usable);
    if proxy.is_none() {
        // The value is not shown, because it may contain a password.
        let problem = Problem::error(
            "",
            report.locations.find(&variable.path),
            "this is not the URL of an HTTP proxy",
            "use a URL such as http://proxy.example:3128 (https:// and socks5:// are not \
             supported), with a percent-encoded USER:PASSWORD@ before the host if the proxy \
             requires it",
        );
        // Report the variable once, not once per address.
        if !report.problems.contains(&problem) {
            report.problems.push(problem);
        }
    }
    proxy
}

/// Whether the user name or password in `url` has a delimiter that is not percent-encoded (RFC 3986,
/// section 3.2). A parser would take a part of them for the host or the port.
fn has_unescaped_userinfo(url: &str) -> bool {
    let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest);
    let Some((userinfo, _)) = after_scheme.rsplit_once('@') else { return false };
    userinfo.contains(['@', '/', '?', '#'])
}

/// Whether `address` matches an entry in the `NO_PROXY` list.
fn bypasses_proxy(no_proxy: &str, address: &Uri) -> bool {
    no_proxy
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
        .any(|entry| matches_no_proxy_entry(entry, address))
}

/// Matches one `NO_PROXY` entry by Go's rules: an entry with a port matches only that port,
/// `.domain` and `*.domain` match only subdomains, and a trailing dot is part of the name.
fn matches_no_proxy_entry(entry: &str, address: &Uri) -> bool {
    let (entry_host, port_matches) = match entry.rsplit_once(':') {
        // In a bare IPv6 address such as `fd00::1`, the last colon does not start a port.
        Some((host, entry_port)) if !host.contains(':') || host.ends_with(']') => {
            (host, entry_port == port(address).to_string())
        }
        _ => (entry, true),
    };
    let pattern = entry_host.trim_matches(['[', ']']).trim_start_matches('*').to_ascii_lowercase();
    let host = address.host().unwrap_or_default().to_ascii_lowercase();

    // `Matcher` has other rules for names than Go, so use it only for IP addresses and networks.
    let host_matches = if host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        let matcher = Matcher::builder().all("http://proxy").no(pattern).build_lossy();
        matcher.intercept(address).is_none()
    } else if pattern.starts_with('.') {
        host.ends_with(&pattern)
    } else {
        !pattern.is_empty() && (host == pattern || host.ends_with(&format!(".{pattern}")))
    };
    entry == "*" || (port_matches && host_matches)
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

    /// Returns the HTTP proxy that is selected for `address` with these environment variables, or
    /// "none" for a direct connection.
    fn proxy(address: &str, variables: &[(&str, &str)]) -> String {
        let required = [("KEY_NAMES", "kube"), ("ADDR", address), ("TOKEN_FILE", "/nowhere/token")]
            .map(|(key, value)| (format!("VAULT_KMS_PROXY_{key}"), value.to_owned()));
        let extra = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let environment = required.into_iter().chain(extra).collect();
        let loaded = load(&Sources { environment, ..Sources::default() })
            .unwrap_or_else(|problems| panic!("{problems}"));
        let cluster = &loaded.settings.clusters[0];
        cluster.proxy(&cluster.addresses[0]).map_or("none".into(), |proxy| proxy.uri().to_string())
    }

    #[test]
    fn selects_the_same_proxy_as_the_vault_cli() {
        let vault = "https://vault.corp:8200";
        let p = "http://p:1/";
        let q = "http://q:2/";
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
    fn no_proxy_matches_names_addresses_and_networks() {
        let name = "https://vault.corp:8200";
        let absolute_name = "https://vault.corp.:8200";
        let ip = "https://10.1.2.3:8200";
        for (address, list, is_direct) in [
            (name, "other, vault.corp", true),
            (name, "corp", true),
            (name, ".corp", true),
            (name, "*.corp", true),
            (name, "*", true),
            (name, "ault.corp,vault", false),
            (name, ".vault.corp", false),
            (name, "vault.corp:8200", true),
            (name, "corp:443", false),
            (name, "vault.corp.,.corp.,.vault.corp.", false),
            (absolute_name, "vault.corp,.corp,.vault.corp", false),
            (absolute_name, "vault.corp.", true),
            (absolute_name, ".corp.", true),
            (absolute_name, ".vault.corp.", false),
            (absolute_name, ".", true),
            (absolute_name, ":8200", false),
            (absolute_name, "*", true),
            ("https://VAULT.corp", "vault.CORP", true),
            (ip, "10.1.2.3", true),
            (ip, "10.0.0.0/8", true),
            (ip, "2.3,.3", false),
            (ip, "*", true),
            (ip, "10.1.2.3:8200", true),
            ("https://[fd00::1]:8200", "[fd00::1]:8200", true),
            ("https://[fd00::1]:8200", "fd00::1", true),
            (ip, "10.1.0.0/24,::1", false),
        ] {
            let variables = [("HTTPS_PROXY", "http://p:1"), ("NO_PROXY", list)];
            let expected = if is_direct { "none" } else { "http://p:1/" };
            assert_eq!(proxy(address, &variables), expected, "{address} {list}");
        }
    }
}
