//! Tests request batching against a scripted Vault, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{BATCH_BACKOFF, DEADLINE_GRACE, MAX_IN_FLIGHT, STALL_TIMEOUT};
use crate::clock::Deadline;
use crate::config::settings::{ClusterName, KekName, KekSettings};
use crate::secret::Plaintext;
use crate::transit::{
    HttpTransitKey, RequiredNode, TransitError, TransitKey as _, VaultCiphertext, VaultRefusal,
};
use crate::vault::Verb;
use crate::vault::testing::{
    ReceivedRequest, Reply, ScriptedVault, cluster_with_root_token, default_deadline,
};

mod properties;

/// The newest version of the scripted Vault's key.
const LATEST: u32 = 3;

const AUTHENTICATION_FAILED: &str = "cipher: message authentication failed";

/// Creates a client for a Transit key in a Vault whose responses come from `script`.
fn key(
    script: impl Fn(&ReceivedRequest) -> Reply + Send + Sync + 'static,
) -> (HttpTransitKey, Arc<ScriptedVault>) {
    let (cluster, scripted) = cluster_with_root_token(script);
    let kek = KekSettings {
        name: KekName::try_new("kube").unwrap(),
        transit_key: "kube".to_owned(),
        mount: "transit".to_owned(),
        namespace: None,
        cluster: ClusterName::try_new("bao").unwrap(),
        epoch: None,
        pinned_version: None,
        known_version: None,
    };
    (HttpTransitKey::new(cluster, &kek), scripted)
}

/// Returns a different plaintext for each number. It has the size of a data encryption key.
fn test_plaintext(number: usize) -> Plaintext {
    Plaintext::new(format!("plaintext, thirty-two bytes, {number:03}").into_bytes())
}

fn fake_ciphertext(plaintext: &Plaintext, version: u32) -> VaultCiphertext {
    VaultCiphertext::parse(&fake_encrypt(plaintext.expose(), version)).unwrap()
}

/// A ciphertext that was encrypted with a Transit key other than the scripted Vault's.
fn foreign_ciphertext(number: usize) -> VaultCiphertext {
    let mut bytes = vec![7; 12];
    bytes.extend(number.to_be_bytes());
    bytes.extend([9; 16]);
    VaultCiphertext::try_new(1, &STANDARD.encode(bytes)).unwrap()
}

/// A fake encryption that the scripted Vault can reverse. As with AES-GCM, the ciphertext has a
/// 12-byte nonce and a 16-byte authentication tag.
fn fake_encrypt(plaintext: &[u8], version: u32) -> String {
    let mut bytes = vec![7; 12];
    bytes.extend(plaintext.iter().map(|byte| byte ^ 0x55));
    bytes.extend([1; 16]);
    format!("vault:v{version}:{}", STANDARD.encode(bytes))
}

fn fake_decrypt(ciphertext: &str, latest: u32) -> Result<Vec<u8>, &'static str> {
    let ciphertext = VaultCiphertext::parse(ciphertext).ok_or("invalid ciphertext: no prefix")?;
    if ciphertext.version() > latest {
        return Err("invalid ciphertext: version is too new");
    }
    let bytes = STANDARD.decode(ciphertext.payload()).unwrap();
    let (rest, tag) = bytes.split_at(bytes.len() - 16);
    if tag != [1; 16] {
        return Err(AUTHENTICATION_FAILED);
    }
    Ok(rest[12..].iter().map(|byte| byte ^ 0x55).collect())
}

/// Transit's result for one item.
fn item_result(verb: Verb, item: &Value, latest: u32) -> Value {
    match verb {
        Verb::Encrypt => {
            let plaintext = STANDARD.decode(item["plaintext"].as_str().unwrap()).unwrap();
            let version = item["key_version"].as_u64().map_or(latest, |version| version as u32);
            json!({ "ciphertext": fake_encrypt(&plaintext, version), "key_version": version })
        }
        _ => match fake_decrypt(item["ciphertext"].as_str().unwrap(), latest) {
            Ok(plaintext) => json!({ "plaintext": STANDARD.encode(plaintext) }),
            Err(error) => json!({ "error": error }),
        },
    }
}

/// Returns the items of a batch request, or nothing if the request is not a batch.
fn items(request: &ReceivedRequest) -> Vec<Value> {
    let body: Value = serde_json::from_str(&request.body).unwrap();
    body["batch_input"].as_array().cloned().unwrap_or_default()
}

