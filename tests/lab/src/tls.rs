//! Certificates for tests, both valid and invalid.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use rustls::client::{Resumption, WantsClientCert};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ConfigBuilder, RootCertStore};

use crate::{Context, Result};

/// A certificate authority.
#[derive(Debug)]
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Validity {
    /// Valid from 1975 to 4096.
    #[default]
    Now,
    /// Expires in an hour.
    Soon,
    /// Expired in 2001.
    Expired,
    /// Valid from the year 4000 on.
    NotYet,
}

/// A certificate and its private key, as PEM.
#[derive(Clone)]
pub struct Identity {
    /// The certificate.
    pub cert_pem: String,
    /// The private key.
    pub key_pem: String,
}

/// The files that [`Identity::write`] has written.
#[derive(Debug, Clone)]
pub struct IdentityFiles {
    /// The certificate file.
    pub cert: PathBuf,
    /// The key file.
    pub key: PathBuf,
}

// === impl Authority ===

impl Authority {
    /// Creates an authority with a new key.
    pub fn new(name: &str) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self { issuer: Issuer::new(params, key), pem })
    }

    /// The CA certificate, in PEM format.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// The CA certificate and its private key, for tests that issue certificates with other tools.
    pub fn identity(&self) -> Identity {
        Identity { cert_pem: self.pem.clone(), key_pem: self.issuer.key().serialize_pem() }
    }

    /// Issues a server certificate for 127.0.0.1, `::1` and localhost, and for the names by which a
    /// [`Machine`](crate::Machine) reaches a node.
    pub fn server(&self) -> Result<Identity> {
        let vault = ["vault-0.example", "vault-1.example", "vault-2.example"];
        let names = [["127.0.0.1", "::1", "localhost"], vault].concat();
        self.server_for(&names, Validity::Now)
    }

    /// Issues a server certificate for these DNS names or IP addresses.
    pub fn server_for(&self, names: &[&str], validity: Validity) -> Result<Identity> {
        self.issue(params("server", names, validity)?, ExtendedKeyUsagePurpose::ServerAuth)
    }

    /// Issues a client certificate with this common name.
    pub fn client(&self, name: &str, validity: Validity) -> Result<Identity> {
        self.issue(params(name, &[], validity)?, ExtendedKeyUsagePurpose::ClientAuth)
    }

    /// Issues the client certificate of a Kubernetes administrator.
    pub fn administrator(&self) -> Result<Identity> {
        let mut params = params("admin", &[], Validity::Now)?;
        params.distinguished_name.push(DnType::OrganizationName, "system:masters");
        self.issue(params, ExtendedKeyUsagePurpose::ClientAuth)
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        usage: ExtendedKeyUsagePurpose,
    ) -> Result<Identity> {
        params.extended_key_usages = vec![usage];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.issuer)?;
        Ok(Identity { cert_pem: cert.pem(), key_pem: key.serialize_pem() })
    }

    /// A TLS client configuration that trusts only this authority. Session resumption is disabled,
    /// because a resumed session does not verify the certificate.
    pub fn client_config(&self) -> Result<rustls::ClientConfig> {
        let mut config = client_builder(self.roots()?)?.with_no_client_auth();
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Like [`Authority::client_config`], with a client certificate.
    pub fn client_config_as(&self, identity: &Identity) -> Result<rustls::ClientConfig> {
        let (chain, key) = identity.parse()?;
        let mut config = client_builder(self.roots()?)?.with_client_auth_cert(chain, key)?;
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// A TLS server configuration that requires a client certificate from this authority.
    pub fn mutual_tls_config(&self) -> Result<rustls::ServerConfig> {
        let (chain, key) = self.server()?.parse()?;
        let verifier =
            WebPkiClientVerifier::builder_with_provider(self.roots()?.into(), provider());
        Ok(rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier.build()?)
            .with_single_cert(chain, key)?)
    }

    fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        for cert in CertificateDer::pem_slice_iter(self.pem.as_bytes()) {
            roots.add(cert?)?;
        }
        Ok(roots)
    }
}

// === impl Identity ===

impl Identity {
    /// A self-signed server certificate for these DNS names or IP addresses. `is_ca` marks it as a
    /// CA certificate, as `openssl req -x509` does.
    pub fn self_signed(names: &[&str], validity: Validity, is_ca: bool) -> Result<Self> {
        let mut params = params("self-signed", names, validity)?;
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate()?;
        let cert = params.self_signed(&key)?;
        Ok(Self { cert_pem: cert.pem(), key_pem: key.serialize_pem() })
    }

    /// Atomically writes `<stem>.pem` and `<stem>-key.pem` (0600).
    pub fn write(&self, directory: &Path, stem: &str) -> Result<IdentityFiles> {
        let cert = directory.join(format!("{stem}.pem"));
        let key = directory.join(format!("{stem}-key.pem"));
        replace_file(&cert, &self.cert_pem)?;
        replace_file(&key, &self.key_pem)?;
        Ok(IdentityFiles { cert, key })
    }

    /// A TLS server configuration with this certificate. It requests no client certificates.
    pub fn server_config(&self) -> Result<rustls::ServerConfig> {
        let (chain, key) = self.parse()?;
        Ok(rustls::ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?)
    }

    fn parse(&self) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)> {
        let chain = CertificateDer::pem_slice_iter(self.cert_pem.as_bytes());
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())?;
        Ok((chain.collect::<Result<_, _>>()?, key))
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

fn params(name: &str, sans: &[&str], validity: Validity) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    for san in sans {
        params.subject_alt_names.push(match san.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName((*san).try_into()?),
        });
    }
    match validity {
        Validity::Now => {}
        Validity::Soon => {
            #[allow(clippy::disallowed_types)] // certificates contain wall-clock time
            let now = std::time::SystemTime::UNIX_EPOCH.elapsed()?;
            let end = now + Duration::from_secs(3_600);
            params.not_after = date_time_ymd(1970, 1, 1) + end;
        }
        Validity::Expired => {
            params.not_before = date_time_ymd(2000, 1, 1);
            params.not_after = date_time_ymd(2001, 1, 1);
        }
        Validity::NotYet => params.not_before = date_time_ymd(4000, 1, 1),
    }
    Ok(params)
}

/// Atomically writes a file (0600): creates a temporary file and renames it.
pub(crate) fn replace_file(path: &Path, content: &str) -> Result {
    let directory = path.parent().unwrap_or_else(|| Path::new("."));
    let temporary = tempfile::NamedTempFile::new_in(directory)?;
    std::fs::write(temporary.path(), content)?;
    temporary.persist(path).context(format!("cannot write {}", path.display()))?;
    Ok(())
}

/// A TLS client configuration without trusted authorities, for plain HTTP.
pub(crate) fn client_config_without_roots() -> Result<rustls::ClientConfig> {
    Ok(client_builder(RootCertStore::empty())?.with_no_client_auth())
}

fn client_builder(
    roots: RootCertStore,
) -> Result<ConfigBuilder<rustls::ClientConfig, WantsClientCert>> {
    Ok(rustls::ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots))
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}
