# Alerts for vault-kms-proxy. An election or a rolling restart of Vault triggers none of them.
#
# Load this file with `rule_files` in prometheus.yml. docs/metrics.md shows how to scrape the daemons. The name
# of their job must contain `vault-kms-proxy`. In each runbook_url, replace `docs/` by the address where your
# team can read docs/runbook.md.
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
            Prometheus cannot scrape the daemon on {{ or $labels.instance "any node" }}. Without it,
            kube-apiserver cannot start there, and cannot read Secrets that are not in its cache.
          runbook_url: docs/runbook.md#vaultkmsproxydown

      - alert: VaultKmsProxyNotReady
        expr: vault_kms_proxy_ready == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: vault-kms-proxy cannot encrypt.
          description: >-
            On {{ $labels.instance }}, KMS v2 Status is not ok. /readyz on the node says why.
          runbook_url: docs/runbook.md#vaultkmsproxynotready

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
          summary: Calls from kube-apiserver fail.
          description: >-
            On {{ $labels.instance }}, {{ $value | humanizePercentage }} of the calls from kube-apiserver
            fail.
          runbook_url: docs/runbook.md#vaultkmsproxycallsfail

      # All endpoints are down now, or some have been down for 15 minutes.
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
          summary: Endpoints of Vault are down.
          description: >-
            {{ $labels.instance }} cannot use {{ $value | humanizePercentage }} of the endpoints of the Vault
            cluster {{ $labels.cluster }}.
          runbook_url: docs/runbook.md#vaultkmsproxyendpointdown

      # The daemon renews or replaces a token after two thirds of its TTL.
      - alert: VaultKmsProxyTokenExpires
        expr: |
          vault_kms_proxy_token_expiry_timestamp_seconds - time()
          < 0.2 * (vault_kms_proxy_token_ttl_seconds > 0)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The Vault token expires soon and was not renewed.
          description: >-
            The token of {{ $labels.instance }} for the Vault cluster {{ $labels.cluster }} expires in
            {{ $value | humanizeDuration }}. Then all calls that need this cluster fail.
          runbook_url: docs/runbook.md#vaultkmsproxytokenexpires

      # While Vault answers, the end is always `outage.maxAge` in the future. In an outage, it does not move.
      - alert: VaultKmsProxyOutageProtectionEnds
        expr: |
          (vault_kms_proxy_outage_protected_until_timestamp_seconds - time() > 0)
          < 0.5 * max_over_time(
            (vault_kms_proxy_outage_protected_until_timestamp_seconds - time())[1d:5m]
          )
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Vault must answer before the outage protection ends.
          description: >-
            For the key {{ $labels.kek }}, {{ $labels.instance }} works without Vault for another
            {{ $value | humanizeDuration }}. After that, a kube-apiserver cannot start there.
          runbook_url: docs/runbook.md#vaultkmsproxyoutageprotectionends

      - alert: VaultKmsProxyOutageProtectionNotReady
        expr: vault_kms_proxy_outage_protected_until_timestamp_seconds == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The outage protection does not work.
          description: >-
            For the key {{ $labels.kek }}, {{ $labels.instance }} cannot encrypt without Vault, although
            outage.enabled is true. /readyz on the node says why.
          runbook_url: docs/runbook.md#vaultkmsproxyoutageprotectionnotready

      - alert: VaultKmsProxySealKeyLost
        expr: max by (job, instance) (vault_kms_proxy_outage_seal_key_lost) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Outage protection will not survive a reboot.
          description: >-
            {{ $labels.instance }} cannot use its seal key. If the node reboots while Vault is down, kube-apiserver
            cannot start there. Run `vault-kms-proxy status` on the node to see the cause.
          runbook_url: docs/runbook.md#vaultkmsproxysealkeylost

      - alert: VaultKmsProxyKeyLost
        expr: vault_kms_proxy_kek_lost == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A Transit key was lost or replaced. Restart no kube-apiserver.
          description: >-
            {{ $labels.instance }} has used versions of the key {{ $labels.kek }} that Vault no longer has.
            Objects that were encrypted with them cannot be decrypted.
          runbook_url: docs/runbook.md#vaultkmsproxykeylost

      - alert: VaultKmsProxyUndecryptable
        expr: sum by (job, instance, reason) (increase(vault_kms_proxy_undecryptable_total[15m])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Objects in etcd cannot be decrypted.
          description: >-
            On {{ $labels.instance }}, {{ $value | printf "%.0f" }} Decrypt calls in 15 minutes needed another
            key ({{ $labels.reason }}).
          runbook_url: docs/runbook.md#vaultkmsproxyundecryptable

      - alert: VaultKmsProxyKeysDiffer
        expr: count by (job) (count by (job, key_id) (vault_kms_proxy_key_info)) > 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The control-plane nodes encrypt with different keys.
          description: >-
            The nodes of the job {{ $labels.job }} encrypt with {{ $value }} different keys or key versions.
            After a rotation, all nodes normally switch at the same time.
          runbook_url: docs/runbook.md#vaultkmsproxykeysdiffer

      # The timer on each node checks for drift every hour.
      - alert: VaultKmsProxyDrift
        expr: vault_kms_proxy_drift{kind!="never_scanned"} == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The control plane no longer matches its encryption configuration.
          description: >-
            The timer on {{ $labels.instance }} found drift: {{ $labels.kind }}. `vault-kms-proxy status` on that node
            has the details. Run `{{ $labels.command }}`, which repairs it or says what to change.
          runbook_url: docs/runbook.md#vaultkmsproxydrift

      # These series are absent or 0 where encryption is not enabled, or a scan cannot work. One failed run does not fire.
      - alert: VaultKmsProxyScanMissing
        expr: |
          max by (job, instance) (vault_kms_proxy_drift{kind="never_scanned"}) == 1
          or time() - max by (job, instance) (vault_kms_proxy_scan_timestamp_seconds) > 86400
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: Unencrypted objects and drift would go unnoticed.
          description: >-
            No scan of etcd has completed on {{ $labels.instance }} in the last day. To see why, run
            `vault-kms-proxy reencrypt` on that node.
          runbook_url: docs/runbook.md#vaultkmsproxyscanmissing

      # The most recent scan of all nodes decides.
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
          summary: Objects in etcd are unencrypted, or need an old key.
          description: >-
            Objects that {{ $labels.instance }} could not re-encrypt: {{ $value }}. To see why, run
            `vault-kms-proxy reencrypt` on that node.
          runbook_url: docs/runbook.md#vaultkmsproxystaleobjects

      # A reload that removes a key is rejected for up to ten minutes after the last use of the key.
      - alert: VaultKmsProxyReloadRejected
        expr: vault_kms_proxy_config_last_reload_successful == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The changed configuration was rejected.
          description: >-
            {{ $labels.instance }} keeps its previous configuration. A restart would load the rejected file.
          runbook_url: docs/runbook.md#vaultkmsproxyreloadrejected

      # The daemon tests what its next start needs: the secret ID, the certificates and stateDir. It reports a
      # certificate a week before it expires, or after nine tenths of a lifetime of less than 70 days.
      - alert: VaultKmsProxyNextStartFails
        expr: |
          vault_kms_proxy_check_ok{check=~"cluster .+|TLS .+|stateDir"} == 0
          and on (job, instance) vault_kms_proxy_ready == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: vault-kms-proxy works, but may not after its next start.
          description: >-
            Repair this before you restart anything on {{ $labels.instance }}: {{ $labels.check }}. /readyz on
            the node says why.
          runbook_url: docs/runbook.md#vaultkmsproxynextstartfails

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
            On {{ $labels.instance }}, TLS with the Vault cluster {{ $labels.cluster }} fails, or the changed
            certificate files cannot be used.
          runbook_url: docs/runbook.md#vaultkmsproxycertificaterejected

      - alert: VaultKmsProxyPanic
        expr: increase(vault_kms_proxy_panics_total[1h]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: vault-kms-proxy has a bug.
          description: >-
            Panics on {{ $labels.instance }} within an hour: {{ $value | printf "%.0f" }}. The daemon still
            serves.
          runbook_url: docs/runbook.md#vaultkmsproxypanic

      # kube-apiserver calls Status every minute with KMS v2, and tests Encrypt with KMS v1.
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
          summary: kube-apiserver does not use vault-kms-proxy.
          description: >-
            On {{ $labels.instance }}, kube-apiserver has not called the daemon for 10 minutes.
          runbook_url: docs/runbook.md#vaultkmsproxyunused
