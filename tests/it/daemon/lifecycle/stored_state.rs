//! The daemon opens each `state.json` in `tests/fixtures/state`, which an earlier build wrote.
//!
//! Vault is down in these tests, so everything that the daemon knows comes from the file. The
//! fixtures do not expire: a saved local key has an age instead of a timestamp.
//!
//! If a test fails, an upgrade or a downgrade would lose state. Do not change the fixture.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::proto::v2::DecryptRequest;
use lab::{Config, Context as _, Daemon, WAIT_TIMEOUT};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::problem_kinds;
use crate::{DAEMON, write_private};

/// An address at which nothing listens.
const DEAD_VAULT: &str = "https://127.0.0.1:1";

/// A copy of a fixture, in a state directory that the daemon accepts.
struct Fixture {
    original: PathBuf,
    copy: TempDir,
    config: Config,
}

/// An item in a fixture's `ciphertexts.json`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Sample {
    plaintext: String,
    kms_v1: String,
    kms_v2: String,
    key_id: String,
}

fn lost_version() -> lab::Result<Fixture> {
    let vault = Config::new().addresses(&[DEAD_VAULT]).token("none").with("transitPath", "kms");
    let in_namespace = vault.clone().with("namespace", "team-a");
    let keys = json!([
        { "name": "prod-1", "cluster": "new", "transitKey": "kubernetes", "epoch": "2" },
        { "name": "prod-0", "cluster": "old" },
    ]);
    let config = Config::clusters(&[("new", &in_namespace), ("old", &vault)]);
    Fixture::copy("lost-version", config.with("keyNames", keys))
}

fn suspected_loss() -> lab::Result<Fixture> {
    let vault = Config::new().addresses(&[DEAD_VAULT]).token("none").with("transitPath", "kms");
    let keys = json!(["prod-1", { "name": "prod-0", "epoch": "2" }, "prod-2"]);
    Fixture::copy("suspected-loss", vault.with("keyNames", keys))
}

fn fault_field() -> lab::Result<Fixture> {
    let vault = Config::new().addresses(&[DEAD_VAULT]).token("none").with("transitPath", "kms");
    Fixture::copy("fault-field", vault.keys(&["prod-1", "prod-0", "prod-2"]))
}

fn unstored_version() -> lab::Result<Fixture> {
    let vault = Config::new().addresses(&[DEAD_VAULT]).token("none").with("transitPath", "kms");
    Fixture::copy("unstored-version", vault.keys(&["prod-1"]))
}

