//! Tests for rollouts of several resources.

use super::*;

const RESOURCES: [&str; 4] = ["secrets", "configmaps", "pods", "deployments.apps"];

const STARTING_FILES: [&str; 11] = [
    "secrets: PLAIN",
    "secrets: V2",
    "secrets, configmaps: AES",
    "configmaps, secrets.: V2, PLAIN | pods: AES",
    "pods: OTHER, PLAIN | secrets: V1 | configmaps: PLAIN, AES",
    "secrets: PLAIN, V2 | configmaps, pods: OTHER",
    "secrets, pods: AES | pods, configmaps: OTHER, PLAIN",
    "secrets: V2, PLAIN | '*.*': PLAIN",
    "pods: AES | '*.': V2, PLAIN",
    "secrets, '*.apps': V2, OTHER",
    "secrets: AES | '*.apps': AES | '*.*': PLAIN, V1",
];

/// Returns every file of a rollout. Like a node, this computes each from its predecessor alone.
fn walk(
    start: &str,
    direction: Direction,
    list: &str,
    removals: Removals,
) -> Result<Vec<String>, PlanError> {
    let first = plan_for(start, direction, list)?;
    first.check(removals)?;
    let last_stage = first.last_stage(removals);

    let mut texts = vec![start.to_owned()];
    let mut next = first.text_at(READ_STAGE);
    for stage in READ_STAGE..=last_stage {
        let text = next.unwrap();
        let plan = plan_for(&text, direction, list).unwrap();
        assert_eq!(plan.check(removals), Ok(()));
        assert_eq!(plan.current_stage, stage);
        assert_eq!(plan.last_stage(removals), last_stage);
        assert_eq!(plan.ids, first.ids, "nodes at different stages have the same plan");
        next = plan.text_at(stage + 1);
        texts.push(text);
    }
    Ok(texts)
}

fn write_provider(config: &EncryptionConfig, resource: &str) -> Provider {
    config.entry(resource).map_or_else(Provider::identity, |entry| entry.write_provider().clone())
}

/// Checks that a rollout is refused, or reaches its goal while every object stays readable.
fn check_rollout(entries: &str, direction: Direction, names: &[&str], removals: Removals) {
    let case = format!("{direction} {names:?} with {removals:?} from {entries}");
    let start = yaml_from_shorthand(entries);
    let result = walk(&start, direction, &names.join(","), removals);
    let is_allowed =
        |name: &&str| plan_for(&start, direction, name).unwrap().check(removals).is_ok();
    assert_eq!(result.is_ok(), names.iter().all(is_allowed), "{case}");
    let Ok(texts) = result else { return };

    let files: Vec<_> = texts.iter().map(|text| EncryptionConfig::parse(text).unwrap()).collect();
    let first = &files[START_STAGE];
    let last = files.last().unwrap();
    for resource in RESOURCES.into_iter().chain(["nodes", "daemonsets.apps"]) {
        for pair in files.windows(2) {
            for (reader, writer) in [(&pair[0], &pair[1]), (&pair[1], &pair[0])] {
                let prefix = &write_provider(writer, resource).prefixes()[0];
                assert!(reader.can_read(resource, prefix), "{resource}: {case}");
            }
        }

        // The objects are not re-encrypted until every node is at the write stage.
        for prefix in first.prefixes().into_iter().chain([String::new()]) {
            let stays_readable =
                files.iter().take(WRITE_STAGE + 1).all(|file| file.can_read(resource, &prefix));
            assert!(stays_readable || !first.can_read(resource, &prefix), "{resource}: {case}");
        }

        let is_selected =
            names.iter().any(|name| last.entry_index(name) == last.entry_index(resource));
        if !is_selected || first.entry(resource).is_some_and(Entry::has_wildcard) {
            assert_eq!(last.entry(resource), first.entry(resource), "{resource}: {case}");
        }
    }

    for name in names {
        let provider = write_provider(last, name);
        let is_target = match direction {
            Direction::Enable => {
                provider.is_kms_v2() && provider.socket().as_deref() == Some(SOCKET)
            }
            Direction::Disable => provider.is_identity(),
        };
        assert!(is_target, "{name}: {case}");
    }
}

#[test]
fn every_file_reads_what_its_neighbors_write() {
    for subset in 1..1 << RESOURCES.len() {
        let indexes = (0..RESOURCES.len()).filter(|index| subset & (1 << index) != 0);
        let names: Vec<_> = indexes.map(|index| RESOURCES[index]).collect();
        for entries in STARTING_FILES {
            for direction in [Direction::Enable, Direction::Disable] {
                check_rollout(entries, direction, &names, Removals::default());
                check_rollout(entries, direction, &names, ALL_REMOVALS);
            }
        }
    }
}

#[test]
fn order_and_duplicates_do_not_change_the_bytes() {
    for start in STARTING_FILES.map(yaml_from_shorthand) {
        for direction in [Direction::Enable, Direction::Disable] {
            let hashes = |list| plan_for(&start, direction, list).unwrap().ids;
            assert_eq!(hashes("configmaps,pods,secrets"), hashes("pods,secrets,configmaps,pods"));
            assert_eq!(hashes("secrets"), hashes("secrets,secrets"));
        }
    }
}

#[test]
fn generated_bytes_never_change() {
    let start = yaml_from_shorthand("configmaps, secrets: AES");
    let plan = plan_for(&start, Direction::Enable, "secrets,pods,nodes,configmaps").unwrap();
    assert_eq!(plan.provider_names(), ["vault-v2", "vault-v2-nodes", "vault-v2-pods"]);
    let header = Header::parse(plan.text_at(WRITE_STAGE).unwrap()).unwrap();
    assert_eq!(header.command, "enable --resource configmaps,nodes,pods,secrets");
    assert_eq!(plan.ids[WRITE_STAGE].hash, "f71397187b538be1");
}

#[test]
fn every_resource_of_the_selected_entries_is_reencrypted() {
    let start = yaml_from_shorthand("secrets, nodes: V1 | events: AES | pods, services: AES");
    let plan = plan_for(&start, Direction::Disable, "secrets,pods").unwrap();
    assert_eq!(plan.resources, ["pods", "secrets", "nodes", "services"]);
    assert_eq!(plan.entry_resources(), ["secrets", "nodes", "pods", "services"]);
}

#[test]
fn a_name_applies_to_only_one_entry() {
    let resources = &ResourceList::parse("secrets,pods");
    let goal = Goal {
        direction: Direction::Enable,
        resources,
        socket: SOCKET,
        provider_name: Some("corp"),
    };
    let shared = RolloutPlan::new(yaml_from_shorthand("secrets, pods: AES"), goal).unwrap();
    assert_eq!(shared.provider_names(), ["corp"]);
    let error = RolloutPlan::new(file("a"), goal).err();
    assert_eq!(error, Some(PlanError::NameForSeveralEntries(resources.clone())));
}

#[test]
fn enabling_one_resource_cancels_the_disable_of_a_list() {
    let disable = plan_for(&file("vi"), Direction::Disable, "pods,secrets").unwrap();
    let enable = compute_plan(&disable.text_at(READ_STAGE).unwrap(), Direction::Enable);
    assert_eq!(enable.last_stage(Removals::default()), WRITE_STAGE);
}
