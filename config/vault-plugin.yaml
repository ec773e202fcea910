# The smallest configuration. `vault.sh setup` prints it for your cluster. reference.yaml shows all settings.
keyNames: [prod-1]                          # Transit keys: the first encrypts, all decrypt
transitPath: kms                            # the mount path of the keys; vault.sh creates this one
addr: [https://vault.example:8200]          # every Vault node, or the load balancer
#vaultCACert: /etc/vault-kms-proxy/ca.pem   # if a private CA signed Vault's certificate
# The login: kubeadm gives this certificate only to the control-plane nodes of this cluster.
clientCert: /etc/kubernetes/pki/apiserver-etcd-client.crt
clientKey: /etc/kubernetes/pki/apiserver-etcd-client.key
auth: { cert: { mount: kms-prod-1 } }       # the auth mount that vault.sh creates for this cluster
# Secrets stay usable while Vault is down; docs/outage-protection.md says what this costs. Write `false` as long
# as another KMS plugin or an older version runs in this cluster: it cannot read these Secrets.
outage: { enabled: true }
