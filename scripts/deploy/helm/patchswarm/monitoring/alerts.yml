# Prometheus alerts for a fleet of patchswarm daemons. Scrape /metrics of local.tcp with the home's token as bearer token.
groups:
  - name: patchswarm
    rules:
      - alert: PatchswarmDown
        expr: up{job="patchswarm"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          action: "systemctl status patchswarm; journalctl -u patchswarm"
      - alert: PatchswarmBehind
        expr: patchswarm_lag_seconds > 120
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value | humanizeDuration }} behind stream {{ $labels.stream }}"
          action: "patchswarm status; what holds it up is its last error, its link or a lease on an old version"
      - alert: PatchswarmUnproven
        expr: patchswarm_version > 0 and patchswarm_proven == 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not verified stream {{ $labels.stream }}"
          action: "patchswarm verify --stream {{ $labels.stream }}"
      - alert: PatchswarmAlone
        expr: patchswarm_peers{state="connected"} == 0 and on (instance) patchswarm_peers{state="known"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no connected peer"
          action: "patchswarm peers; is the port open, is the certificate valid, is the clock right?"
      - alert: PatchswarmDamage
        expr: increase(patchswarm_chunk_failures_total{why="damaged"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} received corrupt chunks"
          action: "patchswarm peers shows who has strikes: a bad path, or a peer that lies"
      - alert: PatchswarmNoRoom
        expr: increase(patchswarm_chunk_failures_total{why="no_room"}[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is out of disk space"
          action: "free space, or lower storage.retain_versions"
      - alert: PatchswarmFailing
        expr: patchswarm_lag_versions > 0 and time() - patchswarm_failed_timestamp_seconds < 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} fails to rebuild stream {{ $labels.stream }}"
          action: "patchswarm status shows the last error"
      - alert: PatchswarmAtRisk
        expr: >-
          patchswarm_durable_version{loss!="none"} < ignoring (loss) group_left min_over_time(patchswarm_head_version[15m])
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "recent versions of {{ $labels.stream }} would not survive a loss of the kind {{ $labels.loss }}"
          action: "patchswarm status on the head; start another rollout host, or set mirror.url"
      - alert: PatchswarmSecretsFailing
        expr: patchswarm_secrets_failing > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot save its backup or tokens in their Secrets"
          action: "patchswarm status in the head's pod shows the cause"
