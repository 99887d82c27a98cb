//! What a campaign runs: the rows of its table, and how their faults are spread over clusters.

use std::fmt::Debug;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::faults::{FAULTS, Fault};

/// The shortest `ttl` that Patroni accepts, in seconds.
const LEAST_TTL_OF_PATRONI: u64 = 20;

/// The program that manages the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentKind {
    Pgherd,
    Patroni,
}

/// `synchronous_mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    Off,
    On,
    Quorum,
}

/// The settings of a row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    pub agent: AgentKind,
    pub mode: Mode,
    /// In seconds.
    pub ttl: u64,
    /// Whether `fast_failover` is on.
    pub has_witnesses: bool,
    /// Whether a second client writes so much WAL that a crash of the leader causes a failover.
    pub has_load: bool,
}

impl Setup {
    /// Name for the terminal and for directories.
    pub fn name(&self) -> String {
        format!("{}-{}-ttl{}", lower(self.agent), lower(self.mode), self.ttl)
    }

    /// The dynamic configuration.
    pub fn dynamic(&self) -> Value {
        let loop_wait = (self.ttl / 4).max(1);
        let mode = match self.mode {
            Mode::Off => json!(false),
            Mode::On => json!(true),
            Mode::Quorum => json!("quorum"),
        };
        json!({
            "ttl": self.ttl, "loop_wait": loop_wait, "retry_timeout": loop_wait, "synchronous_mode": mode,
            "maximum_lag_on_failover": 1_048_576,
            "fast_failover": if self.has_witnesses { "always" } else { "off" },
            // Under load, a checkpoint of the leader may remove WAL that a rewind needs.
            "postgresql": {
                "use_pg_rewind": true, "remove_data_directory_on_rewind_failure": self.has_load,
                "parameters": {"wal_keep_size": "64MB", "max_wal_size": "96MB", "min_wal_size": "32MB"},
            },
        })
    }
}

/// Consecutive faults of a row, for one cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Shard {
    pub setup: Setup,
    pub seed: u64,
    /// Numbers of the faults.
    pub rounds: Range<u64>,
    /// The kinds of faults.
    pub kinds: Vec<Fault>,
    /// No fault begins after this time, in seconds since the epoch.
    stop_at: u64,
    /// Directory for the results of this row.
    pub results: PathBuf,
}

impl Shard {
    /// Whether the time of the campaign is over.
    pub fn is_over(&self) -> bool {
        now() >= self.stop_at
    }

    /// The command that repeats a fault in a new cluster.
    pub fn replay(&self, round: u64) -> String {
        let Setup { agent, mode, ttl, has_witnesses, has_load } = self.setup;
        let kinds: Vec<String> = self.kinds.iter().map(|kind| format!("{kind:?}")).collect();
        let mut settings = vec![
            ("AGENTS", lower(agent)),
            ("MODES", lower(mode)),
            ("TTLS", ttl.to_string()),
            ("WITNESSES", u8::from(has_witnesses).to_string()),
            ("LOAD", u8::from(has_load).to_string()),
            ("SEED", self.seed.to_string()),
            ("FIRST", round.to_string()),
            ("FAULTS", "1".to_owned()),
        ];
        if self.kinds != FAULTS {
            settings.push(("ONLY", kinds.join(",")));
        }
        let settings = settings.into_iter().map(|(name, value)| format!("PGHERD_CAMPAIGN_{name}={value} "));
        settings.collect::<String>() + "make campaign KINDS=plain"
    }
}

/// The options from the environment.
pub struct Plan {
    /// Number of clusters that run at the same time.
    pub clusters: usize,
    /// The rows of the table.
    pub setups: Vec<Setup>,
    seed: u64,
    rounds: Range<u64>,
    kinds: Vec<Fault>,
    stop_at: u64,
    /// Directory for the results and the logs of failures.
    pub results: PathBuf,
}

impl Plan {
    pub fn read() -> Self {
        let agents: Vec<AgentKind> = list("AGENTS", &setting("AGENTS", "both").replace("both", "pgherd,patroni"));
        let modes: Vec<Mode> = list("MODES", &setting("MODES", "on,quorum,off"));
        let (mut setups, has_witnesses) = (Vec::new(), number("WITNESSES", 0) > 0);
        let has_load = number("LOAD", 0) > 0;
        for ttl in setting("TTLS", "20,5").split(',').map(|ttl| parse("TTLS", ttl)) {
            for mode in &modes {
                let suits_patroni = ttl >= LEAST_TTL_OF_PATRONI && !has_witnesses;
                let agents = agents.iter().filter(|agent| **agent == AgentKind::Pgherd || suits_patroni);
                setups.extend(agents.map(|agent| Setup { agent: *agent, mode: *mode, ttl, has_witnesses, has_load }));
            }
        }
        let only: Vec<Fault> = list("ONLY", &setting("ONLY", ""));
        let first = number("FIRST", 1);
        // More clusters would keep the cores so busy that the times of clients and agents differ.
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        let begun = format!("{}-{}", jiff::ZonedDateTime::now().strftime("%Y%m%d-%H%M%S"), std::process::id());
        Self {
            clusters: usize::try_from(number("CLUSTERS", (2 * cores).min(8)).max(1)).expect("a number of clusters"),
            setups,
            seed: number("SEED", 1),
            rounds: first..first + number("FAULTS", 300),
            kinds: if only.is_empty() { FAULTS.to_vec() } else { only },
            stop_at: now().saturating_add(number("MINUTES", 1_000_000) * 60),
            results: PathBuf::from(setting("RESULTS", "/tmp/pgherd-campaigns")).join(begun),
        }
    }

    /// The work for the clusters. If the time ends early, each row has had about the same number of faults.
    pub fn shards(&self) -> Vec<Shard> {
        let size = (self.rounds.end - self.rounds.start).div_ceil(self.clusters as u64).max(1);
        let mut shards = Vec::new();
        let mut first = self.rounds.start;
        while first < self.rounds.end {
            let rounds = first..self.rounds.end.min(first + size);
            first = rounds.end;
            shards.extend(self.setups.iter().map(|setup| Shard {
                setup: *setup,
                seed: self.seed,
                rounds: rounds.clone(),
                kinds: self.kinds.clone(),
                stop_at: self.stop_at,
                results: self.results.join(setup.name()),
            }));
        }
        shards
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

fn lower(value: impl Debug) -> String {
    format!("{value:?}").to_lowercase()
}

fn setting(name: &str, default: &str) -> String {
    std::env::var(format!("PGHERD_CAMPAIGN_{name}")).unwrap_or_else(|_| default.to_owned())
}

fn parse(name: &str, text: &str) -> u64 {
    text.trim().parse().unwrap_or_else(|_| panic!("PGHERD_CAMPAIGN_{name}: `{text}` is not a number"))
}

fn number(name: &str, default: u64) -> u64 {
    parse(name, &setting(name, &default.to_string()))
}

/// Reads names that are separated by commas.
fn list<T: DeserializeOwned>(name: &str, text: &str) -> Vec<T> {
    let read = |word: &str| {
        serde_json::from_value(json!(word)).unwrap_or_else(|error| panic!("PGHERD_CAMPAIGN_{name}: {error}"))
    };
    text.split(',').map(str::trim).filter(|word| !word.is_empty()).map(read).collect()
}
