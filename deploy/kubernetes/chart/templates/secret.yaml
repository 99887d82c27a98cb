{{- $r := include "pgherd.release" . | fromJson -}}
{{- /* Plain manifests get no secret: they would have new passwords each time. */ -}}
{{- if and .Values.createSecret $r.isLive }}
{{- $old := lookup "v1" "Secret" .Release.Namespace $r.secret | default dict }}
{{- $missing := dict }}
{{- range concat (list "superuser" "replication" "rewind" "restapi") (include "pgherd.roleKeys" . | fromJson | values) }}
{{- if not (hasKey ($old.data | default dict) .) }}{{ $_ := set $missing . (randAlphaNum 32 | b64enc) }}{{ end }}
{{- end }}
{{- if $missing }}
# The secret is a hook, so that `helm uninstall` keeps it, and `helm rollback` brings no old password back.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $r.secret }}
  labels:
    {{- toYaml (merge (dig "metadata" "labels" dict $old) $r.selector) | nindent 4 }}
  annotations:
    {{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "-1" }}
    {{- toYaml (merge $hook (dig "metadata" "annotations" dict $old)) | nindent 4 }}
data:
  {{- toYaml (merge $missing ($old.data | default dict)) | nindent 2 }}
{{- end }}
{{- end }}
