# Re-encrypts objects after a key rotation, and checks for drift.
# Drift means that the control plane no longer matches the encryption that you enabled. See
# docs/operate/drift.md.
#
# Apply this file with kubectl. The CronJob replaces the systemd timer in the .deb and .rpm
# packages. Like the timer, it has cluster-admin privileges and full access to etcd. See
# docs/get-started/static-pod.md.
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
                - --file=/etc/kubernetes/encryption/config.yaml
                - --kubeconfig=/etc/kubernetes/admin.conf
                - --cacert=/etc/kubernetes/pki/etcd/ca.crt
                - --cert=/etc/kubernetes/pki/apiserver-etcd-client.crt
                - --key=/etc/kubernetes/pki/apiserver-etcd-client.key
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
                - { name: encryption, mountPath: /etc/kubernetes/encryption, readOnly: true }
                - { name: kubeconfig, mountPath: /etc/kubernetes/admin.conf, readOnly: true }
                - { name: pki-ca, mountPath: /etc/kubernetes/pki/etcd/ca.crt, readOnly: true }
                - { name: pki-cert, mountPath: /etc/kubernetes/pki/apiserver-etcd-client.crt, readOnly: true }
                - { name: pki-key, mountPath: /etc/kubernetes/pki/apiserver-etcd-client.key, readOnly: true }
          volumes:
            - name: socket
              hostPath: { path: /run/vault-kms-proxy, type: Directory }
            - name: config
              hostPath: { path: /etc/vault-kms-proxy, type: Directory }
            # Do not use the daemon's state directory here. Once a daemon finds a Job's result
            # there, it expects a new result every hour, but the next Job may run on another node.
            # The first node would then appear to have missed its scans.
            - name: state
              emptyDir: {}
            - name: encryption
              hostPath: { path: /etc/kubernetes/encryption, type: Directory }
            - name: kubeconfig
              hostPath: { path: /etc/kubernetes/admin.conf, type: File }
            - name: pki-ca
              hostPath: { path: /etc/kubernetes/pki/etcd/ca.crt, type: File }
            - name: pki-cert
              hostPath: { path: /etc/kubernetes/pki/apiserver-etcd-client.crt, type: File }
            - name: pki-key
              hostPath: { path: /etc/kubernetes/pki/apiserver-etcd-client.key, type: File }
