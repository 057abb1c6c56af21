{{- if not .Values.join.secret }}
{{- $name := include "patchswarm.name" . }}
{{- range list "head" "join" "publish" }}
# The head fills this Secret. It has no data here, so that an upgrade leaves the data alone.
apiVersion: v1
kind: Secret
metadata:
  {{- include "patchswarm.metadata" (list $ "head" .) | nindent 2 }}
  {{- if eq . "head" }}
  annotations: # the cluster's keys outlast the release, as the claims do
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Delete=false,Prune=false
  {{- end }}
type: Opaque
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "patchswarm.metadata" (list $ "head" "head") | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- include "patchswarm.textMap" . | nindent 4 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "patchswarm.metadata" (list $ "head" "head") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-head, {{ $name }}-join, {{ $name }}-publish]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "patchswarm.metadata" (list $ "head" "head") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-head}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-head, namespace: {{ quote .Release.Namespace }}}
{{- end }}
