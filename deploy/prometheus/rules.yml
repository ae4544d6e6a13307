# Alerting rules for a Purlin cluster. docs/operations/monitoring.md explains how to load them.
#
# Scrape each cluster as one job whose name contains "purlin". The rules aggregate by job, so one
# Prometheus can watch several clusters. The annotation `page` names a file in docs/operations.
groups:
  - name: purlin-cluster
    rules:
      - alert: PurlinNodeNotScraped
        expr: up{job=~".*purlin.*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}: the node is down, or refuses the token"
          page: monitoring.md

      - alert: PurlinMemberDown
        expr: max by (job) (purlin_cluster_members{state="down"}) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Members of {{ $labels.job }} that are down: {{ $value }}"
          page: alarms/README.md

      - alert: PurlinNodeRestarting
        expr: resets(purlin_server_uptime_seconds[30m]) >= 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} restarted {{ $value }} times in 30 minutes"
          page: monitoring.md

      - alert: PurlinDetectorVerdict
        expr: max by (job, id) (purlin_detector_verdicts) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Detector {{ $labels.id }} reports a fault: see `purlin status`"
          page: detectors.md

      - alert: PurlinCertificateExpiresSoon
        expr: purlin_net_certificate_seconds_left < 14 * 86400 >= 2 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days"
          page: alarms/certificate.md

      - alert: PurlinCertificateExpires
        expr: purlin_net_certificate_seconds_left < 2 * 86400
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 2 days, or has expired"
          page: alarms/certificate.md

  - name: purlin-raft
    rules:
      - alert: PurlinRaftNoLeader
        expr: max by (job, group) (purlin_raft_leads) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.group }} has no leader with a majority, so it refuses writes"
          page: alarms/no_majority.md

      - alert: PurlinRaftLeaderChanges
        expr: max by (job, group) (increase(purlin_raft_leader_changes_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} changed its leader more than 5 times in 15 minutes"
          page: alarms/repeated_elections.md

      - alert: PurlinRaftFollowerBehind
        expr: max by (job, group) (purlin_raft_follower_lag_max_entries) > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A follower of group {{ $labels.group }} is more than 10,000 entries behind"
          page: alarms/group.md

  - name: purlin-traffic
    rules:
      # Readiness probes get 503 during every drain, so they do not count.
      - alert: PurlinHttpErrors
        expr: |
          sum by (job, instance) (rate(purlin_server_requests_total{status=~"5..", route!~"/v1/health/.*"}[5m]))
            / sum by (job, instance) (rate(purlin_server_requests_total{route!~"/v1/health/.*"}[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} answers more than 5 % of its HTTP requests with a 5xx status"
          page: monitoring.md

      - alert: PurlinCallsExpire
        expr: rate(purlin_net_rpc_expired_total[5m]) / rate(purlin_net_rpc_calls_total[5m]) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "More than 5 % of the calls of {{ $labels.instance }} reach their deadline"
          page: detectors.md

      - alert: PurlinBreakerOpen
        # An open breaker becomes half open from time to time, so both states count.
        expr: purlin_guard_breaker_state > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The circuit breaker {{ $labels.guard }} on {{ $labels.instance }} refuses calls"
          page: monitoring.md

      - alert: PurlinMessagesLost
        expr: rate(purlin_pubsub_lost_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Subscribers on {{ $labels.instance }} are too slow and lose messages"
          page: monitoring.md

      - alert: PurlinPanics
        expr: |
          increase(purlin_server_panics_total[10m]) + increase(purlin_net_rpc_panics_total[10m])
            + increase(purlin_net_service_panics_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "A handler on {{ $labels.instance }} panicked: the node's log has the message"
          page: monitoring.md

      - alert: PurlinJobStoreFails
        expr: sum by (job, instance) (rate(purlin_work_batches_total{outcome!="done"}[5m])) > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot write to the job store"
          page: monitoring.md

      - alert: PurlinPipelineSilent
        expr: purlin_pipeline_silent_partitions > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The pipeline {{ $labels.pipeline }} on {{ $labels.instance }} receives nothing from a partition"
          page: alarms/pipeline_silent.md

      - alert: PurlinPipelineHole
        expr: max by (job, pipeline) (purlin_pipeline_recent_holes) > 0
        labels: { severity: critical }
        annotations:
          summary: "The pipeline {{ $labels.pipeline }} has missed messages"
          page: alarms/pipeline_hole.md

      - alert: PurlinPipelineHalted
        expr: purlin_pipeline_halted > 0
        labels: { severity: critical }
        annotations:
          summary: "A message has halted the pipeline {{ $labels.pipeline }} on {{ $labels.instance }}"
          page: alarms/pipeline_halted.md

      - alert: PurlinPipelineDeadLetters
        expr: max by (job, pipeline) (purlin_pipeline_dead_letters) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The pipeline {{ $labels.pipeline }} has dead letters"
          page: alarms/pipeline_dead_letters.md

      - alert: PurlinTelemetryExportFails
        expr: sum by (job, instance, signal) (rate(purlin_otel_exports_total{outcome!="done"}[5m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot send {{ $labels.signal }} to its OTLP collector"
          page: monitoring.md
