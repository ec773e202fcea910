//! Connects tests to a Vault cluster and its keys, without a daemon.

use std::path::Path;
use std::sync::Arc;

use vault_kms_proxy::config::settings::{
    AuthSettings, ClusterName, ClusterSettings, KekName, KekSettings, TlsSettings,
};
use vault_kms_proxy::tls::LoadedTls;
use vault_kms_proxy::transit::HttpTransitKey;
use vault_kms_proxy::vault::Cluster;

/// The cluster at these addresses, whose certificates `ca` has signed.
pub(crate) fn cluster_at(addresses: &[&str], ca: &Path, auth: AuthSettings) -> Arc<Cluster> {
    let settings = ClusterSettings {
        name: ClusterName::try_new("bao").unwrap(),
        addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
        proxies: Default::default(),
        namespace: None,
        auth_namespace: None,
        tls: TlsSettings { ca_file: Some(ca.to_owned()), ..TlsSettings::default() },
        auth,
        allow_plaintext: false,
    };
    let tls = LoadedTls::read(&settings.tls).unwrap();
    Cluster::connect(Arc::new(settings), &tls)
}

/// A Transit key of this cluster.
pub(crate) fn key_in(cluster: &Arc<Cluster>, mount: &str, key: &str) -> HttpTransitKey {
    let kek = KekSettings {
        name: KekName::try_new("kube-2026").unwrap(),
        transit_key: key.to_owned(),
        mount: mount.to_owned(),
        namespace: None,
        cluster: cluster.name().clone(),
        epoch: None,
        pinned_version: None,
        known_version: None,
    };
    HttpTransitKey::new(Arc::clone(cluster), &kek)
}
