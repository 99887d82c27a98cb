# One of three members of a cluster in which all connections use TLS, and all but the status needs a password or a certificate.
# The other hosts have the same file with their own `name` and their address instead of 10.0.0.1, and the same files in
# /etc/pgherd/secrets. These files in /etc/pgherd/tls must be readable for the user postgres:
#   ca.pem    the certificate authority of all servers
#   node.pem  the certificate of this host, valid for 10.0.0.1
#   node.key  its key, which others must not be able to read

scope: main
name: node1

restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.0.0.1:8008
  certfile: /etc/pgherd/tls/node.pem
  keyfile: /etc/pgherd/tls/node.key
  # Commands need this login.
  authentication: {username: operator, password_file: secrets/restapi}

# With this, members and pgherdctl verify the REST APIs of the others.
ctl:
  cacert: /etc/pgherd/tls/ca.pem

etcd3:
  hosts: [10.0.0.11:2379, 10.0.0.12:2379, 10.0.0.13:2379]
  protocol: https
  cacert: /etc/pgherd/tls/ca.pem
  # With `--client-cert-auth`, etcd only accepts clients that have a certificate.
  cert: /etc/pgherd/tls/node.pem
  key: /etc/pgherd/tls/node.key

# Read only when this member creates the cluster. Later changes are made with `pgherdctl edit-config`.
bootstrap:
  dcs:
    # Without fast failover, a lost host is replaced after this time, in seconds. With a lower value, the primary could
    # stop while etcd elects a new leader, which takes up to 3 seconds.
    ttl: 10
    loop_wait: 2
    retry_timeout: 4
    # If etcd fails, the primary continues as long as all other members agree.
    failsafe_mode: true
    # Commits wait for a standby: a failover loses no row, and a lost host is replaced in 2 seconds.
    synchronous_mode: quorum
    postgresql:
      # A former primary follows the new one without a new copy of all data.
      use_pg_rewind: true
      # `hostssl` refuses connections without TLS.
      pg_hba:
        - local all postgres peer
        - local all all scram-sha-256
        - hostssl all all all scram-sha-256
        - hostssl replication replicator all scram-sha-256
  # With checksums, PostgreSQL reports damaged pages instead of returning them. C.UTF-8 sorts in the same way on every
  # host, so that no index depends on the version of the C library.
  initdb: [data-checksums, {encoding: UTF8}, {locale: C.UTF-8}]

postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.0.0.1:5432
  data_dir: /var/lib/postgresql/main
  # A former primary that cannot be rewound is copied again without an operator. Its old data are kept beside the new.
  remove_data_directory_on_rewind_failure: true
  authentication:
    superuser:
      username: postgres
      password_file: secrets/superuser
      sslmode: verify-ca
      sslrootcert: /etc/pgherd/tls/ca.pem
    replication:
      username: replicator
      password_file: secrets/replication
      sslmode: verify-ca
      sslrootcert: /etc/pgherd/tls/ca.pem
    rewind:
      username: rewind_user
      password_file: secrets/rewind
      sslmode: verify-ca
      sslrootcert: /etc/pgherd/tls/ca.pem
  parameters:
    ssl: "on"
    ssl_cert_file: /etc/pgherd/tls/node.pem
    ssl_key_file: /etc/pgherd/tls/node.key
    password_encryption: scram-sha-256
