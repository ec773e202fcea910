# The daemon's configuration. Install it on every server as /etc/vault-kms-proxy/vault-plugin.yaml. It contains no secret.
keyNames: [prod-1]
transitPath: kms
# List every Vault node, or the load balancer.
addr: [https://vault.example:8200]
# Remove this line if a public CA signed Vault's certificate.
vaultCACert: /etc/vault-kms-proxy/ca.pem
# The Vault namespace of the Transit key and the auth mount, if they are in one.
#namespace: platform
auth:
  appRole:
    mount: kms-prod-1.approle
    # Each server has its own role, so these two files differ between servers. Do not commit them.
    roleIDFile: /etc/vault-kms-proxy/role-id
    secretIDFile: /etc/vault-kms-proxy/secret-id
# Keeps Secrets usable while Vault is down. docs/outage-protection.md describes the security trade-off.
outage:
  enabled: true
