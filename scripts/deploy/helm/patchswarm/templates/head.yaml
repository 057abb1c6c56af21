{{- if not .Values.join.secret }}
{{- $name := include "patchswarm.name" . }}
{{- $head := .Values.head }}
{{- $keepsCopy := kindIs "bool" $head.keepCopy | ternary $head.keepCopy (not .Values.mirror.url) }}
{{- $model := dict "Values" (dict "modelSize" (include "patchswarm.allFormats" .)) }}
{{- $storage := $head.storage | default (include "patchswarm.sized" (list $model 2.5 2)) }}
{{- $requests := dict "cpu" "2" "memory" "4Gi" }}
{{- $tolerations := list }}
{{- $isFenced := ne (toString .Values.mirror.fence) "false" }}
{{- if $head.replaceable }}
{{- if not $isFenced }}{{ fail "head.replaceable needs mirror.fence, because two pods of such a head can run at once" }}{{ end }}
{{- if not .Values.mirror.url }}{{ fail "head.replaceable needs mirror.url, because such a head has no claim" }}{{ end }}
{{- $room := or $head.storage $keepsCopy | empty | ternary (include "patchswarm.sized" (list $model 0.1 2)) $storage }}
{{- $_ := set $requests "ephemeral-storage" (include "patchswarm.bytes" (list "head.storage" $room)) }}
{{- range list "unreachable" "not-ready" }}
{{- $tolerations = append $tolerations (dict "key" (print "node.kubernetes.io/" .) "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 10) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata: {{- include "patchswarm.metadata" (list $ "head" "head") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "patchswarm.selector" (list $ "head") | nindent 4 }}
  ports:
    - {name: fleet, port: 7340, targetPort: fleet}
---
apiVersion: apps/v1
{{- /* Unlike a StatefulSet, a Deployment replaces the pod of a node that no longer answers. */}}
kind: {{ $head.replaceable | ternary "Deployment" "StatefulSet" }}
metadata: {{- include "patchswarm.metadata" (list $ "head" "head") | nindent 2 }}
spec:
  replicas: 1 # a second pod would replace the first
  {{- if $head.replaceable }}
  # Recreate would wait for a pod on a lost node. This stops the old pod without waiting, and the fence orders the two.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  {{- else }}
  serviceName: {{ $name }}-head
  podManagementPolicy: Parallel # so that an upgrade also replaces a pod that cannot start
  volumeClaimTemplates: {{- include "patchswarm.claim" (list $ "head" "home" $storage) | nindent 4 }}
  {{- end }}
  selector:
    matchLabels: {{- include "patchswarm.selector" (list $ "head") | nindent 6 }}
  template:
    metadata: {{- include "patchswarm.podMetadata" (list $ "head" $head) | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}-head
      automountServiceAccountToken: true
      {{- include "patchswarm.pod" (list $ "head" $head $tolerations) | nindent 6 }}
      {{- include "patchswarm.podSecurity" (list (include "patchswarm.user" $) (not $head.replaceable)) | nindent 6 }}
      containers:
        - name: head
          {{- include "patchswarm.container" (list $ $head) | nindent 10 }}
          command: [patchswarm, head]
          args:
            - --secrets={{ $name }}
            - --pod=$(POD_UID)
            - {{ include "patchswarm.literal" (print "--stream=" (include "patchswarm.stream" .)) }}
            - {{ include "patchswarm.literal" (print "--site=" (include "patchswarm.site" .)) }}
            - --advertise={{ $name }}-head.{{ include "patchswarm.domain" . }}:7340
            {{- with .Values.expose.head }}
            - {{ print "--advertise=" (include "patchswarm.address" .) | quote }}
            {{- end }}
            {{- with .Values.mirror.url }}
            - {{ include "patchswarm.literal" (print "--mirror=" .) }}
            {{- end }}
            {{- if not $isFenced }}
            - --no-fence
            {{- end }}
            {{- if $keepsCopy }}
            - --keep-copy
            {{- end }}
            {{- if $head.trustHosts }}
            - --trust-hosts
            {{- end }}
          env:
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            {{- include "patchswarm.env" $head | nindent 12 }}
            {{- include "patchswarm.noGpus" $head | nindent 12 }}
          {{- include "patchswarm.mirrorCredentials" . | nindent 10 }}
          ports:
            - {name: fleet, containerPort: 7340}
          {{- include "patchswarm.resources" (list $head $requests) | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: home, mountPath: /var/lib/patchswarm}
            - {name: cache, mountPath: /var/cache/patchswarm}
            - {name: scratch, mountPath: /tmp}
            {{- with $head.volumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
          startupProbe: # no readiness probe, because nodes must reach a head that is still catching up
            exec: {command: [python3, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 5
            timeoutSeconds: 30
            failureThreshold: 360
          livenessProbe:
            exec: {command: [python3, -m, patchswarm.daemon.client.probe, healthz]}
            periodSeconds: 10
            timeoutSeconds: 30
            failureThreshold: 9 # a head on a busy node is slow, but one that is frozen stops all publishes
      {{- include "patchswarm.metrics" (list $ $head dict) | nindent 6 }}
      volumes:
        {{- if $head.replaceable }}
        - {name: home, emptyDir: {}}
        {{- end }}
        - {name: cache, emptyDir: {}}
        - {name: scratch, emptyDir: {}}
        {{- with $head.volumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- end }}
