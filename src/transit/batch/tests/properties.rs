//! Property tests with random combinations of callers, arrival times and server errors.

use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// How the scripted Vault treats one request.
#[derive(Clone, Copy, Debug)]
enum Behavior {
    Serves,
    ReversesResults,
    OmitsResult,
    DuplicatesResult,
    ReturnsUnknownReference,
    RejectsLargeBatches,
    RejectsBatches,
    IsUnreachable,
    /// A batch that does not require the active node goes to a standby that has only version 1 of
    /// the key.
    HasStaleStandby,
    FailsInternally,
}

/// A caller that encrypts and decrypts the test plaintext with index `number`. If `is_foreign` is
/// set, the caller instead decrypts a ciphertext from a Transit key other than the scripted
/// Vault's.
#[derive(Clone, Copy, Debug)]
struct Caller {
    start_delay_micros: u64,
    number: usize,
    is_foreign: bool,
    timeout_millis: u64,
}

fn behavior() -> impl Strategy<Value = Behavior> {
    prop_oneof![
        4 => Just(Behavior::Serves),
        2 => Just(Behavior::ReversesResults),
        1 => Just(Behavior::OmitsResult),
        1 => Just(Behavior::DuplicatesResult),
        1 => Just(Behavior::ReturnsUnknownReference),
        1 => Just(Behavior::RejectsLargeBatches),
        1 => Just(Behavior::RejectsBatches),
        1 => Just(Behavior::IsUnreachable),
        2 => Just(Behavior::HasStaleStandby),
        1 => Just(Behavior::FailsInternally),
    ]
}

fn caller() -> impl Strategy<Value = Caller> {
    (0_u64..4_000, 0_usize..40, prop::bool::weighted(0.1), 0_u64..50).prop_map(
        |(start_delay_micros, number, is_foreign, timeout_millis)| Caller {
            start_delay_micros,
            number,
            is_foreign,
            timeout_millis,
        },
    )
}

fn respond(behavior: Behavior, request: &ReceivedRequest) -> Reply {
    let latest =
        if matches!(behavior, Behavior::HasStaleStandby) && request.node == RequiredNode::Any {
            1
        } else {
            LATEST
        };
    if matches!(behavior, Behavior::IsUnreachable) {
        return Reply::Unreachable;
    }
    if !is_batch(request) {
        return serve(request, LATEST);
    }
    let mut all: Vec<_> = items(request)
        .iter()
        .map(|item| {
            let mut result = item_result(request.verb, item, latest);
            result["reference"] = item["reference"].clone();
            result
        })
        .collect();
    let last = all.len() - 1;
    match behavior {
        Behavior::ReversesResults => all.reverse(),
        Behavior::OmitsResult => drop(all.pop()),
        Behavior::DuplicatesResult => all[0] = all[last].clone(),
        Behavior::ReturnsUnknownReference => all[0]["reference"] = json!("1-1-0"),
        Behavior::RejectsLargeBatches if last > 3 => {
            return Reply::Http(400, r#"{"errors":["due to high complexity"]}"#.to_owned());
        }
        Behavior::RejectsBatches => {
            return Reply::Http(500, r#"{"errors":["failed to parse batch input"]}"#.to_owned());
        }
        Behavior::FailsInternally => {
            return Reply::Http(500, r#"{"errors":["internal error"]}"#.to_owned());
        }
        _ => {}
    }
    batch_reply(all)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn each_caller_gets_its_own_result_or_an_error(
        behaviors in vec(behavior(), 1..12),
        callers in vec(caller(), 1..120),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();
        runtime.block_on(async {
            let requests = AtomicUsize::new(0);
            let (key, _) = key(move |request| {
                let index = requests.fetch_add(1, Ordering::Relaxed);
                respond(behaviors[index % behaviors.len()], request)
            });
            let key = &key;
            let run_caller = |caller: Caller| async move {
                tokio::time::sleep(Duration::from_micros(caller.start_delay_micros)).await;
                let deadline = Deadline::after(Duration::from_millis(caller.timeout_millis));
                let plaintext = test_plaintext(caller.number);
                let version = 1 + caller.number as u32 % LATEST;
                let encrypted = key.encrypt(&plaintext, Some(version), deadline);
                let ciphertext = match caller.is_foreign {
                    true => foreign_ciphertext(caller.number),
                    false => fake_ciphertext(&plaintext, version),
                };
                let decrypted = key.decrypt(&ciphertext, RequiredNode::Any, deadline);
                let (encrypted, decrypted) = tokio::join!(encrypted, decrypted);
                if let Ok(ciphertext) = encrypted {
                    assert_eq!(ciphertext.version(), version);
                    assert_eq!(fake_decrypt(&ciphertext.to_vault(), LATEST).unwrap(), plaintext.expose());
                }
                match decrypted {
                    Ok(decrypted) => {
                        assert!(!caller.is_foreign);
                        assert_eq!(decrypted, plaintext);
                    }
                    // Only a foreign ciphertext may be rejected with `WrongKey`.
                    Err(error) => {
                        let is_wrong_key = error.refusal() == Some(&VaultRefusal::WrongKey);
                        assert!(!is_wrong_key || caller.is_foreign, "{error}");
                    }
                }
            };
            join_all(callers.iter().copied().map(run_caller)).await;
        });
    }
}
