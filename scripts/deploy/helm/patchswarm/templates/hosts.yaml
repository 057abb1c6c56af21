{{- /*
There is one StatefulSet for each rank, and the pods with the same ordinal are one engine. No pod is ready before its engine
is, so all StatefulSets roll in step, one engine at a time. A StatefulSet for each engine would restart all engines at once.
*/}}
{{- $name := include "patchswarm.name" . }}
{{- $hosts := .Values.hosts }}
{{- $pods := int .Values.engine.pods }}
{{- $engines := include "patchswarm.engines" . }}
{{- $revision := include "patchswarm.host" (list . 0 "") | fromYaml | toJson | sha256sum | trunc 12 }}
{{- $downloads := regexMatch "^[^/]" $hosts.base }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "patchswarm.metadata" (list . "serve" "serve") | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- include "patchswarm.textMap" . | nindent 4 }}
  {{- end }}
---
{{ include "patchswarm.peerService" (list . "serve" "serve") }}
---
{{ include "patchswarm.disruptionBudget" (list . "serve" (eq $pods 1 | ternary "10%" 1)) }}
{{- range $rank := until $pods }}
{{- $suffix := eq $rank 0 | ternary "serve" (printf "serve-rank%d" $rank) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "patchswarm.metadata" (list $ "serve" $suffix) | nindent 2 }}
  annotations: {patchswarm/replicas: {{ $.Values.autoscaling.enabled | ternary "auto" (int $hosts.replicas) | quote }}}
spec:
  serviceName: {{ $name }}-serve
  {{- with $engines }}
  replicas: {{ . }}
  {{- end }}
  podManagementPolicy: Parallel # otherwise each pod would wait until the one before it serves
  minReadySeconds: 25 # the routers must hear of a new host before the next one stops, and one good probe lasts 20 s
  {{- if and (eq $pods 1) (ge (int $engines) 20) }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 10%}}
  {{- end }}
  selector:
    matchLabels: {{- include "patchswarm.selector" (list $ "serve") | nindent 6 }}
      patchswarm/rank: {{ quote $rank }}
  template: {{- include "patchswarm.host" (list $ $rank $revision) | nindent 4 }}
  volumeClaimTemplates:
    {{- $home := $hosts.storage | default (include "patchswarm.sized" (list $ 2.5 2)) }}
    {{- $cache := $hosts.cacheStorage | default (include "patchswarm.sized" (list $ (ternary 1.1 0 $downloads) 50)) }}
    {{- include "patchswarm.claim" (list $ $suffix "home" $home) | nindent 4 }}
    {{- include "patchswarm.claim" (list $ $suffix "cache" $cache) | nindent 4 }}
{{- end }}
