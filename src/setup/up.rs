//! `pgherd up`: runs on every machine of a fleet. In each round it looks at its member, writes its report, reads the
//! record, and executes the step that `ha::fleet` chooses. The agent knows nothing of that.
//!
//! ```text
//! note      what the machine remembers across a boot
//! probe     the state of its member
//! reporter  the task that writes and reads the record
//! login     the member's login at the store
//! steps     the steps
//! recovery  the step with which a founder goes on after the loss of hosts
//! shutdown  what the machine does before it is off
//! liveness  the answer to health checks while no agent runs
//! ```

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use pgherd_agent::commands::cli::UpArgs;
use pgherd_cluster::event::short;
use pgherd_cluster::fleet::{FleetState, HostPhase, HostReport, apis_of};
use pgherd_cluster::{Lsn, Timeline, printable};
use pgherd_config::fleet::{FleetConfig, FleetMarker};
use pgherd_config::new_member::is_name;
use pgherd_ha::fleet::{self, FleetSight, FleetStep, OwnFacts, WaitReason};
use pgherd_io::clock::{Clock as _, SystemClock};
use pgherd_io::failure::{Failure, FailureKind, chain};
use pgherd_io::stop_request::StopRequest;
use pgherd_io::tls::authority::only_id;
use pgherd_io::tls::host_files::{CA, FLEET, HostFiles};
use pgherd_io::{random, record};

use super::files::Writer;
use super::host;
use super::inviter::API_PORT;
use super::places::Places;
use super::services::OnDemand;
use super::{existing, hand_over, init, peers, say};

mod liveness;
mod login;
mod note;
mod probe;
mod recovery;
mod reporter;
mod shutdown;
mod steps;

use liveness::StandIn;
use note::NoteFile;
use reporter::{Reading, Reporter};

/// How long an invitation is valid. It is replaced after half of that.
const INVITATION: Duration = Duration::from_secs(600);

/// The pause after a step, and between two looks at the list of hosts during a shutdown.
const SHORT_PAUSE: Duration = Duration::from_millis(200);

/// The longest pause of a machine that waits for something that takes seconds.
const EAGER_PAUSE: Duration = Duration::from_secs(2);

/// The longest activity in a report, in characters.
const MAX_ACTIVITY: usize = 1000;

/// The member publishes that the record cannot be used when that has lasted for this many beats.
const UNUSABLE_BEATS: u32 = 3;

/// Keeps this machine a member of its fleet, until SIGTERM or Ctrl-C.
///
/// # Errors
///
/// The file or this host cannot be used. After all other failures, the command says why, and tries again.
pub async fn up(args: &UpArgs) -> Result<(), Failure> {
    let config = record::read_config(&args.file).map_err(|error| error.of_kind(FailureKind::Usage))?;
    let places = Places::new(args.dir.as_deref())?;
    let writer = Writer::new(host::user(&places)?, false);
    init::check_file_name(&places, &config.scope)?;
    let (mut note, member) = (NoteFile::open(&places.up())?, existing(&places, &config.scope)?);
    let name = member.map(|local| local.name.to_string());
    note.change(|note| {
        note.name = name.or_else(|| Some(note.name.clone()).filter(|it| !it.is_empty())).unwrap_or_else(new_name)
    })?;
    let mut machine = Machine {
        reporter: Reporter::start(&config, &note.get().name)?,
        programs: OnDemand::new(&places, &config.scope),
        stop: Arc::new(StopRequest::listen()?),
        wal: note.get().wal,
        args,
        config: &config,
        places,
        writer,
        note,
        stand_in: None,
        invitation: None,
        is_superseded: false,
        recovered: None,
        activity: String::new(),
        last: None,
        unusable_since: None,
        login_error: None,
    };
    let ended = machine.run().await;
    ended.and(machine.shut_down().await)
}

/// Platforms give the name of a lost machine to another one, so a member's has a random end.
fn new_name() -> String {
    let host = format!("{:.50}", host::usual_name());
    format!("{}-{}", if is_name(&host) { &host } else { "host" }, random::short_id())
}

