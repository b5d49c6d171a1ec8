# Prometheus alert rules. KvdbDown assumes that the scrape job is named "kvdb".
groups:
  - name: kvdb
    rules:
      - alert: KvdbDown
        expr: up{job="kvdb"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped; check the process and its log."

      - alert: KvdbUnhealthy
        expr: kvdb_health_conditions{severity="critical"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.reason }}; run `kvdb status` there."

      - alert: KvdbNeedsAttention
        expr: kvdb_health_conditions{severity="warning", reason!~"under_replicated|clock_skew|quota_low|offline"} > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.reason }}; run `kvdb status` there."

      - alert: KvdbUnderReplicated
        expr: kvdb_fleet_under_replicated_databases > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} sees databases with too few ready holders; run `kvdb placement`."

      - alert: KvdbReplicationLag
        expr: kvdb_peer_lag_seconds > 60 and kvdb_peer_connected == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} and {{ $labels.peer }} are over a minute apart; check their disks and network."

      - alert: KvdbConflicts
        expr: kvdb_conflicts > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.database }} has conflicting values on {{ $labels.instance }}; run `kvdb conflicts`."

      - alert: KvdbWritesFailing
        expr: sum without (outcome) (rate(kvdb_fleet_writes_total{outcome!~"confirmed|refused"}[2m])) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Writes through {{ $labels.instance }} miss their quorum; run `kvdb status` there."

      - alert: KvdbServerErrors
        expr: >-
          sum without (route, status) (rate(kvdb_http_requests_total{status=~"5..", route!~"healthz|readyz|metrics"}[5m]))
          / sum without (route, status) (rate(kvdb_http_requests_total{route!~"healthz|readyz|metrics"}[5m])) > 0.05
          or sum without (route, status) (rate(kvdb_http_items_total{status=~"5.."}[5m]))
          / sum without (route, status) (rate(kvdb_http_items_total[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Over 5% of requests to {{ $labels.instance }} fail; check its log."

      - alert: KvdbSlowRequests
        expr: histogram_quantile(0.99, rate(kvdb_http_request_seconds_bucket{route=~"get|put|delete"}[5m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 of {{ $labels.route }} on {{ $labels.instance }} is over 1 s; compare fsync and barrier time."

      - alert: KvdbSlowDisk
        expr: histogram_quantile(0.99, rate(kvdb_fsync_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 of fsync on {{ $labels.instance }} is over 500 ms; check the disk."

      - alert: KvdbClockSkew
        expr: kvdb_health_conditions{reason="clock_skew"} > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the other nodes'; synchronize it."

      - alert: KvdbQuotaLow
        expr: kvdb_quota_used_bytes / kvdb_quota_limit_bytes >= 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.database }} uses over 90% of its quota on {{ $labels.instance }}; delete keys, or raise store.quotas_mib."

      - alert: KvdbDiskLow
        expr: kvdb_disk_free_bytes < 2 * kvdb_disk_reserve_bytes or kvdb_disk_free_bytes / kvdb_disk_total_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A disk of {{ $labels.instance }} is nearly full; free or add space."

      - alert: KvdbDiskFilling
        expr: >-
          predict_linear(kvdb_disk_free_bytes[1h], 4 * 3600) < kvdb_disk_reserve_bytes
          and (kvdb_disk_free_bytes - kvdb_disk_reserve_bytes) / kvdb_disk_total_bytes < 0.3
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "A disk of {{ $labels.instance }} will refuse puts within 4 hours; free or add space."

      - alert: KvdbLogLinesDropped
        expr: increase(kvdb_log_lines_dropped_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops log lines; check the reader of its standard error."

      - alert: KvdbReplicaNotSynced
        expr: time() - max by (job, replica, site) (kvdb_edge_last_sync_timestamp_seconds) > 24 * 3600
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.replica }} has not synced for a day; run `kvdb status` there."

      - alert: KvdbReplicaWritesExcluded
        expr: max by (job, replica, site) (kvdb_edge_excluded_writes) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.replica }} has writes outside its grant; run `kvdb replicas excluded` there."

      - alert: KvdbReplicaUnhealthy
        expr: max by (job, replica, site) (kvdb_edge_reported_health) == 2
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.replica }} has reported a critical condition; run `kvdb replicas` on a member."

      - alert: KvdbReplicaNeedsAttention
        expr: max by (job, replica, site) (kvdb_edge_reported_health) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.replica }} has reported a warning; run `kvdb replicas` on a member."
