{{- $found := dict }}
{{- include "patchswarm.pools" (list . $found) }}
{{- $capacity := 0 }}
{{- range $found.pools }}{{ with .Values.autoscaling }}
{{- if .enabled }}{{ $capacity = add $capacity (mul .maxReplicas .requestsPerEngine) }}{{ end }}
{{- end }}{{ end }}
{{- range $found.pools }}
{{- $scaling := .Values.autoscaling }}
{{- if $scaling.enabled }}
{{- $set := printf "%s-%s" (include "patchswarm.name" .) .Set }}
{{- $engines := "max(patchswarm_route_engine_running_requests + patchswarm_route_engine_waiting_requests)" }}
{{- $share := "" }}
{{- if $.Values.pools }}{{/* A pool counts its own engines' requests, and a share of the routers' queues. */}}
{{- $engines = printf `(sum(patchswarm_gateway_active_requests{instance=~"%s-[0-9]+"}) or vector(0))` $set }}
{{- $share = printf " * %d / %d" (mul $scaling.maxReplicas $scaling.requestsPerEngine) $capacity }}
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
        query: {{ include "patchswarm.scoped" (list . (cat
          $engines
          (print "+ sum(patchswarm_route_queued_requests)" $share)
          "+ clamp_max(sum(increase(patchswarm_route_refused_requests_total[2m])), 1)"
        )) | quote }}
{{- end }}
{{- end }}