fn is_batch(request: &ReceivedRequest) -> bool {
    request.body.starts_with(r#"{"batch_input""#)
}

/// Responds like a Transit engine whose key has versions up to `latest`.
fn serve(request: &ReceivedRequest, latest: u32) -> Reply {
    if !is_batch(request) {
        let data = item_result(request.verb, &serde_json::from_str(&request.body).unwrap(), latest);
        return match data["error"].as_str() {
            Some(error) => Reply::Http(400, json!({ "errors": [error] }).to_string()),
            None => Reply::Http(200, json!({ "data": data }).to_string()),
        };
    }
    batch(request, |item| item_result(request.verb, item, latest))
}

/// Builds a batch response. `each` returns the result of one item.
fn batch(request: &ReceivedRequest, each: impl Fn(&Value) -> Value) -> Reply {
    let result = |item: &Value| {
        let mut result = each(item);
        result["reference"] = item["reference"].clone();
        result
    };
    batch_reply(items(request).iter().map(result).collect())
}

fn batch_reply(results: Vec<Value>) -> Reply {
    let has_error = results.iter().any(|result| !result["error"].is_null());
    let body = json!({ "data": { "batch_results": results } });
    Reply::Http(if has_error { 400 } else { 200 }, body.to_string())
}

/// The number of items in each request of this verb. 0 means that the request was not a batch.
fn batch_sizes(scripted: &ScriptedVault, verb: Verb) -> Vec<usize> {
    scripted
        .requests()
        .iter()
        .filter(|request| request.verb == verb)
        .map(|request| items(request).len())
        .collect()
}

/// Decrypts all `ciphertexts` at the same time.
async fn decrypt_all(
    key: &HttpTransitKey,
    ciphertexts: &[VaultCiphertext],
) -> Vec<Result<Plaintext, TransitError>> {
    join_all(
        ciphertexts
            .iter()
            .map(|ciphertext| key.decrypt(ciphertext, RequiredNode::Any, default_deadline())),
    )
    .await
}

/// Returns the ciphertexts of the first `count` test plaintexts.
fn ciphertexts(count: usize) -> Vec<VaultCiphertext> {
    (0..count).map(|n| fake_ciphertext(&test_plaintext(n), 1)).collect()
}

/// Asserts that each caller got its own plaintext.
fn assert_own_plaintexts(outcomes: &[Result<Plaintext, TransitError>]) {
    for (n, outcome) in outcomes.iter().enumerate() {
        assert_eq!(*outcome.as_ref().unwrap(), test_plaintext(n), "{n}");
    }
}

fn error_reply(status: u16, error: &str) -> Reply {
    Reply::Http(status, json!({ "errors": [error] }).to_string())
}

#[tokio::test(start_paused = true)]
async fn a_single_request_is_sent_immediately() {
    let (key, scripted) = key(|request| serve(request, LATEST));
    for n in 0..5 {
        let ciphertext =
            key.encrypt(&test_plaintext(n), Some(2), default_deadline()).await.unwrap();
        assert_eq!(
            key.decrypt(&ciphertext, RequiredNode::Any, default_deadline()).await.unwrap(),
            test_plaintext(n)
        );
    }
    assert_eq!(batch_sizes(&scripted, Verb::Encrypt), [0; 5]);
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), [0; 5]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_requests_are_batched() {
    let (key, scripted) = key(|request| serve(request, LATEST));
    assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(64)).await);
    assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(3)).await);
    assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(400)).await);
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), [64, 3, 190, 190, 20]);
}

#[tokio::test(start_paused = true)]
async fn encrypts_and_decrypts_do_not_wait_for_each_other() {
    let (key, scripted) = key(|request| match request.verb {
        Verb::Encrypt => Reply::Never,
        _ => serve(request, LATEST),
    });
    let key = Arc::new(key);
    for n in 0..4 {
        let key = Arc::clone(&key);
        tokio::spawn(
            async move { key.encrypt(&test_plaintext(n), Some(2), default_deadline()).await },
        );
    }
    tokio::task::yield_now().await;
    assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(8)).await);
    assert_eq!(batch_sizes(&scripted, Verb::Encrypt), [4]);
}

