use super::*;
use crate::encryption_config::hash;
use crate::encryption_config::tests::{SOCKET, text};

pub(in crate::rollout) const ALL_REMOVALS: Removals =
    Removals { old_plugins: true, identity: true };

const ENABLE: Goal<'static> =
    Goal { direction: Direction::Enable, resource: "secrets", socket: SOCKET, provider_name: None };

/// A file with one entry for Secrets, whose providers are letters: `i` is `identity`, `v` the daemon, `k` another
/// plugin, and `a` a static key.
pub(in crate::rollout) fn file(letters: &str) -> String {
    let provider = |letter| match letter {
        'i' => "PLAIN",
        'v' => "V2",
        'k' => "OTHER",
        _ => "AES",
    };
    text(&format!("secrets: {}", letters.chars().map(provider).collect::<Vec<_>>().join(", ")))
}

/// The reverse of [`file`].
pub(in crate::rollout) fn letters(text: &str) -> String {
    let config = EncryptionConfig::parse(text).unwrap();
    let letter = |provider: &Provider| match provider.kms_name() {
        Some("vault-v2") => 'v',
        Some(_) => 'k',
        None if provider.is_identity() => 'i',
        None => 'a',
    };
    config.entries[0].providers.iter().map(letter).collect()
}

pub(in crate::rollout) fn sequence(text: &str, direction: Direction) -> Sequence {
    Sequence::new(text, Goal { direction, ..ENABLE }).unwrap()
}

fn error(text: &str, removals: Removals) -> Option<SequenceError> {
    Sequence::new(text, ENABLE).and_then(|files| files.check(removals)).err()
}

/// The providers of each file, where every file is computed only from the one before it.
fn chain(start: &str, direction: Direction, removals: Removals) -> String {
    let mut current = file(start);
    let mut all = vec![letters(&current)];
    loop {
        let files = sequence(&current, direction);
        if files.current >= files.last(removals) {
            return all.join(" ");
        }
        current = files.text(files.current + 1).unwrap();
        all.push(letters(&current));
    }
}

#[test]
fn providers_keep_their_order_and_static_keys_stay() {
    for (start, direction, expected) in [
        ("i", Direction::Enable, "i iv vi v"),
        ("ai", Direction::Enable, "ai aiv vai va"),
        ("kai", Direction::Enable, "kai kaiv vkai vai va"),
        ("vai", Direction::Disable, "vai vai iva ia"),
        ("vk", Direction::Disable, "vk vki ivk ik i"),
    ] {
        assert_eq!(chain(start, direction, ALL_REMOVALS), expected);
    }
}

#[test]
fn enable_neither_adds_nor_removes_identity_by_default() {
    assert_eq!(chain("a", Direction::Enable, Removals::default()), "a av va");
    assert_eq!(chain("ki", Direction::Enable, Removals::default()), "ki kiv vki");
}

#[test]
fn a_file_that_needs_no_change_is_not_rewritten() {
    assert_eq!(chain("vi", Direction::Enable, Removals::default()), "vi");
    assert_eq!(chain("v", Direction::Enable, ALL_REMOVALS), "v");
}

#[test]
fn each_file_lists_the_earlier_ones() {
    let start = file("k");
    let files = sequence(&start, Direction::Enable);
    let later = sequence(&files.text(WRITE).unwrap(), Direction::Enable);
    assert_eq!((files.current, later.current), (START, WRITE));
    assert_eq!(later.ids, files.ids);
    assert_eq!(later.position(&hash(&start)), Some(START));
    assert_eq!(later.position(&hash(&files.with_temporary_identity().unwrap())), Some(START));
}

#[test]
fn another_goal_or_an_edit_is_a_new_start() {
    let disable = Goal { direction: Direction::Disable, ..ENABLE };
    let text = sequence(&file("vi"), Direction::Disable).text(WRITE).unwrap();
    assert_eq!(Sequence::new(&text, disable).unwrap().current, WRITE);
    for (text, goal) in [
        (text.clone(), ENABLE),
        (text.clone(), Goal { resource: "configmaps", ..disable }),
        (format!("{text}# a comment\n"), disable),
        (text.replace("- \"secrets\"", "- \"secrets\"\n      - \"pods\""), disable),
    ] {
        assert_eq!(Sequence::new(&text, goal).unwrap().current, START, "{text}");
    }
}

#[test]
fn a_new_resource_gets_its_own_entry() {
    let files = Sequence::new(&file("vi"), Goal { resource: "configmaps", ..ENABLE }).unwrap();
    let last = files.text(WRITE).unwrap();
    let expected = Entry {
        resources: vec!["configmaps".to_owned()],
        providers: vec![Provider::kms_v2("vault-v2-configmaps", SOCKET), Provider::identity()],
    };
    assert_eq!(EncryptionConfig::parse(&last).unwrap().entries[1], expected);
    assert_eq!(sequence(&last, Direction::Enable).resources, ["secrets", "configmaps"]);
}

#[test]
fn a_core_resource_may_end_with_a_dot() {
    let last = sequence(&text("secrets.: AES"), Direction::Enable).text(WRITE).unwrap();
    assert_eq!(letters(&last), "va");
}

#[test]
fn a_provider_keeps_its_name() {
    let files = sequence(&file("iv").replace("vault-v2", "corp"), Direction::Enable);
    assert_eq!(files.provider_name, "corp");
    assert!(!files.text(WRITE).unwrap().contains("vault-v2"));
}

#[test]
fn ambiguous_files_are_refused() {
    use SequenceError::*;
    let prefix = |prefix: &str| DuplicatePrefix(format!("k8s:enc:{prefix}"));
    for (text, expected) in [
        (file("aai"), prefix("aescbc:v1:key1")),
        (file("ki").replace("name: other", "name: vault-v2"), prefix("kms:v2:vault-v2")),
        (text("secrets: V2 | configmaps: V2"), DuplicateName("vault-v2".into())),
        (text("'*.*': AES"), Wildcard),
    ] {
        assert_eq!(error(&text, Removals::default()), Some(expected));
    }
    let only_identity = Removals { identity: true, old_plugins: false };
    assert_eq!(error(&file("vki"), only_identity), Some(IdentityBeforePlugins));
    assert_eq!(error(&text("'*.*': V2"), Removals::default()), None, "a repair changes no entry");
}

/// Nodes with different releases must compute the same bytes. kube-bench expects the first provider in the line after
/// `providers:`.
#[test]
fn the_files_are_frozen() {
    let expected = r#"# Generated by `vault-kms-proxy enable --resource secrets --name vault-v2`.
# Earlier files: 2da0c73f03c1b330/5e425f0eb2923bca eec14d7feaf8c701/f411abb1b5ab5e9d. Checksum: c592d9aa9ca648e3
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources:
      - "secrets"
    providers:
      - kms:
          apiVersion: v2
          name: "vault-v2"
          endpoint: "unix:///run/kms.sock"
      - aescbc:
          keys:
            - name: "key1"
              secret: "aHVudGVyMmh1bnRlcjJodQ=="
"#;
    assert_eq!(sequence(&file("a"), Direction::Enable).text(WRITE).unwrap(), expected);
    assert_eq!(sequence(UNENCRYPTED, Direction::Enable).ids[WRITE].hash, "910ae72b153f7381");
}
