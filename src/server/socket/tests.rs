//! Tests for creating the Unix socket, replacing a stale one, and setting its permissions.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener as StdListener, UnixStream as StdStream};
use std::path::{Path, PathBuf};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, listen, socket_with};
use tokio::time::Instant;

use super::*;

/// Returns a temporary directory that only its owner can write to, a socket path in that directory,
/// and the settings for that path.
pub(in crate::server) fn temp_socket() -> (tempfile::TempDir, PathBuf, SocketSettings) {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let path = dir.path().join("kms.sock");
    let settings = settings(&path);
    (dir, path, settings)
}

fn settings(path: &Path) -> SocketSettings {
    SocketSettings {
        path: path.to_owned(),
        mode: 0o600,
        owner: None,
        group: None,
        shared_directory: false,
    }
}

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap().mode() & 0o7777
}

async fn bind_error(settings: &SocketSettings) -> String {
    bind(settings).await.unwrap_err().to_string()
}

#[tokio::test]
async fn socket_has_the_configured_mode() {
    for wanted in [0o600, 0o660, 0o666, 0o777] {
        let (_dir, path, mut settings) = temp_socket();
        settings.mode = wanted;
        let _bound = bind(&settings).await.unwrap();
        assert_eq!(mode(&path), wanted);
        StdStream::connect(&path).unwrap();
    }
}

#[tokio::test]
async fn removes_its_socket_file() {
    let (_dir, path, settings) = temp_socket();
    drop(bind(&settings).await.unwrap());
    assert!(!path.exists());
}

#[tokio::test]
async fn does_not_remove_the_socket_of_another_process() {
    let (_dir, path, settings) = temp_socket();
    let bound = bind(&settings).await.unwrap();
    fs::remove_file(&path).unwrap();
    let _other_listener = StdListener::bind(&path).unwrap();
    drop(bound);
    StdStream::connect(&path).unwrap();
}

#[tokio::test]
async fn replaces_a_stale_socket() {
    let (_dir, path, settings) = temp_socket();
    drop(StdListener::bind(&path).unwrap());
    assert!(path.exists());
    let _bound = bind(&settings).await.unwrap();
    StdStream::connect(&path).unwrap();
}

#[tokio::test(start_paused = true)]
async fn rejects_a_socket_that_is_in_use() {
    let (_dir, path, settings) = temp_socket();
    let other_listener = StdListener::bind(&path).unwrap();
    assert_eq!(
        bind_error(&settings).await,
        format!(
            "another process is listening on {}; stop it (`ss -xlp` shows which one) or change socket.path",
            path.display()
        )
    );
    other_listener.accept().unwrap();
    StdStream::connect(&path).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_socket_with_a_full_backlog_is_in_use() {
    let (_dir, path, settings) = temp_socket();
    let socket =
        || socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::NONBLOCK, None);
    let address = SocketAddrUnix::new(&path).unwrap();
    let server = socket().unwrap();
    rustix::net::bind(&server, &address).unwrap();
    listen(&server, 0).unwrap();
    // Connect without accepting until the backlog is full.
    let mut waiting = Vec::new();
    loop {
        let client = socket().unwrap();
        match rustix::net::connect(&client, &address) {
            Ok(()) => waiting.push(client),
            Err(errno) => break assert_eq!(errno, rustix::io::Errno::AGAIN),
        }
    }
    assert!(bind_error(&settings).await.contains("another process is listening"));
}

#[tokio::test]
async fn does_not_remove_other_file_types() {
    let (_dir, path, settings) = temp_socket();
    let expected =
        format!("{} exists and is not a socket; remove it or change socket.path", path.display());
    fs::write(&path, "precious").unwrap();
    assert_eq!(bind_error(&settings).await, expected);
    assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
    fs::remove_file(&path).unwrap();

    fs::create_dir(&path).unwrap();
    assert_eq!(bind_error(&settings).await, expected);
}

#[tokio::test]
async fn rejects_a_directory_that_every_user_can_write_to() {
    let (dir, path, mut settings) = temp_socket();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let advice = format!("run `chmod o-w {}`", dir.path().display());
    assert!(bind_error(&settings).await.contains(&advice));
    assert!(!path.exists());
    settings.shared_directory = true;
    drop(bind(&settings).await.unwrap());
    settings.shared_directory = false;
    // The sticky bit makes a world-writable directory safe.
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o1777)).unwrap();
    bind(&settings).await.unwrap();
}

