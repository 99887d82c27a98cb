{{- $r := include "pgherd.release" . | fromJson -}}
{{- if $r.hasPgbouncer }}
{{- $name := printf "%s-pgbouncer" $r.name }}
{{- $selector := dict "pgherd/pgbouncer" $r.name }}
{{- $roles := include "pgherd.roleKeys" . | fromJson }}
{{- $resources := .Values.pgbouncer.resources }}
{{- /* With these short times, PgBouncer leaves a lost node, and finds the next leader. JDBC sends extra_float_digits. */}}
{{- $settings := dict "listen_addr" "0.0.0.0" "listen_port" 5432 "unix_socket_dir" "" "max_client_conn" 1000
  "auth_type" "scram-sha-256" "auth_file" "/tmp/users" "server_tls_sslmode" "prefer"
  "server_login_retry" 0.1 "server_connect_timeout" 3 "tcp_user_timeout" 5000 "tcp_keepidle" 2 "tcp_keepintvl" 1
  "ignore_startup_parameters" "extra_float_digits" }}
{{- if $r.hasTls }}
{{- $_ := merge $settings (dict "client_tls_sslmode" "prefer" "client_tls_cert_file" "/etc/pgherd-tls/tls.crt"
  "client_tls_key_file" "/etc/pgherd-tls/tls.key") }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
{{- include "pgherd.serviceOptions" .Values.pgbouncer.service }}
  selector: {{ toJson $selector }}
  ports:
  - name: postgresql
    port: 5432
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
spec:
  replicas: {{ if .Values.replicas }}{{ .Values.pgbouncer.replicas | default 2 }}{{ else }}0{{ end }}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels:
        {{- toYaml (merge (dict) $selector (.Values.podLabels | default dict)) | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # The pod goes on for this time, until no node sends new clients to it.
      terminationGracePeriodSeconds: 5
      {{- include "pgherd.podSpec" . | nindent 6 }}
      affinity:
        {{- with ((.Values.pod).affinity).nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ toJson $selector }}
      {{- if and $r.hasTls (not $r.tlsSecret) }}
      {{- include "pgherd.ownCertificate" (list $r $resources) | nindent 6 }}
      {{- end }}
      containers:
      - name: pgbouncer
        image: {{ $r.image }}
        command:
        - sh
        - -ec
        - |
          {{- .Files.Get "pgbouncer.sh" | trim | nindent 10 }}
        - pgbouncer
        {{- range $role, $key := $roles }}
        {{- /* Kubernetes reads two dollar signs as one. */}}
        - {{ replace "$" "$$" $role | quote }}
        - /etc/pgherd-secrets/{{ $key }}
        {{- end }}
        env:
        - name: SETTINGS
          value: |
            [databases]
            * = host={{ $r.name }} port=5432
            [pgbouncer]
            {{- range $key, $value := mergeOverwrite $settings (.Values.pgbouncer.config | default dict) }}
            {{ $key }} = {{ kindIs "string" $value | ternary $value (toJson $value) }}
            {{- end }}
        readinessProbe:
          tcpSocket: {port: 5432}
          periodSeconds: 2
        {{- with $resources }}
        resources:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- include "pgherd.containerSecurity" . | nindent 8 }}
        volumeMounts:
        - {name: tmp, mountPath: /tmp}
        - {name: secrets, mountPath: /etc/pgherd-secrets}
        {{- if $r.hasTls }}
        - {name: tls, mountPath: /etc/pgherd-tls}
        {{- end }}
      volumes:
      - name: tmp
        emptyDir: {medium: Memory}
      # PgBouncer gets none of the agents' passwords.
      - name: secrets
        secret:
          secretName: {{ $r.secret }}
          defaultMode: 0440
          items:
          {{- range values $roles | uniq | sortAlpha }}
          - {key: {{ quote . }}, path: {{ quote . }}}
          {{- end }}
      {{- if $r.hasTls }}
      {{- include "pgherd.tlsVolume" $r | nindent 6 }}
      {{- end }}
{{- end }}
