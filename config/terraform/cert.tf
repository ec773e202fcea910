# Certificate auth: the control plane nodes log in with the client certificate that they use for
# etcd.
#
# Vault normally trusts the cluster's etcd CA. After a node is compromised, a lock-out makes Vault
# trust only the client certificates of the remaining nodes. See docs/incidents/compromised-node.md.

data "tls_certificate" "etcd_ca" {
  count   = var.etcd_ca == null ? 0 : 1
  content = var.etcd_ca

  lifecycle {
    postcondition {
      condition     = self.certificates[0].is_ca
      error_message = "etcd_ca is not a CA certificate. Pass a copy of /etc/kubernetes/pki/etcd/ca.crt."
    }
  }
}

data "tls_certificate" "locked_out_ca" {
  count   = length(var.locked_out_cas)
  content = var.locked_out_cas[count.index]
}

data "tls_certificate" "node" {
  for_each = var.allow_only
  content  = each.value

  lifecycle {
    postcondition {
      condition     = !self.certificates[0].is_ca
      error_message = "The entry ${each.key} of allow_only is a CA certificate. Pass the node's client certificate."
    }
    postcondition {
      condition     = contains(split(",", self.certificates[0].subject), "CN=${var.common_name}")
      error_message = "The entry ${each.key} of allow_only does not have the common name ${var.common_name}."
    }
  }
}

locals {
  cert_mount = "kms-${var.cluster}"

  locked_out_fingerprints = toset(data.tls_certificate.locked_out_ca[*].certificates[0].sha1_fingerprint)
  is_locked_out = anytrue([
    for ca in data.tls_certificate.etcd_ca : contains(local.locked_out_fingerprints, ca.certificates[0].sha1_fingerprint)
  ])

  # The certificate that each role trusts.
  cert_roles = merge(
    { for node, parsed in data.tls_certificate.node : "node-${node}" => parsed.certificates[0].cert_pem },
    { for parsed in data.tls_certificate.etcd_ca : "etcd-ca" => parsed.certificates[0].cert_pem if length(var.allow_only) == 0 },
  )
}

# Records each locked-out CA, so that reverting the lock-out in version control cannot let the
# attacker back in. Because of prevent_destroy, Terraform rejects any plan that removes a CA from
# locked_out_cas.
resource "terraform_data" "locked_out_ca" {
  for_each = local.locked_out_fingerprints

  lifecycle {
    prevent_destroy = true
  }
}

# This resource is replaced whenever the trusted certificates change, which in turn replaces the
# auth mount and revokes the mount's tokens.
resource "terraform_data" "trust" {
  count            = var.etcd_ca == null ? 0 : 1
  triggers_replace = { certificates = local.cert_roles, common_name = var.common_name }
  depends_on       = [terraform_data.locked_out_ca]

  lifecycle {
    precondition {
      condition     = !local.is_locked_out || length(var.allow_only) > 0
      error_message = "etcd_ca was locked out. Keep allow_only until the cluster has a new etcd CA with a new key."
    }
    precondition {
      condition     = local.is_locked_out || length(var.allow_only) == 0
      error_message = "To start a lock-out, also add etcd_ca to locked_out_cas. To end it with a new CA, remove allow_only."
    }
  }
}

resource "vault_policy" "cert" {
  count  = var.etcd_ca == null ? 0 : 1
  name   = "kms-${var.cluster}.cert"
  policy = local.key_rules
}

# Replacing the mount revokes this Kubernetes cluster's tokens without affecting other clusters.
resource "vault_auth_backend" "cert" {
  count       = var.etcd_ca == null ? 0 : 1
  type        = "cert"
  path        = local.cert_mount
  description = local.description

  lifecycle {
    replace_triggered_by = [terraform_data.trust[count.index]]
  }
}

resource "vault_cert_auth_backend_role" "cert" {
  for_each             = local.cert_roles
  backend              = vault_auth_backend.cert[0].path
  name                 = each.key
  certificate          = each.value
  allowed_common_names = [var.common_name]
  token_policies       = [vault_policy.cert[0].name]
  token_period         = local.token_period
  # Use service tokens, because batch tokens cannot be revoked.
  token_type = "service"

  lifecycle {
    replace_triggered_by = [vault_auth_backend.cert[0].accessor]
  }
}
