# A minimal configuration. `vault.sh setup` writes one for your cluster. See reference.yaml for all
# settings.

# The Transit keys. The first key is used to encrypt, and any of them can decrypt.
keyNames: [prod-1]
# The creation time of each key's oldest version, so that no node encrypts with another key of the same
# name. `vault-kms-proxy check --online` prints the line for your key.
#knownKeys: ["prod-1:v1@CREATION_TIME"]
transitPath: kms                            # the Transit mount path; vault.sh creates this mount
addr: [https://vault.example:8200]          # every Vault node, or the load balancer
#vaultCACert: /etc/vault-kms-proxy/ca.pem   # if a private CA signed Vault's certificate
auth:
  appRole:
    mount: kms-prod-1                       # the auth mount that vault.sh creates for this cluster
    roleID: prod-1
    secretIDFile: /etc/vault-kms-proxy/secret-id
# Outage protection keeps Secrets usable while Vault is down. See docs/concepts/security-model.md for the
# trade-offs. If you replace another KMS plugin in place, keep it disabled until the migration is
# finished, because that plugin cannot decrypt Secrets that are written with it enabled.
outage: { enabled: true }
