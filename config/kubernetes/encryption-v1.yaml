# KMS v1, for Kubernetes 1.28 and older. If the cluster has several control plane nodes, first
# follow "Earlier versions of Kubernetes" in docs/reference/compatibility.md.
# Since 1.29, KMS v1 needs kube-apiserver's --feature-gates=KMSv1=true.
# For 1.12 and older, use `apiVersion: v1` and `kind: EncryptionConfig`, and leave out the
# provider's apiVersion.
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
  - resources: [secrets]
    providers:
      - kms: # the first provider encrypts
          apiVersion: v1
          # Do not change this name. It is stored in every encrypted object, and is needed to
          # decrypt the object.
          name: vault-v1
          endpoint: unix:///run/vault-kms-proxy/kms.sock
      - identity: {} # reads unencrypted Secrets
