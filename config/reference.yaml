# An example of every vault-kms-proxy setting, for a daemon that uses one Vault or OpenBao cluster.
#
# Only keyNames, addr and an auth method are required. To use several Vault clusters, see
# several-clusters.yaml. docs/reference/configuration.md describes every setting.
#
# Check the file:    vault-kms-proxy check --config vault-plugin.yaml
# Apply a change:    vault-kms-proxy reload   (SIGHUP)

# The Transit keys. The first key is used to encrypt, and any of them can decrypt. To switch to
# another key, add it to the end of the list on every control plane node, then move it to the front
# on every node. Every ciphertext contains its key's name, so do not remove a key while any object
# still needs it.
keyNames:
  - kube-2026
  # A key can also be a mapping, for example if its name in Vault differs from its name in
  # ciphertexts. Do not change `name`, because existing ciphertexts refer to it.
  # `epoch` is an arbitrary label. Change it only after the Transit key was deleted or replaced, to
  # acknowledge that its old versions are lost. The daemon then reports new key IDs.
  # In an emergency, `activeVersion: 3` pins the version that is used for encryption.
  - name: kube-2025
    transitKey: kube-secret-enc-key # default: the value of `name`
    mount: transit                  # default: transitPath
    namespace: platform             # default: the top-level `namespace`
    epoch: "1"

# The address of every Vault node, or of the load balancer in front of them. If one Vault node
# fails, the daemon fails over to another. If one is slow, the daemon tries the next one in
# parallel. Never list a restored copy of Vault, because the Secrets that it encrypts can be lost.
addr:
  - https://vault-0.example:8200
  - https://vault-1.example:8200
  - https://vault-2.example:8200

# Authentication. Configure exactly one auth method. Files are reread at each login. To log in with
# a changed file immediately, reload the daemon.
roleID: 5a3d7a2c-0f6b-4b8e-9f0e-0c5f1c1f7d11 # or roleIDFile
secretIDFile: /etc/vault-kms-proxy/secret-id # mode 0640, readable by the group vault-kms-proxy
#tokenFile: /run/vault-agent/token           # a token that another program renews
#token: …                                    # a token or secretID in this file causes a warning

# With roleID, the daemon logs in at <authPath>/approle. This setting is compatible with Oracle's
# KMS plugin for Vault, which vault-kms-proxy can replace. Default: auth.
authPath: auth

# As an alternative to the settings above, the `auth` section supports every auth method. It can
# also set a custom `mount`, or log in to a namespace other than the one that contains the Transit
# keys. See docs/reference/configuration.md for how to set up each method in Vault.
#auth:
#  namespace: root # default: the top-level `namespace`
#  appRole: { roleID: …, secretIDFile: … }
#  jwt: { role: kms, tokenFile: /run/spire/vault.jwt }
#  cert: { role: kms } # requires clientCert and clientKey
#  userpass: { username: kms, passwordFile: … } # or password
#  # Vault verifies this token by calling a kube-apiserver. Use this method only if that
#  # kube-apiserver does not depend on this daemon.
#  kubernetes: { role: kms, tokenFile: … }

# Where the Transit secrets engine is mounted. Default: transit.
transitPath: transit

# The Vault namespace of the auth method, and of Transit keys that do not set `namespace`. Default:
# none.
namespace: platform

# TLS files in PEM format. If vaultCACert is not set, the daemon trusts the built-in public CAs.
# clientCert and clientKey may refer to the same file.
vaultCACert: /etc/vault-kms-proxy/ca.pem
clientCert: /etc/vault-kms-proxy/client.pem
clientKey: /etc/vault-kms-proxy/client-key.pem # mode 0640, readable by the group vault-kms-proxy

# The name in Vault's TLS certificate, if it differs from the host in `addr`.
tlsServerName: vault.example

# Set this to `true` to allow non-loopback http:// addresses. Do so only if the traffic is encrypted
# by other means, such as WireGuard or IPsec.
allowPlaintext: false

