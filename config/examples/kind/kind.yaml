# The cluster that try.sh creates. kube-apiserver gets the same volumes as in ../static-pod/kubeadm.yaml. try.sh adds
# the flags later, because kind cannot load the daemon's image before it runs kubeadm.
apiVersion: kind.x-k8s.io/v1alpha4
kind: Cluster
kubeadmConfigPatches:
  # Do not add an apiVersion. kind uses v1beta3 or v1beta4, depending on the version of Kubernetes, and silently ignores
  # a patch for the other one.
  - |
    kind: ClusterConfiguration
    apiServer:
      extraVolumes:
        - name: encryption
          hostPath: /etc/kubernetes/encryption
          mountPath: /etc/kubernetes/encryption
          readOnly: true
          pathType: DirectoryOrCreate
        - name: vault-kms-proxy
          hostPath: /run/vault-kms-proxy
          mountPath: /run/vault-kms-proxy
          readOnly: true
          pathType: DirectoryOrCreate
