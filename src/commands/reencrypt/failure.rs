//! Why an object was not re-encrypted, and what the operator can do about it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::commands::control_plane::inventory::MAX_EXAMPLES;
use crate::commands::control_plane::kubernetes::{ApiError, Reason};
use crate::commands::etcd::{Entry, EtcdError, Revision};
use crate::health::scan_report::UnseenKey;
use crate::text::{count, shorten};

/// How many objects admission may deny in one command before denials count like other failures. A
/// denial says little about the next object, but each one costs a request and an audit event.
const MAX_TOLERATED_DENIALS: usize = 1_000;

/// The number of objects to list for each cause. Objects whose key is lost are always listed.
const MAX_LISTED_OBJECTS: usize = 20;

/// The number of characters of an error that a summary quotes.
const MAX_QUOTED_CHARS: usize = 400;

/// The failure of one object.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    cause: Cause,
    error: Option<RequestError>,
    /// Whether Vault cannot decrypt the object, so that its only readable copy is in a cache.
    pub(crate) is_key_lost: bool,
}

/// The error from the request that has failed.
#[derive(Clone, Debug, thiserror::Error)]
enum RequestError {
    #[error(transparent)]
    Api(ApiError),
    #[error("{0}")]
    Etcd(String),
}

/// The failures that need different remedies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Cause {
    /// Holds the object's key ID or, for KMS v1, its key's name and version.
    #[error("Vault cannot decrypt the object, and this node has never seen its key ({0})")]
    UnseenKey(String),
    #[error("the daemon did not report whether this node has ever seen the object's key")]
    NoKeyRecords,
    /// If admission rejects the update of a cached object, kube-apiserver tries again with the
    /// value in etcd. It then reports the same error as for an object that is not in its cache.
    #[error("either no cache has a copy, or admission rejects the update")]
    NotRecovered,
    #[error("the EncryptionConfiguration would store the object unencrypted")]
    Decryption,
    #[error(
        "the daemon encrypts with key version v{current}, which is older than the object's \
         v{stored}"
    )]
    OlderVersion { stored: u32, current: u32 },
    #[error("Vault did not confirm that it has the object's key")]
    KeyNotTested,
    #[error("no responding kube-apiserver has loaded this node's EncryptionConfiguration")]
    NoServer,
    #[error("kube-apiserver on {0} did not store the object with the current provider and key")]
    StillStale(String),
    #[error("the result of the update cannot be read from etcd")]
    Etcd,
    #[error("{}", explain(*.0).0)]
    Api(Reason),
    #[error("kube-apiserver does not serve the API version in which the object is stored")]
    NoApi,
}

/// The objects whose routine update admission has denied, by etcd key and revision. The passes of
/// a command share this record, so that none of them repeats a denied request.
#[derive(Debug, Default)]
pub(crate) struct Denials(RefCell<BTreeMap<(String, Revision), Failure>>);

/// Returns a line for the first few `failures` with each cause, and for each one with a lost key.
/// The keys of the map are etcd keys.
pub(crate) fn list_examples(failures: &BTreeMap<String, Failure>) -> Vec<String> {
    let groups = group_by_cause(failures).into_values();
    groups
        .flat_map(|group| group.into_iter().enumerate())
        .filter(|(index, (_, failure))| *index < MAX_LISTED_OBJECTS || failure.is_key_lost)
        .map(|(_, (key, failure))| format!("{key}: {failure}"))
        .collect()
}

/// Returns a line for each cause of the `failures`, with their number, one error and the remedy.
/// Omits the objects that [`find_unseen_key`] reports.
pub(crate) fn summarize(failures: &BTreeMap<String, Failure>) -> Vec<String> {
    let mut lines = Vec::new();
    for (cause, group) in group_by_cause(failures) {
        let Some((_, first)) = group.first() else { continue };
        let Some(remedy) = cause.remedy() else { continue };
        let objects = count(group.len() as u64, "object", "objects");
        let quotation = match &first.error {
            Some(error) => format!(" ({})", shorten(error.to_string(), MAX_QUOTED_CHARS)),
            None => String::new(),
        };
        lines.push(format!("For {objects}, {cause}{quotation}. {remedy}"));
    }
    lines
}

