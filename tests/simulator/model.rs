//! An exhaustive search through the states of the protocol for [fast failover](pgherd::ha::witness), without its code.
//! The simulator runs the code with some schedules; this model has all schedules, but no WAL and no election.
//!
//! Neither time nor the number of epochs, crashes, restarts and lost messages is limited: counters stop at their
//! largest meaningful value, and an epoch without references is forgotten. The bounds are the number of members,
//! the timers in ticks, and one message at a time between a leader and a witness. A message takes any time, and a newer
//! one may replace it.
//!
//! The DCS is linearizable. Its requests take any time and may never happen. The timers are the worst times: `freeze`
//! includes the delay until the server really stands still, and `promise` is the earliest moment.

#![allow(clippy::cast_possible_truncation, reason = "members and epochs are numbers below ten")]

mod normal_form;
mod rules;
mod search;

const MEMBERS: usize = 4;
/// The key, and for each member the epoch in which it leads and the one that it will learn of.
const EPOCHS: usize = 2 * MEMBERS + 1;
const NONE: u8 = 255;

/// What a witness has done in an epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Witness {
    /// It has not heard of this epoch.
    New,
    /// Time since its last answer, by its own clock.
    Answered(u8),
    /// It never answers again, and receives no WAL from the leader of this epoch.
    Promised,
    /// It never promises.
    Vetoed,
    /// The process that was chosen as a witness has ended.
    Ended,
    /// Only with `Fault::PromiseForgotten`: it has promised, and answers again.
    Forgetful,
}

/// The message between a leader and a witness, with the time since the heartbeat was sent, by the leader's clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Message {
    Nothing,
    Heartbeat(u8),
    Answer(u8),
    Veto,
}

/// One version of the leader key.
#[derive(Clone, Copy, Hash, Debug)]
struct Epoch {
    holder: usize,
    /// The witnesses as a bit mask. 0: none are chosen yet, so the leader only needs its lease.
    chosen: u8,
    witness: [Witness; MEMBERS],
    link: [Message; MEMBERS],
}

const BLANK: Epoch =
    Epoch { holder: 0, chosen: 0, witness: [Witness::New; MEMBERS], link: [Message::Nothing; MEMBERS] };

#[derive(Clone, Copy, Hash, Debug)]
struct Member {
    is_up: bool,
    /// The machine is suspended, and its clocks stand still.
    is_suspended: bool,
    /// The epoch in which its server is the primary.
    leads: u8,
    /// Time since the newest heartbeat that was answered had been sent.
    proof: u8,
    /// Time since the last confirmed renewal of the lease had been requested.
    lease: u8,
    /// A witness has vetoed, so no answers are needed in this epoch.
    is_free: bool,
    /// The DCS has renumbered the key for this member, and the response is under way.
    reply: u8,
    /// Ticks until this member's clock may lose one again.
    exact_for: u8,
}

#[derive(Clone, Copy, Hash, Debug)]
struct State {
    /// The epoch of the leader key in the DCS.
    key: u8,
    /// Time since the DCS renewed its lease.
    age: u8,
    epochs: [Epoch; EPOCHS],
    members: [Member; MEMBERS],
    /// Only with `Fault::DeletedWithoutVersion`: a deletion is under way.
    is_deletion_sent: bool,
}

/// A rule that is left out.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Fault {
    /// The leader's server is not frozen without answers.
    NoFreeze,
    /// The age of an answer is counted from its arrival.
    CountedFromArrival,
    /// The leader relies on its lease alone as soon as it has asked the DCS to renumber the key.
    FreeBeforeResponse,
    /// The leader replaces witnesses without renumbering the key.
    ReplacedInPlace,
    /// A restarted leader relies on its lease alone without renumbering the key.
    RestartedAsFree,
    /// A witness answers after its promise.
    PromiseBroken,
    /// A restarted witness answers although it had promised.
    PromiseForgotten,
    /// A restarted witness promises although it may have answered a moment ago.
    AnswerForgotten,
    /// A witness promises after its veto.
    VetoForgotten,
    /// One promise is missing.
    PromiseMissing,
    /// The deletion does not compare the version of the key.
    DeletedWithoutVersion,
    /// A witness that has promised still receives and confirms WAL.
    StreamNotCut,
    /// A standby confirms commits, but is no witness.
    StandbyIsNoWitness,
}

