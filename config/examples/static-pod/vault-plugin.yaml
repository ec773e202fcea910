# The daemon's configuration. Install it as /etc/vault-kms-proxy/vault-plugin.yaml. It contains no secret.
keyNames: [prod-1]
transitPath: kms
addr: [https://vault.example:8200] # every Vault node, or the load balancer
vaultCACert: /etc/vault-kms-proxy/ca.pem # remove this line if a public CA signed Vault's certificate
clientCert: /etc/kubernetes/pki/apiserver-etcd-client.crt
clientKey: /etc/kubernetes/pki/apiserver-etcd-client.key
auth: { cert: { mount: kms-prod-1 } }
socket: { mode: "0660", group: "65534" } # kube-apiserver's group; every member can decrypt every Secret
watchConfig: true # reload when this file changes
# Keeps Secrets usable while Vault is down. docs/outage-protection.md describes the security trade-off.
outage: { enabled: true }
