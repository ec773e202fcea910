# The daemon's configuration. Install it as /etc/vault-kms-proxy/vault-plugin.yaml. It contains no
# secret.
keyNames: [prod-1]
knownKeys: ["prod-1:v1@CREATION_TIME"] # copy this line from the file that vault.sh wrote
transitPath: kms
addr: [https://vault.example:8200] # every Vault node, or the load balancer
# Remove vaultCACert if a public CA signed Vault's certificate.
vaultCACert: /etc/vault-kms-proxy/ca.pem
auth:
  appRole:
    mount: kms-prod-1
    roleID: prod-1
    secretIDFile: /etc/vault-kms-proxy/secret-id
# 65534 is kube-apiserver's group. Every member of that group can decrypt every Secret.
socket: { mode: "0660", group: "65534" }
watchConfig: true # reload when this file changes
# Outage protection keeps Secrets usable while Vault is down. See docs/concepts/security-model.md for the
# trade-offs.
outage: { enabled: true }
