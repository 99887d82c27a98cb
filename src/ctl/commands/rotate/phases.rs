//! The requests with which `rotate` changes a password, for the procedure in `operations/password.rs`.

use super::replay::PasswordCommit;
use super::role::SharedRole;
use super::{Rotation, check_login, check_rest_api};
use crate::change::own_run::{OwnRun, PhaseError};
use crate::log::CommandEvent;
use crate::ui::Progress;
use crate::{CtlError, Exit};
use pgherd_answers::view::Groups;
use pgherd_api::Client;
use pgherd_api::login::DatabaseUser;
use pgherd_cluster::MemberName;
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::rotation::sharing_groups;
use pgherd_cluster::sites::SiteRecord;
use pgherd_operations::password::{CheckFailure, PasswordChange, PasswordPlan, PasswordPorts, StoredPassword};

/// The password that is changed.
pub(super) enum PasswordOwner<'a> {
    /// A role in PostgreSQL.
    Role { on_leaders: SharedRole, commit: PasswordCommit<'a> },
    /// The login of the REST API. For some time, each member also accepts the old password.
    RestApi,
}

struct PasswordRequests<'a> {
    rotation: &'a Rotation<'a>,
    owner: PasswordOwner<'a>,
    /// For the REST API, this client has the new password.
    client: Client,
    setting: &'a str,
    progress: Option<Progress>,
}

impl Rotation<'_> {
    /// Runs the procedure.
    pub(super) async fn carry_out(
        &self,
        owner: PasswordOwner<'_>,
        client: Client,
        setting: &str,
    ) -> Result<Exit, CtlError> {
        let role = match &owner {
            PasswordOwner::Role { on_leaders, .. } => Some(on_leaders.name().to_owned()),
            PasswordOwner::RestApi => None,
        };
        // After an interrupted change, the groups may have had different passwords.
        let may_differ = self.session.groups() != Groups::Plain && self.is_forced;
        let plan = PasswordPlan {
            cluster: self.session.cluster.to_owned(),
            can_take_back: role.is_some() && !may_differ,
            role,
            members: self.members.iter().map(|(name, _)| name.clone()).collect(),
            absent: sharing_groups(&self.view).flat_map(|(_, keys)| keys.expected_names()).collect(),
            setting: setting.to_owned(),
            within: self.limit,
            options_to_continue: self.new.options_to_continue(),
        };
        let terms = OrderTerms { force: self.is_forced, ..self.session.terms(&self.view, Vec::new()).await? };
        let run = OwnRun::open(&self.session, &Order::RotatePassword, &terms).await?;
        let mut ports = PasswordRequests { rotation: self, owner, client, setting, progress: None };
        let end = run.carry_out(PasswordChange::new(&mut ports, &plan)).await?;
        drop(ports);
        self.session.result(&match plan.role {
            Some(role) => format!("All members can log in as {role} with the new password"),
            None => "All members accept the new password; set it in ctl.authentication, too".to_owned(),
        })?;
        Ok(end)
    }
}

impl PasswordPorts for PasswordRequests<'_> {
    type Error = PhaseError;

    async fn set(&mut self) -> Result<(), PhaseError> {
        let (Rotation { context, session, new, .. }, setting) = (self.rotation, self.setting);
        let instruction = match &mut self.owner {
            PasswordOwner::Role { on_leaders, commit } => {
                let role = on_leaders.name().to_owned();
                session.begin(&format!("change of the password of role {role}"));
                new.save()?;
                if let Err(error) = on_leaders.set_password(&new.secret).await {
                    if error.exit() == Exit::Unknown {
                        return Err(error
                            .next(format!("run the command again with {}", new.options_to_continue()))
                            .into());
                    }
                    new.discard()?;
                    return Err(error.into());
                }
                context.log.add(CommandEvent::Ended { is_success: true });
                commit.positions = on_leaders.positions().await;
                format!(
                    "PostgreSQL has the new password of role {role}. {}Now replace it in the files of all members \
                     ({setting}). Open connections continue. If this command is interrupted, run it again with {}.",
                    new.place(),
                    new.options_to_continue()
                )
            }
            PasswordOwner::RestApi => {
                new.save()?;
                format!(
                    "{}Now replace the password in the files of all members ({setting}), within two minutes. For five \
                     minutes, each also accepts the old one.",
                    new.place()
                )
            }
        };
        // The wait, which may take the change back, is more important than a closed stderr.
        let _ = session.message(&instruction);
        self.progress = Some(session.progress("waiting for the members' files"));
        Ok(())
    }

    async fn take_back(&mut self) -> Result<(), PhaseError> {
        match &mut self.owner {
            PasswordOwner::Role { on_leaders, .. } => on_leaders.restore_password().await?,
            PasswordOwner::RestApi => {}
        }
        Ok(self.rotation.new.discard()?)
    }

    async fn check(&mut self, member: &MemberName) -> Result<(), CheckFailure> {
        let (client, Rotation { members, session, .. }) = (&self.client, self.rotation);
        let api_url = members.iter().find(|(name, _)| name == member).map_or("", |(_, api_url)| api_url);
        match &self.owner {
            PasswordOwner::Role { commit, .. } => {
                commit.check_replay(client, member).await.map_err(CheckFailure::Unknown)?;
                check_login(client, api_url, commit.user).await?;
                commit.check_server(client, member).await.map_err(CheckFailure::Unknown)?;
            }
            PasswordOwner::RestApi => check_rest_api(client, api_url).await?,
        }
        // The last line reports a closed stdout.
        let _ = session.member_result(member, &format!("{member} has the new password"));
        Ok(())
    }

    async fn other_writer(&mut self) -> Option<String> {
        SiteRecord::of(&self.rotation.view)?;
        let record = SiteRecord::of(&self.rotation.session.load().await.ok()?)?;
        (!record.writes()).then_some(record.other.name)
    }

    async fn stored(&mut self) -> StoredPassword {
        let Rotation { context, session, new, .. } = self.rotation;
        let PasswordOwner::Role { on_leaders, commit } = &mut self.owner else { return StoredPassword::New };
        let has_password = async { on_leaders.has_password(context, &session.load().await?, &new.secret).await };
        match has_password.await {
            Err(error) => StoredPassword::Unknown(PhaseError::from(error).to_string()),
            Ok(false) => StoredPassword::Other,
            Ok(true) if commit.user != DatabaseUser::Superuser => StoredPassword::New,
            Ok(true) => match on_leaders.check_workers().await {
                Ok(()) => StoredPassword::New,
                Err(error) => StoredPassword::UnusableInGroups(error.causes().join(": ")),
            },
        }
    }
}
