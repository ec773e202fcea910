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
                capabilities: { drop: [ALL], add: [DAC_OVERRIDE] } # the keys belong to kube-apiserver's user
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
            # Not the daemon's state directory. A daemon that has seen one result expects a new one every hour, but the
            # next Job may run on another node.
            - name: state
              emptyDir: {}
            - name: kubeconfig
              configMap: { name: vault-kms-proxy-reencrypt }
            - name: pki
              hostPath: { path: /system/secrets/kubernetes/kube-apiserver }
---
# A Talos node has no admin.conf. kube-apiserver's client certificate for kubelets is in the group system:masters, so this
# kubeconfig refers to it, and contains no secret.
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
