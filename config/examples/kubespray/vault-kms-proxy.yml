# Prepares the control plane nodes of a Kubespray cluster. Run it before cluster.yml, with the same
# inventory. See config/examples/kubespray/README.md.
#
# Before you run it, put the package in files/vault-kms-proxy.deb, and run `vault.sh setup` in this
# directory.
- name: Install vault-kms-proxy and the EncryptionConfiguration
  hosts: kube_control_plane
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    cluster_directory: "{{ playbook_dir }}/{{ vault_kms_proxy_cluster }}"
    has_apiserver: "{{ existing.results[0].stat.exists }}"
    has_kms_encryption_config: "{{ existing.results[1].stat.exists }}"
    has_static_key: "{{ existing.results[2].stat.exists }}"
    encryption_config: "{{ lookup('file', vault_kms_proxy_encryption_config) | from_yaml }}"
    providers: "{{ encryption_config.resources[0].providers | map('first') | list }}"
  tasks:
    # The inventory may not define the group k8s_cluster, because Kubespray creates it at run time.
    # Create it here too, or Ansible would not load the variables in group_vars/k8s_cluster.
    - name: Load the variables of the group k8s_cluster
      ansible.builtin.group_by:
        key: k8s_cluster
      changed_when: false

    - name: Look for an existing cluster
      ansible.builtin.stat:
        path: "{{ item }}"
        get_checksum: false
      loop:
        - /etc/kubernetes/manifests/kube-apiserver.yaml
        - /etc/kubernetes/encryption/config.yaml
        - /etc/kubernetes/ssl/secrets_encryption.yaml
      register: existing

    # kube-apiserver encrypts with the first provider. If the first provider changed before every
    # kube-apiserver had the KMS provider, a Secret written by one kube-apiserver could be
    # unreadable to the others.
    - name: Check that an existing cluster keeps its first provider
      vars:
        allowed: "{{ ['aescbc', 'aesgcm', 'secretbox'] if has_static_key else ['identity'] }}"
      when: has_apiserver and not has_kms_encryption_config
      ansible.builtin.assert:
        that: providers[0] in allowed
        fail_msg: >-
          This cluster already has Secrets, and {{ vault_kms_proxy_encryption_config }} could make them unreadable,
          so nothing was installed. Follow "Encrypt an existing cluster" in config/examples/kubespray/README.md.
        quiet: true

    - name: Check that kube-apiserver has --encryption-provider-config before any node encrypts
      when: has_apiserver and providers[0] == 'kms'
      ansible.builtin.command: >-
        grep encryption-provider-config=/etc/kubernetes/encryption/config.yaml /etc/kubernetes/manifests/kube-apiserver.yaml
      changed_when: false

    - name: Check that all Secrets are encrypted before the identity provider is removed
      when: has_apiserver and 'identity' not in providers
      ansible.builtin.shell: |
        if grep -q 'identity:' /etc/kubernetes/encryption/config.yaml; then vault-kms-proxy reencrypt; fi
      changed_when: false

    - name: Copy the package
      ansible.builtin.copy:
        src: vault-kms-proxy.deb
        dest: /root/vault-kms-proxy.deb
        mode: "0644"

    - name: Install the package
      ansible.builtin.apt:
        deb: /root/vault-kms-proxy.deb

    # The file does not exist if a public CA signed Vault's certificate.
    - name: Install Vault's CA certificate
      when: (cluster_directory ~ '/ca.pem') is file
      ansible.builtin.copy:
        src: "{{ cluster_directory }}/ca.pem"
        dest: /etc/vault-kms-proxy/ca.pem
        group: vault-kms-proxy
        mode: "0640"

    - name: Install the secret ID
      ansible.builtin.copy:
        src: "{{ cluster_directory }}/secret-id"
        dest: /etc/vault-kms-proxy/secret-id
        group: vault-kms-proxy
        mode: "0640"
      no_log: true
      diff: false

    - name: Configure the daemon
      ansible.builtin.copy:
        src: "{{ cluster_directory }}/vault-plugin.yaml"
        dest: /etc/vault-kms-proxy/vault-plugin.yaml
        group: vault-kms-proxy
        mode: "0640"
        validate: vault-kms-proxy check --file-only --config %s

    # A handler would not run again after a refused reload. This does nothing if the daemon is not running yet.
    - name: Reload the daemon
      ansible.builtin.command: systemctl try-reload-or-restart vault-kms-proxy
      changed_when: false

    # This also starts and enables vault-kms-proxy-reencrypt.timer.
    - name: Start the daemon
      ansible.builtin.systemd_service:
        name: vault-kms-proxy
        enabled: true
        state: started

    # Fail early if the daemon does not work. Otherwise, `kubeadm init` or `kubeadm join` would time
    # out later.
    - name: Check that the node can use the Transit key
      ansible.builtin.command: vault-kms-proxy check --online
      register: check
      changed_when: false
      # An existing cluster is encrypted in two steps: first encryption-1-read.yaml, then
      # encryption-2-write.yaml. In between, the `encryption` check fails because encryption is only
      # half enabled. If that is the only failure, ignore it, so that the second step can run.
      failed_when:
        - check.rc != 0
        - "not ('FAIL encryption:' in check.stdout and check.stdout.count('  FAIL ') == 1)"

    # Do not set `owner` here, because Kubespray manages it.
    - name: Create /etc/kubernetes
      ansible.builtin.file:
        path: /etc/kubernetes
        state: directory
        mode: "0755"

    - name: Create the directory for the EncryptionConfiguration
      ansible.builtin.file:
        path: /etc/kubernetes/encryption
        state: directory
        owner: root
        mode: "0700"

    - name: Install the EncryptionConfiguration
      ansible.builtin.copy:
        src: "{{ vault_kms_proxy_encryption_config }}"
        dest: /etc/kubernetes/encryption/config.yaml
        owner: root
        mode: "0600"
      # Hide the diff, because the file may contain a static encryption key.
      diff: false
