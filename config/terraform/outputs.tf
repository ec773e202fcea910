output "vault_plugin_yaml" {
  description = "The first vault-plugin.yaml of the cluster. You must add addr. If necessary, also add vaultCACert and namespace."
  value       = <<-END
    keyNames: ["${vault_transit_secret_backend_key.kek.name}"]
    knownKeys: ["${terraform_data.known_key.output}"]
    transitPath: ${var.transit_mount}
    auth:
      appRole:
        mount: ${vault_auth_backend.approle.path}
        roleID: "${vault_approle_auth_backend_role.control_plane.role_id}"
        secretIDFile: /etc/vault-kms-proxy/secret-id
    outage:
      enabled: true
  END
}
