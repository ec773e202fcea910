variable "cluster" {
  description = "The name of the Kubernetes cluster, which is also the name of its Transit key."
  type        = string

  validation {
    condition     = can(regex("^[a-z0-9]([a-z0-9_-]{0,61}[a-z0-9])?$", var.cluster))
    error_message = "A cluster name consists of lower-case letters, digits, '-' and '_'."
  }
}

variable "transit_mount" {
  description = "The path of an existing Transit mount. Clusters share it, so this module does not manage it."
  type        = string
  default     = "kms"
}

variable "etcd_ca" {
  description = "For certificate auth: the cluster's etcd CA certificate, in PEM format."
  type        = string
  default     = null

  validation {
    condition     = var.etcd_ca != null || length(var.approle_nodes) > 0
    error_message = "Set etcd_ca or approle_nodes. Set both only while you switch from one auth method to the other."
  }
  validation {
    condition     = var.etcd_ca == null ? true : length(regexall("-----BEGIN ", var.etcd_ca)) == 1
    error_message = "etcd_ca must contain exactly one certificate, not a chain or a private key."
  }
}

variable "common_name" {
  description = "For certificate auth: the common name of the nodes' client certificates."
  type        = string
  default     = "kube-apiserver-etcd-client"

  validation {
    condition     = can(regex("^[A-Za-z0-9][A-Za-z0-9:._-]*$", var.common_name))
    error_message = "common_name must be a single name without wildcards."
  }
}

variable "locked_out_cas" {
  description = <<-END
    For certificate auth: every etcd CA with a compromised private key, in PEM format. While etcd_ca is in this list, only
    the certificates in allow_only can log in. An entry can never be removed.
  END
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for ca in var.locked_out_cas : length(regexall("-----BEGIN ", ca)) == 1])
    error_message = "Each entry of locked_out_cas must contain exactly one certificate."
  }
}

variable "allow_only" {
  description = "For certificate auth, after a node is compromised: the client certificate of each remaining node, in PEM format."
  type        = map(string)
  default     = {}

  validation {
    condition     = alltrue([for node in keys(var.allow_only) : can(regex("^[a-z0-9]([a-z0-9._-]{0,126}[a-z0-9])?$", node))])
    error_message = "A node name consists of lower-case letters, digits, '.', '-' and '_'."
  }
  validation {
    condition     = alltrue([for pem in values(var.allow_only) : length(regexall("-----BEGIN ", pem)) == 1])
    error_message = "Each entry of allow_only must contain exactly one certificate, not a chain or a private key."
  }
  validation {
    condition     = length(var.allow_only) == 0 || length(var.approle_nodes) == 0
    error_message = "allow_only has no effect on AppRoles. Use only one auth method. With AppRole, remove the node from approle_nodes."
  }
}

variable "approle_nodes" {
  description = <<-END
    For AppRole auth: each node, with the CIDR blocks from which it may log in. An empty list allows any address.
    Removing a node locks it out.
  END
  type        = map(list(string))
  default     = {}

  validation {
    condition     = alltrue([for node in keys(var.approle_nodes) : can(regex("^[a-z0-9]([a-z0-9._-]{0,126}[a-z0-9])?$", node))])
    error_message = "A node name consists of lower-case letters, digits, '.', '-' and '_'."
  }
  validation {
    condition     = alltrue([for cidr in flatten(values(var.approle_nodes)) : can(cidrhost(cidr, 0))])
    error_message = "approle_nodes contains an invalid CIDR block."
  }
}
