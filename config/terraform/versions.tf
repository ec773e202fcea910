terraform {
  required_version = ">= 1.9"

  required_providers {
    vault = {
      source  = "hashicorp/vault"
      version = "~> 5.9"
    }
    # Used only to parse certificates.
    tls = {
      source  = "hashicorp/tls"
      version = "~> 4.3"
    }
  }
}
