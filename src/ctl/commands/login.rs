//! `login`: issues, lists and revokes the named logins of the REST API.
//!
//! The password is made here, and only its digest reaches a member. All requests go to members, also with access to
//! the DCS, so that the record has a verified name.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::change::cluster_session::ClusterSession;
use crate::gather::logins::{self, ANSWER_LIMIT, ask, refusal};
use crate::log::record;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::{LoginEntry, LoginList};
use pgherd_answers::render::logins as render;
use pgherd_api::gateway::LoginsAnswer;
use pgherd_api::{Client, ClientError, HttpResponse};
use pgherd_cluster::access::{AccessRole, NamedLogin, digest};
use pgherd_cluster::{ClusterView, Member, MemberName, Operation};
use pgherd_config::{CtlConfig, Secret};
use pgherd_io::{files, random};

/// Subcommands of `login`.
#[derive(Clone, Debug, clap::Subcommand)]
#[command(after_help = "\
Examples:
  pgherdctl login create monitoring --role look
  pgherdctl login revoke ann")]
pub enum LoginCommand {
    /// Issue a login, and write the configuration file with which pgherdctl uses it from any computer
    Create(CreateArgs),
    /// Show the logins with their roles
    List(ListLoginsArgs),
    /// End a login
    Revoke(RevokeArgs),
}

/// Arguments of `login create`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
The file contains the password and the authority's certificate, and needs no other. Only you may read it.
Examples:
  pgherdctl login create monitoring --role look
  pgherdctl login create ann demo --role operate --output ann.yml
  pgherdctl -c ann.yml switchover")]
pub struct CreateArgs {
    /// Name of the person or program, which the records show
    #[arg(value_name = "NAME", value_parser = name)]
    pub login: String,
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// What the login may do
    #[arg(long, value_enum)]
    pub role: AccessRole,
    /// The new file [default: NAME.yml]
    #[arg(short = 'o', long, value_name = "FILE", add = Completion::Files)]
    pub output: Option<PathBuf>,
}

/// Arguments of `login list`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl login list demo")]
pub struct ListLoginsArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Arguments of `login revoke`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only(), after_help = "\
Examples:
  pgherdctl login revoke ann demo")]
pub struct RevokeArgs {
    /// Name of the login
    #[arg(value_name = "NAME", value_parser = name)]
    pub login: String,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

fn name(text: &str) -> Result<String, String> {
    NamedLogin::check_name(text).map(|()| text.to_owned())
}

/// The logins of one cluster, and its members that know such logins.
struct Logins<'a> {
    session: ClusterSession<'a>,
    view: ClusterView,
    client: Client,
    known: LoginsAnswer,
    /// The REST API that has answered.
    api_url: String,
}

/// Runs `login`.
pub(super) async fn run(context: &Context<'_>, command: &LoginCommand) -> Result<Exit, CtlError> {
    let (LoginCommand::Create(CreateArgs { cluster, .. })
    | LoginCommand::List(ListLoginsArgs { cluster })
    | LoginCommand::Revoke(RevokeArgs { cluster, .. })) = command;
    let session = ClusterSession::new(context, context.cluster_name(cluster.given())?, context.default_group())?;
    let (view, client) = (session.load_known().await?, context.api(ANSWER_LIMIT)?);
    let (api_url, known) = logins::read(&client, &view).await?;
    let logins = Logins { session, view, client, known, api_url };
    match command {
        LoginCommand::Create(args) => logins.create(args).await,
        LoginCommand::List(_) => logins.list(),
        LoginCommand::Revoke(args) => logins.revoke(&args.login).await,
    }
}

