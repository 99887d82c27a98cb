//! `roll`: restarts PostgreSQL wherever that is necessary, one member after the other, with one switchover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs as _;
use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::Map;
use tokio::process::Command;
use tokio::time::{Instant, timeout};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features};
use crate::args::time_span::time_limit;
use crate::change::advice::{after_failed_restart, next_step};
use crate::change::applied_settings;
use crate::change::cluster_session::ClusterSession;
use crate::change::handover::{ConsumerArgs, hand_over};
use crate::change::member_request::MemberRequest;
use crate::change::own_run::{OwnRun, PhaseError};
use crate::change::pooler::{PoolerArgs, Poolers, during_restart};
use crate::change::replay::wait_for_replay;
use crate::change::waiter::Look;
use crate::change::{citus, claims};
use crate::gather::server_health;
use crate::gather::survey::{survey, survey_with_etcd};
use crate::log::CommandEvent;
use crate::plan::commits::Intent;
use crate::plan::roll::{RestartedMember, RollState, start_time};
use crate::plan::switchover::{HandoverKind, HandoverOptions};
use crate::plan::targets::{self, MemberAction, MemberSelector, Selection};
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{ClusterTiming, Groups, Mode, RoleFilter, ServerReport, Survey, find, is_plain_host};
use pgherd_api::{Client, NodeStatus};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::{ClusterView, Member, MemberName, Role};
use pgherd_config::backup::CommandTemplate;
use pgherd_io::interfaces::is_own;
use pgherd_operations::record::RunRecord;
use pgherd_operations::roll::{RollPhase, RollPorts, RollStep, RollingRestart};

/// After this time, the command says for whom it waits.
const SILENCE: Duration = Duration::from_secs(5);

/// Arguments of `roll`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::CHANGE.pgherdctl_only().asking(Asks::Questions), after_help = "\
A member needs a restart when settings wait for it, or when a newer minor version
of PostgreSQL or a new program of pgherd is installed. The next restart begins
when all members replicate again. After an interruption, repeat the command.

Examples:
  pgherdctl roll demo
  pgherdctl roll demo --before 'ssh {host} sudo apt-get install -y postgresql-17'
  pgherdctl roll demo --reboot 'ssh {host} sudo systemctl reboot'")]
pub struct RollArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Only these members
    #[arg(value_name = "MEMBER_NAMES", add = Completion::Members)]
    pub members: Vec<String>,
    /// The next leader; by default, the members choose one
    #[arg(long, value_name = "NAME", add = Completion::Candidates)]
    pub candidate: Option<String>,
    /// Run this command here before each restart, and restart each member. {host} and {member} are replaced
    #[arg(long, value_name = "COMMAND")]
    pub before: Option<String>,
    /// Run this command here instead of each restart, for each member. It must restart the host
    #[arg(long, value_name = "COMMAND")]
    pub reboot: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub poolers: PoolerArgs,
    #[command(flatten)]
    pub consumers: ConsumerArgs,
    /// How long a command may take, and a member until it replicates again: 90s, 5min
    #[arg(long, value_name = "TIME", default_value = "15min", value_parser = time_limit)]
    pub timeout: Duration,
}

/// Runs `roll`.
pub(super) async fn run(context: &Context<'_>, args: &RollArgs) -> Result<Exit, CtlError> {
    let cluster = context.cluster_name(args.cluster.given())?;
    let session = ClusterSession::new(context, cluster, context.groups())?;
    let view = session.load_known().await?;
    if session.groups() == Groups::All {
        return Err(CtlError::usage("members and a candidate belong to one Citus group: name it with --group"));
    }
    if Mode::of(view.config_document()).is_paused {
        let error = CtlError::new("in maintenance mode, no other member takes over from the leader");
        return Err(error.next(format!("pgherdctl resume {cluster}")));
    }
    let view = claims::view_after_check(&session, args.force).await?;
    context.log.add(CommandEvent::Repeatable);
    let wanted = MemberSelector::of(cluster, MemberAction::Restart, &args.members, RoleFilter::Any);
    let wanted = MemberSelector { is_strict: true, ..wanted };
    let (Selection::Members(selected) | Selection::AskWhich(selected)) =
        targets::choose(&view, &wanted, None).map_err(|no| no.refusal(&view))?;
    let mut roll = Roll {
        context,
        args,
        client: session.client()?,
        before: HostCommand::read("--before", args.before.as_deref())?,
        reboot: HostCommand::read("--reboot", args.reboot.as_deref())?,
        expected: view.members.iter().map(|member| member.name.clone()).collect(),
        selected: selected.into_iter().collect(),
        restarted: BTreeMap::new(),
        installed: BTreeMap::new(),
        new_agents: BTreeMap::new(),
        in_progress: None,
        seen: None,
        waiting: None,
        own_host: args.reboot.as_ref().and_then(|_| own_member(&view)),
        began: Instant::now(),
        session,
    };
    applied_settings::wait(&roll.session).await?;
    roll.read_installed(&view).await?;
    if roll.confirm().await? { roll.run(&view).await } else { Ok(Exit::Done) }
}

