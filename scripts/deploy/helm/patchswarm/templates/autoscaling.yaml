{{- $scaling := .Values.autoscaling }}
{{- if $scaling.enabled }}
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{- include "patchswarm.metadata" (list . "serve" "serve") | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ include "patchswarm.name" . }}-serve}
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
          "max(patchswarm_route_engine_running_requests + patchswarm_route_engine_waiting_requests)"
          "+ sum(patchswarm_route_queued_requests)"
          "+ clamp_max(sum(increase(patchswarm_route_refused_requests_total[2m])), 1)"
        )) | quote }}
{{- end }}
