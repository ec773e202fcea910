//! Tests loading the TLS files, and verifying server certificates.

use std::path::PathBuf;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DistinguishedName,
    DnType, DnValue, GeneralSubtree, IsCa, KeyPair, NameConstraints,
};
use rustls::client::danger::ServerCertVerifier as _;
use rustls::crypto::SupportedKxGroup;
use rustls::crypto::aws_lc_rs::{ALL_KX_GROUPS, default_provider, kx_group};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{NamedGroup, ServerConfig, SignatureAlgorithm, SupportedProtocolVersion};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{PrivateKeyDer, UnixTime};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::testing::{Authority, ValidityPeriod, write};
use super::*;
use crate::config::settings::ClientIdentity;
use crate::error_chain::find_cause;

const CLASSIC_GROUPS: [&dyn SupportedKxGroup; 3] =
    [kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];

fn with_ca(ca: PathBuf) -> TlsSettings {
    TlsSettings { ca_file: Some(ca), ..TlsSettings::default() }
}

fn load_error(settings: &TlsSettings) -> String {
    LoadedTls::read(settings).unwrap_err().to_string()
}

/// Verifies a certificate that names the public CA "ISRG Root X2" as its issuer, and returns the
/// error. Only that CA could sign a valid one, but the error shows whether the CA is trusted: a
/// verifier checks the signature only if it trusts the issuer.
fn error_for_public_issuer(settings: &TlsSettings) -> rustls::Error {
    // Names are compared byte for byte, so the order and the string type must match the real CA.
    let mut issuer = CertificateParams::default();
    issuer.distinguished_name = DistinguishedName::new();
    for (attribute, text) in [
        (DnType::CountryName, "US"),
        (DnType::OrganizationName, "Internet Security Research Group"),
        (DnType::CommonName, "ISRG Root X2"),
    ] {
        let value = DnValue::PrintableString(text.try_into().unwrap());
        issuer.distinguished_name.push(attribute, value);
    }
    let issuer_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
    let issuer = CertifiedIssuer::self_signed(issuer, issuer_key).unwrap();
    let server = CertificateParams::new(["vault".to_owned()]).unwrap();
    let certificate = server.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();

    let tls = LoadedTls::read(settings).unwrap().snapshot().unwrap();
    let name = ServerName::try_from("vault").unwrap();
    tls.verifier
        .verify_server_cert(certificate.der(), &[], &name, &[], UnixTime::now())
        .unwrap_err()
}

#[test]
fn the_default_settings_are_usable() {
    LoadedTls::read(&TlsSettings::default()).unwrap();
}

#[test]
fn public_cas_are_trusted_without_a_ca_file() {
    let error = error_for_public_issuer(&TlsSettings::default());
    let hint = "if ISRG Root X2 is no longer a public CA, name another one in this test";
    assert_eq!(error, rustls::CertificateError::BadSignature.into(), "{hint}");
}

#[test]
fn a_ca_file_replaces_the_public_cas() {
    let directory = tempfile::tempdir().unwrap();
    let settings = with_ca(Authority::new("ca").write(directory.path(), "ca.pem"));
    let error = error_for_public_issuer(&settings);
    assert_eq!(error, rustls::CertificateError::UnknownIssuer.into());
}

#[test]
fn equality_depends_on_file_contents_not_paths() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new("ca");
    let one = with_ca(authority.write(directory.path(), "one.pem"));
    let two = with_ca(authority.write(directory.path(), "two.pem"));
    assert_eq!(LoadedTls::read(&one).unwrap(), LoadedTls::read(&two).unwrap());
    let other = with_ca(Authority::new("other").write(directory.path(), "other.pem"));
    assert_ne!(LoadedTls::read(&one).unwrap(), LoadedTls::read(&other).unwrap());
    let named = TlsSettings { server_name: Some("vault".into()), ..one.clone() };
    assert_ne!(LoadedTls::read(&one).unwrap(), LoadedTls::read(&named).unwrap());
}

#[test]
fn unusable_files_are_reported_with_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let authority = Authority::new("ca");
    let (cert, key) = authority.issue("client", ValidityPeriod::Current).write(path, "client");
    let (_, other_key) = authority.issue("other", ValidityPeriod::Current).write(path, "other");
    let text = write(path, "text.pem", "no certificate here\n");
    let broken = "-----BEGIN CERTIFICATE-----\n!!!\n-----END CERTIFICATE-----\n";
    let broken = write(path, "broken.pem", broken);
    let client = |cert_file: &PathBuf, key_file: &PathBuf| TlsSettings {
        client: Some(ClientIdentity { cert_file: cert_file.clone(), key_file: key_file.clone() }),
        ..TlsSettings::default()
    };

    let table = [
        (with_ca(path.join("absent.pem")), "absent.pem: No such file"),
        (with_ca(path.to_owned()), "it is not a regular file"),
        (with_ca(text.clone()), "text.pem contains no certificate"),
        (with_ca(broken), "broken.pem contains no certificate"),
        (with_ca(key.clone()), "client.key contains no certificate"),
        (client(&cert, &cert), "write it in PEM format"),
        (client(&cert, &other_key), "it belongs to another certificate; replace both files"),
        (client(&text, &key), "text.pem contains no certificate"),
        (
            TlsSettings { server_name: Some("a b".into()), ..TlsSettings::default() },
            "tlsServerName `a b` is neither",
        ),
    ];
    for (settings, expected) in table {
        let message = load_error(&settings);
        assert!(message.contains(expected), "{message}");
    }
    LoadedTls::read(&client(&cert, &key)).unwrap();
}

