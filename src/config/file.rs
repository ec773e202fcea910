//! Reads the configuration file into a tree of strings, lists and mappings.
//!
//! [`schema`] defines the valid YAML keys, and [`validate`] checks the tree against it.

pub(super) mod schema;
pub(super) mod validate;
mod yaml;

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use figment::value::Dict;

use super::diagnostics::Location;
use super::report::{FileKind, Report};
use schema::{TOP_LEVEL_KEYS, closest_key};

pub(super) use yaml::parse;

/// The maximum size of the file, in bytes. A real configuration is only a few kilobytes, so a
/// larger file is a mistake.
const MAX_BYTES: u64 = 1 << 20;

const PATH_ADVICE: &str =
    "specify the path to the configuration file; see config/vault-plugin.yaml for an example";

/// Reads the configuration file. Returns its top-level entries, or `None` after an error.
pub(super) fn read(path: &Path, report: &mut Report<'_>) -> Option<Dict> {
    // Read one byte more than the limit, to detect a file that is too large.
    let (bytes, metadata) = match crate::file::read(path, MAX_BYTES + 1) {
        Ok(read) => read,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return report.reject_file("this file does not exist", PATH_ADVICE);
        }
        Err(error) => {
            let advice = "specify a file that the daemon's user can read (use chown, or chgrp and \
                          chmod 0640)";
            return report.reject_file(format!("the file cannot be read: {error}"), advice);
        }
    };

    if report.inspect.is_some() {
        report.config_mode = metadata.mode() & 0o7777;
        report.check_world_access("", path, report.config_mode, FileKind::Public);
        report.check_readable("", path);
    }

    if bytes.len() as u64 > MAX_BYTES {
        let message = format!("the file is {} bytes, but the limit is {MAX_BYTES}", metadata.len());
        return report.reject_file(message, PATH_ADVICE);
    }
    // Malformed bytes are harmless in a comment, and `parse` rejects them anywhere else.
    let text = crate::file::decode_lossy(&bytes);

    let file: Arc<Path> = path.into();
    let locate = |line, column| Location::Position { file: Arc::clone(&file), line, column };
    let root = parse(&text, "", locate, report)?;
    let entries = root.into_dict().unwrap_or_default();
    if entries.keys().all(|name| closest_key(TOP_LEVEL_KEYS, name).is_none()) {
        let message =
            "this is not a vault-kms-proxy configuration: it has none of the expected keys";
        return report.reject_file(message, PATH_ADVICE);
    }
    Some(entries)
}
