# Prometheus alert rules for Skein. `critical` means that requests or writes are failing, or that
# data is at risk. The thresholds are starting points.
groups:
  - name: skein-nodes
    rules:
      - alert: SkeinNodeDown
        expr: up{job=~".*skein.*"} == 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped."
      - alert: SkeinPeerUnreachable
        expr: max by (job) (skein_gossip_peers{liveness="Down"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Gossip cannot reach {{ $value }} of the nodes of {{ $labels.job }}; see skein status."
      - alert: SkeinTaskFailed
        expr: skein_task_failures > 0
        labels: { severity: warning }
        annotations:
          summary: "An internal task of {{ $labels.instance }} has exited; read its log and restart it."
      - alert: SkeinConfigRejected
        expr: skein_config_refused > 0 or skein_listeners_failed > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} failed to apply a resource; see skein status."
      # The offset keeps a config that changes all the time from looking stale.
      - alert: SkeinConfigStale
        expr: |
          skein_config_revision < on (job) group_left () max by (job) (skein_config_revision_committed offset 1m)
          unless on (job, instance) skein_rollout_waiting == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} runs an older config than its mesh has committed."
      - alert: SkeinRolloutPaused
        expr: max by (job) (skein_rollout_paused) == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "A paused roll-out blocks config changes in {{ $labels.job }}; see skein rollout status."
      - alert: SkeinRolloutReverted
        expr: time() - max by (job) (skein_rollout_reverted_unix_seconds) < 15 * 60
        labels: { severity: warning }
        annotations:
          summary: "A config change in {{ $labels.job }} was reverted; skein rollout status shows why."
      # Lower the threshold if your certificates are renewed less than a week before they expire.
      - alert: SkeinCertificateExpiring
        expr: |
          (
            listener_ssl_certificate_expires_in_seconds
            or cluster_ssl_certificate_expires_in_seconds
            or skein_tls_certificate_expiry_seconds - time()
          ) < 7 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: >-
            The {{ or $labels.file $labels.port }} certificate on {{ $labels.instance }} expires in
            {{ $value | humanizeDuration }}.
      - alert: SkeinCertificateUnusable
        expr: (listener_ssl_load_failed or cluster_ssl_load_failed or skein_tls_files_refused) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $labels.instance }} cannot load the new certificates of
            {{ or $labels.listener $labels.cluster $labels.port }}; see its log.
      # With the default lifetime of 24 hours, this fires about 10 hours or more before calls fail.
      - alert: SkeinServiceCertificateOverdue
        expr: skein_service_certificates{state="overdue"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot renew its service certificates; check that it reaches a server."
      - alert: SkeinServiceCertificateMissing
        expr: skein_service_certificates{state="missing"} > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A service on {{ $labels.instance }} has no valid certificate; see skein cert list --services."
      - alert: SkeinFileDescriptorsLow
        expr: process_open_fds{job=~".*skein.*"} / process_max_fds > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit of open files."

  - name: skein-store
    rules:
      - alert: SkeinNoLeader
        expr: skein_raft_has_quorum == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no leader with a quorum. Writes fail; the proxy keeps serving."
      # With fewer than three voters, no failure is ever tolerated.
      - alert: SkeinQuorumAtRisk
        expr: |
          skein_raft_failure_tolerance == 0 and skein_raft_is_leader == 1
          and on (job) max by (job) (skein_raft_members) - sum by (job) (etcd_server_is_learner) >= 3
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} loses its quorum if one more voter fails."
      - alert: SkeinFrequentLeaderChanges
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job=~".*skein.*"}[15m])) >= 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The leader of {{ $labels.job }} keeps changing; check disk and network latency."
      - alert: SkeinSlowFsync
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~".*skein.*"}[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The 99th percentile of fsync on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
      # More than 0.1 calls a second, and more than 5 % of all.
      - alert: SkeinStoreCallsFailing
        expr: |
          (sum by (job, instance) (rate(grpc_server_handled_total{job=~".*skein.*", grpc_type="unary",
            grpc_code=~"Unknown|Internal|Unavailable|DataLoss|DeadlineExceeded|ResourceExhausted"}[5m])) > 0.1)
          > 0.05 * sum by (job, instance) (rate(grpc_server_handled_total{grpc_type="unary"}[5m]))
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 5 % of the store calls to {{ $labels.instance }} fail."
      - alert: SkeinQuotaLow
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job=~".*skein.*"} / etcd_server_quota_backend_bytes > 0.8
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The store on {{ $labels.instance }} is at {{ $value | humanizePercentage }} of its quota."
      - alert: SkeinStoreStopped
        expr: skein_store_error == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The store has stopped on {{ $labels.instance }}; skein status shows the cause."
      - alert: SkeinStoreCorrupt
        expr: skein_store_corrupt == 1 or delta(skein_store_repairs[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "The corruption check failed on {{ $labels.instance }}. If it recurs, test the machine's memory."
      - alert: SkeinStoreDiverged
        expr: max by (job) (skein_store_corruption_no_majority) == 1
        labels: { severity: critical }
        annotations:
          summary: "The members of {{ $labels.job }} differ, and none can be repaired automatically."
      # The threshold is three times the default --corruption-check-interval.
      - alert: SkeinCorruptionCheckStalled
        expr: time() - (skein_store_verified_unix_seconds > 0) > 1800
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The state of {{ $labels.instance }} was last verified {{ $value | humanizeDuration }} ago."
      # Both durations are twice the default --snapshot-interval.
      - alert: SkeinSnapshotsFailing
        expr: time() - skein_snapshot_saved_unix_seconds > 7200 and skein_snapshot_failures > 0
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not saving its scheduled snapshots; see its log."

  - name: skein-proxy
    rules:
      # The second condition keeps a few errors on a quiet host from firing it.
      - alert: SkeinHigh5xxRatio
        expr: |
          sum by (job, virtual_host) (rate(vhost_rq_xx_total{response_code_class="5"}[5m]))
            / sum by (job, virtual_host) (rate(vhost_rq_total[5m])) > 0.05
          and sum by (job, virtual_host) (increase(vhost_rq_xx_total{response_code_class="5"}[5m])) > 20
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the responses of {{ $labels.virtual_host }} are 5xx."
      # An empty cluster counts only if requests reach it.
      - alert: SkeinNoHealthyEndpoints
        expr: |
          max by (job, cluster) (cluster_membership_healthy) == 0
          and on (job, cluster) (cluster_membership_endpoints > 0 or rate(cluster_upstream_cx_none_healthy_total[5m]) > 0)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster {{ $labels.cluster }} has no healthy endpoint."
      - alert: SkeinClusterOverflow
        expr: |
          sum by (job, cluster) (
            rate(cluster_upstream_rq_pending_overflow_total[5m]) + rate(cluster_upstream_rq_active_overflow_total[5m])
          ) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Requests to {{ $labels.cluster }} are rejected at its limits."
      - alert: SkeinDnsFailing
        expr: skein_dns_names_failing_seconds > 300
        labels: { severity: warning }
        annotations:
          summary: "A DNS name does not resolve on {{ $labels.instance }}, so its endpoints may be stale."
      - alert: SkeinWorkersSaturated
        expr: avg_over_time(skein_load_percent[5m]) > 80
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The proxy workers of {{ $labels.instance }} are close to saturation."
      - alert: SkeinFilterStartFailed
        expr: skein_filter_start_failed == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The filter {{ $labels.filter }} of {{ $labels.resource }} failed to start on {{ $labels.instance }}."
      - alert: SkeinFiltersFailing
        expr: |
          sum by (job, listener) (rate(http_downstream_rq_flags_total{flag="FF"}[5m]))
            / sum by (job, listener) (rate(http_downstream_rq_total[5m])) > 0.01
          and sum by (job, listener) (increase(http_downstream_rq_flags_total{flag="FF"}[5m])) > 20
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: >-
            {{ $value | humanizePercentage }} of the requests on {{ $labels.listener }} fail in a filter; the access log
            names it.
      - alert: SkeinAccessLogFileFailed
        expr: access_log_file_failed == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot write {{ $labels.path }}; see its log."
      - alert: SkeinLogLinesDropped
        expr: rate(access_log_dropped_total[5m]) + rate(skein_log_lines_dropped_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps dropping log lines."
      - alert: SkeinSpansDropped
        expr: rate(skein_tracing_spans_dropped_total[5m]) + rate(skein_tracing_spans_failed_total[5m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps losing spans; check the collector."
