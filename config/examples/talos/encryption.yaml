# The EncryptionConfiguration of a new cluster, as a machine configuration patch. Apply it after remove-static-key.yaml.
apiVersion: v1alpha1
kind: KubeEtcdEncryptionConfig
config:
  resources:
    - resources:
        - secrets
      providers:
        - kms:
            apiVersion: v2
            name: vault-v2 # stored with every object: do not change it
            endpoint: unix:///run/vault-kms-proxy/kms.sock
