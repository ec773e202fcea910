# The flags and volumes that kube-apiserver needs, in kubeadm's configuration.
# docs/get-started/declared-clusters.md explains what must be on a node before kubeadm runs. In a
# running cluster, `vault-kms-proxy enable` adds these flags and volumes.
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
