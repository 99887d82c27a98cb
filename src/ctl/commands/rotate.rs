//! `rotate`: changes a password that all members use, and waits until every member has the new one.
//!
//! The passwords of the members are in files that only their hosts can change. So this command changes what PostgreSQL
//! accepts, and checks from outside what the members use. It sends a new database password to no member, and only its
//! SCRAM verifier to PostgreSQL, unless groups store the password to log in to each other.
//!
//! This file has the checks and the question; `operations/password.rs` has the procedure.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::args::time_span::seconds_of_a_week;
use crate::change::claims;
use crate::change::cluster_session::ClusterSession;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{Groups, Mode, parts};
use pgherd_api::Client;
use pgherd_api::login::{DatabaseUser, LoginResult};
use pgherd_cluster::operations::order::Claim;
use pgherd_cluster::rotation::{USUAL_WAIT, sharing_groups};
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::upgrade::UpgradeRecord;
use pgherd_cluster::{ClusterView, MemberName};
use pgherd_config::CtlConfig;
use pgherd_operations::password::CheckFailure;

mod authority;
mod citus;
mod connection;
mod new_password;
mod phases;
mod replay;
mod role;

use new_password::NewPassword;
use phases::PasswordOwner;
use replay::PasswordCommit;
use role::SharedRole;

/// Time limit for one answer of a member, which may log in to PostgreSQL for it.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// A guarded request with a short answer: no event has such a number.
const GUARDED_PATH: &str = "/events?from=18446744073709551615";

/// The advice if a login fails before the change.
const CORRECT_FIRST: &str =
    "nothing was changed; correct this first, or use --force to complete or undo an earlier change";

/// The passwords that this command can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SharedPassword {
    /// The database user of the agents
    Superuser,
    /// The database user of the standbys
    Replication,
    /// The database user of `pg_rewind`
    Rewind,
    /// The user of the REST API
    Restapi,
    /// All of these, the certificate authority and every certificate; it shuts removed hosts out
    Authority,
}

/// Arguments of `rotate`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features { wait: true, ..Features::CHANGE.pgherdctl_only() }.asking(Asks::Questions), after_help = "\
With `authority`, the agents of a cluster that `pgherd init` has created replace their files themselves, and go on \
after Ctrl-C. Otherwise the command changes no file on other hosts. While it waits, replace the secret there, for example with Ansible or in \
Kubernetes. It needs a superuser: PGUSER, with PGPASSWORD or ~/.pgpass. In a Citus cluster, it always works on all groups.
Examples:
  pgherdctl rotate authority demo
  pgherdctl rotate replication demo --generate new.txt --dry-run
  pgherdctl rotate replication demo --generate new.txt")]
pub struct RotateArgs {
    /// Whose password, or `authority`
    #[arg(value_name = "PASSWORD", value_enum)]
    pub password: SharedPassword,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// File that contains only the new password
    #[arg(long, value_name = "FILE", add = Completion::Files)]
    pub new_password_file: Option<PathBuf>,
    /// Make a random password, and write it into this new file, which only you may read
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["new_password_file", "generate_into"],
        add = Completion::Files,
    )]
    pub generate: Option<PathBuf>,
    /// Make a random password, and write it into this existing file, from which members on this host read it
    #[arg(long, value_name = "FILE", conflicts_with = "new_password_file", add = Completion::Files)]
    pub generate_into: Option<PathBuf>,
    /// How long to wait until all members have the new password; with `authority`, for a host that is absent
    #[arg(long, value_name = "SECONDS", default_value_t = USUAL_WAIT, value_parser = seconds_of_a_week)]
    pub within: u64,
    /// With `authority`: do not revoke this named login; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub keep_login: Vec<String>,
    /// With `authority`: do not wait for the end
    #[arg(long)]
    pub no_wait: bool,
    /// Do not ask for confirmation at any point
    #[arg(long)]
    pub force: bool,
}

/// One change of a password.
struct Rotation<'a> {
    context: &'a Context<'a>,
    session: ClusterSession<'a>,
    view: ClusterView,
    /// Name and address of the REST API of each member.
    members: Vec<(MemberName, String)>,
    new: NewPassword,
    limit: Duration,
    is_forced: bool,
}

