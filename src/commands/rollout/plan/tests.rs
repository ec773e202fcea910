//! Tests for the sequence of EncryptionConfigurations, and fixtures for the other rollout tests.

use super::*;
use crate::commands::encryption_config::hash;
use crate::commands::encryption_config::tests::{SOCKET, yaml_from_shorthand};

mod lists;

pub(in crate::commands::rollout) const ALL_REMOVALS: Removals =
    Removals { old_plugins: true, identity: true };

/// Builds a file with a single entry for Secrets. Each letter stands for a provider: `i` for
/// `identity`, `v` for the daemon, `k` for another KMS plugin, and `a` for a static key.
pub(in crate::commands::rollout) fn file(letters: &str) -> String {
    let provider = |letter| match letter {
        'i' => "PLAIN",
        'v' => "V2",
        'k' => "OTHER",
        _ => "AES",
    };
    yaml_from_shorthand(&format!(
        "secrets: {}",
        letters.chars().map(provider).collect::<Vec<_>>().join(", ")
    ))
}

/// The inverse of [`file`].
pub(in crate::commands::rollout) fn letters(text: &str) -> String {
    let config = EncryptionConfig::parse(text).unwrap();
    let letter = |provider: &Provider| match provider.kms_name() {
        Some("vault-v2") => 'v',
        Some(_) => 'k',
        None if provider.is_identity() => 'i',
        None => 'a',
    };
    config.entries[0].providers.iter().map(letter).collect()
}

pub(in crate::commands::rollout) fn compute_plan(text: &str, direction: Direction) -> RolloutPlan {
    plan_for(text, direction, SECRETS).unwrap()
}

/// Computes the plan for a comma-separated `list` of resources.
pub(in crate::commands::rollout) fn plan_for(
    text: &str,
    direction: Direction,
    list: &str,
) -> Result<RolloutPlan, PlanError> {
    let resources = &ResourceList::parse(list);
    RolloutPlan::new(text, Goal { direction, resources, socket: SOCKET, provider_name: None })
}

fn plan_error(text: &str, removals: Removals) -> Option<PlanError> {
    plan_for(text, Direction::Enable, SECRETS).and_then(|plan| plan.check(removals)).err()
}

/// Walks a whole rollout, computing each file from its predecessor alone, and returns the provider
/// letters of every file.
fn provider_history(start: &str, direction: Direction, removals: Removals) -> String {
    let mut current = file(start);
    let mut history = vec![letters(&current)];
    loop {
        let plan = compute_plan(&current, direction);
        if plan.current_stage >= plan.last_stage(removals) {
            return history.join(" ");
        }
        current = plan.text_at(plan.current_stage + 1).unwrap();
        history.push(letters(&current));
    }
}

#[test]
fn preserves_provider_order_and_static_keys() {
    for (start, direction, expected) in [
        ("i", Direction::Enable, "i iv vi v"),
        ("ai", Direction::Enable, "ai aiv vai va"),
        ("kai", Direction::Enable, "kai kaiv vkai vai va"),
        ("vai", Direction::Disable, "vai vai iva ia"),
        ("vk", Direction::Disable, "vk vki ivk ik i"),
    ] {
        assert_eq!(provider_history(start, direction, ALL_REMOVALS), expected);
    }
}

#[test]
fn enable_neither_adds_nor_removes_identity_by_default() {
    assert_eq!(provider_history("a", Direction::Enable, Removals::default()), "a av va");
    assert_eq!(provider_history("ki", Direction::Enable, Removals::default()), "ki kiv vki");
}

#[test]
fn a_file_that_needs_no_change_is_left_alone() {
    assert_eq!(provider_history("vi", Direction::Enable, Removals::default()), "vi");
    assert_eq!(provider_history("v", Direction::Enable, ALL_REMOVALS), "v");
}

#[test]
fn a_generated_file_identifies_its_predecessors() {
    let start = file("k");
    let plan = compute_plan(&start, Direction::Enable);
    let later = compute_plan(&plan.text_at(WRITE_STAGE).unwrap(), Direction::Enable);
    assert_eq!((plan.current_stage, later.current_stage), (START_STAGE, WRITE_STAGE));
    assert_eq!(later.ids, plan.ids);
    assert_eq!(later.stage_of(&hash(&start)), Some(START_STAGE));
    assert_eq!(later.stage_of(&hash(plan.with_temporary_identity().unwrap())), Some(START_STAGE));
}

