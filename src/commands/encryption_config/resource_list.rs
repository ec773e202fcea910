//! The value of `--resource` for `enable` and `disable`.

use std::collections::BTreeSet;
use std::fmt;

use super::SECRETS;

/// Resource names, sorted and without duplicates. Nodes recognize each other's files by hash, so
/// the way in which an operator has written the list must not affect a generated file.
///
/// `Display` separates the names with commas, as on the command line and in a
/// [header](super::header).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourceList(BTreeSet<String>);

impl ResourceList {
    /// The inverse of `Display`.
    pub(crate) fn parse(text: &str) -> Self {
        text.split(',').collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Whether this is the list that applies without `--resource`.
    pub(crate) fn is_only_secrets(&self) -> bool {
        self.iter().eq([SECRETS])
    }

    /// Returns a list of only the `wanted` names.
    pub(crate) fn filtered(&self, wanted: impl Fn(&str) -> bool) -> Self {
        self.iter().filter(|name| wanted(name)).collect()
    }

    /// The name that stands for the whole list: `secrets` if it is listed, otherwise the first one.
    pub(crate) fn representative(&self) -> Option<&str> {
        self.0.get(SECRETS).or(self.0.first()).map(String::as_str)
    }

    /// The option that selects these resources in a quoted command, with a leading space. It is
    /// empty if the command needs no option.
    pub(crate) fn to_option(&self) -> String {
        if self.is_only_secrets() { String::new() } else { format!(" --resource {self}") }
    }
}

impl<S: Into<String>> FromIterator<S> for ResourceList {
    fn from_iter<I: IntoIterator<Item = S>>(names: I) -> Self {
        Self(names.into_iter().map(Into::into).collect())
    }
}

impl fmt::Display for ResourceList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.iter()).join(","))
    }
}
