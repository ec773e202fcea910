//! Errors of etcd, with what an operator can do about them.

use std::error::Error as _;
use std::io;

use tonic::{Code, Status};

use crate::causes::{explain_io, find, innermost};
use crate::tls::{self, TlsError};

/// Why etcd could not be read.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    #[error("cannot use the certificates for etcd: {0}")]
    Tls(#[from] TlsError),
    /// Another member may answer, or the same one later. All other errors are final.
    #[error("no etcd member answers: {0}")]
    NoAnswer(String),
    #[error("etcd compacted the revision while it was read; try again when it is less busy")]
    Compacted,
    #[error("etcd is empty: is this kube-apiserver's etcd?")]
    Empty,
    #[error("etcd reported {expected} objects but returned {found}; try again")]
    Incomplete { expected: u64, found: u64 },
    #[error("the answer of etcd is too large")]
    TooLarge,
    #[error(
        "{member} belongs to another etcd cluster than {other}; run the command once for each \
         cluster, with only its members in --endpoints"
    )]
    TwoClusters {
        /// The URL of the member that answered last.
        member: String,
        /// The URL of a member that answered before.
        other: String,
    },
    #[error(
        "{member} rejected the request: {message}. Is this the client port of etcd (usually 2379), \
         and may the user of the client certificate (--cert, --key) read all keys?"
    )]
    Rejected { member: String, message: String },
    #[error(
        "the etcd member {member} is not healthy ({cause}); if this node reaches it at another \
         address, name all members with --endpoints"
    )]
    Unhealthy { member: String, cause: String },
}

/// Explains the error that `member` returned.
pub(super) fn explain(member: &str, status: &Status) -> EtcdError {
    let text = status.message();
    if status.source().is_some() {
        return EtcdError::NoAnswer(explain_connection(status));
    }
    match status.code() {
        Code::OutOfRange if text.contains("compacted") => EtcdError::Compacted,
        // The first error comes from our gRPC client, the second one from etcd's server.
        Code::OutOfRange if text.contains("message length too large") => EtcdError::TooLarge,
        Code::ResourceExhausted if text.contains("larger than max") => EtcdError::TooLarge,
        Code::InvalidArgument
        | Code::OutOfRange
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::Unimplemented
        | Code::PermissionDenied
        | Code::Unauthenticated => {
            EtcdError::Rejected { member: member.to_owned(), message: text.to_owned() }
        }
        _ => EtcdError::NoAnswer(text.to_owned()),
    }
}

/// Says why the connection failed, and which option to change.
fn explain_connection(status: &Status) -> String {
    use rustls::{AlertDescription as Alert, CertificateError as Bad, Error as Tls};
    match find::<Tls>(status) {
        Some(Tls::InvalidCertificate(Bad::UnknownIssuer)) => {
            return "its certificate is not signed by the CA in --cacert".to_owned();
        }
        Some(Tls::InvalidCertificate(Bad::NotValidForNameContext { .. })) => {
            return "its certificate has other names; use one of them in --endpoints".to_owned();
        }
        Some(Tls::AlertReceived(Alert::CertificateExpired)) => {
            return "the client certificate has expired; renew it, for example with `kubeadm certs \
                    renew apiserver-etcd-client`"
                .to_owned();
        }
        Some(Tls::AlertReceived(_)) => {
            return "it requires another client certificate; give --cert and --key".to_owned();
        }
        Some(other) => return tls::explain(other),
        None => {}
    }
    let cause = find::<io::Error>(status);
    let why = cause.map_or_else(|| innermost(status).to_string(), explain_io);
    match cause.map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => why,
        // With TLS 1.3, the client completes the handshake before the server checks the client
        // certificate. The server's alert can get lost when the server closes the connection.
        _ => format!("{why} (if it requires a client certificate, give --cert and --key)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: Code, text: &str) -> EtcdError {
        explain("https://a:2379", &Status::new(code, text))
    }

    #[test]
    fn an_error_that_every_member_returns_is_final() {
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        match error(Code::OutOfRange, compacted) {
            EtcdError::Compacted => {}
            other => panic!("{other:?}"),
        }
        let ours = "Error, decoded message length too large: found 9 bytes, the limit is: 8 bytes";
        for (code, text) in [
            (Code::OutOfRange, ours),
            (Code::ResourceExhausted, "grpc: trying to send message larger than max (9 vs. 8)"),
        ] {
            match error(code, text) {
                EtcdError::TooLarge => {}
                other => panic!("{other:?}"),
            }
        }
        let text = error(Code::PermissionDenied, "etcdserver: permission denied").to_string();
        let start = "https://a:2379 rejected the request: etcdserver: permission denied";
        assert!(text.starts_with(start), "{text}");
    }

    #[test]
    fn tls_errors_name_the_options_of_the_command() {
        use rustls::{AlertDescription as Alert, Error as Tls};
        for (alert, advice) in [
            (Alert::CertificateExpired, "the client certificate has expired"),
            (Alert::CertificateRequired, "give --cert and --key"),
        ] {
            let status = Status::from_error(Box::new(Tls::AlertReceived(alert)));
            let error = explain("https://a:2379", &status).to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn an_unavailable_member_is_retryable() {
        for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Unknown] {
            match error(code, "etcdserver: no leader") {
                EtcdError::NoAnswer(why) => assert_eq!(why, "etcdserver: no leader"),
                other => panic!("{other:?}"),
            }
        }
    }
}
