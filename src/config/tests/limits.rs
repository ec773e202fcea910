//! A file beyond a limit is refused with that limit.

use super::*;

fn list(count: usize, item: impl Fn(usize) -> String) -> String {
    format!("[{}]", (0..count).map(item).collect::<Vec<_>>().join(","))
}

#[track_caller]
fn assert_refused(content: &str, limit: &str) {
    let errors = Case::yaml(content).errors();
    assert!(errors.contains(limit) && errors.len() < 1_000, "{errors:.1000}");
}

#[test]
fn a_long_key_above_a_long_list_is_refused() {
    let content =
        format!("{MINIMAL}? {}\n: {}\n", "a".repeat(100_000), list(50_000, |_| "a".into()));
    assert_refused(&content, "more than 512 bytes");
}

#[test]
fn aliases_cannot_expand_without_limit() {
    let level = |n: usize| format!("a{n}: &a{n} {}\n", list(9, |_| format!("*a{}", n - 1)));
    let nested: String = (1..10).map(level).collect();
    assert_refused(&format!("a0: &a0 x\n{nested}"), "more than 10000 values");
    let long = format!("a0: &a0 {}\n{nested}", "x".repeat(500_000));
    assert_refused(&long, "more than 2097152 bytes");
}

#[test]
fn keys_and_addresses_are_limited() {
    let file = |keys, addresses| {
        let keys = list(keys, |n| format!("k{n}"));
        let addresses = list(addresses, |n| format!("https://v{n}"));
        format!("keyNames: {keys}\naddr: {addresses}\ntokenFile: /t\n")
    };
    Case::yaml(&file(256, 64)).accepted();
    assert_refused(&file(257, 1), "there are 257 keys, but the limit is 256");
    assert_refused(&file(100_000, 1), "more than 10000 values");
    assert_refused(&file(1, 65), "there are 65 addresses, but the limit is 64");
}
