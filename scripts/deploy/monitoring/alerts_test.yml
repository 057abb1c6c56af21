# promtool test rules scripts/deploy/monitoring/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: a daemon that does not answer, after two minutes
    interval: 30s
    input_series:
      - {series: 'up{job="patchswarm", instance="a"}', values: "1 1 0x8"}
    alert_rule_test:
      - {eval_time: 2m, alertname: PatchswarmDown, exp_alerts: []}
      - eval_time: 4m
        alertname: PatchswarmDown
        exp_alerts:
          - exp_labels: {severity: critical, job: patchswarm, instance: a}
            exp_annotations:
              summary: "a does not answer"
              action: "systemctl status patchswarm; journalctl -u patchswarm"
  - name: a host that stays behind, not one that is behind for a moment
    interval: 30s
    input_series:
      - {series: 'patchswarm_lag_seconds{instance="a", stream="qwen"}', values: "0 30 150 0 0 0 0 0 0 0"}
      - {series: 'patchswarm_lag_seconds{instance="b", stream="qwen"}', values: "0 90 150 180 210 240 270 300 330 360"}
    alert_rule_test:
      - eval_time: 4m
        alertname: PatchswarmBehind
        exp_alerts:
          - exp_labels: {severity: warning, instance: b, stream: qwen}
            exp_annotations:
              summary: "b is 5m 30s behind stream qwen"
              action: "patchswarm status; what holds it up is its last error, its link or a lease on an old version"
  - name: a host that has no connected peer although there are others
    interval: 1m
    input_series:
      - {series: 'patchswarm_peers{instance="a", state="connected"}', values: "0x10"}
      - {series: 'patchswarm_peers{instance="a", state="known"}', values: "4x10"}
      - {series: 'patchswarm_peers{instance="first", state="connected"}', values: "0x10"}
      - {series: 'patchswarm_peers{instance="first", state="known"}', values: "0x10"}
    alert_rule_test:
      - eval_time: 8m
        alertname: PatchswarmAlone
        exp_alerts:
          - exp_labels: {severity: critical, instance: a, state: connected}
            exp_annotations:
              summary: "a has no connected peer"
              action: "patchswarm peers; is the port open, is the certificate valid, is the clock right?"
  - name: damaged chunks at once
    interval: 1m
    input_series:
      - {series: 'patchswarm_chunk_failures_total{instance="a", why="damaged"}', values: "0 0 2 2 2"}
    alert_rule_test:
      - eval_time: 3m
        alertname: PatchswarmDamage
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, why: damaged}
            exp_annotations:
              summary: "a received corrupt chunks"
              action: "patchswarm peers shows who has strikes: a bad path, or a peer that lies"
  - name: versions that only hosts have, not copies that are always one step behind
    interval: 1m
    input_series:
      - {series: 'patchswarm_head_version{instance="a", stream="qwen"}', values: "5+1x40"}
      - {series: 'patchswarm_durable_version{instance="a", stream="qwen", loss="one_machine"}', values: "4+1x40"}
      - {series: 'patchswarm_durable_version{instance="a", stream="qwen", loss="hosts"}', values: "5x40"}
    alert_rule_test:
      - {eval_time: 20m, alertname: PatchswarmAtRisk, exp_alerts: []}
      - eval_time: 35m
        alertname: PatchswarmAtRisk
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, stream: qwen, loss: hosts}
            exp_annotations:
              summary: "recent versions of qwen would not survive a loss of the kind hosts"
              action: "patchswarm status on the head; start another rollout host, or set mirror.url"
