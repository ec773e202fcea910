# Alerting rules for vault-kms-proxy. None of them fires during a Vault leader election or rolling
# restart.
#
# docs/operate/monitoring.md explains how to scrape the daemons, how to load this file with
# `rule_files` or as a PrometheusRule, and how to make each runbook_url absolute. The job name must
# contain `vault-kms-proxy`.
#
# "The daemon" is the vault-kms-proxy service on a control plane node. The `cluster` label names a
# Vault cluster, and the `kek` label names a Transit key (the key encryption key).
groups:
  - name: vault-kms-proxy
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

      # Fires if all Vault endpoints are down, or if some have been down for 15 minutes.
      - alert: VaultKmsProxyEndpointDown
        expr: |
          avg by (job, instance, cluster) (vault_kms_proxy_endpoint_circuit_open) == 1
          or
          avg by (job, instance, cluster) (
            min_over_time(vault_kms_proxy_endpoint_circuit_open[15m])
            and vault_kms_proxy_endpoint_circuit_open
          ) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: Vault endpoints are down.
          description: >-
            {{ $labels.instance }} cannot use {{ $value | humanizePercentage }} of the endpoints in Vault
            cluster {{ $labels.cluster }}.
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
        expr: vault_kms_proxy_outage_protected_until_timestamp_seconds == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Outage protection is not working.
          description: >-
            Outage protection is enabled on {{ $labels.instance }}, but the daemon has no usable
            local key for {{ $labels.kek }}, so it cannot encrypt while Vault is down. To see
            why, run `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyoutageprotectionnotready

      # The state key encrypts the keys that outage protection stores on disk.
      - alert: VaultKmsProxyStateKeyLost
        expr: max by (job, instance) (vault_kms_proxy_outage_state_key_lost) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Outage protection will not survive a reboot.
          description: >-
            {{ $labels.instance }} cannot use its state key. If the node reboots while Vault is down, kube-apiserver
            cannot start there. Run `vault-kms-proxy status` on the node to see the cause.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxystatekeylost

      - alert: VaultKmsProxyKeyLost
        expr: vault_kms_proxy_kek_lost == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A Transit key was lost or replaced. Do not restart kube-apiserver.
          description: >-
            Vault no longer has versions of key {{ $labels.kek }} that {{ $labels.instance }} has seen. Objects
            that were encrypted with those versions cannot be decrypted, so kube-apiserver's cache may hold the
            only readable copy.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxykeylost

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
        expr: vault_kms_proxy_drift{kind!="never_scanned"} == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The control plane no longer matches its encryption configuration.
          description: >-
            The hourly check on {{ $labels.instance }} found drift: {{ $labels.kind }}. For details, run
            `vault-kms-proxy status` on that node. Then run `{{ $labels.command }}`, which repairs the drift or
            explains what to change.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxydrift

      # The hourly timer also scans etcd for objects that need re-encryption. A single failed scan
      # does not trigger this alert. If encryption is not enabled or a node is not set up for
      # scanning, these series are absent or 0, so the alert does not fire.
      - alert: VaultKmsProxyScanMissing
        expr: |
          max by (job, instance) (vault_kms_proxy_drift{kind="never_scanned"}) == 1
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

      - alert: VaultKmsProxyEtcdFull
        expr: vault_kms_proxy_scan_etcd_full == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: etcd has no room for re-encryption.
          description: >-
            {{ $labels.instance }} stopped re-encrypting because etcd is close to its quota. Run
            `etcdctl defrag` on one member at a time, or raise etcd's --quota-backend-bytes.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyetcdfull

      # A reload cannot remove a key that was used for decryption in the last ten minutes. The alert
      # waits 15 minutes, so that the operator has time to retry a reload that was rejected for that
      # reason.
      - alert: VaultKmsProxyReloadRejected
        expr: vault_kms_proxy_config_last_reload_successful == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A configuration change was rejected.
          description: >-
            {{ $labels.instance }} is still using its previous configuration. Fix the configuration
            file before you restart the daemon, because it would read the rejected file and might
            fail to start.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxyreloadrejected

      # The daemon checks what it will need after a restart: the AppRole secret ID, the certificates
      # and `stateDir`. The check of a secret ID or a certificate starts to fail when 7 days or 10% of
      # its lifetime remains, whichever is shorter.
      - alert: VaultKmsProxyNextStartFails
        expr: |
          vault_kms_proxy_check_ok{check=~"Vault.*|TLS .+|stateDir"} == 0
          and on (job, instance) vault_kms_proxy_ready == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: vault-kms-proxy is working, but may fail after a restart.
          description: >-
            The check "{{ $labels.check }}" is failing on {{ $labels.instance }}. Fix it before you restart
            anything on that node. To see the cause, run `vault-kms-proxy status` on that node.
          runbook_url: docs/incidents/runbook.md#vaultkmsproxynextstartfails

      - alert: VaultKmsProxyCertificateRejected
        expr: |
          vault_kms_proxy_tls_files_ok == 0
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
            On {{ $labels.instance }}, TLS connections to Vault cluster {{ $labels.cluster }} are failing, or
            the certificate files have changed and cannot be used.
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
