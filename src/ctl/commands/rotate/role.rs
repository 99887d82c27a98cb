//! The password of a role in PostgreSQL.

use std::collections::BTreeMap;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;

use super::citus::StoredLogin;
use super::connection::{ChangeFailure, QuietConnection, commit_together};
use crate::database::libpq::{self, LoginArgs};
use crate::database::sql::SqlError;
use crate::plan::targets::no_address;
use crate::{Context, CtlError, Exit};
use pgherd_answers::render::psycopg::Value;
use pgherd_answers::view::Groups;
use pgherd_cluster::rotation::sharing_leaders;
use pgherd_cluster::{ClusterView, Lsn, Member, MemberName};
use pgherd_config::Secret;

/// The connections to one leader. They stay open, because the operator may have logged in as the role.
struct RoleOnLeader {
    leader: MemberName,
    connection: QuietConnection,
    /// What PostgreSQL had stored before the change; `None`: no password.
    old: Option<Secret>,
    /// Only with groups.
    stored: Vec<StoredLogin>,
}

impl RoleOnLeader {
    async fn find(context: &Context<'_>, leader: &Member, role: &str, new: &Secret) -> Result<Self, CtlError> {
        let (host, port) = leader.address().ok_or_else(|| no_address(&leader.name))?;
        let given = LoginArgs { database: leader.database(), ..LoginArgs::default() };
        let mut login = libpq::login(&host, port, &given, &context.postgres_environment())?;
        if let Some(warning) = &login.warning {
            context.ui.warn(warning)?;
        }
        let failed = |error: SqlError| {
            let text = format!("cannot read the password of role {role} from PostgreSQL of {}", leader.name);
            let error = CtlError::new(text).because(error.into_message()).with_exit(Exit::Denied);
            error.next("nothing was changed; log in as a superuser: set PGUSER, and PGPASSWORD or ~/.pgpass")
        };
        let (has_groups, mut opened) = (context.groups() != Groups::Plain, QuietConnection::open(&login).await);
        // The operator's own password may be the one that this command, or an interrupted one, has changed.
        if opened.is_err() && login.target.user == role {
            login.target.password = Some(new.clone());
            opened = QuietConnection::open(&login).await.or(opened);
        }
        let mut connection = opened.map_err(failed)?;
        let Some(value) = connection.run(&verifier_query(role)).await.map_err(failed)?.pop() else {
            return Err(CtlError::new(format!("PostgreSQL of {} has no role {role}, or is no primary", leader.name))
                .with_exit(Exit::NotFound));
        };
        let stored = match has_groups {
            true => StoredLogin::find_all(&mut connection, login, role).await.map_err(failed)?,
            false => Vec::new(),
        };
        Ok(Self {
            leader: leader.name.clone(),
            connection,
            old: (value != Value::Null).then(|| Secret::new(value.str())),
            stored,
        })
    }
}

/// Returns no row on a standby.
fn verifier_query(role: &str) -> String {
    let role = escape_literal(role);
    format!(
        "SELECT rolpassword FROM pg_catalog.pg_authid WHERE rolname = {role} AND NOT pg_catalog.pg_is_in_recovery()"
    )
}

/// A role on the leader, or on those of all groups.
pub(super) struct SharedRole {
    role: String,
    /// The coordinator's is the first.
    leaders: Vec<RoleOnLeader>,
    /// What this command has stored as the new password.
    verifier: Option<Secret>,
}

impl SharedRole {
    /// Connects as the operator, and reads the present verifiers. `new`: the password that the role is to get.
    pub(super) async fn find(
        context: &Context<'_>,
        view: &ClusterView,
        role: &str,
        new: &Secret,
    ) -> Result<Self, CtlError> {
        let mut leaders = Vec::new();
        for leader in sharing_leaders(view).map_err(|text| CtlError::new(text).next("see `list`"))? {
            leaders.push(RoleOnLeader::find(context, leader, role, new).await?);
        }
        Ok(Self { role: role.to_owned(), leaders, verifier: None })
    }

    pub(super) fn name(&self) -> &str {
        &self.role
    }