#[derive(Clone, Copy)]
struct Setup {
    members: usize,
    freeze: u8,
    promise: u8,
    /// The leader's server is certainly stopped this long after the last renewal was requested.
    stop: u8,
    /// Lifetime of the lease in the DCS. 0: it never ends.
    ttl: u8,
    /// After so many exact ticks, a clock may lose one. 0: all clocks are exact.
    drift: u8,
    /// Machines may be suspended at any time.
    has_suspensions: bool,
    /// Commits wait for a standby.
    is_synchronous: bool,
    /// `false`: the protocol without this design, in which only the lease ends.
    has_witnesses: bool,
    /// Fewer interleavings: a heartbeat and a response of the DCS arrive at once or never. Answers still take any time.
    is_coarse: bool,
    fault: Option<Fault>,
}

const TWO: Setup = Setup {
    members: 2,
    freeze: 2,
    promise: 2,
    stop: 4,
    ttl: 4,
    drift: 0,
    has_suspensions: false,
    is_synchronous: false,
    has_witnesses: true,
    is_coarse: false,
    fault: None,
};
const THREE: Setup = Setup { members: 3, is_coarse: true, ..TWO };
/// The lease never ends, so this only checks what the witnesses add to the protocol.
const SUSPENDED: Setup = Setup { ttl: 0, has_suspensions: true, is_synchronous: true, ..THREE };

/// What happened, to which member, and the state after it.
type Step = (&'static str, usize, State);

/// Asserts that no state of this model has two leaders, and that there is one again after the faults.
fn assert_safe(setup: Setup) {
    let states = setup.explore(false).unwrap_or_else(|trace| panic!("{trace:#?}"));
    assert!(states > 1_000, "{states}");
}

#[test]
fn the_protocol_is_safe() {
    assert_safe(TWO);
    assert_safe(Setup { promise: 3, ttl: 5, ..THREE });
}

#[test]
fn the_protocol_is_safe_with_drifting_clocks_and_suspended_machines() {
    assert_safe(Setup { freeze: 3, promise: 4, stop: 6, ttl: 7, ..TWO });
    assert_safe(Setup { promise: 3, ttl: 5, drift: 4, ..TWO });
    assert_safe(SUSPENDED);
    // No timer protects a commit that waits for a standby: only the standbys do.
    assert_safe(Setup { fault: Some(Fault::NoFreeze), promise: 1, ..SUSPENDED });
}

#[test]
fn each_rule_is_needed() {
    use Fault::*;
    let without = |setup: Setup, faults: &[Fault]| -> Vec<Setup> {
        faults.iter().map(|fault| Setup { fault: Some(*fault), ..setup }).collect()
    };
    let of_two = [
        NoFreeze,
        CountedFromArrival,
        FreeBeforeResponse,
        RestartedAsFree,
        PromiseBroken,
        PromiseForgotten,
        AnswerForgotten,
        VetoForgotten,
        DeletedWithoutVersion,
    ];
    let setups = [
        without(TWO, &of_two),
        without(THREE, &[ReplacedInPlace, PromiseMissing]),
        without(SUSPENDED, &[StreamNotCut, StandbyIsNoWitness, PromiseForgotten]),
        // No margin between the timers, and clocks that drift by more than it.
        vec![Setup { freeze: 3, ..TWO }, Setup { ttl: 5, drift: 4, ..TWO }],
        // With asynchronous replication, no protocol is safe while machines are suspended, nor is the lease alone.
        vec![
            Setup { has_suspensions: true, has_witnesses: false, ..THREE },
            Setup { has_suspensions: true, ttl: 0, ..THREE },
        ],
    ];
    for (index, setup) in setups.concat().into_iter().enumerate() {
        let trace = setup.explore(true).err().unwrap_or_default();
        assert_eq!(trace.last().map(String::as_str), Some("two servers acknowledge writes"), "{index}");
    }
}

#[test]
fn elections_of_the_dcs_and_lost_witnesses_do_not_stop_the_leader() {
    let three = Setup { freeze: 3, promise: 4, stop: 9, ttl: 10, ..THREE };
    let two = Setup { members: 2, ..three };
    for (setup, outage, lost) in [(two, 7, 0), (three, 7, 0), (two, 0, 2), (three, 0, 6), (three, 7, 2), (three, 1, 6)]
    {
        assert!(setup.stays_leader(outage, lost), "{} {outage} {lost}", setup.members);
    }
    assert!(!two.stays_leader(7, 2), "without the DCS and its only witness, it cannot know that it still leads");
}
