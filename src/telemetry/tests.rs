//! Tests of the panic hook, which applies to the whole process.

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::*;
use crate::clock::Deadline;
use crate::config::settings::LogFormat;

/// Not a real test: the test below runs it in a separate process, where it can install telemetry.
#[tokio::test]
async fn child_process() {
    let Ok(secret) = std::env::var("TEST_PANIC_SECRET") else { return };
    let logs = install(&LogSettings { filter: "debug".to_owned(), format: LogFormat::Text });
    log_panics();
    let _ = std::panic::catch_unwind(|| panic!("a literal message"));
    let _ = std::panic::catch_unwind(|| panic!("a bug with {secret}"));
    logs.unwrap().flush(Deadline::after(Duration::from_secs(10))).await;
}

#[tokio::test]
async fn panics_are_logged_without_formatted_messages() {
    let run = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "telemetry::tests::child_process", "--nocapture"])
        .env("TEST_PANIC_SECRET", "the-secret")
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(Duration::from_secs(30), run).await.unwrap().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stderr}");

    let panics: Vec<&str> =
        stderr.lines().filter(|line| line.contains("A panic occurred.")).collect();
    assert_eq!(panics.len(), 2, "{stderr}");
    assert!(panics.iter().all(|line| line.contains("telemetry/tests.rs:")), "{stderr}");
    assert!(panics[0].contains("a literal message"), "{stderr}");
    assert!(!stderr.contains("the-secret"), "{stderr}");
}
