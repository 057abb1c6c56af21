{{/* A helper takes the root context, or the list that its comment shows. */}}

{{/* The start of every name. A Service's name starts with a letter and has no dot, and a StatefulSet's has at most 52 characters. */}}
{{- define "patchswarm.name" -}}
{{- if regexMatch "^[a-z][a-z0-9-]{0,35}$" .Release.Name -}}
{{ .Release.Name }}
{{- else -}}
{{ regexReplaceAll "^([0-9])" .Release.Name "r${1}" | replace "." "-" | trunc 29 }}-{{ sha256sum .Release.Name | trunc 6 }}
{{- end -}}
{{- end }}

{{- define "patchswarm.domain" -}}
{{ .Release.Namespace }}.svc.{{ trimSuffix "." .Values.clusterDomain }}
{{- end }}

{{/* A scalar as text. Helm reads the numbers of a values file as floats, and would print 20270102 with an exponent. */}}
{{- define "patchswarm.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* A scalar as a quoted argument or variable, in which Kubernetes expands no $(NAME). */}}
{{- define "patchswarm.literal" -}}
{{ include "patchswarm.text" . | replace "$" "$$" | quote }}
{{- end }}

{{/* A map whose values must be text, although --set has made numbers or booleans of them. */}}
{{- define "patchswarm.textMap" -}}
{{- $texts := dict }}
{{- range $key, $value := . }}{{ $_ := set $texts $key (include "patchswarm.text" $value) }}{{ end }}
{{- toYaml $texts }}
{{- end }}

{{- define "patchswarm.stream" -}}
{{ include "patchswarm.text" .Values.stream }}
{{- end }}

{{- define "patchswarm.site" -}}
{{ include "patchswarm.text" .Values.site | default "kubernetes" }}
{{- end }}

{{- define "patchswarm.joinSecret" -}}
{{ .Values.join.secret | default (printf "%s-join" (include "patchswarm.name" .)) }}
{{- end }}

{{/* HOST or HOST:PORT as HOST:PORT. */}}
{{- define "patchswarm.address" -}}
{{ . }}{{ if not (regexMatch ":[0-9]+$" .) }}:7340{{ end }}
{{- end }}

{{/* (list NAME SIZE): the bytes in a size, read as `--model-size` reads it. */}}
{{- define "patchswarm.bytes" -}}
{{- $given := include "patchswarm.text" (last .) }}
{{- $text := $given | trim | lower }}
{{- if not (regexMatch "^([0-9]+[.]?[0-9]*|[.][0-9]+) *([kmgtp]i?(b|bytes?)?|bytes?)$|^[0-9]{5,}$" $text) }}
{{- fail (printf "%s is %q, which is not a size; write for example 16GB, 16Gi or 1.5TB" (first .) $given) }}
{{- end }}
{{- $bytes := regexFind "^[0-9.]+" $text | float64 }}
{{- range get (dict "k" 1 "m" 2 "g" 3 "t" 4 "p" 5) (regexFind "[a-z]" $text) | int | until }}
{{- $bytes = mulf $bytes (contains "i" $text | ternary 1024 1000) }}
{{- end }}
{{- if or (lt $bytes 1.0) (gt $bytes 1e17) }}{{ fail (printf "%s is %q, but must be between 1 byte and 100PB" (first .) $given) }}{{ end }}
{{- round $bytes 0 | int64 }}
{{- end }}

{{- define "patchswarm.modelBytes" -}}
{{ include "patchswarm.bytes" (list "modelSize" (required "set modelSize to the size of the model's files, such as 16GB" .Values.modelSize)) }}
{{- end }}

{{/* (list $ FACTOR GIB): FACTOR x the model + GIB, as a quantity. */}}
{{- define "patchswarm.sized" -}}
{{ divf (mulf (include "patchswarm.modelBytes" (first .)) (index . 1)) 1073741824 | addf (last .) | ceil | int64 }}Gi
{{- end }}

{{/* (list $ COMPONENT). Pods have only these labels, so that a new version of the chart restarts nothing. */}}
{{- define "patchswarm.selector" -}}
app.kubernetes.io/name: patchswarm
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* (list $ COMPONENT) */}}
{{- define "patchswarm.labels" -}}
{{ include "patchswarm.selector" . }}
app.kubernetes.io/managed-by: {{ (first .).Release.Service }}
helm.sh/chart: patchswarm-{{ (first .).Chart.Version | replace "+" "_" }}
{{- end }}

{{/* (list $ COMPONENT SUFFIX): an object's name, namespace and, last, its labels. */}}
{{- define "patchswarm.metadata" -}}
name: {{ include "patchswarm.name" (first .) }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "patchswarm.labels" (initial .) | nindent 2 }}
{{- end }}

