{{- $r := include "pgherd.release" . | fromJson -}}
{{- /*
The job that puts the values in force; src/chart/mod.rs describes it. Plain manifests do not have it, because `kubectl
apply` would start it at the wrong time.
*/ -}}
{{- if $r.isLive }}
{{- $name := printf "%s-hook" $r.name }}
{{- $events := dict "before" "pre-upgrade,pre-rollback" "after" "post-upgrade,post-rollback" }}
{{- /* Without the secret, no pod starts, and `helm install` does not wait for one. */}}
{{- if or .Values.createSecret (lookup "v1" "Secret" .Release.Namespace $r.secret) }}
{{- $_ := set $events "after" (printf "post-install,%s" $events.after) }}
{{- end }}
{{- /* The permissions stay, because the job goes on when Helm's own time limit is over. */}}
{{- $hook := dict "helm.sh/hook" (printf "post-install,%s" $events.before) "helm.sh/hook-weight" "-1" }}
{{- $metadata := dict "name" $name "labels" $r.selector "annotations" $hook }}
{{- $seconds := (.Values.hooks).timeoutSeconds | default 180 }}
{{- $wanted := dict "name" $r.name "namespace" .Release.Namespace "replicas" .Values.replicas "config" .Values.config
  "storage" .Values.storage.size "is_new" $r.isNew "has_pgbouncer" $r.hasPgbouncer "timeout_seconds" $seconds
  "etcd_hosts" (.Values.etcd3.hosts | default list) }}
{{- $logins := include "pgherd.logins" (list .Values $r) | fromJson }}
{{- with $r.tlsSecret }}{{ $_ := set $logins "tls" . }}{{ end }}
{{- /* The settings may name certificates in these volumes. */}}
{{- $files := dict }}
{{- range .Values.volumes }}
{{- if .secret }}{{ $_ := set $files .name (merge (dict "secret" (dict "optional" true)) .) }}{{ end }}
{{- if .configMap }}{{ $_ := set $files .name (merge (dict "configMap" (dict "optional" true)) .) }}{{ end }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata: {{ toJson $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ toJson $metadata }}
rules:
{{- include "pgherd.memberRules" (list .Values $r) }}
- apiGroups: [""]
  resources: [pods]
  verbs: [list]
- apiGroups: [""]
  resources: [pods]
  resourceNames: {{ include "pgherd.numbered" (list $r.name $r.mostPods) }}
  verbs: [delete]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  resourceNames: {{ include "pgherd.numbered" (list (printf "%s-%s" .Values.storage.name $r.name) $r.mostPods) }}
  verbs: [get, patch]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [{{ $r.name }}-settings]
  verbs: [get, patch]
- apiGroups: [apps]
  resources: [statefulsets]
  resourceNames: [{{ $r.name }}]
  verbs: [get, patch]
- apiGroups: [apps]
  resources: [deployments]
  resourceNames: [{{ $r.name }}-pgbouncer]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}}
{{- range $step, $event := $events }}
---
# Both jobs have one name, so Helm ends an earlier job before it starts the next one.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $event }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  {{- if semverCompare ">=1.26-0" $.Capabilities.KubeVersion.Version }}
  # After an eviction, a new pod goes on from the present state.
  podFailurePolicy:
    rules: [{action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}]
  {{- end }}
  {{- if eq $step "before" }}
  # An image that cannot be pulled fails the upgrade here, before anything has changed.
  activeDeadlineSeconds: {{ $seconds }}
  {{- end }}
  template:
    metadata:
      labels:
        {{- toYaml (merge (dict "pgherd/hook" $r.name) ($.Values.podLabels | default dict)) | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 1
      {{- include "pgherd.podSpec" $ | nindent 6 }}
      {{- with (($.Values.pod).affinity).nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      containers:
      - name: hook
        image: {{ $r.image }}
        command:
        - sh
        - -c
        - |
          pgherd help chart-hook >/dev/null 2>&1 && exec pgherd chart-hook {{ $step }}
          echo 'The image is older than this chart. Build a new image, or give Helm the option --no-hooks.'
          exit 1
        env:
        # Kubernetes reads two dollar signs as one.
        - name: CHART_VALUES
          value: {{ toJson $wanted | replace "$" "$$" | quote }}
        - name: XDG_CACHE_HOME
          value: /tmp
        {{- include "pgherd.dcsVariables" (list $.Values $r) | nindent 8 }}
        resources:
          requests: {cpu: 50m, memory: 128Mi}
          limits: {cpu: "1", memory: 256Mi}
        {{- include "pgherd.containerSecurity" $ | nindent 8 }}
        volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- range $volume, $_ := $logins }}
        - {name: {{ $volume }}, mountPath: /etc/pgherd-{{ $volume }}}
        {{- end }}
        {{- range $.Values.volumeMounts }}
        {{- if hasKey $files .name }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
      volumes:
      - {name: tmp, emptyDir: {}}
      {{- range $volume, $secret := $logins }}
      - name: {{ $volume }}
        secret: {secretName: {{ $secret }}, defaultMode: 0440, optional: true}
      {{- end }}
      {{- range $files }}
      - {{ toJson . }}
      {{- end }}
{{- end }}
{{- end }}
