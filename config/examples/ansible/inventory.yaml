# Define one group per Kubernetes cluster, and list every control plane node that has joined that
# cluster.
control_plane:
  children:
    prod_1:
      vars:
        # The cluster name that you passed to vault.sh. It selects the cluster's directory.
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
