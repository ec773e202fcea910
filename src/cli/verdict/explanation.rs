//! The sentences for each kind of problem.

use crate::health::component::Component;
use crate::health::diagnosis::{Diagnosis, DriftKind, ProblemKind};

const FOLLOW_LOST_KEY: &str = "Follow docs/incidents/lost-key.md now.";

const FIND_ORIGINAL_VAULT: &str = "Point `addr` and DNS at the original Vault, and reload the \
    daemon. If that Vault is gone, or is the one that responds, follow docs/incidents/lost-key.md \
    now.";

/// The effect of a key or a version that Vault no longer has.
const ONLY_IN_MEMORY: &str = "The affected Secrets may be readable only from the memory of \
    kube-apiserver or the daemon. Do not restart kube-apiserver. Do not restart the daemon. Do not \
    reboot a control plane node.";

/// Returns what has happened, and the next step.
pub(super) fn cause_and_next_step(diagnosis: &Diagnosis) -> (String, &'static str) {
    let component = &diagnosis.component;
    match diagnosis.kind {
        ProblemKind::DaemonUnreachable => (
            "The daemon cannot be reached.".to_owned(),
            "See `systemctl status vault-kms-proxy` and `journalctl -u vault-kms-proxy`. If the \
             daemon uses a different admin address, pass --running URL.",
        ),
        ProblemKind::KeyLost => {
            (format!("The {component} was deleted or replaced in Vault."), FOLLOW_LOST_KEY)
        }
        ProblemKind::MountMoved => (
            format!("The {component} is missing, because its mount was moved or disabled."),
            "Find the mount with `vault secrets list`, and move it back. If the namespace is not \
             found, a parent namespace may be sealed: unseal it. If the mount is gone, follow \
             docs/incidents/lost-key.md.",
        ),
        ProblemKind::OtherVault => (
            format!("A different Vault is responding, which lacks the original {component}."),
            FIND_ORIGINAL_VAULT,
        ),
        ProblemKind::VersionLost => (
            format!("Vault has lost a version of the {component}."),
            "Run `vault-kms-proxy reencrypt` now to save those Secrets.",
        ),
        ProblemKind::VersionArchived => (
            format!("kube-apiserver needs an archived or trimmed version of the {component}."),
            "Lower the key's min_decryption_version in Vault if you can, and run \
             `vault-kms-proxy reencrypt` now.",
        ),
        ProblemKind::VaultReplaced => (
            format!(
                "A different or uninitialized Vault is responding, which may lack the {component}."
            ),
            FIND_ORIGINAL_VAULT,
        ),
        ProblemKind::LocalKeyKept => (
            format!(
                "The daemon keeps an expired local key, because Vault may lack the {component}."
            ),
            "Restore this node's access to Vault's active node, so that the daemon can check the \
             key.",
        ),
        ProblemKind::LossSuspected => (
            format!("Vault may have lost the {component}, or one of its versions."),
            "Fix any other error in the details, and check again in ten seconds.",
        ),
        ProblemKind::KeyMismatch => (
            format!("The {component} is not the one that `knownKeys` names."),
            "Do not change the entry to match Vault. Follow \"The key is not the one that knownKeys \
             names\" in docs/incidents/lost-key.md.",
        ),
        ProblemKind::KeyUnidentified => (
            format!(
                "This node has never used the {component}, and cannot tell which Vault cluster has \
                 the right one."
            ),
            "Follow \"Another Vault cluster responds\" in docs/incidents/lost-key.md.",
        ),
        ProblemKind::KeyNotConfigured => (
            format!("This node has used the {component}, which is no longer in keyNames."),
            "Add the key to the end of keyNames, and reload the daemon.",
        ),
        ProblemKind::VaultCopy => (
            format!("`addr` leads to the original and to a {component}."),
            "Remove the copy from `addr` or DNS before you rotate a key.",
        ),
        ProblemKind::UnusableFile => (
            "A file that the configuration names cannot be loaded.".to_owned(),
            "Repair the file that the details name.",
        ),
        ProblemKind::VaultSealed => (format!("{component} is sealed."), "Unseal Vault."),
        ProblemKind::VaultUnreachable => (
            format!("{component} does not respond."),
            "Check that Vault is running, and that this node can reach it.",
        ),
        ProblemKind::NoActiveNode => (
            format!("The active node of {component} does not respond."),
            "Check that Vault has a quorum, and that requests can reach its active node.",
        ),
        ProblemKind::OnlyStandbys => (
            format!("The active node of {component} does not respond, so a login may fail."),
            "Do not restart the daemon. Do not reboot this node. Check that Vault has a quorum, \
             and that requests can reach its active node.",
        ),
        ProblemKind::TlsFails => (
            format!("TLS connections to {component} fail."),
            "Correct Vault's certificate or the daemon's TLS settings, as the details describe.",
        ),
        ProblemKind::RateLimited => (
            format!("A rate limit rejects the requests to {component}."),
            "Raise the limit in Vault, or in the proxy in front of it.",
        ),
        ProblemKind::SecretIdUsedUp => (
            format!("The secret ID for {component} is now used up."),
            "Allow unlimited uses on the role, and issue a new secret ID.",
        ),
        ProblemKind::LoginFails => (
            format!("The login to {component} fails."),
            "Follow \"Repair the login\" in docs/incidents/troubleshooting.md.",
        ),
        ProblemKind::VaultSlow => (
            format!("{component} responds, but is too slow for calls from kube-apiserver."),
            "Check Vault's load, storage and audit devices, and the network to it. The details \
             have the measured times.",
        ),
        ProblemKind::VaultUnavailable => (
            format!("The latest requests to {component} have failed."),
            "Check Vault, and any proxy in front of it, for the errors in the details.",
        ),
        ProblemKind::KeyNotFound => (
            format!("Vault has no {component}."),
            "Check keyNames and transitPath. If the key was deleted, follow \
             docs/incidents/lost-key.md.",
        ),
        ProblemKind::PolicyDenied | ProblemKind::ReadDenied => (
            format!("A Vault policy denies a request for the {component}."),
            "Follow \"Correct the policy\" in docs/incidents/troubleshooting.md.",
        ),
        ProblemKind::KeyUnusable => (
            format!("The {component} cannot encrypt."),
            "Fix the error that the details give for this key.",
        ),
        ProblemKind::Starting if *component == Component::Configuration => (
            "The daemon is still starting.".to_owned(),
            "Check again in ten seconds. If nothing has changed, check the disks that hold \
             `stateDir` and the files in the configuration.",
        ),
        ProblemKind::Starting => (
            "The daemon is waiting for Vault to respond.".to_owned(),
            "Check again in ten seconds.",
        ),
        ProblemKind::SocketMissing => (
            "The daemon's socket was deleted or replaced.".to_owned(),
            "If another KMS plugin uses the socket's path, first stop it, and wait until it has \
             exited. Restart the daemon with `systemctl restart vault-kms-proxy.socket`.",
        ),
        ProblemKind::CallsFail => (
            "At least half of the recent calls to the daemon have failed.".to_owned(),
            "Fix the last error, which the details show.",
        ),
        ProblemKind::Undecryptable => (
            "In the last hour, kube-apiserver has needed a key that the daemon did not have."
                .to_owned(),
            "To find the affected objects, run `vault-kms-proxy scan --verify`.",
        ),
        ProblemKind::Drift(kind) => {
            let (cause, _, next_step) = drift(kind);
            (cause.to_owned(), next_step)
        }
        ProblemKind::SocketUnused => (
            "kube-apiserver is not calling the daemon.".to_owned(),
            "To see whether encryption is enabled, run `vault-kms-proxy scan`.",
        ),
        ProblemKind::DnsFails => (
            "No host name in `addr` can be resolved, so a restarted daemon could not reach Vault."
                .to_owned(),
            "Do not restart the daemon. Do not reboot this node. Repair DNS.",
        ),
        ProblemKind::VersionNotStored => (
            format!("Vault has not stored the newest version of the {component}."),
            "Do not restart or seal Vault's active node. Repeat the rotation, and then back up \
             Vault.",
        ),
        ProblemKind::CredentialAtRisk => (
            format!("The next login to {component} may fail."),
            "Repair or replace the credential before the daemon restarts or its token expires.",
        ),
        ProblemKind::RenewalFails => (
            format!("The token for {component} could not be renewed, verified or replaced."),
            "Fix the error in the details before the token expires.",
        ),
        ProblemKind::CertificateRejected | ProblemKind::CertificateAtRisk => (
            "A TLS certificate expires soon, or a changed one does not work.".to_owned(),
            "Replace the certificate that the details name before you restart the daemon.",
        ),
        ProblemKind::SeveralClusters => (
            format!(
                "The {component} belong to several Vault clusters. Only one of them receives calls."
            ),
            "Unless the keys are replicated between those clusters, follow \"Another Vault cluster \
             responds\" in docs/incidents/lost-key.md before you change anything.",
        ),
        ProblemKind::EndpointDown => (
            format!("The Vault {component} cannot be used."),
            "Read the details before you repair that Vault node or remove its address from `addr` \
             or DNS.",
        ),
        ProblemKind::ReloadRejected => (
            "The daemon rejects the changed configuration, and keeps the previous one.".to_owned(),
            "Reload the daemon with a corrected file. Until then, a restart would load the rejected \
             one.",
        ),
        ProblemKind::KeyNotOnAllNodes => (
            format!(
                "The file moves the {component} to the front, but another control plane node may \
                 be unable to decrypt with it."
            ),
            "Follow the advice for the other nodes above, and then reload the daemon. Do not \
             restart the daemon until then, because a restart would apply the file.",
        ),
        ProblemKind::ReloadTooEarly => (
            "The changed configuration removes a key that may have been needed in the last ten \
             minutes."
                .to_owned(),
            "If no object needs the key, reload the daemon after the time that the details give. \
             Do not restart the daemon instead.",
        ),
        ProblemKind::RestartRequired => (
            "A reload cannot apply the changed settings.".to_owned(),
            "Restart the daemon with `systemctl restart vault-kms-proxy`.",
        ),
        ProblemKind::NotProtected => (
            format!("The {component} has no outage protection, so it depends on Vault."),
            "Check that Vault is available, and that the policy allows `hmac` for this key.",
        ),
        ProblemKind::ProtectionNotSaved => (
            "The keys for outage protection are not saved, so a restart during a Vault outage \
             could end the protection."
                .to_owned(),
            "Repair the state key or `stateDir`, as the details describe.",
        ),
        ProblemKind::StateDirUnusable => (
            "The daemon cannot use `stateDir`.".to_owned(),
            "Repair the directory, as the details describe.",
        ),
        ProblemKind::StateDamaged => (
            "A file in `stateDir` was damaged, so this node may have forgotten a problem."
                .to_owned(),
            "Run the command that the details name.",
        ),
        ProblemKind::PendingVersionLost => (
            format!("Vault has lost a version of the {component} that was not active yet."),
            "Run `vault-kms-proxy scan --verify`. If it succeeds, retire that version, as the \
             details describe.",
        ),
        ProblemKind::ReencryptionIncomplete => (
            "The last re-encryption did not finish, so some objects may be unencrypted or use an \
             old key."
                .to_owned(),
            "To see why, run `vault-kms-proxy reencrypt`.",
        ),
        ProblemKind::EtcdFull => (
            format!("Re-encryption stopped because the {component} has too little room."),
            "Make room as the details describe, and run `vault-kms-proxy reencrypt`.",
        ),
        ProblemKind::EtcdQuotaUnknown => (
            format!("Re-encryption stopped because the quota of the {component} is unknown."),
            "Start that member if it is down, or pass the smallest quota of all members to \
             `vault-kms-proxy reencrypt` with --etcd-quota.",
        ),
        ProblemKind::EtcdSizeUnknown => (
            format!("Re-encryption stopped because the size of the {component} cannot be read."),
            "Allow access to etcd's Status method, and run `vault-kms-proxy reencrypt`.",
        ),
        ProblemKind::EtcdNotCompacted => (
            "Re-encryption stopped because etcd was not compacted in time.".to_owned(),
            "Check kube-apiserver's --etcd-compaction-interval, and run `vault-kms-proxy \
             reencrypt`.",
        ),
        ProblemKind::Reloading => (
            "The daemon is reloading its configuration.".to_owned(),
            "To see the result, run `vault-kms-proxy status --wait`.",
        ),
        ProblemKind::Other => (
            format!("There is a problem with \"{component}\"."),
            "Follow the advice in the details.",
        ),
    }
}

