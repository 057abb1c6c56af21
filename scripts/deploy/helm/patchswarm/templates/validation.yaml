{{- /* The rules that the schema cannot state, or could not explain. This file renders nothing. */}}
{{- $values := .Values }}
{{- $stream := include "patchswarm.stream" . | required "set stream to the name that the trainer publishes, such as policy" }}
{{- $_ := required "set image to one that was built from Containerfile.engine" $values.image }}
{{- $_ := include "patchswarm.modelBytes" . }}
{{- if not (regexMatch "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$" $stream) }}
  {{- fail (printf "stream is %q; use 1 to 64 letters, digits, '.', '_' or '-', starting with a letter or digit" $stream) }}
{{- end }}
{{- if not (regexMatch "^([a-z0-9]+://.+)?$" ($values.mirror.url | default "")) }}
  {{- fail "mirror.url is not a URL; write for example s3://bucket/run" }}
{{- end }}

{{- $onlyHosts := "join.secret installs only hosts; expose, mirror.url, head.replaceable and autoscaling belong to the release with the head" }}
{{- $expose := $values.expose }}
{{- if $values.join.secret }}
  {{- if eq (toString $values.site) "" }}
    {{- fail "join.secret needs site. Hosts of one site must reach each other, so give each cluster its own" }}
  {{- else if or $expose.type $expose.head $values.mirror.url $values.head.replaceable }}
    {{- fail $onlyHosts }}
  {{- end }}
{{- end }}
{{- if or $expose.head $expose.routers }}
  {{- $addresses := list }}
  {{- range prepend $expose.routers $expose.head | compact }}
    {{- $addresses = append $addresses (include "patchswarm.address" .) }}
    {{- if and (eq $expose.type "NodePort") (not (regexMatch ":[0-9]+$" .)) }}
      {{- fail (printf "with expose.type NodePort, %s needs its node port, as in %s:30340" . .) }}
    {{- end }}
  {{- end }}
  {{- if or (not $expose.head) (ne (len $expose.routers) (int $values.routers.replicas)) (ne (len (uniq $addresses)) (len $addresses)) }}
    {{- fail (printf "give expose.head one address and expose.routers %d, all different, because hosts dial each router" (int $values.routers.replicas)) }}
  {{- end }}
{{- end }}

{{- $found := dict }}
{{- include "patchswarm.pools" (list . $found) }}
{{- range $found.pools }}
{{- $values := .Values }}
{{- $where := empty .Pool | ternary "" (printf "in pools.%s: " .Pool) }}
{{- $set := printf "%s-%s" (include "patchswarm.name" .) .Set }}
{{- if .Pool }}
  {{- $room := sub (gt (int $values.engine.pods) 1 | ternary 45 52) (len $set) }}
  {{- if or (not (regexMatch "^[a-z][a-z0-9]*$" .Pool)) (regexMatch "^rank[0-9]+$" .Pool) }}
    {{- fail (printf "%q cannot name a pool; use lower-case letters and digits, such as h100" .Pool) }}
  {{- else if lt $room 0 }}
    {{- fail (printf "the name of the pool %s may have at most %d characters in this release" .Pool (add (len .Pool) $room)) }}
  {{- end }}
{{- end }}
{{- range list $values $values.head $values.routers $values.daemonSet }}
  {{- if and .image (not (regexMatch "^([^/]+/)?([a-z0-9._-]+/)*[a-z0-9._-]+(:[\\w.-]+)?(@\\w+:\\w+)?$" .image)) }}
    {{- fail (print $where (printf "%q is not an image's name; write for example registry.example.com/patchswarm-vllm:1" .image)) }}
  {{- end }}
{{- end }}

{{- $gpus := mul $values.engine.gpus $values.engine.pods }}
{{- $workers := 1 }}
{{- range list "tp|tensor[-_]parallel" "pp|pipeline[-_]parallel" }}
  {{- with regexFindAll (printf "(?m)^--?(%s)([-_]size)?[=\n][0-9]+$" .) (join "\n" $values.engine.args) -1 }}
    {{- $workers = last . | regexFind "[0-9]+" | mul $workers }}
  {{- end }}
{{- end }}
{{- if and $gpus (gt $workers $gpus) }}
  {{- fail (print $where (printf "the parallel sizes in engine.args need %d GPUs, but engine.gpus x engine.pods is %d" $workers $gpus)) }}
{{- end }}

{{- $shared := "stream|site|join|home|socket|listen|grace|tls-cert" }}
{{- range $section, $owned := dict
  "engine" "nnodes|node[-_]rank|master[-_]addr|dist-init-addr|model|model-path|host|port"
  "hosts" (print $shared "|engine|model-size|base|format|gateway-listen|")
  "routers" (print $shared "|peer-listen")
}}
  {{- range toStrings (get $values $section).args }}
    {{- if regexMatch (printf "^--(%s)(=|$)" $owned) . }}
      {{- fail (print $where (printf "%s.args cannot have %s, because the chart decides that; see values.yaml" $section (splitList "=" . | first))) }}
    {{- else if regexMatch "^--?[\\w.-]+\\s" . }}
      {{- fail (print $where (printf "%s.args has a space after %s; write --NAME=VALUE, with one argument in each item" $section (regexFind "^\\S+" .))) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $section := list "head" "routers" "hosts" }}
  {{- range $name, $_ := (get $values $section).env }}
    {{- if regexMatch "^(POD_(NAME|UID|IP|INDEX)|PATCHSWARM_(HOME|SOCKET|GROUP_TOKEN))$" $name }}
      {{- fail (print $where (printf "%s.env cannot have %s, because the chart decides that" $section $name)) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $values.hosts.resources }}
  {{- if and (kindIs "map" .) (hasKey . $values.engine.gpuResource) }}
    {{- fail (print $where (printf "set engine.gpus instead of %s in hosts.resources" $values.engine.gpuResource)) }}
  {{- end }}
{{- end }}

{{- if $values.autoscaling.enabled }}
  {{- if $values.join.secret }}
    {{- fail (print $where $onlyHosts) }}
  {{- else if not $values.monitoring.enabled }}
    {{- fail (print $where "autoscaling needs monitoring.enabled, because it reads the routers' metrics") }}
  {{- else if gt (int $values.engine.pods) 1 }}
    {{- fail (print $where "autoscaling needs engine.pods=1, because KEDA scales only one StatefulSet") }}
  {{- else if gt (int $values.autoscaling.minReplicas) (int $values.autoscaling.maxReplicas) }}
    {{- fail (print $where "autoscaling.minReplicas is above autoscaling.maxReplicas") }}
  {{- end }}
{{- end }}

{{- $dropped := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-rank%d" $set (int $values.engine.pods)) }}
{{- if and (dig "spec" "replicas" 0 $dropped) $values.hosts.replicas }}
  {{- fail (print $where "a lower engine.pods stops all engines at once. To do that, set hosts.replicas=0 too, and raise it afterwards") }}
{{- end }}
{{- end }}
