# The EncryptionConfiguration for a new cluster. Install it on every control plane node, byte for byte, as
# /etc/kubernetes/encryption/config.yaml. It contains no secret.
#
# It has no `identity` provider, so kube-apiserver cannot read unencrypted Secrets. An existing cluster needs
# encryption-1-read.yaml and encryption-2-write.yaml first.
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources:
      - secrets
    providers:
      - kms:
          apiVersion: v2
          name: vault-v2 # stored with every object: do not change it
          endpoint: unix:///run/vault-kms-proxy/kms.sock
