# A vault-kms-proxy configuration with Transit keys in several Vault clusters. This example migrates
# from Vault to OpenBao.
# Every setting in reference.yaml from `socket` onward can also be used here.

# The Transit key is called `kube` in both Vault clusters. Ciphertexts identify a key by its `name`,
# so each entry needs a unique `name`. The first key is used to encrypt, and both can decrypt.
keyNames:
  - { name: kube-2026, transitKey: kube, cluster: bao }
  # Pinning a version with activeVersion causes a warning.
  - { name: kube, cluster: vault, mount: team/transit, activeVersion: 7 }
# Each entry begins with a `name` from keyNames, not with the `transitKey`. Use the oldest version
# that each Vault cluster lists for your key, with its creation time.
knownKeys: ["kube-2026:v1@1767225600", "kube:v5@1704067200"]

clusters:
  bao:
    addr: [https://bao-0.example:8200, https://bao-1.example:8200, https://bao-2.example:8200]
    vaultCACert: /etc/vault-kms-proxy/bao-ca.pem
    clientCert: /etc/vault-kms-proxy/client.pem
    clientKey: /etc/vault-kms-proxy/client-key.pem
    tlsServerName: bao.example
    allowPlaintext: false
    auth:
      appRole:
        roleID: 5a3d7a2c-0f6b-4b8e-9f0e-0c5f1c1f7d11 # or roleIDFile
        secretIDFile: /etc/vault-kms-proxy/secret-id # or secretID, which causes a warning
        mount: approle                               # mounted at auth/approle
  vault:
    addr: https://vault.example:8200
    namespace: ops
    transitPath: transit
    auth:
      tokenFile: /run/vault-agent/token # or token, which causes a warning
