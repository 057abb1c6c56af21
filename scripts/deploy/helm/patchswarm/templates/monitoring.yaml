{{- if .Values.monitoring.enabled }}
{{- $metadata := include "patchswarm.metadata" (list . "monitoring" "monitoring") | fromYaml }}
{{- $_ := merge $metadata.labels (include "patchswarm.textMap" .Values.monitoring.labels | fromYaml) }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: patchswarm, app.kubernetes.io/instance: {{ quote .Release.Name }}}
  podMetricsEndpoints:
    {{- range list
      (dict "job" "patchswarm" "path" "/metrics" "pods" ".*")
      (dict "job" "patchswarm-route" "path" "/patchswarm/router/metrics" "pods" "route;")
      (dict "job" "patchswarm-gateway" "path" "/patchswarm/metrics" "pods" (empty .Values.pools | ternary "serve;0" "serve;(.+-)?0"))
    }}
    - port: metrics
      path: {{ .path }}
      interval: 15s
      relabelings:
        - action: keep
          sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component, __meta_kubernetes_pod_label_patchswarm_rank]
          regex: {{ quote .pods }}
        - {action: replace, targetLabel: job, replacement: {{ .job }}}
        - {action: replace, targetLabel: release, replacement: {{ quote $.Release.Name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- end }}
---
{{- $alerts := .Files.Get "monitoring/alerts.yml" | fromYaml }}
{{- range $alerts.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (include "patchswarm.scoped" (list $ .expr)) }}
{{- if hasPrefix "systemctl" .annotations.action }}
{{- $_ := set .annotations "action" (printf "kubectl logs --namespace %s {{ $labels.instance }}" $.Release.Namespace) }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- toYaml $metadata | nindent 2 }}
spec: {{- toYaml $alerts | nindent 2 }}
---
{{- $dashboard := .Files.Get "monitoring/dashboard.json" | fromJson }}
{{- $_ := set $dashboard "title" (printf "patchswarm %s/%s" .Release.Namespace .Release.Name) }}
{{- $_ := set $dashboard "uid" (print "patchswarm-" (sha256sum $dashboard.title | trunc 12)) }}
{{- range $dashboard.templating.list }}{{ $_ := set . "query" (include "patchswarm.scoped" (list $ .query)) }}{{ end }}
{{- range $dashboard.panels }}
{{- range .targets }}{{ $_ := set . "expr" (include "patchswarm.scoped" (list $ .expr)) }}{{ end }}
{{- end }}
{{- $_ := merge $metadata.labels (dict "grafana_dashboard" "1") }}
apiVersion: v1
kind: ConfigMap
metadata: {{- toYaml $metadata | nindent 2 }}
data:
  {{ $dashboard.uid }}.json: {{ toJson $dashboard | quote }}
{{- end }}
