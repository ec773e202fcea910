# Runs the daemon as a kube-apiserver sidecar in a hosted control plane. This example uses the
# namespace `prod-1` in a host cluster named `host-1`. See config/kubernetes/README.md for the procedure.
apiVersion: v1
kind: ConfigMap
metadata: { name: vault-kms-proxy, namespace: prod-1 }
data:
  vault-plugin.yaml: |
    keyNames: [prod-1] # each hosted cluster needs its own Transit key
    # The time of version 1 in `vault read -field=keys kms/keys/prod-1`. A new pod has no other way
    # to tell this key from one that was created again.
    knownKeys: ["prod-1:v1@CREATION_TIME"]
    transitPath: kms
    addr: [https://vault.example:8200]
    #vaultCACert: /etc/vault-kms-proxy/ca.pem # for a private CA; also add ca.pem to this ConfigMap
    auth:
      jwt: { mount: host-1, role: prod-1, tokenFile: /var/run/secrets/vault/token }
    socket: { sharedDirectory: true } # required, because an emptyDir has mode 0777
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
              # Do not change this name. It is stored in every encrypted object, and is needed to
              # decrypt the object.
              name: vault-v2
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
    rollingUpdate: { maxUnavailable: 0 } # if a new pod does not start, the old pods keep running
  selector: { matchLabels: { app: kube-apiserver } }
  template:
    metadata: { labels: { app: kube-apiserver } }
    spec:
      serviceAccountName: kube-apiserver
      automountServiceAccountToken: false
      # Both containers run as the same user, because the daemon accepts calls only from its own
      # user and root. fsGroup makes the service account token unreadable to other users.
      securityContext: { runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532 }
      initContainers:
        - name: vault-kms-proxy
          image: registry.example/vault-kms-proxy:0.5.0 # pin the digest
          # This makes the container a sidecar, which starts before kube-apiserver and stops after
          # it.
          restartPolicy: Always
          args: [serve]
          # kube-apiserver starts when this probe succeeds. Neither probe needs Vault.
          startupProbe:
            exec:
              command:
                - /usr/bin/vault-kms-proxy
                - probe
                - --socket=/run/vault-kms-proxy/kms.sock
            periodSeconds: 1
            timeoutSeconds: 10 # the command gives up after 6 seconds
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
            # There is no CPU limit, because throttling would slow down the control plane.
            requests: { cpu: 50m, memory: 64Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: kms-socket, mountPath: /run/vault-kms-proxy }
            - { name: kms-config, mountPath: /etc/vault-kms-proxy, readOnly: true }
            - { name: kms-token, mountPath: /var/run/secrets/vault, readOnly: true }
            - { name: kms-state, mountPath: /var/lib } # the daemon creates a private subdirectory
      containers:
        - name: kube-apiserver
          image: registry.k8s.io/kube-apiserver:v1.36.0
          command:
            - kube-apiserver # add your other kube-apiserver flags
            - --encryption-provider-config=/etc/vault-kms-proxy/encryption.yaml
            - --encryption-provider-config-automatic-reload=true
          # Exclude the KMS check, or a Vault outage would remove every pod from the Service.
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
        - name: kms-token # issued by the cluster that hosts this pod, and renewed by kubelet
          projected:
            sources:
              - serviceAccountToken: { audience: vault, expirationSeconds: 3600, path: token }
