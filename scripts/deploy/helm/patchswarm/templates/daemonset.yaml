{{- if .Values.daemonSet.enabled }}
{{- $values := deepCopy .Values.daemonSet }}
{{- $_ := set $values "nodeSelector" ($values.nodeSelector | default (dict "nvidia.com/gpu.present" "true")) }}
{{- /* A namespace has no dot, so no two releases get the same folder. The socket's path must fit into 107 bytes. */}}
{{- $folder := printf "patchswarm-%s.%s" .Release.Namespace .Release.Name }}
{{- if gt (len $folder) 64 }}{{ $folder = printf "%s-%s" (trunc 51 $folder) (sha256sum $folder | trunc 12) }}{{ end }}
{{- $home := $values.homePath | default (print "/var/lib/" $folder) | clean }}
{{- $slots := $values.slotPath | default (print "/dev/shm/" $folder) | clean }}
{{- if or (eq $home $slots) (not (and (contains "patchswarm" $home) (contains "patchswarm" $slots))) }}
{{- fail "daemonSet.homePath and slotPath must differ and contain 'patchswarm', because the pod becomes the owner of these folders" }}
{{- end }}
{{- $port := int $values.port }}
{{- $model := dict "Values" (dict "modelSize" (include "patchswarm.allFormats" .)) }}
{{- $requests := dict "cpu" "1" "memory" (include "patchswarm.sized" (list $model 2.1 2)) }}
{{- $gpus := dict "key" .Values.engine.gpuResource "operator" "Exists" "effect" "NoSchedule" }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "patchswarm.metadata" (list $ "node" "node") | nindent 2 }}
spec:
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 10%}}
  selector:
    matchLabels: {{- include "patchswarm.selector" (list $ "node") | nindent 6 }}
  template:
    metadata: {{- include "patchswarm.podMetadata" (list $ "node" $values) | nindent 6 }}
    spec:
      serviceAccountName: {{ include "patchswarm.name" . }}-serve
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 40 # a gateway inside the daemon needs its grace period
      hostNetwork: true # other sites can dial a node, but not a pod
      dnsPolicy: ClusterFirstWithHostNet
      {{- include "patchswarm.pod" (list $ "node" $values (list $gpus)) | nindent 6 }}
      {{- $user := include "patchswarm.user" $ | default "10001" }}{{/* the folders' owner must be known */}}
      {{- include "patchswarm.podSecurity" (list $user false) | nindent 6 }}
      initContainers:
        - name: folders
          {{- omit (include "patchswarm.container" (list $ $values) | fromYaml) "securityContext" | toYaml | nindent 10 }}
          command: [install, -d, -m0750, -o{{ $user }}, -g{{ $user }}, {{ $home }}, {{ $slots }}]
          env: {{- include "patchswarm.noGpus" $values | nindent 12 }}
          resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {memory: 64Mi}}
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN, FOWNER, DAC_OVERRIDE]}
          volumeMounts: &mounts # the node's own paths, because the daemon tells them to its clients
            - {name: home, mountPath: {{ $home }}}
            - {name: slots, mountPath: {{ $slots }}}
            - {name: cache, mountPath: /var/cache/patchswarm}
            - {name: scratch, mountPath: /tmp}
        - name: join
          {{- include "patchswarm.container" (list $ $values) | nindent 10 }}
          command: [sh, -ec, 'echo "$TOKEN" | patchswarm join - "$@"', sh]
          args:
            - --reconfigure
            - {{ include "patchswarm.literal" (print "--site=" (include "patchswarm.site" .)) }}
            - --listen=0.0.0.0:{{ $port }}
            - --advertise=$(HOST_IP):{{ $port }}
            - --slot-dir={{ $slots }}
            - --model-size={{ include "patchswarm.modelBytes" . }}
          env:
            - {name: PATCHSWARM_HOME, value: {{ $home }}}
            - {name: PATCHSWARM_RETRY_S, value: "1800"}
            - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: TOKEN, valueFrom: {secretKeyRef: {name: {{ include "patchswarm.joinSecret" . | quote }}, key: token}}}
            {{- include "patchswarm.noGpus" $values | nindent 12 }}
          {{- include "patchswarm.resources" (list $values $requests) | nindent 10 }}
          volumeMounts: *mounts
      containers:
        - name: daemon
          {{- include "patchswarm.container" (list $ $values) | nindent 10 }}
          command: [patchswarm, daemon]
          env:
            - {name: PATCHSWARM_HOME, value: {{ $home }}}
            {{- include "patchswarm.noGpus" $values | nindent 12 }}
          {{- include "patchswarm.mirrorCredentials" . | nindent 10 }}
          ports:
            - {name: fleet, containerPort: {{ $port }}, hostPort: {{ $port }}}
          {{- include "patchswarm.resources" (list $values $requests) | nindent 10 }}
          volumeMounts: *mounts
          startupProbe: # allows for rebuilding a damaged catalog
            exec: {command: [python3, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 120
          livenessProbe:
            exec: {command: [python3, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 15 # the probe itself is slow on a busy node
          readinessProbe:
            exec: {command: [python3, -m, patchswarm.daemon.client.probe, readyz, --stream={{ include "patchswarm.stream" . }}, --max-lag-time=2min]}
            timeoutSeconds: 10
      volumes:
        - {name: home, hostPath: {path: {{ $home }}, type: DirectoryOrCreate}}
        - {name: slots, hostPath: {path: {{ $slots }}, type: DirectoryOrCreate}}
        - {name: cache, emptyDir: {}}
        - {name: scratch, emptyDir: {}}
{{- end }}
