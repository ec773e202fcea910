//! Parses kube-apiserver's flags.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::Value;

use crate::commands::kubernetes_yaml::items;

/// The flag that sets the path of the EncryptionConfiguration.
pub(crate) const ENCRYPTION_CONFIG_FLAG: &str = "encryption-provider-config";

/// The flag that makes kube-apiserver reload a changed EncryptionConfiguration without a restart.
pub(crate) const RELOAD_FLAG: &str = "encryption-provider-config-automatic-reload";

/// kube-apiserver's command line: the program, followed by its arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandLine(pub(crate) Vec<String>);

/// Whether `value` turns a boolean flag on, according to Go's `strconv.ParseBool`.
pub(crate) fn is_true(value: &str) -> bool {
    matches!(value, "true" | "True" | "TRUE" | "t" | "T" | "1")
}

// === impl CommandLine ===

impl CommandLine {
    /// The flags in `extraArgs` of kubeadm's ClusterConfiguration, which is a list in v1beta4, and
    /// a mapping in v1beta3.
    pub(crate) fn from_extra_args(extra_args: &Value) -> Self {
        let listed =
            items(extra_args).filter_map(|flag| Some((flag["name"].as_str()?, &flag["value"])));
        let mapping = extra_args.as_object().into_iter().flatten();
        let flags = listed.chain(mapping.map(|(name, value)| (name.as_str(), value)));
        let words =
            flags.map(|(name, value)| format!("--{name}={}", value.as_str().unwrap_or_default()));
        Self(std::iter::once("kube-apiserver".to_owned()).chain(words).collect())
    }

    /// The value of each occurrence of the flag `name`, given without leading dashes. As in
    /// kube-apiserver, underscores may be used in place of dashes.
    pub(crate) fn values(&self, name: &str) -> Vec<&str> {
        let mut words = self.0.iter().map(String::as_str);
        let mut values = Vec::new();
        while let Some(word) = words.next() {
            let Some(flag) = word.strip_prefix("--") else { continue };
            let (flag_name, value) = match flag.split_once('=') {
                Some((flag_name, value)) => (flag_name, Some(value)),
                None => (flag, None),
            };
            if flag_name.replace('_', "-") == name {
                // A boolean flag never takes the next word. The commands read only this one.
                let implied = (name == RELOAD_FLAG).then_some("true");
                values.extend(value.or(implied).or_else(|| words.next()));
            }
        }
        values
    }

    /// The last value of the flag `name`, unless that value is empty.
    pub(crate) fn flag(&self, name: &str) -> Option<&str> {
        self.values(name).pop().filter(|value| !value.is_empty())
    }

    /// The value of `--etcd-prefix`. An empty value selects the root, not the default.
    pub(crate) fn etcd_prefix(&self) -> Option<&str> {
        self.values("etcd-prefix").pop()
    }

    /// The comma-separated URLs in `--etcd-servers`. Each occurrence of this flag adds to the list.
    pub(crate) fn etcd_servers(&self) -> Option<String> {
        let mut lists = self.values("etcd-servers");
        lists.retain(|list| !list.is_empty());
        // The lists are CSV, so a URL may be quoted.
        (!lists.is_empty()).then(|| lists.join(",").replace('"', ""))
    }

    /// The address that this kube-apiserver advertises in the EndpointSlice. `None` if its flags do
    /// not specify an address.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        let port = self.flag("secure-port").unwrap_or("6443").parse().ok()?;
        Some(SocketAddr::new(self.flag("advertise-address")?.parse().ok()?, port))
    }

    /// Whether this starts kube-apiserver itself, and not a shell or another wrapper.
    pub(crate) fn runs_apiserver_directly(&self) -> bool {
        self.0.first().is_some_and(|program| Path::new(program).ends_with("kube-apiserver"))
    }
}
