# Runs the daemon as a static pod. Copy it to /etc/kubernetes/manifests on each control-plane node.
# With systemd, prefer the units in config/systemd: they keep the socket open while the daemon
# restarts. kubelet starts static pods without kube-apiserver.
apiVersion: v1
kind: Pod
metadata:
  name: vault-kms-proxy
  namespace: kube-system
  labels:
    component: vault-kms-proxy
    tier: control-plane
spec:
  # The pod network and its DNS need kube-apiserver.
  hostNetwork: true
  dnsPolicy: Default
  # Not evicted, and killed among the last when memory runs out.
  priorityClassName: system-node-critical
  automountServiceAccountToken: false
  enableServiceLinks: false
  restartPolicy: Always
  # Longer than shutdownGrace.
  terminationGracePeriodSeconds: 30
  containers:
    - name: vault-kms-proxy
      image: registry.example/vault-kms-proxy:0.4.0 # pin the digest
      imagePullPolicy: IfNotPresent # a node must start without its registry
      command:
        - /usr/bin/vault-kms-proxy
        - serve
        - --config=/etc/vault-kms-proxy/vault-plugin.yaml
      # Calls only KMS v1 Version, which needs neither Vault nor the admin port. /readyz depends on
      # Vault, so an outage would restart every daemon. If you set socket.path, write the same path
      # here. A readiness probe is not needed, because no Service uses this pod.
      livenessProbe:
        exec:
          command:
            - /usr/bin/vault-kms-proxy
            - probe
            - --socket=/run/vault-kms-proxy/kms.sock
        initialDelaySeconds: 10
        periodSeconds: 10
        timeoutSeconds: 10 # the command gives up after 6 s
        failureThreshold: 6
      resources:
        requests: { cpu: 50m, memory: 64Mi }
        # No CPU limit: throttling the daemon slows down the control plane.
      securityContext:
        # Like kube-apiserver with kubeadm.
        runAsUser: 0
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
        seccompProfile: { type: RuntimeDefault }
      volumeMounts:
        - { name: socket, mountPath: /run/vault-kms-proxy }
        - { name: config, mountPath: /etc/vault-kms-proxy, readOnly: true }
        - { name: state, mountPath: /var/lib/vault-kms-proxy }
  volumes:
    # Mount the folder here and in kube-apiserver's pod, not the socket: a restart of the daemon
    # creates a new socket, and a mounted one would still be the old one.
    - name: socket
      hostPath: { path: /run/vault-kms-proxy, type: DirectoryOrCreate }
    - name: config
      hostPath: { path: /etc/vault-kms-proxy, type: Directory }
    # stateDir: which key versions the daemon has seen.
    - name: state
      hostPath: { path: /var/lib/vault-kms-proxy, type: DirectoryOrCreate }
