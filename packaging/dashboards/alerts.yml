# Alert rules for Prometheus. They take each cluster for a job whose name begins with "flexlog".
groups:
  - name: flexlog
    rules:
      - alert: FlexLogDown
        expr: up{job=~"flexlog.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start it, or check the scrape's address and token."
      - alert: FlexLogAbsent
        # A pod without an address is no target, so it has no `up`.
        expr: absent(up{job=~"flexlog.*"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus knows no FlexLog node. Check that the pods are scheduled, and the scrape's job name."
      - alert: FlexLogNotReady
        expr: flexlog_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready. Its /ready says why."
      - alert: FlexLogBroken
        expr: flexlog_problem{reason=~"stuck|sync_stuck|stalled|no_leader|full|decisions_full|storage_failed|cut_off|expiring|diverged|objects_missing"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.process }} reports {{ $labels.reason }}. /health at {{ $labels.instance }} says what to do."
      - alert: FlexLogNeedsAttention
        expr: flexlog_problem{reason=~"nearly_full|many_decisions|filling|peer_away|link_down|metadata_away|certificate"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.process }} reports {{ $labels.reason }}. /health at {{ $labels.instance }} says what to do."
      - alert: FlexLogReplicaOutOfView
        expr: flexlog_replica_in_view == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} goes on without replica {{ $labels.replica }}. `flexlog status` says why."
      - alert: FlexLogNodeDown
        expr: max by (job, node) (flexlog_placement_node_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} does not answer the other nodes. Start it, or run `flexlog node remove`."
      - alert: FlexLogNodeSlow
        # The series moves with the metadata's leader, which a slow node hands over.
        expr: max by (job, node) (max_over_time(flexlog_placement_node_slow[30s])) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} is slower than the others. Check its disk, load and network, or replace it."
      - alert: FlexLogReplicaSlow
        expr: max by (job, shard, replica) (flexlog_replica_slow) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.replica }} is slower than the others of shard {{ $labels.shard }}. Check its disk, load and network."
      - alert: FlexLogPlacementBlocked
        expr: max by (job) (flexlog_placement_blocked + flexlog_placement_lost_replicas) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster cannot finish a repair or a removal by itself. `flexlog status` says what it needs."
      - alert: FlexLogRecordsLost
        expr: flexlog_lost_records_total > 0
        labels: {severity: critical}
        annotations:
          summary: "Replica {{ $labels.replica }} has damaged records that no other one has whole. Its log names them."
      - alert: FlexLogDamage
        expr: increase(flexlog_damaged_records_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Replica {{ $labels.replica }} found damaged records. Check its medium."
      - alert: FlexLogFrequentFailovers
        expr: sum by (job, position) (increase(flexlog_failovers_total[15m])) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.position }} keeps changing its holder. Check load and network, or raise --detect (detect_ms in a topology file)."
      - alert: FlexLogSlowAppends
        expr: histogram_quantile(0.99, sum by (job, shard, le) (rate(flexlog_append_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Appends to shard {{ $labels.shard }} are slow. Compare the sync latencies of its replicas."
      - alert: FlexLogTagsRunOut
        expr: max by (job, shard) (flexlog_shard_tags / flexlog_shard_tags_limit) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} has little room for new tags. Run `flexlog forget`."
