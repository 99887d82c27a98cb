{{- $r := include "pgherd.release" . | fromJson -}}
{{- /* Without Helm, a new label in `labels.common` reaches the services although Kubernetes refuses it for the pods. */ -}}
{{- $members := pick $r.selector "application" .Values.labels.cluster -}}
# For writes. The members label their pods with their role.
apiVersion: v1
kind: Service
metadata:
  name: {{ $r.name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
{{- include "pgherd.serviceOptions" .Values.service }}
  {{- if not $r.hasEndpoints }}
  selector:
    {{- toYaml $members | nindent 4 }}
    {{ .Values.labels.role }}: {{ .Values.labels.primary }}
  {{- end }}
  ports:
  - name: postgresql
    port: 5432
---
# For reads. While there is no replica, this service does not respond.
apiVersion: v1
kind: Service
metadata:
  name: {{ $r.name }}-replicas
  labels:
    {{- toYaml $r.selector | nindent 4 }}
{{- include "pgherd.serviceOptions" .Values.replicasService }}
  selector:
    {{- toYaml $members | nindent 4 }}
    {{ .Values.labels.role }}: replica
  ports:
  - name: postgresql
    port: 5432
---
# Gives each pod a DNS name: {{ $r.name }}-0.{{ $r.name }}-members.
apiVersion: v1
kind: Service
metadata:
  name: {{ $r.name }}-members
  labels:
    {{- toYaml $r.selector | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- toYaml $members | nindent 4 }}
  ports:
  - name: postgresql
    port: 5432
  - name: restapi
    port: 8008
{{- if and .Values.serviceMonitor.enabled (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1") }}
---
# For the Prometheus operator. Only the service of all members has this port. The alert rules need the labels `job` and
# `scope` on each target, because a member that does not answer has no metrics of its own.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $r.name }}
  {{- with .Values.serviceMonitor.labels }}
  labels:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    matchLabels:
      {{- toYaml $r.selector | nindent 6 }}
  endpoints:
  {{- $job := dict "targetLabel" "job" "replacement" (printf "pgherd-%s" $r.name) }}
  {{- $scope := dict "targetLabel" "scope" "replacement" $r.name }}
  {{- $endpoint := dict "port" "restapi" "path" "/metrics" "honorLabels" true "relabelings" (list $job $scope) }}
  {{- if dig "restapi" "certfile" "" .Values.config }}
  {{- $endpoint = set $endpoint "scheme" "https" }}
  {{- end }}
  - {{ toYaml (merge (deepCopy .Values.serviceMonitor.endpoint) $endpoint) | indent 4 | trim }}
{{- end }}
