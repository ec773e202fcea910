# A machine configuration patch that replaces the whole EncryptionConfiguration.
#
# Do not apply it unchanged to an existing cluster. It would delete the static key of Talos, without
# which the cluster's Secrets cannot be read. See config/examples/talos/README.md.
#
# Keep the first document. Without it, Talos appends to the current list of resources, and the
# current provider continues to encrypt every Secret.
apiVersion: v1alpha1
kind: KubeEtcdEncryptionConfig
$patch: delete
---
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