    /// Whether the leaders of `view` have what [`Self::set_password`] has stored. If a leader has changed or a
    /// connection has ended, it connects again; after that, the old password cannot be restored.
    pub(super) async fn has_password(
        &mut self,
        context: &Context<'_>,
        view: &ClusterView,
        new: &Secret,
    ) -> Result<bool, CtlError> {
        let present = sharing_leaders(view).map_err(CtlError::new)?;
        let wanted = self.verifier.as_ref().map(Secret::reveal);
        for (known, leader) in self.leaders.iter_mut().zip(present) {
            let read = match known.leader == leader.name {
                true => known.connection.run(&verifier_query(&self.role)).await.unwrap_or_default().pop(),
                false => None,
            };
            let stored = match read {
                Some(value) => Some(Secret::new(value.str())),
                None => {
                    *known = RoleOnLeader::find(context, leader, &self.role, new).await?;
                    known.old.clone()
                }
            };
            if stored.as_ref().map(Secret::reveal) != wanted {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if there are workers at which the coordinator cannot log in as this role, which must be a superuser.
    pub(super) async fn check_workers(&mut self) -> Result<(), CtlError> {
        for stored in self.leaders.iter_mut().take(1).flat_map(|leader| &mut leader.stored) {
            let text = format!("the coordinator cannot log in to all workers as {}", self.role);
            stored.check_workers(&self.role).await.map_err(|why| CtlError::new(text).because(why))?;
        }
        Ok(())
    }

    pub(super) async fn set_password(&mut self, password: &Secret) -> Result<(), CtlError> {
        self.set(Some(password)).await.map_err(|ChangeFailure { cause, was_committing }| {
            let (text, exit, next) = match was_committing {
                true => (
                    "it is unknown whether PostgreSQL has changed",
                    Exit::Unknown,
                    "run the command again with --force",
                ),
                false => ("PostgreSQL has not changed", Exit::Failed, "nothing was changed; run the command again"),
            };
            CtlError::new(format!("{text} the password of role {}", self.role))
                .because(cause)
                .with_exit(exit)
                .next(next)
        })
    }

    /// The end of the WAL of each leader that still answers. It includes a commit that is not flushed yet.
    pub(super) async fn positions(&mut self) -> BTreeMap<MemberName, Lsn> {
        let mut positions = BTreeMap::new();
        for RoleOnLeader { leader, connection, .. } in &mut self.leaders {
            let found = connection.run("SELECT pg_catalog.pg_current_wal_insert_lsn()").await.unwrap_or_default();
            positions.extend(found.first().and_then(|it| Some((leader.clone(), it.str().parse().ok()?))));
        }
        positions
    }

    /// Sets the password that the role had before.
    pub(super) async fn restore_password(&mut self) -> Result<(), CtlError> {
        self.set(None).await.map_err(|failure| {
            let text =
                format!("no member has the new password of role {}, and the old one could not be restored", self.role);
            let error = CtlError::new(text).because(failure.cause).with_exit(Exit::Partly);
            error.next("run the command again with --force, and with the password that the members have now")
        })
    }

    /// `None`: what was found.
    async fn set(&mut self, password: Option<&Secret>) -> Result<(), ChangeFailure> {
        let verifier = password.map(|password| Secret::new(scram_sha_256(password.reveal().as_bytes())));
        let mut changes = Vec::new();
        for RoleOnLeader { connection, old, stored, .. } in &mut self.leaders {
            changes.push((connection, statement(&self.role, verifier.as_ref().or(old.as_ref()))));
            changes.extend(stored.iter_mut().filter_map(|stored| stored.change(&self.role, password)));
        }
        self.verifier = verifier;
        commit_together(changes).await
    }
}

fn statement(role: &str, verifier: Option<&Secret>) -> String {
    let password = verifier.map_or_else(|| "NULL".to_owned(), |verifier| escape_literal(verifier.reveal()));
    format!("ALTER ROLE {} PASSWORD {password}", escape_identifier(role))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verifier_is_sent() {
        let verifier = Secret::new(scram_sha_256(b"secret"));
        let text = statement("a\"b", Some(&verifier));
        assert!(text.starts_with("ALTER ROLE \"a\"\"b\" PASSWORD 'SCRAM-SHA-256$4096:"), "{text}");
        assert!(!text.contains("secret"));
        assert_eq!(statement("a", None), "ALTER ROLE \"a\" PASSWORD NULL");
    }
}
