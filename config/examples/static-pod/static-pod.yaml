# Runs the daemon as a static pod, which kubelet starts without kube-apiserver. Install this file on
# every control plane node as /etc/kubernetes/manifests/vault-kms-proxy.yaml. See
# docs/get-started/static-pod.md.
apiVersion: v1
kind: Pod
metadata:
  name: vault-kms-proxy
  namespace: kube-system
  labels:
    component: vault-kms-proxy
    tier: control-plane
spec:
  # Use the host's network and DNS, because the pod network and the cluster's DNS depend on
  # kube-apiserver.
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
      image: registry.example/vault-kms-proxy:0.5.0 # pin the digest
      imagePullPolicy: IfNotPresent # a node must be able to start while the registry is down
      command:
        - /usr/bin/vault-kms-proxy
        - serve
        - --config=/etc/vault-kms-proxy/vault-plugin.yaml
      # Do not probe /readyz. It depends on Vault, so kubelet would restart every daemon during a
      # Vault outage.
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
        # There is no CPU limit, because throttling would slow down the control plane.
        requests: { cpu: 50m, memory: 64Mi }
      securityContext:
        runAsUser: 0 # the secret ID and the mounted directories belong to root
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
        seccompProfile: { type: RuntimeDefault }
      volumeMounts:
        - { name: socket, mountPath: /run/vault-kms-proxy }
        - { name: config, mountPath: /etc/vault-kms-proxy, readOnly: true }
        - { name: state, mountPath: /var/lib/vault-kms-proxy }
  volumes:
    # Mount the directory rather than the socket, both here and in kube-apiserver's pod, because the
    # daemon creates a new socket each time it starts.
    - name: socket
      hostPath: { path: /run/vault-kms-proxy, type: DirectoryOrCreate }
    - name: config
      hostPath: { path: /etc/vault-kms-proxy, type: Directory }
    - name: state
      hostPath: { path: /var/lib/vault-kms-proxy, type: DirectoryOrCreate }
