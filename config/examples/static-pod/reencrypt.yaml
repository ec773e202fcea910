# Re-encrypts objects after a key rotation, and checks for drift. Apply it with kubectl. It replaces the systemd timer of
# the packages, and has the same access: cluster-admin, and all of etcd. See docs/get-started/static-pod.md.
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
          automountServiceAccountToken: false # `reencrypt` accepts only a client certificate
          enableServiceLinks: false
          restartPolicy: Never
          containers:
            - name: reencrypt
              image: registry.example/vault-kms-proxy:0.4.0 # the same image as the daemon
              args:
                - reencrypt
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
                capabilities: { drop: [ALL], add: [DAC_OVERRIDE] } # the keys belong to kube-apiserver's user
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
            # Not the daemon's state directory. A daemon that has seen one result expects a new one every hour, but the
            # next Job may run on another node.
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