/// The repetitions of an error differ in their durations, such as `1.5ms`.
fn is_news(before: &str, activity: &str) -> bool {
    let is_duration = |word: &str| word.starts_with(char::is_numeric) && word.trim_end_matches(',').ends_with('s');
    let words = |text| str::split(text, ' ').filter(|word| !is_duration(word));
    !activity.is_empty() && words(before).ne(words(activity))
}

struct Machine<'a> {
    args: &'a UpArgs,
    config: &'a FleetConfig,
    places: Places,
    writer: Writer,
    note: NoteFile,
    reporter: Reporter,
    programs: OnDemand,
    stop: Arc<StopRequest>,
    stand_in: Option<StandIn>,
    /// Its token, the hosts for which it was made, and when.
    invitation: Option<(String, BTreeSet<String>, Instant)>,
    /// The member was stopped for a later generation.
    is_superseded: bool,
    /// See [`HostReport::recovered`].
    recovered: Option<String>,
    /// See [`HostReport::wal`].
    wal: Option<(Timeline, Lsn)>,
    /// See [`HostReport::activity`].
    activity: String,
    last: Option<Arc<Reading>>,
    /// Since when no round could use the record.
    unusable_since: Option<Instant>,
    /// Why the member has no login that the store accepts, although this machine has one.
    login_error: Option<String>,
}

