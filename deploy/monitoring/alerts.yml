# Alert rules for Prometheus. Members that run Patroni have only a part of the metrics.
# `pgherdctl generate prometheus` configures the job that reads the metrics. With Citus, each target needs the label `group`.
# If you serve the book with a web server, replace file:///usr/share/doc/pgherd/book by its address.
groups:
- name: pgherd
  rules:
  - alert: PgherdNoLeader
    expr: sum by (scope, group) (patroni_primary + patroni_standby_leader) == 0
    for: 30s
    labels: {severity: critical}
    annotations:
      summary: No member of cluster {{ $labels.scope }} accepts writes
      runbook: pgherdctl runbook no-leader
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-leader.html
      description: "`pgherdctl explain {{ $labels.scope }}` shows the reason."
  - alert: PgherdSeveralPrimaries
    expr: sum by (scope, group) (patroni_primary) > 1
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
      (max by (scope, group) (pgherd_failover_candidates) == 0 unless max by (scope, group) (patroni_is_paused) == 1
      or sum by (scope, group) (patroni_replica * patroni_postgres_streaming) == 0)
      and count by (scope, group) (up{job=~"pgherd-.*"}) > 1
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: No member of cluster {{ $labels.scope }} would be promoted if its leader were lost
      runbook: pgherdctl runbook no-failover
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-failover.html
      description: "`pgherdctl explain {{ $labels.scope }} failover` shows why."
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
      max by (scope, group) (patroni_xlog_location)
      - on (scope, group) group_right () (patroni_xlog_replayed_location > 0 and patroni_replica == 1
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
  - alert: PgherdBalancerLacksLeader
    expr: >-
      (pgherd_load_balancers and patroni_primary == 1)
      < on (scope, group) group_left max by (scope, group) (pgherd_load_balancers)
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "A load balancer does not check {{ $labels.name }}, which leads cluster {{ $labels.scope }}"
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
      description: "Its clients cannot write. `pgherdctl explain {{ $labels.scope }}` shows its address."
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
    expr: max by (scope, group) (patroni_is_paused) == 1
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
# The rest is generated from the catalogue of conditions. A rule is silent while one above reports the same.
- name: pgherd-conditions
  rules:
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="DCS_REFUSES_WRITES"})
    for: 2m
    labels: {code: DCS_REFUSES_WRITES}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The DCS answers, but refuses the writes of members, which therefore cannot take over."
      runbook: pgherdctl runbook dcs-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/dcs-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="ROLE_BARRED"})
    for: 5m
    labels: {code: ROLE_BARRED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A role of the members' configuration has expired, or may not log in."
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SUPERUSER_LOST"})
    for: 2m
    labels: {code: SUPERUSER_LOST}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The role with which the agents work in PostgreSQL is no superuser."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="BOOTSTRAP_FAILS"})
    for: 2m
    labels: {code: BOOTSTRAP_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The first data of the cluster cannot be created or restored."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="COPY_FAILS"})
    for: 2m
    labels: {code: COPY_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A member cannot copy the data of another member, or of a backup."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="REWIND_FAILS"})
    for: 2m
    labels: {code: REWIND_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: `pg_rewind` fails on a former leader."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SLOT_FAILS"})
    for: 2m
    labels: {code: SLOT_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A member cannot create a replication slot."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="STEP_FAILS"})
    for: 2m
    labels: {code: STEP_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: An agent repeats a step that fails, and that only a later version knows."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NO_ROOM_FOR_COPY"})
    for: 5m
    labels: {code: NO_ROOM_FOR_COPY}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The leader has no replication slot or WAL sender left for a copy."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="MEMBER_MISSING"}) unless on (scope) ALERTS{alertname="PgherdAgentDown"}
    for: 2m
    labels: {code: MEMBER_MISSING}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The cluster expects a member that has no key in the DCS."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="REPLICA_DOWN"}) unless on (scope) ALERTS{alertname="PgherdPostgresDown"}
    for: 2m
    labels: {code: REPLICA_DOWN}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A standby does not answer, or its server does not run. It is ok while a copy of the data goes well."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SERVER_CRASHES"})
    for: 5m
    labels: {code: SERVER_CRASHES}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Processes of a server keep crashing, and each crash ends all its sessions."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NO_DATA"})
    for: 30s
    labels: {code: NO_DATA}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The DCS knows the cluster, but no member has its data, as after the loss of all volumes."
      runbook: pgherdctl runbook all-hosts-lost
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/all-hosts-lost.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="FLEET_CANNOT_HEAL"})
    for: 2m
    labels: {code: FLEET_CANNOT_HEAL}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The record of a fleet is missing or cannot be used, so no machine can join or recover the cluster."
      runbook: pgherdctl runbook member-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/member-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NO_LEADER"}) unless on (scope) ALERTS{alertname="PgherdNoLeader"}
    for: 30s
    labels: {code: NO_LEADER}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: No member holds the leader key."
      runbook: pgherdctl runbook no-leader
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-leader.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LEADER_DOWN"}) unless on (scope) ALERTS{alertname="PgherdNoLeader"}
    for: 30s
    labels: {code: LEADER_DOWN}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The holder of the leader key does not answer, or its server does not run."
      runbook: pgherdctl runbook no-leader
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-leader.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LEADER_IN_RECOVERY"}) unless on (scope) ALERTS{alertname="PgherdNoLeader"}
    for: 30s
    labels: {code: LEADER_IN_RECOVERY}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of the leader is still a standby."
      runbook: pgherdctl runbook no-leader
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-leader.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LEADER_UPGRADING"}) unless on (scope) ALERTS{alertname="PgherdNoLeader"}
    for: 30s
    labels: {code: LEADER_UPGRADING}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of the leader is stopped for `pg_upgrade`."
      runbook: pgherdctl runbook no-leader
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-leader.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LEADER_REFUSES_CONNECTIONS"}) unless on (scope) ALERTS{alertname="PgherdRefusesConnections"}
    for: 30s
    labels: {code: LEADER_REFUSES_CONNECTIONS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of the leader does not let even its agent in."
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="READ_ONLY"})
    for: 30s
    labels: {code: READ_ONLY}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: `default_transaction_read_only` is on for all sessions of the primary."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="DATABASE_READ_ONLY"})
    for: 5m
    labels: {code: DATABASE_READ_ONLY}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: `default_transaction_read_only` is on for one database."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="STATEMENTS_LOCKED"})
    for: 30s
    labels: {code: STATEMENTS_LOCKED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Statements have waited for 10 s for the lock of a table, or for 30 s for the rows of an idle transaction."
      runbook: pgherdctl runbook commits-hang
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/commits-hang.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="WRITES_PILE_UP"})
    for: 5m
    labels: {code: WRITES_PILE_UP}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: At least four statements that write in one database have each run for 30 s. A batch job may intend that."
      runbook: pgherdctl runbook commits-hang
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/commits-hang.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="CONNECTIONS_USED_UP"})
    for: 30s
    labels: {code: CONNECTIONS_USED_UP}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The primary or one of its databases has no connection left for ordinary roles."
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="WRAPAROUND_STOP"})
    for: 30s
    labels: {code: WRAPAROUND_STOP}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: PostgreSQL assigns no more transaction IDs, to prevent their wraparound."
      runbook: pgherdctl runbook data-damaged
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-damaged.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="WRITES_FAIL"})
    for: 30s
    labels: {code: WRITES_FAIL}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The leader's agent reports an obstacle to writes that only a later version knows."
      runbook: pgherdctl runbook commits-hang
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/commits-hang.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="COMMITS_WAIT"}) unless on (scope) ALERTS{alertname="PgherdCommitsWait"}
    for: 30s
    labels: {code: COMMITS_WAIT}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The leader acknowledges no commits, because no standby confirms them."
      runbook: pgherdctl runbook commits-hang
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/commits-hang.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NO_SYNC_STANDBY"})
    for: 2m
    labels: {code: NO_SYNC_STANDBY}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Replication is to be synchronous, and no standby is. It is critical while commits wait."
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NAMESAKE"}) unless on (scope) ALERTS{alertname="PgherdNamesake"}
    for: 2m
    labels: {code: NAMESAKE}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Another WAL receiver uses the name of a member, which therefore is no synchronous standby."
      runbook: pgherdctl runbook commits-hang
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/commits-hang.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="REPLICA_NOT_STREAMING"}) unless on (scope) ALERTS{alertname="PgherdReplicaNotStreaming"}
    for: 2m
    labels: {code: REPLICA_NOT_STREAMING}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of a replica runs, but receives no WAL."
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="UPSTREAM_LOST"})
    for: 2m
    labels: {code: UPSTREAM_LOST}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The leader of a standby cluster receives nothing from the cluster that it follows."
      runbook: pgherdctl runbook data-centre-lost
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-centre-lost.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="TIMELINE_DIFFERS"})
    for: 2m
    labels: {code: TIMELINE_DIFFERS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A replica is on another timeline than the leader."
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="REPLICA_REFUSES_CONNECTIONS"}) unless on (scope) ALERTS{alertname="PgherdRefusesConnections"}
    for: 2m
    labels: {code: REPLICA_REFUSES_CONNECTIONS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of a replica does not let its agent in."
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NO_REPLICA"}) unless on (scope) ALERTS{alertname="PgherdNoFailover"}
    for: 2m
    labels: {code: NO_REPLICA}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The cluster has replicas, and none of them replicates."
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="REPLAY_HELD"})
    for: 5m
    labels: {code: REPLAY_HELD}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The replay on a replica waits for a query, or does not keep up with the WAL that the replica has."
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="ETCD_DEGRADED"})
    for: 2m
    labels: {code: ETCD_DEGRADED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A server of the cluster's own etcd does not work, or is lacking."
      runbook: pgherdctl runbook dcs-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/dcs-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SITE_DISOWNED"})
    for: 30s
    labels: {code: SITE_DISOWNED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The other site has removed this one, so both may accept writes."
      runbook: pgherdctl runbook data-centre-returns
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-centre-returns.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SITE_CLOSED"})
    for: 30s
    labels: {code: SITE_CLOSED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: This site is to write, but serves only reads until it knows that the other one does not write."
      runbook: pgherdctl runbook data-centre-returns
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-centre-returns.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NO_WRITING_SITE"})
    for: 30s
    labels: {code: NO_WRITING_SITE}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The site that is to write has no primary."
      runbook: pgherdctl runbook no-leader
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-leader.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="WRITING_SITE_SILENT"})
    for: 30s
    labels: {code: WRITING_SITE_SILENT}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The standby site does not hear the site that writes."
      runbook: pgherdctl runbook data-centre-lost
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-centre-lost.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="STANDBY_SITE_SILENT"})
    for: 5m
    labels: {code: STANDBY_SITE_SILENT}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The site that writes does not hear the standby site."
      runbook: pgherdctl runbook link-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/link-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SITE_WAL_GIVEN_UP"})
    for: 5m
    labels: {code: SITE_WAL_GIVEN_UP}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The WAL for the standby site was given up, to keep the leader's disk from filling."
      runbook: pgherdctl runbook link-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/link-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SITE_CUT_OFF"})
    for: 5m
    labels: {code: SITE_CUT_OFF}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The standby site receives no WAL, or the agents of two living sites do not reach each other."
      runbook: pgherdctl runbook link-down
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/link-down.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SITE_BEHIND"})
    for: 5m
    labels: {code: SITE_BEHIND}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The standby site is more than a minute behind."
      runbook: pgherdctl runbook replica-behind
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/replica-behind.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SITE_RULES_UNKNOWN"})
    for: 5m
    labels: {code: SITE_RULES_UNKNOWN}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The agent of a member does not know the rules for two sites."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="GROUP_LOST"})
    for: 30s
    labels: {code: GROUP_LOST}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The shards of a group cannot be used, or the coordinator has no leader."
      runbook: pgherdctl runbook group-lost
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/group-lost.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="GROUP_UNSETTLED"})
    for: 2m
    labels: {code: GROUP_UNSETTLED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: What the coordinator knows of a group is incomplete or outdated."
      runbook: pgherdctl runbook group-lost
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/group-lost.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="NO_CONSISTENT_POINT"})
    for: 5m
    labels: {code: NO_CONSISTENT_POINT}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The last minutes have no point to which all groups can be restored."
      runbook: pgherdctl runbook group-lost
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/group-lost.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LEADER_UNREACHED"})
    for: 30s
    labels: {code: LEADER_UNREACHED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of the leader runs, and no other member reaches it. Then clients hardly do."
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LEADER_DISK_FULL"})
    for: 30s
    labels: {code: LEADER_DISK_FULL}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of the leader runs, but its disk is full."
      runbook: pgherdctl runbook disk-full
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/disk-full.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="REPLICA_DISK_FULL"})
    for: 2m
    labels: {code: REPLICA_DISK_FULL}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The server of a replica runs, but its disk is full."
      runbook: pgherdctl runbook disk-full
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/disk-full.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="DISK_LOW"})
    for: 5m
    labels: {code: DISK_LOW}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Less than 256 MB are free for the WAL of a member."
      runbook: pgherdctl runbook disk-full
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/disk-full.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SLOT_KEEPS_WAL"})
    for: 5m
    labels: {code: SLOT_KEEPS_WAL}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A replication slot keeps more than 1 GB of WAL. It is critical if that fills the disk within a day."
      runbook: pgherdctl runbook disk-full
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/disk-full.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="ARCHIVE_BEHIND"}) unless on (scope) ALERTS{alertname="PgherdArchiveBehind"}
    for: 2m
    labels: {code: ARCHIVE_BEHIND}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A WAL segment has waited for a minute, or three attempts in a row have failed. It is critical if the disk will be full within an hour."
      runbook: pgherdctl runbook backups-fail
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/backups-fail.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="FOREIGN_TIMELINE"})
    for: 2m
    labels: {code: FOREIGN_TIMELINE}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Another server has put a later timeline into the WAL archive."
      runbook: pgherdctl runbook backups-fail
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/backups-fail.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="BACKUP_FAILS"}) unless on (scope) ALERTS{alertname="PgherdBackup"}
    for: 2m
    labels: {code: BACKUP_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The newest backup is too old, damaged or missing, its test has failed, or the repository is damaged."
      runbook: pgherdctl runbook backups-fail
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/backups-fail.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="BACKUP_ATTEMPT_FAILS"})
    for: 5m
    labels: {code: BACKUP_ATTEMPT_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The last backup of the leader has failed, or it cannot read the repository. An earlier backup is still recent."
      runbook: pgherdctl runbook backups-fail
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/backups-fail.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="REPOSITORIES_DIFFER"})
    for: 5m
    labels: {code: REPOSITORIES_DIFFER}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The members do not see the same backups, or a replica cannot use the repository."
      runbook: pgherdctl runbook backups-fail
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/backups-fail.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LINK_CLOSED"})
    for: 30s
    labels: {code: LINK_CLOSED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The cut-over of a link has stopped half-way, so both sides may be closed."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="LINK_UNREAD"})
    for: 5m
    labels: {code: LINK_UNREAD}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The other side of a link does not read the cluster's changes, and the cluster keeps all WAL for it."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SUBSCRIPTION_FAILS"})
    for: 5m
    labels: {code: SUBSCRIPTION_FAILS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A subscription or a link receives no changes, or cannot copy a table."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="ACCESS_RULES_REJECTED"})
    for: 5m
    labels: {code: ACCESS_RULES_REJECTED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A server has not loaded its `pg_hba.conf`, and would not start with it."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="PARAMETER_REJECTED"})
    for: 5m
    labels: {code: PARAMETER_REJECTED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A server rejects a parameter in its files, or lacks a library or certificate, and would not start again."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="READ_ONLY_AFTER_FAILOVER"})
    for: 5m
    labels: {code: READ_ONLY_AFTER_FAILOVER}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: `default_transaction_read_only` would be on if this member were to lead."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="PAGES_DAMAGED"})
    for: 5m
    labels: {code: PAGES_DAMAGED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: PostgreSQL has read pages with wrong checksums."
      runbook: pgherdctl runbook data-damaged
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-damaged.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="WRAPAROUND_NEAR"})
    for: 5m
    labels: {code: WRAPAROUND_NEAR}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The oldest transaction that is not frozen is a billion transactions old. It is critical from 1.6 billion on."
      runbook: pgherdctl runbook data-damaged
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-damaged.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="COLLATION_CHANGED"})
    for: 5m
    labels: {code: COLLATION_CHANGED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A collation has another version than when its database or index was created."
      runbook: pgherdctl runbook data-damaged
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-damaged.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="INDEXES_OUTDATED"})
    for: 2m
    labels: {code: INDEXES_OUTDATED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: After an upgrade, indexes may give wrong answers until they are rebuilt."
      runbook: pgherdctl runbook data-damaged
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/data-damaged.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="CLIENTS_FAIL"})
    for: 30s
    labels: {code: CLIENTS_FAIL}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A server keeps refusing the logins or writes of applications, and no other write is committed."
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="SOME_CLIENTS_FAIL"})
    for: 5m
    labels: {code: SOME_CLIENTS_FAIL}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A server keeps refusing some applications, or all writes fail because of their statements or data."
      runbook: pgherdctl runbook connections-refused
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/connections-refused.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="DECLARED_DATABASE_GONE"})
    for: 5m
    labels: {code: DECLARED_DATABASE_GONE}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A declared database has existed and is gone. It is not created again."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="DECLARATION_REFUSED"})
    for: 5m
    labels: {code: DECLARATION_REFUSED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: An entry of `postgresql.declared` has a mistake, or names a superuser."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="EXTENSION_MISSING"})
    for: 5m
    labels: {code: EXTENSION_MISSING}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A member lacks the files of a declared extension."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="PASSWORD_FILE_UNUSABLE"})
    for: 5m
    labels: {code: PASSWORD_FILE_UNUSABLE}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The password file of a declared role cannot be used on a member."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="PASSWORD_FILE_DIFFERS"})
    for: 5m
    labels: {code: PASSWORD_FILE_DIFFERS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: The password file of a declared role or of a user of the agents has another password than the server."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="DECLARED_OWNER_DIFFERS"})
    for: 5m
    labels: {code: DECLARED_OWNER_DIFFERS}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A declared database has another owner."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="DECLARATION_NOT_APPLIED"})
    for: 5m
    labels: {code: DECLARATION_NOT_APPLIED}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: A statement for a declared object has failed or waits for a member, or a role has another `login`."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="MAINTENANCE_MODE"}) unless on (scope) ALERTS{alertname="PgherdMaintenanceMode"}
    for: 5m
    labels: {code: MAINTENANCE_MODE}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Maintenance mode is on, so there is no automatic failover."
      runbook: pgherdctl runbook no-failover
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-failover.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="RESTART_PENDING"}) unless on (scope) ALERTS{alertname="PgherdPendingRestart"}
    for: 5m
    labels: {code: RESTART_PENDING}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Changed settings wait for a restart."
      runbook: pgherdctl runbook settings
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/settings.html
  - alert: PgherdCondition
    expr: max by (scope, group, member, severity) (pgherd_condition{code="GUARD_MISSING"}) unless on (scope) ALERTS{alertname="PgherdGuardMissing"}
    for: 5m
    labels: {code: GUARD_MISSING}
    annotations:
      summary: "{{ $labels.scope }}{{ with $labels.member }}, {{ . }}{{ end }}: Nothing would stop the primary on a member if its agent died."
      runbook: pgherdctl runbook no-failover
      runbook_url: file:///usr/share/doc/pgherd/book/runbooks/no-failover.html
