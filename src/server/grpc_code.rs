//! Maps the errors of a call to gRPC status codes.
//!
//! kube-apiserver treats all codes alike; the codes exist for people and dashboards. Error messages
//! appear in logs and in Kubernetes API responses, so they must not contain secrets or
//! ciphertexts.

use tonic::{Code, Status};

use super::NotServing;
use crate::keyring::KeyringError;
use crate::text::shorten;
use crate::transit::{TransitCause, TransitError, VaultRefusal};
use crate::vault::CallErrorKind;

/// The maximum length of an error message, in characters. gRPC sends the message in a trailer, and
/// HTTP/2 clients limit the size of trailers.
const MAX_MESSAGE_CHARS: usize = 1024;

impl From<NotServing> for Status {
    fn from(error: NotServing) -> Self {
        Self::unavailable(error.to_string())
    }
}

impl From<KeyringError> for Status {
    fn from(error: KeyringError) -> Self {
        Self::new(keyring_code(&error), shorten(error.to_string(), MAX_MESSAGE_CHARS))
    }
}

fn keyring_code(error: &KeyringError) -> Code {
    match error {
        KeyringError::InvalidCiphertext(_)
        | KeyringError::NoMatchingKek(_)
        | KeyringError::InvalidPlaintext(_)
        | KeyringError::LocalKey => Code::InvalidArgument,
        KeyringError::UnknownKek { .. }
        | KeyringError::Replaced { .. }
        | KeyringError::Unidentified { .. } => Code::FailedPrecondition,
        KeyringError::NotReady { .. }
        | KeyringError::VersionMissing { .. }
        | KeyringError::DecryptInconclusive(_) => Code::Unavailable,
        KeyringError::Transit { source, .. } => transit_code(source),
        KeyringError::VerificationFailed { .. } => Code::DataLoss,
    }
}

fn transit_code(error: &TransitError) -> Code {
    match &error.cause {
        TransitCause::Refused { refusal, .. } => match refusal {
            VaultRefusal::WrongKey | VaultRefusal::Unexplained | VaultRefusal::BadRequest(_) => {
                Code::InvalidArgument
            }
            VaultRefusal::PolicyDenied => Code::PermissionDenied,
            VaultRefusal::KeyNotFound => Code::NotFound,
            VaultRefusal::TooOld
            | VaultRefusal::Trimmed
            | VaultRefusal::TooNew
            | VaultRefusal::KeyDeleted
            | VaultRefusal::KeyDamaged(_)
            | VaultRefusal::BelowMinimumEncryption
            | VaultRefusal::NoSuchVersion
            | VaultRefusal::Misconfigured(_) => Code::FailedPrecondition,
        },
        TransitCause::Unavailable(error) if matches!(error.kind, CallErrorKind::Deadline) => {
            Code::DeadlineExceeded
        }
        TransitCause::Unavailable(_) | TransitCause::QueueFull(_) => Code::Unavailable,
        TransitCause::InvalidResponse { .. } => Code::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_vault_errors_to_grpc_codes() {
        let transit = |cause| KeyringError::Transit {
            kek: crate::config::settings::KekName::try_new("kube").unwrap(),
            source: Box::new(TransitError { mount: "transit".into(), key: "kube".into(), cause }),
        };
        let refused =
            |refusal| Status::from(transit(TransitCause::Refused { refusal, address: "a".into() }));
        assert_eq!(refused(VaultRefusal::WrongKey).code(), Code::InvalidArgument);
        assert_eq!(refused(VaultRefusal::PolicyDenied).code(), Code::PermissionDenied);
        let unavailable = |kind| {
            let cluster = crate::config::settings::ClusterName::try_new("default").unwrap();
            let attempts = Vec::new();
            let error = crate::vault::CallError { cluster, kind, attempts }.into();
            Status::from(transit(TransitCause::Unavailable(error)))
        };
        assert_eq!(unavailable(CallErrorKind::Unavailable).code(), Code::Unavailable);
        assert_eq!(unavailable(CallErrorKind::Deadline).code(), Code::DeadlineExceeded);
        assert_eq!(
            unavailable(CallErrorKind::Unavailable).message(),
            "KEK `kube` (transit/kube): Vault could not serve the request"
        );
    }

    #[test]
    fn a_long_message_is_truncated() {
        let status =
            Status::from(KeyringError::InvalidPlaintext("x".repeat(2 * MAX_MESSAGE_CHARS)));
        assert_eq!(status.message().chars().count(), MAX_MESSAGE_CHARS + 1);
    }
}
