{{- if .Values.networkPolicy.enabled }}
{{- range $component := empty .Values.join.secret | ternary (list "head" "route" "serve") (list "serve") }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "patchswarm.metadata" (list $ . .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "patchswarm.selector" (list $ .) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{protocol: TCP, port: 7340}] # mutual TLS is what lets nodes in
    {{- if eq . "route" }}
    - ports: [{protocol: TCP, port: 8100}] # whoever connects can pause the fleet
      from:
        {{- with $.Values.networkPolicy.clients }}{{ toYaml . | nindent 8 }}{{ else }}
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: NotIn, values: [serve]}
        {{- end }}
    {{- else if eq . "serve" }}
    - ports: [{protocol: TCP, port: 9000}] # the gateway has no token
      from:
        - podSelector:
            matchLabels: {{- include "patchswarm.selector" (list $ "route") | nindent 14 }}
    {{- end }}
    {{- if $.Values.monitoring.enabled }}
    - ports: [{protocol: TCP, port: 7343}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote $.Values.monitoring.namespace }}}
    {{- end }}
{{- end }}
{{- $found := dict }}
{{- include "patchswarm.pools" (list . $found) }}
{{- range $pool := $found.pools }}
{{- if gt (int .Values.engine.pods) 1 }}
{{- /* An engine that this upgrade removes keeps its policy while it finishes its requests. */}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-%s" (include "patchswarm.name" .) .Set) }}
{{- range max .Values.hosts.replicas (dig "spec" "replicas" 0 $live) | int | until }}
{{- $engine := set (include "patchswarm.selector" (list $ "serve") | fromYaml) "apps.kubernetes.io/pod-index" (toString .) }}
{{- $selector := printf "matchLabels: %s" (toJson $engine) }}
{{- with include "patchswarm.inPool" $pool }}{{ $selector = printf "%s, matchExpressions: %s" $selector . }}{{ end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "patchswarm.metadata" (list $ "serve" (printf "engine-%s" (include "patchswarm.rank" (list $pool .)))) | nindent 2 }}
spec:
  podSelector: {{ printf "{%s}" $selector }}
  policyTypes: [Ingress]
  ingress: # an engine's ranks use any port, without authentication
    - from:
        - podSelector: {{ printf "{%s}" $selector }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
