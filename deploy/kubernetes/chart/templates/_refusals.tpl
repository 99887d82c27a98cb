{{- /* Refuses values that cannot work, before Helm changes anything. */ -}}
{{- define "pgherd.refusals" -}}
{{- $r := include "pgherd.release" . | fromJson }}
{{- if gt (len $r.name) 52 }}
{{- fail (printf "Kubernetes creates no pods for the name %s, which has more than 52 characters: set fullnameOverride" $r.name) }}
{{- end }}
{{- /* All subcharts of a release see the same map `.Release`. Helm would merge their objects without a word. */}}
{{- $owner := printf "pgherd/%s" $r.name }}
{{- if ne (get .Release $owner | default .Template.BasePath) .Template.BasePath }}
{{- fail (printf "two subcharts would be the one cluster %s: give each its own fullnameOverride" $r.name) }}
{{- end }}
{{- $_ := set .Release $owner .Template.BasePath }}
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
{{- end }}
{{- range append (keys $r.labels) .Values.labels.role }}
{{- if hasKey ($.Values.podLabels | default dict) . }}
{{- fail (printf "remove podLabels.%s: the services find the members by this label" .) }}
{{- end }}
{{- end }}
{{- if and .Values.storage.ephemeral (not .Values.replicas) }}
{{- fail "with storage.ephemeral, `replicas: 0` would delete all data: keep a member, or uninstall the release" }}
{{- end }}
{{- if and $r.hasPgbouncer (not (include "pgherd.roleKeys" . | fromJson)) }}
{{- fail "PgBouncer would admit no role: declare one in config.postgresql.declared, with a password_file in /etc/pgherd-secrets" }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $r.name }}
{{- include "pgherd.refusedChanges" (list $ $r .) }}
{{- else }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $notes := .metadata.annotations | default dict }}
{{- $chart := get $notes "pgherd/chart" | default (first .spec.template.spec.containers).name }}
{{- if and (eq (get $notes "meta.helm.sh/release-name") $.Release.Name) (eq $chart $.Chart.Name) }}
{{- fail (printf "the name %s would replace the cluster by an empty one: set fullnameOverride to %s" $r.name .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{- /* Refuses what a running cluster cannot change. Arguments: the root, the release, and its StatefulSet. */ -}}
{{- define "pgherd.refusedChanges" -}}
{{- $values := (first .).Values }}
{{- $namespace := (first .).Release.Namespace }}
{{- $r := index . 1 }}
{{- $set := last . }}
{{- range $label, $value := $r.selector }}
{{- if ne (get $r.labels $label) $value }}
{{- fail (printf "`labels` must keep %s=%s, by which the members find each other: set podLabels for other labels" $label $value) }}
{{- end }}
{{- end }}
{{- $claim := $set.spec.volumeClaimTemplates | default (list dict) | first }}
{{- /* Each row has a value's name, what is in force, and what is wanted. */}}
{{- $fixed := list (list "storage.ephemeral" (empty $claim) ($values.storage.ephemeral | default false)) }}
{{- with $claim }}
{{- $fixed = append $fixed (list "storage.name" .metadata.name $values.storage.name) }}
{{- $fixed = append $fixed (list "storage.class" (.spec.storageClassName | default "") ($values.storage.class | default "")) }}
{{- end }}
{{- with (lookup "v1" "ConfigMap" $namespace (printf "%s-settings" $r.name)).data }}
{{- $old := mergeOverwrite (get . "defaults.yml" | fromYaml) (get . "overrides.yml" | fromYaml) }}
{{- if eq (empty $values.etcd3.hosts) (hasKey $old "etcd3") }}
{{- fail "etcd3.hosts cannot be added or removed, because each DCS would elect its own leader: install a new release" }}
{{- end }}
{{- $fixed = append $fixed (list "config.namespace" ($old.namespace | default "") ($values.config.namespace | default "")) }}
{{- $fixed = append $fixed (list "config.kubernetes.use_endpoints" (dig "kubernetes" "use_endpoints" false $old) $r.hasEndpoints) }}
{{- $directory := dig "postgresql" "data_dir" "/home/postgres/pgdata/data" $values.config }}
{{- $fixed = append $fixed (list "config.postgresql.data_dir" $old.postgresql.data_dir $directory) }}
{{- $fixed = append $fixed (list "config.postgresql.config_dir" (dig "postgresql" "config_dir" "" $old) (dig "postgresql" "config_dir" "" $values.config)) }}
{{- $fixed = append $fixed (list "config.citus.group" (dig "citus" "group" "" $old) (dig "citus" "group" "" $values.config)) }}
{{- /* The services and the other members would go on using the former port. */}}
{{- range $section, $port := dict "postgresql" ":5432" "restapi" ":8008" }}
{{- $listen := dig $section "listen" "" $values.config | toString }}
{{- if not (has (regexFind ":[0-9]+$" $listen) (list "" $port (regexFind ":[0-9]+$" (dig $section "listen" "" $old | toString)))) }}
{{- fail (printf "the port in config.%s.listen of a release cannot change: let it end with %s" $section $port) }}
{{- end }}
{{- end }}
{{- /* The hook checks a change of the value etcd3.hosts, and these settings would get around that. */}}
{{- $overrides := get . "overrides.yml" | fromYaml }}
{{- range list "host" "hosts" "url" "proxy" "srv" "srv_suffix" "hosts_file" }}
{{- $fixed = append $fixed (list (printf "config.etcd3.%s" .) (dig "etcd3" . "" $overrides) (dig "etcd3" . "" $values.config)) }}
{{- end }}
{{- with $old.kubernetes }}
{{- $fixed = append $fixed (list "labels.primary" (.leader_label_value | default "primary") $values.labels.primary) }}
{{- end }}
{{- end }}
{{- range $label, $value := ((lookup "v1" "Service" $namespace (printf "%s-replicas" $r.name)).spec).selector }}
{{- if not (hasKey $r.labels $label) }}{{ $fixed = append $fixed (list "labels.role" $label $values.labels.role) }}{{ end }}
{{- end }}
{{- with get (((lookup "v1" "Service" $namespace $r.name).spec).selector | default dict) $values.labels.role }}
{{- $fixed = append $fixed (list "labels.primary" . $values.labels.primary) }}
{{- end }}
{{- range $fixed }}
{{- if ne (toString (index . 1)) (toString (last .)) }}
{{- fail (printf "%s of a release cannot change: set it to %s again, or install a new release" (first .) (toJson (index . 1))) }}
{{- end }}
{{- end }}
{{- /* Old and new pods must be able to log in to each other. */}}
{{- range $set.spec.template.spec.volumes }}
{{- if and (eq .name "secrets") (ne (.secret).secretName $r.secret) }}
{{- $old := (lookup "v1" "Secret" $namespace .secret.secretName).data | default dict }}
{{- $new := (lookup "v1" "Secret" $namespace $r.secret).data | default dict }}
{{- $oldName := .secret.secretName }}
{{- range $key, $password := pick $old "superuser" "replication" "rewind" "restapi" }}
{{- if ne (get $new $key) $password }}
{{- fail (printf "the secrets %s and %s differ in the key %s: give both the same passwords, and upgrade again" $oldName $r.secret $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}