impl Logins<'_> {
    fn list(&self) -> Result<Exit, CtlError> {
        let entry = |login: &NamedLogin| LoginEntry {
            name: login.name.clone(),
            role: login.role,
            issued_at: jiff::Timestamp::from_millisecond(login.at_ms).ok().map(|at| at.to_string()),
            issuer: login.issuer.clone(),
        };
        let (context, logins) = (self.session.context(), self.known.logins.iter().map(entry).collect());
        let list = LoginList { cluster: self.session.cluster.to_owned(), logins };
        context.ui.data_styled(&render::list(
            &list,
            context.extended.format.unwrap_or_default(),
            context.ui.stdout_style(),
        ))?;
        Ok(Exit::Done)
    }

    fn members(&self) -> impl Iterator<Item = (&Member, &str)> {
        self.view.members.iter().filter_map(|member| Some((member, member.api_url()?)))
    }

    /// Records the command, and sends its change.
    async fn change(
        &self,
        name: &str,
        send: impl AsyncFnOnce(&str) -> Result<HttpResponse, ClientError>,
    ) -> Result<(), CtlError> {
        let change = Operation { members: vec![MemberName::from(name)], ..Operation::default() };
        record::begin(self.session.context(), self.session.dcs(), change).await?;
        let unknown = |why: String| {
            let error = CtlError::new(format!("it is not known whether the login {name} was changed")).because(why);
            error.with_exit(Exit::Unknown).next(format!("pgherdctl login list {}", self.session.cluster))
        };
        match send(&format!("/logins/{name}")).await.map_err(|error| unknown(error.to_string()))? {
            answer if answer.is_success() => Ok(()),
            answer if answer.status == 503 => Err(unknown(answer.text)),
            answer => Err(refusal(format!("the login {name} was not changed"), &answer)),
        }
    }

    async fn create(&self, args: &CreateArgs) -> Result<Exit, CtlError> {
        let (CreateArgs { login: name, role, .. }, session) = (args, &self.session);
        let (context, cluster) = (session.context(), session.cluster);
        if let Some(known) = self.known.logins.iter().find(|known| known.name.eq_ignore_ascii_case(name)) {
            let error = CtlError::new(format!("the login {} exists already", known.name));
            return Err(
                error.next(format!("to replace it, first run: pgherdctl login revoke {} {cluster}", known.name))
            );
        }
        let path = args.output.clone().unwrap_or_else(|| format!("{name}.yml").into());
        if path.symlink_metadata().is_ok() {
            let error = CtlError::usage(format!("{} exists already", path.display()));
            return Err(error.next("delete it, or name a new file with --output"));
        }
        if context.extended.dry_run {
            session.result(&format!("Would issue the login {name}, which may {role}, into {}", path.display()))?;
            return Ok(Exit::Done);
        }
        let password = random::password().map_err(|error| CtlError::new("cannot read /dev/urandom").because(error))?;
        // The file comes first, so that no login exists without it.
        self.write_file(&path, name, &password, *role)?;
        let body = json!({"role": role, "digest": digest(&password)});
        let issued = self.change(name, async |path| self.client.put(&self.api_url, path, &body).await).await;
        if issued.as_ref().is_err_and(|error| error.exit() != Exit::Unknown) {
            // It opens nothing.
            let _ = std::fs::remove_file(&path);
        }
        issued?;
        let authentication = Some((name.clone(), Secret::new(password)));
        let new = Client::new(&CtlConfig { authentication, ..context.settings.ctl.clone() }, ANSWER_LIMIT);
        let new = new.map_err(|error| CtlError::new("the new login cannot be tried").because(error))?;
        let shown = pgherd_config::backup::shell_quote(&path.to_string_lossy());
        session.result(&format!(
            "The login {name} may {role}. Keep its file secret, and use it: pgherdctl -c {shown} list"
        ))?;
        let has_role = |answer: LoginsAnswer| match answer.role == *role && answer.login.is_some() {
            true => Ok(()),
            false => Err("it lets every client administer; set its restapi.authentication".to_owned()),
        };
        self.confirm(Some(&new), has_role, "does not apply the login").await
    }

    fn write_file(&self, path: &Path, name: &str, password: &str, role: AccessRole) -> Result<(), CtlError> {
        let ctl = &self.session.context().settings.ctl;
        let read = |path: &String| {
            std::fs::read_to_string(path).map_err(|error| CtlError::new(format!("cannot read {path}")).because(error))
        };
        let authority = ctl.authority.clone().map(Ok).or_else(|| ctl.cacert.as_ref().map(read)).transpose()?;
        let members: Vec<&str> = self.members().map(|(_, url)| url.trim_end_matches("/patroni")).collect();
        if members.iter().any(|url| !url.starts_with("https://")) {
            self.session.warn("the REST API has no certificate, so the password crosses the network in clear text")?;
        }
        if ctl.certfile.is_some() {
            self.session
                .warn("if the members ask for a client certificate, add ctl.certfile and ctl.keyfile to the file")?;
        }
        let text = render::file(self.session.cluster, (name, password), role, &members, authority.as_deref());
        files::create_private(path, text.as_bytes()).map_err(|error| {
            let error = CtlError::new(format!("cannot write {}", path.display())).because(error);
            error.next("nothing was changed; name another file with --output")
        })
    }

    async fn revoke(&self, name: &str) -> Result<Exit, CtlError> {
        let session = &self.session;
        if self.known.logins.iter().all(|login| login.name != name) {
            let error = CtlError::new(format!("cluster {} has no login {name}", session.cluster));
            return Err(error.with_exit(Exit::NotFound).next(format!("pgherdctl login list {}", session.cluster)));
        }
        if session.context().extended.dry_run {
            return session.result(&format!("Would revoke the login {name}")).map(|()| Exit::Done);
        }
        let is_own = session.context().settings.ctl.authentication.as_ref().is_some_and(|(user, _)| user == name);
        if is_own {
            let error = CtlError::usage(format!("this command uses the login {name}, and could not see the result"));
            return Err(error.next("run it with another login, or on a member as root"));
        }
        self.change(name, async |path| self.client.delete(&self.api_url, path).await).await?;
        session.result(&format!("The login {name} is revoked"))?;
        if self.known.logins.iter().any(|login| login.name == name && login.role == AccessRole::Administer) {
            let step = format!("pgherdctl rotate authority {}", session.cluster);
            session
                .message(&format!("The logins and invitations that {name} has made stay valid. To end all: {step}"))?;
        }
        let is_gone = |answer: LoginsAnswer| match answer.logins.iter().any(|login| login.name == name) {
            true => Err("it has been issued again".to_owned()),
            false => Ok(()),
        };
        self.confirm(None, is_gone, "may let it look until it reaches the DCS").await
    }

    /// Asks every member, which reads the logins anew for that, and then once more as the `new` login. `consequence`:
    /// for one whose answer is not as expected.
    async fn confirm(
        &self,
        new: Option<&Client>,
        check: impl Fn(LoginsAnswer) -> Result<(), String>,
        consequence: &str,
    ) -> Result<Exit, CtlError> {
        let limit = Duration::from_secs(5);
        let ask_both = async |api_url: &str| match (ask(&self.client.with_timeout(limit), api_url).await, new) {
            (Ok(Some(_)), Some(new)) => ask(&new.with_timeout(limit), api_url).await,
            (answer, _) => answer,
        };
        let answers = join_all(self.members().map(|(_, api_url)| ask_both(api_url))).await;
        let mut end = Exit::Done;
        for ((member, _), answer) in self.members().zip(answers) {
            let name = &member.name;
            let why = match answer.map(|answer| answer.map(&check)) {
                Ok(Some(Ok(()))) => continue,
                Ok(None) => {
                    self.session
                        .warn(&format!("{name} runs Patroni or an earlier pgherd, and knows no named logins"))?;
                    continue;
                }
                Ok(Some(Err(why))) => why,
                // It reads the logins when it gets a request.
                Err(error) if new.is_some() && error.exit() == Exit::Unreachable => {
                    self.session.warn(&format!("{name} does not answer, so the login was not tried there"))?;
                    continue;
                }
                Err(error) => error.causes().join(": "),
            };
            self.session.member_problem(name, Exit::Partly, &format!("{name} {consequence}: {why}"), None)?;
            end = Exit::Partly;
        }
        Ok(end)
    }
}