/// The only member on this host, if others run elsewhere.
fn own_member(view: &ClusterView) -> Option<MemberName> {
    let is_here = |member: &&Member| {
        let addresses = member.address().and_then(|(host, _)| (host.as_str(), 0).to_socket_addrs().ok());
        addresses.into_iter().flatten().any(|address| is_own(address.ip()))
    };
    match view.members.iter().filter(is_here).collect::<Vec<_>>()[..] {
        [own] if view.members.len() > 1 => Some(own.name.clone()),
        _ => None,
    }
}

struct Roll<'a> {
    context: &'a Context<'a>,
    args: &'a RollArgs,
    session: ClusterSession<'a>,
    client: Client,
    before: Option<HostCommand>,
    reboot: Option<HostCommand>,
    expected: BTreeSet<MemberName>,
    selected: BTreeSet<MemberName>,
    restarted: BTreeMap<MemberName, RestartedMember>,
    installed: BTreeMap<MemberName, u32>,
    new_agents: BTreeMap<MemberName, String>,
    /// The member that was restarted last, until all members work again.
    in_progress: Option<MemberName>,
    /// The members at the last look, if all of them worked.
    seen: Option<Survey>,
    /// Since when they do not, and the last reason that was printed.
    waiting: Option<(Instant, String)>,
    /// The member whose reboot ends this command.
    own_host: Option<MemberName>,
    began: Instant,
}

impl RollPorts for Roll<'_> {
    type Error = PhaseError;

    async fn look(&mut self) -> Result<RollStep, PhaseError> {
        let survey = match self.survey().await {
            Err(error) if error.exit() == Exit::Unreachable => return self.wait(error.to_string()),
            survey => survey?,
        };
        let step = self.state(&survey).next_step();
        if let RollStep::Wait(why) = step {
            return self.wait(why);
        }
        if let Some(name) = self.in_progress.take() {
            self.session.completed(&format!("restart of {name}"));
            self.session.member_result(&name, &format!("{name} was restarted, and all members work"))?;
        }
        self.waiting = None;
        self.seen = Some(survey);
        Ok(step)
    }

    async fn take(&mut self, phase: &RollPhase, record: &RunRecord) -> Result<(), PhaseError> {
        let Some(survey) = &self.seen.take() else { return Ok(()) };
        let name = match phase {
            RollPhase::SwitchOver(leader) => return PhaseError::unless_done(self.switch_over(survey, leader).await?),
            RollPhase::Restart(name) | RollPhase::RestartLeader(name) => name,
        };
        // The command of `--before` is not killed: it may be installing packages.
        self.prepare(survey, name).await?;
        if record.cancellation().is_cancelled() {
            return Ok(());
        }
        self.begin(survey, name)?;
        record.step(format!("{name} restarts"));
        match survey.view.has_lock(name) {
            true => self.restart_leader(survey, name).await?,
            false => self.restart(survey, name, Role::Replica).await?,
        }
        self.new_agents.remove(name);
        self.in_progress = Some(name.clone());
        Ok(())
    }
}

