# Alerting rules for vault-kms-proxy. None of them fires during a Vault leader election or rolling
# restart.
#
# docs/operate/monitoring.md explains how to scrape the daemons, how to load this file with
# `rule_files` or as a PrometheusRule, and how to make each runbook_url absolute. The job name must
# contain `vault-kms-proxy`.
#
# "The daemon" is the vault-kms-proxy service on a control plane node. The `cluster` label names a
# Vault cluster, and the `kek` label names a Transit key (the key encryption key).
#
# vault_kms_proxy_problem has one series for each problem that the daemon currently has. Select it by
# `kind`. Do not match on `component`, which is display text and can change in any release.
groups:
  - name: vault-kms-proxy
    # Prometheus's default interval would delay each alert by up to a minute.
    interval: 10s
    rules:
      - alert: VaultKmsProxyDown
        expr: up{job=~".*vault-kms-proxy.*"} == 0 or absent(up{job=~".*vault-kms-proxy.*"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: vault-kms-proxy is down.
          description: >-
            Prometheus cannot scrape the daemon on {{ or $labels.instance "any node" }}. Without the daemon,
            kube-apiserver on that node cannot write Secrets, read Secrets that are not in its cache, or start.
            Do not restart kube-apiserver.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxydown

      - alert: VaultKmsProxyNotReady
        expr: vault_kms_proxy_ready == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: vault-kms-proxy cannot encrypt.
          description: >-
            The daemon on {{ $labels.instance }} reports itself as unhealthy to kube-apiserver (the
            KMS v2 Status call). To see why, run `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxynotready

      - alert: VaultKmsProxyCallsFail
        expr: |
          sum by (job, instance) (
            rate(vault_kms_proxy_call_duration_seconds_count{code!~"Ok|Cancelled"}[3m])
          )
          / sum by (job, instance) (rate(vault_kms_proxy_call_duration_seconds_count[3m]))
          > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Calls from kube-apiserver are failing.
          description: >-
            {{ $value | humanizePercentage }} of calls from kube-apiserver are failing on
            {{ $labels.instance }}.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxycallsfail

      # Outage protection hides these problems from kube-apiserver, so this alert may be the only
      # warning before a reboot stops the node. The result has no `kind` label, so that a changing
      # cause does not restart the timer. Prometheus's default scrape interval adds up to a minute to
      # the delay.
      - alert: VaultKmsProxyCannotUseVault
        expr: |
          max by (job, instance) (
            vault_kms_proxy_problem{kind=~"vault_sealed|vault_unreachable|vault_unavailable|tls_fails"}
            or vault_kms_proxy_problem{kind=~"no_active_node|only_standbys|rate_limited|vault_slow"}
            or vault_kms_proxy_problem{kind=~"starting|unusable_file|login_fails|policy_denied|read_denied"}
            or vault_kms_proxy_problem{kind=~"key_not_found|key_unusable|key_lost|loss_suspected"}
            or vault_kms_proxy_problem{kind=~"mount_moved|other_vault|vault_replaced|key_mismatch|key_unidentified"}
          )
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A control plane node cannot use Vault. A reboot may stop the node.
          description: >-
            The daemon on {{ $labels.instance }} cannot use Vault for at least one of its keys. Even if Secrets
            still work, kube-apiserver may be unable to start after a reboot. Do not reboot the node. To see
            the cause, run `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxycannotusevault

      # While all endpoints are down, VaultKmsProxyCannotUseVault fires instead.
      - alert: VaultKmsProxyEndpointDown
        expr: vault_kms_proxy_problem{kind="endpoint_down"}
        for: 18m
        labels:
          severity: warning
        annotations:
          summary: A Vault endpoint is down.
          description: >-
            {{ $labels.instance }} cannot use {{ $labels.component }}. To see why, run
            `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyendpointdown

      # The daemon renews or replaces a token after two thirds of its TTL. If less than a fifth of
      # the TTL remains, renewal must have failed.
      - alert: VaultKmsProxyTokenExpires
        expr: |
          vault_kms_proxy_token_expiry_timestamp_seconds - time()
          < 0.2 * (vault_kms_proxy_token_ttl_seconds > 0)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The Vault token has not been renewed and expires soon.
          description: >-
            The token that {{ $labels.instance }} uses for Vault cluster {{ $labels.cluster }} expires in
            {{ $value | humanizeDuration }}. After that, calls that need this cluster fail,
            unless outage protection covers them.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxytokenexpires

      # Outage protection keeps the daemon working without Vault for up to `outage.maxAge`. While
      # Vault is available, the protection's expiry time keeps advancing. During an outage it stops
      # advancing, and this alert fires when half of the protection period remains. The period is
      # estimated from the last day, so it is too high after `outage.maxAge` was lowered. The
      # `unless` clause therefore suppresses the alert while the expiry time is advancing.
      - alert: VaultKmsProxyOutageProtectionEnds
        expr: |
          (vault_kms_proxy_outage_protected_until_timestamp_seconds - time() > 0)
          < 0.5 * max_over_time(
            (vault_kms_proxy_outage_protected_until_timestamp_seconds - time())[1d:5m]
          )
          unless
          vault_kms_proxy_outage_protected_until_timestamp_seconds
          - min_over_time(vault_kms_proxy_outage_protected_until_timestamp_seconds[5m]) > 30
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Outage protection will expire unless Vault becomes available.
          description: >-
            {{ $labels.instance }} can use key {{ $labels.kek }} without Vault for another
            {{ $value | humanizeDuration }}. After that, kube-apiserver cannot start on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyoutageprotectionends

      - alert: VaultKmsProxyOutageProtectionNotReady
        expr: vault_kms_proxy_problem{kind="not_protected"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Outage protection is not working.
          description: >-
            Outage protection is enabled on {{ $labels.instance }}, but the daemon has no usable
            local key for {{ $labels.component }}, so it cannot encrypt while Vault is down. To see
            why, run `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyoutageprotectionnotready

      # The state key encrypts the keys that outage protection stores on disk.
      - alert: VaultKmsProxyStateKeyLost
        expr: max by (job, instance) (vault_kms_proxy_problem{kind="protection_not_saved"})
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Outage protection will not survive a reboot.
          description: >-
            {{ $labels.instance }} cannot use its state key, or cannot save its local keys. If the node reboots
            while Vault is down, kube-apiserver cannot start there. Run `vault-kms-proxy status` on the node to
            see the cause.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxystatekeylost

      - alert: VaultKmsProxyKeyLost
        expr: |
          max without (kind) (vault_kms_proxy_problem{kind=~"key_lost|mount_moved|other_vault|version_lost"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A Transit key was lost or replaced. Do not restart kube-apiserver.
          description: >-
            Vault no longer has versions of {{ $labels.component }} that {{ $labels.instance }} has seen. Objects
            that were encrypted with those versions cannot be decrypted, so kube-apiserver's cache may hold the
            only readable copy. Do not restart the daemon. Do not reboot a control plane node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxykeylost

      - alert: VaultKmsProxyKeyAtRisk
        expr: |
          vault_kms_proxy_problem{kind=~"vault_replaced|loss_suspected|local_key_kept"}
          or vault_kms_proxy_problem{kind=~"version_archived|key_not_configured|vault_copy"}
          or vault_kms_proxy_problem{kind=~"key_mismatch|key_unidentified|several_clusters"}
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A key that Secrets need may be missing. Do not restart kube-apiserver.
          description: >-
            {{ $labels.instance }} reports {{ $labels.kind }} for {{ $labels.component }}. kube-apiserver's cache
            and the daemon's local keys may be the only way to read some Secrets. Do not restart the daemon.
            Do not reboot a control plane node. For the next step, run `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxykeyatrisk

      - alert: VaultKmsProxyUndecryptable
        expr: sum by (job, instance, reason) (increase(vault_kms_proxy_undecryptable_total[15m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Objects in etcd cannot be decrypted.
          description: >-
            In the last 15 minutes, {{ $value | printf "%.0f" }} Decrypt calls on
            {{ $labels.instance }} failed because none of the configured keys could decrypt the data
            ({{ $labels.reason }}).
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyundecryptable

      - alert: VaultKmsProxyKeysDiffer
        expr: count by (job) (count by (job, key_id) (vault_kms_proxy_key_info)) > 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Control plane nodes are encrypting with different keys.
          description: >-
            The nodes in job {{ $labels.job }} are encrypting with {{ $value }} different keys or key versions.
            After a rotation, all nodes normally switch at the same time.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxykeysdiffer

      - alert: VaultKmsProxyRotationFailed
        expr: vault_kms_proxy_problem{kind="version_not_stored"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Vault has not stored a new key version. Repeat the rotation.
          description: >-
            Only Vault's active node has the newest version of {{ $labels.component }}, so
            {{ $labels.instance }} does not encrypt with it. Do not restart or seal that Vault node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyrotationfailed

      # The metric allows for `rotation.activationDelay`, and is 0 for a key without an
      # `auto_rotate_period`. Vault checks only once an hour whether a key is due.
      - alert: VaultKmsProxyRotationOverdue
        expr: vault_kms_proxy_kek_rotation_overdue_seconds > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: A scheduled key rotation is overdue.
          description: >-
            {{ $labels.instance }} should have switched to a new version of key {{ $labels.kek }}
            {{ $value | humanizeDuration }} ago.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyrotationoverdue

      # Drift is a change to the control plane that conflicts with the encryption that you enabled,
      # such as a kube-apiserver that has lost --encryption-provider-config. A systemd timer on each
      # node checks for it hourly.
      - alert: VaultKmsProxyDrift
        expr: |
          vault_kms_proxy_problem{kind=~"manifest_lost_flags|kubeadm_lost_flags|files_differ"}
          or vault_kms_proxy_problem{kind=~"half_enabled|half_disabled|unreadable_objects|unknown_resource"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The control plane no longer matches its encryption configuration.
          description: >-
            The hourly check on {{ $labels.instance }} found drift: {{ $labels.kind }}. For the details and the
            repair, run `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxydrift

      # The hourly timer also scans etcd for objects that need re-encryption. A single failed scan
      # does not trigger this alert. If encryption is not enabled or a node is not set up for
      # scanning, these series are absent, so the alert does not fire.
      - alert: VaultKmsProxyScanMissing
        expr: |
          max by (job, instance) (vault_kms_proxy_problem{kind="never_scanned"})
          or time() - max by (job, instance) (vault_kms_proxy_scan_timestamp_seconds) > 86400
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: The hourly etcd scan is not completing.
          description: >-
            No scan of etcd has completed on {{ $labels.instance }} in the last day, so unencrypted
            objects and drift may go unnoticed. To see why, run `vault-kms-proxy reencrypt` on that
            node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyscanmissing

      # All nodes scan the same etcd, so only the most recent scan counts.
      - alert: VaultKmsProxyStaleObjects
        expr: |
          vault_kms_proxy_scan_stale_objects > 0
          and on (job, instance) (
            vault_kms_proxy_scan_timestamp_seconds
            == on (job) group_left max by (job) (vault_kms_proxy_scan_timestamp_seconds)
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Objects in etcd are unencrypted or need an old key.
          description: >-
            {{ $labels.instance }} could not re-encrypt {{ $value }} object(s). To see why, run `vault-kms-proxy
            reencrypt` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxystaleobjects

      - alert: VaultKmsProxyReencryptionStopped
        expr: vault_kms_proxy_problem{kind=~"etcd_full|etcd_quota_unknown|etcd_size_unknown|etcd_not_compacted"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Re-encryption stopped to protect etcd's quota.
          description: >-
            {{ $labels.instance }} stopped re-encrypting because
            {{ if eq $labels.kind "etcd_full" }}the {{ $labels.component }} has too little room. Run
            `etcdctl defrag` on one member at a time, or raise etcd's --quota-backend-bytes.
            {{- else if eq $labels.kind "etcd_quota_unknown" }}the quota of the {{ $labels.component }} is
            unknown. Start that member if it is down, or pass the smallest quota of all members with --etcd-quota.
            {{- else if eq $labels.kind "etcd_size_unknown" }}the size of the {{ $labels.component }} cannot
            be read. Allow access to etcd's Status method.
            {{- else }}etcd was not compacted in time. Check kube-apiserver's --etcd-compaction-interval.{{ end }}
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyreencryptionstopped

      # A reload cannot remove a key that was used for decryption in the last ten minutes. The alert
      # waits 15 minutes, so that the operator has time to retry a reload that was rejected for that
      # reason.
      - alert: VaultKmsProxyReloadRejected
        expr: |
          max without (kind, component) (
            vault_kms_proxy_problem{kind=~"reload_rejected|restart_required|reload_too_early"}
          )
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A configuration change was rejected.
          description: >-
            {{ $labels.instance }} is still using its previous configuration. A restart would load the
            rejected file. To see whether to correct the file, wait or restart, run `vault-kms-proxy status`
            on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyreloadrejected

      # The daemon checks what it will need after a restart: the credential, the certificates, DNS,
      # `stateDir` and the socket file. A secret ID or a certificate is at risk when 7 days or 10% of
      # its lifetime remains, whichever is shorter.
      - alert: VaultKmsProxyNextStartFails
        expr: |
          max without (kind) (
            vault_kms_proxy_problem{kind=~"credential_at_risk|renewal_fails|certificate_at_risk"}
            or vault_kms_proxy_problem{kind=~"dns_fails|state_dir_unusable|socket_missing"}
          )
          and on (job, instance) vault_kms_proxy_ready == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: vault-kms-proxy is working, but may fail after a restart.
          description: >-
            {{ $labels.instance }} reports a problem with {{ $labels.component }}. Before you restart
            anything on that node, run `vault-kms-proxy status` there, and follow its advice.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxynextstartfails

      - alert: VaultKmsProxyStateDamaged
        expr: vault_kms_proxy_problem{kind="state_damaged"}
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A file in which vault-kms-proxy remembers its keys or drift was damaged.
          description: >-
            {{ $labels.instance }} may have forgotten a problem. Run `vault-kms-proxy status` there,
            and follow its advice.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxystatedamaged

      - alert: VaultKmsProxyCertificateRejected
        expr: |
          vault_kms_proxy_problem{kind="certificate_rejected"}
          or
          sum by (job, instance, cluster) (
            rate(vault_kms_proxy_vault_request_duration_seconds_count{outcome="tls"}[10m])
          ) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A certificate was rejected.
          description: >-
            On {{ $labels.instance }},
            {{ if $labels.kind }}the {{ $labels.component }} have changed, and the new files cannot be used.
            {{- else }}TLS connections to Vault cluster {{ $labels.cluster }} are failing.{{ end }}
          runbook_url: docs/incidents/runbook.md#vaultkmsproxycertificaterejected

      - alert: VaultKmsProxyPanic
        expr: increase(vault_kms_proxy_panics_total[1h]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: vault-kms-proxy panicked, which indicates a bug.
          description: >-
            The daemon on {{ $labels.instance }} panicked {{ $value | printf "%.0f" }} time(s) in the last hour.
            It is still serving calls.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxypanic

      # kube-apiserver's health checks regularly call Status (KMS v2, every minute) or Encrypt (KMS
      # v1). A daemon that receives no calls is therefore not in use.
      - alert: VaultKmsProxyUnused
        expr: |
          up{job=~".*vault-kms-proxy.*"} == 1
          unless on (job, instance)
          sum by (job, instance) (
            increase(vault_kms_proxy_call_duration_seconds_count{method=~"Status|Encrypt|Decrypt"}[10m])
          ) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: kube-apiserver is not using vault-kms-proxy.
          description: >-
            On {{ $labels.instance }}, kube-apiserver has not called the daemon for 10 minutes.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyunused
