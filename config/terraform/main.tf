# Sets up Vault for one Kubernetes cluster, in the same way as vault.sh. See
# docs/get-started/prepare-vault.md.

locals {
  # The daemon cannot renew its token during a Vault outage, so the token period (in seconds) must
  # be longer than the longest expected outage.
  token_period = 86400
  description  = "vault-kms-proxy on the cluster ${var.cluster}"

  # Do not grant `create` on encrypt, or Vault would silently replace a deleted key with a new one.
  #
  # Treat access to `hmac` like access to `decrypt`. The daemon uses `hmac` to derive the local key,
  # which can encrypt and decrypt data while Vault is down.
  #
  # The managed-by comment makes vault.sh refuse changes that the next `terraform apply` would undo.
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
  # prevent_destroy has no effect once the module block is removed. This setting makes Vault refuse
  # to delete the key even then.
  deletion_allowed = false

  lifecycle {
    prevent_destroy = true
    # Operators change these settings when they rotate, archive or back up the key, so Terraform
    # must not revert them.
    ignore_changes = [
      auto_rotate_period,
      min_decryption_version,
      min_encryption_version,
      exportable,
      allow_plaintext_backup,
    ]
  }
}
