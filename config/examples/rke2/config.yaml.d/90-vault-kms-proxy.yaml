# Install this file on every server node in /etc/rancher/rke2/config.yaml.d. See
# config/examples/k3s/README.md.
#
# The `+` appends to the values from config.yaml and from earlier drop-ins. Do not set the same
# option without `+` in a later drop-in. That would remove these values, and kube-apiserver would no
# longer be able to read Secrets.
kube-apiserver-arg+:
  - encryption-provider-config=/etc/kubernetes/encryption/config.yaml
  - encryption-provider-config-automatic-reload=true
# kube-apiserver runs in a pod, and needs the daemon's socket. RKE2 mounts the
# EncryptionConfiguration automatically. Do not add a fourth field, because RKE2 then ignores `ro`.
kube-apiserver-extra-mount+:
  - /run/vault-kms-proxy:/run/vault-kms-proxy:ro
