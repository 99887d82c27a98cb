//! Backups in a cluster whose hosts, clocks, leases and repository fail. The decisions are those of the agent. The
//! engine is a model: a backup succeeds, fails, hangs, or is lost with its host. Time passes in steps of minutes, which
//! is enough for a schedule and makes days short.

use pgherd::cluster::Lsn;
use pgherd::cluster::backup::{Backup, BackupKind, BackupState};
use pgherd::config::BackupPolicy;
use pgherd::config::backup::ScheduledBackup;
use pgherd::ha::backup::{BackupInput, BackupPlan, count_failure, next_backup, stall_limit};

use pgherd_testing::rng::SeededRng;

const MEMBERS: usize = 3;
const SEEDS: u64 = 20;

// All times are in seconds.
const HOUR: i64 = 3600;
const SIMULATED_TIME: i64 = 48 * HOUR;
const LONGEST_STEP: i64 = 300;

/// The clocks of the members are wrong by up to this time.
const CLOCK_ERROR: i64 = 120;

const TWO_AT_ONCE: &str = "two backups run at once";
const LATE: &str = "a backup that is due does not begin";
const BLOCKED: &str = "a backup that hangs prevents the next one";

/// The decisions under test.
#[derive(Clone, Copy)]
struct BackupRules {
    next_backup: fn(&BackupInput<'_>) -> BackupPlan,
    /// How long a backup may hang.
    stall_limit: i64,
}

#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Succeeds,
    Fails,
    Hangs,
}

/// A running backup.
struct EngineRun {
    kind: BackupKind,
    began: i64,
    ends: i64,
    fate: Fate,
}

#[derive(Default)]
struct BackupMember {
    clock_error: i64,
    state: BackupState,
    engine: Option<EngineRun>,
    /// Until then, the host is suspended or gone.
    down_until: i64,
}

struct BackupModel {
    rules: BackupRules,
    rng: SeededRng,
    now: i64,
    members: Vec<BackupMember>,
    /// The member with the leader key.
    leader: usize,
    /// The repository, which all members share, and until when it cannot be used.
    repository: Vec<Backup>,
    unusable_until: i64,
    /// Since then, nothing but a pause after a failure may delay the next backup.
    unhindered_since: i64,
}

impl BackupModel {
    fn new(seed: u64, rules: BackupRules) -> Self {
        let mut rng = SeededRng::new(seed);
        let mut member = || {
            let clock_error = i64::try_from(rng.between(0, 240)).unwrap() - CLOCK_ERROR;
            BackupMember { clock_error, ..BackupMember::default() }
        };
        let members = (0..MEMBERS).map(|_| member()).collect();
        let (repository, now) = (Vec::new(), 1000 * HOUR);
        Self { rules, rng, now, members, leader: 0, repository, unusable_until: now, unhindered_since: now }
    }

    fn seconds(&mut self, from: i64, to: i64) -> i64 {
        let [from, to] = [from, to].map(|seconds| u64::try_from(seconds).unwrap());
        i64::try_from(self.rng.between(from, to)).unwrap()
    }

    fn is_up(&self, member: usize) -> bool {
        self.members[member].down_until <= self.now
    }

