# When somebody should look. Severity `page`: clients get errors or data are at risk now; `ticket`: within days.
# Thresholds are for the defaults of regions.toml; who changes [health], [storage], [replication] or [auth] there changes them here.
# docs/operations/alerts.md says for each why it has this threshold and what to do. `runbook_url` is a path in this project: put
# the address in front at which your people read it.
groups:
  - name: atoll
    rules:
      - alert: AtollNodeDown
        expr: up{job="atoll"} == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} of {{ $labels.region }} does not answer"
          runbook_url: docs/operations/alerts.md#atollnodedown

      - alert: AtollRegionUnhealthy
        expr: max by (region, node) (atoll_region_state{state="unhealthy"}) == 1
        for: 10s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} says that {{ $labels.region }} is unhealthy; /health/region says why"
          runbook_url: docs/operations/alerts.md#atollregionunhealthy

      - alert: AtollRegionNotHealthy
        expr: max by (region, node) (atoll_region_state{state!="healthy"}) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} is not healthy for five minutes"
          runbook_url: docs/operations/alerts.md#atollregionnothealthy

      - alert: AtollRegionFlapping
        expr: increase(atoll_region_state_changes_total[10m]) > 10
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} has changed its state {{ $value | humanize }} times in ten minutes"
          runbook_url: docs/operations/alerts.md#atollregionflapping

      - alert: AtollLinkDown
        expr: atoll_link_up == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "no changes flow between {{ $labels.region }} and {{ $labels.peer }} for two minutes"
          runbook_url: docs/operations/alerts.md#atolllinkdown

      - alert: AtollAccessKeysStale
        # A quarter of [auth] max_iam_age_ms.
        expr: atoll_iam_validity_remaining_seconds < 6 * 3600
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} gets nothing from other regions, and refuses all keys of clients in {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atollaccesskeysstale

      - alert: AtollProtocolViolations
        # An honest node never tries, so one attempt is enough.
        expr: increase(atoll_protocol_violations_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} has refused what no node may do ({{ $labels.kind }}); its log names who has tried"
          runbook_url: docs/operations/alerts.md#atollprotocolviolations

      - alert: AtollLagging
        # A peer that is away has a lag that grows; AtollLinkDown is for that.
        expr: (atoll_link_lag_seconds > 10) and (atoll_link_up == 1)
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.region }} is {{ $value | humanizeDuration }} behind {{ $labels.peer }}"
          runbook_url: docs/operations/alerts.md#atolllagging

      - alert: AtollLogNearlyFull
        # Half of [replication] log_retention_bytes.
        expr: atoll_log_bytes > 4294967296
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} keeps {{ $value | humanize1024 }}B of log for a region that is away; over 8 GiB it must be cut"
          runbook_url: docs/operations/alerts.md#atolllognearlyfull

      - alert: AtollHeldCommits
        expr: min_over_time(atoll_held_commits[2m]) > 0
        for: 3m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has changes that wait for others which nobody sends"
          runbook_url: docs/operations/alerts.md#atollheldcommits

      - alert: AtollDiskNearlyFull
        # Four times [storage] disk_reserve_bytes, under which writes are refused.
        expr: atoll_disk_free_bytes < 1073741824
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} has {{ $value | humanize1024 }}B free; under 256 MiB it refuses writes"
          runbook_url: docs/operations/alerts.md#atolldisknearlyfull

      - alert: AtollWritesFail
        expr: increase(atoll_commit_group_failures_total[5m]) > 0
        labels: {severity: page}
        annotations:
          summary: "the disk of {{ $labels.node }} refuses or fails writes"
          runbook_url: docs/operations/alerts.md#atollwritesfail

      - alert: AtollDiskSlow
        expr: atoll_commit_wait_seconds > 0.25
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "group commits of {{ $labels.node }} take {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atolldiskslow

      - alert: AtollWriteStalls
        expr: atoll_storage_write_stopped == 1
        for: 30s
        labels: {severity: ticket}
        annotations:
          summary: "RocksDB of {{ $labels.node }} holds writes back: the disk does not keep up with compaction"
          runbook_url: docs/operations/alerts.md#atollwritestalls

      - alert: AtollClockSkew
        # Of max_clock_drift_ms = 500.
        expr: atoll_clock_error_seconds > 0.25 or atoll_clock_error_seconds < -0.25
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "the clock of {{ $labels.node }} is {{ $value | humanizeDuration }} off: its writes win or lose ties that they should not"
          runbook_url: docs/operations/alerts.md#atollclockskew

      - alert: AtollPartitionsRestart
        expr: increase(atoll_partition_restarts_total[10m]) > 0 or increase(atoll_group_restarts_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "a partition of {{ $labels.node }} has failed and was started again; report its log"
          runbook_url: docs/operations/alerts.md#atollpartitionsrestart

      - alert: AtollPartitionsLeaderless
        expr: atoll_partitions_leaderless > 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.region }} have no leader, as {{ $labels.node }} sees it"
          runbook_url: docs/operations/alerts.md#atollpartitionsleaderless

      - alert: AtollServerErrors
        expr: |
          sum by (region) (rate(atoll_requests_total{status=~"5..", status!="507"}[5m]))
            / sum by (region) (rate(atoll_requests_total[5m])) > 0.01
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.region }} fail"
          runbook_url: docs/operations/alerts.md#atollservererrors

      - alert: AtollQuotaNearlyUsed
        expr: max by (region) (atoll_quota_used_ratio) > 0.9
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "a namespace or tenant has used {{ $value | humanizePercentage }} of its quota in {{ $labels.region }}"
          runbook_url: docs/operations/alerts.md#atollquotanearlyused

      - alert: AtollDataDiverged
        expr: atoll_link_digest_mismatches > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.region }} and {{ $labels.peer }} hold different data though both have the same changes"
          runbook_url: docs/operations/alerts.md#atolldatadiverged

      - alert: AtollRowsCorrupt
        expr: atoll_partitions_corrupt > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} has rows in {{ $value }} partitions that have changed on the disk, and no region could repair them"
          runbook_url: docs/operations/alerts.md#atollrowscorrupt

      - alert: AtollRowsRepaired
        expr: increase(atoll_repaired_leaves_total[1d]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "rows of {{ $labels.node }} had changed on the disk and were repaired: look at its disk and its memory"
          runbook_url: docs/operations/alerts.md#atollrowsrepaired

      - alert: AtollChunksMissing
        # Chunks that were written a moment ago are missing in other regions for seconds.
        expr: atoll_chunks_missing_seconds > 900
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} lacks bytes of objects for {{ $value | humanizeDuration }}, which no node that it reaches has"
          runbook_url: docs/operations/alerts.md#atollchunksmissing

      - alert: AtollRequestsRejected
        # `stopping` and `expelled` are of nodes that an operator takes away.
        expr: sum by (region, node, reason) (rate(atoll_admission_rejections_total{reason=~"requests|bytes"}[1m])) > 1
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} refuses {{ $value | humanize }} requests a second: too many are under way ({{ $labels.reason }})"
          runbook_url: docs/operations/alerts.md#atollrequestsrejected

      - alert: AtollCertificateExpires
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atollcertificateexpires

      - alert: AtollCertificateExpires
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 3 * 86400
        labels: {severity: page}
        annotations:
          summary: "the certificate of {{ $labels.node }} ends in {{ $value | humanizeDuration }}; no region takes its changes then"
          runbook_url: docs/operations/alerts.md#atollcertificateexpires

      # Who renews by a timer does so with a third of the time left, which is more.
      - alert: AtollHttpsCertificateExpires
        expr: atoll_https_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "the certificate that clients of {{ $labels.node }} see ends in {{ $value | humanizeDuration }}"
          runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires

      - alert: AtollHttpsCertificateExpires
        expr: atoll_https_certificate_expiry_timestamp_seconds - time() < 86400
        labels: {severity: page}
        annotations:
          summary: "the certificate that clients of {{ $labels.node }} see ends in {{ $value | humanizeDuration }}; they refuse it then"
          runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires

      - alert: AtollHttpsCertificateOutdated
        expr: atoll_https_certificate_outdated > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} cannot use the new certificate for its clients, and shows the old one"
          runbook_url: docs/operations/alerts.md#atollhttpscertificateoutdated

      - alert: AtollCaExpires
        expr: min by (authority) (atoll_ca_expiry_timestamp_seconds) - time() < 90 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "the authority {{ $labels.authority }} ends in {{ $value | humanizeDuration }}, and all certificates of it"
          runbook_url: docs/operations/alerts.md#atollcaexpires

      - alert: AtollAuditFails
        expr: increase(atoll_audit_failures_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} cannot write its audit log, and lets admins change nothing, or has lost lines of it"
          runbook_url: docs/operations/alerts.md#atollauditfails

      - alert: AtollAuditLinesDropped
        expr: increase(atoll_audit_dropped_lines_total[10m]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has left lines out of its audit log"
          runbook_url: docs/operations/alerts.md#atollauditlinesdropped

      - alert: AtollVersionsDiffer
        expr: count(count by (version) (atoll_build_info)) > 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "nodes have run {{ $value }} versions for an hour"
          runbook_url: docs/operations/alerts.md#atollversionsdiffer

  - name: balancers
    rules:
      - alert: AtollLoadBalancerDown
        expr: up{job="balancers"} == 0
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          runbook_url: docs/operations/alerts.md#atollloadbalancerdown

      - alert: AtollRegionOutOfRotation
        expr: haproxy_server_status{proxy="regions",state="UP"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "the global balancer sends clients of {{ $labels.server }} to other regions"
          runbook_url: docs/operations/alerts.md#atollregionoutofrotation
