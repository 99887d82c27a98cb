apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}
---
{{- $pods := list }}
{{- range $i := until (int (max 10 .Values.replicas)) }}{{ $pods = append $pods (printf "%s-%d" $.Release.Name $i) }}{{ end }}
# The permissions of the members. What they may change is limited to this cluster; `list`, `watch` and `create` cannot be.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}
rules:
{{- if not .Values.etcd3.hosts }}
{{- $leader := ternary "" "-leader" (eq (include "endpoints" .) "true") }}
# The state of the cluster. Only `pgherdctl remove` needs `delete`.
- apiGroups: [""]
  resources: [{{ if include "endpoints" . }}endpoints{{ else }}configmaps{{ end }}]
  resourceNames:
  - {{ .Release.Name }}{{ $leader }}
  {{- range list "config" "failover" "sync" "operations" }}
  - {{ $.Release.Name }}-{{ . }}
  {{- end }}
  verbs: [get, patch, delete]
- apiGroups: [""]
  resources: [{{ if include "endpoints" . }}endpoints{{ else }}configmaps{{ end }}, pods]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [{{ if include "endpoints" . }}endpoints{{ else }}configmaps{{ end }}]
  verbs: [create]
{{- end }}
# Each member writes its role to its own pod, and the leader corrects that of the others.
- apiGroups: [""]
  resources: [pods]
  resourceNames: [{{ join ", " $pods }}]
  verbs: [get, patch]
{{- if and (include "endpoints" .) (not .Values.etcd3.hosts) }}
# Kubernetes deletes endpoints without a service.
- apiGroups: [""]
  resources: [services]
  verbs: [create]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ .Release.Name }}
subjects:
- kind: ServiceAccount
  name: {{ .Release.Name }}
{{- if not (kindIs "invalid" .Values.restapiClients) }}
---
# Everyone may connect to PostgreSQL, but only the members and the listed pods to the REST API. Probes are always
# allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels:
      {{- include "labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - port: 5432
  - ports:
    - port: 8008
    # The heartbeats of fast failover.
    - port: 8008
      protocol: UDP
    from:
    - podSelector:
        matchLabels:
          {{- include "labels" . | nindent 10 }}
    {{- with .Values.restapiClients }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
