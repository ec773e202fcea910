# For a new cluster only. Apply this patch before encryption.yaml. Talos appends lists when it
# merges a patch, so its generated secretbox key would otherwise remain the first provider and
# encrypt every Secret.
#
# Do not apply this patch to an existing cluster. The cluster's Secrets cannot be read without the
# secretbox key.
apiVersion: v1alpha1
kind: KubeEtcdEncryptionConfig
$patch: delete
