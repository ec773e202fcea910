# Install this file on every server node in /etc/rancher/k3s/config.yaml.d. See
# config/examples/k3s/README.md.
#
# The `+` appends to the values from config.yaml and from earlier drop-ins. Do not set the same
# option without `+` in a later drop-in. That would remove these values, and kube-apiserver would no
# longer be able to read Secrets.
kube-apiserver-arg+:
  - encryption-provider-config=/etc/kubernetes/encryption/config.yaml
  - encryption-provider-config-automatic-reload=true