/// Runs `rotate`.
pub(super) async fn run(context: &Context<'_>, args: &RotateArgs) -> Result<Exit, CtlError> {
    citus::check_reach(context)?;
    let user = match args.password {
        SharedPassword::Authority => return Box::pin(authority::run(context, args)).await,
        SharedPassword::Superuser => Some(DatabaseUser::Superuser),
        SharedPassword::Replication => Some(DatabaseUser::Replication),
        SharedPassword::Rewind => Some(DatabaseUser::Rewind),
        SharedPassword::Restapi => None,
    };
    if args.no_wait || !args.keep_login.is_empty() {
        return Err(CtlError::usage("only `rotate authority` has --keep-login and --no-wait").next("leave them out"));
    }
    if user.is_none() && !context.gateways().is_empty() {
        let error = CtlError::usage("this checks the login of the members, which the configuration does not have");
        return Err(error.next("run it on a member, as root; or use: pgherdctl rotate authority"));
    }
    let cluster = context.cluster_name(args.cluster.given())?;
    let new = NewPassword::find(context, args)?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    claims::check(&session, Claim::Passwords, args.force).await?;
    let view = session.load_known().await?;
    check_writer(&view)?;
    let rotation = Rotation {
        context,
        members: members(&view.with_other_site())?,
        new,
        limit: Duration::from_secs(args.within),
        is_forced: args.force,
        session,
        view,
    };
    let end = match user {
        Some(user) => Box::pin(rotation.database(user)).await?,
        None => Box::pin(rotation.rest_api()).await?,
    };
    let waits = end == Exit::Done && rotation.session.has_wait_option() && !context.extended.dry_run;
    if waits { rotation.session.wait_until_healthy(&rotation.view).await } else { Ok(end) }
}

/// The passwords are part of the data, so only the cluster that accepts writes can set them.
fn check_writer(view: &ClusterView) -> Result<(), CtlError> {
    match SiteRecord::of(view) {
        Some(record) if !record.writes() => {
            let next = format!("run it in site {}, for both sites", record.other.name);
            Err(CtlError::new(format!("site {} only follows", record.here)).next(next))
        }
        None if Mode::of(view.config_document()).is_standby_cluster => {
            let error = CtlError::new("a standby cluster gets its passwords from the cluster that it follows");
            Err(error.next("change them there, and replace the files here; or make both clusters two sites"))
        }
        Some(_) | None => Ok(()),
    }
}

/// The members, all of which must be able to say whether they have the new password.
fn members(view: &ClusterView) -> Result<Vec<(MemberName, String)>, CtlError> {
    let mut found = Vec::new();
    if let Some(group) = sharing_groups(view).find_map(|(group, keys)| group.filter(|_| keys.members.is_empty())) {
        let error = CtlError::new(format!("no member of group {group} runs, so it would keep the old password"));
        return Err(error.next("start its members, or see: pgherdctl runbook group-lost"));
    }
    for member in parts(view).flat_map(|group| &group.members) {
        let api_url = member.api_url().filter(|_| member.runs_pgherd()).ok_or_else(|| {
            let error =
                CtlError::new(format!("{} does not run pgherd, so its password cannot be checked", member.name));
            error.next("change the password by hand: ALTER ROLE on the leader, then the configuration of each member")
        })?;
        found.push((member.name.clone(), api_url.to_owned()));
    }
    if found.is_empty() {
        Err(CtlError::new("the cluster has no members").with_exit(Exit::NotFound))
    } else {
        Ok(found)
    }
}

/// Logs in to PostgreSQL from a member, as one of its users.
async fn log_in(client: &Client, api_url: &str, user: DatabaseUser) -> Result<LoginResult, String> {
    let path = format!("/login?user={}", user.word());
    let answer = client.get_guarded(api_url, &path).await.map_err(|error| error.to_string())?;
    serde_json::from_str(&answer.text).map_err(|_| format!("status code {}, {}", answer.status, answer.text))
}

/// Whether a member can log in to PostgreSQL as one of its users.
async fn check_login(client: &Client, api_url: &str, user: DatabaseUser) -> Result<(), CheckFailure> {
    let result = log_in(client, api_url, user).await.map_err(CheckFailure::Unknown)?;
    let outdated = result.has_other_password.then(|| "its file has another password than its server".to_owned());
    result.problem.or(outdated).map_or(Ok(()), |problem| Err(CheckFailure::NoLogin(problem)))
}

/// Whether a member accepts the password of this client.
async fn check_rest_api(client: &Client, api_url: &str) -> Result<(), CheckFailure> {
    match client.get_guarded(api_url, GUARDED_PATH).await {
        Ok(answer) if answer.status == 200 => Ok(()),
        Ok(answer) => Err(CheckFailure::NoLogin(format!("status code {}, {}", answer.status, answer.text))),
        Err(error) => Err(CheckFailure::Unknown(error.to_string())),
    }
}

