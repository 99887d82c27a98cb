{{- /* The parts that the pods of the members, of the hook and of PgBouncer share. */ -}}

{{- define "pgherd.podSpec" -}}
# Otherwise, Kubernetes sets variables with the names of services, and the agent could read some as its settings.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- with .Values.user }}
  runAsUser: {{ int64 . }}
  runAsGroup: {{ int64 ($.Values.group | default .) }}
  fsGroup: {{ int64 ($.Values.group | default .) }}
  {{- end }}
  # PostgreSQL does not start if the group may write to its data directory.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with omit (.Values.pod | default dict) "affinity" "topologySpreadConstraints" }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "pgherd.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{- /* Makes a certificate in the volume `tls`. Arguments: the release, and the resources of the pod. */ -}}
{{- define "pgherd.ownCertificate" -}}
# Each pod signs a certificate for itself. It encrypts the connections, but proves nothing to a client.
initContainers:
- name: certificate
  image: {{ (first .).image }}
  command: [openssl, req, -x509, -newkey, ec, -pkeyopt, "ec_paramgen_curve:P-256", -nodes, -days, "3650",
    -subj, /CN={{ (first .).name }}, -keyout, /etc/pgherd-tls/tls.key, -out, /etc/pgherd-tls/tls.crt]
  {{- with last . }}
  resources:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- include "pgherd.containerSecurity" . | nindent 2 }}
  volumeMounts:
  - name: tls
    mountPath: /etc/pgherd-tls
{{- end -}}

{{- /* Argument: the release. */ -}}
{{- define "pgherd.tlsVolume" -}}
- name: tls
  {{- with .tlsSecret }}
  secret:
    secretName: {{ . }}
    defaultMode: 0440
  {{- else }}
  emptyDir:
    medium: Memory
  {{- end }}
{{- end -}}

{{- /* The variables that lead to the DCS. Arguments: the values, and the release. */ -}}
{{- define "pgherd.dcsVariables" -}}
{{- $values := first . -}}
- name: {{ if $values.etcd3.hosts }}POD_NAMESPACE{{ else }}PATRONI_KUBERNETES_NAMESPACE{{ end }}
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
{{- if not $values.etcd3.hosts }}
# These labels are added to those in the ConfigMap. Here they can only change together with the selector.
- name: PATRONI_KUBERNETES_LABELS
  value: {{ omit (last .).selector $values.labels.cluster | toJson | squote }}
{{- else if $values.etcd3.credentialsSecret }}
# As with Patroni, the name of the user counts only beside the hosts.
- name: PATRONI_ETCD3_HOSTS
  value: {{ toJson $values.etcd3.hosts | quote }}
- name: PATRONI_ETCD3_USERNAME
  valueFrom:
    secretKeyRef:
      name: {{ $values.etcd3.credentialsSecret }}
      key: username
{{- end }}
{{- end -}}

{{- /* The secrets with logins by the names of their volumes, as JSON. Each is mounted at /etc/pgherd-NAME. */ -}}
{{- define "pgherd.logins" -}}
{{- $secrets := dict "secrets" (last .).secret }}
{{- with (first .).etcd3.tlsSecret }}{{ $_ := set $secrets "etcd-tls" . }}{{ end }}
{{- with (first .).etcd3.credentialsSecret }}{{ $_ := set $secrets "etcd-credentials" . }}{{ end }}
{{- toJson $secrets }}
{{- end -}}
