# Pass this file to `kubeadm init --config`. Add your own settings to both YAML documents.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
patches:
  directory: /etc/kubernetes/patches
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
controlPlaneEndpoint: kubernetes.example:6443 # the load balancer
apiServer:
  extraArgs:
    - name: encryption-provider-config
      value: /etc/kubernetes/encryption/config.yaml
    - name: encryption-provider-config-automatic-reload
      value: "true"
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
