# A machine configuration patch that runs the daemon on the control plane nodes of Talos 1.14. It
# has not been tested on Talos. See config/examples/talos/README.md.
#
# Talos replaces the files and the pod, so you can apply this patch again after each change.
apiVersion: v1alpha1
kind: EtcFileConfig
name: vault-kms-proxy/vault-plugin.yaml
mode: 0o644
contents: |
  keyNames: [prod-1]
  knownKeys: ["prod-1:v1@CREATION_TIME"] # copy this line from the file that vault.sh wrote
  transitPath: kms
  addr: [https://vault.example:8200] # every Vault node, or the load balancer
  # Remove vaultCACert if a public CA signed Vault's certificate.
  vaultCACert: /etc/vault-kms-proxy/ca.pem
  auth:
    appRole:
      mount: kms-prod-1
      roleID: prod-1
      secretIDFile: /etc/vault-kms-proxy/secret-id
  # 65534 is kube-apiserver's group. Every member of that group can decrypt every Secret.
  socket: { mode: "0660", group: "65534" }
  watchConfig: true # reload when this file changes
  # Outage protection keeps Secrets usable while Vault is down. See docs/concepts/security-model.md for
  # the trade-offs.
  outage: { enabled: true }
---
apiVersion: v1alpha1
kind: EtcFileConfig
name: vault-kms-proxy/ca.pem
mode: 0o644
contents: |
  Replace this line with the certificate of the CA that signed Vault's certificate.
---
apiVersion: v1alpha1
kind: KubeStaticPodConfig
name: vault-kms-proxy
pod:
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
    # Do not add `type` to these volumes. kubelet would check the type in its own container, where
    # these paths do not exist.
    volumes:
      - name: socket
        hostPath: { path: /run/vault-kms-proxy }
      - name: config
        hostPath: { path: /etc/vault-kms-proxy }
      - name: state
        hostPath: { path: /var/lib/vault-kms-proxy }
