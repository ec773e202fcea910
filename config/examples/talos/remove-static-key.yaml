# For a new cluster only. Apply this patch before encryption.yaml. Talos appends lists when it merges a patch, so its
# generated secretbox key would otherwise stay first and encrypt every Secret.
#
# Do not apply this patch to an existing cluster. Its Secrets cannot be read without that key.
apiVersion: v1alpha1
kind: KubeEtcdEncryptionConfig
$patch: delete
