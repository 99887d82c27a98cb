{{- range list "consul" "etcd" "exhibitor" "name" "scope" "zookeeper" }}
{{- if hasKey $.Values.config . }}
{{- fail (printf "remove config.%s: the chart sets all names, and the DCS can only be Kubernetes or etcd3" .) }}
{{- end }}
{{- end }}
{{- range list "labels" "scope_label" "role_label" "leader_label_value" "follower_label_value" }}
{{- if hasKey (dig "kubernetes" dict $.Values.config) . }}
{{- fail (printf "remove config.kubernetes.%s: set `labels`, which the services use, too" .) }}
{{- end }}
{{- end }}
{{- if and .Values.etcd3.hosts (hasKey .Values.config "kubernetes") }}
{{- fail "remove config.kubernetes: with etcd3.hosts, the state of the cluster is in etcd" }}
{{- else if and (not .Values.etcd3.hosts) (hasKey .Values.config "etcd3") }}
{{- fail "set etcd3.hosts; config.etcd3 can only add settings to it" }}
{{- end -}}
# The configuration of the members. It has none of their labels, because `pgherdctl remove` and the members use these to
# find the ConfigMaps with the state of the cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-settings
data:
  defaults.yml: |
    scope: {{ .Release.Name }}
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
      labels: {{ include "map" .Values.labels.common }}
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
      {{- if include "endpoints" . }}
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
    # Read only when a member creates the cluster. Later changes are made with `pgherdctl edit-config`.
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
      pg_hba:
      # `kubectl exec POD -- psql` needs no password.
      - local all postgres peer
      - host all all all scram-sha-256
      - host replication replicator all scram-sha-256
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
  {{- with .Values.config }}
  overrides.yml: |
    {{- toYaml . | nindent 4 }}
  {{- end }}