    fn step(&mut self) -> Result<(), &'static str> {
        self.now += self.seconds(60, LONGEST_STEP);
        self.cause_faults();
        for member in 0..MEMBERS {
            if self.is_up(member) {
                self.end_backup(member);
                self.begin_backup(member);
            }
        }
        self.check()
    }

    fn cause_faults(&mut self) {
        if self.rng.one_in(100) {
            self.unusable_until = self.now + self.seconds(60, 3 * HOUR);
        }
        if self.rng.one_in(60) {
            let (host, down_until) = (self.rng.index(MEMBERS), self.now + self.seconds(60, 2 * HOUR));
            self.members[host].down_until = down_until;
            // A suspended host continues its backup later. A lost one starts without any memory.
            if self.rng.percent(50) {
                self.members[host] = BackupMember { down_until, ..BackupMember::default() };
            }
        }
        // The lease of a leader that is down expires within a step. A leader may also lose it to a partition.
        if !self.is_up(self.leader) || self.rng.one_in(100) {
            let candidates: Vec<usize> = (0..MEMBERS).filter(|member| self.is_up(*member)).collect();
            if !candidates.is_empty() {
                self.leader = *self.rng.pick(&candidates);
            }
            self.unhindered_since = self.now;
        }
        if self.now < self.unusable_until {
            self.unhindered_since = self.now;
        }
    }

    /// Ends the member's backup if it is complete, has failed, or must be cancelled.
    fn end_backup(&mut self, member: usize) {
        let (now, leads) = (self.now, member == self.leader);
        let BackupMember { state, engine, clock_error, .. } = &mut self.members[member];
        let Some(run) = engine else { return };
        let is_stalled = now - run.began > self.rules.stall_limit;
        let is_over = run.fate != Fate::Hangs && run.ends <= now;
        if leads && !is_over && !is_stalled {
            return;
        }
        if leads && is_over && run.fate == Fate::Succeeds {
            self.repository.push(backup(run.kind, run.began + *clock_error, now + *clock_error));
            state.failed = None;
        } else {
            state.failed = Some(count_failure(state.failed.as_ref(), now + *clock_error, String::new(), !leads));
        }
        *engine = None;
        self.unhindered_since = now;
    }

    /// Begins a backup on this member if the rules say so.
    fn begin_backup(&mut self, member: usize) {
        if self.members[member].engine.is_some() {
            return;
        }
        let is_usable = self.now >= self.unusable_until;
        if is_usable {
            self.members[member].state.backups = Some(self.repository.clone());
        }
        let schedule = [("0 * * * *", BackupKind::Incremental), ("0 0 * * *", BackupKind::Full)];
        let schedule = schedule.map(|(cron, kind)| ScheduledBackup { cron: cron.to_owned(), kind }).into();
        let BackupMember { state, clock_error, .. } = &self.members[member];
        let plan = (self.rules.next_backup)(&BackupInput {
            now: self.now + clock_error,
            leads: member == self.leader,
            is_paused: false,
            is_wal_lost: false,
            policy: &BackupPolicy { schedule, ..BackupPolicy::default() },
            state,
            scope: "model",
        });
        if let BackupPlan::Create(kind, _) = plan {
            let fate = match self.rng.below(10) {
                _ if !is_usable => Fate::Fails,
                0 => Fate::Hangs,
                1..=3 => Fate::Fails,
                _ => Fate::Succeeds,
            };
            let ends = self.now + self.seconds(60, HOUR / 2);
            self.members[member].engine = Some(EngineRun { kind, began: self.now, ends, fate });
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        let is_up = |member: &&BackupMember| member.down_until <= self.now;
        let running: Vec<&EngineRun> =
            self.members.iter().filter(is_up).filter_map(|member| member.engine.as_ref()).collect();
        let limit = i64::try_from(stall_limit(true).as_secs()).unwrap();
        match running.as_slice() {
            [] => {
                // A backup is due in the first minute of each hour.
                let last = self.repository.iter().map(|backup| backup.started).max();
                let due = last.map_or(0, |last| (last / HOUR + 1) * HOUR).max(self.unhindered_since);
                let longest_pause = HOUR + 2 * CLOCK_ERROR + LONGEST_STEP;
                if self.now - due > longest_pause { Err(LATE) } else { Ok(()) }
            }
            [run] if self.now - run.began > limit + LONGEST_STEP => Err(BLOCKED),
            [_] => Ok(()),
            _ => Err(TWO_AT_ONCE),
        }
    }
}

pub(crate) fn backup(kind: BackupKind, started: i64, ended: i64) -> Backup {
    Backup {
        name: String::new(),
        kind,
        started,
        ended,
        size_bytes: 0,
        stored_bytes: 0,
        wal: Default::default(),
        end_lsn: Lsn::ZERO,
        system_id: None,
        is_damaged: false,
        needs: Vec::new(),
        points: Vec::new(),
        drill: None,
        read_from: None,
    }
}

/// Returns the number of backups that were made, or the violated invariant.
fn simulate(seed: u64, rules: BackupRules) -> Result<usize, &'static str> {
    let mut model = BackupModel::new(seed, rules);
    let end = model.now + SIMULATED_TIME;
    while model.now < end {
        model.step()?;
    }
    Ok(model.repository.len())
}

#[test]
fn one_backup_at_a_time_is_made_in_spite_of_failures() {
    let rules = BackupRules { next_backup, stall_limit: i64::try_from(stall_limit(true).as_secs()).unwrap() };
    for seed in 0..SEEDS {
        let made = simulate(seed, rules).unwrap_or_else(|violated| panic!("seed {seed}: {violated}"));
        assert!(made > 5, "seed {seed}: only {made} backups were made");
    }
    // The model detects broken rules.
    let every_member = |input: &BackupInput<'_>| next_backup(&BackupInput { leads: true, ..*input });
    let no_second_attempt = |input: &BackupInput<'_>| match input.state.failed {
        Some(_) => BackupPlan::Skip("the last attempt has failed"),
        None => next_backup(input),
    };
    for (broken, violated) in [
        (BackupRules { next_backup: every_member, ..rules }, TWO_AT_ONCE),
        (BackupRules { next_backup: no_second_attempt, ..rules }, LATE),
        (BackupRules { stall_limit: i64::MAX, ..rules }, BLOCKED),
    ] {
        assert_eq!((0..SEEDS).find_map(|seed| simulate(seed, broken).err()), Some(violated));
    }
}
