# The second EncryptionConfiguration for an existing, unencrypted cluster. kube-apiserver encrypts the Secrets that it
# writes, and can still read unencrypted ones.
#
# Do not install this file before every control plane node uses encryption-1-read.yaml. A kube-apiserver that cannot
# decrypt one Secret cannot list any.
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
      - identity: {}
