//! Loads the TLS configuration for connections to Vault, etcd, kube-apiserver and a trace receiver.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use hyper_rustls::{DefaultServerNameResolver, FixedServerNameResolver, ResolveServerName};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use sha2::{Digest as _, Sha256};

use crate::config::settings::{ClientIdentity, TlsSettings};
use crate::file;
use verifier::Verifier;

mod explain;
pub(crate) mod pem;
pub(crate) mod validity;
mod verifier;

pub use explain::explain;

/// The maximum size of a certificate or private key file, in bytes.
const MAX_FILE_SIZE: u64 = 4 << 20;

/// The TLS configuration as last read from its files, or why they have never been usable. Clones
/// share the same configuration.
///
/// Two values are equal if they have the same file contents and `tlsServerName`. A configuration
/// reload keeps the open connections if the old and new values are equal.
#[derive(Clone)]
pub struct LoadedTls(Arc<ArcSwap<Result<Arc<TlsSnapshot>, TlsError>>>);

/// One version of the TLS configuration. Once a snapshot is replaced, the connections that were
/// opened with it are not reused.
pub struct TlsSnapshot {
    pub config: Arc<ClientConfig>,
    /// A fallback for `config` without post-quantum key exchange. Its `ClientHello` fits in one
    /// packet, so it passes through firewalls that block a larger `ClientHello`.
    pub classic: Arc<ClientConfig>,
    /// The name that the server certificate must be valid for: `tlsServerName`, or the host of the
    /// URL.
    pub server_name: Arc<dyn ResolveServerName + Send + Sync>,
    pub(crate) verifier: Arc<Verifier>,
    /// The client certificate and its private key, if configured.
    pub(crate) client: Option<Arc<CertifiedKey>>,
    /// A hash of the file contents and `tlsServerName`.
    digest: [u8; 32],
}

/// TLS settings that cannot be used. The message names the file and the problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

// === impl LoadedTls ===

impl LoadedTls {
    /// Reads the files in `settings`, using blocking I/O.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if `tlsServerName` is not a valid name.
    pub fn read(settings: &TlsSettings) -> Result<Self, TlsError> {
        let mut digest = Sha256::new().chain_update(format!("{:?}", settings.server_name));
        let mut read = |path: &Path| {
            read_file(path).inspect(|bytes| digest.update(Sha256::digest(bytes.as_slice())))
        };
        let provider = rustls::crypto::aws_lc_rs::default_provider();

        let ca_certificates = match &settings.ca_file {
            Some(path) => parse_certificates(path, &read(path)?)?,
            None => Vec::new(),
        };
        let public_cas = || webpki_root_certs::TLS_SERVER_ROOT_CERTS.to_vec();
        let verifier = build_verifier(ca_certificates, public_cas, &provider)
            .ok_or_else(|| TlsError("no certificate in vaultCACert is usable".to_owned()))?;

        let client = match &settings.client {
            Some(identity) => {
                let client = read_client(identity, read)?;
                // This parses the certificate strictly, and so rejects X.509 version 1. The daemon
                // could not warn before such a certificate expires.
                client.keys_match().map_err(|error| unusable_key(identity, &error))?;
                Some(Arc::new(client))
            }
            None => None,
        };

        let mut classic_provider = provider.clone();
        classic_provider.kx_groups.retain(|group| !group.name().post_quantum_secure());
        let config = build_config(provider, &verifier, client.as_ref());
        let classic = build_config(classic_provider, &verifier, client.as_ref());

        let server_name = server_name_resolver(settings.server_name.as_deref())?;
        let digest = digest.finalize().into();
        let snapshot = TlsSnapshot { config, classic, server_name, verifier, client, digest };
        Ok(Self(Arc::new(ArcSwap::from_pointee(Ok(Arc::new(snapshot))))))
    }

    /// Returns a value that allows no connection until it is replaced.
    pub(crate) fn unusable(error: TlsError) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(Err(error))))
    }

    /// Returns the current configuration.
    ///
    /// # Errors
    /// Fails if the files have never been usable.
    pub fn snapshot(&self) -> Result<Arc<TlsSnapshot>, TlsError> {
        Result::clone(&self.0.load())
    }

    /// Switches this value and all its clones to the configuration in `next`.
    pub(crate) fn replace(&self, next: &Self) {
        self.0.store(next.0.load_full());
    }
}

impl PartialEq for LoadedTls {
    fn eq(&self, other: &Self) -> bool {
        let digest = |tls: &Self| tls.snapshot().map(|snapshot| snapshot.digest);
        digest(self) == digest(other)
    }
}

impl fmt::Debug for LoadedTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LoadedTls") // omits the client's private key
    }
}

