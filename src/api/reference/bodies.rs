//! The parameters of requests, and the fields of requests and responses.

use super::ApiField;
use super::FieldType::{self, Flag, Integer, Object, Objects, OneOf, Text, TextOrInteger, Texts};

type Fields = &'static [ApiField];

const fn field(name: &'static str, kind: FieldType, meaning: &'static str) -> ApiField {
    ApiField::new(name, kind, meaning)
}

pub(super) const READINESS_QUERY: Fields = &[
    field("lag", Text, "The largest lag: bytes, or a size such as `10MB`. By default `maximum_lag_on_failover`."),
    field("mode", Text, "With `write`, WAL counts when it is received. Otherwise it counts when it is replayed."),
];

pub(super) const EVENTS_QUERY: Fields =
    &[field("from", Integer, "Leave out this many events, counted from the start of the agent.")];

pub(super) const RELOAD_QUERY: Fields =
    &[field("verify", Text, "Check the files first: `any`, or the SHA-256 that their texts must have together.")];

pub(super) const LOG_QUERY: Fields = &[
    field("since", Integer, "The beginning, in milliseconds since the epoch. By default an hour ago."),
    field("until", Integer, "The end, in milliseconds since the epoch. By default now."),
];

pub(super) const STATUS: Fields = &[
    field("state", Text, "Such as `running`, `starting` or `stopped`. `unknown` if the server does not answer."),
    field("role", Text, "Such as `primary`, `replica` or `standby_leader`."),
    field("postmaster_start_time", Text, "When PostgreSQL was started."),
    field("server_version", Integer, "The version of PostgreSQL, such as 170004."),
    field("timeline", Integer, "The timeline of the server."),
    field(
        "xlog",
        Object,
        "WAL positions in bytes. A primary has `location`. A standby has `received_location`, `replayed_location`, \
         `replayed_timestamp` and `paused`.",
    ),
    field("replication_state", Text, "Of a standby: `streaming` or `in archive recovery`."),
    field(
        "replication",
        Objects,
        "Who streams from this server: `usename`, `application_name`, `client_addr`, `state`, `sync_state`, \
         `sync_priority`.",
    ),
    field("sync_standby", Flag, "The member is a synchronous standby."),
    field("quorum_standby", Flag, "The member counts in quorum mode."),
    field("pause", Flag, "The cluster is in maintenance mode."),
    field("cluster_unlocked", Flag, "The member knows no leader."),
    field("failsafe_mode_is_active", Flag, "The primary goes on without the DCS."),
    field("dcs_last_seen", Integer, "When the DCS was last read, in seconds since the epoch."),
    field("tags", Object, "The tags of the member."),
    field("site", Text, "The site of the member, if it has one."),
    field("database_system_identifier", Text, "PostgreSQL's system identifier."),
    field("pending_restart", Flag, "A parameter waits for a restart."),
    field("pending_restart_reason", Object, "These parameters, each with its old and its new value."),
    field("scheduled_restart", Object, "The body of the request that has scheduled a restart."),
    field("watchdog_failed", Flag, "A watchdog is required, but not available."),
    field(
        "patroni",
        Object,
        "`name` of the member, `scope`, and the `version` of Patroni that pgherd is compatible with.",
    ),
    field("archiving", Object, "The state of WAL archiving."),
    field("backup", Object, "The state of the backups, from the member that makes them."),
    field("advice", Text, "What an operator has to do before the agent can continue."),
];

pub(super) const CLUSTER: Fields = &[
    field(
        "members",
        Objects,
        "Sorted by name. Each has `name`, `role`, `state` and `api_url`, and if known `host`, `port`, `timeline`, \
         `tags`, `site`, `pending_restart` and `scheduled_restart`. The role is `leader`, `standby_leader`, \
         `sync_standby`, `quorum_standby` or `replica`. All but the leader have the positions `lsn`, `receive_lsn` and \
         `replay_lsn`, and `lag`, `receive_lag` and `replay_lag` in bytes; each of these can be `unknown`.",
    ),
    field("pause", Flag, "The cluster is in maintenance mode. Otherwise the field is absent."),
    field(
        "scheduled_switchover",
        Object,
        "If there is one: its time `at`, and the members `from` and `to` (or `site NAME`).",
    ),
    field("scope", Text, "The name of the cluster."),
];

pub(super) const DECISION: Fields =
    &[field("rule", Integer, "The number of the rule."), field("reason", Text, "The sentence in the log.")];

pub(super) const SWITCHOVER: Fields = &[
    ApiField::required("leader", Text, "The present leader."),
    field("candidate", Text, "The new leader. Required in maintenance mode; otherwise the members choose one."),
    field("member", Text, "Another name for `candidate`."),
    field("site", Text, "The site of the new leader. No effect beside `candidate`."),
    field("scheduled_at", Text, "A time with its offset, such as `2030-01-31T02:00+01:00`. Not in maintenance mode."),
];

pub(super) const FAILOVER: Fields = &[
    ApiField::required("candidate", Text, "The new leader. The field may also be named `member`."),
    field("leader", Text, "The present leader. With it, the request is carried out as a switchover."),
];

pub(super) const RESTART: Fields = &[
    field("schedule", Text, "Restart at this time, such as `2030-01-31T02:00+01:00`. The offset is required."),
    field("role", OneOf(&["primary", "standby_leader", "replica"]), "Restart only if the member has this role."),
    field("postgres_version", Text, "Restart only if the running server is older than this version, such as `17.4`."),
    field("restart_pending", Flag, "Restart only if a parameter waits for it. Any value counts, also `false`."),
    field("timeout", TextOrInteger, "Replaces `primary_start_timeout` for this start: seconds, or such as `2min`."),
    field(
        "agent",
        Flag,
        "Restart the agent instead: it stops as after SIGTERM, and runs its program file again. No other field is \
         allowed with it.",
    ),
];

