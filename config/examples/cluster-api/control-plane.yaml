# A control plane in which every machine encrypts Secrets from the start. This file contains no
# secret. Before you apply it, prepare Vault and store the secret ID in a Secret. See
# config/examples/cluster-api/README.md.
apiVersion: controlplane.cluster.x-k8s.io/v1beta2
kind: KubeadmControlPlane
metadata:
  name: prod-1
spec:
  replicas: 3
  version: v1.34.3
  machineTemplate:
    spec:
      infrastructureRef: # the machine template of your infrastructure provider
        apiGroup: infrastructure.cluster.x-k8s.io
        kind: VSphereMachineTemplate
        name: prod-1
  kubeadmConfigSpec:
    clusterConfiguration:
      apiServer:
        extraArgs:
          - name: encryption-provider-config
            value: /etc/kubernetes/encryption/config.yaml
          - name: encryption-provider-config-automatic-reload
            value: "true"
        extraVolumes:
          - name: encryption
            hostPath: /etc/kubernetes/encryption
            mountPath: /etc/kubernetes/encryption
            readOnly: true
            pathType: DirectoryOrCreate
          - name: vault-kms-proxy
            hostPath: /run/vault-kms-proxy
            mountPath: /run/vault-kms-proxy
            readOnly: true
            pathType: DirectoryOrCreate
    files:
      - path: /etc/kubernetes/encryption/config.yaml
        permissions: "0600"
        content: |
          # The EncryptionConfiguration for a new cluster. Install it on every control plane node, byte for byte, as
          # /etc/kubernetes/encryption/config.yaml. It contains no secret.
          #
          # It has no `identity` provider, so kube-apiserver cannot read unencrypted Secrets. An existing cluster needs
          # encryption-1-read.yaml and encryption-2-write.yaml first.
          apiVersion: apiserver.config.k8s.io/v1
          kind: EncryptionConfiguration
          resources:
            - resources:
                - secrets
              providers:
                - kms:
                    apiVersion: v2
                    name: vault-v2 # stored with every object: do not change it
                    endpoint: unix:///run/vault-kms-proxy/kms.sock
      - path: /etc/vault-kms-proxy/vault-plugin.yaml
        permissions: "0644"
        content: |
          keyNames: [prod-1]
          knownKeys: ["prod-1:v1@CREATION_TIME"] # copy this line from the file that vault.sh wrote
          transitPath: kms
          addr: [https://vault.example:8200] # every Vault node, or the load balancer
          vaultCACert: /etc/vault-kms-proxy/ca.pem
          auth:
            appRole:
              mount: kms-prod-1
              roleID: prod-1
              secretIDFile: /etc/vault-kms-proxy/secret-id
          # Outage protection keeps Secrets usable while Vault is down. See
          # docs/concepts/vault-outages.md.
          outage: { enabled: true }
      - path: /etc/vault-kms-proxy/ca.pem
        permissions: "0644"
        content: |
          REPLACE_WITH_THE_CA_CERTIFICATE_OF_VAULT
      - path: /etc/vault-kms-proxy/secret-id
        permissions: "0600" # installing the package gives the daemon's group read access
        contentFrom:
          # The Secret is named after its credential. Only a new name starts a rollout.
          secret:
            name: prod-1-vault-initial
            key: secret-id
    preKubeadmCommands:
      # The machine image must contain the package file. cloud-init continues after a failed
      # command, so `|| exit 1` is needed to keep kubeadm from running without the daemon.
      - apt-get install -y -o Dpkg::Options::=--force-confold /opt/vault-kms-proxy.deb || exit 1
      - systemctl enable --now vault-kms-proxy || exit 1
      # Stop if Vault is down or rejects the credential. A failed join would leave a member in etcd.
      - timeout 60 sh -c 'until vault-kms-proxy status; do sleep 5; done' || exit 1
