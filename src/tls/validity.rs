//! Reads the validity period of certificates, and warns before they expire.

use std::time::Duration;

use http::Uri;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::{CertificateError, Error};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::LoadedTls;
use crate::clock::{UnixSeconds, node_time};
use crate::health::component::Component;
use crate::health::findings::{Finding, Level};
use crate::validity::Validity;

/// Whether the currently valid `chain` expires within `period`. There may be several paths to a
/// trusted CA, so one expiring certificate does not always invalidate the chain. This function
/// therefore verifies the chain as of the end of the period, instead of comparing dates.
pub(crate) fn chain_expires_within(
    period: Duration,
    chain: &[CertificateDer<'_>],
    url: &Uri,
    tls: &LoadedTls,
) -> bool {
    let Ok(snapshot) = tls.snapshot() else { return false };
    let (Some((certificate, intermediates)), Ok(name)) =
        (chain.split_first(), snapshot.server_name.resolve(url))
    else {
        return false;
    };

    let now = Duration::from_secs(node_time().0.unsigned_abs());
    let end_of_period = UnixTime::since_unix_epoch(now + period);
    let result =
        snapshot.verifier.verify_server_cert(certificate, intermediates, &name, &[], end_of_period);
    matches!(
        result,
        Err(Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. }
        ))
    )
}

// === impl Validity ===

impl Validity {
    /// Reads the validity period of a certificate, or returns `None` if it cannot be parsed.
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let validity = parsed.validity();
        Some(Self {
            not_before: UnixSeconds(validity.not_before.timestamp()),
            not_after: UnixSeconds(validity.not_after.timestamp()),
        })
    }

    /// Returns a warning if the certificate `subject` has expired or expires soon.
    pub(crate) fn warning(self, subject: Component, remedy: &str) -> Option<Finding> {
        let text = format!("{}; {remedy}", self.describe_expiry());
        self.needs_warning().then(|| Finding::new(subject, Level::Warning, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::TlsSettings;
    use crate::tls::testing::{Authority, ValidityPeriod};

    const DAY: i64 = 24 * 3_600;

    #[test]
    fn reads_the_validity_period() {
        let identity = Authority::new("ca").issue("vault", ValidityPeriod::Expired);
        let validity = Validity::from_certificate(identity.cert.der()).unwrap();
        // This is rcgen's default start date.
        let in_1975 = UnixSeconds(157_766_400);
        let in_2001 = UnixSeconds(978_307_200);
        assert_eq!(validity, Validity { not_before: in_1975, not_after: in_2001 });
        assert_eq!(Validity::from_certificate(&CertificateDer::from(vec![0_u8])), None);
    }

    /// rustls accepts both, so such a certificate must not expire without a warning.
    #[test]
    fn reads_a_certificate_with_a_long_serial_number_and_a_large_oid() {
        let mut params = rcgen::CertificateParams::default();
        params.serial_number = Some(vec![1; 32].into());
        let extension = rcgen::CustomExtension::from_oid_content(&[2, 25, u64::MAX], vec![5, 0]);
        params.custom_extensions.push(extension);
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        assert!(Validity::from_certificate(certificate.der()).is_some());
    }

    /// Vault accepts these as client certificates.
    #[test]
    fn reads_a_version_1_certificate() {
        let certificates = crate::tls::pem::parse(include_bytes!("testdata/old-certificates.pem"));
        assert!(Validity::from_certificate(&certificates[1]).is_some());
    }

    /// For example, the server certificate is valid for another 300 days, but its CA for only two.
    #[test]
    fn detects_an_intermediate_certificate_that_expires_first() {
        let directory = tempfile::tempdir().unwrap();
        let root = Authority::new("root");
        let ca_file = Some(root.write(directory.path(), "ca.pem"));
        let tls = LoadedTls::read(&TlsSettings { ca_file, ..TlsSettings::default() }).unwrap();
        let url = Uri::from_static("https://vault:8200");
        for (days, expires_soon) in [(2, true), (20, false)] {
            let intermediate = root.intermediate("intermediate", days);
            let certificate = intermediate.issue("vault", ValidityPeriod::Current);
            let chain = [certificate.cert.der().clone(), intermediate.der()];
            let week = Duration::from_secs(7 * 24 * 3_600);
            assert_eq!(chain_expires_within(week, &chain, &url, &tls), expires_soon, "{days} days");
            assert!(!chain_expires_within(Duration::ZERO, &chain, &url, &tls));
        }
    }

    #[test]
    fn a_certificate_is_reported_a_week_before_it_expires() {
        for (lifetime, remaining, expected) in [
            (365 * DAY, 8 * DAY, None),
            (365 * DAY, 6 * DAY, Some("expires in ")),
            (365 * DAY, -DAY, Some("has expired")),
            (DAY, DAY / 5, None), // renewed every few hours
            (DAY, DAY / 20, Some("expires in ")),
        ] {
            let not_after = UnixSeconds(node_time().0 + remaining);
            let not_before = UnixSeconds(not_after.0 - lifetime);
            let warning = Validity { not_before, not_after }
                .warning(Component::ClientCertificate("main".into()), "renew it");
            let is_expected = match (&warning, expected) {
                (Some(warning), Some(expected)) => warning.text.starts_with(expected),
                (warning, expected) => warning.is_none() && expected.is_none(),
            };
            assert!(is_expected, "{lifetime} {remaining}: {warning:?}");
        }
    }
}
