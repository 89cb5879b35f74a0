# Prometheus alert rules for Skein. Skein decides what is a problem, and these rules decide how long it may last.
# `critical` means that requests or writes are failing, or that data is at risk. Each problem raises one alert, however
# many nodes report it. `skein doctor` shows its cause, and docs/operate/troubleshooting.md explains its `code`.
groups:
  - name: skein-nodes
    rules:
      - alert: SkeinNodeDown
        expr: up{job=~".*skein.*"} == 0
        for: 3m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped."
      # Without a running server, no node reports `no-quorum`. The second half ignores agents that still run.
      - alert: SkeinAllServersDown
        expr: |
          max by (job) (up{job=~".*skein.*"}) == 0
          or max by (job) (up{job=~".*skein.*"} and on (job, instance) last_over_time(etcd_server_has_leader[1d])) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No server of {{ $labels.job }} can be scraped, so its store is probably down."
      - alert: SkeinNodeCrashing
        expr: max by (job, code, subject) (skein_problem{code="node-crashing"})
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} keeps restarting without a clean stop; check its log and its memory."
      # A node that cannot be scraped has SkeinNodeDown, and a server that is cut off takes all others for down.
      - alert: SkeinPeerUnreachable
        expr: |
          max by (job, code, subject) (skein_problem{code="node-down"}
            unless on (job, instance) skein_problem{subject="store", code="no-quorum"})
          unless on (job, subject) label_replace(
            last_over_time(skein_node_name[1d]) and on (job, instance) up == 0, "subject", "$1", "node", "(.*)"
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Gossip cannot reach {{ $labels.subject }}."
      - alert: SkeinTaskFailed
        expr: max by (job, code, subject) (skein_problem{code="task-failed"})
        labels: { severity: warning }
        annotations:
          summary: "An internal task of {{ $labels.subject }} has exited; read its log and restart it."
      - alert: SkeinConfigRejected
        expr: max by (job, code, subject) (skein_problem{code="config-rejected"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A node failed to apply {{ $labels.subject }}."
      - alert: SkeinConfigStale
        expr: max by (job, code, subject) (skein_problem{code="config-stale"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} runs an older config than its mesh has committed."
      - alert: SkeinRolloutPaused
        expr: max by (job, code, subject) (skein_problem{code="rollout-paused"})
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The roll-out of {{ $labels.subject }} blocks config changes in {{ $labels.job }}."
      - alert: SkeinRolloutReverted
        expr: max by (job, code, subject) (skein_problem{code="rollout-reverted"})
        labels: { severity: warning }
        annotations:
          summary: "The roll-out of {{ $labels.subject }} in {{ $labels.job }} was reverted."
      - alert: SkeinCertificateExpiring
        expr: max by (job, code, subject) (skein_problem{code="certificate-expiring"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The certificate {{ $labels.subject }} expires soon."
      - alert: SkeinCertificateExpired
        expr: max by (job, code, subject) (skein_problem{code="certificate-expired"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The certificate {{ $labels.subject }} has expired."
      - alert: SkeinCertificateUnusable
        expr: max by (job, code, subject) (skein_problem{code="certificate-unusable"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The new certificates of {{ $labels.subject }} cannot be loaded."
      # With the default lifetime of 24 hours, this fires about 10 hours or more before calls fail.
      - alert: SkeinServiceCertificateOverdue
        expr: max by (job, code, subject) (skein_problem{code="service-certificate-overdue"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.subject }} is not being renewed."
      - alert: SkeinServiceCertificateMissing
        expr: max by (job, code, subject) (skein_problem{code="service-certificate-missing"})
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.subject }} has no valid certificate."
      - alert: SkeinFileDescriptorsLow
        expr: max by (job, code, subject) (skein_problem{code="descriptors-low"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is close to its limit of open files."
      - alert: SkeinDiskFull
        expr: max by (job, code, subject) (skein_problem{code="disk-full"})
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "A disk of {{ $labels.subject }} is full or cannot be written."

  - name: skein-store
    rules:
      - alert: SkeinNoLeader
        expr: max by (job, code, subject) (skein_problem{code="no-quorum"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "A server of {{ $labels.job }} has no leader with a quorum. Writes fail; the proxy keeps serving."
      - alert: SkeinQuorumAtRisk
        expr: max by (job, code, subject) (skein_problem{code="quorum-at-risk"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} loses its quorum if one more voter fails."
      - alert: SkeinFrequentLeaderChanges
        expr: max by (job, code, subject) (skein_problem{code="leader-changes"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The leader of {{ $labels.job }} keeps changing; check disk and network latency."
      - alert: SkeinSlowFsync
        expr: max by (job, code, subject) (skein_problem{code="slow-fsync"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.subject }} is slow to sync."
      - alert: SkeinStoreCallsFailing
        expr: max by (job, code, subject) (skein_problem{code="store-calls-failing"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 5 % of the store calls to a server of {{ $labels.job }} fail."
      - alert: SkeinQuotaLow
        expr: max by (job, code, subject) (skein_problem{code="quota-low"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The store of {{ $labels.job }} uses more than 80 % of its quota."
      - alert: SkeinStoreFull
        expr: max by (job, code, subject) (skein_problem{code="store-full"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The store of {{ $labels.job }} is full, and refuses new keys."
      - alert: SkeinStoreStopped
        expr: max by (job, code, subject) (skein_problem{code="store-stopped"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The store has stopped on {{ $labels.subject }}."
      - alert: SkeinStoreCorrupt
        expr: max by (job, code, subject) (skein_problem{code="store-corrupt"})
        labels: { severity: critical }
        annotations:
          summary: "The corruption check failed on {{ $labels.subject }}. If it recurs, test the machine's memory."
      - alert: SkeinStoreDiverged
        expr: max by (job, code, subject) (skein_problem{code="store-diverged"})
        labels: { severity: critical }
        annotations:
          summary: "The members of {{ $labels.job }} differ, and none can be repaired automatically."
      - alert: SkeinCorruptionCheckStalled
        expr: max by (job, code, subject) (skein_problem{code="corruption-check-stalled"})
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The state of {{ $labels.subject }} is not being verified."
      # The duration is twice the default --snapshot-interval.
      - alert: SkeinSnapshotsFailing
        expr: max by (job, code, subject) (skein_problem{code="backup-failing"})
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} is not saving its scheduled snapshots."

  - name: skein-proxy
    rules:
      # Despite its name, it counts gRPC errors and failed TCP and UDP connections too.
      - alert: SkeinHigh5xxRatio
        expr: |
          label_replace(
            max by (job, code, subject) (skein_problem{code="requests-failing"}), "virtual_host", "$1", "subject", "VirtualHost/(.*)"
          )
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 5 % of the requests or connections to {{ $labels.subject }} fail."
      - alert: SkeinNoHealthyEndpoints
        expr: |
          label_replace(
            max by (job, code, subject) (skein_problem{code="no-healthy-endpoint"}), "cluster", "$1", "subject", "Cluster/(.*)"
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.subject }} has no healthy endpoint."
      - alert: SkeinClusterOverflow
        expr: |
          label_replace(
            max by (job, code, subject) (skein_problem{code="cluster-overflow"}), "cluster", "$1", "subject", "Cluster/(.*)"
          )
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 5 % of the requests to {{ $labels.subject }} are rejected at its limits."
      - alert: SkeinDnsFailing
        expr: max by (job, code, subject) (skein_problem{code="dns-failing"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} does not resolve, so its endpoints may be stale."
      - alert: SkeinWorkersSaturated
        expr: max by (job, code, subject) (skein_problem{code="workers-saturated"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The proxy workers of {{ $labels.subject }} are close to saturation."
      - alert: SkeinFilterStartFailed
        expr: max by (job, code, subject) (skein_problem{code="filter-start-failed"})
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A filter of {{ $labels.subject }} failed to start."
      - alert: SkeinFiltersFailing
        expr: max by (job, code, subject) (skein_problem{code="filters-failing"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Requests to {{ $labels.subject }} fail in a filter."
      - alert: SkeinAccessLogFileFailed
        expr: max by (job, code, subject) (skein_problem{code="log-failing"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} cannot write a log file."
      - alert: SkeinLogLinesDropped
        expr: max by (job, code, subject) (skein_problem{code="log-lines-dropped"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} keeps dropping log lines."
      - alert: SkeinSpansDropped
        expr: max by (job, code, subject) (skein_problem{code="spans-dropped"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} keeps losing spans; check the collector."

  - name: skein-other
    rules:
      # Every code that has no alert above, including those of later releases. Without a quorum, every agent has an
      # error, for which SkeinNoLeader has already fired.
      - alert: SkeinProblem
        expr: |
          max by (job, code, subject) (skein_problem{
            code!~"backup-failing|certificate-expired|certificate-expiring|certificate-unusable|cluster-overflow",
            code!~"config-rejected|config-stale|corruption-check-stalled|descriptors-low|disk-full|dns-failing",
            code!~"filter-start-failed|filters-failing|leader-changes|log-failing|log-lines-dropped",
            code!~"no-healthy-endpoint|no-quorum|node-down|quorum-at-risk|quota-low|requests-failing|rollout-paused",
            code!~"rollout-reverted|service-certificate-missing|service-certificate-overdue|slow-fsync",
            code!~"spans-dropped|store-calls-failing|store-corrupt|store-diverged|store-full|store-stopped",
            code!~"node-crashing|task-failed|workers-saturated",
          }) unless on (job, code, subject) (
            skein_problem{severity="warning", code="node-error"} and on (job) skein_problem{subject="store", code="no-quorum"}
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.subject }} has the problem {{ $labels.code }}; see skein doctor."