/// Returns the effect on Secrets if it follows from the kind alone. Otherwise, it depends on which
/// keys still work.
pub(super) const fn inherent_effect(kind: ProblemKind) -> Option<&'static str> {
    Some(match kind {
        _ if kind.is_loss() => ONLY_IN_MEMORY,
        ProblemKind::Undecryptable => {
            "Some Secrets may be readable only from kube-apiserver's cache. Do not restart \
             kube-apiserver."
        }
        ProblemKind::KeyNotConfigured => {
            "The daemon cannot decrypt Secrets that still use it. Do not restart kube-apiserver."
        }
        ProblemKind::CallsFail => "Requests for Secrets can fail on this node.",
        ProblemKind::SocketUnused => "It may be storing new Secrets unencrypted.",
        ProblemKind::Drift(kind) => drift(kind).1,
        _ => return None,
    })
}

/// Returns the whole verdict for the most urgent of these `kinds` of drift, if there are any.
pub(in crate::cli) fn of_drift(kinds: impl Iterator<Item = DriftKind>) -> Option<String> {
    let (cause, effect, next_step) = drift(kinds.min()?);
    Some(format!("{cause} {effect} {next_step}"))
}

/// Returns the cause, the effect and the next step. Most repairs depend on the nodes and resources,
/// which only the drift's own message names.
const fn drift(kind: DriftKind) -> (&'static str, &'static str, &'static str) {
    match kind {
        DriftKind::ManifestLostFlags => (
            "A kube-apiserver has lost the encryption flags.",
            "It cannot read encrypted Secrets, and stores new ones unencrypted.",
            "Restore the flags now, as the details describe.",
        ),
        DriftKind::KubeadmLostFlags => (
            "kubeadm's ConfigMap lacks the encryption flags.",
            "The next `kubeadm upgrade` or `kubeadm join` would start a kube-apiserver that cannot \
             read Secrets.",
            "Run `vault-kms-proxy enable --apply` on any control plane node.",
        ),
        DriftKind::FilesDiffer => (
            "The control plane nodes have different EncryptionConfigurations.",
            "They may be unable to read each other's Secrets.",
            "Finish the rollout on every control plane node, as the details describe.",
        ),
        DriftKind::HalfEnabled => (
            "`enable` has not finished.",
            "Secrets stay usable meanwhile, but some objects may be unencrypted.",
            "Unless it is still running, finish it with the command in the details.",
        ),
        DriftKind::HalfDisabled => (
            "`disable` has not finished.",
            "New objects may be stored unencrypted, and older ones may still need the daemon.",
            "Finish or undo it with a command in the details.",
        ),
        DriftKind::UnreadableObjects => (
            "The EncryptionConfiguration lacks a provider that some objects need.",
            "kube-apiserver cannot read those objects.",
            "Repair it now, as the details describe.",
        ),
        DriftKind::UnknownResource => (
            "The EncryptionConfiguration lists a resource that does not exist.",
            "The resource that you meant may be unencrypted.",
            "Remove the name, and encrypt that resource as the details describe.",
        ),
        DriftKind::NeverScanned => (
            "No scan of etcd has completed on this node.",
            "Unencrypted Secrets would go unnoticed.",
            "To see why, run `vault-kms-proxy reencrypt`.",
        ),
    }
}
