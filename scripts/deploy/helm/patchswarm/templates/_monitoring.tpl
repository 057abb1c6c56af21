{{/*
(list $ VALUES TOKEN): the sidecar that gives Prometheus a pod's metrics and nothing else. The daemon's API is on a socket,
and the ports of the router and the gateway also take requests. TOKEN has the variables that give the gateway's token.
*/}}
{{- define "patchswarm.metrics" -}}
{{- if (first .).Values.monitoring.enabled -}}
initContainers:
  - name: metrics
    restartPolicy: Always
    {{- include "patchswarm.container" (initial .) | nindent 4 }}
    command:
      - sh
      - -ec
      - |
        {{- if last . }}
        export TOKEN="$$(printf %s "$PATCHSWARM_GATEWAY_TOKEN" | cat "${PATCHSWARM_SERVE_TOKEN_FILE:--}" | tr -cd ' -~' | sed 's/^ *//')"
        {{- end }}
        echo "$0" >/dev/shm/metrics.cfg; PATH=$PATH:/usr/sbin; exec haproxy -db -f /dev/shm/metrics.cfg
      - |
        global
          maxconn 64
          nbthread 1
        listen metrics
          mode http
          bind :7343
          timeout connect 5s
          timeout client 30s
          timeout server 30s
          retries 0
          http-request deny unless METH_GET { path /metrics /patchswarm/metrics /patchswarm/router/metrics }
          http-request set-header Host localhost
          {{- if last . }}
          http-request set-header Authorization "Bearer %[env(TOKEN)]" if { path /patchswarm/metrics }
          {{- end }}
          use-server gateway if { path /patchswarm/metrics }
          use-server router if { path /patchswarm/router/metrics }
          server daemon /var/lib/patchswarm/home/patchswarm.sock
          server gateway 127.0.0.1:9000 weight 0
          server router 127.0.0.1:8100 weight 0
    env:
      {{- include "patchswarm.noGpus" dict | nindent 6 }}
      {{- with last . }}{{ include "patchswarm.env" (dict "env" .) | nindent 6 }}{{ end }}
    ports:
      - {name: metrics, containerPort: 7343}
    resources: {requests: {cpu: 10m, memory: 128Mi}, limits: {memory: 128Mi}}
    volumeMounts:
      - {name: home, mountPath: /var/lib/patchswarm, readOnly: true}
      {{- if hasKey (last .) "PATCHSWARM_SERVE_TOKEN_FILE" }}
      {{- with (index . 1).volumeMounts }}{{ toYaml . | nindent 6 }}{{ end }}
      {{- end }}
{{- end }}
{{- end }}

{{/* (list $ QUERY): PromQL that sees only this release's series, since two releases may have streams of one name. */}}
{{- define "patchswarm.scoped" -}}
{{- $release := (first .).Release }}
{{- $scope := printf "${1}{namespace=%q,release=%q}" $release.Namespace $release.Name }}
{{- regexReplaceAll "\\b(up|patchswarm_\\w+)\\b" (last .) $scope | replace "}{" "," }}
{{- end }}
