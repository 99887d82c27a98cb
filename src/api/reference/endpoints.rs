//! The description of each endpoint.

use super::{RouteGroup, RouteText, bodies, health_checks};
use crate::permissions::Endpoint;
use crate::requests::HandoverKind;

const JSON_LINES: &str = "application/x-ndjson";

const OPERATION_ID: &str = "The ID of the operation.";
const MEMBER_NAME: &str = "The name of the member.";
const LOGIN_NAME: &str = "The name of the login: a letter, and then letters, digits and `._-@`.";

const OK: (u16, &str) = (200, "Success.");
const NO_DCS: (u16, &str) = (503, "The DCS cannot be read.");
const NO_BACKUPS: (u16, &str) = (404, "No backups are configured on this member.");
const NO_OPERATION: (u16, &str) = (404, "This agent does not know the operation.");
const INVALID_FIELD: (u16, &str) = (400, "A field is missing, unknown or invalid.");
const INVALID_TIME: (u16, &str) = (422, "The time cannot be read, or is in the past.");
const REFUSED: (u16, &str) = (409, "Refused; the body has the reason.");
const DCS_REFUSES: (u16, &str) = (502, "The DCS has refused the change.");
const OVER_LIMIT: (u16, &str) = (413, "The configuration would be too large, or is nested too deeply.");
const DCS_SILENT: (u16, &str) = (503, "The DCS has not answered. The change may have been made.");
const NEW_LEADER: (u16, &str) = (200, "Another member leads. The body names it; it may not be the candidate.");
const NO_CANDIDATE: (u16, &str) = (412, "`leader` does not lead, or no candidate can take over.");
const NO_HANDOVER: (u16, &str) =
    (503, "The DCS cannot be used, the change has failed, or its result is not known yet.");