impl Roll<'_> {
    fn state<'b>(&'b self, survey: &'b Survey) -> RollState<'b> {
        RollState {
            survey,
            expected: &self.expected,
            selected: &self.selected,
            is_for_all: self.before.is_some() || self.reboot.is_some(),
            restarted: &self.restarted,
            installed: &self.installed,
            new_agents: &self.new_agents,
            candidate: self.args.candidate.as_deref(),
            own_host: self.own_host.as_ref(),
            elapsed: self.began.elapsed(),
        }
    }

    /// Asks the members which programs are installed. Patroni does not report that.
    async fn read_installed(&mut self, view: &ClusterView) -> Result<(), CtlError> {
        for (name, report) in server_health::ask(self.context, view).await? {
            match report {
                Ok(ServerReport { health, .. }) => {
                    self.installed.extend(health.installed_version.map(|version| (name.clone(), version)));
                    self.new_agents.extend(health.installed_agent.map(|version| (name, version)));
                }
                Err(why) => {
                    self.session.warn(&format!("it is not known whether {name} has a newer PostgreSQL: {why}"))?
                }
            }
        }
        Ok(())
    }

    async fn survey(&self) -> Result<Survey, CtlError> {
        let (cluster, groups) = (self.session.cluster, self.session.groups());
        match self.reboot {
            // The etcd server of a host goes down with it.
            Some(_) => survey_with_etcd(self.context, cluster, groups).await,
            None => survey(self.context, cluster, groups).await,
        }
    }

    /// Shows what is to be done, and asks. `false`: there is nothing to do, or the operator wanted to see only this.
    async fn confirm(&self) -> Result<bool, CtlError> {
        let (session, survey) = (&self.session, self.survey().await?);
        let (cluster, state) = (session.cluster, self.state(&survey));
        match state.next_step() {
            RollStep::Wait(why) => {
                let error = CtlError::new("nothing is restarted, because not all members work").because(why);
                return Err(error.next(format!("pgherdctl explain {cluster}")));
            }
            RollStep::Finished => {
                session.result(&format!("No member of cluster {cluster} needs a restart"))?;
                return Ok(false);
            }
            RollStep::Do(_) | RollStep::GiveUp(..) => {}
        }
        state.summary().iter().try_for_each(|line| session.message(line))?;
        self.check_commits(&state).await?;
        citus::check_coordinator(
            session,
            &survey.view,
            |name| self.selected.iter().any(|it| it == name),
            self.args.force,
        )
        .await?;
        state.etcd_warnings().iter().try_for_each(|line| session.warn(line))?;
        // Fails before anything has changed if a PgBouncer cannot be paused.
        let poolers = self.args.poolers.addresses(&survey.view);
        Poolers::find(self.context, session, &survey.view, &poolers).await?;
        let steps = state.outline();
        if let Some(own) = self.own_host.as_ref().filter(|own| self.selected.contains(*own)) {
            let rest =
                steps.iter().skip_while(|step| own != step.as_str()).skip(1).filter(|step| *step != "switchover");
            let next = match rest.cloned().collect::<Vec<_>>().join(" ").as_str() {
                "" => format!("pgherdctl wait {cluster} --for healthy"),
                rest => format!("repeat it for the rest, as `pgherdctl roll {cluster} {rest} --reboot …`"),
            };
            session
                .message(&format!("This command ends with the reboot of {own}, its own host. After that: {next}"))?;
        }
        let order = steps.join(", ");
        if self.context.extended.dry_run {
            session.result(&format!("Would restart one after the other: {order}"))?;
            return Ok(false);
        }
        session.message(&format!("Order: {order}"))?;
        self.context.confirm("Restart them one after the other?", self.args.force).await.map(|()| true)
    }

    /// Checks what each step does to commits, before the first one.
    async fn check_commits(&self, state: &RollState<'_>) -> Result<(), CtlError> {
        let replicas: Vec<&str> = state.replicas_to_restart().into_iter().map(MemberName::as_str).collect();
        // A delayed replica does not stream for long after its restart, so it may be missing during all later ones.
        let with_delayed = |name| {
            let others = replicas.iter().copied().filter(|other| *other != name && state.is_delayed(other));
            std::iter::once(name).chain(others).collect()
        };
        let reboots: Vec<Vec<&str>> = replicas.iter().copied().map(with_delayed).collect();
        let mut intents: Vec<Intent<'_>> = match self.reboot {
            // The restart of a host takes minutes, and may not end.
            Some(_) => reboots.iter().map(|names| Intent::Absence(names)).collect(),
            None => replicas.chunks(1).map(Intent::Restart).collect(),
        };
        if let Some(leader) = state.leader_to_replace() {
            intents.push(Intent::Handover(state.candidate));
            intents.extend(self.reboot.as_ref().map(|_| Intent::Leave(leader)));
        }
        self.session.check_commits(&state.survey.view, &intents, self.args.force).await
    }

    async fn run(&mut self, view: &ClusterView) -> Result<Exit, CtlError> {
        let terms = OrderTerms { force: self.args.force, ..self.session.terms(view, Vec::new()).await? };
        let run = OwnRun::open(&self.session, &Order::Roll, &terms).await?;
        let cluster = self.session.cluster;
        let end = run.carry_out(RollingRestart { cluster, patience: self.args.timeout, ports: self }).await;
        // A repeated command cannot see for whom the operator's commands have run.
        let is_left = |name: &&MemberName| self.restarted.get(*name).is_none_or(|done| done.count == 0);
        let left: Vec<MemberName> = self.selected.iter().filter(is_left).cloned().collect();
        if !matches!(end, Ok(Exit::Done)) && (self.before.is_some() || self.reboot.is_some()) && !left.is_empty() {
            self.session
                .message(&format!("Not begun: {}. To go on with these only, name them", targets::listed(&left)))?;
        }
        let end = end?;
        if let Some(survey) = self.seen.as_ref().filter(|_| end == Exit::Done) {
            self.session.result(&match self.state(survey).awaiting_replay().as_slice() {
                [] => format!("Cluster {cluster} needs no further restart"),
                late => format!(
                    "Lowered settings wait on {} until the delay of the replay is over; then: pgherdctl roll {cluster}",
                    targets::listed(late)
                ),
            })?;
        }
        Ok(end)
    }

    /// Says for whom the command waits, if that takes long.
    fn wait(&mut self, why: String) -> Result<RollStep, PhaseError> {
        let (since, said) = self.waiting.get_or_insert_with(|| (Instant::now(), String::new()));
        if since.elapsed() >= SILENCE && *said != why {
            self.session.step(self.began.elapsed(), &format!("waiting: {why}"))?;
            said.clone_from(&why);
        }
        Ok(RollStep::Wait(why))
    }

    /// Notes that the server of a member is restarted now. `count`: by a restart, and not by a switchover.
    fn note(&mut self, survey: &Survey, name: &MemberName, count: u32) {
        let at = self.began.elapsed();
        let done = self.restarted.entry(name.clone()).or_default();
        done.count += count;
        (done.at, done.start_time) = (at, survey.status(name).and_then(|status| start_time(&status.data)));
        let restarted = &self.restarted;
        let remaining: Vec<MemberName> =
            self.selected.iter().filter(|name| !restarted.contains_key(*name)).cloned().collect();
        self.session.set_remaining(&remaining);
    }

    /// Runs the command that the operator wants before each restart.
    async fn prepare(&mut self, survey: &Survey, name: &MemberName) -> Result<(), CtlError> {
        let Some(command) = &self.before else { return Ok(()) };
        self.session.step(self.began.elapsed(), &format!("{name}: running the command of --before"))?;
        self.session.completed(&format!("start of the command of --before for {name}"));
        let output = command.run(&self.session, &survey.view, name, self.args.timeout).await?;
        if output.status.success() {
            return self.read_installed(&survey.view).await;
        }
        let error = command.failure(name, &output);
        Err(error.next(format!("{name} was not restarted; correct the cause, and repeat the command")))
    }

    fn begin(&mut self, survey: &Survey, name: &MemberName) -> Result<(), CtlError> {
        let reasons = self.state(survey).reasons(name).join("; ");
        self.note(survey, name, 1);
        self.session.step(self.began.elapsed(), &format!("{name} restarts: {reasons}"))
    }

    /// Restarts one member. It refuses if it has another role by now; an agent that restarts hands over instead.
    async fn restart(&self, survey: &Survey, name: &MemberName, role: Role) -> Result<(), CtlError> {
        if let Some(command) = &self.reboot {
            let output = command.run(&self.session, &survey.view, name, self.args.timeout).await?;
            // `ssh` also fails when the host goes down before it has answered.
            if !output.status.success() {
                self.session.warn(&command.failure(name, &output).to_string())?;
            }
            return Ok(());
        }
        let is_agent = self.new_agents.contains_key(name);
        let (key, value) = if is_agent { ("agent", true.into()) } else { ("role", role.as_str().into()) };
        let body = Map::from_iter([(key.to_owned(), value)]);
        let request = MemberRequest::Restart(body);
        let answer = self.session.ask_member(&self.client, &survey.view, name, "restart", &request).await?;
        match answer.status {
            200 => return Ok(()),
            202 if is_agent => return self.wait_for_start(survey, name).await,
            _ => {}
        }
        let next = next_step(&answer).filter(|_| answer.status < 500).map(str::to_owned);
        let next = next.unwrap_or_else(|| after_failed_restart(self.session.cluster, name));
        let error = CtlError::new(format!("the restart of {name} has failed; nothing is done on the others"));
        Err(error.because(answer.text).with_exit(Exit::of_status(answer.status)).next(next))
    }

    /// Waits until the server of a member runs with another start time. After the time limit, the next step says why
    /// not.
    async fn wait_for_start(&self, survey: &Survey, name: &MemberName) -> Result<(), CtlError> {
        let api_url = find(&survey.view, name).and_then(Member::api_url).unwrap_or_default();
        let before = survey.status(name).and_then(|status| start_time(&status.data));
        let look = async || {
            let status =
                self.client.get(api_url, Some("/patroni")).await.ok().and_then(|it| NodeStatus::parse(&it.text));
            let is_new = status.is_some_and(|it| it.state == "running" && start_time(&it.data) != before);
            Ok(if is_new { Look::Done(()) } else { Look::NotYet(Ok(())) })
        };
        self.session.waiter().until(ClusterTiming::of(&survey.view).ttl.min(self.args.timeout), look).await
    }

    /// Restarts the leader in place, while the clients of PgBouncer wait.
    async fn restart_leader(&self, survey: &Survey, name: &MemberName) -> Result<(), CtlError> {
        let view = &survey.view;
        let role = find(view, name).and_then(Member::role).unwrap_or(Role::Primary);
        let poolers = self.args.poolers.addresses(view);
        during_restart(&self.session, &self.client, view, &poolers, self.restart(survey, name, role)).await?;
        // A standby that is restarted before it knows the lowered settings keeps the old ones.
        let members: Vec<MemberName> = self.expected.iter().cloned().collect();
        wait_for_replay(&self.session, &self.client, view, name, &members).await;
        Ok(())
    }

    /// Lets another member lead. That restarts the server of the old leader, too.
    async fn switch_over(&mut self, survey: &Survey, leader: &MemberName) -> Result<Exit, CtlError> {
        self.note(survey, leader, 0);
        let options = HandoverOptions {
            leader: Some(leader.to_string()),
            candidate: self.state(survey).successor().map(str::to_owned),
            ..HandoverOptions::default()
        };
        let session = ClusterSession::new(self.context, self.session.cluster, self.session.groups())?;
        hand_over(session, HandoverKind::Switchover, &options, true, &self.args.poolers, &self.args.consumers).await
    }
}

