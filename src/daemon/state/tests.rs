//! Tests for reading, locking and writing the state file.

use std::os::unix::fs::{PermissionsExt, chown};

use super::*;
use crate::clock::UnixSeconds;
use crate::daemon::shared::SharedState;
use crate::daemon::tests::{Node, Setup, wait_for_loss_detection};
use crate::keyring::Keyring;
use crate::server::NotServing;

/// The state file entry of a KEK named `kube`.
const KEK_ENTRY: &str = r#"{"name":"kube","epoch":null,"record":{"versions":{"1":1767225600},"active":1,
        "lastSuccess":1767225700}}"#;

/// Creates a directory with a state file whose `machine` field is the JSON value `machine`.
fn directory_with_state(machine: &str) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let text = format!(r#"{{"format":2,"machine":{machine},"keks":[{KEK_ENTRY}]}}"#);
    std::fs::write(directory.path().join(STATE_FILE), text).unwrap();
    std::fs::set_permissions(directory.path().join(STATE_FILE), PermissionsExt::from_mode(0o600))
        .unwrap();
    directory
}

fn kek_names(stored: &StoredState) -> Vec<&str> {
    stored.keks.iter().map(|entry| entry.name.as_str()).collect()
}

#[test]
fn state_survives_a_write_and_a_read() {
    let directory = directory_with_state("null");
    let stored = StoredState::read(directory.path(), None).unwrap();
    assert_eq!(stored.keks[0].record.versions[&1], UnixSeconds(1_767_225_600));
    stored.write(directory.path()).unwrap();
    assert_eq!(StoredState::read(directory.path(), None).unwrap(), stored);
    let mode = std::fs::metadata(directory.path().join(STATE_FILE)).unwrap().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn a_file_from_another_machine_is_renamed() {
    let here = Some("here".to_owned());
    for (written, machine, is_used) in [
        ("\"here\"", here.clone(), true),
        ("\"there\"", here.clone(), false),
        ("null", here, true),
        ("\"there\"", None, true), // a container without /etc/machine-id
    ] {
        let directory = directory_with_state(written);
        let stored = StoredState::read(directory.path(), machine).unwrap();
        assert_eq!(kek_names(&stored) == ["kube"], is_used, "{written}");
        assert_eq!(directory.path().join("state.json.unused").exists(), !is_used);
        assert!(!directory.path().join(DAMAGED_FILE).exists(), "it would be reported");
    }
}

#[test]
fn a_file_without_a_machine_belongs_to_the_next_machine_that_writes_it() {
    let directory = directory_with_state("null");
    let read_on = |machine: &str| StoredState::read(directory.path(), Some(machine.to_owned()));
    read_on("here").unwrap().write(directory.path()).unwrap();
    assert_eq!(kek_names(&read_on("here").unwrap()), ["kube"]);
    assert!(kek_names(&read_on("there").unwrap()).is_empty());
}

/// systemd mounts a temporary machine ID from tmpfs if it cannot write to `/etc`.
#[test]
fn a_machine_id_that_changes_on_every_boot_is_ignored() {
    for (directory, id, is_used) in [
        ("/var/tmp", "3d1219c7c4c5404aaa1f6d2a48adfda4\n", true),
        ("/var/tmp", "uninitialized\n", false),
        ("/var/tmp", "\n", false),
        ("/dev/shm", "3d1219c7c4c5404aaa1f6d2a48adfda4\n", false),
    ] {
        let file = tempfile::NamedTempFile::new_in(directory).unwrap();
        std::fs::write(&file, id).unwrap();
        assert_eq!(
            machine_hash(file.path().to_str().unwrap()).is_some(),
            is_used,
            "{directory} {id}"
        );
    }
}

// Never change this value: after an upgrade, the daemon would ignore the state file as that of
// another machine. It was computed independently, with Python's hashlib.
#[test]
fn the_machine_hash_is_frozen() {
    // `/tmp` may be on tmpfs.
    let file = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
    std::fs::write(&file, "0123456789abcdef0123456789abcdef\n").unwrap();
    assert_eq!(machine_hash(file.path().to_str().unwrap()).unwrap(), "544394bf6a1da479");
}

#[test]
fn a_file_that_cannot_be_renamed_makes_the_directory_unusable() {
    let directory = directory_with_state("\"there\"");
    // A directory at the destination makes the rename fail.
    std::fs::create_dir(directory.path().join("state.json.unused")).unwrap();
    let error =
        StoredState::read(directory.path(), Some("here".to_owned())).unwrap_err().to_string();
    assert!(error.contains("another machine wrote it"), "{error}");
    assert!(directory.path().join(STATE_FILE).exists());
}

#[test]
fn files_that_others_can_write_are_not_read() {
    let directory = directory_with_state("null");
    let path = directory.path().join(STATE_FILE);
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o666)).unwrap();
    assert!(kek_names(&StoredState::read(directory.path(), None).unwrap()).is_empty());
    // A named pipe must not block startup.
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &path,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::from_raw_mode(0o600),
        0,
    )
    .unwrap();
    assert!(kek_names(&StoredState::read(directory.path(), None).unwrap()).is_empty());
}

