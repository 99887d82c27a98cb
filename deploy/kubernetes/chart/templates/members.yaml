apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ .Release.Name }}-members
  # After an outage of all members, the first one may have to wait for another that has newer data. So all must start at
  # once.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "labels" . | nindent 8 }}
      {{- with .Values.annotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      # Otherwise, Kubernetes sets variables with the names of services, and the agent could read some as its settings.
      enableServiceLinks: false
      # At SIGTERM, a leader hands over to another member, so no `preStop` is necessary. Then PostgreSQL writes a
      # checkpoint, which may take minutes.
      terminationGracePeriodSeconds: 300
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
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "labels" . | nindent 18 }}
          - weight: 50
            podAffinityTerm:
              topologyKey: topology.kubernetes.io/zone
              labelSelector:
                matchLabels:
                  {{- include "labels" . | nindent 18 }}
      {{- with .Values.pod }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      containers:
      - name: pgherd
        image: {{ .Values.image | default (printf "pgherd:%s" .Chart.AppVersion) }}
        command: [pgherd, /etc/pgherd]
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
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        {{- with .Values.etcd3.credentialsSecret }}
        # As with Patroni, the name of the user counts only beside the hosts.
        - name: PATRONI_ETCD3_HOSTS
          value: {{ toJson $.Values.etcd3.hosts | quote }}
        - name: PATRONI_ETCD3_USERNAME
          valueFrom:
            secretKeyRef:
              name: {{ . }}
              key: username
        {{- end }}
        {{- else }}
        - name: PATRONI_KUBERNETES_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        {{- end }}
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
        {{- if include "endpoints" . }}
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
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 3
        {{- with .Values.resources }}
        resources:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        volumeMounts:
        - name: {{ .Values.storage.name }}
          mountPath: /home/postgres/pgdata
        - name: settings
          mountPath: /etc/pgherd
          readOnly: true
        - name: secrets
          mountPath: /etc/pgherd-secrets
          readOnly: true
        - name: run
          mountPath: /run/postgresql
        - name: shared-memory
          mountPath: /dev/shm
        - name: tmp
          mountPath: /tmp
        {{- if .Values.etcd3.tlsSecret }}
        - name: etcd-tls
          mountPath: /etc/pgherd-etcd-tls
          readOnly: true
        {{- end }}
        {{- if .Values.etcd3.credentialsSecret }}
        - name: etcd-credentials
          mountPath: /etc/pgherd-etcd-credentials
          readOnly: true
        {{- end }}
        {{- if .Values.backups }}
        - name: backups
          mountPath: /backups
        {{- end }}
      volumes:
      - name: settings
        configMap:
          name: {{ .Release.Name }}-settings
      - name: secrets
        secret:
          secretName: {{ .Values.secret | default .Release.Name }}
          defaultMode: 0440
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
      {{- with .Values.etcd3.tlsSecret }}
      - name: etcd-tls
        secret:
          secretName: {{ . }}
          defaultMode: 0440
      {{- end }}
      {{- with .Values.etcd3.credentialsSecret }}
      - name: etcd-credentials
        secret:
          secretName: {{ . }}
          defaultMode: 0440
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
          storage: {{ .Values.storage.size }}
      {{- end }}
---
# When nodes are drained, one member after the other is moved.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "labels" . | nindent 6 }}