#[tokio::test]
async fn saved_local_keys_decrypt_without_vault() -> lab::Result {
    let fixture = lost_version()?;
    let daemon = fixture.start_daemon().await?;
    // The versions are archived, old, active and lost, and the Transit key of prod-0 is deleted.
    for version in ["prod-1:v1", "prod-1:v2", "prod-1:v3", "prod-1:v4", "prod-0:v1"] {
        fixture.sample(version)?.expect_decrypted_by(&daemon).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_key_id_is_unchanged() -> lab::Result {
    let fixture = lost_version()?;
    let daemon = fixture.start_daemon().await?;
    let key_id = fixture.sample("prod-1:v3")?.key_id;
    let kms = daemon.kms().v2();
    assert_eq!(kms.wait_ok(WAIT_TIMEOUT).await?.key_id, key_id);
    assert_eq!(kms.encrypt(&[7; 32], "uid").await?.key_id, key_id);
    Ok(())
}

#[tokio::test]
async fn a_lost_version_and_a_lost_key_are_still_reported() -> lab::Result {
    let fixture = lost_version()?;
    let daemon = fixture.start_daemon().await?;
    daemon.wait_readyz("version v4 is lost", WAIT_TIMEOUT).await?;
    daemon.wait_readyz("kms/prod-0 was deleted or replaced", WAIT_TIMEOUT).await?;
    let kinds = problem_kinds(&daemon.metrics().await?);
    let losses = BTreeSet::from(["key_lost", "version_lost"].map(str::to_owned));
    assert!(kinds.is_superset(&losses), "{kinds:?}");
    Ok(())
}

#[tokio::test]
async fn a_suspected_loss_is_still_reported() -> lab::Result {
    let fixture = suspected_loss()?;
    let daemon = fixture.start_daemon().await?;
    lab::eventually("the suspected loss is reported", WAIT_TIMEOUT, || async {
        Ok(problem_kinds(&daemon.metrics().await?).contains("loss_suspected").then_some(()))
    })
    .await
}

#[tokio::test]
async fn the_saved_local_key_of_another_node_decrypts() -> lab::Result {
    let fixture = suspected_loss()?;
    let daemon = fixture.start_daemon().await?;
    fixture.sample("prod-1:v1")?.expect_decrypted_by(&daemon).await
}

#[tokio::test]
async fn a_local_key_of_an_earlier_epoch_decrypts_once_that_epoch_is_restored() -> lab::Result {
    let mut fixture = suspected_loss()?;
    fixture.config = fixture.config.keys(&["prod-1", "prod-0", "prod-2"]);
    let daemon = fixture.start_daemon().await?;
    fixture.sample("prod-0:v1")?.expect_decrypted_by(&daemon).await
}

#[tokio::test]
async fn losses_in_the_field_fault_are_migrated() -> lab::Result {
    let fixture = fault_field()?;
    let daemon = fixture.start_daemon().await?;
    daemon.wait_readyz("version v3 is lost", WAIT_TIMEOUT).await?;
    daemon.wait_readyz("kms/prod-0 was deleted or replaced", WAIT_TIMEOUT).await?;
    // The build that wrote the fixture logged this key ID.
    assert_eq!(daemon.kms().v2().status().await?.key_id, "prod-1:v2:12b3fd5f12d5748d");
    assert_eq!(daemon.stop().await?, 0);

    let written: Value = serde_json::from_slice(&fs::read(fixture.state_file())?)?;
    let losses = |index: usize| {
        let record = &written["keks"][index]["record"];
        (record["isReplaced"].as_bool(), record["lost"].as_array().map(Vec::len))
    };
    assert_eq!(losses(0), (Some(true), Some(0)), "prod-0 in {written:#}");
    assert_eq!(losses(1), (Some(false), Some(1)), "prod-1 in {written:#}");
    assert_eq!(losses(2), (Some(false), Some(0)), "prod-2 in {written:#}");
    Ok(())
}

#[tokio::test]
async fn a_migrated_lost_version_can_be_retired() -> lab::Result {
    let mut fixture = fault_field()?;
    let lost_key_ids = async |daemon: &Daemon| -> lab::Result<Vec<String>> {
        let (_, body) = daemon.admin_get("/configz").await?;
        Ok(serde_json::from_value(serde_json::from_str::<Value>(&body)?["lost"].take())?)
    };
    let daemon = fixture.start_daemon().await?;
    let lost = lost_key_ids(&daemon).await?;
    assert!(matches!(&lost[..], [key_id] if key_id.starts_with("prod-1:v3:")), "{lost:?}");
    assert_eq!(daemon.stop().await?, 0);

    fixture.config = fixture.config.with("retired", json!(lost));
    let daemon = fixture.start_daemon().await?;
    lab::eventually("the loss is no longer reported", WAIT_TIMEOUT, || async {
        Ok(lost_key_ids(&daemon).await?.is_empty().then_some(()))
    })
    .await
}

/// After a downgrade, the build that wrote the fixture must find everything that it had stored.
#[tokio::test]
async fn the_daemon_writes_back_every_field() -> lab::Result {
    for fixture in [lost_version()?, suspected_loss()?, unstored_version()?] {
        let daemon = fixture.start_daemon().await?;
        // Remove the copy, so that only a file that this daemon has written can pass.
        fs::remove_file(fixture.state_file())?;
        assert_eq!(daemon.stop().await?, 0);

        let mut original = fixture.read_state(&fixture.original.join("state.json"))?;
        let written = fixture.read_state(&fixture.state_file())?;
        assert_eq!(written["format"], 2);
        // The fixtures belong to no machine, so the daemon records the one that runs the test.
        original["machine"] = written.get("machine").context("`machine` is missing")?.clone();
        assert!(contains(&written, &original), "{written:#}\nlacks a part of\n{original:#}");
    }
    Ok(())
}

// === impl Fixture ===

impl Fixture {
    /// Copies the fixture `name`. `config` must have the keys with which the fixture was written.
    fn copy(name: &str, config: Config) -> lab::Result<Self> {
        let original =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/state").join(name);
        let copy = tempfile::tempdir()?;
        let state_dir = copy.path().join("state");
        fs::DirBuilder::new().mode(0o700).create(&state_dir)?;
        for entry in fs::read_dir(&original)? {
            let entry = entry?;
            write_private(&state_dir.join(entry.file_name()), &fs::read_to_string(entry.path())?)?;
        }

        let config = config
            .with("stateDir", json!(state_dir))
            .with("outage", json!({ "enabled": true, "stateKeyFile": state_dir.join("state-key") }))
            .with("admin", json!({ "listen": "127.0.0.1:0" }));
        Ok(Self { original, copy, config })
    }

    fn state_file(&self) -> PathBuf {
        self.copy.path().join("state/state.json")
    }

    /// Starts a daemon, and checks that it has accepted the state file.
    async fn start_daemon(&self) -> lab::Result<Daemon> {
        let daemon = Daemon::start(DAEMON, &self.config).await?;
        daemon.wait_for_log("The configuration is in effect", WAIT_TIMEOUT).await?;
        for set_aside in ["json.unused", "json.damaged"] {
            assert!(!self.state_file().with_extension(set_aside).exists(), "{}", daemon.log());
        }
        Ok(daemon)
    }

    /// Returns the ciphertexts of a key version, such as `prod-1:v1`.
    fn sample(&self, version: &str) -> lab::Result<Sample> {
        let json = fs::read(self.original.join("ciphertexts.json"))?;
        let samples: Vec<Sample> = serde_json::from_slice(&json)?;
        let prefix = format!("{version}:");
        samples.into_iter().find(|sample| sample.key_id.starts_with(&prefix)).context(version)
    }

    /// Parses a state file, and replaces each encrypted record with its content.
    fn read_state(&self, file: &Path) -> lab::Result<Value> {
        let state_key = fs::read(self.original.join("state-key"))?;
        let mut state: Value = serde_json::from_slice(&fs::read(file)?)?;
        for kek in state["keks"].as_array_mut().context("`keks` is missing")? {
            for key in kek["sealed_keys"].as_array_mut().context("`sealed_keys` is missing")? {
                let Some(sealed) = key["sealed"].as_str() else { continue };
                let mut record = decrypt_record(&state_key, sealed)?;
                // The age increases with every restart, so only its type can be compared.
                record["age"] = json!({ "isInteger": record["age"].is_u64() });
                key["sealed"] = record;
            }
        }
        Ok(state)
    }
}

// === impl Sample ===

impl Sample {
    async fn expect_decrypted_by(&self, daemon: &Daemon) -> lab::Result {
        let kms = daemon.kms();
        let plaintext = kms.v1().decrypt(self.kms_v1.as_bytes()).await.context(&self.key_id)?;
        assert_eq!(plaintext, self.plaintext.as_bytes());

        let request = DecryptRequest {
            ciphertext: self.kms_v2.clone().into_bytes(),
            key_id: self.key_id.clone(),
            ..DecryptRequest::default()
        };
        let plaintext = kms.v2().decrypt_request(request).await.context(&self.key_id)?;
        assert_eq!(plaintext, self.plaintext.as_bytes());
        Ok(())
    }
}

/// Decrypts a saved local key as the build that wrote the fixtures does. This shares no code with
/// the daemon, so that it does not follow a change of the format.
///
/// Returns the record, together with the associated data that decrypted it.
fn decrypt_record(state_key: &[u8], sealed: &str) -> lab::Result<Value> {
    const SALT_LEN: usize = 32;
    const LABEL: &[u8] = b"vault-kms-proxy/local-key/v1/message";
    /// The associated data of each Transit key in the fixtures.
    const ASSOCIATED_DATA: [&str; 5] = [
        r#"("prod-0", None, "kms", "prod-0", None)"#,
        r#"("prod-0", None, "kms", "prod-0", Some("2"))"#,
        r#"("prod-1", None, "kms", "prod-1", None)"#,
        r#"("prod-1", Some("team-a"), "kms", "kubernetes", Some("2"))"#,
        r#"("prod-2", None, "kms", "prod-2", None)"#,
    ];

    let bytes = BASE64_STANDARD.decode(sealed)?;
    let (salt, ciphertext) = bytes.split_at(SALT_LEN);
    let secret = Salt::new(HKDF_SHA256, salt).extract(state_key);
    let key = LessSafeKey::new(UnboundKey::from(secret.expand(&[LABEL], &AES_256_GCM).unwrap()));
    for associated_data in ASSOCIATED_DATA {
        let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
        let mut buffer = ciphertext.to_vec();
        if let Ok(json) = key.open_in_place(nonce, Aad::from(associated_data), &mut buffer) {
            let mut record: Value = serde_json::from_slice(json)?;
            record["associatedData"] = json!(associated_data);
            return Ok(record);
        }
    }
    lab::fail!("an earlier build cannot decrypt the record {sealed}")
}

/// Whether `written` has everything in `original`. Objects may have further fields, and the items
/// of an array may be in another order.
fn contains(written: &Value, original: &Value) -> bool {
    match (written, original) {
        (Value::Object(written), Value::Object(original)) => {
            original.iter().all(|(name, value)| {
                written.get(name).is_some_and(|written_value| contains(written_value, value))
            })
        }
        (Value::Array(written), Value::Array(original)) => {
            let is_written = |item| written.iter().any(|written_item| contains(written_item, item));
            written.len() == original.len() && original.iter().all(is_written)
        }
        _ => written == original,
    }
}
