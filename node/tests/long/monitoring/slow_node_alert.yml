# n2 is slow from minute 1 to minute 6. It leads the metadata at first, and one scrape falls into the handover.
# n3 has one hiccup.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - series: flexlog_placement_node_slow{job="flexlog", instance="n2", node="n2"}
        values: 0x3 1x7 stale
      - series: flexlog_placement_node_slow{job="flexlog", instance="n1", node="n2"}
        values: _x13 1x11 0x10
      - series: flexlog_placement_node_slow{job="flexlog", instance="n1", node="n3"}
        values: _x13 0 1 0x20
    alert_rule_test:
      - {eval_time: 1m30s, alertname: FlexLogNodeSlow, exp_alerts: []}
      - &firing
        eval_time: 2m15s
        alertname: FlexLogNodeSlow
        exp_alerts:
          - exp_labels: {severity: warning, job: flexlog, node: n2}
            exp_annotations:
              summary: Node n2 is slower than the others. Check its disk, load and network, or replace it.
      - {<<: *firing, eval_time: 3m}
      - {<<: *firing, eval_time: 3m30s}
      - {<<: *firing, eval_time: 4m30s}
      - {<<: *firing, eval_time: 6m}
      - {eval_time: 7m, alertname: FlexLogNodeSlow, exp_alerts: []}
