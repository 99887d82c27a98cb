# A PostgreSQL cluster with three members. The guide's page on Kubernetes describes how to use this file.
# `make generated` makes it from the Helm chart in the directory `chart`, with the default values.
# When nodes are drained, one member after the other is moved.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pgherd
  labels:
    application: pgherd
    cluster-name: pgherd
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      application: pgherd
      cluster-name: pgherd
---
# `helm uninstall` keeps the account and its permissions, because the members need them until they have stopped.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pgherd
  labels:
    application: pgherd
    cluster-name: pgherd
  annotations:
    helm.sh/resource-policy: keep
---
# The configuration of the members. It has none of their labels, because `pgherdctl remove` and the members use these to
# find the ConfigMaps with the state of the cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: pgherd-settings
data:
  defaults.yml: |
    scope: pgherd
    kubernetes:
      labels: {"application":"pgherd"}
    restapi:
      listen: 0.0.0.0:8008
      # Commands need this login. Without it, everyone who reaches the port can stop the server.
      authentication: {username: operator, password_file: /etc/pgherd-secrets/restapi}
    # Read when a member creates the cluster. Without Helm, later changes are made with `pgherdctl edit-config`.
    bootstrap:
      dcs:
        # Without fast failover, a lost node is replaced after this time.
        # Kubernetes uses the same time for its own controllers. A lower value causes more writes to the API server.
        ttl: 15
        loop_wait: 3
        retry_timeout: 6
        # If the API server fails, the primary continues as long as all other members agree.
        failsafe_mode: true
        # Commits wait for a standby: a failover loses no row, and a lost host is replaced in 2 seconds.
        synchronous_mode: quorum
        postgresql:
          # The primary keeps the WAL that an absent standby needs.
          use_slots: true
          # A former primary follows the new one without a new copy of all data.
          use_pg_rewind: true
          # The agent computes `shared_buffers` and other parameters from the memory limit.
          memory: 100%
          parameters:
            ssl: "on"
            ssl_cert_file: /etc/pgherd-tls/tls.crt
            ssl_key_file: /etc/pgherd-tls/tls.key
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
      authentication:
        superuser: {username: postgres, password_file: /etc/pgherd-secrets/superuser}
        replication: {username: replicator, password_file: /etc/pgherd-secrets/replication}
        rewind: {username: rewind_user, password_file: /etc/pgherd-secrets/rewind}
      parameters:
        unix_socket_directories: /run/postgresql
        password_encryption: scram-sha-256
      # Within the pod, the agent and `psql` need no password, whichever name the platform gives to their user.
      use_unix_socket: true
      use_unix_socket_repl: true
      pg_ident:
      - pod /. postgres
      - pod /. replicator
      pg_hba:
      - local all postgres peer map=pod
      - local replication replicator peer map=pod
      - host all all all scram-sha-256
      - host replication replicator all scram-sha-256
---
# The permissions of the members. What they may change is limited to this cluster; `list`, `watch` and `create` cannot be.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pgherd
  labels:
    application: pgherd
    cluster-name: pgherd
  annotations:
    helm.sh/resource-policy: keep
rules:
# The state of the cluster. Only `pgherdctl remove` needs `delete`.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames:
  - pgherd-leader
  - pgherd-config
  - pgherd-failover
  - pgherd-sync
  - pgherd-operations
  verbs: [get, patch, delete]
- apiGroups: [""]
  resources: [configmaps, pods]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [create]
# Each member writes its role to its own pod, and the leader corrects that of the others.
- apiGroups: [""]
  resources: [pods]
  resourceNames: [pgherd-0, pgherd-1, pgherd-2, pgherd-3, pgherd-4, pgherd-5, pgherd-6, pgherd-7, pgherd-8, pgherd-9]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pgherd
  labels:
    application: pgherd
    cluster-name: pgherd
  annotations:
    helm.sh/resource-policy: keep
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: pgherd
subjects:
- kind: ServiceAccount
  name: pgherd
---
# For writes. The members label their pods with their role.
apiVersion: v1
kind: Service
metadata:
  name: pgherd
  labels:
    application: pgherd
    cluster-name: pgherd
spec:
  selector:
    application: pgherd
    cluster-name: pgherd
    role: primary
  ports:
  - name: postgresql
    port: 5432
