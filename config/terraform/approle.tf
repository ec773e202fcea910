# AppRole auth: one role per control plane node. Secret IDs are issued outside of Terraform, so that
# the Terraform state never contains one.

locals {
  uses_approle  = length(var.approle_nodes) > 0
  approle_mount = "kms-${var.cluster}.approle"
}

# In addition to the Transit rules, this policy lets the daemon check whether its own secret ID is
# still valid.
resource "vault_policy" "approle" {
  count = local.uses_approle ? 1 : 0
  name  = "kms-${var.cluster}.approle"
  policy = join("", [
    local.key_rules,
    "path \"auth/${local.approle_mount}/role/+/secret-id/lookup\" { capabilities = [\"update\"] }\n",
  ])
}

# Unlike the certificate auth mount, this mount is kept when a compromised node is locked out.
# Replacing it would destroy every node's role ID and secret ID.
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
  # Use service tokens, because batch tokens cannot be revoked.
  token_type = "service"
}

resource "terraform_data" "approle_nodes" {
  count            = local.uses_approle ? 1 : 0
  triggers_replace = var.approle_nodes
}

# Deleting a role does not revoke its tokens, so revoke all tokens on the mount whenever
# approle_nodes changes. The remaining nodes log in again.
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
