//! What TLS errors mean for an operator.

use rustls::{AlertDescription, CertificateError, Error, OtherError};

/// Describes a TLS error, with all its usual causes, and what an operator can do. Rare errors have the
/// text of rustls.
pub fn explain(error: &Error) -> String {
    use AlertDescription as Alert;
    use CertificateError as C;
    let text = match error {
        Error::AlertReceived(Alert::CertificateRequired) => {
            "it asks for a client certificate; set clientCert and clientKey"
        }
        Error::AlertReceived(Alert::HandshakeFailure | Alert::InsufficientSecurity) => {
            "it ends the handshake. It asks for a client certificate (set clientCert and clientKey), or \
             allows no cipher suite of this daemon: TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM or \
             ChaCha20-Poly1305"
        }
        Error::AlertReceived(Alert::UnrecognisedName) => {
            "it does not know this host name; set tlsServerName to a name in its certificate"
        }
        Error::AlertReceived(Alert::ProtocolVersion) | Error::PeerIncompatible(_) => {
            "it supports neither TLS 1.3, nor TLS 1.2 with ECDHE and AES-GCM or ChaCha20-Poly1305"
        }
        // The text of rustls does not say whose certificate the server means.
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::AccessDenied,
        ) => {
            "it does not accept our client certificate, or misses one; set clientCert to one that has \
             not expired, from a CA that it trusts"
        }
        Error::InvalidMessage(_) => "it does not speak TLS on this port; is it an http:// address?",
        Error::InvalidCertificate(C::UnknownIssuer) => {
            "its certificate is not signed by the CA in vaultCACert (nor by a public CA, when \
             vaultCACert is not set). Make sure that this server is your Vault and not a proxy, then write \
             its CA there, or a self-signed certificate itself. If the CA is there, the server does not \
             send its intermediate CA: append that to Vault's tls_cert_file. The machine's own CA store is \
             not used"
        }
        // The text of rustls contains the current time, so it would differ each time.
        Error::InvalidCertificate(C::Expired | C::ExpiredContext { .. }) => {
            "its certificate, or that of an intermediate CA, has expired; renew it, or check this \
             machine's clock"
        }
        Error::InvalidCertificate(C::NotValidYet | C::NotValidYetContext { .. }) => {
            "its certificate is not valid yet; check this machine's clock"
        }
        Error::InvalidCertificate(names @ C::NotValidForNameContext { .. }) => {
            return format!(
                "{names}; make sure that this server is your Vault, then set tlsServerName to a name that it \
                 carries, or create a certificate with this name or IP address as subjectAltName"
            );
        }
        Error::InvalidCertificate(C::BadSignature) => {
            "a signature is wrong; the CA file may hold an older CA of the same name, or the \
             server may use an RSA key with fewer than 2048 bits"
        }
        Error::InvalidCertificate(C::UnsupportedSignatureAlgorithmContext { .. }) => {
            "its certificate, or that of a CA, is signed with an algorithm that is not accepted, such as \
             SHA-1; create it again with SHA-256"
        }
        Error::InvalidCertificate(C::Other(OtherError(cause))) => {
            match cause.downcast_ref::<webpki::Error>() {
                Some(webpki::Error::CaUsedAsEndEntity) => {
                    "it presents a CA certificate that is not in the CA file; add exactly this \
                     certificate there, or give the server one that its CA has signed"
                }
                Some(webpki::Error::UnsupportedCertVersion) => {
                    "its certificate has an old format (X.509 version 1); create one of version 3, with \
                     the host name or IP address as subjectAltName"
                }
                _ => return format!("its certificate cannot be used: {cause}"),
            }
        }
        other => return other.to_string(),
    };
    text.to_owned()
}