/// A command that runs on this computer for a member.
struct HostCommand {
    option: &'static str,
    template: CommandTemplate,
}

impl HostCommand {
    fn read(option: &'static str, text: Option<&str>) -> Result<Option<Self>, CtlError> {
        let Some(text) = text else { return Ok(None) };
        let template = CommandTemplate::read(text, &["host", "member"]);
        let template = template.map_err(|why| CtlError::usage(format!("{option}: {why}")))?;
        Ok(Some(Self { option, template }))
    }

    /// Runs the command without a shell, and waits until it has ended. After the time limit, it is killed.
    async fn run(
        &self,
        session: &ClusterSession<'_>,
        view: &ClusterView,
        name: &MemberName,
        limit: Duration,
    ) -> Result<Output, CtlError> {
        let host = find(view, name).and_then(Member::address).map(|(host, _)| host);
        // These values come from the DCS. One that begins with a hyphen would be an option of the command.
        let Some(host) = host.filter(|host| is_plain_host(host) && !name.starts_with('-')) else {
            let error = CtlError::new(format!("{} cannot be run for {name}: its address is unusable", self.option));
            return Err(error.next("see its `connect_address` in the configuration of its agent"));
        };
        let words = self.template.words(&[("host", &host), ("member", name)]).unwrap_or_default();
        let (program, args) = words.split_first().map_or(("", &[][..]), |(program, args)| (program.as_str(), args));
        let parent = session.operation_id().map(|id| (claims::PARENT, id));
        let run = Command::new(program).args(args).envs(parent).stdin(Stdio::null()).kill_on_drop(true).output();
        let Ok(run) = timeout(limit, run).await else {
            let text = format!("the command of {} for {name} did not end within {} s", self.option, limit.as_secs());
            return Err(CtlError::new(text).next("see on the host what it does; --timeout changes the limit"));
        };
        run.map_err(|error| CtlError::new(format!("{}: cannot run {program}", self.option)).because(error))
    }

    fn failure(&self, name: &MemberName, output: &Output) -> CtlError {
        let text = String::from_utf8_lossy(&output.stderr);
        let last = text.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("it has printed no error");
        CtlError::new(format!("the command of {} for {name} failed ({})", self.option, output.status)).because(last)
    }
}