/// Returns the description of an endpoint.
#[allow(clippy::too_many_lines, reason = "one entry for each endpoint")]
pub(super) fn describe(endpoint: Endpoint) -> RouteText {
    let health = |summary| RouteText::new(RouteGroup::Health, summary);
    let information = |summary| RouteText::new(RouteGroup::Information, summary);
    let command = |summary| RouteText::new(RouteGroup::Commands, summary);
    let internal = |summary| RouteText::new(RouteGroup::Internal, summary);
    match endpoint {
        Endpoint::Health => health("A health check.").details(health_checks::ABOUT),
        Endpoint::Liveness => health("The loop of the agent runs.")
            .details(
                "The check fails if a cycle is overdue by `ttl` on a running primary, or by twice that on another \
                 member. In maintenance mode it always passes. The response has no body.",
            )
            .statuses(&[(200, "The loop runs."), (503, "The loop hangs.")]),
        Endpoint::Readiness => health("The member leads, or streams with little lag.")
            .details("In a fleet, all servers of its own etcd must answer, too. The response has no body.")
            .query(bodies::READINESS_QUERY)
            .statuses(&[(200, "The member is ready."), (503, "The member is not ready.")]),
        Endpoint::Watch => health("A health check whose response waits for a change of role.")
            .details(
                "The response comes when the role of the member changes, or after a second. For three seconds after a \
                 change it comes at once. It has no body; its status line has the word `up` or `down` for HAProxy's \
                 `agent-check`. `HEAD` and `OPTIONS` are possible, too. The checks `route` (or `route/primary`) and \
                 `route/replica` say whether new connections should go to this member. They fail from the announcement \
                 of a stop on, and have no such word.",
            )
            .segment("check", "A health check such as `primary` or `replica`, but not `liveness` or `readiness`.")
            .query(health_checks::REPLICA_QUERY)
            .statuses(&[
                (200, "`up`: the condition is met."),
                (503, "`down`: it is not met. An agent that has not decided since its start leaves out the word."),
            ])
            .see("Load balancers", "load_balancers.md"),

        Endpoint::Status => information("The state of this member.")
            .details("Flags that are false are left out. So are the fields from PostgreSQL while it does not answer.")
            .json(bodies::STATUS)
            .statuses(&[(200, "Success, also if PostgreSQL does not run.")]),
        Endpoint::Cluster => information("All members with their roles and their lag.")
            .details("Each request reads the DCS.")
            .json(bodies::CLUSTER)
            .statuses(&[OK, NO_DCS]),
        Endpoint::History => information("The changes of the timeline.")
            .details(
                "An array with one array for each timeline that has ended: its number, the WAL position of its end in \
                 bytes, PostgreSQL's reason, and if known the time and the name of the new leader.",
            )
            .json(&[])
            .statuses(&[OK, NO_DCS]),
        Endpoint::Config => information("The dynamic configuration, as it is in the DCS.")
            .json(&[])
            .statuses(&[OK, (502, "The DCS has no valid configuration."), NO_DCS])
            .see("Configuration", "settings.md"),
        Endpoint::Failsafe => information("The members that a primary asks in failsafe mode.")
            .details("An object with the name and the URL of the REST API of each.")
            .json(&[])
            .statuses(&[OK, (502, "The DCS has no such list.")]),
        Endpoint::Metrics => information("Metrics in the text format of Prometheus.")
            .returns("text/plain")
            .statuses(&[OK])
            .see("All metrics", "reference/metrics.md"),
        Endpoint::Decision => information("The last decision of this agent.")
            .json(bodies::DECISION)
            .statuses(&[OK])
            .see("The rules", "rules.md"),
        Endpoint::Journal => information("The last decisions of this agent, with their inputs.")
            .details("One JSON object in each line, oldest first, without secrets.")
            .returns(JSON_LINES)
            .statuses(&[OK]),
        Endpoint::Events => information("The events that this agent has recorded.")
            .details("One JSON object in each line, oldest first. The first line is no event, but describes the list.")
            .query(bodies::EVENTS_QUERY)
            .returns(JSON_LINES)
            .statuses(&[OK, (400, "`from` is no number.")])
            .see("Diagnosis", "diagnosis.md"),
        Endpoint::PostgresLog => information("Messages about the server from PostgreSQL's log.")
            .details("They have the form of `GET /events`.")
            .query(bodies::LOG_QUERY)
            .returns(JSON_LINES)
            .statuses(&[OK, (400, "A time is no number."), (503, "The log cannot be read.")]),
        Endpoint::HotPages => information("The pages of a primary that its standbys keep in their caches.")
            .json(&[])
            .statuses(&[OK, (503, "This member has no such list.")])
            .see("Switchover and maintenance mode", "switchover.md"),
        Endpoint::Page => information("A page that shows the cluster in a browser.")
            .details("It cannot change anything.")
            .returns("text/html")
            .statuses(&[OK]),
        Endpoint::Backups => information("The backups, and the work on them.")
            .details(
                "`backups` lists them, oldest first; it is null until the repository has been read. `running` and \
                 `ended` are the running and the last job. `problem` says why the repository cannot be used.",
            )
            .json(&[])
            .statuses(&[OK, NO_BACKUPS]),
        Endpoint::BackupConfig => information("The configuration of the backup engine, without secrets.")
            .returns("text/plain")
            .statuses(&[OK, NO_BACKUPS]),
        Endpoint::UpgradeState => information("The running or the last major upgrade, or its rehearsal.")
            .details(
                "`steps` says what is done. With `is_prepared` it waits for `go`. `outcome` is null until its end.",
            )
            .json(&[])
            .statuses(&[OK, (404, "This agent has not been asked for an upgrade since its start.")]),
        Endpoint::RunState => information("The state of a long operation of this agent.")
            .details("`run` is its record, in which `outcome` is null until its end. `report` is what it has found.")
            .segment("id", OPERATION_ID)
            .json(&[])
            .statuses(&[OK, NO_OPERATION])
            .see("Long operations", "long_operations.md"),
        Endpoint::Logins => information("The named logins.")
            .details("`logins` lists them without their digests. `login` and `role` are those of the client.")
            .json(&[])
            .statuses(&[OK, NO_DCS]),

        Endpoint::Handover(HandoverKind::Switchover) => command("Hands over from a running leader to another member.")
            .details(
                "Any member accepts the request. Without `scheduled_at`, the response waits for the result: up to \
                 twice `loop_wait`, or 20 seconds if that is more. With it, leader and candidate are not checked yet.",
            )
            .body(&[bodies::SWITCHOVER])
            .statuses(&[
                NEW_LEADER,
                (202, "The switchover is scheduled."),
                (
                    400,
                    "`leader` is missing or is the candidate, the time has no offset, or maintenance mode forbids it.",
                ),
                NO_CANDIDATE,
                INVALID_TIME,
                NO_HANDOVER,
            ])
            .see("Switchover and maintenance mode", "switchover.md"),
        Endpoint::Handover(HandoverKind::Failover) => command("Makes a member the leader, even if there is none now.")
            .details("This can lose acknowledged commits. Any member accepts the request, and waits for the result.")
            .body(&[bodies::FAILOVER])
            .statuses(&[
                NEW_LEADER,
                (400, "`candidate` is missing or is the same as `leader`, or the body has `scheduled_at`."),
                NO_CANDIDATE,
                NO_HANDOVER,
            ])
            .see("Switchover and maintenance mode", "switchover.md"),
        Endpoint::CancelSwitchover => command("Cancels the scheduled switchover.").statuses(&[
            (200, "It is cancelled."),
            (404, "No switchover is scheduled."),
            (409, "The request in the DCS has changed meanwhile, or cannot be written."),
            NO_DCS,
        ]),
        Endpoint::Restart => command("Restarts PostgreSQL on this member, now or later.")
            .details("Without `schedule`, the response waits until the restart is complete, for up to an hour.")
            .optional_body(&[bodies::RESTART])
            .statuses(&[
                (200, "PostgreSQL is restarted."),
                (202, "The restart is scheduled, or the agent starts again."),
                INVALID_FIELD,
                (409, "The restart cannot be scheduled, or the agent cannot start again."),
                INVALID_TIME,
                (500, "A restart cannot be scheduled in maintenance mode."),
                (503, "A condition is not met, or the restart was refused or has failed. The body has the reason."),
            ]),
        Endpoint::CancelRestart => command("Cancels the scheduled restart of this member.")
            .statuses(&[(200, "It is cancelled."), (404, "No restart is scheduled, or the DCS does not answer.")]),
        Endpoint::Reload => command("Makes this agent read its configuration files again.")
            .query(bodies::RELOAD_QUERY)
            .statuses(&[
                (202, "The agent reads them before its next cycle."),
                (412, "The files do not have the digest of `verify`, and are not read."),
                (422, "With `verify`: the files have an error, which the agent logs. The old settings stay."),
                (504, "With `verify`: the disk does not answer. The agent reads the files when it does."),
            ]),
        Endpoint::Reinitialize => command("Deletes the data of this replica, and copies them again.")
            .optional_body(&[bodies::REINITIALIZE])
            .statuses(&[(200, "It has begun."), (503, "Refused; the body has the reason.")]),
        Endpoint::PatchConfig => command("Changes settings of the dynamic configuration.")
            .details(
                "The body has the settings that change. Objects are merged, and `null` removes a setting. The role \
                 `operate` may send only the two fields below; every other setting needs `administer`.",
            )
            .body(&[bodies::PAUSE])
            .json(&[])
            .statuses(&[
                (200, "The body is the new configuration."),
                (400, "The body is no JSON object or is empty, `pause` is no boolean, or `pause_until` has no offset."),
                (409, "The configuration has changed meanwhile or cannot be written, or the change concerns two sites."),
                OVER_LIMIT,
                INVALID_TIME,
                (503, "The DCS cannot be read, or has no valid configuration."),
            ])
            .see("Configuration", "settings.md"),
        Endpoint::PutConfig => command("Replaces the whole dynamic configuration.")
            .details("The body is the new configuration. Of its values, only `pause`, `pause_until` and `sites` are checked.")
            .body(&[])
            .json(&[])
            .statuses(&[(200, "The body is the new configuration."), (400, "The body is no JSON object or is empty, or a checked value has the wrong type."), (409, "The change concerns two sites."), OVER_LIMIT, (502, "It cannot be written."), NO_DCS])
            .see("Configuration", "settings.md"),
        Endpoint::Submit => command("Gives the leader the order for a long operation.")
            .details(
                "`create` makes a backup, `verify` checks the repository, `expire` deletes old backups, and `drill` \
                 tests a backup. The other orders need the role `administer`: `restore` returns the whole cluster to \
                 an earlier time, `recover` copies tables from a backup, `upgrade` changes the major version, and \
                 `rotate_authority` replaces the certificates and passwords. `restore` and `recover` need exactly one \
                 target.",
            )
            .body(&[bodies::ORDER, bodies::BACKUP_WORK, bodies::UPGRADE, bodies::ROTATION, bodies::SITE])
            .json(&[])
            .statuses(&[(202, "Accepted. The body is the record, with its `id`."), INVALID_FIELD, REFUSED])
            .see("Long operations", "long_operations.md"),
        Endpoint::ContinueRun => command("Lets an operation continue that waits because of `hold`.")
            .details("This needs the role that its order needs.")
            .segment("id", OPERATION_ID)
            .statuses(&[(202, "It continues."), NO_OPERATION, (409, "It does not wait for this request.")]),
        Endpoint::CancelRun => command("Cancels a long operation.")
            .details("This needs the role that its order needs.")
            .segment("id", OPERATION_ID)
            .statuses(&[(202, "It is told to end."), NO_OPERATION, (409, "It cannot be cancelled.")]),
        Endpoint::Backup => command("Makes a backup, restores the cluster, or does other work with backups.")
            .details(
                "Without a body, it makes an incremental backup. `create`, `verify`, `expire`, `drill`, `restore` and \
                 `recover` are the orders of `POST /operations`. **`restore` replaces the data of the whole cluster**; \
                 here, without a target it replays all archived WAL. `point` creates a restore point. `clone` archives \
                 the WAL up to now, and returns the plan for a new cluster. `go` lets a restore with `hold` continue. \
                 `restore`, `recover` and `clone` need the role `administer`, and `go` needs the role of the order.",
            )
            .optional_body(&[bodies::BACKUP_ORDER, bodies::BACKUP_WORK])
            .statuses(&[
                (202, "Accepted or done. After an order, `GET /backup` shows the progress."),
                (400, "A field is missing or invalid. Unknown fields are ignored."),
                REFUSED,
            ])
            .see("Long operations", "long_operations.md"),
        Endpoint::CancelBackup => command("Cancels the running work with backups, also a restore.")
            .details("This needs the role that its order needs.")
            .statuses(&[(200, "It is told to end."), (404, "No such work is running, or it cannot be cancelled.")]),
        Endpoint::Upgrade => command("Begins, rehearses or continues an upgrade to a new major version.")
            .details(
                "The leader prepares the upgrade, and waits for a request with `go` before it stops PostgreSQL. Every \
                 member accepts `try_start`, `find_old_data` and `finish`. Only `pgherdctl upgrade` also checks the \
                 replicas and the rehearsal.",
            )
            .body(&[bodies::UPGRADE_STEP, bodies::UPGRADE])
            .statuses(&[(202, "Accepted or done. `GET /upgrade` shows the progress."), INVALID_FIELD, REFUSED])
            .see("Major upgrades", "upgrade.md"),
        Endpoint::CancelUpgrade => command("Cancels the running upgrade or rehearsal.")
            .statuses(&[(200, "It is told to end."), (404, "None is running, or it cannot be cancelled.")]),
        Endpoint::Leave => command("Stops PostgreSQL, and removes this member from the cluster.")
            .statuses(&[
                (202, "The member leaves. The body says how it can return."),
                (412, "Refused, for example for a leader with other members, in maintenance mode, or in Kubernetes."),
            ])
            .see("Hosts and members", "hosts.md"),
        Endpoint::Forget => command("Makes the leader forget a member that has left or is lost.")
            .segment("name", MEMBER_NAME)
            .statuses(&[
                (200, "The member is forgotten."),
                (400, "The path names no member."),
                (412, "Refused, for example by a replica, in maintenance mode, or while the member's key exists."),
            ])
            .see("Hosts and members", "hosts.md"),
        Endpoint::IssueLogin => command("Creates a named login.")
            .segment("name", LOGIN_NAME)
            .body(&[bodies::LOGIN])
            .statuses(&[
                (200, "The login is created, or exists with this role and digest."),
                INVALID_FIELD,
                (
                    409,
                    "The name is taken or invalid, the digest is invalid, there are too many logins, or \
                       `restapi.authentication` is not set.",
                ),
                DCS_REFUSES,
                DCS_SILENT,
            ])
            .see("Security", "security.md"),
        Endpoint::RevokeLogin => command("Revokes a named login.").segment("name", LOGIN_NAME).statuses(&[
            (200, "The login is revoked."),
            (400, "The path names no login."),
            (404, "There is no such login."),
            DCS_REFUSES,
            DCS_SILENT,
        ]),

        Endpoint::Join => internal("Returns what a new host needs, for `pgherd join`."),
        Endpoint::Token => internal("Returns the token of a new invitation."),
        Endpoint::RemoveHost => {
            internal("Removes a host from the cluster's own etcd.").segment("name", "The name of the host.")
        }
        Endpoint::Login => internal("Tries whether a configured database user can log in to PostgreSQL."),
        Endpoint::ServerHealth => internal("Returns what `doctor` and `roll` check in the server and its host."),
        Endpoint::HasRole => internal("Succeeds if the client has this role."),
        Endpoint::ReadDcs => {
            internal("Reads the DCS for a `pgherdctl` without access to it.").segment("subject", "What to read.")
        }
        Endpoint::WriteConfig => internal("Writes the dynamic configuration for a `pgherdctl` without the DCS."),
        Endpoint::WriteFailover => internal(
            "Writes the request for a new leader for a `pgherdctl` without the DCS. A failover needs `administer`.",
        ),
        Endpoint::WriteRecord => internal("Writes the record of operations for a `pgherdctl` without the DCS."),
        Endpoint::RotationState => internal("Returns how far this member is in `rotate authority`."),
        Endpoint::RotationStep => internal("Makes this member take a step of `rotate authority`."),
        Endpoint::FailsafeRequest => internal("A primary that cannot reach the DCS asks to stay the leader."),
        Endpoint::Sigterm => internal("Answers 202 and does nothing. It exists for programs that expect Patroni."),
        Endpoint::Mpp => internal(
            "The leader of a Citus worker tells the coordinator that it stops or starts. The answer to `before_demote` \
             comes when the writes are paused; it is 503 if they are not.",
        ),
        Endpoint::SiteRotation => internal("The part of the standby site in `rotate authority`."),
        Endpoint::SiteState => internal("What this member knows of two sites; `null` if there is only one."),
        Endpoint::SiteExchange => internal("The agents of two sites tell each other which one writes."),
        Endpoint::Shards => {
            internal("The shards of a Citus cluster, for `pgherdctl group`. `/groups/plan` adds the moves.")
        }
    }
}
