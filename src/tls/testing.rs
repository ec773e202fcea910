//! Creates certificates for tests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::clock::node_time;

/// The validity period of a test certificate, relative to the current time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ValidityPeriod {
    Current,
    Expired,
    NotYetValid,
}

/// A certificate authority for tests.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its private key.
pub(crate) struct Identity {
    pub(crate) cert: rcgen::Certificate,
    pub(crate) key: KeyPair,
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Creates an intermediate CA that is signed by this CA and expires after `days`.
    pub(crate) fn intermediate(&self, name: &str, days: u64) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        // Count the days from the current Unix time.
        let since_epoch = Duration::from_secs(node_time().0.unsigned_abs() + days * 24 * 3_600);
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + since_epoch;
        let key = KeyPair::generate().unwrap();
        Self(CertifiedIssuer::signed_by(params, key, &self.0).unwrap())
    }

    /// Issues a certificate for the host name or IP address `name`.
    pub(crate) fn issue(&self, name: &str, validity: ValidityPeriod) -> Identity {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        match validity {
            ValidityPeriod::Current => {}
            ValidityPeriod::Expired => params.not_after = rcgen::date_time_ymd(2001, 1, 1),
            ValidityPeriod::NotYetValid => params.not_before = rcgen::date_time_ymd(4001, 1, 1),
        }
        let key = KeyPair::generate().unwrap();
        Identity { cert: params.signed_by(&key, &self.0).unwrap(), key }
    }

    pub(crate) fn der(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }

    pub(crate) fn pem(&self) -> String {
        self.0.pem()
    }

    pub(crate) fn write(&self, directory: &Path, name: &str) -> PathBuf {
        write(directory, name, &self.pem())
    }
}

impl Identity {
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.cert.der().clone()]
    }

    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::try_from(self.key.serialize_der()).unwrap()
    }

    /// Writes `NAME.crt` and `NAME.key`, and returns their paths in that order.
    pub(crate) fn write(&self, directory: &Path, name: &str) -> (PathBuf, PathBuf) {
        (
            write(directory, &format!("{name}.crt"), &self.cert.pem()),
            write(directory, &format!("{name}.key"), &self.key.serialize_pem()),
        )
    }
}

pub(crate) fn write(directory: &Path, name: &str, text: &str) -> PathBuf {
    let path = directory.join(name);
    std::fs::write(&path, text).unwrap();
    path
}