#[test]
fn debug_output_omits_the_private_key() {
    let directory = tempfile::tempdir().unwrap();
    let (cert_file, key_file) = Authority::new("ca")
        .issue("client", ValidityPeriod::Current)
        .write(directory.path(), "client");
    let client = Some(ClientIdentity { cert_file, key_file });
    let loaded = LoadedTls::read(&TlsSettings { client, ..TlsSettings::default() }).unwrap();
    assert_eq!(format!("{loaded:?}"), "LoadedTls");
}

#[test]
fn ec_parameters_before_a_key_are_skipped() {
    let directory = tempfile::tempdir().unwrap();
    let identity = Authority::new("ca").issue("client", ValidityPeriod::Current);
    let (cert_file, key_file) = identity.write(directory.path(), "client");
    // `openssl ecparam -genkey` writes this block before the private key.
    let parameters = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----";
    write(
        directory.path(),
        "client.key",
        &format!("{parameters}\n{}", identity.key.serialize_pem()),
    );
    let client = Some(ClientIdentity { cert_file, key_file });
    LoadedTls::read(&TlsSettings { client, ..TlsSettings::default() }).unwrap();
}

/// Connects to a server whose `certificate` the client trusts. The server signs with `key`, and
/// allows only the cipher suites for keys of type `kind`.
async fn connect(
    certificate: &str,
    key: &KeyPair,
    version: &'static SupportedProtocolVersion,
    kind: SignatureAlgorithm,
) -> Result<(), String> {
    let directory = tempfile::tempdir().unwrap();
    let tls = LoadedTls::read(&with_ca(write(directory.path(), "ca.pem", certificate))).unwrap();
    let mut provider = default_provider();
    provider.cipher_suites.retain(|suite| suite.usable_for_signature_algorithm(kind));
    let provider = Arc::new(provider);
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))));

    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let client = TlsConnector::from(Arc::clone(&tls.snapshot().unwrap().config));
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let accepting = TlsAcceptor::from(Arc::new(server)).accept(server_io);
    let (connected, _) = tokio::join!(client.connect(name, client_io), accepting);
    match connected {
        Ok(_) => Ok(()),
        Err(error) => Err(explain(find_cause::<rustls::Error>(&error).unwrap())),
    }
}

#[tokio::test]
async fn a_self_signed_server_must_hold_the_private_key() {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let other_key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    for version in [&TLS12, &TLS13] {
        connect(&certificate, &key, version, SignatureAlgorithm::ECDSA).await.unwrap();
        let error = connect(&certificate, &other_key, version, SignatureAlgorithm::ECDSA).await;
        assert!(error.unwrap_err().contains("a signature is invalid"));
    }
    let error = connect(&certificate, &key, &TLS12, SignatureAlgorithm::RSA).await.unwrap_err();
    assert!(error.contains("allows none of the cipher suites"), "{error}");
}

/// Returns the key exchange group that `config` negotiates with a server that has only `groups`.
async fn negotiate(
    config: &Arc<ClientConfig>,
    authority: &Authority,
    groups: &[&'static dyn SupportedKxGroup],
) -> NamedGroup {
    let identity = authority.issue("127.0.0.1", ValidityPeriod::Current);
    let provider = CryptoProvider { kx_groups: groups.to_vec(), ..default_provider() };
    let server = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(identity.chain(), identity.private_key())
        .unwrap();

    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let connecting = TlsConnector::from(Arc::clone(config)).connect(name, client_io);
    let accepting = TlsAcceptor::from(Arc::new(server)).accept(server_io);
    let (connected, _) = tokio::join!(connecting, accepting);
    connected.unwrap().get_ref().1.negotiated_key_exchange_group().unwrap().name()
}

#[tokio::test]
async fn only_the_fallback_omits_post_quantum_key_exchange() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new("ca");
    let settings = with_ca(authority.write(directory.path(), "ca.pem"));
    let tls = LoadedTls::read(&settings).unwrap().snapshot().unwrap();

    let preferred = negotiate(&tls.config, &authority, ALL_KX_GROUPS).await;
    assert_eq!(preferred, NamedGroup::X25519MLKEM768);
    let fallback = negotiate(&tls.classic, &authority, ALL_KX_GROUPS).await;
    assert!(CLASSIC_GROUPS.iter().any(|group| group.name() == fallback), "{fallback:?}");
}

