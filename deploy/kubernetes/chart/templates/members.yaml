{{- $r := include "pgherd.release" . | fromJson -}}
{{- $logins := include "pgherd.logins" (list .Values $r) | fromJson }}
{{- $node := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $r.selector) }}
{{- $zone := dict "weight" 50 "podAffinityTerm" (merge (dict "topologyKey" "topology.kubernetes.io/zone") $node) }}
{{- $rules := dict "required" (list $node) "preferred" (list $zone) }}
{{- if not $r.hasSeparateNodes }}{{ $rules = dict "preferred" (list (dict "weight" 100 "podAffinityTerm" $node) $zone) }}{{ end }}
{{- $affinity := (.Values.pod).affinity | default dict | deepCopy }}
{{- $apart := $affinity.podAntiAffinity | default dict }}
{{- range $kind, $terms := $rules }}
{{- $key := printf "%sDuringSchedulingIgnoredDuringExecution" $kind }}
{{- $_ := set $apart $key (concat $terms (get $apart $key | default list)) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $r.name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
  {{- if $r.isNew }}
  annotations:
    pgherd/chart: {{ .Chart.Name }}
  {{- end }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $r.name }}-members
  # After an outage of all members, the first one may have to wait for another that has newer data. So all must start at
  # once.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- toYaml $r.selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml (merge (dict) $r.labels (.Values.podLabels | default dict)) | nindent 8 }}
      annotations:
        {{- toYaml (merge (dict) (.Values.annotations | default dict) (dict "kubectl.kubernetes.io/default-container" "pgherd")) | nindent 8 }}
        {{- /* An agent reads this setting only at its start, so a change needs new pods. */}}
        {{- with .Values.config.site }}
        pgherd/site: {{ quote . }}
        {{- end }}
    spec:
      serviceAccountName: {{ $r.name }}
      # At SIGTERM, a leader hands over to another member, so no `preStop` is necessary. Then PostgreSQL writes a
      # checkpoint, which may take minutes.
      terminationGracePeriodSeconds: 300
      {{- include "pgherd.podSpec" . | nindent 6 }}
      affinity:
        {{- toYaml (set $affinity "podAntiAffinity" $apart) | nindent 8 }}
      {{- with (.Values.pod).topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if and $r.hasTls (not $r.tlsSecret) }}
      {{- include "pgherd.ownCertificate" (list $r .Values.resources) | nindent 6 }}
      {{- end }}
      containers:
      - name: pgherd
        image: {{ $r.image }}
        command: [pgherd, /etc/pgherd]
        terminationMessagePolicy: FallbackToLogsOnError
        env:
        - name: PATRONI_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        {{- if .Values.etcd3.hosts }}
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        {{- end }}
        {{- include "pgherd.dcsVariables" (list .Values $r) | nindent 8 }}
        - name: PGHERD_MACHINE
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: PATRONI_RESTAPI_CONNECT_ADDRESS
          value: $(POD_IP):8008
        - name: PATRONI_POSTGRESQL_CONNECT_ADDRESS
          value: $(POD_IP):5432
        {{- if $r.hasEndpoints }}
        - name: PATRONI_KUBERNETES_POD_IP
          value: $(POD_IP)
        {{- end }}
        # For `kubectl exec POD -- pgherdctl list`.
        - name: PATRONICTL_CONFIG_FILE
          value: /etc/pgherd
        ports:
        - name: postgresql
          containerPort: 5432
        - name: restapi
          containerPort: 8008
        {{- $scheme := dig "restapi" "certfile" "" .Values.config | empty | ternary "HTTP" "HTTPS" }}
        # The agent responds when it has read the state of the cluster. A restart would not help while the API server is
        # down, but Kubernetes would wait longer and longer before the next one.
        startupProbe:
          httpGet:
            path: /liveness
            port: restapi
            scheme: {{ $scheme }}
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 1800
        # Fails if the agent hangs, but neither while PostgreSQL recovers from a crash nor without the API server.
        livenessProbe:
          httpGet:
            path: /liveness
            port: restapi
            scheme: {{ $scheme }}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 3
        # A replica that does not stream, or is further behind, gets no clients and stops a rolling update.
        readinessProbe:
          httpGet:
            path: /readiness?lag=100MB
            port: restapi
            scheme: {{ $scheme }}
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 7
        {{- with .Values.resources }}
        resources:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- include "pgherd.containerSecurity" . | nindent 8 }}
        volumeMounts:
        - name: {{ .Values.storage.name }}
          mountPath: /home/postgres/pgdata
        - name: settings
          mountPath: /etc/pgherd
          readOnly: true
        {{- range $volume, $_ := $logins }}
        - name: {{ $volume }}
          mountPath: /etc/pgherd-{{ $volume }}
          readOnly: true
        {{- end }}
        - name: run
          mountPath: /run/postgresql
        - name: shared-memory
          mountPath: /dev/shm
        - name: tmp
          mountPath: /tmp
        {{- if $r.hasTls }}
        - name: tls
          mountPath: /etc/pgherd-tls
          readOnly: true
        {{- end }}
        {{- if .Values.backups }}
        - name: backups
          mountPath: /backups
        {{- end }}
        {{- with .Values.volumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.sidecars }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      volumes:
      - name: settings
        configMap:
          name: {{ $r.name }}-settings
      {{- range $volume, $secret := $logins }}
      - name: {{ $volume }}
        secret:
          secretName: {{ $secret }}
          defaultMode: 0440
      {{- end }}
      # For the sockets of PostgreSQL and the file with passwords.
      - name: run
        emptyDir:
          medium: Memory
      # Parallel queries need more than the 64 MB that containers have by default. It counts as memory of the pod.
      - name: shared-memory
        emptyDir:
          medium: Memory
      - name: tmp
        emptyDir: {}
      {{- if $r.hasTls }}
      {{- include "pgherd.tlsVolume" $r | nindent 6 }}
      {{- end }}
      {{- with .Values.volumes }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      {{- with .Values.backups }}
      - name: backups
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if .Values.storage.ephemeral }}
      - name: {{ .Values.storage.name }}
        emptyDir:
          sizeLimit: {{ .Values.storage.size }}
      {{- else }}
  volumeClaimTemplates:
  - metadata:
      name: {{ .Values.storage.name }}
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .Values.storage.class }}
      storageClassName: {{ . }}
      {{- end }}
      resources:
        requests:
          storage: {{ $r.claimSize }}
      {{- end }}
---
# When nodes are drained, one member after the other is moved.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $r.name }}
  labels:
    {{- toYaml $r.selector | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- toYaml $r.selector | nindent 6 }}
