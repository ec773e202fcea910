# Stands in for Kubespray, which cannot run on the machines. It creates the directories that Kubespray creates by default,
# and a kubeadm configuration from the same two inventory variables. Like Kubespray, it sets no pathType.
- hosts: kube_control_plane
  gather_facts: false
  tasks:
    - ansible.builtin.group_by: { key: k8s_cluster }
    - ansible.builtin.shell: |
        set -e
        id kube || useradd --system kube
        install -d -o kube /etc/kubernetes /etc/kubernetes/manifests
        install -d /etc/kubernetes/ssl
        ln -sfT /etc/kubernetes/ssl /etc/kubernetes/pki
    - ansible.builtin.copy:
        dest: /etc/kubernetes/kubeadm-config.yaml
        mode: "0640"
        content: |
          apiVersion: kubeadm.k8s.io/v1beta4
          kind: InitConfiguration
          localAPIEndpoint: { advertiseAddress: 10.9.0.11 }
          skipPhases: [addon]
          ---
          apiVersion: kubeadm.k8s.io/v1beta4
          kind: ClusterConfiguration
          kubernetesVersion: {{ kubernetes_version }}
          controlPlaneEndpoint: 10.9.0.11:6443
          certificatesDir: /etc/kubernetes/ssl
          etcd:
            external:
              endpoints: ["https://10.9.0.11:2379"]
              caFile: /etc/ssl/etcd/ssl/ca.pem
              certFile: /etc/ssl/etcd/ssl/node-cp1.pem
              keyFile: /etc/ssl/etcd/ssl/node-cp1-key.pem
          apiServer:
            extraArgs: {{ flags | dict2items(key_name='name') | to_json }}
            extraVolumes: {{ apiserver_extra_volumes | map('dict2items')
                             | map('selectattr', 'key', 'in', ['name', 'hostPath', 'mountPath', 'readOnly'])
                             | map('list') | map('items2dict') | to_json }}
          ---
          apiVersion: kubelet.config.k8s.io/v1beta1
          kind: KubeletConfiguration
          cgroupDriver: cgroupfs
          failCgroupV1: false
      vars:
        # A new value restarts kube-apiserver, as a new release would.
        flags: "{{ kube_kubeadm_apiserver_extra_args | combine({'event-ttl': event_ttl}) }}"
