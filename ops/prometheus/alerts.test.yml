# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: TomboloSplit
    interval: 1m
    input_series:
      - series: 'tombolo_cluster_state{job="tombolo", instance="n1", state="split"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: TomboloSplit
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
            exp_annotations:
              summary: "Possible network partition: some nodes of tombolo cannot reach each other"
              runbook: docs/how-to/troubleshoot.md#tombolosplit
  - name: TomboloNodeDown
    interval: 1m
    input_series:
      - series: 'tombolo_cluster_state{job="tombolo", instance="n1", state="degraded"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 6m
        alertname: TomboloNodeDown
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
            exp_annotations:
              summary: "A node of tombolo is down: its process ended without a clean shutdown"
              runbook: docs/how-to/troubleshoot.md#tombolonodedown
  - name: TomboloNotReady
    interval: 1m
    input_series:
      - series: 'tombolo_ready{job="tombolo", instance="n1"}'
        values: '0x9'
    alert_rule_test:
      - eval_time: 3m
        alertname: TomboloNotReady
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "n1 is not ready, and serves no clients"
              runbook: docs/how-to/troubleshoot.md#tombolonotready
  - name: TomboloNotServing
    interval: 1m
    input_series:
      - series: 'tombolo_serving{job="tombolo", instance="n1"}'
        values: '0x9'
      - series: 'tombolo_ready{job="tombolo", instance="n1"}'
        values: '1x9'
      - series: 'tombolo_cluster_state{job="tombolo", instance="n1", state="split"}'
        values: '0x9'
      - series: 'tombolo_serving{job="tombolo", instance="n2"}'
        values: '1x9'
      - series: 'tombolo_serving{job="tombolo", instance="n3"}'
        values: '0x9'
      - series: 'tombolo_ready{job="tombolo", instance="n3"}'
        values: '0x9'
      - series: 'tombolo_serving{job="tombolo", instance="n4"}'
        values: '0x9'
      - series: 'tombolo_strict_available{job="tombolo", instance="n4"}'
        values: '0x9'
      - series: 'tombolo_serving{job="tombolo", instance="n5"}'
        values: '0x9'
      - series: 'tombolo_cluster_state{job="tombolo", instance="n5", state="split"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 1m
        alertname: TomboloNotServing
        exp_alerts: []
      - eval_time: 3m
        alertname: TomboloNotServing
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "n1 is ready, but fails the check /ready?majority"
              runbook: docs/how-to/troubleshoot.md#tombolonotserving
  - name: TomboloScrapeFails
    interval: 1m
    input_series:
      - series: 'up{job="tombolo", instance="n1"}'
        values: '0x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: TomboloScrapeFails
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "n1 does not respond to Prometheus"
              runbook: docs/how-to/troubleshoot.md#tomboloscrapefails
  - name: TomboloBehind
    interval: 1m
    input_series:
      - series: 'tombolo_lag_seconds{job="tombolo", instance="n1", node="n2"}'
        values: '30x9'
    alert_rule_test:
      - eval_time: 3m
        alertname: TomboloBehind
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
              node: n2
            exp_annotations:
              summary: "n1 is up to 30s behind the writes of n2"
              runbook: docs/how-to/troubleshoot.md#tombolobehind
  - name: TomboloSiteLags
    interval: 1m
    input_series:
      - series: 'tombolo_site_lag_seconds{job="tombolo", instance="eu1", site="ap"}'
        values: '30x9'
      - series: 'tombolo_site_lag_seconds{job="tombolo", instance="us1", site="ap"}'
        values: '20x9'
      - series: 'tombolo_site_lag_seconds{job="tombolo", instance="eu1", site="us"}'
        values: '0.55x9'
      - series: 'tombolo_site_lag_seconds{job="tombolo", instance="eu1"}'
        values: '15x9'
    alert_rule_test:
      - eval_time: 30s
        alertname: TomboloSiteLags
        exp_alerts: []
      - eval_time: 2m
        alertname: TomboloSiteLags
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              site: ap
            exp_annotations:
              summary: "Site ap is 30s behind in replication"
              runbook: docs/how-to/troubleshoot.md#tombolositelags
          - exp_labels:
              severity: warning
              job: tombolo
            exp_annotations:
              summary: "Site (no zone) is 15s behind in replication"
              runbook: docs/how-to/troubleshoot.md#tombolositelags
  - name: TomboloQueueOverflows
    interval: 1m
    input_series:
      - series: 'tombolo_link_overflows_total{job="tombolo", instance="n1", peer="n2"}'
        values: '0+1x20'
    alert_rule_test:
      - eval_time: 11m
        alertname: TomboloQueueOverflows
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
              peer: n2
            exp_annotations:
              summary: "n2 cannot keep up with the writes of n1"
              runbook: docs/how-to/troubleshoot.md#tomboloqueueoverflows
  - name: TomboloUnresolvedConflicts
    interval: 1m
    input_series:
      - series: 'tombolo_table_unresolved{job="tombolo", instance="n1", table="carts"}'
        values: '2x9'
    alert_rule_test:
      - eval_time: 6m
        alertname: TomboloUnresolvedConflicts
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              table: carts
            exp_annotations:
              summary: "2 keys of table carts have an unresolved conflict"
              runbook: docs/how-to/troubleshoot.md#tombolounresolvedconflicts
  - name: TomboloConflictFunctionMissing
    interval: 1m
    input_series:
      - series: 'tombolo_table_function_missing{job="tombolo", instance="n1", table="carts"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: TomboloConflictFunctionMissing
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              table: carts
            exp_annotations:
              summary: "Table carts cannot resolve conflicts, because its conflict function is missing"
              runbook: docs/how-to/troubleshoot.md#tomboloconflictfunctionmissing
  - name: TomboloMergeBlocked
    interval: 1m
    input_series:
      - series: 'tombolo_table_merge_blocked{job="tombolo", instance="n1", table="carts"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 6m
        alertname: TomboloMergeBlocked
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              table: carts
            exp_annotations:
              summary: "Table carts has a blocked merge, so its sides keep different data"
              runbook: docs/how-to/troubleshoot.md#tombolomergeblocked
  - name: TomboloMergeLacksMemory
    interval: 1m
    input_series:
      - series: 'tombolo_table_missing_bytes{job="tombolo", instance="n1", table="carts"}'
        values: '67108864x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: TomboloMergeLacksMemory
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              table: carts
            exp_annotations:
              summary: "Table carts needs 64MiB more memory to merge"
              runbook: docs/how-to/troubleshoot.md#tombolomergelacksmemory
  - name: TomboloBudgetExceeded
    interval: 1m
    input_series:
      - series: 'tombolo_table_budget_exceeded_total{job="tombolo", instance="n1", table="carts"}'
        values: '0 0 5x20'
    alert_rule_test:
      - eval_time: 3m
        alertname: TomboloBudgetExceeded
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              table: carts
            exp_annotations:
              summary: "Table carts exceeded a budget, and discards data that it kept for a node that is down"
              runbook: docs/how-to/troubleshoot.md#tombolobudgetexceeded
      - eval_time: 20m
        alertname: TomboloBudgetExceeded
  - name: TomboloTableConfigMismatch
    interval: 1m
    input_series:
      - series: 'tombolo_table_config_mismatch{job="tombolo", instance="n1", table="carts"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 6m
        alertname: TomboloTableConfigMismatch
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              table: carts
            exp_annotations:
              summary: "Nodes have incompatible configurations for table carts, and do not replicate it to each other"
              runbook: docs/how-to/troubleshoot.md#tombolotableconfigmismatch
  - name: TomboloTablesDiffer
    interval: 1m
    input_series:
      - series: 'tombolo_table_fingerprint{job="tombolo", instance="n1", table="carts"}'
        values: '17x30'
      - series: 'tombolo_table_fingerprint{job="tombolo", instance="n2", table="carts"}'
        values: '18x30'
      - series: 'tombolo_table_writes_total{job="tombolo", instance="n1", table="carts"}'
        values: '5x30'
    alert_rule_test:
      - eval_time: 12m
        alertname: TomboloTablesDiffer
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              table: carts
            exp_annotations:
              summary: "Nodes have different data in table carts"
              runbook: docs/how-to/troubleshoot.md#tombolotablesdiffer
  - name: TomboloClockWrong
    interval: 1m
    input_series:
      - series: 'tombolo_clock_ahead_seconds{job="tombolo", instance="n1", node="n2"}'
        values: '-3600x9'
    alert_rule_test:
      - eval_time: 3m
        alertname: TomboloClockWrong
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              node: n2
            exp_annotations:
              summary: The clock of n2 is wrong by 1h 0m 0s
              runbook: docs/how-to/troubleshoot.md#tomboloclockwrong
  - name: TomboloDiscoveryFails
    interval: 1m
    input_series:
      - series: 'tombolo_discovery_works{job="tombolo", instance="n1"}'
        values: '0x9'
    alert_rule_test:
      - eval_time: 6m
        alertname: TomboloDiscoveryFails
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "n1 cannot look up other nodes, because discovery fails"
              runbook: docs/how-to/troubleshoot.md#tombolodiscoveryfails
  - name: TomboloConflictLogFull
    interval: 1m
    input_series:
      - series: 'tombolo_table_conflict_log_dropped_total{job="tombolo", instance="n1", table="carts"}'
        values: '0 0 5x9'
      - series: 'tombolo_table_zonal{job="tombolo", instance="n1", table="carts"}'
        values: '0x9'
      - series: 'tombolo_table_conflict_log_dropped_total{job="tombolo", instance="n1", table="sessions"}'
        values: '0+500x9'
      - series: 'tombolo_table_zonal{job="tombolo", instance="n1", table="sessions"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 4m
        alertname: TomboloConflictLogFull
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
              table: carts
            exp_annotations:
              summary: "The conflict log of table carts is full, and drops its oldest entries"
              runbook: docs/how-to/troubleshoot.md#tomboloconflictlogfull
  - name: TomboloMemoryFull
    interval: 1m
    input_series:
      - series: 'tombolo_memory_used_bytes{job="tombolo", instance="n1"}'
        values: '900x9'
      - series: 'tombolo_memory_limit_bytes{job="tombolo", instance="n1"}'
        values: '1000x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: TomboloMemoryFull
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
            exp_annotations:
              summary: The memory of n1 is 90% full
              runbook: docs/how-to/troubleshoot.md#tombolomemoryfull
  - name: TomboloCertificateExpires
    interval: 1m
    input_series:
      - series: 'tombolo_certificate_expiry_timestamp_seconds{job="tombolo", instance="n1", shown_to="clients"}'
        values: '86520x9'
      - series: 'tombolo_certificate_expiry_timestamp_seconds{job="tombolo", instance="n1", shown_to="nodes"}'
        values: '8640000x9'
      - series: 'tombolo_certificate_expiry_timestamp_seconds{job="tombolo", instance="n1", shown_to="nodes", ca="true"}'
        values: '86520x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: TomboloCertificateExpires
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
              shown_to: clients
            exp_annotations:
              summary: The certificate of n1 for clients expires in 1d 0h 0m 0s
              runbook: docs/how-to/troubleshoot.md#tombolocertificateexpires
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
              shown_to: nodes
              ca: "true"
            exp_annotations:
              summary: "The CA certificate of n1 for nodes expires in 1d 0h 0m 0s"
              runbook: docs/how-to/troubleshoot.md#tombolocertificateexpires
  - name: TomboloStrictUnavailable
    interval: 1m
    input_series:
      - series: 'tombolo_strict_available{job="tombolo", instance="n1"}'
        values: '0x9'
      - series: 'tombolo_strict_available{job="tombolo", instance="n2"}'
        values: '1x9'
    alert_rule_test:
      - eval_time: 2m
        alertname: TomboloStrictUnavailable
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "n1 reaches no majority, so it refuses reads and writes of strict tables"
              runbook: docs/how-to/troubleshoot.md#tombolostrictunavailable
  - name: TomboloStrictAlarm
    interval: 1m
    input_series:
      - series: 'tombolo_strict_alarms{job="tombolo", instance="n1"}'
        values: '1x9'
      - series: 'tombolo_strict_alarms{job="tombolo", instance="n2"}'
        values: '0x9'
    alert_rule_test:
      - eval_time: 1m
        alertname: TomboloStrictAlarm
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "The strict tables of n1 have an alarm that needs an operator"
              runbook: docs/how-to/troubleshoot.md#tombolostrictalarm
  - name: TomboloStrictVoterDown
    interval: 1m
    input_series:
      - series: 'tombolo_strict_voters{job="tombolo", instance="n1"}'
        values: '3x9'
      - series: 'tombolo_strict_voters_up{job="tombolo", instance="n1"}'
        values: '2x9'
    alert_rule_test:
      - eval_time: 6m
        alertname: TomboloStrictVoterDown
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
            exp_annotations:
              summary: "Voters of tombolo that are down: 1"
              runbook: docs/how-to/troubleshoot.md#tombolostrictvoterdown
  - name: TomboloStrictBehind
    interval: 1m
    input_series:
      - series: 'tombolo_strict_lag_entries{job="tombolo", instance="n1", node="n2"}'
        values: '5000x9'
      - series: 'tombolo_strict_lag_entries{job="tombolo", instance="n1", node="n3"}'
        values: '3x9'
    alert_rule_test:
      - eval_time: 6m
        alertname: TomboloStrictBehind
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              node: n2
            exp_annotations:
              summary: "n2 is 5000 log entries behind the leader of the strict tables"
              runbook: docs/how-to/troubleshoot.md#tombolostrictbehind
  - name: TomboloStrictBehind allows the entries of one second
    interval: 1m
    input_series:
      - series: 'tombolo_strict_applied_index{job="tombolo", instance="n1"}'
        values: '0+300000x9'
      - series: 'tombolo_strict_lag_entries{job="tombolo", instance="n1", node="far"}'
        values: '1750x9'
      - series: 'tombolo_strict_lag_entries{job="tombolo", instance="n1", node="slow"}'
        values: '9000x9'
    alert_rule_test:
      - eval_time: 8m
        alertname: TomboloStrictBehind
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              node: slow
            exp_annotations:
              summary: "slow is 9000 log entries behind the leader of the strict tables"
              runbook: docs/how-to/troubleshoot.md#tombolostrictbehind
  - name: TomboloTooFewNodes
    interval: 1m
    input_series:
      - series: 'tombolo_nodes{job="tombolo", instance="n1", state="up"}'
        values: '3x9 1x9'
      - series: 'tombolo_expected_nodes{job="tombolo", instance="n1"}'
        values: '3x19'
    alert_rule_test:
      - eval_time: 9m
        alertname: TomboloTooFewNodes
      - eval_time: 16m
        alertname: TomboloTooFewNodes
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
            exp_annotations:
              summary: "Too few nodes of tombolo are up: 1"
              runbook: docs/how-to/troubleshoot.md#tombolotoofewnodes
  - name: TomboloSnapshotFails
    interval: 1m
    input_series:
      - series: 'tombolo_snapshot_fails{job="tombolo", instance="n1"}'
        values: '0x4 1x9'
    alert_rule_test:
      - eval_time: 4m
        alertname: TomboloSnapshotFails
      - eval_time: 8m
        alertname: TomboloSnapshotFails
        exp_alerts:
          - exp_labels:
              severity: critical
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "n1 cannot write snapshots"
              runbook: docs/how-to/troubleshoot.md#tombolosnapshotfails
  - name: TomboloSnapshotOld
    interval: 1m
    input_series:
      - series: 'tombolo_snapshot_age_seconds{job="tombolo", instance="n1"}'
        values: '0+60x19'
      - series: 'tombolo_snapshot_interval_seconds{job="tombolo", instance="n1"}'
        values: '60x19'
    alert_rule_test:
      - eval_time: 7m
        alertname: TomboloSnapshotOld
      - eval_time: 10m
        alertname: TomboloSnapshotOld
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "The snapshots of n1 are 10m 0s old"
              runbook: docs/how-to/troubleshoot.md#tombolosnapshotold
  - name: TomboloClientsNearLimit
    interval: 1m
    input_series:
      - series: 'tombolo_clients{job="tombolo", instance="n1"}'
        values: '80x4 90x9'
      - series: 'tombolo_clients_limit{job="tombolo", instance="n1"}'
        values: '100x14'
    alert_rule_test:
      - eval_time: 4m
        alertname: TomboloClientsNearLimit
      - eval_time: 8m
        alertname: TomboloClientsNearLimit
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "n1 has 90% of its maximum number of clients"
              runbook: docs/how-to/troubleshoot.md#tomboloclientsnearlimit
  - name: TomboloCommandsFail
    interval: 1m
    input_series:
      - series: 'tombolo_error_replies_total{job="tombolo", instance="n1", code="OOM"}'
        values: '0 0 9x8 10+9x19'
      - series: 'tombolo_error_replies_total{job="tombolo", instance="n1", code="WRONGTYPE"}'
        values: '0+9x30'
    alert_rule_test:
      - eval_time: 8m
        alertname: TomboloCommandsFail
      - eval_time: 20m
        alertname: TomboloCommandsFail
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
              code: OOM
            exp_annotations:
              summary: "Clients of n1 get OOM errors"
              runbook: docs/how-to/troubleshoot.md#tombolocommandsfail
  - name: TomboloCommandsSlow
    interval: 1m
    input_series:
      - series: 'tombolo_command_duration_seconds_bucket{job="tombolo", instance="n1", le="0.067108864"}'
        values: '0+100x15 1590+90x20'
      - series: 'tombolo_command_duration_seconds_bucket{job="tombolo", instance="n1", le="0.134217728"}'
        values: '0+100x15 1590+90x20'
      - series: 'tombolo_command_duration_seconds_bucket{job="tombolo", instance="n1", le="0.268435456"}'
        values: '0+100x36'
      - series: 'tombolo_command_duration_seconds_bucket{job="tombolo", instance="n1", le="+Inf"}'
        values: '0+100x36'
    alert_rule_test:
      - eval_time: 15m
        alertname: TomboloCommandsSlow
      - eval_time: 32m
        alertname: TomboloCommandsSlow
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
              instance: n1
            exp_annotations:
              summary: "More than 1 % of the commands on n1 take over 100 ms"
              runbook: docs/how-to/troubleshoot.md#tombolocommandsslow
  - name: TomboloUpgradeUnfinished
    interval: 1m
    input_series:
      - series: 'tombolo_protocol_max{job="tombolo", instance="n1"}'
        values: '16x9'
      - series: 'tombolo_protocol_version{job="tombolo", instance="n1"}'
        values: '15x5 16x3'
      - series: 'tombolo_uptime_seconds{job="tombolo", instance="n1"}'
        values: '604600+60x9'
    alert_rule_test:
      - eval_time: 3m
        alertname: TomboloUpgradeUnfinished
      - eval_time: 7m
        alertname: TomboloUpgradeUnfinished
      - eval_time: 5m
        alertname: TomboloUpgradeUnfinished
        exp_alerts:
          - exp_labels:
              severity: warning
              job: tombolo
            exp_annotations:
              summary: "The upgrade of tombolo started over a week ago, and is not finished"
              runbook: docs/how-to/troubleshoot.md#tomboloupgradeunfinished
