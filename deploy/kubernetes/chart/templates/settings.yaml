{{- $r := include "pgherd.release" . | fromJson -}}
{{- include "pgherd.refusals" . -}}
{{- /* All members must agree on these parameters, so they read them only from the dynamic configuration. */ -}}
{{- $config := deepCopy .Values.config }}
{{- range $name, $value := (.Values.config.postgresql).parameters }}
{{- if has (lower $name) (list "wal_level" "hot_standby" "max_connections" "max_wal_senders" "wal_keep_segments"
  "wal_keep_size" "max_prepared_transactions" "max_locks_per_transaction" "track_commit_timestamp"
  "max_replication_slots" "max_worker_processes" "wal_log_hints") }}
{{- $_ := unset $config.postgresql.parameters $name }}
{{- $_ := mergeOverwrite $config (dict "bootstrap" (dict "dcs" (dict "postgresql" (dict "parameters" (dict $name $value))))) }}
{{- end }}
{{- end }}
{{- /* The agent logs in at the socket without a password, so that it can set the passwords of a changed secret. */}}
{{- $own := $config.postgresql | default dict }}
{{- $superuser := dig "authentication" "superuser" "username" "postgres" $own }}
{{- $replicator := dig "authentication" "replication" "username" "replicator" $own }}
{{- $socket := dict "pg_ident" (list (printf "pod /. %s" $superuser) (printf "pod /. %s" $replicator)) "pg_hba" (list
  (printf "local all %s peer map=pod" $superuser) (printf "local replication %s peer map=pod" $replicator)) }}
{{- /* The chart cannot add its lines to rules that are in the dynamic configuration, or in other files. */}}
{{- $hasSocket := not (or (pick ($own.parameters | default dict) "hba_file" "ident_file")
  (and (contains "map=" (toJson $own.pg_hba)) (not $own.pg_ident))) }}
{{- range $key, $lines := $own }}
{{- if and (regexMatch "^pg_(hba|ident)" $key) (not (and $lines (kindIs "slice" $lines))) }}{{ $hasSocket = false }}{{ end }}
{{- end }}
{{- range $key, $lines := $own }}
{{- with and $hasSocket (regexFind "^pg_(hba|ident)" $key) }}{{ $_ := set $own $key (concat (get $socket .) $lines) }}{{ end }}
{{- end }}
{{- $tls := dict "ssl" "on" "ssl_cert_file" "/etc/pgherd-tls/tls.crt" "ssl_key_file" "/etc/pgherd-tls/tls.key" }}
{{- /* Plain manifests may be for a cluster that has its own certificate, so their default is only for a new one. */}}
{{- $isTlsCertain := or $r.isLive $r.tlsSecret (kindIs "bool" (.Values.tls).enabled) -}}
# The configuration of the members. It has none of their labels, because `pgherdctl remove` and the members use these to
# find the ConfigMaps with the state of the cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $r.name }}-settings
data:
  defaults.yml: |
    scope: {{ $r.name }}
    {{- if .Values.etcd3.hosts }}
    etcd3:
      hosts: {{ toJson .Values.etcd3.hosts }}
      {{- if .Values.etcd3.tlsSecret }}
      protocol: https
      cacert: /etc/pgherd-etcd-tls/ca.crt
      cert: /etc/pgherd-etcd-tls/tls.crt
      key: /etc/pgherd-etcd-tls/tls.key
      {{- end }}
      {{- if .Values.etcd3.credentialsSecret }}
      password_file: /etc/pgherd-etcd-credentials/password
      {{- end }}
    {{- else }}
    kubernetes:
      {{- /* In plain manifests, a new label would arrive here although Kubernetes refuses it for the pods. */}}
      labels: {{ ternary (omit $r.selector .Values.labels.cluster) (pick $r.selector "application") $r.isLive | toJson }}
      {{- if ne .Values.labels.cluster "cluster-name" }}
      scope_label: {{ .Values.labels.cluster }}
      {{- end }}
      {{- if ne .Values.labels.role "role" }}
      role_label: {{ .Values.labels.role }}
      {{- end }}
      {{- if ne .Values.labels.primary "primary" }}
      leader_label_value: {{ .Values.labels.primary }}
      standby_leader_label_value: {{ .Values.labels.primary }}
      {{- end }}
      {{- if $r.hasEndpoints }}
      ports: [{name: postgresql, port: 5432}]
      {{- end }}
    {{- end }}
    {{- if .Values.backups }}
    backup: {engine: pgbackrest, repository: /backups}
    {{- end }}
    restapi:
      listen: 0.0.0.0:8008
      # Commands need this login. Without it, everyone who reaches the port can stop the server.
      authentication: {username: operator, password_file: /etc/pgherd-secrets/restapi}
    # Read when a member creates the cluster. Without Helm, later changes are made with `pgherdctl edit-config`.
    bootstrap:
      dcs:
        # Without fast failover, a lost node is replaced after this time.
        {{- if .Values.etcd3.hosts }}
        # With a lower value, the primary could stop while etcd elects a new leader, which takes up to 3 seconds.
        ttl: 10
        loop_wait: 2
        retry_timeout: 4
        {{- else }}
        # Kubernetes uses the same time for its own controllers. A lower value causes more writes to the API server.
        ttl: 15
        loop_wait: 3
        retry_timeout: 6
        {{- end }}
        # If the API server fails, the primary continues as long as all other members agree.
        failsafe_mode: true
        # Commits wait for a standby: a failover loses no row, and a lost host is replaced in 2 seconds.
        synchronous_mode: quorum
        postgresql:
          # The primary keeps the WAL that an absent standby needs.
          use_slots: true
          # A former primary follows the new one without a new copy of all data.
          use_pg_rewind: true
          {{- if and $r.isNew ((.Values.resources).limits).memory }}
          # The agent computes `shared_buffers` and other parameters from the memory limit.
          memory: 100%
          {{- end }}
          {{- if not $isTlsCertain }}
          parameters:
            {{- toYaml $tls | nindent 12 }}
          {{- end }}
      initdb:
      # With checksums, PostgreSQL reports damaged pages instead of returning them.
      - data-checksums
      - encoding: UTF8
      # The order of texts does not depend on the C library, so another image cannot make indexes invalid.
      - locale: C.UTF-8
    postgresql:
      listen: 0.0.0.0:5432
      # Not the volume itself, whose permissions Kubernetes changes.
      data_dir: /home/postgres/pgdata/data
      # A file with passwords for the programs that the agent starts. This directory is in memory.
      pgpass: /run/postgresql/pgpass
      {{- if .Values.etcd3.hosts }}
      # The services select the pods by their role.
      callbacks:
        on_start: sh /etc/pgherd/label-pod
        on_stop: sh /etc/pgherd/label-pod
        on_restart: sh /etc/pgherd/label-pod
        on_role_change: sh /etc/pgherd/label-pod
      {{- end }}
      authentication:
        superuser: {username: postgres, password_file: /etc/pgherd-secrets/superuser}
        replication: {username: replicator, password_file: /etc/pgherd-secrets/replication}
        rewind: {username: rewind_user, password_file: /etc/pgherd-secrets/rewind}
      parameters:
        unix_socket_directories: /run/postgresql
        password_encryption: scram-sha-256
        {{- if and $isTlsCertain $r.hasTls }}
        {{- toYaml $tls | nindent 8 }}
        {{- else if kindIs "bool" (.Values.tls).enabled }}
        ssl: "off"
        {{- end }}
      {{- if $hasSocket }}
      # Within the pod, the agent and `psql` need no password, whichever name the platform gives to their user.
      use_unix_socket: true
      use_unix_socket_repl: true
      pg_ident:
      {{- toYaml $socket.pg_ident | nindent 6 }}
      {{- end }}
      pg_hba:
      {{- toYaml (ternary $socket.pg_hba (list "local all postgres peer") $hasSocket) | nindent 6 }}
      - host all all all scram-sha-256
      - host replication {{ $replicator }} all scram-sha-256
  {{- if .Values.etcd3.hosts }}
  label-pod: |
    # Labels this pod with its role. Arguments: event, role, cluster. The agent ends this script at the next event, so
    # it can repeat the request until the API server accepts it. Other processes cannot see the token.
    case "$1 $2" in
      "on_stop "*) role=null ;;
      *" primary" | *" standby_leader") role='"{{ .Values.labels.primary }}"' ;;
      *) role='"replica"' ;;
    esac
    account=/var/run/secrets/kubernetes.io/serviceaccount
    until printf 'header = "Authorization: Bearer %s"\n' "$(cat $account/token)" |
      curl --config - --silent --show-error --fail --output /dev/null --max-time 10 --cacert $account/ca.crt \
        --request PATCH --header 'Content-Type: application/merge-patch+json' \
        --data "{\"metadata\": {\"labels\": {\"{{ .Values.labels.role }}\": $role}}}" \
        "https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$POD_NAMESPACE/pods/$POD_NAME"
    do
      sleep 2
    done
  {{- end }}
  {{- with $config }}
  overrides.yml: |
    {{- toYaml . | nindent 4 }}
  {{- end }}