#[tokio::test(start_paused = true)]
async fn each_encrypt_has_its_own_key_version() {
    let (key, scripted) = key(|request| serve(request, LATEST));
    let encrypt = |n: usize| {
        let key = &key;
        let version = [Some(1), Some(2), None][n % 3];
        async move { key.encrypt(&test_plaintext(n), version, default_deadline()).await }
    };
    let outcomes = join_all((0..30).map(encrypt)).await;
    for (n, outcome) in outcomes.into_iter().enumerate() {
        let ciphertext = outcome.unwrap();
        assert_eq!(ciphertext.version(), [1, 2, LATEST][n % 3], "{n}");
        assert_eq!(
            fake_decrypt(&ciphertext.to_vault(), LATEST).unwrap(),
            test_plaintext(n).expose(),
            "{n}"
        );
    }
    assert_eq!(batch_sizes(&scripted, Verb::Encrypt), [30]);
}

#[tokio::test(start_paused = true)]
async fn a_response_with_wrong_references_is_discarded() {
    /// Changes the results of a batch.
    type Change = fn(&mut Vec<Value>);
    let changes: [(&str, Change); 4] = [
        ("one is missing", |all| drop(all.pop())),
        ("one is duplicated", |all| all[1]["reference"] = all[0]["reference"].clone()),
        ("one is unknown", |all| all[1]["reference"] = json!("0-0-1")),
        ("one too many", |all| all.push(all[0].clone())),
    ];
    for (what, change) in changes {
        let (key, scripted) = key(move |request| {
            if !is_batch(request) {
                return serve(request, LATEST);
            }
            // Give each item the plaintext of its neighbor.
            let all = items(request);
            let mut outcomes: Vec<_> =
                all.iter().map(|item| item_result(request.verb, item, LATEST)).collect();
            outcomes.rotate_left(1);
            for (outcome, item) in outcomes.iter_mut().zip(&all) {
                outcome["reference"] = item["reference"].clone();
            }
            change(&mut outcomes);
            batch_reply(outcomes)
        });
        assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(20)).await);
        assert_eq!(
            batch_sizes(&scripted, Verb::Decrypt),
            [vec![20], vec![0; 20]].concat(),
            "{what}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn one_bad_item_does_not_affect_the_others() {
    let (key, scripted) = key(|request| serve(request, LATEST));
    let mut sent = ciphertexts(200);
    sent[100] = foreign_ciphertext(1);
    for (n, outcome) in decrypt_all(&key, &sent).await.into_iter().enumerate() {
        match outcome {
            Ok(plaintext) => assert_eq!(plaintext, test_plaintext(n)),
            Err(error) => assert_eq!((n, error.refusal()), (100, Some(&VaultRefusal::WrongKey))),
        }
    }
    let mut sizes = batch_sizes(&scripted, Verb::Decrypt);
    sizes.sort_unstable();
    assert_eq!(sizes, [0, 10, 190], "the bad item is retried individually");
}

/// Vault before 1.10 fails the whole batch if one item was encrypted with another Transit key.
#[tokio::test(start_paused = true)]
async fn a_batch_that_fails_on_a_foreign_ciphertext_is_retried_individually() {
    let (key, scripted) = key(|request| match serve(request, LATEST) {
        Reply::Http(400, body) if body.contains("authentication failed") => {
            error_reply(500, "1 error occurred:\n\t* cipher: message authentication failed")
        }
        reply => reply,
    });
    let mut sent = ciphertexts(20);
    sent[3] = foreign_ciphertext(1);
    for _ in 0..2 {
        for (n, outcome) in decrypt_all(&key, &sent).await.into_iter().enumerate() {
            assert_eq!(outcome.is_ok(), n != 3, "{outcome:?}");
        }
    }
    let expected = [vec![20], vec![0; 20]].concat().repeat(2);
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), expected, "the next batch is sent as well");
}

