# Tests of alerts.yml, run by scripts/test-compose: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 5s

tests:
  - interval: 5s
    input_series:
      # Away for 35 s, from 10 s on.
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
              summary: us-east-1:8101 of us-east does not answer
              runbook_url: docs/operations/alerts.md#atollnodedown
      - {eval_time: 60s, alertname: AtollNodeDown, exp_alerts: []}

  - interval: 10s
    input_series:
      - series: atoll_clock_error_seconds{region="us-east", node="us-east-1"}
        values: "-0.3x30"
      - series: atoll_clock_error_seconds{region="eu-west", node="eu-west-1"}
        values: "0.1x30"
      # Far behind because it is away: that is for AtollLinkDown.
      - series: atoll_link_lag_seconds{region="us-east", node="us-east-1", peer="ap-south"}
        values: "0+10x30"
      - series: atoll_link_up{region="us-east", node="us-east-1", peer="ap-south"}
        values: "0x30"
      # 2 % of the requests fail.
      - series: atoll_requests_total{region="us-east", node="us-east-1", route="/v1/data", method="GET", status="200"}
        values: "0+98x60"
      - series: atoll_requests_total{region="us-east", node="us-east-1", route="/v1/data", method="GET", status="503"}
        values: "0+2x60"
      # 1970 is the beginning of these tests: one certificate ends after two days, one after ten, one after a year.
      - series: atoll_certificate_expiry_timestamp_seconds{region="us-east", node="us-east-1"}
        values: "172800x30"
      - series: atoll_certificate_expiry_timestamp_seconds{region="eu-west", node="eu-west-1"}
        values: "864000x30"
      - series: atoll_certificate_expiry_timestamp_seconds{region="ap-south", node="ap-south-1"}
        values: "31536000x30"
      # What clients see: one ends after half a day, one after five days, and one node speaks plain HTTP.
      - series: atoll_https_certificate_expiry_timestamp_seconds{region="us-east", node="us-east-1"}
        values: "43200x30"
      - series: atoll_https_certificate_expiry_timestamp_seconds{region="eu-west", node="eu-west-1"}
        values: "432000x30"
      - series: atoll_https_certificate_expiry_timestamp_seconds{region="ap-south", node="ap-south-1"}
        values: "NaN"
      # Trusted by two nodes: one alert. Another lives for long.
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
      # Cut off for 20 hours, and for one; and where nobody has a key.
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
      # Two nodes say the same: one alert.
      - series: atoll_quota_used_ratio{region="us-east", node="us-east-1"}
        values: "0.95x30"
      - series: atoll_quota_used_ratio{region="us-east", node="us-east-2"}
        values: "0.95x30"
      - series: atoll_quota_used_ratio{region="eu-west", node="eu-west-1"}
        values: "0.9x30"
      # A node that stops refuses everything, which nobody needs to know.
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
              summary: a namespace or tenant has used 95% of its quota in us-east
              runbook_url: docs/operations/alerts.md#atollquotanearlyused
      - {eval_time: 1m, alertname: AtollDataDiverged, exp_alerts: []}
      - eval_time: 4m
        alertname: AtollDataDiverged
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1, peer: eu-west}
            exp_annotations:
              summary: 3 partitions of us-east and eu-west hold different data though both have the same changes
              runbook_url: docs/operations/alerts.md#atolldatadiverged
      - eval_time: 4m
        alertname: AtollRowsCorrupt
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: us-east-1 has rows in 2 partitions that have changed on the disk, and no region could repair them
              runbook_url: docs/operations/alerts.md#atollrowscorrupt
      - eval_time: 2m
        alertname: AtollChunksMissing
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: us-east-1 lacks bytes of objects for 30m 0s, which no node that it reaches has
              runbook_url: docs/operations/alerts.md#atollchunksmissing
      - eval_time: 4m
        alertname: AtollRequestsRejected
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1, reason: requests}
            exp_annotations:
              summary: "us-east-1 refuses 5 requests a second: too many are under way (requests)"
              runbook_url: docs/operations/alerts.md#atollrequestsrejected
      - eval_time: 0s
        alertname: AtollCertificateExpires
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: the certificate of us-east-1 ends in 2d 0h 0m 0s
              runbook_url: docs/operations/alerts.md#atollcertificateexpires
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: the certificate of us-east-1 ends in 2d 0h 0m 0s; no region takes its changes then
              runbook_url: docs/operations/alerts.md#atollcertificateexpires
          - exp_labels: {severity: ticket, region: eu-west, node: eu-west-1}
            exp_annotations:
              summary: the certificate of eu-west-1 ends in 10d 0h 0m 0s
              runbook_url: docs/operations/alerts.md#atollcertificateexpires
      - eval_time: 0s
        alertname: AtollHttpsCertificateExpires
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: the certificate that clients of us-east-1 see ends in 12h 0m 0s
              runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: the certificate that clients of us-east-1 see ends in 12h 0m 0s; they refuse it then
              runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires
          - exp_labels: {severity: ticket, region: eu-west, node: eu-west-1}
            exp_annotations:
              summary: the certificate that clients of eu-west-1 see ends in 5d 0h 0m 0s
              runbook_url: docs/operations/alerts.md#atollhttpscertificateexpires
      - eval_time: 0s
        alertname: AtollCaExpires
        exp_alerts:
          - exp_labels: {severity: ticket, authority: 3f2a}
            exp_annotations:
              summary: the authority 3f2a ends in 10d 0h 0m 0s, and all certificates of it
              runbook_url: docs/operations/alerts.md#atollcaexpires
      - {eval_time: 1m, alertname: AtollProtocolViolations, exp_alerts: []}
      - eval_time: 4m
        alertname: AtollProtocolViolations
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1, kind: other_name}
            exp_annotations:
              summary: us-east-1 has refused what no node may do (other_name); its log names who has tried
              runbook_url: docs/operations/alerts.md#atollprotocolviolations
      - eval_time: 2m
        alertname: AtollAccessKeysStale
        exp_alerts:
          - exp_labels: {severity: page, region: us-east, node: us-east-1}
            exp_annotations:
              summary: us-east-1 gets nothing from other regions, and refuses all keys of clients in 4h 0m 0s
              runbook_url: docs/operations/alerts.md#atollaccesskeysstale
      - eval_time: 2m
        alertname: AtollClockSkew
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1}
            exp_annotations:
              summary: "the clock of us-east-1 is -300ms off: its writes win or lose ties that they should not"
              runbook_url: docs/operations/alerts.md#atollclockskew
      - {eval_time: 4m, alertname: AtollLagging, exp_alerts: []}
      - eval_time: 4m
        alertname: AtollLinkDown
        exp_alerts:
          - exp_labels: {severity: ticket, region: us-east, node: us-east-1, peer: ap-south}
            exp_annotations:
              summary: no changes flow between us-east and ap-south for two minutes
              runbook_url: docs/operations/alerts.md#atolllinkdown
      - eval_time: 4m
        alertname: AtollServerErrors
        exp_alerts:
          - exp_labels: {severity: page, region: us-east}
            exp_annotations:
              summary: 2% of the requests to us-east fail
              runbook_url: docs/operations/alerts.md#atollservererrors
