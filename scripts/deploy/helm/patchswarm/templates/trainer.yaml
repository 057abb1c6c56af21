{{- if not .Values.join.secret }}
{{- $name := include "patchswarm.name" . }}
{{- $domain := include "patchswarm.domain" . }}
{{- $urls := list }}
{{- range until (int .Values.routers.replicas) }}
{{- $urls = append $urls (printf "http://%s-route-%d.%s-routers.%s:8100" $name . $name $domain) }}
{{- end }}
# The variables of a trainer's pods, for envFrom.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "patchswarm.metadata" (list . "trainer" "trainer") | nindent 2 }}
data:
  PATCHSWARM_STREAM: {{ include "patchswarm.stream" . | quote }}
  PATCHSWARM_ROUTER: http://{{ $name }}-route.{{ $domain }}:8100
  PATCHSWARM_ROUTERS: {{ join "," $urls | quote }}
  PATCHSWARM_RETRY_S: "1800"
{{- end }}
