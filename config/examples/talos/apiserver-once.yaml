# A machine configuration patch that mounts the daemon's socket in kube-apiserver. See
# config/examples/talos/README.md.
#
# Do not apply this patch to a node twice. Talos would add the volume again, and kubelet rejects
# all static pods of Talos if one has a duplicate volume.
#
# Only the deprecated cluster.apiServer section can mount a volume. Talos rejects a configuration
# that has both that section and KubeAPIServerConfig, so this patch deletes KubeAPIServerConfig.
apiVersion: v1alpha1
kind: KubeAPIServerConfig
$patch: delete
---
cluster:
  apiServer:
    # Set this to the Kubernetes version of your cluster.
    image: registry.k8s.io/kube-apiserver:v1.36.0
    extraArgs:
      encryption-provider-config-automatic-reload: "true"
    extraVolumes:
      - hostPath: /run/vault-kms-proxy
        mountPath: /run/vault-kms-proxy
        readonly: true
