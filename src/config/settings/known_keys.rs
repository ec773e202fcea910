//! The `knownKeys` setting, which identifies each Transit key by the creation time of one version.
//!
//! A name does not identify a key, because a key that is created again gets the same name.

use std::sync::Arc;

use super::keyring::{KekSettings, KnownVersion};
use super::names::KekName;
use crate::clock::UnixSeconds;
use crate::config::merged::Field;
use crate::config::report::Report;

/// What the example files have instead of a creation time.
const PLACEHOLDER: &str = "CREATION_TIME";

const HOW_TO_GET_AN_ENTRY: &str = "copy the entry from the file that `vault.sh setup` or the \
    Terraform module wrote, or write NAME:vVERSION@SECONDS with the oldest version that `vault \
    read MOUNT/keys/KEY` lists under `keys`";

/// Reads `knownKeys`, and stores each entry in the one of `keks` that it names. An entry may outlive
/// a key that is `retired`.
pub(super) fn read_known_keys(
    report: &mut Report<'_>,
    root: &Field<'_>,
    keks: &mut [Arc<KekSettings>],
    retired: &[String],
) {
    let has_valid_key_names = !keks.is_empty();
    for item in root.get("knownKeys").map(|list| list.items()).unwrap_or_default() {
        let Some((name, version)) = parse_entry(item.as_str()) else {
            let message = if item.as_str().contains(PLACEHOLDER) {
                format!("{PLACEHOLDER} is the placeholder from an example")
            } else {
                "this is not a key version with its creation time, such as prod-1:v1@1767225600"
                    .to_owned()
            };
            report.error(&item.path, message, HOW_TO_GET_AN_ENTRY);
            continue;
        };

        let is_retired = retired.iter().any(|retired| retired == name.as_str());
        match keks.iter_mut().find(|kek| kek.name == name) {
            Some(kek) if kek.known_version.is_some() => {
                let message = format!("the key `{name}` has more than one entry");
                report.error(
                    &item.path,
                    message,
                    "keep only one, which also covers later versions",
                );
            }
            Some(kek) => Arc::make_mut(kek).known_version = Some(version),
            None if has_valid_key_names && !is_retired => {
                let message = format!("this entry is ignored, because `{name}` is not in keyNames");
                report.warn(&item.path, message, "correct the name, or remove the entry");
            }
            None => {}
        }
    }
}

fn parse_entry(entry: &str) -> Option<(KekName, KnownVersion)> {
    let (name, version) = entry.split_once(":v")?;
    let (number, created) = version.split_once('@')?;
    let number = number.parse().ok().filter(|number| *number > 0)?;
    let created = created.parse().ok().filter(|seconds| *seconds > 0)?;
    Some((KekName::try_new(name).ok()?, KnownVersion { number, created: UnixSeconds(created) }))
}