impl Machine<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        let (beat, mut before, mut has_failed) = (self.config.policy.beat(), None, false);
        loop {
            let Some((step, reading)) = self.decide().await? else { return Ok(()) };
            let is_repeated = before.replace(step.clone()).is_some_and(|before| before == step);
            let activity = match (&step, &reading.record) {
                (FleetStep::Wait(reason), Err((why, _))) => Some(format!("{reason}: {why}")),
                (FleetStep::Wait(WaitReason::Content), Ok(record)) if record.unsaved_key.is_some() => {
                    record.unsaved_key.clone()
                }
                _ => steps::activity(&step),
            };
            // The cause of a failure stays while the step is repeated.
            if let Some(activity) = activity.as_ref().filter(|_| !(is_repeated && has_failed)) {
                self.tell(activity);
            }
            self.answer_health_checks(&step, &reading.report).await;
            let result = self.execute(&step, reading.record.as_ref().ok()).await;
            has_failed = result.is_err();
            if let Err(error) = result {
                let what = activity.map(|activity| format!("{activity}, but ")).unwrap_or_default();
                self.tell(&format!("{what}fails, and tries again: {}", chain(&error)));
                self.answer_health_checks(&FleetStep::Wait(WaitReason::Content), &reading.report).await;
            }
            let pause = match step {
                FleetStep::Wait(WaitReason::Invitation | WaitReason::OwnMember | WaitReason::FirstBackup) => {
                    EAGER_PAUSE
                }
                FleetStep::Wait(_) => beat,
                _ if is_repeated => beat,
                _ => SHORT_PAUSE,
            };
            // The reporter would begin a round of its own after a whole beat.
            self.unless_interrupted(sleep(pause.min(beat.mul_f32(0.9)))).await;
        }
    }

    /// Looks, reports, reads and decides. `None`: the command is told to stop.
    async fn decide(&mut self) -> Result<Option<(FleetStep, Arc<Reading>)>, Failure> {
        let stop = Arc::clone(&self.stop);
        let look = async {
            let (report, own) = self.look().await;
            Ok::<_, Failure>((self.exchange(report).await?, own))
        };
        let (reading, mut own) = tokio::select! {
            biased;
            () = stop.requested() => return Ok(None),
            seen = look => seen?,
        };
        let Reading { report, record, silences, .. } = &*reading;
        if self.last.replace(Arc::clone(&reading)).is_none_or(|last| last.report.phase != report.phase) {
            self.say_role(report.phase);
        }
        self.unusable_since = record.is_err().then(|| self.unusable_since.unwrap_or_else(Instant::now));
        if record.is_ok() && matches!(report.phase, HostPhase::Leads | HostPhase::Streams) {
            self.login_error = self.pass_login_on().await.err().map(|error| short(&chain(&error)));
        }
        // A full disk must not keep a member from stopping.
        let noted = self.remember(&reading).and(self.mark(&reading));
        noted.unwrap_or_else(|error| say(&format!("Warning: {}", chain(&error))));
        let record = record.as_ref().map(|record| &record.content).map_err(|(_, unread)| *unread);
        let state = record.ok().and_then(|record| record.state.as_ref());
        own.is_shut_out = state.is_some_and(|state| probe::is_shut_out(state, &self.places, &self.writer));
        let sight = FleetSight {
            policy: &self.config.policy,
            name: &self.note.get().name,
            report,
            own: &own,
            record,
            silences,
        };
        Ok(Some((fleet::decide(&sight), reading)))
    }

    async fn exchange(&mut self, report: HostReport) -> Result<Arc<Reading>, Failure> {
        let key = probe::key_of_authority(&self.places, &self.writer);
        self.reporter.exchange(report, &self.note.get().fleet, key).await
    }

    /// The state of this host.
    async fn look(&mut self) -> (HostReport, OwnFacts) {
        let (scope, note) = (&self.config.scope, self.note.get());
        let mut seen = probe::Probe::default();
        let local = existing(&self.places, scope);
        match &local {
            Ok(Some(local)) => seen = probe::probe(&self.places, local, self.is_superseded).await,
            Ok(None) => {}
            // A file that an operator has spoilt must not count as a missing member.
            Err(_) => (seen.report.api, seen.report.phase) = (Some(String::new()), HostPhase::NotReady),
        }
        let system_id = local.ok().flatten().and_then(|local| peers::system_id(host::data_dir(&local)));
        // A timeline of 0 is an unknown one.
        let known = self.wal.map(|(timeline, _)| timeline).unwrap_or(Timeline(0));
        let now = seen.report.wal.map(|(timeline, end)| (if timeline.0 == 0 { known } else { timeline }, end));
        self.wal = now.or(self.wal).filter(|_| system_id.is_some());
        let written = self.last.as_ref().and_then(|last| last.record.as_ref().ok()?.content.state.as_ref());
        let has_other_authority = probe::has_other_authority(written, &self.places, &self.writer);
        // A rotation may have replaced the authority between the decision to invite and the invitation.
        let may_invite = seen.report.phase == HostPhase::Leads && !has_other_authority;
        self.invitation.take_if(|(.., made)| made.elapsed() > INVITATION / 2 || !may_invite);
        let (invitation, invited) = self.invitation.clone().map(|(token, names, _)| (token, names)).unzip();
        let complete = |state: FleetState| {
            let files = probe::secrets(&self.places, scope, &self.writer).or_else(|| Some(written?.files.clone()));
            Some(FleetState { generation: note.generation?, files: files?, ..state })
        };
        let own = OwnFacts {
            is_started: self.programs.is_started(),
            system_id: system_id.map(|id| id.to_string()),
            confirmed: note.confirmed_at.map(|at| SystemClock.since_epoch().abs_diff(Duration::from_secs(at))),
            is_vouched_for: seen.is_vouched_for,
            state: seen.state.and_then(complete),
            invited: invited.unwrap_or_default(),
            has_other_authority,
            // Only the next reading shows that.
            is_shut_out: false,
            members: seen.view.as_deref().map(apis_of).unwrap_or_default(),
        };
        let (generation, recovered, activity) = (note.generation, self.recovered.clone(), self.activity.clone());
        (HostReport { generation, wal: self.wal, invitation, recovered, activity, ..seen.report }, own)
    }

    /// Notes whether this host's generation is still the latest. The time is written once per `patience`.
    fn remember(&mut self, reading: &Reading) -> Result<(), Failure> {
        let Ok(record) = &reading.record else { return Ok(()) };
        let is_latest = reading.report.generation >= Some(record.content.number());
        let (now, interval) = (SystemClock.since_epoch().as_secs(), self.config.policy.patience().as_secs());
        let is_due = |at: u64| at.abs_diff(now) >= interval;
        self.note.change(|note| {
            if !is_latest || note.confirmed_at.is_none_or(is_due) || note.wal.is_some() != self.wal.is_some() {
                (note.confirmed_at, note.wal) = (is_latest.then_some(now), self.wal);
            }
        })
    }

    /// Tells the agent and `pgherdctl` that this host's member is the fleet's, how far a rotation has come, and why
    /// the record cannot be used.
    fn mark(&self, reading: &Reading) -> Result<(), Failure> {
        let (tls, certificate) = (HostFiles::beside(&self.places.ca()), format!("tls/{CA}"));
        let (written, patience) = (tls.fleet(), UNUSABLE_BEATS * self.config.policy.beat());
        let has_lasted = self.unusable_since.is_some_and(|since| since.elapsed() >= patience);
        let with_error = |record_error| written.clone().map(|marker| FleetMarker { record_error, ..marker });
        let marker = match &reading.record {
            Ok(record) if reading.report.generation.is_none() || record.unsaved_key.is_some() => with_error(None),
            Ok(record) => Some(FleetMarker {
                file: std::path::absolute(&self.args.file).unwrap_or_default().display().to_string(),
                authority: record.content.state.as_ref().and_then(|it| Some(only_id(it.files.get(&certificate)?))),
                record_error: self.login_error.clone(),
            }),
            Err((why, _)) => with_error(Some(short(why))).filter(|_| has_lasted),
        };
        if !self.programs.is_started() || marker.is_none() || marker == written {
            return Ok(());
        }
        hand_over(&self.writer, &self.places)?;
        self.writer.replace_as_user(&tls.path(FLEET), &format!("{:#}\n", serde_json::json!(marker)), "022")
    }

    fn say_role(&self, phase: HostPhase) {
        let does = match phase {
            HostPhase::Leads => "leads",
            HostPhase::Streams => "follows the leader of",
            HostPhase::Forgotten => "was forgotten by",
            HostPhase::New | HostPhase::Superseded | HostPhase::Left | HostPhase::Farewell | HostPhase::NotReady => {
                return;
            }
        };
        say(&format!("{} {does} cluster {}", self.note.get().name, self.config.scope));
    }

    /// Reports what this host does, and prints it if that is new.
    fn tell(&mut self, activity: &str) {
        let activity = format!("{:.MAX_ACTIVITY$}", printable::line(&activity.replace('\n', " ")));
        if is_news(&self.activity, &activity) {
            say(&format!("{} {activity}", self.note.get().name));
        }
        self.reporter.set_activity(&activity);
        self.activity = activity;
    }

    fn address(&self) -> Result<IpAddr, Failure> {
        let address = self.args.address.map_or_else(|| host::usual_address(self.places.dir.is_some()), Ok)?;
        host::check_address(address, self.places.dir.is_some()).map(|()| address)
    }

    /// Opens the stand-in while this machine waits without an agent, and frees the port for every step. A machine that
    /// will not become a member by itself gives no answer, so that the platform replaces it.
    async fn answer_health_checks(&mut self, step: &FleetStep, report: &HostReport) {
        let is_waiting =
            matches!(step, FleetStep::Wait(reason) if !matches!(reason, WaitReason::Foreign | WaitReason::Left));
        let has_agent = self.programs.is_started() && !matches!(report.phase, HostPhase::New | HostPhase::Forgotten);
        if !is_waiting || has_agent {
            if let Some(stand_in) = self.stand_in.take() {
                stand_in.close().await;
            }
        } else if self.stand_in.is_none()
            && let Ok(address) = self.address()
        {
            self.stand_in = StandIn::open(&self.note.get().name, address, self.args.api_port.unwrap_or(API_PORT));
        }
    }

    /// Keeps the programs running during `work`. `None`: a signal has come, or a new generation has begun.
    async fn unless_interrupted<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let known = self.last.as_ref().and_then(|last| last.record.as_ref().ok()).map(|record| record.content.number());
        tokio::select! {
            biased;
            () = self.stop.requested() => None,
            () = self.reporter.new_generation(known.unwrap_or(u64::MAX)) => None,
            never = self.programs.keep_running() => match never {},
            result = work => Some(result),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::is_news;

    #[test]
    fn an_error_that_only_takes_another_time_is_printed_once() {
        let error = |time: &str, status: u16| format!("Error performing PUT in {time}, after 2 retries - {status}");
        assert!(is_news("", &error("1.2s", 503)) && is_news(&error("1.2s", 503), &error("1.2s", 403)));
        assert!(!is_news(&error("1.2s", 503), &error("312.5ms", 503)) && !is_news(&error("1.2s", 503), ""));
    }
}
