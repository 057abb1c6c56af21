{{/*
(list $ RESULT): set RESULT.pools to one context for each pool, with `hosts` first. Each can stand in for the root: its
Values are the pool's, Pool is its name, and Set is the suffix of its first StatefulSet.
*/}}
{{- define "patchswarm.pools" -}}
{{- $root := first . }}
{{- $shared := pick $root "Release" "Chart" "Capabilities" }}
{{- $pools := list (merge (dict "Values" $root.Values "Pool" "" "Set" "serve") $shared) }}
{{- range $name, $pool := $root.Values.pools }}
{{- if not (kindIs "invalid" $pool) }}
{{- $values := omit $root.Values "hosts" }}
{{- $_ := set $values "hosts" (merge (dict "format" "" "base" "") (omit $root.Values.hosts "format" "base")) }}
{{- range $key, $value := $pool }}
{{- if has $key (list "engine" "autoscaling") }}
{{- $section := omit (get $values $key) }}
{{- range $inner, $given := $value }}{{ $_ := set $section $inner $given }}{{ end }}
{{- $_ := set $values $key $section }}
{{- else }}
{{- $_ := set (has $key (list "image" "modelSize") | ternary $values $values.hosts) $key $value }}
{{- end }}
{{- end }}
{{- $pools = append $pools (merge (dict "Values" $values "Pool" $name "Set" (print "serve-" $name)) $shared) }}
{{- end }}
{{- end }}
{{- $_ := set (last .) "pools" $pools }}
{{- end }}

{{/*
(list POOL RANK): the value of the label patchswarm/rank. It includes the pool, because a StatefulSet's selector cannot be
changed, and that of `hosts` would otherwise match the pods of all pools.
*/}}
{{- define "patchswarm.rank" -}}
{{ with (first .).Pool }}{{ . }}-{{ end }}{{ last . }}
{{- end }}

{{/* Takes a pool: the matchExpressions that keep a selector to its pods, or nothing if there is no other pool. */}}
{{- define "patchswarm.inPool" -}}
{{- if .Pool -}}
[{key: patchswarm/pool, operator: In, values: [{{ quote .Pool }}]}]
{{- else if .Values.pools -}}
[{key: patchswarm/pool, operator: DoesNotExist}]
{{- end }}
{{- end }}

{{/* The size of the model in all formats that the pools name, which the head and the DaemonSet keep. */}}
{{- define "patchswarm.allFormats" -}}
{{- $found := dict }}
{{- include "patchswarm.pools" (list . $found) }}
{{- $sizes := dict }}
{{- range $found.pools }}
{{- $format := .Values.hosts.format | default "" | lower }}
{{- $_ := set $sizes $format (max (get $sizes $format | default 0) (include "patchswarm.modelBytes" .)) }}
{{- end }}
{{- $bytes := 0 }}
{{- range $sizes }}{{ $bytes = add $bytes . }}{{ end }}
{{- $bytes }} bytes
{{- end }}