/// Summarizes the `failures` of the objects whose key this node has never seen, if there are any.
pub(super) fn find_unseen_key(
    failures: &BTreeMap<String, Failure>,
    current_key_id: &str,
) -> Option<UnseenKey> {
    let mut objects = 0;
    let mut keys = BTreeSet::new();
    for failure in failures.values() {
        if let Cause::UnseenKey(key) = &failure.cause {
            objects += 1;
            keys.insert(key);
        }
    }
    (objects > 0).then(|| UnseenKey {
        objects,
        needed_keys: keys.into_iter().take(MAX_EXAMPLES).cloned().collect(),
        current_key_id: current_key_id.to_owned(),
    })
}

fn group_by_cause(failures: &BTreeMap<String, Failure>) -> BTreeMap<&Cause, Vec<(&str, &Failure)>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (key, failure) in failures {
        groups.entry(&failure.cause).or_default().push((key.as_str(), failure));
    }
    groups
}

/// Returns the cause and the remedy of a failed update.
const fn explain(reason: Reason) -> (&'static str, &'static str) {
    match reason {
        Reason::NoResponse => (
            "kube-apiserver did not respond",
            "Check that it is running, and that this node can reach it.",
        ),
        Reason::Tls => (
            "the TLS connection to kube-apiserver failed",
            "Check the certificates in the kubeconfig.",
        ),
        Reason::Throttled => {
            ("kube-apiserver is overloaded", "Wait until it is less busy, or pass a low --rate.")
        }
        Reason::Unauthenticated => (
            "kube-apiserver rejected the client certificate",
            "Renew the certificate in the kubeconfig, or pass another one with --kubeconfig.",
        ),
        Reason::Unauthorized => (
            "the kubeconfig's user lacks permission",
            "Allow that user to patch the resource, or pass an admin kubeconfig with --kubeconfig.",
        ),
        Reason::AdmissionFailed => (
            "an admission webhook or policy is failing",
            "Repair that webhook or policy, or exempt the objects from it.",
        ),
        Reason::AdmissionDenied => (
            "an admission policy or webhook denied the update",
            "Make the objects comply, or exempt them from that policy or webhook.",
        ),
        Reason::NamespaceMissing => (
            "the namespace was deleted without its objects",
            "Create it again with `kubectl create namespace NAME`. Any workloads that were left in \
             it can then start again.",
        ),
        Reason::Other => (
            "kube-apiserver reported an error",
            "If the error concerns the object, correct it with kubectl. Otherwise, look for the \
             cause in the log of that kube-apiserver.",
        ),
    }
}

// === impl Failure ===

impl Failure {
    /// The failure for an `error` from the kube-apiserver on `node`.
    pub(super) fn of_request(node: &str, error: ApiError) -> Self {
        Self {
            cause: Cause::Api(error.reason),
            error: Some(RequestError::Api(error.context(&format!("kube-apiserver on {node}")))),
            is_key_lost: false,
        }
    }

    /// Whether an admission policy or webhook has denied the update.
    pub(super) fn is_denial(&self) -> bool {
        self.cause == Cause::Api(Reason::AdmissionDenied)
    }

    /// Whether the object was held back, because this node has never seen its key.
    pub(super) fn has_unseen_key(&self) -> bool {
        matches!(self.cause, Cause::UnseenKey(_))
    }

    /// Whether the object was held back, because this node is not known to have seen its key.
    pub(super) fn is_held_back(&self) -> bool {
        self.has_unseen_key() || self.cause == Cause::NoKeyRecords
    }

    /// Whether kube-apiserver has responded with a 4xx status.
    pub(super) fn is_client_error(&self) -> bool {
        let Some(RequestError::Api(error)) = &self.error else { return false };
        error.status.is_some_and(|status| status.is_client_error())
    }

    /// Records that Vault cannot decrypt the object.
    pub(super) fn mark_key_as_lost(&mut self) {
        self.is_key_lost = true;
        if matches!(&self.error, Some(RequestError::Api(error)) if error.may_be_decryption_failure())
        {
            self.cause = Cause::NotRecovered;
        }
    }
}

