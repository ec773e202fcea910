# kubeadm 1.34.3 generated a manifest from each ClusterConfiguration, before and after the edit by `enable`.
text: |
  apiVersion: kubeadm.k8s.io/v1beta4
  kind: ClusterConfiguration
  kubernetesVersion: v1.34.3
  apiServer:
    extraArgs:
    - name: encryption-provider-config
      value: /etc/kubernetes/encryption/config.yaml
expected:
  has_flag: true
  added: encryption-provider-config-automatic-reload encryption vault-kms-proxy
rows:
- name: v1beta3
  replace: {v1beta4: v1beta3, "- name: ": "  ", "\n    value": ""}
- name: v1beta3 with a null apiServer
  text: |
    apiVersion: kubeadm.k8s.io/v1beta3
    kind: ClusterConfiguration
    kubernetesVersion: v1.34.3
    apiServer:
  expected:
    has_flag: false
    added: encryption-provider-config encryption-provider-config-automatic-reload encryption vault-kms-proxy
- name: duplicate key
  prefix: "apiServer: {}\n"
- name: underscores
  replace: {encryption-provider-config: encryption_provider_config}
- name: string that resembles a number
  suffix: "clusterName: '1__0'\n"
- name: capitalized boolean, as Ansible renders it
  suffix: "  - {name: encryption-provider-config-automatic-reload, value: 'True'}\n"
  expected: {added: encryption vault-kms-proxy}
- name: volume with trailing slashes
  suffix: "  extraVolumes: [{name: kms, hostPath: /run/vault-kms-proxy/, mountPath: /run/vault-kms-proxy/, readOnly: yes}]"
  expected: {added: encryption-provider-config-automatic-reload encryption}

# kubeadm accepts these, but its manifest would not have the right file.
- name: empty value
  replace: {/etc/kubernetes/encryption/config.yaml: "''"}
  expected: {has_flag: false, added: null}
- name: repeated flag
  replace: {"extraArgs:": "extraArgs:\n  - {name: encryption-provider-config, value: /other}"}
  expected: {added: null}
