//! What `rollout` prints without `--apply`: the changes, for a person who has to approve them.

use std::process::ExitCode;

use indicatif::HumanCount;
use serde_json::Value;
use similar::TextDiff;

use super::{Look, Run};
use crate::cli::reencrypt::expected;
use crate::cli::rollout::{EXIT_NEXT, EXIT_WAITING, Rollout, To};
use crate::cli::{MANIFEST, print};
use crate::cluster::resource;
use crate::encryption_config::parse;
use crate::rollout::Step;
use crate::rollout::manifest::to_yaml;

// === impl Run ===

impl Run<'_> {
    /// Prints what [`Self::apply`] would do, and changes nothing.
    pub(in crate::cli::rollout) async fn show(
        &mut self,
        uses_units: bool,
    ) -> Result<ExitCode, String> {
        let Rollout { to, clean, ref cluster, .. } = *self.command;
        let Look { servers, step, .. } = self.look().await?;

        let (mut changes, mut restarts) = (String::new(), Vec::new());
        if let Some(flags) = &self.flags {
            changes += &difference(MANIFEST, &flags.present.text, &flags.next.text);
            if let Some(it) = flags.kubeadm_change(&flags.kubeadm_config().await?, to == To::Kms)? {
                changes += &difference("kubeadm's ClusterConfiguration", &it.before, &it.after);
            }
            // The manifests of other nodes cannot be seen, but they are probably like this one.
            let all = servers.iter().filter(|it| it.loaded.is_none() || flags.are_missing());
            restarts.extend(all.map(|it| it.name.as_str()));
        }
        let last = self.files.last(clean);
        if let Some(text) = self.files.text(last) {
            let before = if self.path.exists() { without_keys(&self.text) } else { String::new() };
            changes += &difference(&self.path.to_string_lossy(), &before, &without_keys(text));
        }

        let tally = self.count().await?;
        let resources = &self.files.resources;
        let names: Vec<_> = resources.iter().flat_map(|it| resource::names(it)).collect();
        let mut tally = tally.only(|it| names.contains(&it.resource));
        if step == Step::Rewrite {
            let expected = expected(&self.path, self.settings, resources).await?;
            tally = tally.only(|it| expected.is_old(it));
        }
        let objects = tally.count(|_| true).objects;

        // kube-apiserver loads a file within a minute. The objects are counted again a minute after the last one.
        let files = last.saturating_sub(self.files.present);
        let rewriting = 60 + objects.checked_div(cluster.rate.into()).unwrap_or(0);
        let minutes = ((80 * restarts.len() + 60 * files) as u64 + rewriting).div_ceil(60);
        let restarts = match restarts.join(", ") {
            none if none.is_empty() => "none".to_owned(),
            all => all + ", unless it has these lines; one at a time, each for about a minute",
        };
        let (units, back) = match to {
            To::Kms => ("The daemon and its hourly timer are turned on.\n", "identity"),
            To::Identity => ("The timers are turned off.\n", "kms"),
        };
        let is_finished = changes.is_empty() && objects == 0;
        match is_finished {
            true => print("Nothing needs to change.\n"),
            false => print(format_args!(
                "Nothing was changed. With --apply, this node changes:\n\n{changes}{}\
                 Restarts of kube-apiserver: {restarts}.\n\
                 Time: about {minutes} minutes. Objects to rewrite: up to {}.\n\
                 The way back, on every node: vault-kms-proxy rollout --to {back} --apply\n\n",
                if uses_units { units } else { "" },
                HumanCount(objects)
            )),
        }

        let [states, next] = self.describe(&servers, &step);
        self.timeline.say(states);
        if step != Step::Rewrite {
            self.timeline.say(next);
        }
        self.report_unreadable().await;
        Ok(match step {
            Step::Stop(_) => ExitCode::FAILURE,
            Step::Wait(_) => ExitCode::from(EXIT_WAITING),
            _ if is_finished => ExitCode::SUCCESS,
            _ => ExitCode::from(EXIT_NEXT),
        })
    }
}

/// The difference between two texts, as `diff -u` shows it. Empty if there is none.
fn difference(name: &str, before: &str, after: &str) -> String {
    let diff = TextDiff::from_lines(before, after);
    let text = diff.unified_diff().context_radius(2).header(name, name).to_string();
    if text.is_empty() { text } else { text + "\n" }
}

/// An EncryptionConfiguration without its keys, and without comments, which may contain some. Empty if it is invalid.
fn without_keys(text: &str) -> String {
    fn hide(value: &mut Value, is_key: bool) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| hide(item, is_key)),
            Value::Object(fields) => {
                for (name, field) in fields.iter_mut().filter(|(name, _)| *name != "name") {
                    hide(field, is_key || name == "keys" || name == "secret");
                }
            }
            _ if is_key => *value = "(hidden)".into(),
            _ => {}
        }
    }
    let Ok(mut document) = parse(text) else { return String::new() };
    hide(&mut document, false);
    to_yaml(&document)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_comments_are_hidden() {
        let keys = "[{name: key1, secret: hunter2}, {name: key2, Secret: hunter2}]";
        let shown = without_keys(&format!(
            "# hunter2\nresources: [{{providers: [aescbc: {{keys: {keys}}}]}}]"
        ));
        assert!(shown.contains("key2") && !shown.contains("hunter2"), "{shown}");
    }
}
