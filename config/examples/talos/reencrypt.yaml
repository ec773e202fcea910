# Re-encrypts objects after a key rotation, and checks for drift.
# Drift means that the control plane no longer matches the encryption that you enabled. See
# docs/operate/drift.md.
#
# Apply this file with kubectl. The CronJob replaces the systemd timer in the .deb and .rpm
# packages. Like the timer, it has cluster-admin privileges and full access to etcd. See
# config/examples/talos/README.md.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: vault-kms-proxy-reencrypt
  namespace: kube-system
spec:
  schedule: "17 3 * * *" # daily, because every run reads all of etcd
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      activeDeadlineSeconds: 7200
      template:
        spec:
          nodeSelector: { node-role.kubernetes.io/control-plane: "" }
          tolerations:
            - { key: node-role.kubernetes.io/control-plane, effect: NoSchedule }
          hostNetwork: true # etcd and the daemon's admin port are reached at 127.0.0.1
          dnsPolicy: Default
          automountServiceAccountToken: false # `reencrypt` supports only client certificates
          enableServiceLinks: false
          restartPolicy: Never
          containers:
            - name: reencrypt
              image: registry.example/vault-kms-proxy:0.5.0 # the same image as the daemon
              args:
                - reencrypt
                - --rate=200
                - --file=/system/secrets/kubernetes/kube-apiserver/encryptionconfig.yaml
                - --kubeconfig=/etc/kubeconfig/config
                - --cacert=/system/secrets/kubernetes/kube-apiserver/etcd-client-ca.crt
                - --cert=/system/secrets/kubernetes/kube-apiserver/etcd-client.crt
                - --key=/system/secrets/kubernetes/kube-apiserver/etcd-client.key
              resources:
                requests: { cpu: 50m, memory: 64Mi }
                limits: { memory: 512Mi }
              securityContext:
                runAsUser: 0
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                # DAC_OVERRIDE is needed to read kube-apiserver's private keys.
                capabilities: { drop: [ALL], add: [DAC_OVERRIDE] }
                seccompProfile: { type: RuntimeDefault }
              volumeMounts:
                - { name: socket, mountPath: /run/vault-kms-proxy, readOnly: true }
                - { name: config, mountPath: /etc/vault-kms-proxy, readOnly: true }
                - { name: state, mountPath: /var/lib/vault-kms-proxy }
                - { name: kubeconfig, mountPath: /etc/kubeconfig, readOnly: true }
                - { name: pki, mountPath: /system/secrets/kubernetes/kube-apiserver, readOnly: true }
          volumes:
            - name: socket
              hostPath: { path: /run/vault-kms-proxy }
            - name: config
              hostPath: { path: /etc/vault-kms-proxy }
            # Do not use the daemon's state directory here. Once a daemon finds a Job's result
            # there, it expects a new result every hour, but the next Job may run on another node.
            # The first node would then appear to have missed its scans.
            - name: state
              emptyDir: {}
            - name: kubeconfig
              configMap: { name: vault-kms-proxy-reencrypt }
            - name: pki
              hostPath: { path: /system/secrets/kubernetes/kube-apiserver }
---
# A Talos node has no admin.conf. This kubeconfig uses kube-apiserver's kubelet client certificate
# instead, because that certificate is in the group system:masters. The kubeconfig contains only
# paths, and no secret.
apiVersion: v1
kind: ConfigMap
metadata:
  name: vault-kms-proxy-reencrypt
  namespace: kube-system
data:
  config: |
    apiVersion: v1
    kind: Config
    current-context: local
    contexts:
      - name: local
        context: { cluster: local, user: kube-apiserver }
    clusters:
      - name: local
        cluster:
          server: https://127.0.0.1:6443
          certificate-authority: /system/secrets/kubernetes/kube-apiserver/ca.crt
    users:
      - name: kube-apiserver
        user:
          client-certificate: /system/secrets/kubernetes/kube-apiserver/apiserver-kubelet-client.crt
          client-key: /system/secrets/kubernetes/kube-apiserver/apiserver-kubelet-client.key