{{/* (list $ COMPONENT VALUES): a pod's annotations and, last, its labels. VALUES is a section such as .Values.head. */}}
{{- define "patchswarm.podMetadata" -}}
{{- with (last .).podAnnotations -}}
annotations: {{- include "patchswarm.textMap" . | nindent 2 }}
{{ end -}}
{{- $own := include "patchswarm.selector" (initial .) | fromYaml -}}
labels: {{- include "patchswarm.textMap" (merge $own ((last .).podLabels | default dict)) | nindent 2 }}
{{- end }}

{{/* (list $ COMPONENT VALUES TOLERATIONS): what all pods' specs share. */}}
{{- define "patchswarm.pod" -}}
{{- $root := first . }}
{{- $values := index . 2 -}}
enableServiceLinks: false # they would set PATCHSWARM_* and VLLM_PORT
shareProcessNamespace: true # as PID 1, a Python that is still starting would miss SIGTERM
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - {{ kindIs "map" . | ternary . (dict "name" .) | toJson }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick $values "priorityClassName" "runtimeClassName" "schedulerName" }}
{{- if $value }}
{{ $key }}: {{ quote $value }}
{{- end }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{- include "patchswarm.textMap" . | nindent 2 }}
{{- end }}
{{- with concat ($values.tolerations | default list) (last .) }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
affinity:
  {{- with $values.affinity }}{{ toYaml . | nindent 2 }}{{ end }}
  {{- if not (hasKey ($values.affinity | default dict) "podAntiAffinity") }}
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "patchswarm.selector" (slice . 0 2) | nindent 14 }}
  {{- end }}
{{- end }}

{{/* The pods' user, or nothing if the cluster chooses it. With --reuse-values from 0.5.0, the value is missing. */}}
{{- define "patchswarm.user" -}}
{{ if ne (toString .Values.user) "cluster" }}{{ .Values.user | default 10001 | int }}{{ end }}
{{- end }}

