{{- /*
What the templates know about the release beside its values, as JSON. `helm template` and Argo CD cannot look into
Kubernetes, so for them `isLive` is false, and every release is new.
*/ -}}
{{- define "pgherd.release" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name }}
{{- $sets := lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | default dict }}
{{- $labels := merge (dict .Values.labels.cluster $name) .Values.labels.common }}
{{- /* Kubernetes cannot change the selector of a StatefulSet, nor the size in its template for claims. */}}
{{- $selector := dig "spec" "selector" "matchLabels" $labels $set }}
{{- $claim := dig "spec" "volumeClaimTemplates" (list dict) $set | first }}
{{- /* A StatefulSet without this annotation is older than the defaults for TLS, separate nodes and memory. */}}
{{- $isNew := or (not $set) (hasKey (dig "metadata" "annotations" dict $set) "pgherd/chart") }}
{{- /* `helm upgrade --reuse-values` passes no defaults for the values that an earlier chart lacked. */}}
{{- $tls := .Values.tls | default dict }}
{{- toJson (dict
  "name" $name
  "isLive" (not (empty $sets))
  "isNew" $isNew
  "image" (.Values.image | default (printf "pgherd:%s" .Chart.AppVersion))
  "secret" (.Values.secret | default $name)
  "labels" $labels
  "selector" $selector
  "claimSize" (dig "spec" "resources" "requests" "storage" .Values.storage.size $claim)
  "mostPods" (max 10 .Values.replicas (dig "spec" "replicas" 0 $set))
  "hasEndpoints" (and (not .Values.etcd3.hosts) (dig "kubernetes" "use_endpoints" false .Values.config))
  "hasTls" (kindIs "bool" $tls.enabled | ternary $tls.enabled (or $isNew (not (empty $tls.secret))))
  "tlsSecret" $tls.secret
  "hasSeparateNodes" (kindIs "bool" .Values.separateNodes | ternary .Values.separateNodes $isNew)
  "hasPgbouncer" ((.Values.pgbouncer).enabled | default false)
) }}
{{- end -}}

{{- /* The declared roles whose passwords are in the secret, each with its key, as JSON. */ -}}
{{- define "pgherd.roleKeys" -}}
{{- $keys := dict }}
{{- range $role, $entry := ((.Values.config.postgresql).declared).roles }}
{{- $file := ($entry).password_file | default "" }}
{{- if eq (dir $file) "/etc/pgherd-secrets" }}{{ $_ := set $keys $role (base $file) }}{{ end }}
{{- end }}
{{- toJson $keys }}
{{- end -}}

{{- /* The names that begin with this prefix, for a Role. Arguments: the prefix, and the number of pods. */ -}}
{{- define "pgherd.numbered" -}}
{{- $names := list }}
{{- range until (int (last .)) }}{{ $names = append $names (printf "%s-%d" (first $) .) }}{{ end }}
{{- printf "[%s]" (join ", " $names) }}
{{- end -}}

{{- /* The end of a service's metadata, and the beginning of its specification. Argument: its value. */ -}}
{{- define "pgherd.serviceOptions" -}}
{{- $options := . | default dict }}
  {{- with $options.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with omit $options "annotations" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}
