# Alerting rules. Severity `page` means that requests are failing or data is at risk. Severity
# `ticket` needs attention within days.
#
# Thresholds assume the defaults in regions.toml. Update them if you change [health], [storage],
# [replication] or [auth]. docs/operations/alerts.md has a runbook for each alert. Each
# `runbook_url` is a repository path, so prefix it with the URL where you host the documentation.
groups:
  - name: atoll
    rules:
      - alert: AtollNodeDown
        expr: up{job="atoll"} == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} in {{ $labels.region }} is down"
          runbook_url: docs/operations/alerts.md#atollnodedown

      - alert: AtollRegionUnhealthy
        expr: max by (region, node, placement) (atoll_region_state{state="unhealthy"}) == 1
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} reports that {{ $labels.region }} is unhealthy; see /health/region for the cause"
          runbook_url: docs/operations/alerts.md#atollregionunhealthy

      - alert: AtollRegionNotHealthy
        expr: max by (region, node, placement) (atoll_region_state{state!="healthy"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} has not been healthy for five minutes"
          runbook_url: docs/operations/alerts.md#atollregionnothealthy

      - alert: AtollRegionFlapping
        expr: increase(atoll_region_state_changes_total[10m]) > 10
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} changed health state {{ $value | humanize }} times in ten minutes"
          runbook_url: docs/operations/alerts.md#atollregionflapping

      - alert: AtollSecondaryTakeover
        expr: max by (region, placement) (atoll_secondary_takeover) == 1
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "The secondary {{ $labels.region }} has taken over writes from its primaries"
          runbook_url: docs/operations/alerts.md#atollsecondarytakeover

      - alert: AtollPlacementDown
        expr: atoll_placement_up == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Placement {{ $labels.placement }} is not running on {{ $labels.node }}"
          runbook_url: docs/operations/alerts.md#atollplacementdown

      - alert: AtollRootKeyFailing
        expr: atoll_encryption_root_key_failing == 1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} cannot use its root key and might not restart"
          runbook_url: docs/operations/alerts.md#atollrootkeyfailing

      - alert: AtollLinkDown
        expr: atoll_link_up == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "Replication between {{ $labels.region }} and {{ $labels.peer }} has been down for two minutes"
          runbook_url: docs/operations/alerts.md#atolllinkdown

      - alert: AtollAccessKeysStale
        # Applies only if [auth] max_iam_age_ms is set. Adjust it to a quarter of that limit.
        expr: atoll_iam_validity_remaining_seconds < 6 * 3600
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is isolated from other regions and will reject all access keys in {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atollaccesskeysstale

      - alert: AtollProtocolViolations
        # A correct node never violates the protocol, so alert on the first violation.
        expr: increase(atoll_protocol_violations_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} detected a protocol violation ({{ $labels.kind }}); its log identifies the peer"
          runbook_url: docs/operations/alerts.md#atollprotocolviolations

      - alert: AtollLagging
        # Excludes unreachable peers, which AtollLinkDown covers.
        expr: (atoll_link_lag_seconds > 10) and (atoll_link_up == 1)
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} is {{ $value | humanizeDuration }} behind {{ $labels.peer }}"
          runbook_url: docs/operations/alerts.md#atolllagging

      - alert: AtollDataInOneRegion
        # Set the threshold to your recovery point objective.
        expr: max by (region) (atoll_exposure_oldest_seconds{direction="outgoing"}) > 900
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Data has existed only in {{ $labels.region }} for {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atolldatainoneregion

      - alert: AtollRegionIsolated
        # The exposure counts the copies in unreachable regions, which may have been destroyed.
        expr: max by (region, placement) (atoll_link_up) == 0
        for: 15m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.region }} has no link to another region, and may have the only copy of its data"
          runbook_url: docs/operations/alerts.md#atollregionisolated

      - alert: AtollLogNearlyFull
        # Half of [replication] log_retention_bytes.
        expr: atoll_log_bytes > 4294967296
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is retaining {{ $value | humanize1024 }}B of log for a lagging region; the log is truncated above 8 GiB"
          runbook_url: docs/operations/alerts.md#atolllognearlyfull

      - alert: AtollHeldCommits
        expr: min_over_time(atoll_held_commits[2m]) > 0
        for: 3m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has commits that are blocked on missing causal dependencies"
          runbook_url: docs/operations/alerts.md#atollheldcommits

      - alert: AtollDiskNearlyFull
        # Four times [storage] disk_reserve_bytes, below which writes are rejected.
        expr: atoll_disk_free_bytes < 1073741824
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} has {{ $value | humanize1024 }}B of free disk space; writes are rejected below 256 MiB"
          runbook_url: docs/operations/alerts.md#atolldisknearlyfull

      - alert: AtollWritesFail
        expr: increase(atoll_commit_group_failures_total[5m]) > 0
        labels: {severity: page}
        annotations:
          summary: "Disk writes are failing on {{ $labels.node }}"
          runbook_url: docs/operations/alerts.md#atollwritesfail

      - alert: AtollDiskSlow
        expr: atoll_commit_wait_seconds > 0.25
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Group commits on {{ $labels.node }} are taking {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atolldiskslow

      - alert: AtollWriteStalls
        expr: atoll_storage_write_stopped == 1
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "RocksDB on {{ $labels.node }} has stalled writes because compaction cannot keep up"
          runbook_url: docs/operations/alerts.md#atollwritestalls

      - alert: AtollClockSkew
        # Half of [clock] max_clock_drift_ms.
        expr: atoll_clock_error_seconds > 0.25 or atoll_clock_error_seconds < -0.25
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The clock on {{ $labels.node }} is off by {{ $value | humanizeDuration }}; conflict resolution may pick the wrong winner"
          runbook_url: docs/operations/alerts.md#atollclockskew

      - alert: AtollPartitionsRestart
        expr: increase(atoll_partition_restarts_total[10m]) > 0 or increase(atoll_group_restarts_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "A partition on {{ $labels.node }} failed and was restarted; file a bug report with the node's log"
          runbook_url: docs/operations/alerts.md#atollpartitionsrestart

      - alert: AtollWorkerFailing
        # A critical worker also triggers AtollRegionUnhealthy, which pages.
        expr: atoll_workers_failing > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Worker {{ $labels.worker }} on {{ $labels.node }} keeps failing; run atoll worker list --errors"
          runbook_url: docs/operations/alerts.md#atollworkerfailing

      - alert: AtollWorkerRestarted
        # AtollPartitionsRestart covers partitions and Raft groups.
        expr: increase(atoll_worker_restarts_total{worker!~"partitions/partition|raft/group"}[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Worker {{ $labels.worker }} on {{ $labels.node }} crashed and was restarted"
          runbook_url: docs/operations/alerts.md#atollworkerrestarted

      - alert: AtollPartitionsLeaderless
        expr: atoll_partitions_leaderless > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} partitions in {{ $labels.region }} have no leader, according to {{ $labels.node }}"
          runbook_url: docs/operations/alerts.md#atollpartitionsleaderless

      - alert: AtollServerErrors
        expr: |
          sum by (region) (rate(atoll_requests_total{status=~"5..", status!="507", route!="relay"}[5m]))
            / sum by (region) (rate(atoll_requests_total{route!="relay"}[5m])) > 0.01
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests to {{ $labels.region }} are failing"
          runbook_url: docs/operations/alerts.md#atollservererrors

      - alert: AtollQuotaNearlyUsed
        expr: max by (region) (atoll_quota_used_ratio) > 0.9
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "A namespace or tenant has used {{ $value | humanizePercentage }} of its quota in {{ $labels.region }}"
          runbook_url: docs/operations/alerts.md#atollquotanearlyused

      - alert: AtollPurgeBlocked
        expr: max by (region, peer, placement) (atoll_purge_blocked) > 0
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} cannot purge deleted data because of {{ $labels.peer }}"
          runbook_url: docs/operations/alerts.md#atollpurgeblocked

      - alert: AtollDataDiverged
        expr: atoll_link_digest_mismatches > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} partitions differ between {{ $labels.region }} and {{ $labels.peer }} although both applied the same changes"
          runbook_url: docs/operations/alerts.md#atolldatadiverged

      - alert: AtollRowsCorrupt
        expr: atoll_partitions_corrupt > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} has corrupt rows in {{ $value }} partitions that could not be repaired from any region"
          runbook_url: docs/operations/alerts.md#atollrowscorrupt

      - alert: AtollRowsRepaired
        expr: increase(atoll_repaired_leaves_total[1d]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Corrupt rows on {{ $labels.node }} were repaired; check its disk and memory"
          runbook_url: docs/operations/alerts.md#atollrowsrepaired

      - alert: AtollChunksMissing
        # New chunks normally take a few seconds to reach other regions.
        expr: atoll_chunks_missing_seconds > 900
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has been missing object chunks for {{ $value | humanizeDuration }}, and no reachable node has them"
          runbook_url: docs/operations/alerts.md#atollchunksmissing

      - alert: AtollStripesDegraded
        expr: sum by (region) (atoll_stripes_degraded) > 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value }} stripes in {{ $labels.region }} have a missing, corrupt or unreachable shard"
          runbook_url: docs/operations/alerts.md#atollstripesdegraded

      - alert: AtollPacksLost
        expr: sum by (region) (atoll_packs_lost) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} packs in {{ $labels.region }} are unreadable and have not been recovered from another region"
          runbook_url: docs/operations/alerts.md#atollpackslost

      - alert: AtollDataLost
        expr: max by (region) (atoll_durability_state) >= 4
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Data in {{ $labels.region }} is lost or on no reachable node"
          runbook_url: docs/operations/alerts.md#atolldatalost

      - alert: AtollDataAtRisk
        expr: max by (region, kind) (atoll_durability_state == 3)
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "One more failure can lose {{ $labels.kind }} in {{ $labels.region }}"
          runbook_url: docs/operations/alerts.md#atolldataatrisk

      - alert: AtollRedundancyReduced
        expr: max by (region) (atoll_durability_state > 0 < 3)
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The redundancy of data in {{ $labels.region }} is reduced or unknown"
          runbook_url: docs/operations/alerts.md#atollredundancyreduced

      - alert: AtollComponentWarning
        expr: max by (region, node, subject) (atoll_health_conditions{severity="warning"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} reports a problem with {{ $labels.subject }}"
          runbook_url: docs/operations/alerts.md#atollcomponentwarning

      - alert: AtollObjectDiskFailed
        expr: atoll_object_disk_failed > 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "The disk {{ $labels.disk }} of {{ $labels.node }} has failed or rejects writes"
          runbook_url: docs/operations/alerts.md#atollobjectdiskfailed

      - alert: AtollObjectDisksFilling
        expr: sum by (region, node) (atoll_object_disk_available_bytes) / sum by (region, node) (atoll_object_disk_size_bytes) < 0.1
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The object disks of {{ $labels.node }} have {{ $value | humanizePercentage }} free space"
          runbook_url: docs/operations/alerts.md#atollobjectdisksfilling

      - alert: AtollColdStoreFailing
        expr: max by (region) (atoll_cold_store_failing) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "Requests from {{ $labels.region }} to its cold store are failing"
          runbook_url: docs/operations/alerts.md#atollcoldstorefailing

      - alert: AtollDataQuarantined
        # Crashes and interrupted uploads leave small amounts.
        expr: sum by (region) (atoll_storage_quarantined_bytes) > 2^30
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} has unknown object data that will be deleted after a week"
          runbook_url: docs/operations/alerts.md#atolldataquarantined

      - alert: AtollRequestsRejected
        # Excludes `stopping` and `expelled`, which result from operator actions.
        expr: sum by (region, node, reason) (rate(atoll_admission_rejections_total{reason=~"requests|bytes"}[1m])) > 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is rejecting {{ $value | humanize }} requests per second at its in-flight limit ({{ $labels.reason }})"
          runbook_url: docs/operations/alerts.md#atollrequestsrejected

      - alert: AtollCertificateExpires
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The node certificate for {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atollcertificateexpires

      - alert: AtollCertificateExpires
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: {severity: page}
        annotations:
          summary: "The node certificate for {{ $labels.node }} expires in {{ $value | humanizeDuration }}; replication will then stop"
          runbook_url: docs/operations/alerts.md#atollcertificateexpires

      - alert: AtollCertificateRenewalFails
        expr: atoll_certificate_renewal_failing > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} cannot renew its certificates; run atoll worker list --errors"
          runbook_url: docs/operations/alerts.md#atollcertificaterenewalfails

      # Automatic renewal normally runs earlier, when a third of the lifetime remains.
      - alert: AtollHttpsCertificateExpires
        expr: atoll_https_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The HTTPS certificate on {{ $labels.node }} expires in {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires

      - alert: AtollHttpsCertificateExpires
        expr: atoll_https_certificate_expiry_timestamp_seconds - time() < 86400
        labels: {severity: page}
        annotations:
          summary: "The HTTPS certificate on {{ $labels.node }} expires in {{ $value | humanizeDuration }}; clients will then reject it"
          runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires

      - alert: AtollHttpsCertificateOutdated
        expr: atoll_https_certificate_outdated > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} cannot load its new HTTPS certificate and is still serving the old certificate"
          runbook_url: docs/operations/alerts.md#atollhttpscertificateoutdated

      - alert: AtollCaExpires
        expr: min by (authority) (atoll_ca_expiry_timestamp_seconds) - time() < 90 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "CA {{ $labels.authority }} expires in {{ $value | humanizeDuration }}, which invalidates all certificates that it issued"
          runbook_url: docs/operations/alerts.md#atollcaexpires

      - alert: AtollAuditFails
        expr: increase(atoll_audit_failures_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "The audit log on {{ $labels.node }} has lost entries, or is unwritable and blocking admin changes"
          runbook_url: docs/operations/alerts.md#atollauditfails

      - alert: AtollAuditLinesDropped
        expr: increase(atoll_audit_dropped_lines_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} dropped audit log entries"
          runbook_url: docs/operations/alerts.md#atollauditlinesdropped

      - alert: AtollErasurePending
        expr: max(atoll_erasure_pending_seconds) > 86400
        labels: {severity: ticket}
        annotations:
          summary: "An erasure has been pending for more than a day"
          runbook_url: docs/operations/alerts.md#atollerasurepending

      - alert: AtollBackupTooOld
        expr: time() - (max by (backup) (atoll_backup_restorable_timestamp_seconds) > 0) > 900
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "The newest restore point of backup {{ $labels.backup }} is more than 15 minutes old"
          runbook_url: docs/operations/alerts.md#atollbackuptooold

      - alert: AtollBackupMissing
        expr: max by (backup) (atoll_backup_restorable_timestamp_seconds) == 0
        for: 30m
        labels: {severity: page}
        annotations:
          summary: "No node reports a restore point for backup {{ $labels.backup }}"
          runbook_url: docs/operations/alerts.md#atollbackupmissing

      - alert: AtollBackupNotConfigured
        expr: count(atoll_build_info) unless count(atoll_backup_restorable_timestamp_seconds)
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The cluster has no backup"
          runbook_url: docs/operations/alerts.md#atollbackupnotconfigured

      - alert: AtollBackupDamaged
        expr: |
          max by (backup) (atoll_backup_damaged_batches) > 0
          or max by (backup) (increase(atoll_backup_repairs_total[1h])) > 0
        labels: {severity: ticket}
        annotations:
          summary: "Files of backup {{ $labels.backup }} were damaged"
          runbook_url: docs/operations/alerts.md#atollbackupdamaged

      - alert: AtollBackupMissingChunks
        expr: max by (backup) (atoll_backup_missing_chunks) > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "Backup {{ $labels.backup }} is missing object data"
          runbook_url: docs/operations/alerts.md#atollbackupmissingchunks

      - alert: AtollConsumerStalled
        expr: |
          max by (consumer) (
            (atoll_consumer_retained_bytes > 1048576 and atoll_consumer_idle_seconds > 3600)
            or atoll_consumer_retained_bytes > ignoring (consumer) group_left () atoll_consumer_retention_bytes / 2
          )
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Consumer {{ $labels.consumer }} is not keeping up with the log"
          runbook_url: docs/operations/alerts.md#atollconsumerstalled

      - alert: AtollConsumerInvalidated
        expr: max by (consumer) (atoll_consumer_invalidated) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The log no longer has changes that consumer {{ $labels.consumer }} has not read"
          runbook_url: docs/operations/alerts.md#atollconsumerinvalidated

      - alert: AtollSinkLagging
        expr: max by (sink, region) (atoll_sink_lag_seconds) > 300
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Events for sink {{ $labels.sink }} are delayed by more than 5 minutes"
          runbook_url: docs/operations/alerts.md#atollsinklagging

      - alert: AtollSinkDeadLetters
        expr: max by (sink) (atoll_sink_dead_letters) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Sink {{ $labels.sink }} has dead letters"
          runbook_url: docs/operations/alerts.md#atollsinkdeadletters

      - alert: AtollVersionsDiffer
        expr: count(count by (version) (atoll_build_info)) > 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "Nodes have been running {{ $value }} different versions for an hour"
          runbook_url: docs/operations/alerts.md#atollversionsdiffer

  - name: balancers
    rules:
      - alert: AtollLoadBalancerDown
        expr: up{job="balancers"} == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "Load balancer {{ $labels.instance }} is down"
          runbook_url: docs/operations/alerts.md#atollloadbalancerdown

      - alert: AtollRegionOutOfRotation
        expr: haproxy_server_status{proxy="regions",state="UP"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The global load balancer is routing {{ $labels.server }} clients to other regions"
          runbook_url: docs/operations/alerts.md#atollregionoutofrotation

      - alert: AtollNameServerDown
        expr: up{job="dns"} == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "Name server {{ $labels.instance }} is down"
          runbook_url: docs/operations/alerts.md#atollnameserverdown

      - alert: AtollDnsProbesFailing
        expr: atoll_dns_healthy_addresses == 0 and atoll_dns_drained == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.region }} fails the probes of name server {{ $labels.instance }}"
          runbook_url: docs/operations/alerts.md#atolldnsprobesfailing
