//! The ordered table of rules. The numbers are stable: logs, journals and tests contain them, and they are never
//! reused.
//!
//! Reasons for the order:
//!
//! * 95 comes first: it needs no DCS, and nothing may delay it.
//! * After 100, every rule has a DCS snapshot.
//! * 110 comes before everything that may take long: an operator gets a response at once, even if it is a refusal
//!   because a task runs.
//! * 115 and 120 come before 130: while the stop of a demotion runs, the lease must be renewed and then released.
//! * 130 to 220 continue what has been started. Only after them the data directory and the server are judged by their
//!   state.
//! * 150 comes before every rule that starts or promotes a server with the leader key.
//! * 225 comes before 300: a leader whose server does not work releases the key before anything is repaired.
//! * 300 to 330 check whether the data may be used at all, and 400 and 410 start a server on them.
//! * 500 to 610 apply to a running server. One of them always decides.

use pgherd_cluster::ClusterView;

use super::context::{Context, RuleResult};
use super::effect::Effect;
use super::requests::requests;

mod crashed;
mod dcs_lost;
mod demotion;
mod downgrading;
pub(super) mod empty_data_dir;
mod following;
mod handing_over;
mod holding_lock;
mod identity;
mod in_doubt;
mod leaving;
mod manual;
mod new_cluster;
mod obstacle;
mod promoting;
mod race;
pub(super) mod relaying;
mod rewinding;
mod start_ended;
mod starting;
mod still_needed;
pub(super) mod streaming;
mod switchover;
mod task_running;
mod two_sites;
pub(super) mod unfinished;
pub(super) mod unhealthy_leader;
mod upgraded;

/// A row of the table: the situation in an operator's words, and the function that decides.
pub struct Rule {
    /// The stable number.
    pub number: u16,
    /// The situation.
    pub sentence: &'static str,
    /// The effects that this rule may order.
    pub may: &'static [Effect],
    /// Decides, or leaves the decision to the next row.
    pub(super) decide: Decide,
}

