# Define one group per Kubernetes cluster, and list every control plane node that has joined that
# cluster.
control_plane:
  vars:
    # Every Vault node, or the load balancer.
    vault_kms_proxy_addresses: [https://vault.example:8200]
  children:
    prod_1:
      vars:
        # The cluster name that you passed to vault.sh. It selects the Transit key and the auth
        # mount.
        vault_kms_proxy_cluster: prod-1
      hosts:
        cp1.prod-1.example:
        cp2.prod-1.example:
        cp3.prod-1.example:
    prod_2:
      vars:
        vault_kms_proxy_cluster: prod-2
      hosts:
        cp1.prod-2.example:
        cp2.prod-2.example:
        cp3.prod-2.example:
