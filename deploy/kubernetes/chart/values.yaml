# Each release is one PostgreSQL cluster, with the name of the release.

# The image that `make image` builds, or another one with the programs of pgherd and PostgreSQL. Default: `pgherd` with
# the version of this chart.
image: ""

# Number of members. With three, the cluster survives the loss of a node, and then still has a replica.
replicas: 3

# The secret with the passwords. Its keys are `superuser`, `replication`, `rewind` and `restapi`. The members find each
# key as a file in /etc/pgherd-secrets, so it can also contain certificates. Default: the secret with the name of the
# release.
secret: ""

# Settings of the members, which replace those in templates/settings.yaml. When the pods have a change (after about a
# minute), `pgherdctl reload` applies it. Settings below `bootstrap` only apply to a new cluster; later, use `pgherdctl
# edit-config`. Passwords belong into the secret, because these settings are in a ConfigMap.
config: {}
#  postgresql:
#    parameters: {shared_buffers: 4GB}

# The volume of each member. These settings cannot be changed later.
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

# The labels by which members and services find the pods. These are also Patroni's names. To take over the pods of
# another StatefulSet, set their labels. For those of Zalando's operator:
#   {common: {application: spilo}, cluster: cluster-name, role: spilo-role, primary: master}
labels:
  common: {application: pgherd}
  # Name of the label with the name of the release.
  cluster: cluster-name
  # Name of the label with the role of a pod, and its value on the leader. Replicas have the value `replica`.
  role: role
  primary: primary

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

# More fields of the pods' specification, for example `nodeSelector`, `tolerations` or `imagePullSecrets`.
pod: {}
