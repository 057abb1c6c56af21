{{/* (list POOL RANK REVISION): the template of a rollout host's pod. Whatever changes it restarts every engine. */}}
{{- define "patchswarm.host" -}}
{{- $root := first . }}
{{- $rank := index . 1 }}
{{- $values := $root.Values }}
{{- $hosts := deepCopy $values.hosts }}
{{- $name := include "patchswarm.name" $root }}
{{- $secret := include "patchswarm.joinSecret" $root }}
{{- $pods := int $values.engine.pods }}
{{- $gpus := int $values.engine.gpus }}
{{- $workers := max $gpus 1 }}
{{- $first := printf "%s-%s-$(POD_INDEX).%s-serve.%s" $name $root.Set $name (include "patchswarm.domain" $root) }}
{{- $tolerations := list }}
{{- if $gpus }}
{{- $tolerations = list (dict "key" $values.engine.gpuResource "operator" "Exists" "effect" "NoSchedule") }}
{{- $_ := merge $hosts (dict "resources" (dict "limits" (dict $values.engine.gpuResource $gpus))) }}
{{- end }}
{{- $token := pick ($hosts.env | default dict) "PATCHSWARM_GATEWAY_TOKEN" "PATCHSWARM_SERVE_TOKEN_FILE" }}
{{- range regexFindAll "(?m)^--token-file[=\n].*" (join "\n" $hosts.args) -1 }}
{{- $_ := set $token "PATCHSWARM_SERVE_TOKEN_FILE" (substr (len "--token-file=") -1 .) }}
{{- end }}
{{- $env := dict "PATCHSWARM_JOIN_TOKEN" (dict "secretKeyRef" (dict "name" $secret "key" "token")) }}
{{- if ne (include "patchswarm.user" $root) "10001" }}
{{- $_ := set $env "USER" "patchswarm" }}{{/* torch asks for the user's name, which the image does not have */}}
{{- end }}
{{- if gt $pods 1 }}
{{- $_ := set $env "PATCHSWARM_GROUP_SECRET" (dict "secretKeyRef" (dict "name" $secret "key" "group-token")) }}
{{- $_ := set $env (printf "%s_HOST_IP" (upper $values.engine.name)) (dict "fieldRef" (dict "fieldPath" "status.podIP")) }}
{{- end -}}
metadata: {{- include "patchswarm.podMetadata" (list $root "serve" $hosts) | nindent 2 }}
    patchswarm/rank: {{ include "patchswarm.rank" (list $root $rank) | quote }}
    {{- with $root.Pool }}
    patchswarm/pool: {{ quote . }}
    {{- end }}
spec:
  serviceAccountName: {{ $name }}-serve
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: {{ add $values.graceSeconds 90 }} # 30 s for serve, and time to unmap a large model
  {{- include "patchswarm.pod" (list $root "serve" $hosts $tolerations) | nindent 2 }}
  {{- include "patchswarm.podSecurity" (list (include "patchswarm.user" $root) true) | nindent 2 }}
  {{- include "patchswarm.metrics" (list $root $hosts $token) | nindent 2 }}
  containers:
    - name: serve
      {{- include "patchswarm.container" (list $root $hosts) | nindent 6 }}
      command: [patchswarm, serve]
      args:
        {{- include "patchswarm.nodeArguments" (list $root "serve") | nindent 8 }}
        - --engine={{ $values.engine.name }}
        - --model-size={{ include "patchswarm.modelBytes" $root }}
        - --listen=0.0.0.0:7340
        - --gateway-listen=0.0.0.0:9000
        - --gateway-advertise=$(POD_IP)
        - --start-timeout=2h
        {{- with $hosts.format }}
        - --format={{ . }}
        {{- end }}
        {{- with $hosts.base }}
        - {{ include "patchswarm.literal" (print "--base=" .) }}
        {{- end }}
        {{- range $hosts.args }}
        - {{ include "patchswarm.literal" . }}
        {{- end }}
        - --
        {{- $sizes := "(?m)^--?((tp|pp|dp|(tensor|pipeline|data)[-_]parallel)([-_]size)?|config)(=|$)" }}
        {{- if and (gt (mul $workers $pods) 1) (not (regexMatch $sizes (join "\n" $values.engine.args))) }}
        - --tensor-parallel-size={{ mul $workers $pods }}
        {{- end }}
        {{- if gt $pods 1 }}
        - --nnodes={{ $pods }}
        - --node-rank={{ $rank }}
        - {{ printf (eq $values.engine.name "vllm" | ternary "--master-addr=%s" "--dist-init-addr=%s:29500") $first }}
        {{- end }}
        {{- range $values.engine.args }}
        - {{ include "patchswarm.literal" . }}
        {{- end }}
      env:
        {{- include "patchswarm.nodeEnv" (list $hosts $env) | nindent 8 }}
        {{- if gt $pods 1 }}
        # Only pods of the same engine and the same template admit each other.
        - {name: PATCHSWARM_GROUP_TOKEN, value: "$(PATCHSWARM_GROUP_SECRET)-$(POD_INDEX)-{{ last . }}"}
        {{- end }}
      {{- include "patchswarm.mirrorCredentials" $root | nindent 6 }}
      ports:
        - {name: fleet, containerPort: 7340}
        - {name: gateway, containerPort: 9000}
      {{- $memory := include "patchswarm.sized" (list $root 0.5 (add 2 (mul 6 $workers))) }}
      {{- include "patchswarm.resources" (list $hosts (dict "cpu" (mul 2 $workers) "memory" $memory "ephemeral-storage" "1Gi")) | nindent 6 }}
      volumeMounts:
        - {name: home, mountPath: /var/lib/patchswarm}
        - {name: cache, mountPath: /var/cache/patchswarm}
        - {name: memory, mountPath: /dev/shm}
        - {name: scratch, mountPath: /tmp}
        {{- with $hosts.volumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
      # The gateway listens right after the join. serve restarts the engine and the daemon itself, so only readiness
      # depends on them, and no probe limits how long the weights and the engine take.
      startupProbe: {tcpSocket: {port: gateway}, periodSeconds: 3, failureThreshold: 800}
      livenessProbe:
        {{- if or $rank $token }}
        tcpSocket: {port: gateway} # only /health is open
        {{- else }}
        httpGet: {path: /patchswarm/metrics, port: gateway}
        {{- end }}
        periodSeconds: 20
        timeoutSeconds: 10
        failureThreshold: 15 # five minutes, because a restart costs a whole load
      readinessProbe:
        httpGet: {path: "/health?unpublished=ok&held=ok", port: gateway}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 4
  volumes:
    - {name: memory, emptyDir: {medium: Memory}}
    - {name: scratch, emptyDir: {sizeLimit: 20Gi}}
    {{- with $hosts.volumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