#[tokio::test]
async fn rejects_a_missing_directory() {
    let (dir, _, _) = temp_socket();
    let directory = dir.path().join("no");
    assert_eq!(
        bind_error(&settings(&directory.join("kms.sock"))).await,
        format!(
            "cannot use the directory {}: No such file or directory (os error 2)",
            directory.display()
        )
    );
}

#[tokio::test(start_paused = true)]
async fn waits_until_another_daemon_releases_the_socket() {
    let (_dir, path, settings) = temp_socket();
    let first = bind(&settings).await.unwrap();
    let begin = Instant::now();
    assert!(
        bind(&settings).await.unwrap_err().to_string().contains("another process is listening")
    );
    assert!(begin.elapsed() >= RELEASE_TIMEOUT);

    let next = tokio::spawn(async move { bind(&settings).await });
    tokio::time::sleep(Duration::from_secs(5)).await;
    drop(first);
    let _second = next.await.unwrap().unwrap();
    StdStream::connect(&path).unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn sets_owner_and_group_by_name_or_id() {
    let (_dir, path, mut settings) = temp_socket();
    settings.owner = Some("65534".to_owned());
    settings.group = Some("daemon".to_owned());
    settings.mode = 0o660;
    let _bound = bind(&settings).await.unwrap();
    let meta = fs::symlink_metadata(&path).unwrap();
    assert_eq!((meta.uid(), mode(&path)), (65_534, 0o660));
    assert_ne!(meta.gid(), 0);
}

#[tokio::test]
async fn rejects_an_unknown_owner_or_group() {
    let (_dir, path, mut settings) = temp_socket();
    settings.group = Some("no-such-group".to_owned());
    assert_eq!(
        bind_error(&settings).await,
        "socket.group: `no-such-group` is not in /etc/group; use a numeric ID"
    );
    settings.group = None;
    settings.owner = Some("no-such-user".to_owned());
    assert!(bind_error(&settings).await.contains("`no-such-user`"));
    assert!(!path.exists());
}

#[test]
fn a_symlink_at_the_socket_path_is_not_followed() {
    let directory = tempfile::tempdir().unwrap();
    let victim = tempfile::NamedTempFile::new().unwrap();
    let socket = directory.path().join("kms.sock");
    std::os::unix::fs::symlink(victim.path(), &socket).unwrap();
    set_owner_and_mode(&socket, None, None, 0o660).unwrap_err();
    assert_eq!(victim.path().metadata().unwrap().mode() & 0o777, 0o600);
}

#[test]
fn a_link_to_another_socket_is_rejected() {
    let (directory, victim, _) = temp_socket();
    let _listener = StdListener::bind(&victim).unwrap();
    let symlink = directory.path().join("symlink");
    std::os::unix::fs::symlink(&victim, &symlink).unwrap();
    set_owner_and_mode(&symlink, None, None, 0o666).unwrap_err();
    let hard_link = directory.path().join("hard-link");
    fs::hard_link(&victim, &hard_link).unwrap();
    set_owner_and_mode(&hard_link, None, None, 0o666).unwrap_err();
}

#[test]
fn the_mode_of_a_regular_file_is_not_changed() {
    let victim = tempfile::NamedTempFile::new().unwrap();
    set_owner_and_mode(victim.path(), None, None, 0o666).unwrap_err();
    assert_eq!(mode(victim.path()), 0o600);
}

#[tokio::test]
async fn does_not_remove_a_datagram_socket_that_is_in_use() {
    let (_dir, path, settings) = temp_socket();
    let _other = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    assert!(bind_error(&settings).await.starts_with("cannot connect to"));
}

#[test]
fn resolves_names_and_numeric_ids() {
    let database = tempfile::NamedTempFile::new().unwrap();
    fs::write(&database, "root:x:0:\nkms:x:7:\n").unwrap();
    for (name, id) in [("kms", 7), ("12", 12)] {
        let resolved = resolve_id("group", Some(name), database.path().to_str().unwrap());
        assert_eq!(resolved.unwrap(), Some(id));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn sets_only_the_owner_or_only_the_group() {
    for (user, group) in [(Some(7), None), (None, Some(7))] {
        let (_dir, path, settings) = temp_socket();
        let _bound = bind(&settings).await.unwrap();
        set_owner_and_mode(&path, user, group, 0o660).unwrap();
        let metadata = path.metadata().unwrap();
        assert_eq!((metadata.uid(), metadata.gid()), (user.unwrap_or(0), group.unwrap_or(0)));
    }
}