impl From<Cause> for Failure {
    fn from(cause: Cause) -> Self {
        Self { cause, error: None, is_key_lost: false }
    }
}

impl From<EtcdError> for Failure {
    fn from(error: EtcdError) -> Self {
        Self { error: Some(RequestError::Etcd(error.to_string())), ..Cause::Etcd.into() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_key_lost {
            f.write_str(
                "Vault cannot decrypt the object, and it was not recovered from a cache: ",
            )?;
        }
        match &self.error {
            Some(error) => error.fmt(f),
            None => self.cause.fmt(f),
        }
    }
}

// === impl Cause ===

impl Cause {
    /// Returns `None` if the remedy is part of the message of [`UnseenKey`].
    fn remedy(&self) -> Option<String> {
        let remedy = match self {
            Self::UnseenKey(_) => return None,
            Self::NoKeyRecords => "Make `vault-kms-proxy status` work, which needs a loopback \
                address in `admin.listen`. Alternatively, and only if this node's key is the one \
                to keep, pass --keep-current-key to `vault-kms-proxy reencrypt`."
                .to_owned(),
            Self::KeyNotTested => "To see why, run `vault-kms-proxy status`.".to_owned(),
            Self::NotRecovered => "Before you give up these objects, exempt them from all \
                admission policies and webhooks."
                .to_owned(),
            Self::Decryption => "If that is intended, run `vault-kms-proxy disable` for its \
                resource. Otherwise, run `vault-kms-proxy enable`."
                .to_owned(),
            Self::OlderVersion { stored, current } => format!(
                "Wait until `vault-kms-proxy status` shows v{stored}. To return to v{current} \
                 deliberately, run `vault-kms-proxy reencrypt --allow-older-version`."
            ),
            Self::NoServer => "If the file has changed, restore the one that kube-apiserver has \
                loaded, or pass a copy with --file."
                .to_owned(),
            Self::StillStale(_) => "Check that `vault-kms-proxy status` shows the same key on \
                every node, and that this kube-apiserver uses the etcd that was scanned."
                .to_owned(),
            Self::Etcd => "Check etcd with `etcdctl endpoint health --cluster`.".to_owned(),
            Self::Api(reason) => explain(*reason).1.to_owned(),
            Self::NoApi => "If it is a custom resource, set `served: true` for that version, and \
                check that its definition is established."
                .to_owned(),
        };
        Some(remedy)
    }
}

// === impl Denials ===

impl Denials {
    /// Returns the earlier denial of an object, unless the object has changed since then.
    pub(super) fn get(&self, entry: &Entry) -> Option<Failure> {
        self.0.borrow().get(&(entry.key_lossy(), entry.mod_revision)).cloned()
    }

    pub(super) fn insert(&self, entry: &Entry, failure: Failure) {
        self.0.borrow_mut().insert((entry.key_lossy(), entry.mod_revision), failure);
    }

    /// Whether the next denial is exempt from the limit of failures in a row.
    pub(super) fn tolerates_another(&self) -> bool {
        self.0.borrow().len() < MAX_TOLERATED_DENIALS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frequent_cause_hides_neither_another_cause_nor_a_lost_object() {
        let mut failures: BTreeMap<_, Failure> =
            (0..100).map(|n| (format!("a-{n}"), Cause::NoServer.into())).collect();
        failures.insert("lost".into(), Failure { is_key_lost: true, ..Cause::NoServer.into() });
        failures.insert("unserved".into(), Cause::NoApi.into());

        let examples = list_examples(&failures);
        let keys: Vec<_> = examples.iter().filter_map(|line| line.split(':').next()).collect();
        assert_eq!(keys[MAX_LISTED_OBJECTS..], ["lost", "unserved"]);
        let summary = summarize(&failures);
        let counts: Vec<_> = summary.iter().filter_map(|line| line.split(',').next()).collect();
        assert_eq!(counts, ["For 101 objects", "For 1 object"]);
    }
}
