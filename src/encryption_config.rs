//! Reads kube-apiserver's EncryptionConfiguration: which provider decrypts which values in etcd.

use serde_json::Value;
use sha2::{Digest as _, Sha256};

/// Parses a file.
///
/// # Errors
/// When it is no YAML or names no resources. The text contains no key.
pub fn parse(text: &str) -> Result<Value, String> {
    // The text of the parser's error could contain a key.
    let config: Value = serde_saphyr::from_str(text).map_err(|error| {
        let place = error.location().map(|at| format!("{}:{}: ", at.line(), at.column()));
        format!("{}the file is not valid YAML", place.unwrap_or_default())
    })?;
    if items(&config["resources"]).next().is_none() {
        return Err("the file has no `resources`, so it is no EncryptionConfiguration".to_owned());
    }
    Ok(config)
}

/// The SHA-256 of a file or a key_id, as kube-apiserver shows it in its metrics.
pub fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// The items of a list. There are none if it is missing.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The providers of all entries.
pub fn providers(config: &Value) -> impl Iterator<Item = &Value> {
    items(&config["resources"]).flat_map(|entry| items(&entry["providers"]))
}

/// The prefixes of all providers in the text of a file. There are none if it is invalid.
pub fn known_prefixes(text: &str) -> Vec<String> {
    providers(&parse(text).unwrap_or_default()).flat_map(prefixes).collect()
}

/// Whether an entry names the Secrets, or has a wildcard. kube-apiserver also accepts names of no resource.
pub fn names_secrets(config: &Value) -> bool {
    let mut names = items(&config["resources"]).flat_map(|entry| items(&entry["resources"]));
    names.any(|name| matches!(name.as_str(), Some("secrets" | "secrets." | "*." | "*.*")))
}

/// The prefixes of the values in etcd that an item of `providers` decrypts. That of plain text is empty.
pub fn prefixes(provider: &Value) -> Vec<String> {
    let Some((kind, fields)) = provider.as_object().and_then(|it| it.iter().next()) else {
        return Vec::new();
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    match kind.as_str() {
        "identity" => vec![String::new()],
        "kms" => {
            let api = fields["apiVersion"].as_str().filter(|api| !api.is_empty()).unwrap_or("v1");
            vec![format!("k8s:enc:kms:{api}:{}", text(&fields["name"]))]
        }
        _ => {
            let name = |key: &Value| format!("k8s:enc:{kind}:v1:{}", text(&key["name"]));
            items(&fields["keys"]).map(name).collect()
        }
    }
}

/// The socket of a KMS provider. kube-apiserver uses only the path of the URL: in
/// `unix://run/kms.sock`, `run` is the host, so the path is `/kms.sock`.
pub fn socket(provider: &Value) -> Option<&str> {
    let rest = provider["kms"]["endpoint"].as_str()?.strip_prefix("unix:")?;
    let path = match rest.strip_prefix("//") {
        Some(rest) => &rest[rest.find('/')?..],
        None => rest,
    };
    (path.starts_with('/') && !path.starts_with("/@")).then_some(path)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_endpoint_is_parsed_as_kubernetes_does() {
        for (endpoint, path) in [
            ("unix:///run/kms.sock", Some("/run/kms.sock")),
            ("unix:/run/kms.sock", Some("/run/kms.sock")),
            ("unix:///@kms", None),
            ("unix://run/kms.sock", Some("/kms.sock")),
            ("unix:@kms", None),
            ("/run/kms.sock", None),
            ("tcp://127.0.0.1:1", None),
        ] {
            let provider = json!({ "kms": { "endpoint": endpoint } });
            assert_eq!(socket(&provider), path, "{endpoint}");
        }
    }
}
