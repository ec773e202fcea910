# A template for the machine configuration patch that installs the cluster's secret ID for Vault.
# envsubst inserts the secret ID. Do not write it here. See config/examples/talos/README.md.
apiVersion: v1alpha1
kind: EtcFileConfig
name: vault-kms-proxy/secret-id
mode: 0o600
contents: "${SECRET_ID}"
