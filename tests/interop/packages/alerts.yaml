# For `promtool test rules`: one healthy cluster, and others with one problem each. The expectations list all alerts that
# fire, so each rule must be silent for the other clusters.

rule_files: [../../../examples/alerts.yaml]
evaluation_interval: 15s

tests:
  - interval: 15s
    input_series:
      - { series: 'up{job="well",instance="a"}', values: '1x120' }
      - { series: 'quorate_is_leader{job="well",instance="a"}', values: '1x120' }
      - { series: 'quorate_is_leader{job="well",instance="b"}', values: '0x120' }
      - { series: 'quorate_boot_count{job="well",instance="a"}', values: '7x60 8x60' }
      - { series: 'quorate_elections_total{job="well",instance="a"}', values: '1x60 2x60' }
      - { series: 'quorate_peer_links_up{job="well",instance="a"}', values: '2x120' }
      - { series: 'quorate_peer_links{job="well",instance="a"}', values: '2x120' }
      - { series: 'quorate_commit_index{job="well",instance="a"}', values: '0+90000x120' }
      - { series: 'quorate_applied_index{job="well",instance="a"}', values: '0+90000x120' }
      - { series: 'quorate_disk_rejects_writes{job="well",instance="a"}', values: '0x120' }
      - { series: 'quorate_state_bytes{job="well",instance="a"}', values: '70x120' }
      - { series: 'quorate_state_max_bytes{job="well",instance="a"}', values: '100x120' }
      - { series: 'quorate_stage_seconds_sum{job="well",instance="a",stage="disk"}', values: '0+1x120' }
      - { series: 'quorate_stage_seconds_count{job="well",instance="a",stage="disk"}', values: '0+1000x120' }
      - { series: 'quorate_damaged_batches{job="well",instance="a"}', values: '0x120' }
      - { series: 'quorate_damaged_superblocks{job="well",instance="a"}', values: '0x120' }
      - { series: 'quorate_repaired_batches_total{job="well",instance="a"}', values: '3x120' }
      - { series: 'quorate_loop_connections{job="well",instance="a",loop="core"}', values: '500x120' }
      - { series: 'quorate_loop_connections_max{job="well",instance="a",loop="core"}', values: '1000x120' }
      - { series: 'quorate_certificate_expiry_seconds{job="well",instance="a",kind="certificate",file="a.pem"}', values: '9000000x120' }

      - { series: 'quorate_is_leader{job="lost",instance="a"}', values: '0x120' }
      - { series: 'quorate_is_leader{job="lost",instance="b"}', values: '1x100 0x20' }
      - { series: 'up{job="well",instance="silent"}', values: '1x100 0x20' }
      - { series: 'up{job="another program",instance="silent"}', values: '0x120' }
      - { series: 'quorate_boot_count{job="well",instance="restarts"}', values: '1x100 2x5 3x5 4x10' }
      - { series: 'quorate_elections_total{job="restless",instance="a"}', values: '0+0.2x120' }
      - { series: 'quorate_peer_links_up{job="well",instance="cut off"}', values: '1x120' }
      - { series: 'quorate_peer_links{job="well",instance="cut off"}', values: '2x120' }
      - { series: 'quorate_applied_index{job="well",instance="behind"}', values: '0+70000x120' }
      - { series: 'quorate_disk_rejects_writes{job="well",instance="full"}', values: '0x110 1x10' }
      - { series: 'quorate_state_bytes{job="well",instance="nearly"}', values: '81x120' }
      - { series: 'quorate_state_max_bytes{job="well",instance="nearly"}', values: '100x120' }
      - { series: 'quorate_stage_seconds_sum{job="well",instance="slow",stage="disk"}', values: '0+60x120' }
      - { series: 'quorate_stage_seconds_count{job="well",instance="slow",stage="disk"}', values: '0+1000x120' }
      - { series: 'quorate_repaired_batches_total{job="well",instance="damaged"}', values: '0x60 1x60' }
      - { series: 'quorate_move_alarm{job="well",instance="damaged"}', values: '0x60 1x60' }
      - { series: 'quorate_checkpoint_lost_ranges{job="well",instance="damaged"}', values: '0x60 1x60' }
      - { series: 'quorate_top_wait_seconds_total{job="well",instance="a",client="light"}', values: '0+1x120' }
      - { series: 'quorate_top_wait_seconds_total{job="well",instance="a",client="batch"}', values: '0+150x120' }
      - { series: 'quorate_loop_connections{job="well",instance="crowded",loop="core"}', values: '950x120' }
      - { series: 'quorate_loop_connections_max{job="well",instance="crowded",loop="core"}', values: '1000x120' }
      - { series: 'quorate_certificate_expiry_seconds{job="well",instance="late",kind="certificate",file="b.pem"}', values: '88200x120' }
      - { series: 'quorate_archive_age_seconds{job="archiver",instance="old pod"}', values: '1x20' }
      - { series: 'quorate_archive_age_seconds{job="archiver",instance="new pod"}', values: '_x22 1x100' }
      - { series: 'quorate_archive_gap_time_seconds{job="archiver",instance="new pod"}', values: '0x120' }
      - { series: 'quorate_archive_age_seconds{job="stuck",instance="a"}', values: '0+15x120' }
      - { series: 'quorate_archive_gap_time_seconds{job="stuck",instance="a"}', values: '600x120' }
      - { series: 'quorate_archive_age_seconds{job="dead",instance="a"}', values: '1x40' }

    alert_rule_test:
      - { eval_time: 24m, alertname: QuorateNoLeader, exp_alerts: [] }
      - eval_time: 30m
        alertname: QuorateNoLeader
        exp_alerts:
          - exp_labels: { job: lost, severity: critical }
            exp_annotations:
              summary: "lost has no leader: nothing can be written"
              runbook: docs/alarms.md#quoratenoleader
      - eval_time: 30m
        alertname: QuorateMemberDown
        exp_alerts:
          - exp_labels: { job: well, instance: silent, severity: warning }
            exp_annotations:
              summary: "silent is down"
              runbook: docs/alarms.md#quoratememberdown
      - eval_time: 30m
        alertname: QuorateFrequentRestarts
        exp_alerts:
          - exp_labels: { job: well, instance: restarts, severity: warning }
            exp_annotations:
              summary: "restarts has been started 3 times in a quarter of an hour"
              runbook: docs/alarms.md#quoratefrequentrestarts
      - eval_time: 30m
        alertname: QuorateFrequentElections
        exp_alerts:
          - exp_labels: { job: restless, severity: warning }
            exp_annotations:
              summary: "restless keeps changing its leader"
              runbook: docs/alarms.md#quoratefrequentelections
      - eval_time: 30m
        alertname: QuoratePeerUnreachable
        exp_alerts:
          - exp_labels: { job: well, instance: cut off, severity: warning }
            exp_annotations:
              summary: "cut off does not reach all other members"
              runbook: docs/alarms.md#quoratepeerunreachable
      - eval_time: 30m
        alertname: QuorateApplyLag
        exp_alerts:
          - exp_labels: { job: well, instance: behind, severity: warning }
            exp_annotations:
              summary: "behind is 2.4e+06 batches behind"
              runbook: docs/alarms.md#quorateapplylag
      - eval_time: 30m
        alertname: QuorateWritesRejected
        exp_alerts:
          - exp_labels: { job: well, instance: full, severity: critical }
            exp_annotations:
              summary: "well rejects writes that add data: no majority has disk space for them"
              runbook: docs/alarms.md#quoratewritesrejected
      - eval_time: 30m
        alertname: QuorateStateNearlyFull
        exp_alerts:
          - exp_labels: { job: well, instance: nearly, severity: warning }
            exp_annotations:
              summary: "nearly is running out of space for data"
              runbook: docs/alarms.md#quoratestatenearlyfull
      - eval_time: 30m
        alertname: QuorateDiskSlow
        exp_alerts:
          - exp_labels: { job: well, instance: slow, stage: disk, severity: warning }
            exp_annotations:
              summary: "The disk of slow takes 60ms for a batch, on average"
              runbook: docs/alarms.md#quoratediskslow
      - eval_time: 30m
        alertname: QuorateDiskDamaged
        exp_alerts:
          - exp_labels: { job: well, instance: damaged, severity: warning }
            exp_annotations:
              summary: "The disk of damaged has lost or corrupted data"
              runbook: docs/alarms.md#quoratediskdamaged
      - eval_time: 30m
        alertname: QuorateKeysLost
        exp_alerts:
          - exp_labels: { job: well, instance: damaged, severity: critical }
            exp_annotations:
              summary: "damaged has lost keys of which no member has a copy"
              runbook: docs/alarms.md#quoratekeyslost
      - eval_time: 30m
        alertname: QuorateMoveAlarm
        exp_alerts:
          - exp_labels: { job: well, instance: damaged, severity: critical }
            exp_annotations:
              summary: "damaged reports a problem with the move from etcd"
              runbook: docs/alarms.md#quoratemovealarm
      - eval_time: 30m
        alertname: QuorateConnectionsNearlyFull
        exp_alerts:
          - exp_labels: { job: well, instance: crowded, loop: core, severity: warning }
            exp_annotations:
              summary: "crowded is near its connection limit"
              runbook: docs/alarms.md#quorateconnectionsnearlyfull
      - eval_time: 30m
        alertname: QuorateCertificateExpiring
        exp_alerts:
          - exp_labels: { job: well, instance: late, kind: certificate, file: b.pem, severity: warning }
            exp_annotations:
              summary: "b.pem of late expires in 1d 0h 0m 0s"
              runbook: docs/alarms.md#quoratecertificateexpiring
      - eval_time: 30m
        alertname: QuorateClientThrottled
        exp_alerts:
          - exp_labels: { job: well, instance: a, client: batch, severity: warning }
            exp_annotations:
              summary: "batch waits for its share of a"
              runbook: docs/alarms.md#quorateclientthrottled
      - eval_time: 30m
        alertname: QuorateArchiveStale
        exp_alerts:
          - exp_labels: { job: stuck, severity: critical }
            exp_annotations:
              summary: "the archive of stuck lacks the newest writes"
              runbook: docs/alarms.md#quoratearchivestale
          - exp_labels: { job: dead, severity: critical }
            exp_annotations:
              summary: "the archive of dead lacks the newest writes"
              runbook: docs/alarms.md#quoratearchivestale
      - eval_time: 30m
        alertname: QuorateArchiveGap
        exp_alerts:
          - exp_labels: { job: stuck, instance: a, severity: warning }
            exp_annotations:
              summary: "the archive of stuck has a gap"
              runbook: docs/alarms.md#quoratearchivegap
