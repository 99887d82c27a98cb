# Each release is one PostgreSQL cluster, with the name of the release. The guide's page on Kubernetes explains what
# `helm upgrade` does. A release is "new" unless a chart without the value `tls` has installed it.

# Another name for the cluster and its objects, for example in a parent chart. It cannot be changed later.
fullnameOverride: ""

# The image that `make image` builds, or another one with the programs of pgherd and PostgreSQL. Default: `pgherd` with
# the version of this chart.
image: ""

# Number of members. With three, the cluster survives the loss of a node, and then still has a replica. 0 stops the
# cluster, and keeps its volumes.
replicas: 3

# With true, a member waits until there is a node without another member. With false, it only prefers such a node, and
# the loss of one node may stop the cluster. Default: true for a new release.
separateNodes: null

# The secret with the passwords. Its keys are `superuser`, `replication`, `rewind` and `restapi`. The members find each
# key as a file in /etc/pgherd-secrets, so it can also contain certificates. Default: the secret with the name of the
# release.
secret: ""
# With true, Helm creates this secret, and gives each missing key a random password: those above, and the files of the
# declared roles. `helm template` and Argo CD cannot do that.
createSecret: false

# Encryption of the connections to PostgreSQL and PgBouncer.
tls:
  # Default: true for a new release, and with a secret.
  enabled: null
  # A secret with `tls.crt` and `tls.key`, as cert-manager writes it. Default: each pod signs its own certificate.
  secret: ""

# Settings of the members, which replace those in templates/settings.yaml. Passwords belong into the secret, because
# these settings are in a ConfigMap.
config: {}
#  postgresql:
#    parameters: {shared_buffers: 4GB}

# The volume of each member. Only its size can be changed later, and only to a larger one.
storage:
  size: 10Gi
  # Default: the storage class of the Kubernetes cluster.
  class: ""
  # With true, the data of a member are lost with its pod, which then copies them from another member. If all pods are
  # lost, so are the data.
  ephemeral: false
  # Name of the volume. The claims are called NAME-RELEASE-0 and so on.
  name: data

# A volume for backups with pgBackRest, to which the nodes of all members can write: one field of a Kubernetes volume.
# Default: no backups, unless `config` has a section `backup`.
backups: {}
#  persistentVolumeClaim: {claimName: backups}

# An etcd for the state of the cluster. Default: the state is in Kubernetes itself.
etcd3:
  hosts: []
  #  - etcd-0.etcd.example.com:2379
  # A secret with `ca.crt`, and with `tls.crt` and `tls.key` for the members. Default: connections without TLS.
  tlsSecret: ""
  # A secret with `username` and `password`. Default: etcd needs no login.
  credentialsSecret: ""

# The labels by which members and services find the pods; they cannot be changed later. These are also Patroni's names.
# To take over the pods of another StatefulSet, set their labels. For those of Zalando's operator:
#   {common: {application: spilo}, cluster: cluster-name, role: spilo-role, primary: master}
labels:
  common: {application: pgherd}
  # Name of the label with the name of the release.
  cluster: cluster-name
  # Name of the label with the role of a pod, and its value on the leader. Replicas have the value `replica`.
  role: role
  primary: primary

# More labels for all pods.
podLabels: {}

# A new release computes `shared_buffers` and other parameters from the memory limit.
# Requests that equal the limit make it unlikely that PostgreSQL is killed when a node runs out of memory.
# The agent shares a CPU limit with PostgreSQL. One below a core for 100 of `max_connections` switches fast failover off.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

# User and group id of `postgres` in the image. Set it to null if the platform assigns one, as OpenShift does.
user: 999
# The group, if its id differs from that of the user.
group: null

# Who may connect to the REST API besides the members, as peers of a NetworkPolicy. Default: everyone, but commands need
# the login.
restapiClients: null
#  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}

# A ServiceMonitor for the operator of Prometheus. It is only created if Kubernetes has this resource.
serviceMonitor:
  enabled: false
  # By these labels, Prometheus finds it.
  labels: {}
  #  release: prometheus
  # More fields of its endpoint, for example `interval`, or `tlsConfig` if the REST API has a certificate.
  endpoint: {}

# Annotations of the pods, for example for Prometheus.
annotations: {}
#  prometheus.io/scrape: "true"
#  prometheus.io/port: "8008"

# More fields of the pods' specification, for example `affinity`, `nodeSelector`, `tolerations` or `imagePullSecrets`.
pod: {}

# More containers and volumes for the members' pods, and more mounts for the container of PostgreSQL. The volume `run`
# has its socket, at which the superuser needs no password.
sidecars: []
volumes: []
volumeMounts: []

# The services of the leader and of the replicas: `type`, `annotations`, `loadBalancerClass`, `loadBalancerSourceRanges`.
service: {}
replicasService: {}

serviceAccount:
  # For example the cloud role with which the members write backups.
  annotations: {}

# PgBouncer in front of the leader, with the service NAME-pgbouncer. It admits the declared roles whose passwords are in
# the secret.
pgbouncer:
  enabled: false
  replicas: 2
  # Settings of the section [pgbouncer].
  config: {}
  #  pool_mode: transaction
  service: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 128Mi}

hooks:
  # How long each step of an upgrade may take, such as the replacement of one pod. Then the upgrade is taken back.
  timeoutSeconds: 180
