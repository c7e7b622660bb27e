# Alerts for a cluster whose Prometheus job is called `tombolo`.
# docs/how-to/troubleshoot.md says what to do about each alert.
groups:
  - name: tombolo
    rules:
      - alert: TomboloSplit
        expr: 'max by (job) (tombolo_cluster_state{state="split"}) == 1'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Possible network partition: some nodes of {{ $labels.job }} cannot reach each other"
          runbook: docs/how-to/troubleshoot.md#tombolosplit
      - alert: TomboloNodeDown
        expr: 'max by (job) (tombolo_cluster_state{state="degraded"}) == 1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A node of {{ $labels.job }} is down: its process ended without a clean shutdown"
          runbook: docs/how-to/troubleshoot.md#tombolonodedown
      - alert: TomboloNotReady
        expr: tombolo_ready == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not ready, and serves no clients"
          runbook: docs/how-to/troubleshoot.md#tombolonotready
      - alert: TomboloNotServing
        # The three usual causes have alerts of their own.
        expr: |
          tombolo_serving == 0 unless on (job, instance)
          (tombolo_ready == 0 or tombolo_strict_available == 0 or tombolo_cluster_state{state="split"} == 1)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is ready, but fails the check /ready?majority"
          runbook: docs/how-to/troubleshoot.md#tombolonotserving
      - alert: TomboloScrapeFails
        expr: 'up{job="tombolo"} == 0'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not respond to Prometheus"
          runbook: docs/how-to/troubleshoot.md#tomboloscrapefails
      - alert: TomboloBehind
        expr: tombolo_lag_seconds > 10
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is up to {{ $value | humanizeDuration }} behind the writes of {{ $labels.node }}"
          runbook: docs/how-to/troubleshoot.md#tombolobehind
      - alert: TomboloSiteLags
        expr: max by (job, site) (tombolo_site_lag_seconds) > 10
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Site {{ or $labels.site \"(no zone)\" }} is {{ $value | humanizeDuration }} behind in replication"
          runbook: docs/how-to/troubleshoot.md#tombolositelags
      - alert: TomboloQueueOverflows
        expr: rate(tombolo_link_overflows_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} cannot keep up with the writes of {{ $labels.instance }}"
          runbook: docs/how-to/troubleshoot.md#tomboloqueueoverflows
      - alert: TomboloUnresolvedConflicts
        expr: max by (job, table) (tombolo_table_unresolved) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} keys of table {{ $labels.table }} have an unresolved conflict"
          runbook: docs/how-to/troubleshoot.md#tombolounresolvedconflicts
      - alert: TomboloConflictFunctionMissing
        expr: max by (job, table) (tombolo_table_function_missing) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "Table {{ $labels.table }} cannot resolve conflicts, because its conflict function is missing"
          runbook: docs/how-to/troubleshoot.md#tomboloconflictfunctionmissing
      - alert: TomboloMergeBlocked
        expr: max by (job, table) (tombolo_table_merge_blocked) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Table {{ $labels.table }} has a blocked merge, so its sides keep different data"
          runbook: docs/how-to/troubleshoot.md#tombolomergeblocked
      - alert: TomboloMergeLacksMemory
        expr: max by (job, table) (tombolo_table_missing_bytes) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Table {{ $labels.table }} needs {{ $value | humanize1024 }}B more memory to merge"
          runbook: docs/how-to/troubleshoot.md#tombolomergelacksmemory
      - alert: TomboloBudgetExceeded
        expr: sum by (job, table) (increase(tombolo_table_budget_exceeded_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Table {{ $labels.table }} exceeded a budget, and discards data that it kept for a node that is down"
          runbook: docs/how-to/troubleshoot.md#tombolobudgetexceeded
      - alert: TomboloTableConfigMismatch
        expr: max by (job, table) (tombolo_table_config_mismatch) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Nodes have incompatible configurations for table {{ $labels.table }}, and do not replicate it to each other"
          runbook: docs/how-to/troubleshoot.md#tombolotableconfigmismatch
      - alert: TomboloTablesDiffer
        expr: |
          max by (job, table) (tombolo_table_fingerprint) != min by (job, table) (tombolo_table_fingerprint)
          unless sum by (job, table) (increase(tombolo_table_writes_total[10m])) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "Nodes have different data in table {{ $labels.table }}"
          runbook: docs/how-to/troubleshoot.md#tombolotablesdiffer
      - alert: TomboloClockWrong
        expr: max by (job, node) (abs(tombolo_clock_ahead_seconds)) > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.node }} is wrong by {{ $value | humanizeDuration }}"
          runbook: docs/how-to/troubleshoot.md#tomboloclockwrong
      - alert: TomboloDiscoveryFails
        expr: tombolo_discovery_works == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot look up other nodes, because discovery fails"
          runbook: docs/how-to/troubleshoot.md#tombolodiscoveryfails
      - alert: TomboloConflictLogFull
        # Conflicts between the sites of a zonal table are normal, so zonal tables are excluded.
        expr: |
          increase(tombolo_table_conflict_log_dropped_total[1h]) > 0
          unless max_over_time(tombolo_table_zonal[1h]) == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "The conflict log of table {{ $labels.table }} is full, and drops its oldest entries"
          runbook: docs/how-to/troubleshoot.md#tomboloconflictlogfull
      - alert: TomboloMemoryFull
        expr: tombolo_memory_used_bytes / tombolo_memory_limit_bytes > 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The memory of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          runbook: docs/how-to/troubleshoot.md#tombolomemoryfull
      - alert: TomboloCertificateExpires
        expr: tombolo_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The {{ if $labels.ca }}CA certificate{{ else }}certificate{{ end }} of {{ $labels.instance }} for {{ $labels.shown_to }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/how-to/troubleshoot.md#tombolocertificateexpires
      - alert: TomboloStrictUnavailable
        expr: tombolo_strict_available == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} reaches no majority, so it refuses reads and writes of strict tables"
          runbook: docs/how-to/troubleshoot.md#tombolostrictunavailable
      - alert: TomboloStrictAlarm
        expr: tombolo_strict_alarms > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "The strict tables of {{ $labels.instance }} have an alarm that needs an operator"
          runbook: docs/how-to/troubleshoot.md#tombolostrictalarm
      - alert: TomboloStrictVoterDown
        expr: max by (job) (tombolo_strict_voters - tombolo_strict_voters_up) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Voters of {{ $labels.job }} that are down: {{ $value }}"
          runbook: docs/how-to/troubleshoot.md#tombolostrictvoterdown
      - alert: TomboloStrictBehind
        # A remote node is always one round trip behind, so the entries of one second are allowed.
        expr: |
          max by (job, node) (tombolo_strict_lag_entries) > 1000
          unless max by (job, node) (tombolo_strict_lag_entries)
          < on (job) group_left max by (job) (deriv(tombolo_strict_applied_index[5m]))
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.node }} is {{ $value }} log entries behind the leader of the strict tables"
          runbook: docs/how-to/troubleshoot.md#tombolostrictbehind
      - alert: TomboloTooFewNodes
        expr: 'max by (job) (tombolo_nodes{state="up"}) < max by (job) (tombolo_expected_nodes)'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Too few nodes of {{ $labels.job }} are up: {{ $value }}"
          runbook: docs/how-to/troubleshoot.md#tombolotoofewnodes
      - alert: TomboloSnapshotFails
        expr: tombolo_snapshot_fails == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot write snapshots"
          runbook: docs/how-to/troubleshoot.md#tombolosnapshotfails
      - alert: TomboloSnapshotOld
        expr: tombolo_snapshot_age_seconds > 2 * tombolo_snapshot_interval_seconds + 300
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The snapshots of {{ $labels.instance }} are {{ $value | humanizeDuration }} old"
          runbook: docs/how-to/troubleshoot.md#tombolosnapshotold
      - alert: TomboloClientsNearLimit
        expr: tombolo_clients / tombolo_clients_limit > 0.8
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its maximum number of clients"
          runbook: docs/how-to/troubleshoot.md#tomboloclientsnearlimit
      - alert: TomboloCommandsFail
        expr: 'rate(tombolo_error_replies_total{code=~"NOACK|OOM|TRYAGAIN|UNCERTAIN"}[2m]) > 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Clients of {{ $labels.instance }} get {{ $labels.code }} errors"
          runbook: docs/how-to/troubleshoot.md#tombolocommandsfail
      - alert: TomboloCommandsSlow
        expr: histogram_quantile(0.99, rate(tombolo_command_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the commands on {{ $labels.instance }} take over 100 ms"
          runbook: docs/how-to/troubleshoot.md#tombolocommandsslow
      - alert: TomboloUpgradeUnfinished
        expr: max by (job) (tombolo_uptime_seconds and tombolo_protocol_max > tombolo_protocol_version) > 7 * 86400
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "The upgrade of {{ $labels.job }} started over a week ago, and is not finished"
          runbook: docs/how-to/troubleshoot.md#tomboloupgradeunfinished