#[tokio::test(start_paused = true)]
async fn rejected_batches_fall_back_to_16_concurrent_requests() {
    for rejection in [
        error_reply(500, "failed to parse batch input: something"),
        error_reply(500, "internal error"),
        error_reply(400, "missing ciphertext to decrypt"),
        Reply::Http(403, crate::vault::testing::POLICY_403.to_owned()),
        error_reply(400, "refused JSON input due to high complexity"),
        Reply::Http(413, "<html>".to_owned()),
    ] {
        let what = format!("{rejection:?}");
        let (key, scripted) = key(move |request| match is_batch(request) {
            true => rejection.clone(),
            false => serve(request, LATEST),
        });
        assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(20)).await);
        let before = scripted.count(Verb::Decrypt);
        let start = tokio::time::Instant::now();
        assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(160)).await);
        assert_eq!(batch_sizes(&scripted, Verb::Decrypt)[before..], [0; 160], "{what}");
        // 160 requests, 16 at a time, at 1 ms each.
        assert_eq!(start.elapsed(), Duration::from_millis(10), "{what}");
        tokio::time::advance(BATCH_BACKOFF).await;
        decrypt_all(&key, &ciphertexts(20)).await;
        assert_eq!(
            batch_sizes(&scripted, Verb::Decrypt)[before + 160],
            20,
            "batches are tried again"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_reported_to_every_caller() {
    let (key, scripted) = key(|_| Reply::Unreachable);
    for outcome in decrypt_all(&key, &ciphertexts(20)).await {
        let error = outcome.unwrap_err();
        assert!(error.is_outage());
        assert!(error.to_string().contains("https://b0:8200: connection refused"), "{error}");
    }
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), [20]);
}

#[tokio::test(start_paused = true)]
async fn each_caller_keeps_its_own_deadline() {
    let (key, scripted) =
        key(|request| if is_batch(request) { Reply::Never } else { serve(request, LATEST) });
    let key = &key;
    let sent = ciphertexts(6);
    let start = tokio::time::Instant::now();
    let decrypt = |n: u64| {
        let ciphertext = &sent[n as usize];
        async move {
            let deadline = Deadline::after(Duration::from_millis(200 * n + 100));
            let error = key.decrypt(ciphertext, RequiredNode::Any, deadline).await.unwrap_err();
            assert!(error.is_outage(), "{error}");
            assert_eq!(
                start.elapsed(),
                Duration::from_millis(200 * n + 100) + DEADLINE_GRACE,
                "{n}"
            );
        }
    };
    join_all((0..6).map(decrypt)).await;
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), [6]);
}

/// Starts a Decrypt call for the test plaintext with index `number`, and waits until Vault has
/// received the request.
async fn start_decrypt(key: &Arc<HttpTransitKey>, scripted: &ScriptedVault, number: usize) {
    let key = Arc::clone(key);
    let before = scripted.count(Verb::Decrypt);
    tokio::spawn(async move {
        key.decrypt(
            &fake_ciphertext(&test_plaintext(number), 1),
            RequiredNode::Any,
            default_deadline(),
        )
        .await
    });
    while scripted.count(Verb::Decrypt) == before {
        tokio::time::sleep(Duration::from_micros(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_requests_do_not_block_others() {
    let stalled = fake_encrypt(test_plaintext(900).expose(), 1);
    let (key, scripted) = key(move |request| match request.body.contains(&stalled) {
        true => Reply::Never,
        false => serve(request, LATEST),
    });
    let key = Arc::new(key);
    start_decrypt(&key, &scripted, 900).await;
    start_decrypt(&key, &scripted, 900).await;
    for _ in 0..3 {
        let start = tokio::time::Instant::now();
        assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(30)).await);
        let elapsed = start.elapsed();
        assert!(elapsed <= STALL_TIMEOUT + Duration::from_millis(2), "{elapsed:?}");
    }
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), [0, 0, 30, 30, 30]);
}

