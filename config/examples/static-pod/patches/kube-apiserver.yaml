# A kubeadm patch that runs kube-apiserver as user 65534. Install it in /etc/kubernetes/patches.
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 65534
    runAsGroup: 65534
