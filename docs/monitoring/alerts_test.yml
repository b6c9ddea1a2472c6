# promtool test rules alerts_test.yml
#
# Each test makes one cause, and expects its alert and no other one.

rule_files:
  - alerts.yml

evaluation_interval: 15s

tests:
  - name: a healthy cluster, an upgrade included, is silent
    interval: 15s
    input_series:
      # n1 restarts after half an hour and is away for a minute.
      - { series: 'up{job="graven",instance="n1"}', values: "1x119 0x4 1x240" }
      - { series: 'up{job="graven",instance="n2"}', values: "1x360" }
      - { series: 'graven_server_has_leader{job="graven",instance="n1"}', values: "1x119 stale _x3 0 1x240" }
      - { series: 'graven_server_has_leader{job="graven",instance="n2"}', values: "1x119 0 1x240" }
      - { series: 'graven_server_leader_changes_seen_total{job="graven",instance="n2"}', values: "1x60 2x60 3x60 4x60 5x120" }
      - { series: 'graven_disk_size_bytes{job="graven",instance="n1"}', values: "1000e9x360" }
      - { series: 'graven_disk_free_bytes{job="graven",instance="n1"}', values: "900e9-1e6x100 800e9-5e9x20 700e9x240" } # a large import
      - { series: 'graven_disk_size_bytes{job="graven",instance="n2"}', values: "1000e9x360" }
      - { series: 'graven_disk_free_bytes{job="graven",instance="n2"}', values: "600e9x200 30e9x40 600e9x120" } # a temporary file
      - { series: 'graven_disk_full{job="graven",instance="n1"}', values: "0x360" }
      - { series: 'graven_disk_stalled_seconds{job="graven",instance="n1"}', values: "0 0.004 0 0.9x360" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n1",le="0.032768"}', values: "0+1000x360" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n1",le="+Inf"}', values: "0+1000x360" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_count{job="graven",instance="n1"}', values: "0+1000x360" }
      - { series: 'graven_chain_expiry_timestamp_seconds{job="graven",instance="n1",certificate="node"}', values: "2764800x360" } # 32 days
      - { series: 'graven_chain_lifetime_seconds{job="graven",instance="n1",certificate="node"}', values: "63072000x360" }
      # Idle, then one append after the other, then a burst that is made up for within minutes.
      - { series: 'graven_follower_lag_entries{job="graven",instance="n2",To="n1"}', values: "0x120 1x120 0+1000x12 12000-1000x12 0x90" }
      - { series: 'graven_log_damaged{job="graven",instance="n1"}', values: "0x360" }
      # A node repairs a segment within two minutes.
      - { series: 'graven_log_recovering{job="graven",instance="n1"}', values: "0x100 1x8 0x250" }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[90m])', eval_time: 90m, exp_samples: [] }

  - name: the leader cannot commit
    interval: 15s
    input_series:
      - { series: 'graven_commit_stalled_seconds{job="graven",instance="n1",To="n2",cause="is not connected"}', values: "_ 15+15x3 stale" }
    promql_expr_test:
      - { expr: 'count(ALERTS)', eval_time: 15s, exp_samples: [] }
      - expr: 'sum by (alertname, To) (ALERTS{alertstate="firing"})'
        eval_time: 30s
        exp_samples: [{ labels: '{alertname="GravenCannotCommit",To="n2"}', value: 1 }]
      - { expr: 'count(ALERTS)', eval_time: 2m, exp_samples: [] }

  - name: one node of three is down
    interval: 15s
    input_series:
      - { series: 'up{job="graven",instance="n1"}', values: "0x40" }
      - { series: 'up{job="graven",instance="n2"}', values: "1x40" }
      - { series: 'graven_server_has_leader{job="graven",instance="n2"}', values: "1x40" }
    promql_expr_test:
      - { expr: &firing 'sum by (alertname, instance) (ALERTS{alertstate="firing"})', eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="GravenNodeDown",instance="n1"}', value: 1 }]

  - name: the survivor of three nodes has no leader
    interval: 15s
    input_series:
      - { series: 'up{job="graven",instance="n1"}', values: "1x40" }
      - { series: 'graven_server_has_leader{job="graven",instance="n1"}', values: "1x10 0x10 1x20" }
      # Another cluster is well.
      - { series: 'up{job="graven-2",instance="m1"}', values: "1x40" }
      - { series: 'graven_server_has_leader{job="graven-2",instance="m1"}', values: "1x40" }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 4m
        exp_samples:
          - labels: 'ALERTS{alertname="GravenNoLeader",alertstate="firing",job="graven",severity="critical"}'
            value: 1
      - { expr: *firing, eval_time: 6m, exp_samples: [] }

  - name: all nodes are down
    interval: 15s
    input_series:
      - { series: 'up{job="graven",instance="n1"}', values: "0x40" }
      - { series: 'up{job="graven",instance="n2"}', values: "0x40" }
    promql_expr_test:
      - expr: &alerts 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="GravenNoLeader"}', value: 1 }
          - { labels: '{alertname="GravenNodeDown"}', value: 2 }

  - name: a node does not reach the others
    interval: 15s
    input_series:
      - { series: 'graven_server_has_leader{job="graven",instance="n1"}', values: "1x40" }
      - { series: 'graven_server_has_leader{job="graven",instance="n2"}', values: "1x10 0x10 1x20" }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="GravenNodeCutOff",instance="n2"}', value: 1 }]
      - { expr: *firing, eval_time: 7m, exp_samples: [] }

  - name: a warning comes before the room runs out
    interval: 1m
    input_series:
      - { series: 'graven_disk_owed_bytes{job="graven",instance="n1"}', values: "4e8x40" }
      - { series: 'graven_disk_room_bytes{job="graven",instance="n1"}', values: "9e8x10 3e8x10 0x10" }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="GravenDiskLittleRoom",instance="n1"}', value: 1 }]
      - expr: *firing
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="GravenDiskTight",instance="n1"}', value: 1 }]

  - name: retention stops for a quarter of an hour
    interval: 1m
    input_series:
      - { series: 'graven_retention_stopped{job="graven",instance="n1",cause="stream",name="settings"}', values: "1x15 stale" }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: *firing
        eval_time: 14m
        exp_samples: [{ labels: '{alertname="GravenRetentionStopped",instance="n1"}', value: 1 }]
      - { expr: *firing, eval_time: 20m, exp_samples: [] }

  - name: a full disk is no longer nearly full
    interval: 1m
    input_series:
      - { series: 'graven_disk_size_bytes{job="graven",instance="n1"}', values: "100e9x200" }
      - { series: 'graven_disk_free_bytes{job="graven",instance="n1"}', values: "4e9x60 1e6x60 50e9x80" }
      - { series: 'graven_disk_full{job="graven",instance="n1"}', values: "0x60 1x60 0x80" }
    promql_expr_test:
      - expr: *firing
        eval_time: 50m
        exp_samples: [{ labels: '{alertname="GravenDiskNearlyFull",instance="n1"}', value: 1 }]
      - expr: *firing
        eval_time: 100m
        exp_samples: [{ labels: '{alertname="GravenDiskFull",instance="n1"}', value: 1 }]
      - { expr: *firing, eval_time: 130m, exp_samples: [] }

  - name: half of the disk is free, and fills up within a day
    interval: 1m
    input_series:
      - { series: 'graven_disk_size_bytes{job="graven",instance="n1"}', values: "100e9x400" }
      - { series: 'graven_disk_free_bytes{job="graven",instance="n1"}', values: "50e9-50e6x400" }
      # Three days are left.
      - { series: 'graven_disk_size_bytes{job="graven",instance="n2"}', values: "100e9x400" }
      - { series: 'graven_disk_free_bytes{job="graven",instance="n2"}', values: "50e9-12e6x400" }
      # Old records are deleted every 100 minutes.
      - { series: 'graven_disk_size_bytes{job="graven",instance="n3"}', values: "100e9x400" }
      - series: 'graven_disk_free_bytes{job="graven",instance="n3"}'
        values: "50e9-50e6x99 50e9-50e6x99 50e9-50e6x99 50e9-50e6x99"
    promql_expr_test:
      - expr: *firing
        eval_time: 390m
        exp_samples: [{ labels: '{alertname="GravenDiskNearlyFull",instance="n1"}', value: 1 }]

  - name: a write hangs, and the node ends
    interval: 15s
    input_series:
      - { series: 'graven_disk_stalled_seconds{job="graven",instance="n1"}', values: "0 0 12 27 stale" }
      # A sync of 5 seconds between two scrapes.
      - { series: 'graven_disk_stalled_seconds{job="graven",instance="n2"}', values: "0x40" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n2",le="1.048576"}', values: "0+50x40" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n2",le="8.388608"}', values: "0+50x3 201+50x36" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n2",le="+Inf"}', values: "0+50x3 201+50x36" }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="GravenDiskHangs",instance="n1"}', value: 1 }
          - { labels: '{alertname="GravenDiskHangs",instance="n2"}', value: 1 }
      - { expr: *firing, eval_time: 7m, exp_samples: [] }

  - name: 2 of 100 syncs are slow
    interval: 15s
    input_series:
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n1",le="0.032768"}', values: "0+98x80" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n1",le="0.065536"}', values: "0+98x80" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n1",le="0.131072"}', values: "0+100x80" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n1",le="+Inf"}', values: "0+100x80" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_count{job="graven",instance="n1"}', values: "0+100x80" }
      # Hardly any syncs, all of them slow.
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n2",le="0.065536"}', values: "0x80" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_bucket{job="graven",instance="n2",le="+Inf"}', values: "0x15 1x15 2x15 3x15 4x15" }
      - { series: 'graven_disk_wal_fsync_duration_seconds_count{job="graven",instance="n2"}', values: "0x15 1x15 2x15 3x15 4x15" }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 18m
        exp_samples: [{ labels: '{alertname="GravenSlowSyncs",instance="n1"}', value: 1 }]

  - name: certificates end in 29 days, in 2 days, and an hour ago
    interval: 1m
    input_series:
      - { series: 'graven_chain_expiry_timestamp_seconds{job="graven",instance="n1",certificate="node"}', values: "2505600x120" }
      - { series: 'graven_chain_lifetime_seconds{job="graven",instance="n1",certificate="node"}', values: "63072000x120" }
      - { series: 'graven_chain_expiry_timestamp_seconds{job="graven",instance="n2",certificate="node"}', values: "172800x120" }
      - { series: 'graven_chain_lifetime_seconds{job="graven",instance="n2",certificate="node"}', values: "63072000x120" }
      - { series: 'graven_chain_expiry_timestamp_seconds{job="graven",instance="n3",certificate="node"}', values: "1800x120" }
      - { series: 'graven_chain_lifetime_seconds{job="graven",instance="n3",certificate="node"}', values: "63072000x120" }
    promql_expr_test:
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="GravenCertificateEndsSoon",instance="n1"}', value: 1 }
          - { labels: '{alertname="GravenCertificateEnds",instance="n2"}', value: 1 }
          - { labels: '{alertname="GravenCertificateEnds",instance="n3"}', value: 1 }

  - name: certificates of a day have 20, 4 and 2 hours left
    interval: 1m
    input_series:
      - { series: 'graven_chain_expiry_timestamp_seconds{job="graven",instance="n1",certificate="node"}', values: "77400x120" }
      - { series: 'graven_chain_lifetime_seconds{job="graven",instance="n1",certificate="node"}', values: "86400x120" }
      - { series: 'graven_chain_expiry_timestamp_seconds{job="graven",instance="n2",certificate="node intermediate 1"}', values: "19800x120" }
      - { series: 'graven_chain_lifetime_seconds{job="graven",instance="n2",certificate="node intermediate 1"}', values: "86400x120" }
      - { series: 'graven_chain_expiry_timestamp_seconds{job="graven",instance="n3",certificate="http"}', values: "12600x120" }
      - { series: 'graven_chain_lifetime_seconds{job="graven",instance="n3",certificate="http"}', values: "86400x120" }
    promql_expr_test:
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - { labels: '{alertname="GravenCertificateEndsSoon",instance="n2"}', value: 1 }
          - { labels: '{alertname="GravenCertificateEnds",instance="n3"}', value: 1 }

  - name: a follower falls behind, and another one catches up
    interval: 15s
    input_series:
      - { series: 'graven_follower_lag_entries{job="graven",instance="n1",To="n2"}', values: "0+50x60" }
      - { series: 'graven_follower_lag_entries{job="graven",instance="n1",To="n3"}', values: "60000-1000x60" }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 12m
        exp_samples:
          - labels: 'ALERTS{alertname="GravenFollowerFallsBehind",alertstate="firing",instance="n1",job="graven",severity="warning",To="n2"}'
            value: 1

  - name: a log is repaired for long, then given up
    interval: 15s
    input_series:
      - { series: 'graven_log_recovering{job="graven",instance="n1"}', values: "1x100" }
      - { series: 'graven_log_damaged{job="graven",instance="n1"}', values: "0x60 1x40" }
      - { series: 'graven_log_damaged{job="graven",instance="n2"}', values: "0x77 1x2 0x20" }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="GravenLogRecovering",instance="n1"}', value: 1 }]
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="GravenLogDamaged",instance="n1"}', value: 1 }]

  - name: the leader changes six times within an hour
    interval: 1m
    input_series:
      - { series: 'graven_server_leader_changes_seen_total{job="graven",instance="n1"}', values: "1+0x10 2x5 3x5 4x5 5x5 6x5 7x80" }
      - { series: 'graven_server_leader_changes_seen_total{job="graven",instance="n2"}', values: "1+0x10 2x5 3x5 4x5 5x5 6x5 7x80" }
    promql_expr_test:
      - { expr: *alerts, eval_time: 25m, exp_samples: [] }
      - expr: *alerts
        eval_time: 60m
        exp_samples: [{ labels: '{alertname="GravenLeaderChanges"}', value: 1 }]
      - { expr: *alerts, eval_time: 110m, exp_samples: [] }

  - name: one cursor stands still, another has nothing to do
    interval: 1m
    input_series:
      - { series: 'graven_group_stalled_seconds{job="graven",instance="n1",topic="orders",group="billing"}', values: "0+60x30" }
      - { series: 'graven_group_stalled_seconds{job="graven",instance="n1",topic="orders",group="idle"}', values: "0x30" }
    promql_expr_test:
      - { expr: *alerts, eval_time: 9m, exp_samples: [] }
      - expr: *alerts
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="GravenCursorStalled"}', value: 1 }]

  - name: the bucket is down
    interval: 1m
    input_series:
      - { series: 'graven_bucket_lag_seconds{job="graven",instance="n1"}', values: "5+60x30" }
    promql_expr_test:
      - { expr: *alerts, eval_time: 6m, exp_samples: [] }
      - expr: *alerts
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="GravenBucketLags"}', value: 1 }]

  - name: an archive file is missing on one node, and then on all
    interval: 15s
    input_series:
      - { series: 'graven_archive_missing_files{job="graven",instance="n1"}', values: "1x40" }
      - { series: 'graven_archive_missing_files{job="graven",instance="n2"}', values: "0x20 1x20" }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - { expr: *firing, eval_time: 8m, exp_samples: [{ labels: '{alertname="GravenArchiveLost"}', value: 1 }] }

  - name: a snapshot is lost
    interval: 15s
    input_series:
      - { series: 'graven_lost_snapshots{job="graven",instance="n1"}', values: "0x20 1x20" }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - { expr: *firing, eval_time: 8m, exp_samples: [{ labels: '{alertname="GravenSnapshotLost"}', value: 1 }] }

  - name: a machine stops
    interval: 15s
    input_series:
      - { series: 'graven_machine_applies{job="graven",instance="n1"}', values: "1x20 0x20" }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - { expr: *firing, eval_time: 8m, exp_samples: [{ labels: '{alertname="GravenMachineStopped",instance="n1"}', value: 1 }] }

  - name: syncs are turned off
    interval: 15s
    input_series:
      - { series: 'graven_disk_volatile{job="graven",instance="n1"}', values: "0x20 1x20" }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - { expr: *firing, eval_time: 8m, exp_samples: [{ labels: '{alertname="GravenNotDurable",instance="n1"}', value: 1 }] }

  - name: a new node has another retention
    interval: 15s
    input_series:
      - { series: 'graven_setting_info{job="graven",instance="n1",setting="retention.bytes",value="none"}', values: "1x60" }
      - { series: 'graven_setting_info{job="graven",instance="n2",setting="retention.bytes",value="none"}', values: "1x60" }
      - { series: 'graven_setting_info{job="graven",instance="n3",setting="retention.bytes",value="1048576"}', values: "_x20 1x40" }
      # Another cluster has its own.
      - { series: 'graven_setting_info{job="graven-2",instance="m1",setting="retention.bytes",value="4096"}', values: "1x60" }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - { expr: *firing, eval_time: 12m, exp_samples: [{ labels: '{alertname="GravenSettingsDiffer"}', value: 1 }] }

  - name: a clock jumps
    interval: 15s
    input_series:
      - { series: 'graven_clock_timestamp_seconds{job="graven",instance="n1"}', values: "0+15x20 400+15x20" }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - { expr: *firing, eval_time: 8m, exp_samples: [{ labels: '{alertname="GravenClockWrong",instance="n1"}', value: 1 }] }