#[test]
fn a_different_goal_or_an_edit_starts_a_new_plan() {
    let text = compute_plan(&file("vi"), Direction::Disable).text_at(WRITE_STAGE).unwrap();
    assert_eq!(compute_plan(&text, Direction::Disable).current_stage, WRITE_STAGE);
    for (text, direction, list) in [
        // Three different goals, followed by two edits of the file.
        (text.clone(), Direction::Enable, SECRETS),
        (text.clone(), Direction::Disable, "configmaps"),
        (text.clone(), Direction::Disable, "configmaps,secrets"),
        (format!("{text}# a comment\n"), Direction::Disable, SECRETS),
        (
            text.replace("- \"secrets\"", "- \"secrets\"\n      - \"pods\""),
            Direction::Disable,
            SECRETS,
        ),
    ] {
        assert_eq!(plan_for(&text, direction, list).unwrap().current_stage, START_STAGE, "{text}");
    }
}

#[test]
fn a_new_resource_gets_its_own_entry() {
    let plan = plan_for(&file("vi"), Direction::Enable, "configmaps").unwrap();
    let last = plan.text_at(WRITE_STAGE).unwrap();
    let expected = Entry {
        resources: vec!["configmaps".to_owned()],
        providers: vec![Provider::kms_v2("vault-v2-configmaps", SOCKET), Provider::identity()],
    };
    assert_eq!(EncryptionConfig::parse(&last).unwrap().entries[1], expected);
    assert_eq!(compute_plan(&last, Direction::Enable).resources, ["secrets", "configmaps"]);
}

#[test]
fn a_core_resource_may_end_with_a_dot() {
    let last = compute_plan(&yaml_from_shorthand("secrets.: AES"), Direction::Enable)
        .text_at(WRITE_STAGE)
        .unwrap();
    assert_eq!(letters(&last), "va");
}

#[test]
fn a_provider_keeps_its_name() {
    let plan = compute_plan(&file("iv").replace("vault-v2", "corp"), Direction::Enable);
    assert_eq!(plan.provider_names(), ["corp"]);
    assert!(!plan.text_at(WRITE_STAGE).unwrap().contains("vault-v2"));
}

#[test]
fn ambiguous_files_are_rejected() {
    use PlanError::*;
    let prefix = |prefix: &str| DuplicatePrefix(format!("k8s:enc:{prefix}"));
    for (text, expected) in [
        // The same static key twice.
        (file("aai"), prefix("aescbc:v1:key1")),
        // Another plugin already has the daemon's default provider name.
        (file("ki").replace("name: other", "name: vault-v2"), prefix("kms:v2:vault-v2")),
        (yaml_from_shorthand("'*.*': AES"), Wildcard(ResourceList::parse(SECRETS))),
    ] {
        assert_eq!(plan_error(&text, Removals::default()), Some(expected));
    }
    let remove_only_identity = Removals { identity: true, old_plugins: false };
    assert_eq!(plan_error(&file("vki"), remove_only_identity), Some(IdentityBeforePlugins));
    assert_eq!(
        plan_error(&yaml_from_shorthand("'*.*': V2"), Removals::default()),
        None,
        "a repair changes no entry"
    );
}

#[test]
fn the_socket_must_survive_in_a_url() {
    let resources = &ResourceList::parse(SECRETS);
    for socket in ["kms.sock", "/run/kms#1.sock", "/run/kms%20.sock"] {
        let goal = Goal { direction: Direction::Enable, resources, socket, provider_name: None };
        let error = RolloutPlan::new(UNENCRYPTED, goal).err();
        assert_eq!(error, Some(PlanError::InvalidSocket(socket.to_owned())));
    }
}

/// The output must be byte-identical across releases, because nodes compare files by hash. Also,
/// kube-bench expects the first provider on the line after `providers:`.
#[test]
fn generated_bytes_never_change() {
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
    assert_eq!(compute_plan(&file("a"), Direction::Enable).text_at(WRITE_STAGE).unwrap(), expected);
    assert_eq!(
        compute_plan(UNENCRYPTED, Direction::Enable).ids[WRITE_STAGE].hash,
        "910ae72b153f7381"
    );
}

#[test]
fn a_utf16_file_is_recognized_and_restored_by_its_bytes() {
    let resources = &ResourceList::parse(SECRETS);
    let goal =
        Goal { direction: Direction::Enable, resources, socket: SOCKET, provider_name: None };
    let original = kubernetes_yaml::tests::utf16(&file("v"), u16::to_le_bytes);
    let plan = RolloutPlan::new(&original, goal).unwrap();
    assert_eq!(plan.stage_of(&hash(&original)), Some(START_STAGE));
    let repair = RolloutPlan::new(plan.with_temporary_identity().unwrap(), goal).unwrap();
    assert_eq!(repair.without_temporary_identity(), Some(original));
}
