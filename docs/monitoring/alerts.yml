# Alerting rules for graven.
#
# Each cluster is a scrape job of its own, whose name begins with `graven` (prometheus.yml).
#
#   severity: critical   appends fail, or soon will, or a node is lost: act now
#   severity: warning    act within the day
#
# Thresholds are those of `graven doctor`, which also names the causes that no metric shows.

groups:
  - name: graven
    rules:
      # A node that is down reports no leader either, so that this fires when all of them are down.
      - alert: GravenNoLeader
        expr: max by (job) (graven_server_has_leader or 0 * up{job=~"graven.*"}) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has no leader"
          description: >-
            No node of {{ $labels.job }} knows a leader: appends fail with exit 3.
            Run `graven doctor`, which names the nodes that do not answer or do not reach each other, and start those that are down.
            Before you give up a disk, read "Majority lost" in docs/operate/operations.md.

      # A leader has this metric only after ten seconds without a commit.
      - alert: GravenCannotCommit
        expr: graven_commit_stalled_seconds > 20
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} cannot commit: {{ $labels.To }} {{ $labels.cause }}"
          description: >-
            The leader {{ $labels.instance }} has entries that no majority acknowledges, so appends time out.
            Run `graven doctor`, and see "When commits stall" in docs/install/regions.md.

      - alert: GravenNodeDown
        expr: up{job=~"graven.*"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            Prometheus gets no metrics from {{ $labels.instance }}. With one of three nodes down, the loss of another one stops the cluster.
            Run `graven status`. If the node is `unreachable`, start it: "Dead node" in docs/operate/operations.md.
            If it is `recovering` or `damaged`, it repairs its log before it starts: "Bit rot" there, and stop no other node.
            If it is `ok`, only its HTTP port refuses Prometheus: check the port, the token and the certificates (docs/install/certificates.md).

      - alert: GravenNodeCutOff
        expr: graven_server_has_leader == 0 and on (job) max by (job) (graven_server_has_leader) == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not reach the leader"
          description: >-
            {{ $labels.instance }} runs and knows no leader, while other nodes of {{ $labels.job }} have one.
            Run `graven doctor`, which says which nodes do not reach each other: "Network partition" in docs/operate/operations.md.
            Stop the node if it was removed from the cluster.

      - alert: GravenDiskLittleRoom
        expr: (graven_disk_room_bytes > 0) < graven_disk_owed_bytes
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} has little room"
          description: >-
            {{ $value | humanize1024 }}B are left for new records on {{ $labels.instance }}.
            Run `graven space`, which says what would free space: docs/operate/space.md.

      - alert: GravenDiskTight
        expr: graven_disk_room_bytes == 0 unless graven_disk_full == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} has no room"
          description: >-
            {{ $labels.instance }} has no room for new records. If a majority has none, appends are refused.
            Run `graven space`, which says what would free space: docs/operate/space.md.

      - alert: GravenDiskFull
        expr: graven_disk_full == 1
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: >-
            Only the reserve of the log is left on the disk of {{ $labels.instance }}: the node accepts no records.
            Enlarge the file system or run `graven space`, and never remove a .seg file: "Full disk" in docs/operate/operations.md.

      - alert: GravenRetentionStopped
        expr: graven_retention_stopped == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.cause }} {{ $labels.name }} has stopped the log's retention"
          description: >-
            Records that exceed [retention] are not deleted, because the {{ $labels.cause }} {{ $labels.name }} needs the log.
            Run `graven doctor`, which names the remedies: "When retention stops" in docs/operate/retention.md.

      # Below 5 %, or below half and full within a day at the pace of the last six hours.
      - alert: GravenDiskNearlyFull
        expr: |
          (
            graven_disk_free_bytes < 0.05 * graven_disk_size_bytes
            or
            graven_disk_free_bytes < 0.5 * graven_disk_size_bytes and predict_linear(graven_disk_free_bytes[6h], 24 * 3600) < 0
          )
          unless graven_disk_full == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: >-
            {{ $value | humanize1024 }}B are free on the disk of {{ $labels.instance }}: less than 5 %, or it is full within a day at the present pace.
            Enlarge the file system, or run `graven space`, which says what would free space: docs/operate/space.md.

      # raft.disk_stall_ms is 1 s by default. The first line finds a write that waits at a scrape, the second one a sync that hung between
      # two: its value is the upper bound of a bucket, and the next one below is 1.05 s.
      - alert: GravenDiskHangs
        expr: |
          max_over_time(graven_disk_stalled_seconds[5m]) > 1
          or histogram_quantile(1, rate(graven_disk_wal_fsync_duration_seconds_bucket[5m])) > 1.1
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs"
          description: >-
            A write of {{ $labels.instance }} has waited up to {{ $value | humanizeDuration }} for the disk. After 30 seconds the node ends.
            Check the disk (dmesg, iostat), and measure it with `graven bench fsync --dir DIR`: "Hanging disk" in docs/operate/operations.md.

      # The limit of `graven doctor` and `graven bench fsync`. Fewer than ten syncs say little about the slowest of a hundred.
      - alert: GravenSlowSyncs
        expr: |
          histogram_quantile(0.99, rate(graven_disk_wal_fsync_duration_seconds_bucket[5m])) >= 0.05
          and increase(graven_disk_wal_fsync_duration_seconds_count[5m]) >= 10
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: >-
            1 of 100 syncs of {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer. Each append waits for a sync.
            See what else uses the disk, and measure it with `graven bench fsync --dir DIR`: "Hanging disk" in docs/operate/operations.md.

      # The last quarter of a lifetime, at most 30 days.
      - alert: GravenCertificateEndsSoon
        expr: |
          graven_chain_expiry_timestamp_seconds - time()
            < clamp_max(graven_chain_lifetime_seconds / 4, 30 * 86400)
            >= clamp_max(graven_chain_lifetime_seconds / 10, 3 * 86400)
        labels:
          severity: warning
        annotations:
          summary: "A certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: >-
            Its renewal is overdue. The label `certificate` says which one it is.
            Get a new one from its authority, or with `graven certs renew`, and copy it to its host; no restart is needed: docs/install/certificates.md.

      # The last tenth, at most 3 days.
      - alert: GravenCertificateEnds
        expr: |
          graven_chain_expiry_timestamp_seconds - time() < clamp_max(graven_chain_lifetime_seconds / 10, 3 * 86400)
        labels:
          severity: critical
        annotations:
          summary: "A certificate of {{ $labels.instance }} is about to end"
          description: >-
            When it has ended, the other nodes, clients or Prometheus refuse {{ $labels.instance }}.
            Get a new one now, from its authority or with `graven certs renew`, and copy it to its host; no restart is needed: docs/install/certificates.md.

      # All lags of the last two minutes are larger than those of two earlier minutes: a burst is made up for, and the lag falls again.
      - alert: GravenFollowerFallsBehind
        expr: |
          min_over_time(graven_follower_lag_entries[2m])
          > max_over_time(graven_follower_lag_entries[2m] offset 3m)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.To }} falls behind the leader of {{ $labels.job }}"
          description: >-
            {{ $labels.To }} lacks {{ $value }} entries, and more and more.
            Run `graven doctor`, which says whether the node is down, its disk slow or its network bad.
            If it only cannot keep up, append more slowly or keep more of the log (docs/operate/retention.md).

      - alert: GravenLogDamaged
        expr: graven_log_damaged == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The log of {{ $labels.instance }} is damaged"
          description: >-
            No other node has had the missing entries so far.
            Start all other nodes, keep the directory of {{ $labels.instance }}, and run `graven doctor`: "Bit rot" in docs/operate/operations.md.

      - alert: GravenLogRecovering
        expr: graven_log_recovering == 1 unless graven_log_damaged == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} still repairs its log"
          description: >-
            {{ $labels.instance }} has been fetching missing entries from the other nodes for 10 minutes, and does not vote.
            Stop no other node. Run `graven status`, and read the node's log on its host (journalctl -u 'graven@*'): "Bit rot" in docs/operate/operations.md.

      - alert: GravenArchiveLost
        expr: min by (job) (graven_archive_missing_files) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Every running node of {{ $labels.job }} lacks archive files"
          description: >-
            Their records may be unreadable, and archiving, backups and retention stop.
            Start all nodes, and run `graven doctor`: "Lost archive file" in docs/operate/operations.md.

      - alert: GravenSnapshotLost
        expr: max by (job) (graven_lost_snapshots) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No running node of {{ $labels.job }} has one of its snapshots"
          description: >-
            Backups fail, and the voters cannot change.
            Run `graven doctor`, which names the snapshot: "Lost snapshot" in docs/operate/operations.md.

      # Lengthen `for` if your machine takes longer to restore its state.
      - alert: GravenMachineStopped
        expr: graven_machine_applies == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The state machine of {{ $labels.instance }} does not apply the log"
          description: >-
            It has failed, is stuck, or still restores its state.
            Run `graven doctor`, which names the cause: "Health" in docs/use/embedding.md.

      - alert: GravenNotDurable
        expr: graven_disk_volatile == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "A power failure would lose the records of {{ $labels.instance }}"
          description: >-
            Its data directory is in memory, its drive gets no flushes, or wal.sync is "none".
            Run `graven doctor`, which names the remedy.

      # The delay allows for a change that is rolled out node by node.
      - alert: GravenSettingsDiffer
        expr: count by (job, setting) (count by (job, setting, value) (graven_setting_info)) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.setting }} differs between the nodes of {{ $labels.job }}"
          description: >-
            Each leader applies its own value, and by its retention it deletes records on all nodes.
            Run `graven doctor`, which lists the values. Give all nodes the same one, and restart the changed nodes one by one.

      - alert: GravenClockWrong
        expr: abs(graven_clock_timestamp_seconds - timestamp(graven_clock_timestamp_seconds)) > 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from that of Prometheus"
          description: >-
            Certificates, the timestamps of records and retention by age depend on it.
            Set up time synchronisation on both hosts.

      # An upgrade causes up to three.
      - alert: GravenLeaderChanges
        expr: max by (job) (increase(graven_server_leader_changes_seen_total[1h])) >= 5
        labels:
          severity: warning
        annotations:
          summary: "The leader of {{ $labels.job }} changes often"
          description: >-
            {{ $labels.job }} has had {{ $value | printf "%.0f" }} new leaders within an hour; appends wait during each change.
            Run `graven doctor`, which names slow disks and nodes that do not reach each other. If it names none,
            raise raft.election_ms on all nodes: "Hanging disk" in docs/operate/operations.md.

      - alert: GravenCursorStalled
        expr: max by (job, topic, group) (graven_group_stalled_seconds) > 600
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The cursor {{ $labels.group }} of {{ $labels.topic }} stands still"
          description: >-
            Records of {{ $labels.topic }} have waited for more than 10 minutes in a partition where the cursor has not moved, or has no commit.
            `graven cursor info {{ $labels.group }} --topic {{ $labels.topic }}` shows where it stands: docs/use/work.md.

      # Raise 300 above twice `bucket.every`, if that is longer.
      - alert: GravenBucketLags
        expr: max by (job) (graven_bucket_lag_seconds) > 300 or max by (job) (graven_bucket_failing) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The backup of {{ $labels.job }} in its bucket is old or incomplete"
          description: >-
            Uploads of {{ $labels.job }} fail, or are more than five minutes behind; appends go on.
            `graven bucket status` shows the recovery point and the cause: "Trouble" in docs/operate/bucket.md.
