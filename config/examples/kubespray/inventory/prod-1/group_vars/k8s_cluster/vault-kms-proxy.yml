# Variables for the playbook vault-kms-proxy.yml.

# The name that was given to vault.sh. It selects the Transit key and the auth mount.
vault_kms_proxy_cluster: prod-1
# Every Vault node, or the load balancer.
vault_kms_proxy_addresses: [https://vault.example:8200]
# A file in files/. This one is only for a new cluster.
vault_kms_proxy_encryption_config: encryption.yaml

# Variables for Kubespray. Ansible does not merge variables, so if your inventory already sets one of them, combine both
# values in one place.

# With `true`, Kubespray would pass its own EncryptionConfiguration too.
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
