{{- $r := include "pgherd.release" . | fromJson -}}
# `helm uninstall` keeps the account and its permissions, because the members need them until they have stopped.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $r.name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- with (.Values.serviceAccount).annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
---
# The permissions of the members. What they may change is limited to this cluster; `list`, `watch` and `create` cannot be.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $r.name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
rules:
{{- include "pgherd.memberRules" (list .Values $r) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $r.name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $r.name }}
subjects:
- kind: ServiceAccount
  name: {{ $r.name }}
{{- if not (kindIs "invalid" .Values.restapiClients) }}
---
# Everyone may connect to PostgreSQL, but only the members, the hook and the listed pods to the REST API. Probes are
# always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $r.name }}
spec:
  podSelector:
    matchLabels:
      {{- toYaml $r.selector | nindent 6 }}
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
          {{- toYaml $r.selector | nindent 10 }}
    - podSelector:
        matchLabels:
          pgherd/hook: {{ $r.name }}
    {{- with .Values.restapiClients }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- /* Arguments: the values, and the release. */}}
{{- define "pgherd.memberRules" }}
{{- $r := last . }}
{{- if not (first .).etcd3.hosts }}
{{- $leader := ternary "" "-leader" (not (empty $r.hasEndpoints)) }}
# The state of the cluster. Only `pgherdctl remove` needs `delete`.
- apiGroups: [""]
  resources: [{{ if $r.hasEndpoints }}endpoints{{ else }}configmaps{{ end }}]
  resourceNames:
  - {{ $r.name }}{{ $leader }}
  {{- range list "config" "failover" "sync" "operations" }}
  - {{ $r.name }}-{{ . }}
  {{- end }}
  verbs: [get, patch, delete]
- apiGroups: [""]
  resources: [{{ if $r.hasEndpoints }}endpoints{{ else }}configmaps{{ end }}, pods]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [{{ if $r.hasEndpoints }}endpoints{{ else }}configmaps{{ end }}]
  verbs: [create]
{{- end }}
# Each member writes its role to its own pod, and the leader corrects that of the others.
- apiGroups: [""]
  resources: [pods]
  resourceNames: {{ include "pgherd.numbered" (list $r.name $r.mostPods) }}
  verbs: [get, patch]
{{- if $r.hasEndpoints }}
# Kubernetes deletes endpoints without a service.
- apiGroups: [""]
  resources: [services]
  verbs: [create]
{{- end }}
{{- end }}