/// The function that decides.
pub(super) enum Decide {
    /// Runs even without a DCS snapshot.
    Always(fn(&mut Context<'_>) -> RuleResult),
    /// Runs only with a DCS snapshot. Without one, row 100 has already decided.
    WithView(fn(&mut Context<'_>, &ClusterView) -> RuleResult),
}

/// The rule for an unreachable DCS. Nothing is published after it.
pub(super) const DCS_LOST: u16 = 100;

use Decide::{Always, WithView};
use Effect::{Copy, CreateCluster, Discard, Exit, Promote, ReleaseKey, Rewind, Start, Stop, TakeKey};

/// The rules from top to bottom; the first one that applies decides.
pub const TABLE: &[Rule] = &[
    Rule {
        number: 95,
        sentence: "the other site writes, and the server is a primary",
        may: &[Stop],
        decide: Always(two_sites::deposed),
    },
    Rule {
        number: DCS_LOST,
        sentence: "the DCS cannot be reached",
        may: &[Stop, Start, ReleaseKey, Discard, Exit],
        decide: Always(dcs_lost::dcs_lost),
    },
    Rule {
        number: 105,
        sentence: "the record of the two sites is outdated",
        may: &[Stop],
        decide: WithView(two_sites::news),
    },
    Rule {
        number: 110,
        sentence: "an operator has a request for this member",
        may: &[Start, Copy, Discard],
        decide: Always(requests),
    },
    Rule {
        number: 115,
        sentence: "the agent is shutting down",
        may: &[Stop, ReleaseKey, Discard, Exit],
        decide: Always(leaving::leaving),
    },
    Rule {
        number: 120,
        sentence: "a demotion is in progress",
        may: &[Stop, ReleaseKey, Start],
        decide: Always(demotion::demotion),
    },
    Rule { number: 130, sentence: "a long task runs", may: &[Stop], decide: Always(task_running::task_running) },
    Rule {
        number: 140,
        sentence: "the server is being promoted without the leader key",
        may: &[Stop],
        decide: Always(promoting::without_lock),
    },
    Rule {
        number: 150,
        sentence: "this member has left its leader key to the witnesses",
        may: &[ReleaseKey, Stop],
        decide: WithView(handing_over::resigned),
    },
    Rule {
        number: 200,
        sentence: "the leader's server is starting",
        may: &[Stop],
        decide: WithView(starting::starting),
    },
    Rule {
        number: 203,
        sentence: "no server can be started here",
        may: &[ReleaseKey, Stop],
        decide: Always(obstacle::obstacle),
    },
    Rule {
        number: 204,
        sentence: "the cluster returns to the version before its upgrade",
        may: &[Stop, ReleaseKey, Discard],
        decide: WithView(downgrading::downgrading),
    },
    Rule {
        number: 205,
        sentence: "an agent ended while it filled or rewound the data directory",
        may: &[Discard, Rewind, Copy, Start, Stop, ReleaseKey],
        decide: WithView(unfinished::unfinished),
    },
    Rule {
        number: 210,
        sentence: "this member creates the cluster",
        may: &[CreateCluster, Start, TakeKey, Discard, Exit],
        decide: Always(new_cluster::new_cluster),
    },
    Rule {
        number: 220,
        sentence: "a start has just ended",
        may: &[ReleaseKey, Stop],
        decide: Always(start_ended::start_ended),
    },
    Rule {
        number: 225,
        sentence: "the leader's server does not work",
        may: &[Stop],
        decide: Always(unhealthy_leader::unhealthy_leader),
    },
    Rule {
        number: 230,
        sentence: "the leader's network fails, and that of the standbys works",
        may: &[Stop, ReleaseKey],
        decide: Always(handing_over::with_failing_links),
    },
    Rule {
        number: 300,
        sentence: "there is no data directory",
        may: &[CreateCluster, Copy, Stop, ReleaseKey],
        decide: WithView(empty_data_dir::empty_data_dir),
    },
    Rule {
        number: 310,
        sentence: "the data directory has no system identifier",
        may: &[Stop],
        decide: Always(identity::no_system_id),
    },
    Rule {
        number: 315,
        sentence: "the cluster has changed its major version, and the data directory has the other one",
        may: &[Copy],
        decide: WithView(upgraded::upgraded),
    },
    Rule {
        number: 320,
        sentence: "the data directory belongs to another cluster",
        may: &[Exit, ReleaseKey, Stop],
        decide: WithView(identity::mismatch),
    },
    Rule {
        number: 325,
        sentence: "a restored backup has not been recovered and the DCS does not know the cluster",
        may: &[Exit],
        decide: WithView(identity::restored_by_hand),
    },
    Rule {
        number: 330,
        sentence: "the DCS does not know the cluster",
        may: &[],
        decide: WithView(identity::unknown_cluster),
    },
    Rule {
        number: 400,
        sentence: "the server is down in maintenance mode",
        may: &[ReleaseKey, Stop],
        decide: Always(crashed::down_while_paused),
    },
    Rule {
        number: 410,
        sentence: "the server is down",
        may: &[Start, Rewind, Copy, Discard, Stop, ReleaseKey],
        decide: Always(crashed::down),
    },
    Rule {
        number: 500,
        sentence: "there is no leader",
        may: &[TakeKey, Promote, ReleaseKey, Stop, Start, Rewind, Copy, Discard],
        decide: WithView(race::unlocked),
    },
    Rule {
        number: 600,
        sentence: "this member is the leader",
        may: &[Promote, Stop, ReleaseKey, Start, Rewind, Copy, Discard],
        decide: WithView(holding_lock::holding_lock),
    },
    Rule {
        number: 610,
        sentence: "another member is the leader",
        may: &[Stop, Start, Rewind, Copy, Discard],
        decide: WithView(following::locked_by_other),
    },
];

/// The table as Markdown, one row per rule.
pub fn table_text() -> String {
    TABLE.iter().map(|rule| format!("| {} | {} | {} |\n", rule.number, rule.sentence, rule.effects())).collect()
}

/// The table as a Mermaid flow chart.
pub fn diagram() -> String {
    let mut text = "flowchart TD\n".to_owned();
    for (i, rule) in TABLE.iter().enumerate() {
        let (number, sentence) = (rule.number, rule.sentence);
        text += &format!("  r{number}{{\"{number}: {sentence}?\"}}\n");
        if !rule.may.is_empty() {
            text += &format!("  r{number} -- yes --> e{number}[\"may {}\"]\n", rule.effects());
        }
        if let Some(next) = TABLE.get(i + 1) {
            text += &format!("  r{number} -- no --> r{}\n", next.number);
        }
    }
    text
}

impl Rule {
    fn effects(&self) -> String {
        self.may.iter().map(Effect::to_string).collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_diagram_connects_the_rules_in_their_order() {
        let text = diagram();
        assert!(text.starts_with("flowchart TD\n  r95{\"95: the other site writes"), "{text}");
        for pair in TABLE.windows(2) {
            let arrow = format!("  r{} -- no --> r{}\n", pair[0].number, pair[1].number);
            assert!(text.contains(&arrow), "{arrow}");
        }
    }
}
