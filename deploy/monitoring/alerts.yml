# Alert rules for Prometheus. Members that run Patroni have only a part of the metrics.
# `pgherdctl generate prometheus` configures the job that reads the metrics.
# If you serve the book with a web server, replace file:///usr/share/doc/pgherd/book by its address.
groups:
- name: pgherd
  rules:
  - alert: PgherdNoLeader
    expr: sum by (scope) (patroni_primary + patroni_standby_leader) == 0
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: No member of cluster {{ $labels.scope }} accepts writes
      runbook: pgherdctl runbook no-leader
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-leader.html
      description: "`pgherdctl explain {{ $labels.scope }}` shows the reason."
  - alert: PgherdSeveralPrimaries
    expr: sum by (scope) (patroni_primary) > 1
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: Cluster {{ $labels.scope }} has {{ $value }} primaries
      runbook: pgherdctl runbook two-primaries
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/two-primaries.html
      description: Stop the server that does not hold the leader key. `pgherdctl list {{ $labels.scope }}` shows the leader.
  - alert: PgherdCommitsWait
    # The agent reports only a wait that has lasted for five seconds.
    expr: pgherd_commits_wait == 1
    labels: {severity: critical}
    annotations:
      summary: Commits in cluster {{ $labels.scope }} wait for standbys (cause {{ $labels.cause }})
      runbook: pgherdctl runbook commits-hang
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/commits-hang.html
      description: "`pgherdctl explain {{ $labels.scope }}` shows for which."
  - alert: PgherdNamesake
    expr: pgherd_namesakes > 0
    for: 1m
    labels: {severity: warning}
    annotations:
      summary: A WAL receiver uses the name of a member of cluster {{ $labels.scope }}
      runbook: pgherdctl runbook commits-hang
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/commits-hang.html
      description: That member is no synchronous standby until it stops. The log of {{ $labels.name }} contains its address.
  - alert: PgherdAgentDown
    expr: up{job=~"pgherd-.*"} == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: The agent on {{ $labels.instance }} (cluster {{ $labels.scope }}) does not answer
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
      description: The member cannot take over. Check the host and the service pgherd.
  - alert: PgherdPostgresDown
    # State 4: the data directory is being copied.
    expr: patroni_postgres_running == 0 unless patroni_postgres_state == 4
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: PostgreSQL of {{ $labels.name }} (cluster {{ $labels.scope }}) does not run
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
      description: "`pgherdctl explain {{ $labels.scope }} {{ $labels.name }}` shows the reason."
  - alert: PgherdNoFailover
    # Members that run Patroni do not know who would be promoted.
    expr: >-
      (max by (scope) (pgherd_failover_candidates) == 0 unless max by (scope) (patroni_is_paused) == 1
      or sum by (scope) (patroni_replica * patroni_postgres_streaming) == 0)
      and count by (scope) (up{job=~"pgherd-.*"}) > 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: No member of cluster {{ $labels.scope }} would be promoted if its leader were lost
      runbook: pgherdctl runbook no-failover
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-failover.html
      description: "`pgherdctl forecast {{ $labels.scope }}` shows why."
  - alert: PgherdDcsUnreachable
    # 0: never since the agent was started.
    expr: time() - (patroni_dcs_last_seen > 0) > 60 or patroni_dcs_last_seen == 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) has not reached the DCS {{ if gt $value 0.0 }}for {{ $value | humanizeDuration }}{{ else }}since its agent was started{{ end }}"
      runbook: pgherdctl runbook dcs-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/dcs-down.html
      description: >-
        Without the DCS there is no failover, and without failsafe mode no primary. `pgherdctl doctor {{ $labels.scope }}` shows
        whether only the clock of this member is wrong.
  - alert: PgherdReplicaNotStreaming
    # 0: the member does not wait for an upstream, for example because of its tag `nostream`.
    expr: patroni_replica == 1 and patroni_postgres_streaming == 0 unless pgherd_connecting_since == 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) does not stream from its upstream"
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
      description: "`pgherdctl explain {{ $labels.scope }} {{ $labels.name }}` shows the reason."
  - alert: PgherdReplicationLag
    # The position of a server that is down is 0. A delayed replica lags on purpose.
    expr: >-
      max by (scope) (patroni_xlog_location)
      - on (scope) group_right () (patroni_xlog_replayed_location > 0 and patroni_replica == 1
      unless pgherd_apply_delay_seconds > 0)
      > 100e6
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) is {{ $value | humanize1024 }}B behind the leader"
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
      description: A long query on the replica, its disk or the network may delay it.
  - alert: PgherdWalDiskFull
    expr: pgherd_wal_full_seconds < 4 * 3600
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) has no space for WAL in {{ $value | humanizeDuration }}"
      runbook: pgherdctl runbook disk-full
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/disk-full.html
      description: Archiving fails, and PostgreSQL stops when the disk is full. Its log contains the reason.
  - alert: PgherdArchiveBehind
    expr: pgherd_archive_behind == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) does not archive its WAL"
      runbook: pgherdctl runbook backups-fail
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/backups-fail.html
      description: PostgreSQL's log contains the reason.
  - alert: PgherdBackup
    expr: pgherd_backup_alarm == 1
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: Cluster {{ $labels.scope }} has a problem with its backups
      runbook: pgherdctl runbook backups-fail
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/backups-fail.html
      description: "`pgherdctl backup list {{ $labels.scope }}` shows the reason."
  - alert: PgherdGuardMissing
    expr: pgherd_guard_missing == 1
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) has no guard"
      runbook: pgherdctl runbook no-failover
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-failover.html
      description: Nothing would stop this primary if its agent failed. The agent's log contains the reason.
  - alert: PgherdRefusesConnections
    expr: pgherd_refuses_connections == 1
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) refuses new connections"
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
      description: "`pgherdctl list {{ $labels.scope }}` shows the reason. A switchover lets another member lead."
  - alert: PgherdCertificateExpires
    expr: pgherd_certificate_expiry_timestamp_seconds - time() < 14 * 86400
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}): the certificate of {{ $labels.setting }} {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}"
      runbook: pgherdctl runbook certificates
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/certificates.html
      description: Replace the file. The agent reads it again by itself.
  - alert: PgherdUnusableSecret
    expr: pgherd_unusable_secrets > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) cannot use a secret file of its configuration"
      runbook: pgherdctl runbook certificates
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/certificates.html
      description: "The last secret stays in force until the agent is restarted. `pgherdctl doctor {{ $labels.scope }}` names the setting."
  - alert: PgherdMaintenanceMode
    expr: max by (scope) (patroni_is_paused) == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Cluster {{ $labels.scope }} has been in maintenance mode for an hour
      runbook: pgherdctl runbook no-failover
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-failover.html
      description: There is no failover. `pgherdctl resume {{ $labels.scope }}` ends it.
  - alert: PgherdPendingRestart
    expr: patroni_pending_restart == 1
    for: 1d
    labels: {severity: info}
    annotations:
      summary: "{{ $labels.name }} (cluster {{ $labels.scope }}) has settings that need a restart"
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
      description: "`pgherdctl restart {{ $labels.scope }} --pending` applies them."
