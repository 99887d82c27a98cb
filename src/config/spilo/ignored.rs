//! Spilo's variables that have no effect in pgherd, with the next step for an operator who needs them.

use crate::overlay::EnvVars;

const BACKUPS: &str = "pgherd makes backups with pgBackRest; configure section `backup` in SPILO_CONFIGURATION";
const CLONE: &str = "start a copy of another cluster with `bootstrap.method` in SPILO_CONFIGURATION; `pgherdctl clone` \
                     prints the settings. Until then, this member joins an existing cluster but creates none";
const LOGS: &str = "logs go to stdout and stderr; let the platform collect them there";
const ROLES: &str = "roles are not created; create them with SQL, or in a new cluster with `bootstrap.post_init`";
const POOLER: &str = "run PgBouncer in its own container; `pgherdctl generate pgbouncer` prints its configuration";
const CALLBACKS: &str = "run a script on a change of role with `postgresql.callbacks` in SPILO_CONFIGURATION";

/// Variables that name a place for backups.
pub(super) const BACKUP_TARGETS: [&str; 5] =
    ["WAL_S3_BUCKET", "WAL_GS_BUCKET", "WAL_SWIFT_BUCKET", "WALG_*_PREFIX", "WALE_*_PREFIX"];

/// Variables that match a pattern below but have an effect.
const SUPPORTED: [&str; 3] = ["STANDBY_HOST", "STANDBY_PORT", "STANDBY_PRIMARY_SLOT_NAME"];

/// Names, in which one `*` may stand for any text, with the next step. The first match counts.
const IGNORED: [(&str, &str); 34] = [
    ("AWS_LEADER_TAG_VALUE", CALLBACKS),
    ("AWS_*", BACKUPS),
    ("AZURE_*", BACKUPS),
    ("BACKUP_SCHEDULE", "set `backup.schedule` with `pgherdctl edit-config`"),
    ("BACKUP_NUM_TO_RETAIN", "set `backup.retention.full` with `pgherdctl edit-config`"),
    ("CALLBACK_SCRIPT", CALLBACKS),
    ("CLONE_*", CLONE),
    ("CRONTAB", "run scheduled jobs outside of this container, for example as a CronJob of Kubernetes"),
    ("DEBUG", "set PATRONI_LOG_LEVEL=DEBUG"),
    ("DEMO", "`pgherd demo` starts a cluster to try"),
    ("EIP_ALLOCATION", CALLBACKS),
    ("ENABLE_PG_MON", "install the extension in an image of your own, and set `shared_preload_libraries`"),
    ("ENABLE_WAL_PATH_COMPAT", BACKUPS),
    ("GOOGLE_*", BACKUPS),
    ("HUMAN_ROLE", ROLES),
    ("LOG_*", LOGS),
    ("PAM_OAUTH2", "use rules with scram-sha-256, cert or ldap in `postgresql.pg_hba` of SPILO_CONFIGURATION"),
    ("PGBOUNCER_*", POOLER),
    ("PGLOG", LOGS),
    ("PGPASSWORD_ADMIN", ROLES),
    ("PGUSER_ADMIN", ROLES),
    ("SPILO_PROVIDER", "the member has the name of its host; PATRONI_NAME sets another one"),
    ("SSH_*", BACKUPS),
    ("SSL_TEST_RELOAD", "nothing: changed certificates are always reloaded"),
    (
        "STANDBY_*",
        "create a standby cluster with STANDBY_HOST, or `bootstrap.dcs.standby_cluster` in SPILO_CONFIGURATION",
    ),
    ("SWIFT_*", BACKUPS),
    ("USE_ADMIN", ROLES),
    ("USE_PAUSE_AT_RECOVERY_TARGET", CLONE),
    ("USE_WALE*", BACKUPS),
    ("USE_WALG*", BACKUPS),
    ("WALE_*", BACKUPS),
    ("WALG_*", BACKUPS),
    ("WAL_*", BACKUPS),
    ("DEVELOP", "nothing: the cloud provider is never asked"),
];

/// One line for each variable that is set and has no effect.
pub(super) fn ignored(environment: &EnvVars) -> Vec<String> {
    let is_set = |(name, value): &(&String, &String)| !value.is_empty() && !SUPPORTED.contains(&name.as_str());
    let line = |(name, _): (&String, &String)| {
        let (_, step) = IGNORED.iter().find(|(pattern, _)| matches(pattern, name))?;
        Some(format!("{name}: {step}"))
    };
    environment.iter().filter(is_set).filter_map(line).collect()
}

/// Whether a variable that matches one of the patterns is set.
pub(super) fn is_any_set(environment: &EnvVars, patterns: &[&str]) -> bool {
    let is_named = |name: &str| patterns.iter().any(|pattern| matches(pattern, name));
    environment.iter().any(|(name, value)| !value.is_empty() && is_named(name))
}

fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => name == pattern,
    }
}
