//! Tries what a verdict claims about Encrypt, Decrypt, a restart or a reboot.

use std::collections::BTreeSet;

use lab::{Daemon, fail};

use super::node::{DEK, Node, Start};

/// Something that a test can try.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trial {
    /// The calls that kube-apiserver makes when it starts.
    Encrypt,
    /// Decrypts the DEK of every stored Secret.
    Decrypt,
    /// Whether Status returns a key ID, without which kube-apiserver stops writing.
    KeyId,
    /// [`Self::Encrypt`] with a new daemon.
    After(Start),
}

/// Trials, each with whether it must succeed.
type Claim = &'static [(Trial, bool)];

const WORKS: Claim = &[(Trial::Encrypt, true), (Trial::Decrypt, true)];
const CANNOT_START: Claim = &[(Trial::Encrypt, false)];
const FAILS_AFTER_REBOOT: Claim = &[(Trial::After(Start::Reboot), false)];

const CLAIMS: &[(&str, Claim)] = &[
    ("All keys work", &[(Trial::After(Start::Reboot), true)]),
    ("can encrypt and decrypt Secrets", WORKS),
    ("can still encrypt and decrypt Secrets", WORKS),
    ("keeps encrypting and decrypting Secrets", WORKS),
    ("can encrypt Secrets", &[(Trial::Encrypt, true)]),
    ("its keys still work", WORKS),
    ("unless the node reboots", &[(Trial::After(Start::Restart), true)]),
    ("unless the node reboots", FAILS_AFTER_REBOOT),
    ("even if the node reboots", &[(Trial::After(Start::Reboot), true)]),
    ("unless the daemon restarts", &[(Trial::After(Start::Restart), false)]),
    ("cannot start", CANNOT_START),
    ("New connections cannot reach the daemon", CANNOT_START),
    ("Writes of Secrets stop", &[(Trial::KeyId, false)]),
    ("cannot decrypt Secrets", &[(Trial::Decrypt, false)]),
    ("Secrets remain usable", &[(Trial::Decrypt, true)]),
    ("a login may fail", FAILS_AFTER_REBOOT),
    ("A daemon that starts with this configuration could not", FAILS_AFTER_REBOOT),
    ("Vault encrypts and decrypts a test value", &[(Trial::After(Start::NewNode), true)]),
    ("Restart the daemon", &[(Trial::After(Start::Restart), true)]),
];

/// Limits a claim to the Secrets that a local key has encrypted.
const OLDER_OBJECT: &str = "However, it has needed Vault to decrypt an older object";

/// A sentence with one of these words must be in [`CLAIMS`] or in [`NO_CLAIMS`].
const TOPICS: [&str; 3] = ["crypt", "start", "reboot"];

/// Parts of the sentences that give advice or describe a possibility.
const NO_CLAIMS: &[&str] = &[
    "Do not ",
    " may ",
    " could ",
    "`vault-kms-proxy ",
    "before the daemon restarts",
    "It needs a restart",
    "a restart would load the rejected one",
    OLDER_OBJECT,
];

/// Fails if one of the `verdicts` makes a claim that is false, or that this module cannot try.
pub(super) async fn assert_true<V>(node: &Node<V>, verdicts: &[String]) -> lab::Result {
    let mut trials = BTreeSet::new();
    for verdict in verdicts {
        trials.extend(trials_of(verdict)?);
    }
    for (trial, must_succeed) in trials {
        let result = run(node, trial).await?;
        if result.is_ok() != must_succeed {
            fail!("{trial:?} gave {result:?}, which contradicts one of {verdicts:#?}");
        }
    }
    Ok(())
}

fn trials_of(verdict: &str) -> lab::Result<Vec<(Trial, bool)>> {
    let mut trials = Vec::new();
    for sentence in verdict.split(". ") {
        let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| sentence.contains(phrase));
        if sentence.contains("do not ") || (sentence.starts_with("Do not") && has_any(&[" or "])) {
            fail!("each prohibition must be its own sentence: {sentence}");
        }
        let claims: Vec<_> =
            CLAIMS.iter().filter(|(phrase, _)| sentence.contains(phrase)).collect();
        if claims.is_empty() && has_any(&TOPICS) && !has_any(NO_CLAIMS) {
            fail!("there is no trial for this claim: {sentence}");
        }
        trials.extend(claims.iter().flat_map(|(_, claim)| *claim));
    }
    if verdict.contains(OLDER_OBJECT) {
        trials.retain(|(trial, _)| *trial != Trial::Decrypt);
    }
    Ok(trials)
}

/// Returns the result of the trial. The outer error means that it could not be made.
async fn run<V>(node: &Node<V>, trial: Trial) -> lab::Result<lab::Result> {
    Ok(match trial {
        Trial::Encrypt => encrypt(&node.daemon).await,
        Trial::Decrypt => node.decrypt_secrets().await,
        Trial::KeyId => node.daemon.kms().v2().status().await.map(drop).map_err(Into::into),
        Trial::After(start) => {
            let (daemon, _files) = node.start_copy(start).await?;
            encrypt(&daemon).await
        }
    })
}

async fn encrypt(daemon: &Daemon) -> lab::Result {
    let kms = daemon.kms().with_apiserver_deadline().v2();
    let encrypted = kms.encrypt(&DEK, "uid").await?;
    assert_eq!(kms.decrypt(&encrypted, "uid").await?, DEK);
    match kms.status().await?.healthz.as_str() {
        "ok" => Ok(()),
        problem => fail!("Status reports: {problem}"),
    }
}
