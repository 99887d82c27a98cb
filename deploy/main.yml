# A member of a cluster, for the unit pgherd@main. As it is, it runs on this host alone, with the store of the unit
# pgherd-dcs. For a cluster of several hosts, each needs this file with its own `name` and addresses, and the same files
# in /etc/pgherd/secrets. `pgherd --validate-config /etc/pgherd/main.yml` reports what is wrong, also each address that
# other hosts cannot reach.

# The cluster, the same on every member.
scope: main
# Different on every member.
name: node1

restapi:
  listen: 127.0.0.1:8008
  # Where the other members and pgherdctl reach this one.
  connect_address: 127.0.0.1:8008
  # Commands need this login. Without it, everyone who reaches the port can stop the server.
  authentication: {username: operator, password_file: secrets/restapi}

# In production, use at least three servers of etcd: hosts: [10.0.0.11:2379, 10.0.0.12:2379, 10.0.0.13:2379]
# Consul, ZooKeeper and Kubernetes have sections of their own.
etcd3:
  hosts: [127.0.0.1:2379]
  # The login of pgherd-dcs. An etcd without logins ignores it.
  username: pgherd
  password_file: secrets/dcs

# Read only when this member creates the cluster. Later changes are made with `pgherdctl edit-config`.
bootstrap:
  dcs:
    # Without fast failover, a lost host is replaced after this time, in seconds. With a lower value, the primary could
    # stop while etcd elects a new leader, which takes up to 3 seconds.
    ttl: 10
    loop_wait: 2
    retry_timeout: 4
    # If the DCS fails, the primary continues as long as all other members agree.
    failsafe_mode: true
    # Commits wait for a standby: a failover loses no row, and a lost host is replaced in 2 seconds.
    synchronous_mode: quorum
    postgresql:
      # A former primary follows the new one without a new copy of all data.
      use_pg_rewind: true
  # With checksums, PostgreSQL reports damaged pages instead of returning them.
  initdb: [data-checksums, {encoding: UTF8}]

postgresql:
  listen: 127.0.0.1:5432
  # Where the other members and applications reach this server.
  connect_address: 127.0.0.1:5432
  # Created by the agent. An existing data directory becomes that of the cluster.
  data_dir: /var/lib/postgresql/main
  authentication:
    superuser: {username: postgres, password_file: secrets/superuser}
    replication: {username: replicator, password_file: secrets/replication}
    rewind: {username: rewind_user, password_file: secrets/rewind}
  pg_hba:
    - local all postgres peer
    - local all all scram-sha-256
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
  parameters:
    password_encryption: scram-sha-256
