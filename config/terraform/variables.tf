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

variable "bound_cidrs" {
  description = <<-END
    The CIDR blocks from which Vault accepts the cluster's logins and tokens. If the list is empty, a leaked secret ID
    works from any address that can reach Vault.
  END
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for cidr in var.bound_cidrs : can(cidrhost(cidr, 0))])
    error_message = "bound_cidrs contains an invalid CIDR block."
  }
}

variable "additional_keys" {
  description = "Other Transit keys that the cluster may use, for a move to another key. The module does not create them."
  type        = list(object({ mount = string, name = string }))
  default     = []

  validation {
    condition     = alltrue([for key in var.additional_keys : can(regex("^[\\w./-]+ [\\w.-]+$", "${key.mount} ${key.name}"))])
    error_message = "Each entry of additional_keys must name one mount and one key, without wildcards."
  }
}