pub(super) const REINITIALIZE: Fields = &[
    field("force", Flag, "Cancel a running task of the agent instead of refusing the request."),
    field("from_leader", Flag, "Copy from the leader, even if other members have the tag `clonefrom`."),
];

pub(super) const PAUSE: Fields = &[
    field("pause", Flag, "Maintenance mode."),
    field("pause_until", Text, "When maintenance mode ends: a time in the future, with its offset."),
];

pub(super) const LOGIN: Fields = &[
    ApiField::required("role", OneOf(&["look", "operate", "administer"]), "What the login may do."),
    ApiField::required("digest", Text, "The SHA-256 of a random password, in 64 hexadecimal digits of lower case."),
];

/// The fields that `POST /operations` has for all orders, and `to`, which two kinds of orders have.
pub(super) const ORDER: Fields = &[
    ApiField::required(
        "do",
        OneOf(&[
            "create",
            "verify",
            "expire",
            "drill",
            "restore",
            "recover",
            "upgrade",
            "rotate_authority",
            "restore_groups",
            "switch_site",
            "take_over",
        ]),
        "The order. In a Citus cluster, `restore_groups` at the coordinator takes the place of `restore`.",
    ),
    field(
        "id",
        Text,
        "The ID for the operation: up to 40 letters, digits and hyphens. A repeated request with it begins nothing.",
    ),
    field("actor", Text, "Who gives the order, for the record."),
    field("reason", Text, "Why, for the record."),
    field("hold", Flag, "Before writes are interrupted, wait for `POST /operations/{id}`."),
    field("force", Flag, "Disregard what the operations of other programs have claimed."),
    field(
        "to",
        TextOrInteger,
        "For `restore` and `recover`, a target: a time with its offset. For `upgrade`: the new major version.",
    ),
    field("to_end", Flag, "A target: all archived WAL."),
];

/// The fields that only `POST /backup` has in this form.
pub(super) const BACKUP_ORDER: Fields = &[
    field(
        "do",
        OneOf(&[
            "create",
            "verify",
            "expire",
            "drill",
            "restore",
            "recover",
            "clone",
            "point",
            "go",
            "plan_restore",
            "plan_clone",
        ]),
        "What to do. By default `create`. The last two ask a Citus coordinator for the plan of all groups.",
    ),
    field("name", Text, "For `point`: its name, of up to 63 letters, digits and `-_.:`."),
    field("dry_run", Flag, "For `restore` and `recover`: only return the plan."),
    field("hold", Flag, "Before writes are interrupted, wait for a request with `go`."),
    field("to", Text, "A target: a time with its offset, such as `2026-01-31 12:00:00+00`."),
];

/// The fields of the orders that work with backups.
pub(super) const BACKUP_WORK: Fields = &[
    field("to_name", Text, "A target: a restore point."),
    field("to_lsn", Text, "A target: a WAL position, such as `0/3000060`."),
    field("to_xid", TextOrInteger, "A target: a transaction, which is included."),
    field("immediate", Flag, "A target: the end of the backup."),
    field("timeline", Integer, "With a target: the timeline to follow, if it is not that of the cluster."),
    field("backup", Text, "The backup to restore or to test. By default the newest one that fits."),
    field("type", OneOf(&["incremental", "differential", "full"]), "For `create`. By default `incremental`."),
    field("tables", Texts, "For `recover`: the tables, written as in a statement."),
    field("schema", Text, "For `recover`: all tables of this schema instead."),
    field("whole", Flag, "For `recover`: the whole database instead. It needs `dbname` and `into_database`."),
    field("dbname", Text, "For `recover`: the database. By default the only one apart from `postgres`."),
    field("into", Text, "Required for `recover`: the new schema for the tables."),
    field("into_database", Text, "For `recover`: a new database for the copy."),
];

/// The fields that only `POST /upgrade` has in this form.
pub(super) const SITE: Fields = &[
    field("site", Text, "For `switch_site` and `take_over`: the site that shall write."),
    field("at_once", Flag, "For `take_over`: as `failover --site --force`."),
];

pub(super) const UPGRADE_STEP: Fields = &[
    field("to", Integer, "The new major version, such as 18."),
    field("go", Flag, "Begin nothing, but let the prepared upgrade continue."),
    field("find_old_data", Flag, "Begin nothing, but return the old data that this member has, or `null`."),
    field("finish", Flag, "Begin nothing, but delete the old data of this member."),
];

pub(super) const UPGRADE: Fields = &[
    field("rehearse", Flag, "Only try the upgrade, on a copy of the data."),
    field("try_start", Flag, "Only try whether the new version starts with the files of this member."),
    field("drop_extensions", Texts, "Extensions to drop before the upgrade."),
    field("drop_slots", Texts, "Logical replication slots to drop before the upgrade."),
    field("accepted_losses", Texts, "Objects that a rehearsal need not report if `pg_upgrade` leaves them out."),
    field("keepers", Texts, "The replicas that keep their data from before the upgrade."),
];

pub(super) const ROTATION: Fields = &[
    field("hosts", Texts, "For `rotate_authority`: no other host gets a secret. By default those of the cluster."),
    field("keep_logins", Texts, "For `rotate_authority`: the named logins that are not revoked."),
    field("within", Integer, "For `rotate_authority`: how long to wait for a host, in seconds."),
];
