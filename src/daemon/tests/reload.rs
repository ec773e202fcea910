//! When a reload runs, what it reuses, and which configurations it rejects.

use super::fake_vault::denied;
use super::*;
use crate::vault::Verb;

#[tokio::test(start_paused = true)]
async fn only_changed_keks_are_rebuilt() {
    let changes: [(fn(&mut Setup), _); 5] = [
        (|_| (), [true, true]),
        (|setup| setup.keks()[1]["mount"] = json!("moved"), [true, false]),
        (|setup| setup.cluster("a")["addr"] = json!("https://c:8200"), [false, true]),
        (Setup::replace_ca, [true, false]),
        (Setup::change_rotation, [false, false]),
    ];
    let mut node = Node::start_with(Setup::replace_ca).await;
    for (change, expected) in changes {
        let before = [node.kek("new"), node.kek("old")];
        change(&mut node.setup);
        node.reload().await.unwrap();
        let reused = before.map(|kek| Arc::ptr_eq(&kek, &node.kek(kek.name().as_str())));
        assert_eq!(reused, expected, "{}", node.setup.config);
    }
}

#[tokio::test(start_paused = true)]
async fn unchanged_components_are_not_tested() {
    let mut node = Node::start_with(|setup| setup.vault.disconnect("a")).await;
    let started = tokio::time::Instant::now();
    node.reload().await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_change_that_needs_a_restart_is_rejected() {
    let mut node = Node::start().await;
    node.setup.config["socket"]["mode"] = json!("0660");
    assert_rejected(node.reload().await, "socket.mode");
}

#[tokio::test(start_paused = true)]
async fn an_unusable_tls_file_is_rejected() {
    let mut node = Node::start_with(Setup::replace_ca).await;
    node.setup.write("ca.pem", "not a certificate");
    assert_rejected(node.reload().await, "ca.pem");
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_primary_cluster_is_rejected_with_one_error() {
    let mut node = Node::start_with(|setup| setup.vault.disconnect("c")).await;
    node.setup.cluster("a")["addr"] = json!("https://c:8200");
    let rejection = node.reload().await.unwrap_err();
    assert!(rejection.contains("clusters.a.addr"), "{rejection}");
    assert!(!rejection.contains("keyNames[0]"), "{rejection}");
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_cluster_does_not_hide_an_error_in_another_cluster() {
    let mut node = Node::start_with(|setup| setup.vault.disconnect("c")).await;
    node.setup.cluster("a")["addr"] = json!("https://c:8200");
    node.setup.keks()[1]["transitKey"] = json!("other");
    assert_rejected(node.reload().await, "keyNames[1]");
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_decrypt_only_cluster_can_be_added() {
    let mut node = Node::start_with(|setup| setup.vault.disconnect("c")).await;
    *node.setup.cluster("c") = json!({ "addr": "https://c:8200", "auth": { "token": "first" } });
    node.setup.keks().push(json!({ "name": "other", "cluster": "c" }));
    node.reload().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_kek_must_encrypt_before_it_becomes_the_primary_kek() {
    let mut node = Node::start().await;
    node.setup.vault.reply_with(denied(), |_, request| request.verb == Verb::Encrypt);
    node.setup.keks().reverse();
    assert_rejected(node.reload().await, "keyNames[0]");
}

#[tokio::test(start_paused = true)]
async fn a_kek_can_be_removed_ten_minutes_after_it_last_decrypted() {
    let mut node = Node::start_with(|setup| setup.keks().reverse()).await;
    let ciphertext = node.encrypt().await;
    node.setup.keks().reverse();
    node.reload().await.unwrap();
    assert!(node.can_decrypt(&ciphertext).await);
    node.setup.retire_old_kek();
    wait_seconds(599).await;
    assert_rejected(node.reload().await, "`old`");
    wait_seconds(1).await;
    node.reload().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_changed_file_is_reloaded_once_and_only_if_it_is_watched() {
    for (is_watched, generation) in [(true, 3), (false, 2)] {
        let mut node = Node::start().await;
        node.setup.config["watchConfig"] = json!(is_watched);
        node.reload().await.unwrap();
        node.setup.change_rotation();
        node.setup.write_config();
        let _task = OwnedTask::spawn(node.reloader.reload_on_request());
        wait_seconds(10).await;
        assert_eq!(node.shared.status(&[]).generation, Some(generation));
    }
}

#[tokio::test(start_paused = true)]
async fn an_unusable_file_stops_a_reload_but_not_the_start() {
    let mut node = Node::start_with(|setup| {
        setup.replace_ca();
        setup.write("ca.pem", "not a certificate");
    })
    .await;
    assert!(node.shared.health().is_ready);
    assert_rejected(node.reload().await, "ca.pem");
    node.setup.replace_ca();
    node.reload().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_panic_rejects_the_reload() {
    let mut node = Node::start().await;
    node.reloader.connect = Box::new(|_, _| panic!("a bug"));
    node.setup.replace_ca();
    assert_rejected(node.reload().await, "panicked");
}
