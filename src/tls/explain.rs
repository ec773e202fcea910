//! Translates TLS errors into messages that an operator can act on.

use rustls::{AlertDescription as Alert, CertificateError, Error, OtherError};

/// Describes a TLS error, its usual causes, and how to fix it. Rare errors keep the message from
/// rustls.
///
/// The message is meant to follow the server's address, so "it" and "its" refer to the server.
pub fn explain(error: &Error) -> String {
    let message = match error {
        Error::AlertReceived(Alert::CertificateRequired) => {
            "it requires a client certificate; set clientCert and clientKey"
        }
        Error::AlertReceived(Alert::HandshakeFailure | Alert::InsufficientSecurity) => {
            "it aborted the handshake. It either requires a client certificate (set clientCert and \
             clientKey), or allows none of the cipher suites that this daemon supports: TLS 1.3, \
             or TLS 1.2 with ECDHE and AES-GCM or ChaCha20-Poly1305"
        }
        Error::AlertReceived(Alert::UnrecognisedName) => {
            "it does not recognize this host name; set tlsServerName to a name in its certificate"
        }
        Error::AlertReceived(Alert::ProtocolVersion) | Error::PeerIncompatible(_) => {
            "it supports neither TLS 1.3 nor TLS 1.2 with ECDHE and AES-GCM or ChaCha20-Poly1305"
        }
        // Replace the message from rustls, because it does not make clear that these alerts are
        // about the client certificate.
        Error::AlertReceived(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::AccessDenied,
        ) => {
            "it does not accept our client certificate, or requires one; set clientCert to an \
             unexpired certificate from a CA that the server trusts"
        }
        Error::InvalidMessage(_) => "it does not speak TLS on this port; is it an http:// address?",
        Error::InvalidCertificate(cause) => {
            return explain_certificate_error(cause).unwrap_or_else(|| error.to_string());
        }
        other => return other.to_string(),
    };
    message.to_owned()
}

/// Describes a problem with the server's certificate. Returns `None` for rare errors.
fn explain_certificate_error(error: &CertificateError) -> Option<String> {
    let message = match error {
        CertificateError::UnknownIssuer => {
            "its certificate is not signed by the CA in vaultCACert (or by a public CA, if \
             vaultCACert is not set). Make sure that this server is your Vault and not a proxy, \
             then add its CA or its self-signed certificate to vaultCACert. If the CA is already \
             there, the server might not send its intermediate CA; append that to Vault's \
             tls_cert_file. The system's CA store is not used"
        }
        // Use fixed messages here. The ones from rustls contain the current time, so they would
        // differ on every attempt.
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate or an intermediate CA certificate has expired; renew it, or check \
             this machine's clock"
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet; check this machine's clock"
        }
        CertificateError::NotValidForNameContext { .. } => {
            return Some(format!(
                "{error}; make sure that this server is your Vault, then set tlsServerName to a \
                 name in its certificate, or issue a certificate with this name or IP address as \
                 subjectAltName"
            ));
        }
        CertificateError::BadSignature => {
            "a signature is invalid; the CA file may hold an older CA of the same name, or the \
             server may use an RSA key with fewer than 2048 bits"
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "its certificate or a CA certificate is signed with an unsupported algorithm, such as \
             SHA-1; reissue it with SHA-256"
        }
        CertificateError::Other(OtherError(cause)) => match cause.downcast_ref::<webpki::Error>() {
            Some(webpki::Error::CaUsedAsEndEntity) => {
                "it presents a CA certificate that is not in the CA file; add exactly this \
                 certificate to the file, or give the server a certificate signed by its CA"
            }
            Some(webpki::Error::UnsupportedCertVersion) => {
                "its certificate has an obsolete format (X.509 version 1); issue a version 3 \
                 certificate with the host name or IP address as subjectAltName"
            }
            // webpki also returns this error for the kinds of constraint that it does not implement.
            Some(webpki::Error::NameConstraintViolation) => {
                "its certificate does not pass a CA's name constraints. Either that CA is not \
                 allowed to issue a name in the certificate, or a constraint is on a dirName or a \
                 URI, which vault-kms-proxy does not support. Make sure that this is the right \
                 server, then see \"Certificates\" in docs/reference/compatibility.md"
            }
            Some(webpki::Error::UnsupportedCriticalExtension) => {
                "its certificate or an intermediate CA certificate has a critical extension that \
                 vault-kms-proxy does not support, such as certificatePolicies or \
                 policyConstraints; see \"Certificates\" in docs/reference/compatibility.md"
            }
            _ => return Some(format!("its certificate cannot be used: {cause}")),
        },
        _ => return None,
    };
    Some(message.to_owned())
}
