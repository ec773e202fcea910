# AppRole auth: one role per node. Secret IDs are issued outside of Terraform, so that its state never contains one.

locals {
  uses_approle  = length(var.approle_nodes) > 0
  approle_mount = "kms-${var.cluster}.approle"
}

# The additional rule lets the daemon test whether its own secret ID still works.
resource "vault_policy" "approle" {
  count = local.uses_approle ? 1 : 0
  name  = "kms-${var.cluster}.approle"
  policy = join("", [
    local.key_rules,
    "path \"auth/${local.approle_mount}/role/+/secret-id/lookup\" { capabilities = [\"update\"] }\n",
  ])
}

# A lock-out does not replace this mount, because that would destroy the role ID and the secret ID of every node.
resource "vault_auth_backend" "approle" {
  count       = local.uses_approle ? 1 : 0
  type        = "approle"
  path        = local.approle_mount
  description = local.description
}

resource "vault_approle_auth_backend_role" "node" {
  for_each              = var.approle_nodes
  backend               = vault_auth_backend.approle[0].path
  role_name             = each.key
  secret_id_bound_cidrs = each.value
  token_bound_cidrs     = each.value
  token_policies        = [vault_policy.approle[0].name]
  token_period          = local.token_period
  # Batch tokens cannot be revoked.
  token_type = "service"
}

resource "terraform_data" "approle_nodes" {
  count            = local.uses_approle ? 1 : 0
  triggers_replace = var.approle_nodes
}

# Deleting a role does not revoke its tokens. So after each change of the nodes, this revokes all tokens of the mount.
# The remaining nodes log in again.
resource "vault_generic_endpoint" "revoke_tokens" {
  count          = local.uses_approle ? 1 : 0
  path           = "sys/leases/revoke-prefix/auth/${vault_auth_backend.approle[0].path}"
  data_json      = jsonencode({ sync = true })
  disable_read   = true
  disable_delete = true
  depends_on     = [vault_approle_auth_backend_role.node]

  lifecycle {
    replace_triggered_by = [terraform_data.approle_nodes[count.index]]
  }
}
