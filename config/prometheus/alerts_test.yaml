# Run these tests with `promtool test rules alerts_test.yaml`. `.ci/run` also runs them.
rule_files: [alerts.yaml]
evaluation_interval: 15s

tests:
  # Two control plane nodes run for two hours. Vault elects a leader after 30 minutes: one endpoint
  # is down for two minutes, and some calls fail for 30 seconds. After an hour, the key is rotated
  # and Vault restarts.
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
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="endpoint_down", component="endpoint https://vault-1:8200"}'
        values: _x121 1x7 stale _x110 1x7 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="endpoint_down", component="endpoint https://vault-2:8200"}'
        values: _x247 1x7 stale
      # One reload adds this endpoint by mistake, and the next reload removes it.
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="endpoint_down", component="endpoint https://typo:8200"}'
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
      - series: 'vault_kms_proxy_undecryptable_total{job="vault-kms-proxy", instance="a", reason="wrong_key"}'
        values: 0x480
      # During the election, Vault has no active node, and the token cannot be renewed.
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="no_active_node", component="Vault"}'
        values: _x121 1x2 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="renewal_fails", component="Vault"}'
        values: _x121 1x7 stale
      - { series: 'vault_kms_proxy_panics_total{job="vault-kms-proxy", instance="a"}', values: 0x480 }
      # The daemon checks Vault every minute. Vault is unreachable for ten minutes.
      - series: 'vault_kms_proxy_outage_protected_until_timestamp_seconds{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 0x8 43335+15x190 46185x40 46800+15x238
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[2h]))
        eval_time: 2h
        exp_samples: []

  # Each Vault node is down for five minutes. Each restart causes an election, which the daemon
  # reports for 90 seconds.
  - name: a rolling restart of Vault triggers no alert
    interval: 15s
    input_series:
      - { series: 'up{job="vault-kms-proxy", instance="a"}', values: 1x120 }
      - { series: 'vault_kms_proxy_ready{job="vault-kms-proxy", instance="a"}', values: 1x120 }
      - series: 'vault_kms_proxy_call_duration_seconds_count{job="vault-kms-proxy", instance="a", method="Status", code="Ok"}'
        values: 0+1x120
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="endpoint_down", component="endpoint https://vault-1:8200"}'
        values: _x4 1x19 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="endpoint_down", component="endpoint https://vault-2:8200"}'
        values: _x24 1x19 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="endpoint_down", component="endpoint https://vault-3:8200"}'
        values: _x44 1x19 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="no_active_node", component="Vault"}'
        values: _x4 1x5 stale _x33 1x5 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="only_standbys", component="Vault"}'
        values: _x24 1x5 stale
    promql_expr_test:
      - expr: count by (alertname) (last_over_time(ALERTS{alertstate="firing"}[30m]))
        eval_time: 30m
        exp_samples: []

  - name: the daemon is unreachable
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
                Prometheus cannot scrape the daemon on a. Without the daemon, kube-apiserver on that node cannot
                write Secrets, read Secrets that are not in its cache, or start. Do not restart kube-apiserver.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxydown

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
                Prometheus cannot scrape the daemon on any node. Without the daemon, kube-apiserver on that node
                cannot write Secrets, read Secrets that are not in its cache, or start. Do not restart
                kube-apiserver.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxydown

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
                The daemon on a reports itself as unhealthy to kube-apiserver (the KMS v2 Status
                call). To see why, run
                `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxynotready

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
              summary: Calls from kube-apiserver are failing.
              description: >-
                10% of calls from kube-apiserver are failing on a.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxycallsfail

  - name: all endpoints are down for a few minutes
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="vault_unreachable", component="Vault"}'
        values: _x80 1x20
    alert_rule_test:
      - alertname: VaultKmsProxyCannotUseVault
        eval_time: 21m45s
        exp_alerts: []
      - alertname: VaultKmsProxyCannotUseVault
        eval_time: 22m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: A control plane node cannot use Vault. A reboot may stop the node.
              description: >-
                The daemon on a cannot use Vault for at least one of its keys. Even if Secrets still work,
                kube-apiserver may be unable to start after a reboot. Do not reboot the node. To see the cause,
                run `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxycannotusevault

  - name: a changing cause does not restart the timer
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="vault_unreachable", component="Vault"}'
        values: 1x2 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="vault_sealed", component="Vault"}'
        values: _x3 1x2 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="policy_denied", component="key kube"}'
        values: _x6 1x2 stale
    alert_rule_test:
      - alertname: VaultKmsProxyCannotUseVault
        eval_time: 1m45s
        exp_alerts: []
      - alertname: VaultKmsProxyCannotUseVault
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: A control plane node cannot use Vault. A reboot may stop the node.
              description: >-
                The daemon on a cannot use Vault for at least one of its keys. Even if Secrets still work,
                kube-apiserver may be unable to start after a reboot. Do not reboot the node. To see the cause,
                run `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxycannotusevault

  - name: one endpoint is down for a long time
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="endpoint_down", component="endpoint 1"}'
        values: _x4 1x200
    alert_rule_test:
      - alertname: VaultKmsProxyEndpointDown
        eval_time: 18m45s
        exp_alerts: []
      - alertname: VaultKmsProxyEndpointDown
        eval_time: 19m
        exp_alerts:
          - exp_labels:
              { job: vault-kms-proxy, instance: a, kind: endpoint_down, component: endpoint 1, severity: warning }
            exp_annotations:
              summary: A Vault endpoint is down.
              description: >-
                a cannot use endpoint 1. To see why, run `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyendpointdown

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
              summary: The Vault token has not been renewed and expires soon.
              description: >-
                The token that a uses for Vault cluster default expires in 10m 0s. After that, calls that need this cluster fail,
                unless outage protection covers them.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxytokenexpires

  # Here, outage.maxAge is 2h.
  - name: Vault is unavailable for more than an hour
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
              summary: Outage protection will expire unless Vault becomes available.
              description: >-
                a can use key kube without Vault for another 50m 0s. After that, kube-apiserver cannot start on
                that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyoutageprotectionends

  - name: outage.maxAge is lowered from 72h to 12h while Vault is available
    interval: 1m
    input_series:
      - series: 'vault_kms_proxy_outage_protected_until_timestamp_seconds{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 259200+60x29 45000+60x90
    alert_rule_test:
      - alertname: VaultKmsProxyOutageProtectionEnds
        eval_time: 36m
        exp_alerts: []
      - alertname: VaultKmsProxyOutageProtectionEnds
        eval_time: 2h
        exp_alerts: []

  # After 30 minutes, a denial shortens the protection from 12 hours to 15 minutes.
  - name: the Vault policy starts to deny access to the local key
    interval: 1m
    input_series:
      - series: 'vault_kms_proxy_outage_protected_until_timestamp_seconds{job="vault-kms-proxy", instance="a", kek="kube"}'
        values: 43200+60x29 2700x14
    alert_rule_test:
      - alertname: VaultKmsProxyOutageProtectionEnds
        eval_time: 35m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, kek: kube, severity: critical }
            exp_annotations:
              summary: Outage protection will expire unless Vault becomes available.
              description: >-
                a can use key kube without Vault for another 10m 0s. After that, kube-apiserver cannot start on
                that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyoutageprotectionends

  - name: the Vault policy does not allow outage protection
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="not_protected", component="key kube"}'
        values: 1x100
    alert_rule_test:
      - alertname: VaultKmsProxyOutageProtectionNotReady
        eval_time: 14m
        exp_alerts: []
      - alertname: VaultKmsProxyOutageProtectionNotReady
        eval_time: 16m
        exp_alerts:
          - exp_labels:
              { job: vault-kms-proxy, instance: a, kind: not_protected, component: key kube, severity: warning }
            exp_annotations:
              summary: Outage protection is not working.
              description: >-
                Outage protection is enabled on a, but the daemon has no usable local key for key kube, so it
                cannot encrypt while Vault is down. To see why, run `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyoutageprotectionnotready

  - name: one node's TPM can no longer decrypt the state key
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="protection_not_saved", component="stateDir"}'
        values: 1x40
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="b", kind="protection_not_saved", component="stateDir"}'
        values: 1x4 stale
    alert_rule_test:
      - alertname: VaultKmsProxyStateKeyLost
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: Outage protection will not survive a reboot.
              description: >-
                a cannot use its state key, or cannot save its local keys. If the node reboots while Vault is
                down, kube-apiserver cannot start there. Run `vault-kms-proxy status` on the node to see the
                cause.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxystatekeylost

  - name: Vault lost a key version, and then the key
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="version_lost", component="key kube"}'
        values: 1x2 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="key_lost", component="key kube"}'
        values: _x3 1x20
    alert_rule_test:
      - alertname: VaultKmsProxyKeyLost
        eval_time: 45s
        exp_alerts: []
      - alertname: VaultKmsProxyKeyLost
        eval_time: 1m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, component: key kube, severity: critical }
            exp_annotations:
              summary: A Transit key was lost or replaced. Do not restart kube-apiserver.
              description: >-
                Vault no longer has versions of key kube that a has seen. Objects that were encrypted with those
                versions cannot be decrypted, so kube-apiserver's cache may hold the only readable copy. Do not
                restart the daemon. Do not reboot a control plane node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxykeylost

  - name: the daemon keeps an expired local key
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="local_key_kept", component="key kube"}'
        values: 1x20
    alert_rule_test:
      - alertname: VaultKmsProxyKeyAtRisk
        eval_time: 1m45s
        exp_alerts: []
      - alertname: VaultKmsProxyKeyAtRisk
        eval_time: 2m
        exp_alerts:
          - exp_labels:
              { job: vault-kms-proxy, instance: a, kind: local_key_kept, component: key kube, severity: critical }
            exp_annotations:
              summary: A key that Secrets need may be missing. Do not restart kube-apiserver.
              description: >-
                a reports local_key_kept for key kube. kube-apiserver's cache and the daemon's local keys may be
                the only way to read some Secrets. Do not restart the daemon. Do not reboot a control plane
                node. For the next step, run `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxykeyatrisk

  - name: one object needs a key that is not configured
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
                In the last 15 minutes, 3 Decrypt calls on a failed because none of the configured
                keys could decrypt the data (unknown_key).
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyundecryptable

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
              summary: Control plane nodes are encrypting with different keys.
              description: >-
                The nodes in job vault-kms-proxy are encrypting with 2 different keys or key versions. After a
                rotation, all nodes normally switch at the same time.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxykeysdiffer

  # In the job "passing", scan.json is unreadable for two minutes.
  - name: a file in stateDir is damaged
    interval: 1m
    input_series:
      - series: 'vault_kms_proxy_problem{job="damaged", instance="a", kind="state_damaged", component="stateDir"}'
        values: 1x20
      - series: 'vault_kms_proxy_problem{job="passing", instance="b", kind="state_damaged", component="stateDir"}'
        values: 1 1 stale
    alert_rule_test:
      - alertname: VaultKmsProxyStateDamaged
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: damaged, instance: a, kind: state_damaged, component: stateDir, severity: warning }
            exp_annotations:
              summary: A file in which vault-kms-proxy remembers its keys or drift was damaged.
              description: a may have forgotten a problem. Run `vault-kms-proxy status` there, and follow its advice.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxystatedamaged

  # In the job "repeated", the operator repeats the rotation at once.
  - name: a rotation is not stored
    interval: 1m
    input_series:
      - series: 'vault_kms_proxy_problem{job="failed", instance="a", kind="version_not_stored", component="key kube"}'
        values: 1x10
      - series: 'vault_kms_proxy_problem{job="repeated", instance="b", kind="version_not_stored", component="key kube"}'
        values: 1 1 stale
    alert_rule_test:
      - alertname: VaultKmsProxyRotationFailed
        eval_time: 6m
        exp_alerts:
          - exp_labels: { job: failed, instance: a, kind: version_not_stored, component: key kube, severity: warning }
            exp_annotations:
              summary: Vault has not stored a new key version. Repeat the rotation.
              description: >-
                Only Vault's active node has the newest version of key kube, so a does not encrypt with it. Do not
                restart or seal that Vault node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyrotationfailed

  # Each job is a Kubernetes cluster. In the job "off", the hourly scan is disabled. In the job
  # "plain", a Secret cannot be re-encrypted.
  - name: missing scans and stale objects are reported per cluster
    interval: 1m
    input_series:
      - { series: 'vault_kms_proxy_scan_timestamp_seconds{job="off", instance="a"}', values: 0x3700 }
      - { series: 'vault_kms_proxy_scan_stale_objects{job="off", instance="a"}', values: 0x3700 }
      - { series: 'vault_kms_proxy_scan_timestamp_seconds{job="plain", instance="b"}', values: 0+60x3700 }
      - { series: 'vault_kms_proxy_scan_stale_objects{job="plain", instance="b"}', values: 1x3700 }
      # Node c has an older scan, which is ignored.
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
              summary: The hourly etcd scan is not completing.
              description: >-
                No scan of etcd has completed on a in the last day, so unencrypted objects and drift
                may go unnoticed. To see why, run `vault-kms-proxy reencrypt` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyscanmissing
      - alertname: VaultKmsProxyStaleObjects
        eval_time: 2h
        exp_alerts:
          - exp_labels: { job: plain, instance: b, severity: warning }
            exp_annotations:
              summary: Objects in etcd are unencrypted or need an old key.
              description: >-
                b could not re-encrypt 1 object(s). To see why, run `vault-kms-proxy reencrypt` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxystaleobjects

  - name: a stopped re-encryption is reported with its cause
    interval: 1m
    input_series:
      - series: 'vault_kms_proxy_problem{instance="a", kind="etcd_full", component="etcd member cp2"}'
        values: 1x10
      - series: 'vault_kms_proxy_problem{instance="b", kind="etcd_quota_unknown", component="etcd member cp2"}'
        values: 1x10
      - series: 'vault_kms_proxy_problem{instance="c", kind="etcd_size_unknown", component="etcd member cp2"}'
        values: 1x10
      - series: 'vault_kms_proxy_problem{instance="d", kind="etcd_not_compacted", component="etcd member cp2"}'
        values: 1x10
    alert_rule_test:
      - alertname: VaultKmsProxyReencryptionStopped
        eval_time: 6m
        exp_alerts:
          - exp_labels: { instance: a, kind: etcd_full, component: etcd member cp2, severity: warning }
            exp_annotations:
              summary: Re-encryption stopped to protect etcd's quota.
              description: >-
                a stopped re-encrypting because the etcd member cp2 has too little room. Run
                `etcdctl defrag` on one member at a time, or raise etcd's --quota-backend-bytes.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyreencryptionstopped
          - exp_labels: { instance: b, kind: etcd_quota_unknown, component: etcd member cp2, severity: warning }
            exp_annotations:
              summary: Re-encryption stopped to protect etcd's quota.
              description: >-
                b stopped re-encrypting because the quota of the etcd member cp2 is unknown. Start that
                member if it is down, or pass the smallest quota of all members with --etcd-quota.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyreencryptionstopped
          - exp_labels: { instance: c, kind: etcd_size_unknown, component: etcd member cp2, severity: warning }
            exp_annotations:
              summary: Re-encryption stopped to protect etcd's quota.
              description: >-
                c stopped re-encrypting because the size of the etcd member cp2 cannot be read. Allow
                access to etcd's Status method.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyreencryptionstopped
          - exp_labels: { instance: d, kind: etcd_not_compacted, component: etcd member cp2, severity: warning }
            exp_annotations:
              summary: Re-encryption stopped to protect etcd's quota.
              description: >-
                d stopped re-encrypting because etcd was not compacted in time. Check kube-apiserver's
                --etcd-compaction-interval.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyreencryptionstopped

  # Node a has never completed a scan. The kube-apiserver on node b has lost
  # --encryption-provider-config. The first scan on node c failed, and the next one succeeded.
  - name: drift is reported with its kind
    interval: 1m
    input_series:
      - series: 'vault_kms_proxy_problem{job="j", instance="a", kind="never_scanned", component="encryption"}'
        values: 1x200
      - series: 'vault_kms_proxy_problem{job="j", instance="b", kind="manifest_lost_flags", component="encryption"}'
        values: 1x200
      - series: 'vault_kms_proxy_problem{job="j", instance="c", kind="never_scanned", component="encryption"}'
        values: 1x70 stale
    alert_rule_test:
      - alertname: VaultKmsProxyDrift
        eval_time: 10m
        exp_alerts:
          - exp_labels:
              { job: j, instance: b, kind: manifest_lost_flags, component: encryption, severity: critical }
            exp_annotations:
              summary: The control plane no longer matches its encryption configuration.
              description: >-
                The hourly check on b found drift: manifest_lost_flags. For the details and the repair, run
                `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxydrift
      - alertname: VaultKmsProxyScanMissing
        eval_time: 3h
        exp_alerts:
          - exp_labels: { job: j, instance: a, severity: warning }
            exp_annotations: *scan_missing

  - name: the last reload was rejected
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="reload_rejected", component="configuration"}'
        values: 1x39 stale
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="restart_required", component="configuration"}'
        values: _x40 1x40
    alert_rule_test:
      # A reload cannot remove a key that was used in the last ten minutes, so the alert waits.
      - alertname: VaultKmsProxyReloadRejected
        eval_time: 12m
        exp_alerts: []
      - alertname: VaultKmsProxyReloadRejected
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, severity: warning }
            exp_annotations:
              summary: A configuration change was rejected.
              description: >-
                a is still using its previous configuration. A restart would load the rejected file. To see
                whether to correct the file, wait or restart, run `vault-kms-proxy status` on that node.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyreloadrejected

  - name: the secret ID was destroyed, but calls still work
    interval: 15s
    input_series:
      - { series: 'vault_kms_proxy_ready{job="vault-kms-proxy", instance="a"}', values: 1x80 }
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="credential_at_risk", component="Vault"}'
        values: _x5 1x75
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="renewal_fails", component="Vault"}'
        values: _x5 1x75
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="key_not_found", component="key old"}'
        values: 1x80
    alert_rule_test:
      - alertname: VaultKmsProxyNextStartFails
        eval_time: 18m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, component: Vault, severity: warning }
            exp_annotations:
              summary: vault-kms-proxy is working, but may fail after a restart.
              description: >-
                a reports a problem with Vault. Before you restart anything on that node, run
                `vault-kms-proxy status` there, and follow its advice.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxynextstartfails

  - name: no host name can be resolved, but the earlier IP addresses still work
    interval: 15s
    input_series:
      - { series: 'vault_kms_proxy_ready{job="vault-kms-proxy", instance="a"}', values: 1x80 }
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="dns_fails", component="host vault"}'
        values: 1x80
    alert_rule_test:
      - alertname: VaultKmsProxyNextStartFails
        eval_time: 16m
        exp_alerts:
          - exp_labels: { job: vault-kms-proxy, instance: a, component: host vault, severity: warning }
            exp_annotations:
              summary: vault-kms-proxy is working, but may fail after a restart.
              description: >-
                a reports a problem with host vault. Before you restart anything on that node, run
                `vault-kms-proxy status` there, and follow its advice.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxynextstartfails

  - name: the changed certificate files cannot be used
    interval: 15s
    input_series:
      - series: 'vault_kms_proxy_problem{job="vault-kms-proxy", instance="a", kind="certificate_rejected", component="certificates of Vault"}'
        values: 1x40
    alert_rule_test:
      - alertname: VaultKmsProxyCertificateRejected
        eval_time: 4m
        exp_alerts: []
      - alertname: VaultKmsProxyCertificateRejected
        eval_time: 6m
        exp_alerts:
          - exp_labels:
              { job: vault-kms-proxy, instance: a, kind: certificate_rejected, component: certificates of Vault, severity: warning }
            exp_annotations:
              summary: A certificate was rejected.
              description: >-
                On a, the certificates of Vault have changed, and the new files cannot be used.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxycertificaterejected

  - name: Vault's certificate has expired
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
                On a, TLS connections to Vault cluster default are failing.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxycertificaterejected

  - name: one key is not rotated, one is rotated an hour late, and one has no schedule
    interval: 1m
    input_series:
      - { series: 'vault_kms_proxy_kek_rotation_overdue_seconds{instance="a", kek="stuck"}', values: 0+60x180 }
      - { series: 'vault_kms_proxy_kek_rotation_overdue_seconds{instance="a", kek="late"}', values: 0+60x65 0x115 }
      - { series: 'vault_kms_proxy_kek_rotation_overdue_seconds{instance="a", kek="manual"}', values: 0x180 }
    alert_rule_test:
      - alertname: VaultKmsProxyRotationOverdue
        eval_time: 65m
      - alertname: VaultKmsProxyRotationOverdue
        eval_time: 3h
        exp_alerts:
          - exp_labels: { instance: a, kek: stuck, severity: warning }
            exp_annotations:
              summary: A scheduled key rotation is overdue.
              description: a should have switched to a new version of key stuck 3h 0m 0s ago.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyrotationoverdue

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
              summary: vault-kms-proxy panicked, which indicates a bug.
              description: >-
                The daemon on a panicked 1 time(s) in the last hour. It is still serving calls.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxypanic

  - name: only the liveness probe calls the daemon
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
              summary: kube-apiserver is not using vault-kms-proxy.
              description: >-
                On a, kube-apiserver has not called the daemon for 10 minutes.
              runbook_url: docs/incidents/runbook.md#vaultkmsproxyunused