{{/* (list USER IS_HOME_ON_CLAIM). On an emptyDir, fsGroup could open the keys to the group again. */}}
{{- define "patchswarm.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  {{- with first . }}
  runAsUser: {{ . }}
  runAsGroup: {{ . }}
  {{- end }}
  {{- if last . }}
  {{- with first . }}
  fsGroup: {{ . }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch # otherwise each start would make the keys readable by the group
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* (list $ VALUES): a container's image and rights. */}}
{{- define "patchswarm.container" -}}
image: {{ (last .).image | default (first .).Values.image | quote }}
{{- with (first .).Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* (list VALUES REQUESTS): resources with default requests. A limit replaces the default, which might exceed it. */}}
{{- define "patchswarm.resources" -}}
{{- $given := (first .).resources | default dict | deepCopy }}
{{- $requests := $given.requests | default dict }}
{{- range $name, $amount := last . }}
{{- if not (or (hasKey $requests $name) (hasKey ($given.limits | default dict) $name)) }}{{ $_ := set $requests $name $amount }}{{ end }}
{{- end -}}
resources: {{- set $given "requests" $requests | toYaml | nindent 2 }}
{{- end }}

{{/* Takes VALUES: the items of a container's env. */}}
{{- define "patchswarm.env" -}}
- {name: PATCHSWARM_HOME, value: /var/lib/patchswarm/home} # the volume's own root belongs to root
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
{{- range $name, $value := .env }}
{{- if kindIs "map" $value }}
- {name: {{ quote $name }}, valueFrom: {{ toJson $value }}}
{{- else if not (kindIs "invalid" $value) }}
- {name: {{ quote $name }}, value: {{ include "patchswarm.literal" $value }}}
{{- end }}
{{- end }}
{{- end }}

{{/* Takes VALUES: an item of env. CUDA images set "all", which gives a container that asks for no GPU those of its node. */}}
{{- define "patchswarm.noGpus" -}}
{{- if not (hasKey (.env | default dict) "NVIDIA_VISIBLE_DEVICES") -}}
- {name: NVIDIA_VISIBLE_DEVICES, value: void}
{{- end }}
{{- end }}

{{- define "patchswarm.mirrorCredentials" -}}
{{- with .Values.mirror.secret -}}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
{{- end }}

{{/*
(list $ SUFFIX CLAIM SIZE): an item of a StatefulSet's volumeClaimTemplates. These cannot be changed, so an upgrade keeps
one that is large enough, and otherwise fails before it has changed anything.
*/}}
{{- define "patchswarm.claim" -}}
{{- $root := first . }}
{{- $set := printf "%s-%s" (include "patchswarm.name" $root) (index . 1) }}
{{- $claim := index . 2 }}
{{- $what := printf "the storage for the claim %q of %s" $claim $set }}
{{- $bytes := include "patchswarm.bytes" (list $what (last .)) | int64 }}
{{- $size := printf "%dGi" (div (add $bytes 1073741823) 1073741824) }}
{{- /* Before 1.32, most CSI drivers apply no fsGroup to a ReadWriteOncePod volume. */}}
{{- $mode := semverCompare ">=1.32-0" $root.Capabilities.KubeVersion.Version | ternary "ReadWriteOncePod" "ReadWriteOnce" }}
{{- $remedy := printf "Run `kubectl delete statefulset %s --namespace %s --cascade=orphan`, which keeps the pods, and repeat this command" $set $root.Release.Namespace }}
{{- range lookup "apps/v1" "StatefulSet" $root.Release.Namespace $set | dig "spec" "volumeClaimTemplates" list }}
{{- if eq .metadata.name $claim }}
{{- $has := .spec.resources.requests.storage }}
{{- $mode = first .spec.accessModes }}
{{- if lt (include "patchswarm.bytes" (list $what $has) | int64) $bytes }}
{{- fail (printf "%s is %s, and these values need %s. Enlarge the existing claims. %s" $what $has $size $remedy) }}
{{- else if or (ne (.spec.storageClassName | default "") $root.Values.storageClass) (ne $mode ($root.Values.accessMode | default $mode)) }}
{{- fail (printf "storageClass or accessMode has changed, which can apply only to new claims. %s" $remedy) }}
{{- end }}
{{- $size = $has }}
{{- end }}
{{- end -}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: {{ $claim }}}
  spec:
    accessModes: [{{ $root.Values.accessMode | default $mode }}]
    {{- with $root.Values.storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources: {requests: {storage: {{ $size }}}}
{{- end }}

{{/*
(list $ SERVICE): the arguments that `serve` and `route` share. A pod's IP address works before DNS has caught up, and its
name after all pods have restarted. The name is left out if the first cluster may have it too, or if it may make the
address longer than 128 characters.
*/}}
{{- define "patchswarm.nodeArguments" -}}
{{- $root := first . }}
{{- $name := include "patchswarm.name" $root }}
{{- $rest := printf "%s-%s.%s:7340" $name (last .) (include "patchswarm.domain" $root) -}}
- --reconfigure
- {{ include "patchswarm.literal" (print "--site=" (include "patchswarm.site" $root)) }}
- --stream={{ include "patchswarm.stream" $root }}
- --grace={{ int $root.Values.graceSeconds }}s
- --proxy= # clears one that is no longer in args
- --advertise=$(POD_IP):7340
{{- if and (not $root.Values.join.secret) (le (len (print $name "-" ($root.Set | default "serve") "-rank99-9999." $rest)) 128) }}
- --advertise=$(POD_NAME).{{ $rest }}
{{- end }}
{{- end }}

{{/* (list VALUES DEFAULTS): the env of `serve` or `route`, whose startup probes must outlast this wait for the head. */}}
{{- define "patchswarm.nodeEnv" -}}
{{- $env := dict "POD_IP" (dict "fieldRef" (dict "fieldPath" "status.podIP")) "PATCHSWARM_RETRY_S" 1800 }}
{{- $_ := set $env "POD_INDEX" (dict "fieldRef" (dict "fieldPath" "metadata.labels['apps.kubernetes.io/pod-index']")) }}
{{- range list (last .) (first .).env }}{{ range $name, $value := . }}{{ $_ := set $env $name $value }}{{ end }}{{ end }}
{{- include "patchswarm.env" (dict "env" $env) }}
{{- end }}

{{/* (list $ COMPONENT SUFFIX): the Service that gives pods their names. Peers dial them before they are ready. */}}
{{- define "patchswarm.peerService" -}}
apiVersion: v1
kind: Service
metadata: {{- include "patchswarm.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "patchswarm.selector" (initial .) | nindent 4 }}
  ports:
    - {name: fleet, port: 7340, targetPort: fleet}
{{- end }}

{{/* (list $ COMPONENT MAX_UNAVAILABLE), where $ may be a pool. */}}
{{- define "patchswarm.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "patchswarm.metadata" (append (initial .) ((first .).Set | default (index . 1))) | nindent 2 }}
spec:
  maxUnavailable: {{ last . }}
  unhealthyPodEvictionPolicy: AlwaysAllow # a pod that serves nothing must not block a drain
  selector:
    matchLabels: {{- include "patchswarm.selector" (initial .) | nindent 6 }}
    {{- with and (first .).Set (include "patchswarm.inPool" (first .)) }}
    matchExpressions: {{ . }}
    {{- end }}
{{- end }}

{{/*
Takes a pool: its number of engines. That is the current one, unless hosts.replicas has changed. Any other would undo the work of `kubectl scale`
or KEDA, or under Helm 4 conflict with it. It is empty under KEDA if the cluster cannot be read.
*/}}
{{- define "patchswarm.engines" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-%s" (include "patchswarm.name" .) .Set) }}
{{- $given := int .Values.hosts.replicas | toString }}
{{- if and $live (or .Values.autoscaling.enabled (eq (dig "metadata" "annotations" "patchswarm/replicas" "" $live) $given)) }}
{{- int $live.spec.replicas }}
{{- else if not .Values.autoscaling.enabled }}
{{- $given }}
{{- end }}
{{- end }}