/// Builds the configuration for kube-apiserver or etcd. If `ca_certificates` is empty, it trusts
/// the system's CAs, as Kubernetes does. Returns `None` if no CA is usable.
pub(crate) fn control_plane_config(
    ca_certificates: Vec<CertificateDer<'static>>,
    client: Option<CertifiedKey>,
) -> Option<Arc<ClientConfig>> {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let system_cas = || rustls_native_certs::load_native_certs().certs;
    let verifier = build_verifier(ca_certificates, system_cas, &provider)?;
    Some(build_config(provider, &verifier, client.map(Arc::new).as_ref()))
}

/// Reads the configuration for etcd or a trace receiver from the files in `settings`, using
/// blocking I/O. Without a CA file, it trusts the system's CAs. If no CA is usable, the error ends
/// with `ca_advice`.
pub(crate) fn read_config(
    settings: &TlsSettings,
    ca_advice: &str,
) -> Result<Arc<ClientConfig>, TlsError> {
    let ca_certificates = match &settings.ca_file {
        Some(path) => parse_certificates(path, &read_file(path)?)?,
        None => Vec::new(),
    };
    let client = settings.client.as_ref().map(|identity| read_client(identity, read_file));
    control_plane_config(ca_certificates, client.transpose()?).ok_or_else(|| {
        let ca_file = settings.ca_file.as_deref();
        let source = ca_file.map_or("the system's CA store".into(), Path::to_string_lossy);
        TlsError(format!("no certificate in {source} is usable; {ca_advice}"))
    })
}

/// Builds a verifier that trusts the certificates in the CA file, or `default_cas` if there is no
/// CA file. Returns `None` if none of them is usable.
fn build_verifier(
    ca_file_certificates: Vec<CertificateDer<'static>>,
    default_cas: impl FnOnce() -> Vec<CertificateDer<'static>>,
    provider: &CryptoProvider,
) -> Option<Arc<Verifier>> {
    let trusted =
        if ca_file_certificates.is_empty() { default_cas() } else { ca_file_certificates.clone() };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted);

    let provider = Arc::new(provider.clone());
    let webpki =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().ok()?;
    Some(Arc::new(Verifier { webpki, ca_file_certificates }))
}

/// Reads the client's certificate and private key, and checks that they match.
fn read_client(
    identity: &ClientIdentity,
    mut read: impl FnMut(&Path) -> Result<Vec<u8>, TlsError>,
) -> Result<CertifiedKey, TlsError> {
    let chain = parse_certificates(&identity.cert_file, &read(&identity.cert_file)?)?;
    let key_pem = read(&identity.key_file)?;
    pem::certified_key(chain, &key_pem).map_err(|error| unusable_key(identity, &error))
}

fn unusable_key(identity: &ClientIdentity, reason: &dyn fmt::Display) -> TlsError {
    let cert_file = identity.cert_file.display();
    let key_file = identity.key_file.display();
    TlsError(format!("cannot use the key in {key_file} for {cert_file}: {reason}"))
}

fn build_config(
    provider: CryptoProvider,
    verifier: &Arc<Verifier>,
    client: Option<&Arc<CertifiedKey>>,
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("the provider supports TLS 1.2 and 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone());
    let mut config = match client {
        Some(client) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(client))))
        }
        None => builder.with_no_client_auth(),
    };
    // Disable session resumption. A resumed session skips certificate verification, so it would
    // accept a certificate that has since expired.
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Returns a resolver that yields `tlsServerName` if it is set, and the host of the URL otherwise.
fn server_name_resolver(
    name: Option<&str>,
) -> Result<Arc<dyn ResolveServerName + Send + Sync>, TlsError> {
    let Some(name) = name else { return Ok(Arc::new(DefaultServerNameResolver::default())) };
    let server_name = ServerName::try_from(name.to_owned()).map_err(|_| {
        TlsError(format!("tlsServerName `{name}` is neither a DNS name nor an IP address"))
    })?;
    Ok(Arc::new(FixedServerNameResolver::new(server_name)))
}

fn read_file(path: &Path) -> Result<Vec<u8>, TlsError> {
    let unreadable = |cause: &dyn fmt::Display| {
        TlsError(format!("cannot read {}: {cause}", pem::printable_path(path)))
    };
    match file::read(path, MAX_FILE_SIZE + 1) {
        Ok((bytes, _)) if bytes.len() as u64 > MAX_FILE_SIZE => {
            Err(unreadable(&"it is larger than 4 MiB"))
        }
        Ok((bytes, _)) => Ok(bytes),
        Err(cause) => Err(unreadable(&cause)),
    }
}

/// Parses the certificates in a PEM file, which must contain at least one.
fn parse_certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates = pem::parse(pem);
    if certificates.is_empty() {
        let path = path.display();
        return Err(TlsError(format!(
            "{path} contains no certificate in PEM format (`-----BEGIN CERTIFICATE-----`)"
        )));
    }
    Ok(certificates)
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
