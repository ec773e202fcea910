//! A control plane whose nodes are created from user data, and are replaced instead of changed.

use std::collections::{BTreeMap, VecDeque};

use lab::{Context, FaultProxy, Machine, Site};

use super::{DECLARED_CLUSTERS, SecretsOnDisk, copy_known_keys, example, substitute};
use crate::kubeadm::{READY, block, etcdctl, wait_for};

/// The address of `kubernetes.example`, the `controlPlaneEndpoint` in the examples.
const LOAD_BALANCER: &str = "10.9.0.1:6443";

/// Every second, creates a Secret and lists all Secrets through this node's kube-apiserver, and logs the status codes.
const CLIENT: &str = r#"
send() {
    pki=/etc/kubernetes/pki
    curl --silent --output /dev/null --max-time 60 --cacert $pki/ca.crt \
        --cert $pki/apiserver-kubelet-client.crt --key $pki/apiserver-kubelet-client.key \
        "https://$(hostname):6443/api/v1/namespaces/default/secrets" "$@" >>/root/requests
}
while sleep 1; do
    send --write-out 'CREATE %{http_code}\n' --json '{"metadata":{"generateName":"s-"},"stringData":{"a":"hunter2"}}'
    send --write-out 'LIST %{http_code}\n'
done"#;

/// Returns an example with the address, the CA and the key of the site's prepared Vault.
pub(crate) async fn example_for_site(site: &Site, path: &str) -> lab::Result<String> {
    let with_key = copy_known_keys(site, &example(path)?).await?;
    let text = substitute(&with_key, "//vault.example:", "//vault-0.example:")?;
    let ca = std::fs::read_to_string(site.vault.ca_file())?;
    replace_block(&text, "REPLACE_WITH_THE_CA_CERTIFICATE_OF_VAULT", &ca)
}

/// Replaces the lines `old`, which are indented in `text`, with the lines `new`.
pub(crate) fn replace_block(text: &str, old: &str, new: &str) -> lab::Result<String> {
    let first_line = old.lines().next().unwrap_or_default();
    let indentation = text.lines().find_map(|line| line.strip_suffix(first_line));
    let indentation = indentation.context(format!("the example does not contain {first_line}"))?;
    let indent = |lines: &str| -> String {
        lines.lines().flat_map(|line| [indentation, line, "\n"]).collect()
    };
    substitute(text, &indent(old), &indent(new))
}

/// The control plane nodes, each with a client that writes and lists Secrets, and a load balancer in front of the oldest.
pub(crate) struct ControlPlane<'a> {
    site: &'a Site,
    /// The oldest comes first.
    nodes: VecDeque<Machine>,
    next_number: usize,
    load_balancer: FaultProxy,
}

impl<'a> ControlPlane<'a> {
    /// Starts only the load balancer. The first node will be `cp<first_number>`.
    pub(crate) async fn new(site: &'a Site, first_number: usize) -> lab::Result<Self> {
        let first_node = format!("10.9.0.{}:6443", 10 + first_number);
        let load_balancer = FaultProxy::start_at(LOAD_BALANCER.parse()?, &first_node).await?;
        Ok(Self { site, nodes: VecDeque::new(), next_number: first_number, load_balancer })
    }

    pub(crate) fn oldest(&self) -> &Machine {
        &self.nodes[0]
    }

    /// Boots a node, and waits until its kube-apiserver has written and listed Secrets, and all others have listed them
    /// afterwards.
    pub(crate) async fn add_node(&mut self, user_data: &str) -> lab::Result {
        let node = self.site.boot_with_cloud_init(self.next_number, user_data).await?;
        self.next_number += 1;
        let (code, output) = node.wait_for_cloud_init().await?;
        assert_eq!(code, 0, "{output}");
        wait_for(&node, READY).await?;
        node.write("client.sh", CLIENT).await?;
        node.run("systemd-run --unit=client sh /root/client.sh").await?;
        wait_for(&node, "grep 'CREATE 201' requests").await?;
        self.nodes.push_back(node);
        for node in &self.nodes {
            node.run(
                "kubectl --server=https://$(hostname):6443 get secrets --all-namespaces >/dev/null",
            )
            .await?;
        }
        Ok(())
    }

    /// Takes the oldest node out of the load balancer and removes it. Fails if any LIST on that node has failed.
    pub(crate) async fn remove_oldest_node(&mut self) -> lab::Result {
        let mut old = self.nodes.pop_front().context("there is no node")?;
        let successor = format!("{}:6443", self.oldest().address());
        self.load_balancer.refuse().await?;
        self.load_balancer = FaultProxy::start_at(LOAD_BALANCER.parse()?, &successor).await?;
        stop_client(&old).await?;

        old.run("kubeadm reset --force").await?;
        old.power_cut().await?;
        let members = etcdctl(self.oldest(), "member list").await?;
        assert!(!members.contains(old.name()), "{members}");
        self.oldest().run(&format!("kubectl delete node {}", old.name())).await.map(drop)
    }

    /// Replaces the oldest node as a rolling update does: the new node joins before the old one leaves.
    pub(crate) async fn replace_oldest_node(&mut self, user_data: &str) -> lab::Result {
        self.add_node(user_data).await?;
        self.remove_oldest_node().await
    }

    /// Asserts that no etcd member has ever stored an unencrypted Secret.
    pub(crate) async fn assert_never_unencrypted(&self) -> lab::Result {
        for node in &self.nodes {
            SecretsOnDisk::assert_all_encrypted(node).await?;
        }
        Ok(())
    }

    /// Runs the documented command that encrypts the Secrets of an existing cluster, and checks the result in etcd.
    pub(crate) async fn encrypt_existing_secrets(&self) -> lab::Result {
        let node = self.oldest();
        let current_values = "get --prefix /registry/secrets/ | strings";
        assert!(etcdctl(node, current_values).await?.contains("hunter2"));
        node.run(&block(DECLARED_CLUSTERS, "## Encrypt an existing cluster", "vault-kms-proxy")?)
            .await?;
        assert!(!etcdctl(node, current_values).await?.contains("hunter2"));
        Ok(())
    }

    /// Stops the clients. Fails if any LIST has failed.
    pub(crate) async fn stop_clients(&self) -> lab::Result {
        for node in &self.nodes {
            stop_client(node).await?;
        }
        Ok(())
    }
}

async fn stop_client(node: &Machine) -> lab::Result {
    node.run("systemctl stop client").await?;
    let requests = std::fs::read_to_string(node.path("root/requests")?)?;
    let mut results = BTreeMap::<&str, usize>::new();
    for result in requests.lines() {
        *results.entry(result).or_default() += 1;
    }
    println!("Requests on {}: {results:?}", node.name());
    // A write may be lost when etcd elects a new leader.
    let lists: Vec<_> = results.keys().filter(|result| result.starts_with("LIST")).collect();
    assert_eq!(lists, [&"LIST 200"], "{results:?}");
    Ok(())
}
