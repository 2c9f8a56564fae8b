# Alert rules for Prometheus, based on /metrics of the admin ports. docs/alarms.md explains each alert and what to do.
# All members of a cluster must have the same `job`, as in `scrape_configs` of docs/operations.md.

groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: sum by (job) (quorate_is_leader) == 0 or absent(quorate_is_leader)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has no leader: nothing can be written"
          runbook: docs/alarms.md#quoratenoleader

      - alert: QuorateMemberDown
        expr: up == 0 and on (job) group by (job) (quorate_is_leader)
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is down"
          runbook: docs/alarms.md#quoratememberdown

      - alert: QuorateFrequentRestarts
        expr: changes(quorate_boot_count[15m]) > 2
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has been started {{ $value }} times in a quarter of an hour"
          runbook: docs/alarms.md#quoratefrequentrestarts

      - alert: QuorateFrequentElections
        expr: sum by (job) (increase(quorate_elections_total[15m])) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.job }} keeps changing its leader"
          runbook: docs/alarms.md#quoratefrequentelections

      - alert: QuoratePeerUnreachable
        expr: quorate_peer_links_up < quorate_peer_links
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not reach all other members"
          runbook: docs/alarms.md#quoratepeerunreachable

      - alert: QuorateApplyLag
        expr: (max by (job) (quorate_commit_index) - on (job) group_right () quorate_applied_index) > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} batches behind"
          runbook: docs/alarms.md#quorateapplylag

      - alert: QuorateWritesRejected
        expr: quorate_disk_rejects_writes == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} rejects writes that add data: no majority has disk space for them"
          runbook: docs/alarms.md#quoratewritesrejected

      - alert: QuorateStateNearlyFull
        expr: quorate_state_bytes > 0.8 * quorate_state_max_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of space for data"
          runbook: docs/alarms.md#quoratestatenearlyfull

      - alert: QuorateDiskSlow
        expr: rate(quorate_stage_seconds_sum{stage="disk"}[5m]) / rate(quorate_stage_seconds_count{stage="disk"}[5m]) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} for a batch, on average"
          runbook: docs/alarms.md#quoratediskslow

      - alert: QuorateDiskDamaged
        expr: >-
          quorate_damaged_batches > 0 or quorate_damaged_superblocks > 0 or increase(quorate_repaired_batches_total[1d]) > 0
          or quorate_checkpoint_damaged_extents > 0 or increase(quorate_checkpoint_repaired_leaves_total[1d]) > 0
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has lost or corrupted data"
          runbook: docs/alarms.md#quoratediskdamaged

      - alert: QuorateKeysLost
        expr: quorate_checkpoint_lost_ranges > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has lost keys of which no member has a copy"
          runbook: docs/alarms.md#quoratekeyslost

      - alert: QuorateMoveAlarm
        expr: quorate_move_alarm > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reports a problem with the move from etcd"
          runbook: docs/alarms.md#quoratemovealarm

      - alert: QuorateConnectionsNearlyFull
        expr: quorate_loop_connections > 0.9 * quorate_loop_connections_max
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is near its connection limit"
          runbook: docs/alarms.md#quorateconnectionsnearlyfull

      - alert: QuorateClientThrottled
        expr: rate(quorate_top_wait_seconds_total[1m]) > 0.9 or rate(quorate_top_rejected_requests_total[1m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.client }} waits for its share of {{ $labels.instance }}"
          runbook: docs/alarms.md#quorateclientthrottled

      - alert: QuorateCertificateExpiring
        expr: quorate_certificate_expiry_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.file }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/alarms.md#quoratecertificateexpiring

      # Each archiver must have a `job` of its own.
      - alert: QuorateArchiveStale
        expr: >-
          max by (job) (quorate_archive_age_seconds) > 60
          or group by (job) (last_over_time(quorate_archive_age_seconds[7d])) unless group by (job) (quorate_archive_age_seconds)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "the archive of {{ $labels.job }} lacks the newest writes"
          runbook: docs/alarms.md#quoratearchivestale

      - alert: QuorateArchiveGap
        expr: time() - (quorate_archive_gap_time_seconds > 0) < 3600
        labels: { severity: warning }
        annotations:
          summary: "the archive of {{ $labels.job }} has a gap"
          runbook: docs/alarms.md#quoratearchivegap
