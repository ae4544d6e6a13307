# Tests of rules.yml: promtool test rules deploy/prometheus/rules.test.yml
# Each series has one value a minute.
rule_files: [rules.yml]
tests:
  - name: only a target of Purlin that stays down is reported
    interval: 1m
    input_series:
      - series: 'up{job="purlin", instance="n1"}'
        values: '0x10'
      - series: 'up{job="purlin", instance="n2"}'
        values: '1 1 1 1 0 0'
      - series: 'up{job="shop", instance="a"}'
        values: '0x10'
    alert_rule_test:
      - alertname: PurlinNodeNotScraped
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1 }
            exp_annotations:
              summary: "Prometheus cannot scrape n1: the node is down, or refuses the token"
              page: monitoring.md

  - name: a down member raises one alert for all observers
    interval: 1m
    input_series:
      - series: 'purlin_cluster_members{job="purlin", instance="n1", state="down"}'
        values: '1x10'
      - series: 'purlin_cluster_members{job="purlin", instance="n2", state="down"}'
        values: '1x10'
      - series: 'purlin_cluster_members{job="purlin", instance="n1", state="alive"}'
        values: '2x10'
    alert_rule_test:
      - alertname: PurlinMemberDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin }
            exp_annotations:
              summary: "Members of purlin that are down: 1"
              page: alarms/README.md

  - name: three restarts are reported, and one is not
    interval: 1m
    input_series:
      - series: 'purlin_server_uptime_seconds{job="purlin", instance="n1"}'
        values: '60 5 65 5 65 5'
      - series: 'purlin_server_uptime_seconds{job="purlin", instance="n2"}'
        values: '900 960 5 65 125 185'
    alert_rule_test:
      - alertname: PurlinNodeRestarting
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1 }
            exp_annotations:
              summary: "n1 restarted 3 times in 30 minutes"
              page: monitoring.md

  - name: a lasting verdict is reported
    interval: 1m
    input_series:
      - series: 'purlin_detector_verdicts{job="purlin", instance="n1", id="NET-001"}'
        values: '1x10'
      - series: 'purlin_detector_verdicts{job="purlin", instance="n1", id="NET-002"}'
        values: '0x10'
    alert_rule_test:
      - alertname: PurlinDetectorVerdict
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, id: NET-001 }
            exp_annotations:
              summary: "Detector NET-001 reports a fault: see `purlin status`"
              page: detectors.md

  - name: a certificate with a week left is a warning
    interval: 1m
    input_series:
      - series: 'purlin_net_certificate_seconds_left{job="purlin", instance="n1", certificate="node"}'
        values: '600000x30'
      - series: 'purlin_net_certificate_seconds_left{job="purlin", instance="n2", certificate="node"}'
        values: '3600x30'
      - series: 'purlin_net_certificate_seconds_left{job="purlin", instance="n3", certificate="node"}'
        values: '9000000x30'
    alert_rule_test:
      - alertname: PurlinCertificateExpiresSoon
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1, certificate: node }
            exp_annotations:
              summary: "The node certificate of n1 expires within 14 days"
              page: alarms/certificate.md

  - name: a certificate with an hour left is critical
    interval: 1m
    input_series:
      - series: 'purlin_net_certificate_seconds_left{job="purlin", instance="n1", certificate="node"}'
        values: '600000x30'
      - series: 'purlin_net_certificate_seconds_left{job="purlin", instance="n2", certificate="node"}'
        values: '3600x30'
      - series: 'purlin_net_certificate_seconds_left{job="purlin", instance="n3", certificate="node"}'
        values: '9000000x30'
    alert_rule_test:
      - alertname: PurlinCertificateExpires
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: purlin, instance: n2, certificate: node }
            exp_annotations:
              summary: "The node certificate of n2 expires within 2 days, or has expired"
              page: alarms/certificate.md

  - name: only a group that no node leads is reported
    interval: 1m
    input_series:
      - series: 'purlin_raft_leads{job="purlin", instance="n1", group="main"}'
        values: '0x10'
      - series: 'purlin_raft_leads{job="purlin", instance="n2", group="main"}'
        values: '0x10'
      - series: 'purlin_raft_leads{job="purlin", instance="n1", group="work"}'
        values: '0x10'
      - series: 'purlin_raft_leads{job="purlin", instance="n2", group="work"}'
        values: '1x10'
    alert_rule_test:
      - alertname: PurlinRaftNoLeader
        eval_time: 2m
        exp_alerts:
          - exp_labels: { severity: critical, job: purlin, group: main }
            exp_annotations:
              summary: "Group main has no leader with a majority, so it refuses writes"
              page: alarms/no_majority.md

  - name: repeated elections are reported, and a rolling restart is not
    interval: 1m
    input_series:
      - series: 'purlin_raft_leader_changes_total{job="purlin", instance="n1", group="main"}'
        values: '0+1x15'
      - series: 'purlin_raft_leader_changes_total{job="purlin", instance="n1", group="work"}'
        values: '1 2 3 4x12'
    alert_rule_test:
      - alertname: PurlinRaftLeaderChanges
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, group: main }
            exp_annotations:
              summary: "Group main changed its leader more than 5 times in 15 minutes"
              page: alarms/repeated_elections.md

  - name: a follower that stays behind is reported
    interval: 1m
    input_series:
      - series: 'purlin_raft_follower_lag_max_entries{job="purlin", instance="n1", group="main"}'
        values: '20000x15'
      - series: 'purlin_raft_follower_lag_max_entries{job="purlin", instance="n1", group="work"}'
        values: '20000x5 3x10'
    alert_rule_test:
      - alertname: PurlinRaftFollowerBehind
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, group: main }
            exp_annotations:
              summary: "A follower of group main is more than 10,000 entries behind"
              page: alarms/group.md

  - name: server errors are reported, and failed readiness probes are not
    interval: 1m
    input_series:
      - series: 'purlin_server_requests_total{job="purlin", instance="n1", route="/v1/kv", status="200"}'
        values: '0+90x15'
      - series: 'purlin_server_requests_total{job="purlin", instance="n1", route="/v1/kv", status="503"}'
        values: '0+10x15'
      - series: 'purlin_server_requests_total{job="purlin", instance="n2", route="/v1/kv", status="200"}'
        values: '0+90x15'
      - series: 'purlin_server_requests_total{job="purlin", instance="n2", route="/v1/health/ready", status="503"}'
        values: '0+60x15'
    alert_rule_test:
      - alertname: PurlinHttpErrors
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1 }
            exp_annotations:
              summary: "n1 answers more than 5 % of its HTTP requests with a 5xx status"
              page: monitoring.md

  - name: a large share of expired calls is reported
    interval: 1m
    input_series:
      - series: 'purlin_net_rpc_calls_total{job="purlin", instance="n1"}'
        values: '0+100x20'
      - series: 'purlin_net_rpc_expired_total{job="purlin", instance="n1"}'
        values: '0+10x20'
      - series: 'purlin_net_rpc_calls_total{job="purlin", instance="n2"}'
        values: '0+100x20'
      - series: 'purlin_net_rpc_expired_total{job="purlin", instance="n2"}'
        values: '0+1x20'
    alert_rule_test:
      - alertname: PurlinCallsExpire
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1 }
            exp_annotations:
              summary: "More than 5 % of the calls of n1 reach their deadline"
              page: detectors.md

  - name: a breaker that never closes is reported
    interval: 1m
    input_series:
      - series: 'purlin_guard_breaker_state{job="purlin", instance="n1", guard="prices"}'
        values: '2 1 2 1 2 1 2'
      - series: 'purlin_guard_breaker_state{job="purlin", instance="n2", guard="prices"}'
        values: '2 1 0 0 0 2 2'
    alert_rule_test:
      - alertname: PurlinBreakerOpen
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1, guard: prices }
            exp_annotations:
              summary: "The circuit breaker prices on n1 refuses calls"
              page: monitoring.md

  - name: continued loss of messages is reported
    interval: 1m
    input_series:
      - series: 'purlin_pubsub_lost_total{job="purlin", instance="n1"}'
        values: '0+5x20'
      - series: 'purlin_pubsub_lost_total{job="purlin", instance="n2"}'
        values: '0 50x20'
    alert_rule_test:
      - alertname: PurlinMessagesLost
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1 }
            exp_annotations:
              summary: "Subscribers on n1 are too slow and lose messages"
              page: monitoring.md

  - name: the first panic is reported
    interval: 1m
    input_series:
      - series: 'purlin_server_panics_total{job="purlin", instance="n1"}'
        values: '0x5'
      - series: 'purlin_net_rpc_panics_total{job="purlin", instance="n1"}'
        values: '0 0 0 1 1 1'
      - series: 'purlin_net_service_panics_total{job="purlin", instance="n1"}'
        values: '0x5'
    alert_rule_test:
      - alertname: PurlinPanics
        eval_time: 5m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1 }
            exp_annotations:
              summary: "A handler on n1 panicked: the node's log has the message"
              page: monitoring.md

  - name: failing writes to the job store are reported
    interval: 1m
    input_series:
      - series: 'purlin_work_batches_total{job="purlin", instance="n1", outcome="unknown"}'
        values: '0+5x20'
      - series: 'purlin_work_batches_total{job="purlin", instance="n2", outcome="done"}'
        values: '0+5x20'
    alert_rule_test:
      - alertname: PurlinJobStoreFails
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: purlin, instance: n1 }
            exp_annotations:
              summary: "n1 cannot write to the job store"
              page: monitoring.md

  - name: a failing export is reported with its signal
    interval: 1m
    input_series:
      - series: 'purlin_otel_exports_total{job="purlin", instance="n1", signal="traces", outcome="unknown"}'
        values: '0+5x25'
      - series: 'purlin_otel_exports_total{job="purlin", instance="n1", signal="metrics", outcome="done"}'
        values: '0+1x25'
    alert_rule_test:
      - alertname: PurlinTelemetryExportFails
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, instance: n1, signal: traces }
            exp_annotations:
              summary: "n1 cannot send traces to its OTLP collector"
              page: monitoring.md

  - name: holes and dead letters are reported once for a pipeline, and other faults for each node
    interval: 1m
    input_series:
      - series: 'purlin_pipeline_silent_partitions{job="purlin", instance="n1", pipeline="orders"}'
        values: '1x15'
      - series: 'purlin_pipeline_silent_partitions{job="purlin", instance="n2", pipeline="orders"}'
        values: '0x15'
      - series: 'purlin_pipeline_recent_holes{job="purlin", instance="n1", pipeline="orders"}'
        values: '1x15'
      - series: 'purlin_pipeline_recent_holes{job="purlin", instance="n2", pipeline="orders"}'
        values: '1x15'
      - series: 'purlin_pipeline_halted{job="purlin", instance="n1", pipeline="orders"}'
        values: '1x15'
      - series: 'purlin_pipeline_halted{job="purlin", instance="n2", pipeline="orders"}'
        values: '0x15'
      - series: 'purlin_pipeline_dead_letters{job="purlin", instance="n1", pipeline="orders"}'
        values: '1x15'
      - series: 'purlin_pipeline_dead_letters{job="purlin", instance="n2", pipeline="orders"}'
        values: '1x15'
    alert_rule_test:
      - alertname: PurlinPipelineSilent
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: purlin, instance: n1, pipeline: orders }
            exp_annotations:
              summary: "The pipeline orders on n1 receives nothing from a partition"
              page: alarms/pipeline_silent.md
      - alertname: PurlinPipelineHole
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: purlin, pipeline: orders }
            exp_annotations:
              summary: "The pipeline orders has missed messages"
              page: alarms/pipeline_hole.md
      - alertname: PurlinPipelineHalted
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: purlin, instance: n1, pipeline: orders }
            exp_annotations:
              summary: "A message has halted the pipeline orders on n1"
              page: alarms/pipeline_halted.md
      - alertname: PurlinPipelineDeadLetters
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: purlin, pipeline: orders }
            exp_annotations:
              summary: "The pipeline orders has dead letters"
              page: alarms/pipeline_dead_letters.md