/// The `ClientHello` has a key share for only one classic group. For any other group, the server
/// must ask for a second `ClientHello`.
#[tokio::test]
async fn a_server_may_have_any_one_classic_group() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new("ca");
    let settings = with_ca(authority.write(directory.path(), "ca.pem"));
    let tls = LoadedTls::read(&settings).unwrap().snapshot().unwrap();

    for config in [&tls.config, &tls.classic] {
        for group in CLASSIC_GROUPS {
            assert_eq!(negotiate(config, &authority, &[group]).await, group.name());
        }
    }
}

#[test]
fn obsolete_certificates_are_explained() {
    // Contains a CA, an X.509 version 1 certificate, and a certificate signed with SHA-1.
    let pem = include_str!("testdata/old-certificates.pem");
    let (ca, others) = pem.split_at(pem[1..].find("-----BEGIN").unwrap() + 1);
    let directory = tempfile::tempdir().unwrap();
    let tls = LoadedTls::read(&with_ca(write(directory.path(), "ca.pem", ca))).unwrap();
    let others = CertificateDer::pem_slice_iter(others.as_bytes()).map(Result::unwrap);
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let in_2030 = UnixTime::since_unix_epoch(Duration::from_secs(1_900_000_000));
    for (certificate, expected) in others.zip(["X.509 version 1", "such as SHA-1"]) {
        let verifier = &tls.snapshot().unwrap().verifier;
        let error =
            verifier.verify_server_cert(&certificate, &[], &name, &[], in_2030).unwrap_err();
        assert!(explain(&error).contains(expected), "{error}");
    }
}

/// The certificates of a server named `vault.example`, in PEM format.
struct Chain {
    root: String,
    intermediate: String,
    server: String,
}

impl Chain {
    /// `restrict` changes the intermediate CA.
    fn new(restrict: impl FnOnce(&mut CertificateParams)) -> Self {
        let ca = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(ca("root"), key()).unwrap();
        let mut restricted = ca("intermediate");
        restrict(&mut restricted);
        let intermediate = CertifiedIssuer::signed_by(restricted, key(), &root).unwrap();
        let mut server = CertificateParams::new(["vault.example".to_owned()]).unwrap();
        server.distinguished_name = organization();
        let server = server.signed_by(&key(), &intermediate).unwrap();
        Self { root: root.pem(), intermediate: intermediate.pem(), server: server.pem() }
    }

    fn with_name_constraint(permitted: GeneralSubtree) -> Self {
        let constraints =
            NameConstraints { permitted_subtrees: vec![permitted], excluded_subtrees: Vec::new() };
        Self::new(|params| params.name_constraints = Some(constraints))
    }

    /// Verifies the chain with a CA file that contains `trusted`, and explains any error.
    fn verify(&self, trusted: &str) -> Result<(), String> {
        let directory = tempfile::tempdir().unwrap();
        let tls = LoadedTls::read(&with_ca(write(directory.path(), "ca.pem", trusted))).unwrap();
        let parse = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let name = ServerName::try_from("vault.example").unwrap();
        let result = tls.snapshot().unwrap().verifier.verify_server_cert(
            &parse(&self.server),
            &[parse(&self.intermediate)],
            &name,
            &[],
            UnixTime::now(),
        );
        result.map(drop).map_err(|error| explain(&error))
    }
}

fn organization() -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, "Example");
    name
}

#[test]
fn a_name_constraint_may_be_violated_or_unsupported() {
    let satisfied = Chain::with_name_constraint(GeneralSubtree::DnsName("example".to_owned()));
    satisfied.verify(&satisfied.root).unwrap();

    let violated = Chain::with_name_constraint(GeneralSubtree::DnsName("other".to_owned()));
    let unsupported = Chain::with_name_constraint(GeneralSubtree::DirectoryName(organization()));
    for chain in [&violated, &unsupported] {
        for trusted in [&chain.root, &chain.intermediate] {
            let error = chain.verify(trusted).unwrap_err();
            assert!(error.contains("is not allowed to issue"), "{error}");
            assert!(error.contains("dirName"), "{error}");
            // The commands show the same message for etcd and kube-apiserver.
            assert!(!error.contains("Vault"), "{error}");
        }
    }
    unsupported.verify(&unsupported.server).unwrap();
}

#[test]
fn an_unsupported_critical_extension_is_explained() {
    // RFC 5280, section 4.2.1.11: policyConstraints, with an inhibitPolicyMapping of 0.
    let content = vec![0x30, 0x03, 0x81, 0x01, 0x00];
    let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, 36], content);
    let optional = Chain::new(|params| params.custom_extensions.push(extension.clone()));
    optional.verify(&optional.root).unwrap();

    extension.set_criticality(true);
    let critical = Chain::new(|params| params.custom_extensions.push(extension));
    let error = critical.verify(&critical.root).unwrap_err();
    assert!(error.contains("policyConstraints"), "{error}");
    critical.verify(&critical.intermediate).unwrap();
}
