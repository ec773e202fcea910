locals {
  cert_settings = <<-END
    clientCert: /etc/kubernetes/pki/apiserver-etcd-client.crt
    clientKey: /etc/kubernetes/pki/apiserver-etcd-client.key
    auth:
      cert:
        mount: ${local.cert_mount}
  END

  approle_settings = <<-END
    auth:
      appRole:
        mount: ${local.approle_mount}
        roleIDFile: /etc/vault-kms-proxy/role-id
        secretIDFile: /etc/vault-kms-proxy/secret-id
  END
}

output "vault_plugin_yaml" {
  description = "The cluster's vault-plugin.yaml. You must add addr. If necessary, also add vaultCACert and namespace."
  value       = <<-END
    keyNames: ["${vault_transit_secret_backend_key.kek.name}"]
    transitPath: ${var.transit_mount}
    ${chomp(local.uses_approle ? local.approle_settings : local.cert_settings)}
    outage:
      enabled: true
  END
}

output "role_ids" {
  description = "For AppRole auth: the role ID of each node."
  value       = { for node, role in vault_approle_auth_backend_role.node : node => role.role_id }
}
