# Runs the daemon as a sidecar of the kube-apiserver of a hosted control plane, here in the namespace `prod-1`.
# docs/sidecar.md has the steps.
apiVersion: v1
kind: ConfigMap
metadata: { name: vault-kms-proxy, namespace: prod-1 }
data:
  vault-plugin.yaml: |
    keyNames: [prod-1] # each hosted cluster needs its own Transit key
    transitPath: kms
    addr: [https://vault.example:8200]
    #vaultCACert: /etc/vault-kms-proxy/ca.pem # if a private CA signed Vault's certificate: add the file below
    auth:
      jwt: { mount: seed-1, role: prod-1, tokenFile: /var/run/secrets/vault/token }
    socket: { sharedDirectory: true } # an emptyDir has mode 0777
    watchConfig: true # reload when this ConfigMap changes
  encryption.yaml: |
    apiVersion: apiserver.config.k8s.io/v1
    kind: EncryptionConfiguration
    resources:
      - resources: [secrets]
        providers:
          - identity: {} # move this line to the end when every kube-apiserver uses this file
          - kms:
              apiVersion: v2
              name: vault-v2 # stored with every object: never change it
              endpoint: unix:///run/vault-kms-proxy/kms.sock
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: kube-apiserver, namespace: prod-1 }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: kube-apiserver, namespace: prod-1 }
spec:
  replicas: 2
  strategy:
    rollingUpdate: { maxUnavailable: 0 } # if a new pod does not start, the old ones stay
  selector: { matchLabels: { app: kube-apiserver } }
  template:
    metadata: { labels: { app: kube-apiserver } }
    spec:
      serviceAccountName: kube-apiserver
      automountServiceAccountToken: false
      # The daemon accepts calls from its own user and root. fsGroup hides the token from other users.
      securityContext: { runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532 }
      initContainers:
        - name: vault-kms-proxy
          image: registry.example/vault-kms-proxy:0.4.0 # pin the digest
          restartPolicy: Always # makes it a sidecar, which starts before kube-apiserver and stops after it
          args: [serve]
          # kube-apiserver starts when this probe succeeds. Neither probe needs Vault.
          startupProbe:
            exec:
              command:
                - /usr/bin/vault-kms-proxy
                - probe
                - --socket=/run/vault-kms-proxy/kms.sock
            periodSeconds: 1
            timeoutSeconds: 10 # the command gives up after 6 s
            failureThreshold: 60
          livenessProbe:
            exec:
              command:
                - /usr/bin/vault-kms-proxy
                - probe
                - --socket=/run/vault-kms-proxy/kms.sock
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: { cpu: 50m, memory: 64Mi } # no CPU limit: it would slow down the control plane
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: kms-socket, mountPath: /run/vault-kms-proxy }
            - { name: kms-config, mountPath: /etc/vault-kms-proxy, readOnly: true }
            - { name: kms-token, mountPath: /var/run/secrets/vault, readOnly: true }
            - { name: kms-state, mountPath: /var/lib } # the daemon creates a private folder in it
      containers:
        - name: kube-apiserver
          image: registry.k8s.io/kube-apiserver:v1.36.0
          command:
            - kube-apiserver # add its other flags
            - --encryption-provider-config=/etc/vault-kms-proxy/encryption.yaml
            - --encryption-provider-config-automatic-reload=true
          # With /readyz alone, an outage of Vault would remove every pod from the Service.
          readinessProbe:
            httpGet: { path: "/readyz?exclude=kms-providers", port: 6443, scheme: HTTPS }
          volumeMounts:
            - { name: kms-socket, mountPath: /run/vault-kms-proxy }
            - { name: kms-config, mountPath: /etc/vault-kms-proxy, readOnly: true }
      volumes:
        - name: kms-socket
          emptyDir: {}
        - name: kms-state
          emptyDir: {}
        - name: kms-config
          configMap: { name: vault-kms-proxy }
        - name: kms-token # from the cluster in which this pod runs; kubelet renews it
          projected:
            sources:
              - serviceAccountToken: { audience: vault, expirationSeconds: 3600, path: token }
