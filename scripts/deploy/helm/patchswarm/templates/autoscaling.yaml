{{- $found := dict }}
{{- include "patchswarm.pools" (list . $found) }}
{{- $capacity := dict }}{{/* By format. Its pools share its requests. */}}
{{- range $found.pools }}
{{- $format := .Values.hosts.format | default "" | lower }}
{{- $most := ternary .Values.autoscaling.maxReplicas .Values.hosts.replicas .Values.autoscaling.enabled }}
{{- $_ := set $capacity $format (add (get $capacity $format | default 0) (mul $most .Values.autoscaling.requestsPerEngine)) }}
{{- end }}
{{- range $found.pools }}
{{- $scaling := .Values.autoscaling }}
{{- if $scaling.enabled }}
{{- $set := printf "%s-%s" (include "patchswarm.name" .) .Set }}
{{- $format := .Values.hosts.format | default "" | lower }}
{{- $load := "max(patchswarm_route_engine_running_requests + patchswarm_route_engine_waiting_requests) + sum(patchswarm_route_queued_requests)" }}
{{- $refused := "sum(increase(patchswarm_route_refused_requests_total[2m]))" }}
{{- if or $format $.Values.pools }}
{{- $ownLoad := regexReplaceAll "_route_(\\w+)" $load "_route_format_${1}{OWN}" }}
{{- $ownRefused := regexReplaceAll "_route_(\\w+)" $refused "_route_format_${1}{OWN}" }}
{{- /* A request that was refused for another format must not wake this pool. */}}
{{- $ownRefused = printf "%s + clamp_min(%s - %s, 0)" $ownRefused $refused (replace "{OWN}" "" $ownRefused) }}
{{- /* A pool that names no format may serve a stream that has none. */}}
{{- $load = empty $format | ternary (printf "%s or %s" $ownLoad $load) $ownLoad }}
{{- $load = printf "(%s) * %d / %d" $load (mul $scaling.maxReplicas $scaling.requestsPerEngine) (get $capacity $format) }}
{{- $refused = empty $format | ternary (printf "%s or %s" $ownRefused $refused) $ownRefused }}
{{- end }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{- include "patchswarm.metadata" (list . "serve" .Set) | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $set }}}
  minReplicaCount: {{ int $scaling.minReplicas }}
  maxReplicaCount: {{ int $scaling.maxReplicas }}
  cooldownPeriod: {{ int $scaling.cooldownSeconds }}
  initialCooldownPeriod: {{ int $scaling.cooldownSeconds }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown: {stabilizationWindowSeconds: {{ min $scaling.cooldownSeconds 3600 }}} # the most that Kubernetes takes
  triggers:
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: {{ $scaling.prometheus | default (printf "http://prometheus-operated.%s:9090" .Values.monitoring.namespace) | quote }}
        threshold: {{ int $scaling.requestsPerEngine | quote }}
        ignoreNullValues: "false"
        # The unanswered requests. The last term wakes a fleet without hosts.
        query: {{ include "patchswarm.scoped" (list . (printf "%s + clamp_max(%s, 1)" $load $refused))
          | replace "OWN" (empty $format | ternary `main="true"` (printf "format=%q" $format)) | quote }}
{{- end }}
{{- end }}
