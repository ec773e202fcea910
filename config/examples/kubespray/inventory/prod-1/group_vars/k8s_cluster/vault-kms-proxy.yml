# Variables for the playbook vault-kms-proxy.yml.

# The cluster name that you passed to vault.sh. It selects the cluster's directory.
vault_kms_proxy_cluster: prod-1
# The EncryptionConfiguration to install, from the playbook's files/ directory. Use encryption.yaml
# for a new cluster. For an existing cluster, follow "Encrypt an existing cluster" in
# config/examples/kubespray/README.md.
vault_kms_proxy_encryption_config: encryption.yaml

# Variables for Kubespray. Ansible does not merge variables, so if your inventory already sets one
# of them, combine both values in one place.

# Keep this `false`. Otherwise, Kubespray also passes its own EncryptionConfiguration to
# kube-apiserver.
kube_encrypt_secret_data: false

kube_kubeadm_apiserver_extra_args:
  encryption-provider-config: /etc/kubernetes/encryption/config.yaml
  encryption-provider-config-automatic-reload: "true"

apiserver_extra_volumes:
  - name: encryption
    hostPath: /etc/kubernetes/encryption
    mountPath: /etc/kubernetes/encryption
    readOnly: true
  - name: vault-kms-proxy
    hostPath: /run/vault-kms-proxy
    mountPath: /run/vault-kms-proxy
    readOnly: true