/// Sets the permissions of `directory` to `mode`, and returns whether the directory is then
/// rejected as writable by others.
fn is_rejected(directory: &Path, mode: u32) -> bool {
    std::fs::set_permissions(directory, PermissionsExt::from_mode(mode)).unwrap();
    lock_and_read(directory).is_err_and(|error| error.to_string() == "another user can write to it")
}

#[test]
fn a_directory_that_others_can_write_is_not_used() {
    let directory = tempfile::tempdir().unwrap();
    assert!(is_rejected(directory.path(), 0o777) && is_rejected(directory.path(), 0o1777));
    assert!(!is_rejected(directory.path(), 0o775), "the daemon's own group");
}

#[test]
#[ignore = "needs root"]
fn a_directory_owned_by_another_user_or_group_is_not_used() {
    let directory = tempfile::tempdir().unwrap();
    chown(directory.path(), None, Some(65_534)).unwrap();
    assert!(is_rejected(directory.path(), 0o775), "another group");
    assert!(!is_rejected(directory.path(), 0o755), "another group that cannot write");
    chown(directory.path(), Some(65_534), None).unwrap();
    assert!(is_rejected(directory.path(), 0o700), "another user");
}

#[test]
fn only_one_process_can_use_the_directory() {
    let directory = tempfile::tempdir().unwrap();
    let lock_file = lock_and_read(directory.path()).unwrap();
    let error = lock_and_read(directory.path()).unwrap_err().to_string();
    assert!(error.contains("another process is using it"), "{error}");
    drop(lock_file);
    lock_and_read(directory.path()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_file_that_becomes_usable_later_keeps_its_contents() {
    let directory = directory_with_state("null");
    // Hold the lock, as another daemon would.
    let lock_file = lock_and_read(directory.path()).unwrap();
    let is_configured = true;
    let state = Arc::new(StateFile::open(directory.path().to_owned(), is_configured).await);
    assert_eq!(state.finding().unwrap().level, Level::Warning);
    drop(lock_file);
    let writes = write_changes(Arc::clone(&state), Arc::new(SharedState::default()));
    let _ = tokio::time::timeout(10 * POLL_INTERVAL, writes).await;
    assert_eq!(state.finding(), None);
    assert_eq!(kek_names(&StoredState::read(directory.path(), None).unwrap()), ["kube"]);
}

#[test]
fn a_file_that_the_group_can_write_is_not_read() {
    let directory = directory_with_state("null");
    let path = directory.path().join(STATE_FILE);
    for (mode, is_read) in [(0o644, true), (0o664, false)] {
        std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
        assert_eq!(read_file(&path, None).is_ok(), is_read, "{mode:o}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_file_owned_by_another_user_is_not_read() {
    let directory = directory_with_state("null");
    let path = directory.path().join(STATE_FILE);
    chown(&path, Some(65_534), None).unwrap();
    read_file(&path, None).unwrap_err();
}

#[test]
fn a_symlink_is_not_read() {
    let directory = directory_with_state("null");
    let link = directory.path().join("link");
    std::os::unix::fs::symlink(STATE_FILE, &link).unwrap();
    read_file(&link, None).unwrap_err();
}

#[test]
fn only_the_current_format_is_read() {
    let directory = tempfile::tempdir().unwrap();
    for (format, is_read) in [(1, false), (2, true), (3, false)] {
        StoredState { format, ..StoredState::new(None) }.write(directory.path()).unwrap();
        assert_eq!(read_file(&directory.path().join(STATE_FILE), None).is_ok(), is_read);
    }
}

#[test]
fn the_size_of_the_file_is_limited() {
    let directory = directory_with_state("null");
    let path = directory.path().join(STATE_FILE);
    let json = std::fs::read_to_string(&path).unwrap();
    for (size, is_read) in [(8 << 20, true), ((8 << 20) + 1, false)] {
        std::fs::write(&path, " ".repeat(size - json.len()) + &json).unwrap();
        assert_eq!(read_file(&path, None).is_ok(), is_read, "{size}");
    }
}

#[tokio::test(start_paused = true)]
async fn startup_waits_for_the_previous_process_to_release_the_lock() {
    let directory = directory_with_state("null");
    let (lock_file, _) = lock_and_read(directory.path()).unwrap();
    let opening = tokio::spawn(StateFile::open(directory.path().to_owned(), true));
    tokio::time::sleep(LOCK_TIMEOUT / 2).await;
    lock_file.unlock().unwrap();
    assert_eq!(kek_names(&opening.await.unwrap().contents.lock()), ["kube"]);
}

#[tokio::test(start_paused = true)]
async fn an_unusable_directory_does_not_delay_startup() {
    let started = Instant::now();
    StateFile::open("/dev/null/state".into(), true).await;
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn an_unusable_directory_is_a_problem_only_if_it_was_configured() {
    for (is_configured, level) in [(true, Level::Warning), (false, Level::Ok)] {
        let state = StateFile::open("/dev/null/state".into(), is_configured).await;
        assert_eq!(state.finding().unwrap().level, level);
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_without_the_lock_does_not_write_at_shutdown() {
    let directory = directory_with_state("null");
    let _lock_file = lock_and_read(directory.path()).unwrap();
    let state = StateFile::open(directory.path().to_owned(), true).await;
    state.save_final(&SharedState::default());
    assert_eq!(kek_names(&StoredState::read(directory.path(), None).unwrap()), ["kube"]);
}

#[tokio::test]
async fn an_unchanged_state_is_not_written_again() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(STATE_FILE);
    let state = StateFile::open(directory.path().to_owned(), true).await;
    let written = state.save(&SharedState::default(), None).unwrap();
    std::fs::remove_file(&path).unwrap();
    state.save(&SharedState::default(), written).unwrap();
    assert!(!path.exists());
}

#[tokio::test]
async fn a_write_fails_if_the_file_cannot_be_read_back() {
    let directory = tempfile::tempdir().unwrap();
    let state = StateFile::open(directory.path().to_owned(), true).await;
    state.contents.lock().format += 1;
    state.save(&SharedState::default(), None).unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn the_last_success_is_updated_only_if_it_is_old_or_in_the_future() {
    let node = Node::start().await;
    let latest = node.kek("new").to_stored().record.last_success.unwrap();
    let mut stored = StoredState::new(None);
    stored.update(&*node.shared, SUCCESS_INTERVAL_SECONDS);
    for (age, is_updated) in [(-1, true), (29, false), (30, true)] {
        stored.keks[0].record.last_success = Some(UnixSeconds(latest.0 - age));
        stored.update(&*node.shared, SUCCESS_INTERVAL_SECONDS);
        assert_eq!(stored.keks[0].record.last_success == Some(latest), is_updated, "{age}");
        assert_eq!(kek_names(&stored), ["new", "old"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_kek_without_a_history_is_not_recorded() {
    let node = Node::start_with(|setup| setup.vault.disconnect("b")).await;
    let mut stored = StoredState::new(None);
    stored.update(&*node.shared, SUCCESS_INTERVAL_SECONDS);
    assert_eq!(kek_names(&stored), ["new"]);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_read_late_still_reveals_a_replaced_key() {
    let mut from_file = StoredState::new(None);
    from_file.update(&*Node::start().await.shared, 0);
    let node = Node::start_with(|setup| setup.vault.recreate("new")).await;
    let mut stored = StoredState::new(None);
    stored.update(&*node.shared, 0);
    merge_file_contents(&mut stored, &*node.shared, from_file);
    wait_for_loss_detection().await;
    assert!(node.kek("new").is_replaced());
    assert_eq!(kek_names(&stored), ["new", "old"]);
}

#[tokio::test(start_paused = true)]
async fn local_keys_on_tmpfs_are_not_reported_to_survive_a_reboot() {
    for (parent, survives) in [("/var/tmp", true), ("/dev/shm", false)] {
        let node = Node::start_with(Setup::enable_outage_protection).await;
        let directory = tempfile::tempdir_in(parent).unwrap();
        let state = StateFile::open(directory.path().to_owned(), true).await;
        state.save_and_check_durability(&*node.shared, None).unwrap();
        tokio::time::sleep(Duration::from_secs(20)).await;
        let outage = node.shared.status(&[]).keks.remove(0).outage.unwrap_or_default();
        assert_eq!(outage.contains("survives a reboot"), survives, "{parent}: {outage}");
    }
}

/// The writer is restarted only if it panics. If it returned, the state would no longer be saved.
#[tokio::test(start_paused = true)]
async fn a_panic_while_saving_reaches_the_writer() {
    struct PanickingKeyring;

    impl CurrentKeyring for PanickingKeyring {
        fn current(&self) -> Result<Arc<Keyring>, NotServing> {
            panic!("a simulated bug");
        }
    }

    let directory = tempfile::tempdir().unwrap();
    let state = StateFile::open(directory.path().to_owned(), true).await;
    let writer = tokio::spawn(write_changes(Arc::new(state), Arc::new(PanickingKeyring)));
    assert!(writer.await.unwrap_err().is_panic());
}