# ---------------------------------------------------------------------------------------
# All values below are the defaults, except `owner`, `group`, `legacy`, `traces.endpoint`,
# `knownKeys` and `retired`.

# The socket that kube-apiserver connects to. In the EncryptionConfiguration, the endpoint is
# unix:// followed by this path.
socket:
  path: /run/vault-kms-proxy/kms.sock
  mode: "0600"                        # use "0660" to let `group` connect
  owner: root                         # default: the daemon's own user
  group: kube-apiserver               # default: the daemon's own group
  sharedDirectory: false              # true allows a directory with mode 0777, such as an emptyDir

# `refresh` is how often the daemon checks for new key versions. `activationDelay` is how old a
# version must be before it is used for encryption (at most 30d). If it is at least 1.5 times
# `refresh`, all control plane nodes switch at the same time, based on Vault's clock.
rotation:
  refresh: 60s
  activationDelay: 120s

# The format of new ciphertexts: `named` writes `<name>:vN:…`, and `vault` writes `vault:vN:…`. Use
# `vault` if other KMS plugins must be able to read the ciphertexts.
write:
  format: named

# The Transit key to try first for ciphertexts without a key name, such as the `vault:vN:…`
# ciphertexts that other plugins write. The remaining keys are then tried in order.
legacy:
  key: kube-2025

# kube-apiserver polls the plugin's health with the KMS v2 Status call. If Vault becomes
# unavailable, Status keeps reporting `ok` for this long after the last successful call to Vault.
status:
  grace: 120s

# Outage protection keeps kube-apiserver working while Vault is unavailable. The daemon derives a
# local key from each Transit key version, and uses it to encrypt and decrypt. See
# docs/concepts/security-model.md for the trade-offs. If you replace another KMS plugin in place,
# keep this disabled until the migration is finished, because that plugin cannot decrypt the
# resulting ciphertexts.
outage:
  # Off if the setting is absent. The package's file, and the files that vault.sh and the Terraform
  # module write, turn it on.
  enabled: false
  # How long a local key remains usable after Vault last verified it.
  maxAge: 12h
  # How often the daemon verifies each local key by asking Vault to decrypt the key's encrypted
  # copy.
  testInterval: 60s
  # A file with the 32-byte key that encrypts the local keys on disk. The package provides it.
  # Without this file, a restart of the daemon during an outage ends outage protection.
  stateKeyFile: /run/vault-kms-proxy-state-key/key

# Where to serve /livez, /readyz, /metrics, /statusz and /configz: an address, a list of addresses,
# or `off`. /statusz and /configz are served only over a loopback address.
admin:
  listen: 127.0.0.1:9480

log:
  level: info  # error, warn, info, debug, trace; per module: info,vault_kms_proxy::vault=debug
  format: text # or json

# Export traces using OTLP. Tracing is disabled unless an endpoint is set.
traces:
  endpoint: http://127.0.0.1:4317
  protocol: grpc  # or http/protobuf, usually on port 4318
  sampleRatio: 1.0

# How long in-flight calls may take to finish after SIGTERM.
shutdownGrace: 10s

# How long a reload waits for the Transit keys and Vault clusters that it adds or changes to become
# ready. Only the first key in keyNames has to be available for the reload to succeed.
reloadTimeout: 15s

# Set this to `true` to reload this file whenever its content changes, without SIGHUP.
watchConfig: false

# For each name in keyNames, one version of its Transit key and that version's creation time in
# seconds. Even a new node then refuses another key of the same name.
knownKeys: ["kube-2026:v1@1767225600"]

# Transit keys that are no longer needed. A reload can remove a key from keyNames only if the key is
# listed here.
retired: [kube-2024]

# Where the daemon records the key versions that it has seen. At startup, it uses this record to
# detect whether a Transit key was deleted or restored from a backup while the daemon was stopped.
stateDir: /var/lib/vault-kms-proxy
