//! Classifies etcd errors, and explains what the operator can do about them.

use std::error::Error as _;
use std::io;

use tonic::{Code, Status};

use super::KeyPrefix;
use crate::error_chain::{explain_io, find_cause, root_cause};
use crate::tls::{self, TlsError};

/// An error that occurred while reading from etcd.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    #[error("cannot use the etcd certificates: {0}")]
    Tls(#[from] TlsError),
    /// The request may succeed on another member, or later. The client fails over only on this
    /// error and on [`Self::Learner`].
    #[error("no etcd member is available: {0}")]
    Unavailable(String),
    #[error(
        "etcd compacted the revision while it was being read; try again when etcd is less busy"
    )]
    Compacted,
    #[error(
        "etcd contains no Kubernetes objects under {0}. Check that this is kube-apiserver's etcd, \
         and pass kube-apiserver's prefix with --etcd-prefix"
    )]
    NoObjects(KeyPrefix),
    #[error(
        "cannot read the size of etcd's database ({0}), so re-encryption could exhaust its quota. \
         Use a client certificate that may call etcd's Status method, or watch the size yourself \
         and pass --etcd-quota=0"
    )]
    UnknownSize(String),
    #[error("etcd reported {expected} objects but returned {found}; try again")]
    Incomplete { expected: u64, found: u64 },
    #[error("the response from etcd is too large")]
    TooLarge,
    #[error(
        "{member} belongs to a different etcd cluster than {other}; run the command once for each \
         cluster, with only that cluster's members in --endpoints"
    )]
    TwoClusters {
        /// The member whose cluster ID differs.
        member: String,
        /// A member that responded earlier.
        other: String,
    },
    #[error(
        "{member} rejected the request: {message}. Check that this is etcd's client port (usually \
         2379), and that the client certificate (--cert, --key) has permission to read all keys \
         under --etcd-prefix"
    )]
    Rejected { member: String, message: String },
    #[error(
        "the etcd member {member} is not healthy ({cause}); if this node reaches it at a different \
         address, list all members with --endpoints"
    )]
    Unhealthy { member: String, cause: String },
    #[error("a request to the etcd member {member} failed: {cause}")]
    Maintenance { member: String, cause: String },
    /// The member with this URL has no vote, and serves no consistent reads.
    #[error(
        "the etcd member {0} is a learner. If its node is joining the cluster, wait until that has \
         finished. Otherwise, run `etcdctl member promote` or `etcdctl member remove` for it"
    )]
    Learner(String),
}

/// Converts the gRPC status from `member` to an [`EtcdError`].
pub(super) fn classify_status(member: &str, status: &Status) -> EtcdError {
    let text = status.message();
    // A status with a source comes from a transport error, not from etcd.
    if status.source().is_some() {
        return EtcdError::Unavailable(explain_connection(status));
    }
    match status.code() {
        // The code of this error depends on the version of etcd.
        _ if text.contains("not supported for learner") => EtcdError::Learner(member.to_owned()),
        Code::OutOfRange if text.contains("compacted") => EtcdError::Compacted,
        // A response can exceed the size limit of this gRPC client (first case) or of the etcd
        // server (second case).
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
        _ => EtcdError::Unavailable(text.to_owned()),
    }
}

/// The message from etcd, or the reason why the connection failed.
pub(super) fn explain_status(status: &Status) -> String {
    if status.source().is_some() { explain_connection(status) } else { status.message().to_owned() }
}

/// Explains why the connection to an etcd member failed, and which flag to change. The text is
/// shown after the member's URL, so "it" refers to the member.
fn explain_connection(status: &Status) -> String {
    use rustls::{AlertDescription as Alert, CertificateError, Error as Tls};
    match find_cause::<Tls>(status) {
        Some(Tls::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            return "its certificate is not signed by the CA in --cacert".to_owned();
        }
        Some(Tls::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
            return "its certificate is not valid for this address; in --endpoints, use a name \
                    from the certificate"
                .to_owned();
        }
        Some(Tls::AlertReceived(Alert::CertificateExpired)) => {
            return "the client certificate has expired; renew it, for example with `kubeadm certs \
                    renew apiserver-etcd-client`"
                .to_owned();
        }
        Some(Tls::AlertReceived(_)) => {
            return "it requires a different client certificate; pass --cert and --key".to_owned();
        }
        Some(other) => return tls::explain(other),
        None => {}
    }
    let cause = find_cause::<io::Error>(status);
    let reason = cause.map_or_else(|| root_cause(status).to_string(), explain_io);
    match cause.map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => reason,
        // A rejected client certificate can look like a plain I/O error, so suggest it as a
        // possible cause. With TLS 1.3, the client completes the handshake before the server checks
        // the certificate, and the server's alert can get lost when the connection closes.
        _ => format!("{reason} (if it requires a client certificate, pass --cert and --key)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: Code, text: &str) -> EtcdError {
        classify_status("https://a:2379", &Status::new(code, text))
    }

    #[test]
    fn compaction_size_and_permission_errors_do_not_fail_over() {
        let compacted = "etcdserver: mvcc: required revision has been compacted";
        match error(Code::OutOfRange, compacted) {
            EtcdError::Compacted => {}
            other => panic!("{other:?}"),
        }
        let client_error =
            "Error, decoded message length too large: found 9 bytes, the limit is: 8 bytes";
        for (code, text) in [
            (Code::OutOfRange, client_error),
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
    fn tls_errors_point_to_the_relevant_flags() {
        use rustls::{AlertDescription as Alert, Error as Tls};
        for (alert, advice) in [
            (Alert::CertificateExpired, "the client certificate has expired"),
            (Alert::CertificateRequired, "pass --cert and --key"),
        ] {
            let status = Status::from_error(Box::new(Tls::AlertReceived(alert)));
            let error = classify_status("https://a:2379", &status).to_string();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[test]
    fn an_unavailable_member_is_retryable() {
        for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Unknown] {
            match error(code, "etcdserver: no leader") {
                EtcdError::Unavailable(reason) => assert_eq!(reason, "etcdserver: no leader"),
                other => panic!("{other:?}"),
            }
        }
    }
}
