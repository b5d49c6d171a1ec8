# Each alert must fire for the instance "bad", only after its delay, and never for "good".
rule_files: [alerts.yml]

tests:
  - interval: 1m
    input_series:
      - { series: 'up{instance="good",job="kvdb"}', values: "1x40" }
      - { series: 'up{instance="bad",job="kvdb"}', values: "0x40" }
    alert_rule_test:
      - { alertname: KvdbDown, eval_time: 1m }
      - alertname: KvdbDown
        eval_time: 4m
        exp_alerts:
          - exp_labels: { instance: bad, severity: critical, job: kvdb }
            exp_annotations:
              summary: "bad cannot be scraped; check the process and its log."

  - interval: 1m
    input_series:
      - { series: 'kvdb_conflicts{instance="good",database="d"}', values: "0x40" }
      - { series: 'kvdb_conflicts{instance="bad",database="d"}', values: "2x40" }
    alert_rule_test:
      - { alertname: KvdbConflicts, eval_time: 29m }
      - alertname: KvdbConflicts
        eval_time: 32m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning, database: d }
            exp_annotations:
              summary: "d has conflicting values on bad; run `kvdb conflicts`."

  - interval: 1m
    input_series:
      - { series: 'kvdb_health_conditions{instance="good",reason="isolated",severity="critical"}', values: "0x40" }
      - { series: 'kvdb_health_conditions{instance="bad",reason="isolated",severity="critical"}', values: "1x40" }
    alert_rule_test:
      - { alertname: KvdbUnhealthy, eval_time: 0m }
      - alertname: KvdbUnhealthy
        eval_time: 3m
        exp_alerts:
          - exp_labels: { instance: bad, severity: critical, reason: isolated }
            exp_annotations:
              summary: "bad reports isolated; run `kvdb status` there."

  - interval: 1m
    input_series:
      - { series: 'kvdb_health_conditions{instance="good",reason="member_down",severity="warning"}', values: "0x40" }
      - { series: 'kvdb_health_conditions{instance="bad",reason="member_down",severity="warning"}', values: "1x40" }
    alert_rule_test:
      - { alertname: KvdbNeedsAttention, eval_time: 9m }
      - alertname: KvdbNeedsAttention
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning, reason: member_down }
            exp_annotations:
              summary: "bad reports member_down; run `kvdb status` there."

  - interval: 1m
    input_series:
      - { series: 'kvdb_fleet_under_replicated_databases{instance="good"}', values: "0x40" }
      - { series: 'kvdb_fleet_under_replicated_databases{instance="bad"}', values: "3x40" }
    alert_rule_test:
      - { alertname: KvdbUnderReplicated, eval_time: 14m }
      - alertname: KvdbUnderReplicated
        eval_time: 17m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning }
            exp_annotations:
              summary: "bad sees databases with too few ready holders; run `kvdb placement`."

  - interval: 1m
    input_series:
      - { series: 'kvdb_peer_lag_seconds{instance="good",peer="p"}', values: "90x40" }
      - { series: 'kvdb_peer_connected{instance="good",peer="p"}', values: "0x40" }
      - { series: 'kvdb_peer_lag_seconds{instance="bad",peer="p"}', values: "90x40" }
      - { series: 'kvdb_peer_connected{instance="bad",peer="p"}', values: "1x40" }
    alert_rule_test:
      - { alertname: KvdbReplicationLag, eval_time: 4m }
      - alertname: KvdbReplicationLag
        eval_time: 7m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning, peer: p }
            exp_annotations:
              summary: "bad and p are over a minute apart; check their disks and network."

  - interval: 1m
    input_series:
      - { series: 'kvdb_fleet_writes_total{instance="good",outcome="unconfirmed"}', values: "4x40" }
      - { series: 'kvdb_fleet_writes_total{instance="good",outcome="refused"}', values: "0+5x40" }
      - { series: 'kvdb_fleet_writes_total{instance="bad",outcome="unconfirmed"}', values: "0+5x40" }
      - { series: 'kvdb_fleet_writes_total{instance="bad",outcome="refused"}', values: "0x40" }
    alert_rule_test:
      - { alertname: KvdbWritesFailing, eval_time: 4m }
      - alertname: KvdbWritesFailing
        eval_time: 7m
        exp_alerts:
          - exp_labels: { instance: bad, severity: critical }
            exp_annotations:
              summary: "Writes through bad miss their quorum; run `kvdb status` there."

  - interval: 1m
    input_series:
      - { series: 'kvdb_http_requests_total{instance="good",route="put",status="503"}', values: "0+1x40" }
      - { series: 'kvdb_http_requests_total{instance="good",route="put",status="200"}', values: "0+99x40" }
      - { series: 'kvdb_http_requests_total{instance="bad",route="put",status="503"}', values: "0+10x40" }
      - { series: 'kvdb_http_requests_total{instance="bad",route="put",status="200"}', values: "0+90x40" }
      # Probes neither hide failures nor count as failures.
      - { series: 'kvdb_http_requests_total{instance="bad",route="healthz",status="200"}', values: "0+1200x40" }
      - { series: 'kvdb_http_requests_total{instance="bad",route="readyz",status="200"}', values: "0+1200x40" }
      - { series: 'kvdb_http_requests_total{instance="good",route="readyz",status="503"}', values: "0+30x40" }
    alert_rule_test:
      - { alertname: KvdbServerErrors, eval_time: 9m }
      - alertname: KvdbServerErrors
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning }
            exp_annotations:
              summary: "Over 5% of requests to bad fail; check its log."

  - interval: 1m
    input_series:
      - { series: 'kvdb_http_items_total{instance="good",route="write_many",status="503"}', values: "0+1x40" }
      - { series: 'kvdb_http_items_total{instance="good",route="write_many",status="200"}', values: "0+99x40" }
      - { series: 'kvdb_http_items_total{instance="bad",route="write_many",status="503"}', values: "0+10x40" }
      - { series: 'kvdb_http_items_total{instance="bad",route="write_many",status="200"}', values: "0+90x40" }
    alert_rule_test:
      - { alertname: KvdbServerErrors, eval_time: 9m }
      - alertname: KvdbServerErrors
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning }
            exp_annotations:
              summary: "Over 5% of requests to bad fail; check its log."

  - interval: 1m
    input_series:
      - { series: 'kvdb_http_request_seconds_bucket{instance="good",route="put",le="1"}', values: "0+60x40" }
      - { series: 'kvdb_http_request_seconds_bucket{instance="good",route="put",le="2"}', values: "0+60x40" }
      - { series: 'kvdb_http_request_seconds_bucket{instance="good",route="put",le="+Inf"}', values: "0+60x40" }
      - { series: 'kvdb_http_request_seconds_bucket{instance="bad",route="put",le="1"}', values: "0x40" }
      - { series: 'kvdb_http_request_seconds_bucket{instance="bad",route="put",le="2"}', values: "0+60x40" }
      - { series: 'kvdb_http_request_seconds_bucket{instance="bad",route="put",le="+Inf"}', values: "0+60x40" }
    alert_rule_test:
      - { alertname: KvdbSlowRequests, eval_time: 9m }
      - alertname: KvdbSlowRequests
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning, route: put }
            exp_annotations:
              summary: "The p99 of put on bad is over 1 s; compare fsync and barrier time."

  - interval: 1m
    input_series:
      - { series: 'kvdb_fsync_seconds_bucket{instance="good",le="0.5"}', values: "0+60x40" }
      - { series: 'kvdb_fsync_seconds_bucket{instance="good",le="1"}', values: "0+60x40" }
      - { series: 'kvdb_fsync_seconds_bucket{instance="good",le="+Inf"}', values: "0+60x40" }
      - { series: 'kvdb_fsync_seconds_bucket{instance="bad",le="0.5"}', values: "0x40" }
      - { series: 'kvdb_fsync_seconds_bucket{instance="bad",le="1"}', values: "0+60x40" }
      - { series: 'kvdb_fsync_seconds_bucket{instance="bad",le="+Inf"}', values: "0+60x40" }
    alert_rule_test:
      - { alertname: KvdbSlowDisk, eval_time: 9m }
      - alertname: KvdbSlowDisk
        eval_time: 12m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning }
            exp_annotations:
              summary: "The p99 of fsync on bad is over 500 ms; check the disk."

  - interval: 1m
    input_series:
      - { series: 'kvdb_disk_free_bytes{instance="good"}', values: "11x40" }
      - { series: 'kvdb_disk_total_bytes{instance="good"}', values: "100x40" }
      - { series: 'kvdb_disk_free_bytes{instance="bad"}', values: "9x40" }
      - { series: 'kvdb_disk_total_bytes{instance="bad"}', values: "100x40" }
    alert_rule_test:
      - { alertname: KvdbDiskLow, eval_time: 4m }
      - alertname: KvdbDiskLow
        eval_time: 7m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning }
            exp_annotations:
              summary: "A disk of bad is nearly full; free or add space."

  # A volume of 10 GiB, in MiB. Puts stop while a tenth of it is free.
  - interval: 1m
    input_series:
      - { series: 'kvdb_disk_free_bytes{instance="good"}', values: "2100x40" }
      - { series: 'kvdb_disk_total_bytes{instance="good"}', values: "10240x40" }
      - { series: 'kvdb_disk_reserve_bytes{instance="good"}', values: "1024x40" }
      - { series: 'kvdb_disk_free_bytes{instance="bad"}', values: "1100x40" }
      - { series: 'kvdb_disk_total_bytes{instance="bad"}', values: "10240x40" }
      - { series: 'kvdb_disk_reserve_bytes{instance="bad"}', values: "1024x40" }
    alert_rule_test:
      - { alertname: KvdbDiskLow, eval_time: 4m }
      - alertname: KvdbDiskLow
        eval_time: 7m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning }
            exp_annotations:
              summary: "A disk of bad is nearly full; free or add space."

  # The same volume gains 180 MiB of data an hour.
  - interval: 1m
    input_series:
      - { series: 'kvdb_disk_free_bytes{instance="good"}', values: "2500-3x40" }
      - { series: 'kvdb_disk_total_bytes{instance="good"}', values: "10240x40" }
      - { series: 'kvdb_disk_reserve_bytes{instance="good"}', values: "1024x40" }
      - { series: 'kvdb_disk_free_bytes{instance="bad"}', values: "1700-3x40" }
      - { series: 'kvdb_disk_total_bytes{instance="bad"}', values: "10240x40" }
      - { series: 'kvdb_disk_reserve_bytes{instance="bad"}', values: "1024x40" }
    alert_rule_test:
      - { alertname: KvdbDiskFilling, eval_time: 14m }
      - alertname: KvdbDiskFilling
        eval_time: 17m
        exp_alerts:
          - exp_labels: { instance: bad, severity: critical }
            exp_annotations:
              summary: "A disk of bad will refuse puts within 4 hours; free or add space."

  - interval: 1m
    input_series:
      - { series: 'kvdb_health_conditions{instance="good",reason="clock_skew",severity="warning"}', values: "0x5" }
      - { series: 'kvdb_health_conditions{instance="bad",reason="clock_skew",severity="warning"}', values: "1x5" }
    alert_rule_test:
      - alertname: KvdbClockSkew
        eval_time: 3m
        exp_alerts:
          - exp_labels: { instance: bad, reason: clock_skew, severity: warning }
            exp_annotations:
              summary: "The clock of bad differs from the other nodes'; synchronize it."

  - interval: 1m
    input_series:
      - { series: 'kvdb_quota_used_bytes{instance="a",database="good"}', values: "89x10" }
      - { series: 'kvdb_quota_limit_bytes{instance="a",database="good"}', values: "100x10" }
      - { series: 'kvdb_quota_used_bytes{instance="a",database="bad"}', values: "91x10" }
      - { series: 'kvdb_quota_limit_bytes{instance="a",database="bad"}', values: "100x10" }
    alert_rule_test:
      - { alertname: KvdbQuotaLow, eval_time: 4m }
      - alertname: KvdbQuotaLow
        eval_time: 7m
        exp_alerts:
          - exp_labels: { instance: a, database: bad, severity: warning }
            exp_annotations:
              summary: "bad uses over 90% of its quota on a; delete keys, or raise store.quotas_mib."

  - interval: 1m
    input_series:
      - { series: 'kvdb_edge_last_sync_timestamp_seconds{replica="good",instance="a"}', values: "0+60x1500" }
      - { series: 'kvdb_edge_last_sync_timestamp_seconds{replica="good",instance="b"}', values: "0x1500" }
      - { series: 'kvdb_edge_last_sync_timestamp_seconds{replica="bad",instance="a"}', values: "0x1500" }
      - { series: 'kvdb_edge_excluded_writes{replica="good"}', values: "0x40" }
      - { series: 'kvdb_edge_excluded_writes{replica="bad"}', values: "2x40" }
    alert_rule_test:
      - { alertname: KvdbReplicaNotSynced, eval_time: 24h29m }
      - alertname: KvdbReplicaNotSynced
        eval_time: 24h33m
        exp_alerts:
          - exp_labels: { replica: bad, severity: warning }
            exp_annotations:
              summary: "bad has not synced for a day; run `kvdb status` there."
      - { alertname: KvdbReplicaWritesExcluded, eval_time: 4m }
      - alertname: KvdbReplicaWritesExcluded
        eval_time: 7m
        exp_alerts:
          - exp_labels: { replica: bad, severity: warning }
            exp_annotations:
              summary: "bad has writes outside its grant; run `kvdb replicas excluded` there."

  - interval: 1m
    input_series:
      - { series: 'kvdb_log_lines_dropped_total{instance="good"}', values: "7x10" }
      - { series: 'kvdb_log_lines_dropped_total{instance="bad"}', values: "0x5 9x5" }
    alert_rule_test:
      - { alertname: KvdbLogLinesDropped, eval_time: 4m }
      - alertname: KvdbLogLinesDropped
        eval_time: 7m
        exp_alerts:
          - exp_labels: { instance: bad, severity: warning }
            exp_annotations:
              summary: "bad drops log lines; check the reader of its standard error."

  - interval: 1m
    input_series:
      - { series: 'kvdb_edge_reported_health{replica="good",instance="a"}', values: "0x40" }
      - { series: 'kvdb_edge_reported_health{replica="low",instance="a"}', values: "1x40" }
      - { series: 'kvdb_edge_reported_health{replica="full",instance="a"}', values: "2x40" }
      - { series: 'kvdb_edge_reported_health{replica="full",instance="b"}', values: "2x40" }
      - { series: 'kvdb_health_conditions{instance="till",reason="offline",severity="warning"}', values: "1x40" }
    alert_rule_test:
      - { alertname: KvdbNeedsAttention, eval_time: 30m }
      - { alertname: KvdbReplicaUnhealthy, eval_time: 4m }
      - alertname: KvdbReplicaUnhealthy
        eval_time: 7m
        exp_alerts:
          - exp_labels: { replica: full, severity: critical }
            exp_annotations:
              summary: "full has reported a critical condition; run `kvdb replicas` on a member."
      - { alertname: KvdbReplicaNeedsAttention, eval_time: 29m }
      - alertname: KvdbReplicaNeedsAttention
        eval_time: 32m
        exp_alerts:
          - exp_labels: { replica: low, severity: warning }
            exp_annotations:
              summary: "low has reported a warning; run `kvdb replicas` on a member."
