//! Gives the agents' own users the passwords of their changed files. Every member compares when its files or the role
//! of its server change, and then only while they differ. Only the leader sets a password.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_api::server_health::ServerHealth;
use pgherd_cluster::declared::password::{AgentPassword, OtherAgent};
use pgherd_cluster::event::EventKind;
use pgherd_cluster::{ClusterView, Member};
use pgherd_postgres::PgError;
use pgherd_postgres::agent_passwords::{self, RolePasswords};
use pgherd_postgres::client::connection::CONNECT_LIMIT;

use super::{DeclaredObjects, PERIOD, TICK};

/// The pause between the first rounds after a change. It is short, because a standby may be locked out.
const SHORT_PAUSE: Duration = Duration::from_secs(2);

/// The number of these rounds. They cover the two minutes in which the kubelets deliver a Secret.
const QUICK_ROUNDS: u32 = 60;

type Compared = BTreeMap<String, AgentPassword>;

impl DeclaredObjects {
    /// Runs until the task is dropped.
    pub(super) async fn follow_agent_passwords(&self) {
        let (mut last, mut due, mut rounds) = (None, None, 0_u32);
        loop {
            sleep(TICK).await;
            let (wanted, is_primary) = (self.passwords.wanted(), self.shared.role_changes().borrow().is_primary);
            // The roles exist when the bootstrap has ended.
            let has_roles = self.shared.snapshot().is_some_and(|view| view.system_id().is_some());
            if wanted.is_empty() || is_primary.is_none() || !has_roles {
                continue;
            }
            let present = Some((wanted.clone(), is_primary));
            if present != last {
                (last, due, rounds) = (present, Some(Instant::now()), 0);
            }
            if due.is_some_and(|due| Instant::now() >= due) {
                let outcome = self.password_round(&wanted).await;
                let all_fit = outcome.inspect_err(|error| debug!("the password files were not compared: {error}"));
                rounds = rounds.saturating_add(1);
                let pause = if rounds < QUICK_ROUNDS { SHORT_PAUSE } else { PERIOD };
                due = (!all_fit.unwrap_or(false)).then(|| Instant::now() + pause);
            }
        }
    }

    /// Returns whether the server has all passwords.
    async fn password_round(&self, wanted: &RolePasswords) -> Result<bool, PgError> {
        let installation = self.server.installation();
        let session = installation.connect_local(None, "Patroni", CONNECT_LIMIT).await?;
        let mut own = self.passwords.compare(&session, wanted).await?;
        own.retain(|_, password| !password.fits());
        let may_change = own.values().any(|password| password.calls_for_change(&[]));
        let Some(view) = self.view_on_duty().filter(|_| may_change) else { return Ok(own.is_empty()) };
        let others = self.other_agents(&view, &own).await;
        // An operator may have changed a role or a file while the members were asked.
        let again = self.passwords.compare(&session, wanted).await?;
        for (role, password) in own.iter().filter(|(role, password)| again.get(*role) == Some(password)) {
            let is_current = self.view_on_duty().is_some() && self.passwords.wanted() == *wanted;
            if !is_current || !password.calls_for_change(&Vec::from_iter(others.iter().map(|it| it.about(role)))) {
                continue;
            }
            match agent_passwords::set(installation, role, &wanted[role]).await {
                Ok(()) => {
                    let text = format!("postgresql.authentication: set the password of {role} from its file");
                    info!("{text}");
                    self.shared.events.own(EventKind::Agent, &text);
                }
                Err(error) => warn!("postgresql.authentication: cannot set the password of {role}: {error}"),
            }
        }
        Ok(self.passwords.compare(&session, wanted).await?.values().all(AgentPassword::fits))
    }

    /// One entry for each other member, also for those without a key. `own`: the passwords that differ here.
    async fn other_agents(&self, view: &ClusterView, own: &Compared) -> Vec<MemberAnswers> {
        let me = self.shared.read(|state| state.node.name.clone());
        let others = view.members.iter().filter(|member| member.name != me);
        let mut answers = join_all(Vec::from_iter(others.map(|member| self.answers_of(member, own)))).await;
        answers.extend(view.expected_names().iter().map(|_| MemberAnswers::default()));
        answers
    }

    async fn answers_of(&self, member: &Member, own: &Compared) -> MemberAnswers {
        let mut answers = MemberAnswers { is_running: member.is_running(), ..MemberAnswers::default() };
        if !member.runs_pgherd() {
            return answers;
        }
        if let Some(health) = self.ask::<ServerHealth>(member, "/server_health").await {
            answers.compared = health.agent_passwords;
        }
        if self.is_lost(member) {
            return MemberAnswers::default();
        }
        // A server that is down or behind cannot compare, and may need the new password to catch up.
        let version = |role: &str| answers.compared.get(role)?.file.version();
        if own.iter().any(|(role, password)| version(role) != password.file.version()) {
            for user in [DatabaseUser::Replication, DatabaseUser::Rewind] {
                let result = self.ask::<LoginResult>(member, &format!("/login?user={}", user.word())).await;
                answers.refused.extend(result.filter(LoginResult::is_password_refused).map(|result| result.login));
            }
        }
        answers
    }
}

/// What another member has said about all roles.
#[derive(Default)]
struct MemberAnswers {
    is_running: bool,
    compared: Compared,
    /// The roles for which the leader's server refuses this member's password.
    refused: Vec<String>,
}

impl MemberAnswers {
    fn about(&self, role: &String) -> OtherAgent {
        match self.compared.get(role) {
            compared if self.refused.contains(role) => OtherAgent::LockedOut(compared.and_then(|it| it.changed)),
            Some(password) => OtherAgent::Compared(password.clone()),
            None if self.is_running => OtherAgent::Silent,
            None => OtherAgent::Away,
        }
    }
}
