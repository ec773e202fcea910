# Runs the daemon as a static pod, which kubelet starts without kube-apiserver. Install this file on every control plane
# node as /etc/kubernetes/manifests/vault-kms-proxy.yaml. See docs/get-started/static-pod.md.
apiVersion: v1
kind: Pod
metadata:
  name: vault-kms-proxy
  namespace: kube-system
  labels:
    component: vault-kms-proxy
    tier: control-plane
spec:
  # The pod network and the cluster's DNS depend on kube-apiserver.
  hostNetwork: true
  dnsPolicy: Default
  priorityClassName: system-node-critical
  automountServiceAccountToken: false
  enableServiceLinks: false
  restartPolicy: Always
  terminationGracePeriodSeconds: 30 # longer than shutdownGrace
  securityContext:
    supplementalGroups: [65534] # lets the daemon assign the socket to kube-apiserver's group
  containers:
    - name: vault-kms-proxy
      image: registry.example/vault-kms-proxy:0.4.0 # pin the digest
      imagePullPolicy: IfNotPresent # a node must be able to start while the registry is down
      command:
        - /usr/bin/vault-kms-proxy
        - serve
        - --config=/etc/vault-kms-proxy/vault-plugin.yaml
      # Do not probe /readyz. It depends on Vault, so an outage would restart every daemon.
      livenessProbe:
        exec:
          command:
            - /usr/bin/vault-kms-proxy
            - probe
            - --socket=/run/vault-kms-proxy/kms.sock
        initialDelaySeconds: 10
        periodSeconds: 10
        timeoutSeconds: 10 # the command gives up after 6 seconds
        failureThreshold: 6
      resources:
        requests: { cpu: 50m, memory: 64Mi } # no CPU limit, because throttling would slow down the control plane
      securityContext:
        runAsUser: 0 # the directories for the socket and the state belong to root
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        # The client key belongs to kube-apiserver's user. Do not use DAC_READ_SEARCH instead: it also allows
        # open_by_handle_at(2), which reaches files outside the mounts.
        capabilities: { drop: [ALL], add: [DAC_OVERRIDE] }
        seccompProfile: { type: RuntimeDefault }
      volumeMounts:
        - { name: socket, mountPath: /run/vault-kms-proxy }
        - { name: config, mountPath: /etc/vault-kms-proxy, readOnly: true }
        - { name: state, mountPath: /var/lib/vault-kms-proxy }
        - { name: pki-cert, mountPath: /etc/kubernetes/pki/apiserver-etcd-client.crt, readOnly: true }
        - { name: pki-key, mountPath: /etc/kubernetes/pki/apiserver-etcd-client.key, readOnly: true }
  volumes:
    # Mount the directory, here and in kube-apiserver's pod. The daemon creates a new socket at every start.
    - name: socket
      hostPath: { path: /run/vault-kms-proxy, type: DirectoryOrCreate }
    - name: config
      hostPath: { path: /etc/vault-kms-proxy, type: Directory }
    - name: state
      hostPath: { path: /var/lib/vault-kms-proxy, type: DirectoryOrCreate }
    # Only these two files, because their directory also contains the keys of the CAs. kubeadm renews them in place, so
    # the pod sees a renewed certificate. Keep `type: File`, which makes kubelet wait until the files exist.
    - name: pki-cert
      hostPath: { path: /etc/kubernetes/pki/apiserver-etcd-client.crt, type: File }
    - name: pki-key
      hostPath: { path: /etc/kubernetes/pki/apiserver-etcd-client.key, type: File }