---
# For reads. While there is no replica, this service does not respond.
apiVersion: v1
kind: Service
metadata:
  name: pgherd-replicas
  labels:
    application: pgherd
    cluster-name: pgherd
spec:
  selector:
    application: pgherd
    cluster-name: pgherd
    role: replica
  ports:
  - name: postgresql
    port: 5432
---
# Gives each pod a DNS name: pgherd-0.pgherd-members.
apiVersion: v1
kind: Service
metadata:
  name: pgherd-members
  labels:
    application: pgherd
    cluster-name: pgherd
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    application: pgherd
    cluster-name: pgherd
  ports:
  - name: postgresql
    port: 5432
  - name: restapi
    port: 8008
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pgherd
  labels:
    application: pgherd
    cluster-name: pgherd
  annotations:
    pgherd/chart: pgherd
spec:
  replicas: 3
  serviceName: pgherd-members
  # After an outage of all members, the first one may have to wait for another that has newer data. So all must start at
  # once.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      application: pgherd
      cluster-name: pgherd
  template:
    metadata:
      labels:
        application: pgherd
        cluster-name: pgherd
      annotations:
        kubectl.kubernetes.io/default-container: pgherd
    spec:
      serviceAccountName: pgherd
      # At SIGTERM, a leader hands over to another member, so no `preStop` is necessary. Then PostgreSQL writes a
      # checkpoint, which may take minutes.
      terminationGracePeriodSeconds: 300
      # Otherwise, Kubernetes sets variables with the names of services, and the agent could read some as its settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        # PostgreSQL does not start if the group may write to its data directory.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  application: pgherd
                  cluster-name: pgherd
              topologyKey: topology.kubernetes.io/zone
            weight: 50
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                application: pgherd
                cluster-name: pgherd
            topologyKey: kubernetes.io/hostname
      # Each pod signs a certificate for itself. It encrypts the connections, but proves nothing to a client.
      initContainers:
      - name: certificate
        image: pgherd:0.1.0
        command: [openssl, req, -x509, -newkey, ec, -pkeyopt, "ec_paramgen_curve:P-256", -nodes, -days, "3650",
          -subj, /CN=pgherd, -keyout, /etc/pgherd-tls/tls.key, -out, /etc/pgherd-tls/tls.crt]
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 500m
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        volumeMounts:
        - name: tls
          mountPath: /etc/pgherd-tls
      containers:
      - name: pgherd
        image: pgherd:0.1.0
        command: [pgherd, /etc/pgherd]
        terminationMessagePolicy: FallbackToLogsOnError
        env:
        - name: PATRONI_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: PATRONI_KUBERNETES_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        # These labels are added to those in the ConfigMap. Here they can only change together with the selector.
        - name: PATRONI_KUBERNETES_LABELS
          value: '{"application":"pgherd"}'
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
        # For `kubectl exec POD -- pgherdctl list`.
        - name: PATRONICTL_CONFIG_FILE
          value: /etc/pgherd
        ports:
        - name: postgresql
          containerPort: 5432
        - name: restapi
          containerPort: 8008
        # The agent responds when it has read the state of the cluster. A restart would not help while the API server is
        # down, but Kubernetes would wait longer and longer before the next one.
        startupProbe:
          httpGet:
            path: /liveness
            port: restapi
            scheme: HTTP
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 1800
        # Fails if the agent hangs, but neither while PostgreSQL recovers from a crash nor without the API server.
        livenessProbe:
          httpGet:
            path: /liveness
            port: restapi
            scheme: HTTP
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 3
        # A replica that does not stream, or is further behind, gets no clients and stops a rolling update.
        readinessProbe:
          httpGet:
            path: /readiness?lag=100MB
            port: restapi
            scheme: HTTP
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 7
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 500m
            memory: 1Gi
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        volumeMounts:
        - name: data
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
        - name: tls
          mountPath: /etc/pgherd-tls
          readOnly: true
      volumes:
      - name: settings
        configMap:
          name: pgherd-settings
      - name: secrets
        secret:
          secretName: pgherd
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
      - name: tls
        emptyDir:
          medium: Memory
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests:
          storage: 10Gi
