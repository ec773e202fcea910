# `promtool test rules alerts_test.yaml` runs these tests. So does `.ci/run`.
rule_files: [alerts.yaml]
evaluation_interval: 15s

tests:
  # Two nodes for two hours. Vault elects a leader after 30 minutes: one endpoint is down for two minutes, and
  # some calls fail for 30 seconds. After an hour, the key is rotated and Vault restarts.
  - name: a healthy cluster triggers no alert
    interval: 15s
    input_series:
      - { series: 'up{job="vault-kms-proxy", instance="a"}', values: 1x480 }
      - { series: 'up{job="vault-kms-proxy", instance="b"}', values: 1x480 }
      - { series: 'vault_kms_proxy_ready{job="vault-kms-proxy", instance="a"}', values: 1x480 }
      - { series: 'vault_kms_proxy_ready{job="vault-kms-proxy", instance="b"}', values: 1x480 }
      - series: 'vault_kms_proxy_call_duration_seconds_count{job="vault-kms-proxy", instance="a", method="Status", code="Ok"}'
        values: 0+1x480
      - series: 'vault_kms_proxy_call_duration_seconds_count{job="vault-kms-proxy", instance="b", method="Status", code="Ok"}'
        values: 0+1x480
      - series: 'vault_kms_proxy_call_duration_seconds_count{job="vault-kms-proxy", instance="a", method="Decrypt", code="Unavailable"}'
        values: _x120 5 10 10x358
      - series: 'vault_kms_proxy_endpoint_circuit_open{job="vault-kms-proxy", instance="a", cluster="default", endpoint="https://vault-1:8200"}'
        values: 0x120 1x7 0x110 1x7 0x231
      - series: 'vault_kms_proxy_endpoint_circuit_open{job="vault-kms-proxy", instance="a", cluster="default", endpoint="https://vault-2:8200"}'
        values: 0x246 1x7 0x225
      # An endpoint that a reload adds by mistake, and the next one removes.
      - series: 'vault_kms_proxy_endpoint_circuit_open{job="vault-kms-proxy", instance="a", cluster="default", endpoint="https://typo:8200"}'
        values: _x300 1x8 stale
      # A token with a TTL of one hour, which is renewed every 40 minutes.
      - series: 'vault_kms_proxy_token_expiry_timestamp_seconds{job="vault-kms-proxy", instance="a", cluster="default"}'
        values: 3600x159 6000x159 8400x159
      - series: 'vault_kms_proxy_token_ttl_seconds{job="vault-kms-proxy", instance="a", cluster="default"}'
        values: 3600x480
      # A token that never expires.
      - series: 'vault_kms_proxy_token_ttl_seconds{job="vault-kms-proxy", instance="b", cluster="default"}'
        values: 0x480
      - series: 'vault_kms_proxy_token_expiry_timestamp_seconds{job="vault-kms-proxy", instance="b", cluster="default"}'
        values: 60x480
      - series: 'vault_kms_proxy_key_info{job="vault-kms-proxy", instance="a", key_id="kube:v1:00"}'
        values: 1x240 stale
      - series: 'vault_kms_proxy_key_info{job="vault-kms-proxy", instance="a", key_id="kube:v2:11"}'
        values: _x240 1x240
      - series: 'vault_kms_proxy_key_info{job="vault-kms-proxy", instance="b", key_id="kube:v1:00"}'
        values: 1x241 stale
      - series: 'vault_kms_proxy_key_info{job="vault-kms-proxy", instance="b", key_id="kube:v2:11"}'
        values: _x241 1x239
      - { series: 'vault_kms_proxy_kek_lost{job="vault-kms-proxy", instance="a", kek="kube"}', values: 0x480 }
      - series: 'vault_kms_proxy_undecryptable_total{job="vault-kms-proxy", instance="a", reason="wrong_key"}'
        values: 0x480
      - series: 'vault_kms_proxy_config_last_reload_successful{job="vault-kms-proxy", instance="a"}'
        values: 1x480
      - series: 'vault_kms_proxy_tls_files_ok{job="vault-kms-proxy", instance="a", cluster="default"}'
        values: 1x480
      # During the election, the token cannot be renewed.
      - series: 'vault_kms_proxy_check_ok{job="vault-kms-proxy", instance="a", check="cluster default"}'
        values: 1x120 0x7 1x351
      - { series: 'vault_kms_proxy_panics_total{job="vault-kms-proxy", instance="a"}', values: 0x480 }
      # Vault is tested every minute. For ten minutes, it does not answer.
      - series: 'vault_kms_proxy_outage_protected_until_timestamp_seconds{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 0x8 43335+15x190 46185x40 46800+15x238
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[2h]))
        eval_time: 2h
        exp_samples: []

  - name: the daemon does not answer
    interval: 15s
    input_series:
      - { series: 'up{job="vault-kms-proxy", instance="a"}', values: 0x40 }
    alert_rule_test:
      - alertname: VaultKmsProxyDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: critical }
            exp_annotations:
              summary: vault-kms-proxy is down.
              description: >-
                Prometheus cannot scrape the daemon on a. Without it, kube-apiserver cannot start there, and
                cannot read Secrets that are not in its cache.
              runbook_url: docs/runbook.md#vaultkmsproxydown

  - name: no daemon is scraped
    interval: 15s
    input_series: []
    alert_rule_test:
      - alertname: VaultKmsProxyDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: vault-kms-proxy is down.
              description: >-
                Prometheus cannot scrape the daemon on any node. Without it, kube-apiserver cannot start
                there, and cannot read Secrets that are not in its cache.
              runbook_url: docs/runbook.md#vaultkmsproxydown

  - name: Status is not ok
    interval: 15s
    input_series:
      - { series: 'vault_kms_proxy_ready{job="vault-kms-proxy", instance="a"}', values: 1x4 0x40 }
    alert_rule_test:
      - alertname: VaultKmsProxyNotReady
        eval_time: 5m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: critical }
            exp_annotations:
              summary: vault-kms-proxy cannot encrypt.
              description: >-
                On a, KMS v2 Status is not ok. /readyz on the node says why.
              runbook_url: docs/runbook.md#vaultkmsproxynotready

  - name: every tenth call fails
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_call_duration_seconds_count{job="vault-kms-proxy", instance="a", code="Ok"}'
        values: 0+9x60
      - series: 'vault_kms_proxy_call_duration_seconds_count{job="vault-kms-proxy", instance="a", code="Unavailable"}'
        values: 0+1x60
    alert_rule_test:
      - alertname: VaultKmsProxyCallsFail
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: critical }
            exp_annotations:
              summary: Calls from kube-apiserver fail.
              description: >-
                On a, 10% of the calls from kube-apiserver fail.
              runbook_url: docs/runbook.md#vaultkmsproxycallsfail

  - name: all endpoints are down for some minutes
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_endpoint_circuit_open{job="vault-kms-proxy", instance="a", cluster="default", endpoint="1"}'
        values: 0x80 1x20
      - series: 'vault_kms_proxy_endpoint_circuit_open{job="vault-kms-proxy", instance="a", cluster="default", endpoint="2"}'
        values: 0x80 1x20
    alert_rule_test:
      - alertname: VaultKmsProxyEndpointDown
        eval_time: 24m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, cluster: default, severity: warning }
            exp_annotations:
              summary: Endpoints of Vault are down.
              description: >-
                a cannot use 100% of the endpoints of the Vault cluster default.
              runbook_url: docs/runbook.md#vaultkmsproxyendpointdown

  - name: one endpoint is down for long
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_endpoint_circuit_open{job="vault-kms-proxy", instance="a", cluster="default", endpoint="1"}'
        values: 0x4 1x200
      - series: 'vault_kms_proxy_endpoint_circuit_open{job="vault-kms-proxy", instance="a", cluster="default", endpoint="2"}'
        values: 0x200
    alert_rule_test:
      - alertname: VaultKmsProxyEndpointDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, cluster: default, severity: warning }
            exp_annotations:
              summary: Endpoints of Vault are down.
              description: >-
                a cannot use 50% of the endpoints of the Vault cluster default.
              runbook_url: docs/runbook.md#vaultkmsproxyendpointdown

  - name: the token is not renewed
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_token_expiry_timestamp_seconds{job="vault-kms-proxy", instance="a", cluster="default"}'
        values: 3600x240
      - series: 'vault_kms_proxy_token_ttl_seconds{job="vault-kms-proxy", instance="a", cluster="default"}'
        values: 3600x240
    alert_rule_test:
      - alertname: VaultKmsProxyTokenExpires
        eval_time: 50m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, cluster: default, severity: critical }
            exp_annotations:
              summary: The Vault token expires soon and was not renewed.
              description: >-
                The token of a for the Vault cluster default expires in 10m 0s. Then all calls that need
                this cluster fail.
              runbook_url: docs/runbook.md#vaultkmsproxytokenexpires

  # Here, outage.maxAge is 2h.
  - name: Vault does not answer for more than an hour
    interval: 1m
    input_series:
      - series: 'vault_kms_proxy_outage_protected_until_timestamp_seconds{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 7200+60x10 7800x100
    alert_rule_test:
      - alertname: VaultKmsProxyOutageProtectionEnds
        eval_time: 65m
        exp_alerts: []
      - alertname: VaultKmsProxyOutageProtectionEnds
        eval_time: 80m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, kek: kube, severity: critical }
            exp_annotations:
              summary: Vault must answer before the outage protection ends.
              description: >-
                For the key kube, a works without Vault for another 50m 0s. After that, a kube-apiserver
                cannot start there.
              runbook_url: docs/runbook.md#vaultkmsproxyoutageprotectionends

  - name: the policy allows no local key
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_outage_protected_until_timestamp_seconds{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 0x100
    alert_rule_test:
      - alertname: VaultKmsProxyOutageProtectionNotReady
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, kek: kube, severity: warning }
            exp_annotations:
              summary: The outage protection does not work.
              description: >-
                For the key kube, a cannot encrypt without Vault, although outage.enabled is true. /readyz on
                the node says why.
              runbook_url: docs/runbook.md#vaultkmsproxyoutageprotectionnotready

  - name: the TPM of one node no longer decrypts its seal key
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_outage_seal_key_lost{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 1x40
      - series: 'vault_kms_proxy_outage_seal_key_lost{job="vault-kms-proxy", instance="b", kek="kube"}'
        values: 1x4 0x36
    alert_rule_test:
      - alertname: VaultKmsProxySealKeyLost
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: Outage protection will not survive a reboot.
              description: >-
                a cannot use its seal key. If the node reboots while Vault is down, kube-apiserver cannot start
                there. Run `vault-kms-proxy status` on the node to see the cause.
              runbook_url: docs/runbook.md#vaultkmsproxysealkeylost

  - name: Vault lost a key version
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_kek_lost{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 0 1x20
    alert_rule_test:
      - alertname: VaultKmsProxyKeyLost
        eval_time: 3m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, kek: kube, severity: critical }
            exp_annotations:
              summary: A Transit key was lost or replaced. Restart no kube-apiserver.
              description: >-
                a has used versions of the key kube that Vault no longer has. Objects that were encrypted
                with them cannot be decrypted.
              runbook_url: docs/runbook.md#vaultkmsproxykeylost

  - name: one object needs another key
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_undecryptable_total{job="vault-kms-proxy", instance="a", reason="unknown_key"}'
        values: 0x60 3x60
    alert_rule_test:
      - alertname: VaultKmsProxyUndecryptable
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, reason: unknown_key, severity: critical }
            exp_annotations:
              summary: Objects in etcd cannot be decrypted.
              description: >-
                On a, 3 Decrypt calls in 15 minutes needed another key (unknown_key).
              runbook_url: docs/runbook.md#vaultkmsproxyundecryptable

  - name: a node keeps the old key version
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_key_info{job="vault-kms-proxy", instance="a", key_id="kube:v2:11"}'
        values: 1x300
      - series: 'vault_kms_proxy_key_info{job="vault-kms-proxy", instance="b", key_id="kube:v1:00"}'
        values: 1x300
    alert_rule_test:
      - alertname: VaultKmsProxyKeysDiffer
        eval_time: 65m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, severity: warning }
            exp_annotations:
              summary: The control-plane nodes encrypt with different keys.
              description: >-
                The nodes of the job vault-kms-proxy encrypt with 2 different keys or key versions. After a
                rotation, all nodes normally switch at the same time.
              runbook_url: docs/runbook.md#vaultkmsproxykeysdiffer

  # In one cluster, the timers are off. In another one, a Secret cannot be rewritten.
  - name: clusters whose objects are not all encrypted are named
    interval: 1m
    input_series:
      - { series: 'vault_kms_proxy_scan_timestamp_seconds{job="off", instance="a"}', values: 0x3700 }
      - { series: 'vault_kms_proxy_scan_stale_objects{job="off", instance="a"}', values: 0x3700 }
      - { series: 'vault_kms_proxy_scan_timestamp_seconds{job="plain", instance="b"}', values: 0+60x3700 }
      - { series: 'vault_kms_proxy_scan_stale_objects{job="plain", instance="b"}', values: 1x3700 }
      # An earlier result.
      - { series: 'vault_kms_proxy_scan_timestamp_seconds{job="plain", instance="c"}', values: -60+60x3700 }
      - { series: 'vault_kms_proxy_scan_stale_objects{job="plain", instance="c"}', values: 7x3700 }
    alert_rule_test:
      - alertname: VaultKmsProxyScanMissing
        eval_time: 1d
        exp_alerts: []
      - alertname: VaultKmsProxyScanMissing
        eval_time: 27h
        exp_alerts:
          - exp_labels: { job: "off", instance: a, severity: warning }
            exp_annotations: &scan_missing
              summary: Unencrypted objects and drift would go unnoticed.
              description: >-
                No scan of etcd has completed on a in the last day. To see why, run `vault-kms-proxy reencrypt` on that
                node.
              runbook_url: docs/runbook.md#vaultkmsproxyscanmissing
      - alertname: VaultKmsProxyStaleObjects
        eval_time: 2h
        exp_alerts:
          - exp_labels: { job: plain, instance: b, severity: warning }
            exp_annotations:
              summary: Objects in etcd are unencrypted, or need an old key.
              description: >-
                Objects that b could not re-encrypt: 1. To see why, run `vault-kms-proxy reencrypt` on that node.
              runbook_url: docs/runbook.md#vaultkmsproxystaleobjects

  # Node a has never completed a scan, b has lost its flags, the first scan on c failed once, and d cannot scan.
  - name: drift is reported with the command that repairs it
    interval: 1m
    input_series:
      - { series: 'vault_kms_proxy_drift{job="j", instance="a", kind="never_scanned"}', values: 1x200 }
      - series: 'vault_kms_proxy_drift{job="j", instance="b", kind="manifest_lost_flags", command="vault-kms-proxy enable --apply"}'
        values: 1x200
      - { series: 'vault_kms_proxy_drift{job="j", instance="c", kind="never_scanned"}', values: 1x70 0x130 }
      - { series: 'vault_kms_proxy_drift{job="j", instance="d", kind="never_scanned"}', values: 0x200 }
      - { series: 'vault_kms_proxy_drift{job="j", instance="d", kind="files_differ"}', values: 0x200 }
    alert_rule_test:
      - alertname: VaultKmsProxyDrift
        eval_time: 10m
        exp_alerts:
          - exp_labels:
              { job: j, instance: b, kind: manifest_lost_flags, command: vault-kms-proxy enable --apply, severity: critical }
            exp_annotations:
              summary: The control plane no longer matches its encryption configuration.
              description: >-
                The timer on b found drift: manifest_lost_flags. `vault-kms-proxy status` on that node has the details. Run
                `vault-kms-proxy enable --apply`, which repairs it or says what to change.
              runbook_url: docs/runbook.md#vaultkmsproxydrift
      - alertname: VaultKmsProxyScanMissing
        eval_time: 3h
        exp_alerts:
          - exp_labels: { job: j, instance: a, severity: warning }
            exp_annotations: *scan_missing

  - name: the last reload was rejected
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_config_last_reload_successful{job="vault-kms-proxy", instance="a"}'
        values: 0x80
    alert_rule_test:
      # A removed key may have to be unused for ten minutes.
      - alertname: VaultKmsProxyReloadRejected
        eval_time: 12m
        exp_alerts: []
      - alertname: VaultKmsProxyReloadRejected
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: The changed configuration was rejected.
              description: >-
                a keeps its previous configuration. A restart would load the rejected file.
              runbook_url: docs/runbook.md#vaultkmsproxyreloadrejected

  - name: the secret ID was destroyed, and calls still work
    interval: 15s
    input_series:
      - { series: 'vault_kms_proxy_ready{job="vault-kms-proxy", instance="a"}', values: 1x80 }
      - series: 'vault_kms_proxy_check_ok{job="vault-kms-proxy", instance="a", check="cluster default"}'
        values: 1x4 0x75
      - series: 'vault_kms_proxy_check_ok{job="vault-kms-proxy", instance="a", check="kek old"}'
        values: 0x80
    alert_rule_test:
      - alertname: VaultKmsProxyNextStartFails
        eval_time: 18m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, check: cluster default, severity: warning }
            exp_annotations:
              summary: vault-kms-proxy works, but may not after its next start.
              description: >-
                Repair this before you restart anything on a: cluster default. /readyz on the node says why.
              runbook_url: docs/runbook.md#vaultkmsproxynextstartfails

  - name: the changed files cannot be used
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_tls_files_ok{job="vault-kms-proxy", instance="a", cluster="default"}'
        values: 0x40
    alert_rule_test:
      - alertname: VaultKmsProxyCertificateRejected
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, cluster: default, severity: warning }
            exp_annotations:
              summary: A certificate was rejected.
              description: >-
                On a, TLS with the Vault cluster default fails, or the changed certificate files cannot be
                used.
              runbook_url: docs/runbook.md#vaultkmsproxycertificaterejected

  - name: the certificate of Vault has expired
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_vault_request_duration_seconds_count{job="vault-kms-proxy", instance="a", cluster="default", outcome="tls"}'
        values: _x4 1+1x60
    alert_rule_test:
      - alertname: VaultKmsProxyCertificateRejected
        eval_time: 10m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, cluster: default, severity: warning }
            exp_annotations:
              summary: A certificate was rejected.
              description: >-
                On a, TLS with the Vault cluster default fails, or the changed certificate files cannot be
                used.
              runbook_url: docs/runbook.md#vaultkmsproxycertificaterejected

  - name: one call panicked
    interval: 15s
    input_series:
      - { series: 'vault_kms_proxy_panics_total{job="vault-kms-proxy", instance="a"}', values: 0x60 1x60 }
    alert_rule_test:
      - alertname: VaultKmsProxyPanic
        eval_time: 20m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: vault-kms-proxy has a bug.
              description: >-
                Panics on a within an hour: 1. The daemon still serves.
              runbook_url: docs/runbook.md#vaultkmsproxypanic

  - name: only the liveness probe calls
    interval: 15s
    input_series:
      - { series: 'up{job="vault-kms-proxy", instance="a"}', values: 1x100 }
      - series: 'vault_kms_proxy_call_duration_seconds_count{job="vault-kms-proxy", instance="a", method="Version", code="Ok"}'
        values: 0+1x100
    alert_rule_test:
      - alertname: VaultKmsProxyUnused
        eval_time: 15m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: kube-apiserver does not use vault-kms-proxy.
              description: >-
                On a, kube-apiserver has not called the daemon for 10 minutes.
              runbook_url: docs/runbook.md#vaultkmsproxyunused
