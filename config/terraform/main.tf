# Sets up Vault for one Kubernetes cluster, in the same way as vault.sh. See
# docs/get-started/prepare-vault.md.
#
# The module issues no secret ID, so that the state never contains one. Use `vault.sh issue` and
# `vault.sh revoke`, which rely on the names of the auth mount and the role.

locals {
  name      = "kms-${var.cluster}"
  role_name = "control-plane"
  keys      = concat([{ mount = var.transit_mount, name = var.cluster }], var.additional_keys)

  # Do not grant `create` on encrypt, or Vault would silently replace a deleted key with a new one.
  #
  # Treat access to `hmac` like access to `decrypt`. The daemon uses `hmac` to derive the local key,
  # which can encrypt and decrypt data while Vault is down.
  key_rules = [for key in local.keys : <<-END
    path "${key.mount}/encrypt/${key.name}" { capabilities = ["update"] }
    path "${key.mount}/decrypt/${key.name}" { capabilities = ["update"] }
    path "${key.mount}/hmac/${key.name}" { capabilities = ["update"] }
    path "${key.mount}/keys/${key.name}" { capabilities = ["read"] }
  END
  ]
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

# The key's entry in knownKeys: its oldest listed version, with that version's creation time. The
# state keeps the first value, so that the nodes refuse a key that a later apply creates again. To
# accept such a key, apply with -replace for this resource.
resource "terraform_data" "known_key" {
  # Vault lists the versions from min_decryption_version on. The provider has their creation times
  # in `id`, in no order and without their numbers, so the oldest version is found by its time.
  input = format(
    "%s:v%d@%d",
    var.cluster,
    vault_transit_secret_backend_key.kek.min_decryption_version,
    min(vault_transit_secret_backend_key.kek.keys[*].id...),
  )
  # An entry belongs to a name. The key's ID would not do here, because it is unknown in a plan that
  # creates the key again, which would replace the entry.
  triggers_replace = var.cluster

  lifecycle {
    ignore_changes = [input]
  }
}

# The managed-by comment makes `vault.sh setup` refuse changes that the next apply would undo.
#
# The four rules for the token replace Vault's `default` policy. That policy also grants a cubbyhole,
# which an attacker can fill until revoking the tokens times out.
#
# The lookup requires the secret ID. It tells the daemon the name of its credential, and whether its
# next login would succeed.
resource "vault_policy" "cluster" {
  name   = local.name
  policy = <<-END
    # managed-by: terraform
    ${chomp(join("", local.key_rules))}
    path "auth/token/lookup-self" { capabilities = ["read"] }
    path "auth/token/renew-self" { capabilities = ["update"] }
    path "auth/token/revoke-self" { capabilities = ["update"] }
    path "sys/capabilities-self" { capabilities = ["update"] }
    path "auth/${local.name}/role/${local.role_name}/secret-id/lookup" { capabilities = ["update"] }
  END
}

resource "vault_auth_backend" "approle" {
  type        = "approle"
  path        = local.name
  description = "vault-kms-proxy on the cluster ${var.cluster}"
}

# By default, Vault locks a role after five failed logins, so one node with a revoked credential could
# lock out all the others. The lockout protects nothing here: a secret ID is a random UUID.
# vault_auth_backend does not have this setting.
resource "vault_generic_endpoint" "disable_lockout" {
  path           = "sys/auth/${vault_auth_backend.approle.path}/tune"
  data_json      = jsonencode({ user_lockout_config = { lockout_disable = true } })
  disable_read   = true
  disable_delete = true

  lifecycle {
    replace_triggered_by = [vault_auth_backend.approle.accessor]
  }
}

resource "vault_approle_auth_backend_role" "control_plane" {
  backend                 = vault_auth_backend.approle.path
  role_name               = local.role_name
  role_id                 = var.cluster
  secret_id_bound_cidrs   = var.bound_cidrs
  token_bound_cidrs       = var.bound_cidrs
  token_policies          = [vault_policy.cluster.name]
  token_no_default_policy = true
  # The daemon cannot renew its token during a Vault outage, and a token is only certain to outlast a
  # third of its period (in seconds).
  token_period = 86400
  # Batch tokens cannot be revoked.
  token_type = "service"

  lifecycle {
    # Operators may limit credentials with these settings, so Terraform must not revert them.
    ignore_changes = [secret_id_ttl, secret_id_num_uses]
  }
}