impl Rotation<'_> {
    /// Changes the password of a database user: first in PostgreSQL, because open connections continue, and then in the
    /// files of the members.
    async fn database(&self, user: DatabaseUser) -> Result<Exit, CtlError> {
        let client = self.context.api(ANSWER_LIMIT)?;
        let role = self.common_role(&client, user).await?;
        let setting = format!("postgresql.authentication.{}.password_file", user.word());
        let (has_groups, is_superuser) = (self.session.groups() != Groups::Plain, user == DatabaseUser::Superuser);
        if self.context.extended.dry_run {
            let whose = if has_groups { " of every group" } else { "" };
            self.session.result(&format!("Would set the new password of role {role} on the leader{whose}"))?;
            self.session.result(&format!("Would wait for a change of the files in {setting} of every member"))?;
            return Ok(Exit::Done);
        }
        if UpgradeRecord::of(&self.view).is_some_and(|upgrade| !upgrade.is_settled(self.view.system_id().as_ref())) {
            self.session.warn("keep a copy of the old password: `upgrade --back` needs it in the members' files")?;
        }
        let question = format!("Set a new password for role {role} of cluster {}?", self.session.cluster);
        self.context.confirm(&question, self.is_forced).await?;
        let mut on_leaders = SharedRole::find(self.context, &self.view, &role, &self.new.secret).await?;
        if is_superuser && !self.is_forced {
            on_leaders.check_workers().await.map_err(|error| error.next(CORRECT_FIRST))?;
        }
        let commit = PasswordCommit { view: &self.view, user, positions: BTreeMap::new() };
        self.carry_out(PasswordOwner::Role { on_leaders, commit }, client, &setting).await
    }

    /// The role that all members use. Unless `--force` is given, each of them must be able to log in before the change.
    async fn common_role(&self, client: &Client, user: DatabaseUser) -> Result<String, CtlError> {
        let mut roles: Vec<String> = Vec::new();
        for (name, api_url) in &self.members {
            let failed = |why: String| {
                let text = format!("{name} cannot log in as its {} user even before the change", user.word());
                CtlError::new(text).because(why).next(CORRECT_FIRST)
            };
            let LoginResult { login, problem, group, .. } = match log_in(client, api_url, user).await {
                Ok(result) => result,
                // The other members know the role, too.
                Err(why) if self.is_forced => {
                    self.session.warn(&format!("{name} cannot be checked: {why}"))?;
                    continue;
                }
                Err(why) => return Err(failed(why)),
            };
            if group.is_some() && self.session.groups() == Groups::Plain {
                return Err(citus::out_of_reach());
            }
            if let Some(problem) = problem.filter(|_| !self.is_forced) {
                return Err(failed(problem));
            }
            roles.push(login);
        }
        roles.dedup();
        match roles.as_slice() {
            [role] => Ok(role.clone()),
            [] => {
                let error = CtlError::new("no member can be checked, so its role is not known; nothing was changed");
                Err(error.with_exit(Exit::Unreachable))
            }
            _ => {
                let error = CtlError::new(format!("the members have different {} users", user.word()));
                Err(error.because(roles.join(", ")).next("configure the same user on all members"))
            }
        }
    }

    /// Waits until all members accept the new password of the REST API. For some time, each of them also accepts the
    /// old one, so there is nothing to change here.
    async fn rest_api(&self) -> Result<Exit, CtlError> {
        let ctl = &self.context.settings.ctl;
        let Some((user, _)) = &ctl.authentication else {
            let error = CtlError::usage("the configuration has no password of the REST API");
            return Err(error.next("set ctl.authentication to the present user and password"));
        };
        let old = self.context.api(ANSWER_LIMIT)?;
        for (name, api_url) in self.members.iter().filter(|_| !self.is_forced) {
            check_rest_api(&old, api_url).await.map_err(|failure| match failure {
                CheckFailure::NoLogin(why) => {
                    let error = CtlError::new(format!("{name} does not accept the present password")).because(why);
                    let next = "correct ctl.authentication, or use --force to complete an earlier change";
                    error.with_exit(Exit::Denied).next(next)
                }
                CheckFailure::Unknown(why) => {
                    let error = CtlError::new(format!("{name} does not answer, so nothing was changed")).because(why);
                    error.with_exit(Exit::Unreachable).next("start its agent, and try again")
                }
            })?;
        }
        let setting = "restapi.authentication.password_file";
        if self.context.extended.dry_run {
            self.session.result(&format!("Would wait for a change of the files in {setting} of every member"))?;
            return Ok(Exit::Done);
        }
        let config = CtlConfig { authentication: Some((user.clone(), self.new.secret.clone())), ..ctl.clone() };
        let new = Client::new(&config, ANSWER_LIMIT)
            .map_err(|error| CtlError::usage("cannot call the members' REST interface").because(error))?;
        self.carry_out(PasswordOwner::RestApi, new, setting).await
    }
}
