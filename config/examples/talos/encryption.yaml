# The EncryptionConfiguration of a new cluster, as a machine configuration patch. Apply it after
# remove-static-key.yaml.
apiVersion: v1alpha1
kind: KubeEtcdEncryptionConfig
config:
  resources:
    - resources:
        - secrets
      providers:
        - kms:
            apiVersion: v2
            # Do not change this name. It is stored in every encrypted object, and is needed to
            # decrypt the object.
            name: vault-v2
            endpoint: unix:///run/vault-kms-proxy/kms.sock
