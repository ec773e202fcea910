# The Vault setup for one Kubernetes cluster, as vault.sh creates it. See docs/get-started/prepare-vault.md.

locals {
  # A token must outlast an outage of Vault. The daemon renews it.
  token_period = 86400
  description  = "vault-kms-proxy on the cluster ${var.cluster}"

  # There is no `create` on encrypt: Vault would silently replace a deleted key with a new one. `hmac` derives the
  # local key, so it is as powerful as `decrypt`. The comment makes vault.sh refuse changes that an apply would undo.
  key_rules = <<-END
    # managed-by: terraform
    path "${var.transit_mount}/encrypt/${var.cluster}" { capabilities = ["update"] }
    path "${var.transit_mount}/decrypt/${var.cluster}" { capabilities = ["update"] }
    path "${var.transit_mount}/hmac/${var.cluster}" { capabilities = ["update"] }
    path "${var.transit_mount}/keys/${var.cluster}" { capabilities = ["read"] }
  END
}

resource "vault_transit_secret_backend_key" "kek" {
  backend = var.transit_mount
  name    = var.cluster
  # prevent_destroy has no effect once the module block is removed. Vault then still refuses to delete the key.
  deletion_allowed = false

  lifecycle {
    prevent_destroy = true
    # Operators change these when they rotate, archive or back up the key.
    ignore_changes = [
      auto_rotate_period,
      min_decryption_version,
      min_encryption_version,
      exportable,
      allow_plaintext_backup,
    ]
  }
}
