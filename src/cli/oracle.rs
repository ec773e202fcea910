//! Parses the command line of the Oracle plugin, `-socketFile PATH -vaultConfig FILE`, so that this binary
//! can replace that one.
//!
//! Flags are parsed as in Go's `flag` package: with one dash or two, and with `=` or a space before the
//! value.

use std::ffi::OsString;

use super::environment;
use crate::config::load::{FileForm, Flags, Sources};

/// The flags of the plugin. Those of its logging library have no effect.
const FLAGS: &str = "-socketFile -vaultConfig -alsologtostderr -logtostderr -log_backtrace_at -log_dir \
                     -stderrthreshold -v -vmodule";

/// Why a command line is not one of the Oracle plugin.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    #[error(
        "`{0}` is not a flag of the Oracle plugin; if the command is that of another plugin, write \
         a configuration file: docs/taking-over.md lists the settings"
    )]
    Unknown(String),
    #[error("{0} is missing; add it with a value")]
    Missing(String),
}

/// Returns what the flags configure. `None` if none of them identifies the plugin.
///
/// # Errors
/// When a flag is unknown, or a required one is missing.
pub fn parse(arguments: &[OsString]) -> Result<Option<Sources>, FlagError> {
    let mut words = arguments.iter().skip(1).map_while(|it| it.to_str()).peekable();
    let mut given = Vec::new();
    while let Some(word) = words.next() {
        let word = if word.starts_with("--") { &word[1..] } else { word };
        given.push(match word.split_once('=') {
            Some(flag) => flag,
            None => (word, words.next_if(|next| !next.starts_with('-')).unwrap_or_default()),
        });
    }
    if given.iter().all(|(name, _)| !["-socketFile", "-vaultConfig"].contains(name)) {
        return Ok(None);
    }
    if let Some((flag, _)) = given.iter().find(|(name, _)| FLAGS.split(' ').all(|it| it != *name)) {
        return Err(FlagError::Unknown((*flag).to_owned()));
    }
    let value = |flag: &str| match given.iter().rfind(|(name, _)| *name == flag) {
        Some((_, value)) if !value.is_empty() => Ok((*value).to_owned()),
        _ => Err(FlagError::Missing(flag.to_owned())),
    };
    let file = Some(value("-vaultConfig")?.into());
    let flags = Flags { socket: Some(value("-socketFile")?), ..Flags::default() };
    Ok(Some(Sources { file, environment: environment(), flags, form: FileForm::Oracle }))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    fn parsed(words: &str) -> Result<Option<Sources>, String> {
        let arguments: Vec<OsString> =
            std::iter::once("vault-kms-proxy").chain(words.split(' ')).map(Into::into).collect();
        parse(&arguments).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_are_read_in_every_form_of_go() {
        for words in [
            "-socketFile /run/k.sock -vaultConfig /etc/v.yaml",
            "--vaultConfig=/etc/v.yaml --socketFile=/run/k.sock",
            "-logtostderr -v=2 -socketFile=/run/k.sock -vaultConfig /etc/v.yaml",
            "-v 5 -socketFile=/run/k.sock -vaultConfig /etc/v.yaml",
        ] {
            let sources = parsed(words).unwrap().unwrap();
            assert_eq!(sources.file, Some(PathBuf::from("/etc/v.yaml")), "{words}");
            assert_eq!(sources.flags.socket.as_deref(), Some("/run/k.sock"), "{words}");
        }
    }

    #[test]
    fn other_command_lines_are_ignored() {
        assert!(parsed("serve --config /etc/v.yaml").unwrap().is_none());
    }

    #[test]
    fn an_incomplete_command_line_is_an_error() {
        let message = |words| parsed(words).err().unwrap();
        assert!(message("-socketFile /run/k.sock").starts_with("-vaultConfig is missing"));
        let missing = message("-vaultConfig /etc/v.yaml -socketFile");
        assert_eq!(missing, "-socketFile is missing; add it with a value");
        assert!(message("-socketFile /a -vaultConfig /b -port 1").starts_with("`-port` is not"));
    }
}
