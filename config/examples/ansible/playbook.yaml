# Enables encryption in existing kubeadm clusters. See config/examples/ansible/README.md.
#
# Before you run it, put the package in files/vault-kms-proxy.deb, and run `vault.sh setup` in this
# directory for each cluster. Set the vault_kms_proxy_* variables only in the inventory, because a
# play variable would override the per-cluster values.
- name: Install vault-kms-proxy
  hosts: control_plane
  become: true
  gather_facts: false
  vars:
    cluster_directory: "{{ playbook_dir }}/{{ vault_kms_proxy_cluster }}"
  tasks:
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

- name: Enable encryption
  hosts: control_plane
  become: true
  gather_facts: false
  tags: enable
  tasks:
    - name: Check that the play includes every control plane node of the cluster
      vars:
        missing_nodes: >-
          {{ groups['control_plane'] | difference(ansible_play_hosts) | map('extract', hostvars)
             | selectattr('vault_kms_proxy_cluster', 'eq', vault_kms_proxy_cluster)
             | map(attribute='inventory_hostname') | sort }}
      ansible.builtin.assert:
        that: missing_nodes | length == 0
        fail_msg: >-
          `enable` was not run in {{ vault_kms_proxy_cluster }}, because these nodes have failed or are excluded by
          --limit: {{ missing_nodes | join(', ') }}. Run the playbook on every control plane node of the cluster.
        quiet: true

    # `enable` waits for the cluster's other control plane nodes, so it must run on all of them at
    # once. Run it in the background, so that it starts on every node even if `forks` is lower than
    # the number of nodes.
    - name: Start `enable`
      ansible.builtin.command: vault-kms-proxy enable --apply {{ vault_kms_proxy_enable_options | default('') }}
      async: 7200
      poll: 0
      register: enable_job
      changed_when: false

    - name: Wait for `enable`
      ansible.builtin.async_status:
        jid: "{{ enable_job.ansible_job_id }}"
      register: enable
      until: enable is finished
      retries: 720
      delay: 10
      changed_when: enable.stdout | default('') is search(' s  (Added|Created|Stored|Updated) ')

    - name: Show the result
      ansible.builtin.debug:
        msg: "{{ enable.stdout_lines | last }}"
