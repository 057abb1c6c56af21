{{- /* Hosts open a tunnel to every router, so each has its own Service. Only the peer port, with mutual TLS, is exposed. */}}
{{- $expose := .Values.expose }}
{{- if $expose.type }}
{{- $targets := dict "head" $expose.head }}
{{- range until (int .Values.routers.replicas) }}{{ $_ := set $targets (printf "route-%d" .) "" }}{{ end }}
{{- range $index, $address := $expose.routers }}{{ $_ := set $targets (printf "route-%d" $index) $address }}{{ end }}
{{- range $target, $address := $targets }}
{{- $component := splitList "-" $target | first }}
{{- $port := include "patchswarm.address" $address | splitList ":" | last }}
---
apiVersion: v1
kind: Service
metadata: {{- include "patchswarm.metadata" (list $ $component (print $target "-external")) | nindent 2 }}
  {{- with $expose.annotations }}
  annotations: {{- include "patchswarm.textMap" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $expose.type }}
  publishNotReadyAddresses: true
  selector: {{- include "patchswarm.selector" (list $ $component) | nindent 4 }}
    {{- if eq $component "route" }}
    statefulset.kubernetes.io/pod-name: {{ include "patchswarm.name" $ }}-{{ $target }}
    {{- end }}
  ports:
    - name: fleet
      targetPort: 7340
      port: {{ eq $expose.type "LoadBalancer" | ternary $port 7340 }}
      {{- if and $address (eq $expose.type "NodePort") }}
      nodePort: {{ $port }}
      {{- end }}
{{- end }}
{{- end }}
