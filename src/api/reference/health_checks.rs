//! The descriptions of the health checks, which are no rows of the table of routes.

use super::{ApiField, FieldType, RouteGroup, RouteText, Statuses, code_list};

/// What holds for all health checks.
pub(super) const ABOUT: &str = "The status code is 200 if the condition is met, and otherwise 503. `GET` also returns \
    the document of `GET /patroni`; `HEAD` and `OPTIONS` return only the status code.";

const STATUSES: Statuses = &[(200, "The condition is met."), (503, "The condition is not met.")];

const TAG: ApiField = ApiField::new(
    "tag_NAME",
    FieldType::Text,
    "The member must have the tag `NAME` with this value, as in `tag_zone=a`. Several tags are possible.",
);

/// The parameters of the checks that a replica can pass.
pub(super) const REPLICA_QUERY: &[ApiField] = &[
    ApiField::new(
        "lag",
        FieldType::Text,
        "A replica may have replayed at most this much less than the leader has written: bytes, or a size such as \
         `10MB`. An invalid value is ignored.",
    ),
    ApiField::new(
        "replication_state",
        FieldType::OneOf(&["streaming", "in archive recovery"]),
        "A replica must get its WAL in this way.",
    ),
    TAG,
];

/// A health check.
pub(super) struct CheckText {
    pub(super) path: &'static str,
    /// Other paths of the same check.
    pub(super) aliases: &'static [&'static str],
    condition: &'static str,
    query: &'static [ApiField],
}

impl CheckText {
    pub(super) fn describe(&self) -> RouteText {
        let text = RouteText::new(RouteGroup::Health, self.condition).query(self.query).json(&[]).statuses(STATUSES);
        if self.aliases.is_empty() {
            return text;
        }
        text.details(format!("Also at {}.", code_list(self.aliases.iter().copied())))
    }
}

const fn check(
    path: &'static str,
    aliases: &'static [&'static str],
    condition: &'static str,
    query: &'static [ApiField],
) -> CheckText {
    CheckText { path, aliases, condition, query }
}

/// All health checks.
pub(super) const CHECKS: &[CheckText] = &[
    check("/primary", &["/", "/read-write", "/master"], "The member leads, and its server is a primary.", &[]),
    check("/leader", &[], "The member holds the leader key, also in a standby cluster.", &[]),
    check("/standby-leader", &["/standby_leader"], "The member leads a standby cluster.", &[]),
    check("/replica", &[], "The member is a running replica without the tag `noloadbalance`.", REPLICA_QUERY),
    check("/read-only", &[], "The member passes `/primary`, `/standby-leader` or `/replica`.", REPLICA_QUERY),
    check("/sync", &["/synchronous"], "The member passes `/replica`, and is a synchronous standby.", REPLICA_QUERY),
    check("/quorum", &[], "The member passes `/replica`, and counts in quorum mode.", REPLICA_QUERY),
    check(
        "/async",
        &["/asynchronous"],
        "The member passes `/replica`, but neither `/sync` nor `/quorum`.",
        REPLICA_QUERY,
    ),
    check(
        "/read-only-sync",
        &["/read-only-synchronous"],
        "The member passes `/primary`, `/standby-leader` or `/sync`.",
        REPLICA_QUERY,
    ),
    check("/read-only-quorum", &[], "The member passes `/primary`, `/standby-leader` or `/quorum`.", REPLICA_QUERY),
    check("/health", &[], "PostgreSQL runs and answers.", &[TAG]),
];
