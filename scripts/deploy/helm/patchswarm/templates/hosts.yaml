{{- /*
A pool has one StatefulSet for each rank, and the pods with the same ordinal are one engine. No pod is ready before its engine
is, so its StatefulSets roll in step, one engine at a time. A StatefulSet for each engine would restart all engines at once.
*/}}
{{- $name := include "patchswarm.name" . }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "patchswarm.metadata" (list . "serve" "serve") | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- include "patchswarm.textMap" . | nindent 4 }}
  {{- end }}
---
{{ include "patchswarm.peerService" (list . "serve" "serve") }}
{{- $found := dict }}
{{- include "patchswarm.pools" (list . $found) }}
{{- range $pool := $found.pools }}
{{- $hosts := .Values.hosts }}
{{- $pods := int .Values.engine.pods }}
{{- $engines := include "patchswarm.engines" . }}
{{- $revision := include "patchswarm.host" (list . 0 "") | fromYaml | toJson | sha256sum | trunc 12 }}
{{- $downloads := regexMatch "^[^/]" $hosts.base }}
---
{{ include "patchswarm.disruptionBudget" (list . "serve" (eq $pods 1 | ternary "10%" 1)) }}
{{- range $rank := until $pods }}
{{- $suffix := eq $rank 0 | ternary $pool.Set (printf "%s-rank%d" $pool.Set $rank) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "patchswarm.metadata" (list $pool "serve" $suffix) | nindent 2 }}
  annotations: {patchswarm/replicas: {{ $pool.Values.autoscaling.enabled | ternary "auto" (int $hosts.replicas) | quote }}}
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
    matchLabels: {{- include "patchswarm.selector" (list $pool "serve") | nindent 6 }}
      patchswarm/rank: {{ include "patchswarm.rank" (list $pool $rank) | quote }}
  template: {{- include "patchswarm.host" (list $pool $rank $revision) | nindent 4 }}
  volumeClaimTemplates:
    {{- $home := $hosts.storage | default (include "patchswarm.sized" (list $pool 2.5 2)) }}
    {{- $cache := $hosts.cacheStorage | default (include "patchswarm.sized" (list $pool (ternary 1.1 0 $downloads) 50)) }}
    {{- include "patchswarm.claim" (list $pool $suffix "home" $home) | nindent 4 }}
    {{- include "patchswarm.claim" (list $pool $suffix "cache" $cache) | nindent 4 }}
{{- end }}
{{- end }}
