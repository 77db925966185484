# Tests of alerts.yml, run by scripts/ci/test-compose: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 5s

tests:
  - name: durability
    interval: 1m
    input_series:
      - series: 'atoll_durability_state{region="us-east", kind="rows"}'
        values: 1+0x70
      - series: 'atoll_durability_state{region="us-east", kind="shards"}'
        values: 3+0x70
      - series: 'atoll_durability_state{region="us-east", kind="chunks"}'
        values: 5+0x70
      - series: 'atoll_health_conditions{region="us-east", node="us-east-1", subject="disks", severity="warning"}'
        values: 1+0x70
    alert_rule_test:
      - eval_time: 61m
        alertname: AtollDataLost
        exp_alerts:
          - exp_labels: {severity: page, region: us-east}
            exp_annotations:
              summary: Data in us-east is lost or on no reachable node
              runbook_url: docs/operations/alerts.md#atolldatalost
      - eval_time: 61m
        alertname: AtollDataAtRisk
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, kind: shards}
            exp_annotations:
              summary: One more failure can lose shards in us-east
              runbook_url: docs/operations/alerts.md#atolldataatrisk
      - eval_time: 61m
        alertname: AtollRedundancyReduced
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east}
            exp_annotations:
              summary: The redundancy of data in us-east is reduced or unknown
              runbook_url: docs/operations/alerts.md#atollredundancyreduced
      - eval_time: 61m
        alertname: AtollComponentWarning
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1, subject: disks}
            exp_annotations:
              summary: us-east-1 reports a problem with disks
              runbook_url: docs/operations/alerts.md#atollcomponentwarning

  - interval: 5s
    input_series:
      # Goes down at 10 s and recovers at 50 s.
      - series: up{job="atoll", instance="us-east-1:8101", region="us-east"}
        values: "1 1 0x7 1x10"
      - series: up{job="atoll", instance="eu-west-1:8101", region="eu-west"}
        values: "1x20"
    alert_rule_test:
      - {eval_time: 30s, alertname: AtollNodeDown, exp_alerts: []}
      - eval_time: 45s
        alertname: AtollNodeDown
        exp_alerts:
          - exp_labels: {severity: page, job: atoll, instance: "us-east-1:8101", region: us-east}
            exp_annotations:
              summary: us-east-1:8101 in us-east is down
              runbook_url: docs/operations/alerts.md#atollnodedown
      - {eval_time: 60s, alertname: AtollNodeDown, exp_alerts: []}

  - interval: 10s
    input_series:
      - series: atoll_clock_error_seconds{region="us-east", node="us-east-1"}
        values: "-0.3x30"
      - series: atoll_clock_error_seconds{region="eu-west", node="eu-west-1"}
        values: "0.1x30"
      # Lag behind an unreachable peer triggers only AtollLinkDown.
      - series: atoll_link_lag_seconds{region="us-east", node="us-east-1", peer="ap-south"}
        values: "0+10x30"
      - series: atoll_link_up{region="us-east", node="us-east-1", peer="ap-south"}
        values: "0x30"
      # 2% of requests fail.
      - series: atoll_requests_total{region="us-east", node="us-east-1", route="/v1/data", method="GET", status="200"}
        values: "0+98x60"
      - series: atoll_requests_total{region="us-east", node="us-east-1", route="/v1/data", method="GET", status="503"}
        values: "0+2x60"
      # Test time starts at the Unix epoch. Node certificates expire in 2, 10 and 365 days.
      - series: atoll_certificate_expiry_timestamp_seconds{region="us-east", node="us-east-1"}
        values: "172800x30"
      - series: atoll_certificate_expiry_timestamp_seconds{region="eu-west", node="eu-west-1"}
        values: "864000x30"
      - series: atoll_certificate_expiry_timestamp_seconds{region="ap-south", node="ap-south-1"}
        values: "31536000x30"
      # HTTPS certificates expire in 12 hours and 5 days. The third node serves plain HTTP.
      - series: atoll_https_certificate_expiry_timestamp_seconds{region="us-east", node="us-east-1"}
        values: "43200x30"
      - series: atoll_https_certificate_expiry_timestamp_seconds{region="eu-west", node="eu-west-1"}
        values: "432000x30"
      - series: atoll_https_certificate_expiry_timestamp_seconds{region="ap-south", node="ap-south-1"}
        values: "NaN"
      # An expiring CA that two nodes trust triggers one alert. The second CA is long-lived.
      - series: atoll_ca_expiry_timestamp_seconds{region="us-east", node="us-east-1", authority="3f2a"}
        values: "864000x30"
      - series: atoll_ca_expiry_timestamp_seconds{region="eu-west", node="eu-west-1", authority="3f2a"}
        values: "864000x30"
      - series: atoll_ca_expiry_timestamp_seconds{region="eu-west", node="eu-west-1", authority="99b0"}
        values: "315360000x30"
      - series: atoll_link_digest_mismatches{region="us-east", node="us-east-1", peer="eu-west"}
        values: "0x10 3x20"
      - series: atoll_partitions_corrupt{region="us-east", node="us-east-1"}
        values: "0x10 2x20"
      - series: atoll_chunks_missing_seconds{region="us-east", node="us-east-1"}
        values: "1800x30"
      - series: atoll_chunks_missing_seconds{region="eu-west", node="eu-west-1"}
        values: "2x30"
      # Two nodes have been isolated for 20 hours and 1 hour. The third has no access keys.
      - series: atoll_iam_validity_remaining_seconds{region="us-east", node="us-east-1"}
        values: "14400x30"
      - series: atoll_iam_validity_remaining_seconds{region="eu-west", node="eu-west-1"}
        values: "82800x30"
      - series: atoll_iam_validity_remaining_seconds{region="ap-south", node="ap-south-1"}
        values: "NaN"
      - series: atoll_protocol_violations_total{region="us-east", node="us-east-1", kind="far_future"}
        values: "0x30"
      - series: atoll_protocol_violations_total{region="us-east", node="us-east-1", kind="impersonation"}
        values: "0x10 1x20"
      # Two nodes that report the same usage trigger one alert.
      - series: atoll_quota_used_ratio{region="us-east", node="us-east-1"}
        values: "0.95x30"
      - series: atoll_quota_used_ratio{region="us-east", node="us-east-2"}
        values: "0.95x30"
      - series: atoll_quota_used_ratio{region="eu-west", node="eu-west-1"}
        values: "0.9x30"
      # Rejections during shutdown must not trigger an alert.
      - series: atoll_admission_rejections_total{region="us-east", node="us-east-1", reason="stopping"}
        values: "0+100x30"
      - series: atoll_admission_rejections_total{region="us-east", node="us-east-1", reason="requests"}
        values: "0+50x30"
    alert_rule_test:
      - eval_time: 2m
        alertname: AtollQuotaNearlyUsed
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east}
            exp_annotations:
              summary: A namespace or tenant has used 95% of its quota in us-east
              runbook_url: docs/operations/alerts.md#atollquotanearlyused
      - {eval_time: 1m, alertname: AtollDataDiverged, exp_alerts: []}
      - eval_time: 4m
        alertname: AtollDataDiverged
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1, peer: eu-west}
            exp_annotations:
              summary: 3 partitions differ between us-east and eu-west although both applied the same changes
              runbook_url: docs/operations/alerts.md#atolldatadiverged
      - eval_time: 4m
        alertname: AtollRowsCorrupt
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: us-east-1 has corrupt rows in 2 partitions that could not be repaired from any region
              runbook_url: docs/operations/alerts.md#atollrowscorrupt
      - eval_time: 2m
        alertname: AtollChunksMissing
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: us-east-1 has been missing object chunks for 30m 0s, and no reachable node has them
              runbook_url: docs/operations/alerts.md#atollchunksmissing
      - eval_time: 4m
        alertname: AtollRequestsRejected
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1, reason: requests}
            exp_annotations:
              summary: us-east-1 is rejecting 5 requests per second at its in-flight limit (requests)
              runbook_url: docs/operations/alerts.md#atollrequestsrejected
      - eval_time: 0s
        alertname: AtollCertificateExpires
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: The node certificate for us-east-1 expires in 2d 0h 0m 0s
              runbook_url: docs/operations/alerts.md#atollcertificateexpires
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: The node certificate for us-east-1 expires in 2d 0h 0m 0s; replication will then stop
              runbook_url: docs/operations/alerts.md#atollcertificateexpires
          - exp_labels: {severity: ticket, region: eu-west, node: eu-west-1}
            exp_annotations:
              summary: The node certificate for eu-west-1 expires in 10d 0h 0m 0s
              runbook_url: docs/operations/alerts.md#atollcertificateexpires
      - eval_time: 0s
        alertname: AtollHttpsCertificateExpires
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: The HTTPS certificate on us-east-1 expires in 12h 0m 0s
              runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: The HTTPS certificate on us-east-1 expires in 12h 0m 0s; clients will then reject it
              runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires
          - exp_labels: {severity: ticket, region: eu-west, node: eu-west-1}
            exp_annotations:
              summary: The HTTPS certificate on eu-west-1 expires in 5d 0h 0m 0s
              runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires
      - eval_time: 0s
        alertname: AtollCaExpires
        exp_alerts:
          - exp_labels: {severity: ticket, authority: 3f2a}
            exp_annotations:
              summary: CA 3f2a expires in 10d 0h 0m 0s, which invalidates all certificates that it issued
              runbook_url: docs/operations/alerts.md#atollcaexpires
      - {eval_time: 1m, alertname: AtollProtocolViolations, exp_alerts: []}
      - eval_time: 4m
        alertname: AtollProtocolViolations
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1, kind: impersonation}
            exp_annotations:
              summary: us-east-1 detected a protocol violation (impersonation); its log identifies the peer
              runbook_url: docs/operations/alerts.md#atollprotocolviolations
      - eval_time: 2m
        alertname: AtollAccessKeysStale
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: us-east-1 is isolated from other regions and will reject all access keys in 4h 0m 0s
              runbook_url: docs/operations/alerts.md#atollaccesskeysstale
      - eval_time: 2m
        alertname: AtollClockSkew
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: The clock on us-east-1 is off by -300ms; conflict resolution may pick the wrong winner
              runbook_url: docs/operations/alerts.md#atollclockskew
      - {eval_time: 4m, alertname: AtollLagging, exp_alerts: []}
      - eval_time: 4m
        alertname: AtollLinkDown
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1, peer: ap-south}
            exp_annotations:
              summary: Replication between us-east and ap-south has been down for two minutes
              runbook_url: docs/operations/alerts.md#atolllinkdown
      - eval_time: 4m
        alertname: AtollServerErrors
        exp_alerts:
          - exp_labels: {severity: page, region: us-east}
            exp_annotations:
              summary: 2% of requests to us-east are failing
              runbook_url: docs/operations/alerts.md#atollservererrors

  - interval: 10s
    input_series:
      # Fails from 10 s and recovers at 110 s.
      - series: atoll_workers_failing{region="us-east", node="us-east-1", worker="objects/gc"}
        values: "0 1x9 0x10"
      - series: atoll_worker_restarts_total{region="us-east", node="us-east-1", worker="raft/tick"}
        values: "0 1x80"
      # Does not trigger AtollWorkerRestarted.
      - series: atoll_worker_restarts_total{region="us-east", node="us-east-1", worker="raft/group"}
        values: "0 1x80"
    alert_rule_test:
      - {eval_time: 60s, alertname: AtollWorkerFailing, exp_alerts: []}
      - eval_time: 90s
        alertname: AtollWorkerFailing
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1, worker: objects/gc}
            exp_annotations:
              summary: Worker objects/gc on us-east-1 keeps failing; run atoll worker list --errors
              runbook_url: docs/operations/alerts.md#atollworkerfailing
      - {eval_time: 2m, alertname: AtollWorkerFailing, exp_alerts: []}
      - eval_time: 2m
        alertname: AtollWorkerRestarted
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1, worker: raft/tick}
            exp_annotations:
              summary: Worker raft/tick on us-east-1 crashed and was restarted
              runbook_url: docs/operations/alerts.md#atollworkerrestarted
      - {eval_time: 12m, alertname: AtollWorkerRestarted, exp_alerts: []}

  - name: purging is blocked
    interval: 1m
    input_series:
      - series: atoll_purge_blocked{region="us-east", node="us-east-1", peer="eu-west"}
        values: "1x90"
      - series: atoll_purge_blocked{region="us-east", node="us-east-1", peer="ap-south"}
        values: "0x90"
    alert_rule_test:
      - {eval_time: 30m, alertname: AtollPurgeBlocked, exp_alerts: []}
      - eval_time: 61m
        alertname: AtollPurgeBlocked
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, peer: eu-west}
            exp_annotations:
              summary: us-east cannot purge deleted data because of eu-west
              runbook_url: docs/operations/alerts.md#atollpurgeblocked

  - name: backup too old
    interval: 1m
    input_series:
      - series: atoll_backup_restorable_timestamp_seconds{backup="main", node="us-east-1"}
        values: "60x90"
      - series: atoll_backup_restorable_timestamp_seconds{backup="main", node="eu-west-1"}
        values: "0x90"
      - series: atoll_backup_restorable_timestamp_seconds{backup="current"}
        values: "0+60x90"
      - series: atoll_backup_restorable_timestamp_seconds{backup="new"}
        values: "0x90"
    alert_rule_test:
      - {eval_time: 15m, alertname: AtollBackupTooOld, exp_alerts: []}
      - eval_time: 25m
        alertname: AtollBackupTooOld
        exp_alerts:
          - exp_labels: {severity: page, backup: main}
            exp_annotations:
              summary: The newest restore point of backup main is more than 15 minutes old
              runbook_url: docs/operations/alerts.md#atollbackuptooold

  - name: backup missing
    interval: 1m
    input_series:
      - series: atoll_backup_restorable_timestamp_seconds{backup="main"}
        values: "0x90"
      - series: atoll_backup_restorable_timestamp_seconds{backup="current", node="us-east-1"}
        values: "0+60x90"
      - series: atoll_backup_restorable_timestamp_seconds{backup="current", node="eu-west-1"}
        values: "0x90"
    alert_rule_test:
      - {eval_time: 25m, alertname: AtollBackupMissing, exp_alerts: []}
      - eval_time: 35m
        alertname: AtollBackupMissing
        exp_alerts:
          - exp_labels: {severity: page, backup: main}
            exp_annotations:
              summary: No node reports a restore point for backup main
              runbook_url: docs/operations/alerts.md#atollbackupmissing

  - name: backup not configured
    interval: 1m
    input_series:
      - series: atoll_build_info{node="us-east-1"}
        values: "1x90"
      - series: atoll_backup_restorable_timestamp_seconds{backup="main"}
        values: "_x70 0x20"
    alert_rule_test:
      - {eval_time: 80m, alertname: AtollBackupNotConfigured, exp_alerts: []}
      - eval_time: 65m
        alertname: AtollBackupNotConfigured
        exp_alerts:
          - exp_labels: {severity: ticket}
            exp_annotations:
              summary: The cluster has no backup
              runbook_url: docs/operations/alerts.md#atollbackupnotconfigured

  - name: backup damaged
    interval: 1m
    input_series:
      - series: atoll_backup_repairs_total{backup="main"}
        values: "0x15 1x90"
    alert_rule_test:
      - {eval_time: 10m, alertname: AtollBackupDamaged, exp_alerts: []}
      - eval_time: 20m
        alertname: AtollBackupDamaged
        exp_alerts:
          - exp_labels: {severity: ticket, backup: main}
            exp_annotations:
              summary: Files of backup main were damaged
              runbook_url: docs/operations/alerts.md#atollbackupdamaged

  - name: data in one region
    interval: 1m
    input_series:
      - series: atoll_exposure_oldest_seconds{region="us-east", direction="outgoing"}
        values: "0+60x30"
    alert_rule_test:
      - {eval_time: 15m, alertname: AtollDataInOneRegion, exp_alerts: []}
      - eval_time: 20m
        alertname: AtollDataInOneRegion
        exp_alerts:
          - exp_labels: {severity: page, region: us-east}
            exp_annotations:
              summary: Data has existed only in us-east for 20m 0s
              runbook_url: docs/operations/alerts.md#atolldatainoneregion

  - name: isolated region
    interval: 1m
    input_series:
      - series: atoll_link_up{region="us-east", peer="eu-west"}
        values: "0+0x30"
      - series: atoll_link_up{region="us-east", peer="ap-south"}
        values: "1+0x30"
      - series: atoll_link_up{region="us-east", peer="eu-west", placement="west"}
        values: "0+0x30"
    alert_rule_test:
      - {eval_time: 14m, alertname: AtollRegionIsolated, exp_alerts: []}
      - eval_time: 20m
        alertname: AtollRegionIsolated
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, placement: west}
            exp_annotations:
              summary: us-east has no link to another region, and may have the only copy of its data
              runbook_url: docs/operations/alerts.md#atollregionisolated

  - name: backup missing chunks
    interval: 1m
    input_series:
      - series: atoll_backup_missing_chunks{backup="main"}
        values: "3x90"
    alert_rule_test:
      - {eval_time: 10m, alertname: AtollBackupMissingChunks, exp_alerts: []}
      - eval_time: 20m
        alertname: AtollBackupMissingChunks
        exp_alerts:
          - exp_labels: {severity: ticket, backup: main}
            exp_annotations:
              summary: Backup main is missing object data
              runbook_url: docs/operations/alerts.md#atollbackupmissingchunks

  - name: consumer stalled
    interval: 1m
    input_series:
      - series: atoll_consumer_retained_bytes{consumer="feed"}
        values: "2000000x90"
      - series: atoll_consumer_idle_seconds{consumer="feed"}
        values: "0+60x90"
      - series: atoll_consumer_retained_bytes{consumer="backup/idle"}
        values: "500x90"
      - series: atoll_consumer_idle_seconds{consumer="backup/idle"}
        values: "0+60x90"
    alert_rule_test:
      - {eval_time: 55m, alertname: AtollConsumerStalled, exp_alerts: []}
      - eval_time: 70m
        alertname: AtollConsumerStalled
        exp_alerts:
          - exp_labels: {severity: ticket, consumer: feed}
            exp_annotations:
              summary: Consumer feed is not keeping up with the log
              runbook_url: docs/operations/alerts.md#atollconsumerstalled

  - name: consumer near the retention limit
    interval: 1m
    input_series:
      - series: atoll_consumer_retained_bytes{node="us-east-1", consumer="feed"}
        values: "0+100000000x20"
      - series: atoll_consumer_retention_bytes{node="us-east-1"}
        values: "2147483648x20"
    alert_rule_test:
      - {eval_time: 10m, alertname: AtollConsumerStalled, exp_alerts: []}
      - eval_time: 20m
        alertname: AtollConsumerStalled
        exp_alerts:
          - exp_labels: {severity: ticket, consumer: feed}
            exp_annotations:
              summary: Consumer feed is not keeping up with the log
              runbook_url: docs/operations/alerts.md#atollconsumerstalled

  - name: consumer invalidated
    interval: 1m
    input_series:
      - series: atoll_consumer_invalidated{consumer="feed"}
        values: "1x90"
    alert_rule_test:
      - {eval_time: 3m, alertname: AtollConsumerInvalidated, exp_alerts: []}
      - eval_time: 10m
        alertname: AtollConsumerInvalidated
        exp_alerts:
          - exp_labels: {severity: ticket, consumer: feed}
            exp_annotations:
              summary: The log no longer has changes that consumer feed has not read
              runbook_url: docs/operations/alerts.md#atollconsumerinvalidated

  - name: sink lagging
    interval: 1m
    input_series:
      - series: atoll_sink_lag_seconds{sink="events"}
        values: "0+60x90"
    alert_rule_test:
      - {eval_time: 8m, alertname: AtollSinkLagging, exp_alerts: []}
      - eval_time: 15m
        alertname: AtollSinkLagging
        exp_alerts:
          - exp_labels: {severity: ticket, sink: events}
            exp_annotations:
              summary: Events for sink events are delayed by more than 5 minutes
              runbook_url: docs/operations/alerts.md#atollsinklagging

  - name: sink dead letters
    interval: 1m
    input_series:
      - series: atoll_sink_dead_letters{sink="events", region="us-east"}
        values: "2x90"
      - series: atoll_sink_dead_letters{sink="events", region="eu-west"}
        values: "2x90"
    alert_rule_test:
      - {eval_time: 3m, alertname: AtollSinkDeadLetters, exp_alerts: []}
      - eval_time: 10m
        alertname: AtollSinkDeadLetters
        exp_alerts:
          - exp_labels: {severity: ticket, sink: events}
            exp_annotations:
              summary: Sink events has dead letters
              runbook_url: docs/operations/alerts.md#atollsinkdeadletters

  - name: DNS probes fail in a region that is not drained
    interval: 1m
    input_series:
      - {series: 'atoll_dns_healthy_addresses{instance="ns1", region="us-east"}', values: "0x9"}
      - {series: 'atoll_dns_drained{instance="ns1", region="us-east"}', values: "1x4 0x4"}
    alert_rule_test:
      - {eval_time: 4m, alertname: AtollDnsProbesFailing, exp_alerts: []}
      - eval_time: 8m
        alertname: AtollDnsProbesFailing
        exp_alerts:
          - exp_labels: {severity: page, instance: ns1, region: us-east}
            exp_annotations:
              summary: us-east fails the probes of name server ns1
              runbook_url: docs/operations/alerts.md#atolldnsprobesfailing

  - name: a secondary takes over and hands back, and a placement stops
    interval: 1m
    input_series:
      - {series: 'atoll_secondary_takeover{region="ap", node="ap-1"}', values: "1x4 0x4"}
      - {series: 'atoll_placement_up{node="ap-1", placement="asia"}', values: "1x4 0x4"}
      - {series: 'atoll_encryption_root_key_failing{node="ap-1"}', values: "1x12"}
    alert_rule_test:
      - {eval_time: 8m, alertname: AtollRootKeyFailing, exp_alerts: []}
      - eval_time: 11m
        alertname: AtollRootKeyFailing
        exp_alerts:
          - exp_labels: {severity: ticket, node: ap-1}
            exp_annotations:
              summary: ap-1 cannot use its root key and might not restart
              runbook_url: docs/operations/alerts.md#atollrootkeyfailing
      - eval_time: 3m
        alertname: AtollSecondaryTakeover
        exp_alerts:
          - exp_labels: {severity: page, region: ap}
            exp_annotations:
              summary: The secondary ap has taken over writes from its primaries
              runbook_url: docs/operations/alerts.md#atollsecondarytakeover
      - {eval_time: 8m, alertname: AtollSecondaryTakeover, exp_alerts: []}
      - {eval_time: 3m, alertname: AtollPlacementDown, exp_alerts: []}
      - eval_time: 8m
        alertname: AtollPlacementDown
        exp_alerts:
          - exp_labels: {severity: page, node: ap-1, placement: asia}
            exp_annotations:
              summary: Placement asia is not running on ap-1
              runbook_url: docs/operations/alerts.md#atollplacementdown

  - name: object storage
    interval: 1m
    input_series:
      - series: atoll_stripes_degraded{region="us-east", node="us-east-1"}
        values: "7x40"
      - series: atoll_stripes_degraded{region="eu-west", node="eu-west-1"}
        values: "0x40"
      - series: atoll_packs_lost{region="us-east", node="us-east-1"}
        values: "2x40"
      - series: atoll_packs_lost{region="eu-west", node="eu-west-1"}
        values: "0x40"
      - series: atoll_object_disk_failed{region="us-east", node="us-east-1", disk="/mnt/a"}
        values: "1x40"
      - series: atoll_object_disk_failed{region="eu-west", node="eu-west-1", disk="/mnt/a"}
        values: "0x40"
      - series: atoll_object_disk_available_bytes{region="us-east", node="us-east-1", disk="/mnt/a"}
        values: "5x40"
      - series: atoll_object_disk_size_bytes{region="us-east", node="us-east-1", disk="/mnt/a"}
        values: "100x40"
      - series: atoll_storage_quarantined_bytes{region="us-east", node="us-east-1", kind="shards"}
        values: "2000000000x40"
      - series: atoll_storage_quarantined_bytes{region="eu-west", node="eu-west-1", kind="chunks"}
        values: "1000000x40"
      - series: atoll_cold_store_failing{region="us-east", node="us-east-1"}
        values: "1x40"
      - series: atoll_cold_store_failing{region="eu-west", node="eu-west-1"}
        values: "0x40"
    alert_rule_test:
      - eval_time: 31m
        alertname: AtollStripesDegraded
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east}
            exp_annotations:
              summary: 7 stripes in us-east have a missing, corrupt or unreachable shard
              runbook_url: docs/operations/alerts.md#atollstripesdegraded
      - eval_time: 31m
        alertname: AtollPacksLost
        exp_alerts:
          - exp_labels: {severity: page, region: us-east}
            exp_annotations:
              summary: 2 packs in us-east are unreadable and have not been recovered from another region
              runbook_url: docs/operations/alerts.md#atollpackslost
      - eval_time: 31m
        alertname: AtollObjectDiskFailed
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1, disk: /mnt/a}
            exp_annotations:
              summary: The disk /mnt/a of us-east-1 has failed or rejects writes
              runbook_url: docs/operations/alerts.md#atollobjectdiskfailed
      - eval_time: 31m
        alertname: AtollColdStoreFailing
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east}
            exp_annotations:
              summary: Requests from us-east to its cold store are failing
              runbook_url: docs/operations/alerts.md#atollcoldstorefailing
      - eval_time: 31m
        alertname: AtollDataQuarantined
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east}
            exp_annotations:
              summary: us-east has unknown object data that will be deleted after a week
              runbook_url: docs/operations/alerts.md#atolldataquarantined
      - eval_time: 31m
        alertname: AtollObjectDisksFilling
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: The object disks of us-east-1 have 5% free space
              runbook_url: docs/operations/alerts.md#atollobjectdisksfilling

  - name: only a renewal that keeps failing raises an alert
    interval: 1m
    input_series:
      - series: 'atoll_certificate_renewal_failing{region="us-east", node="us-east-1"}'
        values: 1x20
      - series: 'atoll_certificate_renewal_failing{region="eu-west", node="eu-west-1"}'
        values: 0x15 1x5
    alert_rule_test:
      - eval_time: 20m
        alertname: AtollCertificateRenewalFails
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: us-east-1 cannot renew its certificates; run atoll worker list --errors
              runbook_url: docs/operations/alerts.md#atollcertificaterenewalfails