/// Starts a Decrypt call every millisecond for `millis` milliseconds.
async fn keep_calling(key: &Arc<HttpTransitKey>, millis: usize) {
    for n in 0..millis {
        let key = Arc::clone(key);
        tokio::spawn(async move {
            key.decrypt(
                &fake_ciphertext(&test_plaintext(n), 1),
                RequiredNode::Any,
                default_deadline(),
            )
            .await
        });
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn requests_to_an_unresponsive_vault_are_limited() {
    let (key, scripted) = key(|_| Reply::Never);
    keep_calling(&Arc::new(key), 2_900).await;
    assert_eq!(scripted.count(Verb::Decrypt), MAX_IN_FLIGHT);
}

#[tokio::test(start_paused = true)]
async fn calls_succeed_soon_after_vault_recovers() {
    let start = tokio::time::Instant::now();
    let (key, _) = key(move |request| match start.elapsed() < Duration::from_secs(1) {
        true => Reply::Never,
        false => serve(request, LATEST),
    });
    let key = Arc::new(key);
    keep_calling(&key, 1_000).await;
    assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(1)).await);
    let elapsed = start.elapsed() - Duration::from_secs(1);
    assert!(elapsed < Duration::from_millis(300), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn canceled_items_are_not_sent() {
    let (key, scripted) = key(|request| serve(request, LATEST));
    let key = Arc::new(key);
    // Put two requests in flight, so that the following items are queued.
    start_decrypt(&key, &scripted, 0).await;
    start_decrypt(&key, &scripted, 0).await;
    let decrypt = |n: usize| {
        let key = Arc::clone(&key);
        tokio::spawn(async move {
            key.decrypt(
                &fake_ciphertext(&test_plaintext(n), 1),
                RequiredNode::Any,
                default_deadline(),
            )
            .await
        })
    };
    let tasks: Vec<_> = (0..64).map(decrypt).collect();
    tokio::task::yield_now().await;
    tasks.iter().step_by(2).for_each(|task| task.abort());
    for (n, task) in tasks.into_iter().enumerate() {
        match task.await {
            Ok(outcome) => assert_eq!(outcome.unwrap(), test_plaintext(n)),
            Err(error) => assert!(error.is_cancelled()),
        }
    }
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), [0, 0, 32]);
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_rejects_new_items() {
    let (key, _) = key(|_| Reply::Never);
    let key = &key;
    let encrypt = |n| {
        tokio_test::task::spawn(async move {
            key.encrypt(&test_plaintext(n), Some(1), default_deadline()).await
        })
    };
    let mut calls: Vec<_> = (0..8_192).map(encrypt).collect();
    for call in &mut calls {
        assert!(call.poll().is_pending());
    }
    let error = key.encrypt(&test_plaintext(1), Some(1), default_deadline()).await.unwrap_err();
    assert!(error.to_string().contains("8192 calls are already queued"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_result_with_an_error_is_discarded_even_if_it_has_a_plaintext() {
    let (key, _) = key(|request| match is_batch(request) {
        true => batch(request, |_| json!({ "plaintext": "AAEC", "error": "internal error" })),
        false => serve(request, LATEST),
    });
    assert_own_plaintexts(&decrypt_all(&key, &ciphertexts(2)).await);
}

#[tokio::test(start_paused = true)]
async fn items_are_retried_only_if_batching_may_have_caused_the_failure() {
    for (reply, is_retried) in [
        (Reply::Http(200, "<html>".to_owned()), true),
        (Reply::Http(400, "<html>".to_owned()), true),
        (Reply::Http(403, "<html>".to_owned()), true),
        (Reply::Http(502, "<html>".to_owned()), false),
        (error_reply(500, "leadership lost"), false),
        (error_reply(400, "encryption key not found"), false),
        (error_reply(400, "the key is soft-deleted"), false),
        (error_reply(404, "no handler for route"), false),
    ] {
        let what = format!("{reply:?}");
        let (key, scripted) = key(move |_| reply.clone());
        decrypt_all(&key, &ciphertexts(2)).await;
        assert_eq!(batch_sizes(&scripted, Verb::Decrypt).contains(&0), is_retried, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_item_that_is_canceled_during_its_batch_is_not_retried() {
    let (key, scripted) = key(|_| error_reply(500, "internal error"));
    let sent = ciphertexts(2);
    key.read(RequiredNode::Any, default_deadline()).await.unwrap_err(); // waits for the token
    let mut calls = tokio_test::task::spawn(decrypt_all(&key, &sent));
    assert!(calls.poll().is_pending());
    while scripted.count(Verb::Decrypt) == 0 {
        tokio::task::yield_now().await;
    }
    drop(calls);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(batch_sizes(&scripted, Verb::Decrypt), [2]);
}

/// The batch has to wait for the token, which takes longer than the first caller allows.
#[tokio::test(start_paused = true)]
async fn a_short_deadline_does_not_fail_the_other_items_of_a_batch() {
    let (key, _) = key(|request| serve(request, LATEST));
    let sent = ciphertexts(2);
    let (_, second) = tokio::join!(
        key.decrypt(&sent[0], RequiredNode::Any, Deadline::after(Duration::ZERO)),
        key.decrypt(&sent[1], RequiredNode::Any, default_deadline()),
    );
    assert_eq!(second.unwrap(), test_plaintext(1));
}
