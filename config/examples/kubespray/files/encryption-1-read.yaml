# The first EncryptionConfiguration for an existing, unencrypted cluster. kube-apiserver can read encrypted Secrets, and
# still writes unencrypted ones. When every control plane node uses this file, continue with encryption-2-write.yaml.
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources:
      - secrets
    providers:
      - identity: {}
      - kms:
          apiVersion: v2
          name: vault-v2 # stored with every object: do not change it
          endpoint: unix:///run/vault-kms-proxy/kms.sock
