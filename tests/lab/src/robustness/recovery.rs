//! An operator who does only what the commands advise. That must lead to a healthy cluster.

use serde_json::Value;

use super::advice::{self, Action};
use super::command::{Output, Run};
use super::host::Flags;
use super::sequence::{LONG_WAIT, SHORT_WAIT, Sequence};
use super::{NODES, clients, invariants};
use crate::{Context, Result, fail};

/// How often the operator follows the same advice before giving up.
const MAX_REPETITIONS: usize = 3;

/// Follows the commands' advice until they report no problem.
///
/// # Errors
/// Fails if the advice is unknown or does not help, or if damage remains that no command reports.
pub(super) async fn recover(sequence: &mut Sequence) -> Result {
    // Saves the minute that kube-apiserver may need to notice a rotation.
    if sequence.site.has_unnoticed_key {
        sequence.site.reload().await?;
    }
    let mut taken = Vec::new();
    let mut problems = Vec::new();
    loop {
        delete_unrecoverable_objects(sequence).await?;
        if sequence.state.is_readable() {
            sequence.site.wait_ready().await?;
        }
        // Prefer new advice from the last action. Otherwise, look at the cluster again.
        let mut actions = recommended_actions(&problems)?;
        if actions.iter().all(|action| taken.contains(action)) {
            problems = diagnose(sequence).await?;
            if problems.is_empty() {
                break;
            }
            actions.extend(recommended_actions(&problems)?);
        }

        let repetitions = |action: &Action| taken.iter().filter(|other| *other == action).count();
        let action = actions
            .into_iter()
            .min_by_key(repetitions)
            .context("the commands report a problem, but give no known advice")?;
        if repetitions(&action) == MAX_REPETITIONS {
            fail!("the advice does not help: {action:?}");
        }
        problems = follow(sequence, &action).await?;
        taken.push(action);
    }
    match invariants::find_damage(&sequence.state) {
        Some(damage) => fail!("no command reports that {damage}"),
        None => Ok(()),
    }
}

fn recommended_actions(problems: &[Output]) -> Result<Vec<Action>> {
    Ok(problems.iter().map(advice::actions).collect::<Result<Vec<_>>>()?.concat())
}

/// Runs the timer's command on every node, and a scan. Returns the outputs that report a problem.
async fn diagnose(sequence: &mut Sequence) -> Result<Vec<Output>> {
    let mut outputs = sequence.command(&Run::new("reencrypt", &NODES), SHORT_WAIT).await?;
    outputs.extend(sequence.command(&Run::new("scan", &[0]), SHORT_WAIT).await?);
    outputs.retain(|output| output.reports_problem() && !advice::is_informational(output));
    Ok(outputs)
}

/// Takes an action. Returns the outputs that report a problem.
async fn follow(sequence: &mut Sequence, action: &Action) -> Result<Vec<Output>> {
    let kind = match action {
        Action::Run(run) => format!("advice: {}", run.kind()),
        Action::CopyFileAndRun(_, run) => format!("advice: copy the file, {}", run.kind()),
        manual => format!("advice: {manual:?}"),
    };
    sequence.log(&kind);
    let before = sequence.state.clone();
    let site = &mut sequence.site;
    let mut outputs = Vec::new();
    match action {
        Action::Run(run) => outputs = sequence.command(run, LONG_WAIT).await?,
        Action::FinishRollout => {
            let newer = &before.nodes[sequence.newer_file].text;
            if let Some(run) = advice::quoted_command(newer, 0) {
                outputs = sequence.command(&run, LONG_WAIT).await?;
            }
        }
        Action::CopyFileAndRun(node, run) => {
            site.install_file(&before.nodes[*node].text).await?;
            sequence.observe().await?;
            outputs = sequence.command(run, LONG_WAIT).await?;
        }
        Action::MergeFiles => {
            site.install_file(&merge(&before.nodes[0].text, &before.nodes[1].text)?).await?
        }
        Action::RestoreFlags => {
            for node in NODES.into_iter().filter(|node| !before.nodes[*node].has_flags) {
                site.hosts[node].write_manifest(&site.kubernetes, Flags::All)?;
            }
        }
        Action::ServeWidgets => clients::serve_widgets(site, true).await?,
        Action::RotateKey => {
            site.rotate().await?;
            site.reload().await?;
        }
        Action::DefragmentEtcd => {
            for (_, member) in site.members() {
                member.client().defragment().await?;
            }
        }
    }
    sequence.observe().await?;
    sequence.statistics.record(&kind, sequence.state.differs_from(&before));
    outputs.retain(Output::reports_problem);
    Ok(outputs)
}

/// Deletes the objects that `scan --verify` names, as docs/incidents/lost-key.md describes. They must
/// be exactly the unrecoverable ones. A deletion empties kube-apiserver's cache of that resource, so
/// this does nothing while an object can still be rescued.
async fn delete_unrecoverable_objects(sequence: &mut Sequence) -> Result {
    let can_rescue =
        sequence.state.find(|object| object.is_key_lost && !object.is_unrecoverable).is_some();
    if can_rescue || sequence.state.find(|object| object.is_key_lost).is_none() {
        return Ok(());
    }
    let run = Run::new("scan --verify --list-undecryptable", &[0]);
    let scan = sequence.command(&run, SHORT_WAIT).await?;
    for key in advice::undecryptable_objects(&scan[0]) {
        let object = sequence.state.objects.get(key).filter(|object| object.is_key_lost);
        let object = object.context(format!("`scan --verify` names {key}, which is not lost"))?;
        sequence.clients.forget(&object.path);
        sequence.site.etcd.client().delete(key).await?;
    }
    sequence.observe().await?;
    if let Some(lost) = sequence.state.find(|object| object.is_key_lost) {
        fail!("`scan --verify` does not name {lost}, which is unrecoverable");
    }
    sequence.statistics.record("advice: delete unrecoverable objects", true);
    sequence.clients.create_fixtures(&sequence.site).await?;
    sequence.observe().await
}

/// Adds the entries and providers that only the second EncryptionConfiguration has to the first.
fn merge(first: &str, second: &str) -> Result<String> {
    let mut merged: Value = serde_saphyr::from_str(first)?;
    let other: Value = serde_saphyr::from_str(second)?;
    let entries = merged["resources"].as_array_mut().context("no entries")?;
    for addition in other["resources"].as_array().context("no entries")? {
        let Some(entry) =
            entries.iter_mut().find(|entry| entry["resources"] == addition["resources"])
        else {
            entries.push(addition.clone());
            continue;
        };
        let providers = entry["providers"].as_array_mut().context("no providers")?;
        for provider in addition["providers"].as_array().context("no providers")? {
            if !providers.contains(provider) {
                providers.push(provider.clone());
            }
        }
    }
    Ok(merged.to_string())
}
