//! How reloads and restarts treat the history of a KEK, lost Transit keys, and local keys.

use super::*;
use crate::daemon::statusz::Problem;

/// Starts a daemon, and lets it confirm that the Transit key `name` was replaced.
async fn start_and_lose(name: &str, configure: fn(&mut Setup)) -> Node {
    let node = Node::start_with(configure).await;
    node.setup.vault.recreate(name);
    wait_for_loss_detection().await;
    assert!(node.kek(name).is_replaced());
    node
}

#[tokio::test(start_paused = true)]
async fn a_reload_accepts_another_transit_key_only_with_a_new_epoch() {
    let mut node = Node::start().await;
    node.setup.keks()[1]["transitKey"] = json!("other");
    assert_rejected(node.reload().await, "a new key needs its own name");
    node.setup.keks()[1]["epoch"] = json!("2");
    node.reload().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_restart_accepts_another_transit_key_only_with_a_new_epoch() {
    for (epoch, is_accepted) in [("1", false), ("2", true)] {
        let mut node = Node::start_with(|setup| setup.keks()[0]["epoch"] = json!("1")).await;
        node.setup.keks()[0]["transitKey"] = json!("other");
        node.setup.keks()[0]["epoch"] = json!(epoch);
        let restarted = node.restart().await;
        wait_for_loss_detection().await;
        assert_eq!(restarted.shared.health().is_ready, is_accepted, "{epoch}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_kek_must_have_every_recorded_version() {
    let mut node = Node::start().await;
    node.setup.vault.set_versions("old", &[200]);
    node.setup.change_rotation();
    assert_rejected(node.reload().await, "import a newer backup");
}

#[tokio::test(start_paused = true)]
async fn a_lost_decrypt_only_kek_blocks_a_reload_only_if_its_path_changes() {
    let changes: [(fn(&mut Setup), _); 4] = [
        (Setup::change_rotation, true),
        (Setup::replace_ca, true),
        (|setup| setup.cluster("b")["addr"] = json!("https://c:8200"), false),
        (|setup| setup.keks()[1]["transitKey"] = json!("other"), false),
    ];
    for (change, is_accepted) in changes {
        let mut node = start_and_lose("old", |_| ()).await;
        change(&mut node.setup);
        assert_eq!(node.reload().await.is_ok(), is_accepted, "{}", node.setup.config);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_kek_with_local_keys_needs_vault_only_if_its_client_changes() {
    let mut node = start_and_lose("old", Setup::enable_outage_protection).await;
    node.setup.vault.disconnect("b");
    node.setup.change_rotation();
    node.reload().await.unwrap();
    node.setup.replace_ca();
    assert_rejected(node.reload().await, "keyNames[1]");
}

#[tokio::test(start_paused = true)]
async fn a_lost_primary_kek_cannot_be_changed() {
    let mut node = start_and_lose("new", |_| ()).await;
    node.setup.change_rotation();
    assert_rejected(node.reload().await, "keyNames[0]");
}

#[tokio::test(start_paused = true)]
async fn the_last_copy_of_a_local_key_is_not_discarded() {
    let mut node = start_and_lose("old", Setup::enable_outage_protection).await;
    node.setup.config["outage"]["enabled"] = json!(false);
    assert_rejected(node.reload().await, "would discard local keys");
}

#[tokio::test(start_paused = true)]
async fn turning_off_outage_protection_applies_to_unchanged_keks() {
    let mut node = Node::start_with(Setup::enable_outage_protection).await;
    let ciphertext = node.encrypt().await;
    node.setup.config["outage"]["enabled"] = json!(false);
    node.reload().await.unwrap();
    node.setup.vault.disconnect("a");
    assert!(!node.can_decrypt(&ciphertext).await);
}

#[tokio::test(start_paused = true)]
async fn a_new_epoch_keeps_the_saved_local_keys_only_if_vault_was_not_asked_for_them() {
    for is_restart in [true, false] {
        let mut node = Node::start_with(Setup::enable_outage_protection).await;
        let key_id = node.shared.status(&[]).key_id.unwrap();
        node.save();
        node.setup.keks()[0]["transitKey"] = json!("other");
        node.setup.keks()[0]["epoch"] = json!("2");
        if is_restart {
            node = node.restart().await;
        } else {
            node.reload().await.unwrap();
        }
        let stored = json!(node.kek("new").to_stored()).to_string();
        assert_eq!(stored.contains(&key_id), is_restart, "{stored}");
    }
}

#[tokio::test(start_paused = true)]
async fn rebuilding_a_kek_does_not_count_as_using_it() {
    let mut node = Node::start().await;
    node.setup.change_rotation();
    node.reload().await.unwrap();
    assert!(node.shared.running_config().in_use.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_lost_version_is_reported_until_it_is_retired() {
    let mut node = Node::start().await;
    node.setup.vault.set_versions("old", &[200]);
    wait_for_loss_detection().await;
    let lost = node.shared.running_config().lost;
    assert_eq!(lost.len(), 1);
    node.setup.config["retired"] = json!(lost);
    node.reload().await.unwrap();
    assert!(node.shared.running_config().lost.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_kek_that_a_restart_removes_is_reported_until_it_is_retired() {
    let mut first = Node::start().await;
    first.setup.keks().pop();
    let mut node = first.restart().await;
    assert_eq!(node.shared.diagnostics.lock().missing_keks, ["old"]);
    let is_about_missing_keys = |problem: &Problem| problem.message.starts_with("missing keys");
    assert!(node.shared.status(&[]).problems.iter().any(is_about_missing_keys));
    node.setup.retire_old_kek();
    node.reload().await.unwrap();
    assert!(!node.shared.status(&[]).problems.iter().any(is_about_missing_keys));
}

#[tokio::test(start_paused = true)]
async fn a_retired_kek_keeps_its_history_while_it_is_configured() {
    let node = Node::start().await;
    node.save();
    let Reloader { mut settings, state_file, .. } = node.reloader;
    let before = state_file.contents.lock().clone();
    settings.reload.retired = vec!["old".to_owned()];
    state_file.reconcile_keks(&settings);
    assert_eq!(*state_file.contents.lock(), before);
}

#[tokio::test(start_paused = true)]
async fn a_restart_gives_each_kek_its_own_history() {
    let node = Node::start().await.restart().await;
    wait_for_loss_detection().await;
    assert!(!node.kek("new").is_replaced());
    assert!(!node.kek("old").is_replaced());
}
