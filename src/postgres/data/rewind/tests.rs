use super::*;
use proptest::prelude::*;

fn line(timeline: u32, switch: u64) -> HistoryLine {
    HistoryLine {
        timeline: Timeline(timeline),
        switch: Lsn(switch),
        reason: "no recovery target specified".to_owned(),
        timestamp: None,
        new_leader: None,
    }
}

fn standby(timeline: u32, lsn: u64) -> LocalPosition {
    LocalPosition { in_recovery: true, timeline: Timeline(timeline), lsn: Lsn(lsn) }
}

fn primary(timeline: u32, lsn: u64) -> LocalPosition {
    LocalPosition { in_recovery: false, ..standby(timeline, lsn) }
}

#[test]
fn only_the_same_or_an_older_timeline_can_follow() {
    assert_eq!(compare(&standby(3, 900), Timeline(3), &[]), Comparison::Consistent);
    assert_eq!(compare(&primary(3, 900), Timeline(3), &[]), Comparison::Consistent);
    assert_eq!(compare(&standby(4, 100), Timeline(3), &[]), Comparison::Diverged);
}

#[test]
fn a_reused_timeline_number_is_detected() {
    let ours = [line(1, 100), line(2, 200)];
    assert!(is_same_branch(&ours, &[line(1, 100), line(2, 200), line(3, 300)]));
    assert!(is_same_branch(&[], &ours));
    assert!(!is_same_branch(&ours, &[line(1, 100), line(2, 250)]));
    assert!(!is_same_branch(&ours, &[line(1, 100)]));
}

#[test]
fn a_standby_beyond_the_fork_has_diverged() {
    let history = [line(1, 100), line(2, 200)];
    assert_eq!(compare(&standby(2, 200), Timeline(3), &history), Comparison::Consistent);
    assert_eq!(compare(&standby(2, 201), Timeline(3), &history), Comparison::Diverged);
    assert_eq!(compare(&standby(1, 100), Timeline(3), &history), Comparison::Consistent);
    assert_eq!(compare(&standby(1, 150), Timeline(3), &history), Comparison::Diverged);
}

#[test]
fn a_former_primary_must_end_exactly_at_the_fork() {
    let history = [line(1, 100)];
    assert_eq!(compare(&primary(1, 100), Timeline(2), &history), Comparison::Diverged);
    assert_eq!(compare(&primary(1, 90), Timeline(2), &history), Comparison::ForkedAt(Lsn(100)));
    assert_eq!(after_shutdown(Lsn(100), Some(Lsn(100))), Comparison::Consistent);
    assert_eq!(after_shutdown(Lsn(100), Some(Lsn(120))), Comparison::Diverged);
    assert_eq!(after_shutdown(Lsn(100), None), Comparison::Diverged);
}

#[test]
fn a_timeline_that_is_no_ancestor_has_diverged() {
    // The leader went from timeline 1 to 3; the local server is on 2.
    assert_eq!(compare(&standby(2, 10), Timeline(3), &[line(1, 100)]), Comparison::Diverged);
    assert_eq!(compare(&standby(2, 10), Timeline(4), &[line(1, 100), line(3, 200)]), Comparison::Diverged);
    assert_eq!(compare(&standby(2, 10), Timeline(3), &[]), Comparison::Diverged);
}

#[test]
fn positions_are_read_from_control_data() {
    let control = |state: &str| ControlData {
        cluster_state: state.to_owned(),
        checkpoint: Lsn(50),
        checkpoint_timeline: Some(Timeline(2)),
        min_recovery: Lsn(70),
        min_recovery_timeline: Some(Timeline(3)),
        ..ControlData::default()
    };
    assert_eq!(stopped_position(&control("shut down")), Some(primary(2, 50)));
    assert_eq!(stopped_position(&control("shut down in recovery")), Some(standby(3, 70)));
    assert_eq!(stopped_position(&control("in archive recovery")), Some(standby(3, 70)));
    assert_eq!(stopped_position(&control("in production")), None);
    let fresh = ControlData { min_recovery: Lsn::ZERO, min_recovery_timeline: None, ..control("in archive recovery") };
    assert_eq!(stopped_position(&fresh), Some(primary(2, 50)));
}

#[test]
fn the_log_shows_the_neighbouring_history() {
    let history: Vec<HistoryLine> = (1..=9).map(|timeline| line(timeline, u64::from(timeline) * 16)).collect();
    let shown = excerpt(&history, Timeline(5));
    let numbers: Vec<&str> = shown.lines().map(|line| line.split('\t').next().unwrap()).collect();
    assert_eq!(numbers, ["...", "2", "3", "4", "5", "6", "...", "9"]);
    assert_eq!(excerpt(&history[..1], Timeline(1)).lines().count(), 1);
    assert_eq!(excerpt(&[], Timeline(1)), "");
}

/// Until `pg_rewind` prints how much it must copy, the data are as before.
#[tokio::test]
async fn a_cancelled_rewind_has_changed_nothing_before_it_begins_to_copy() {
    let root = tempfile::tempdir().unwrap();
    for (last_line, has_changed_nothing) in
        [("reading WAL in target", true), ("need to copy 70 MB (total source directory size is 90 MB)", false)]
    {
        let printed = root.path().join(format!("printed-{has_changed_nothing}"));
        let script = format!(
            "echo 'pg_rewind: connected to server' >&2; echo 'pg_rewind: {last_line}' >&2; : > {}; exec sleep 600",
            printed.display()
        );
        let meter = Arc::new(CopyMeter::of_server());
        assert!(meter.has_rewound_nothing(true), "it was not started");
        let program = Program::new("/bin/sh").arg("-c").arg(script).measured_by(Arc::clone(&meter));
        let cancel = CancellationToken::new();
        let cancel_when_printed = async {
            let wait = async {
                while !printed.exists() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            let _ = timeout(Duration::from_secs(60), wait).await;
            cancel.cancel();
        };
        let (ran, ()) = tokio::join!(program.run(&cancel), cancel_when_printed);
        assert!(matches!(ran, Err(PgError::Cancelled)), "{ran:?}");
        assert_eq!(meter.has_rewound_nothing(true), has_changed_nothing, "{last_line}");
    }
    let hidden = CopyMeter::of_server();
    hidden.observe(1);
    (0..2).for_each(|_| hidden.end_stream());
    assert!(!hidden.has_rewound_nothing(true), "a script writes the output to a file");
    assert!(hidden.has_rewound_nothing(false));
}

/// A server that followed the leader's history up to some point and may have left it there.
#[derive(Clone, Debug)]
struct HistoryCase {
    history: Vec<HistoryLine>,
    leader: Timeline,
    on: usize,
    lsn: u64,
}

fn history_cases() -> impl Strategy<Value = HistoryCase> {
    (prop::collection::vec((1u32..3, 1u64..1000), 1..6), any::<prop::sample::Index>(), 0u64..6000).prop_map(
        |(steps, on, lsn)| {
            let (mut timeline, mut switch) = (0, 0);
            let mut history = Vec::new();
            for (up, bytes) in steps {
                timeline += up;
                switch += bytes;
                history.push(line(timeline, switch));
            }
            HistoryCase { on: on.index(history.len()), leader: Timeline(timeline + 1), history, lsn }
        },
    )
}

proptest! {
    #[test]
    fn wal_that_the_leader_lacks_is_a_divergence(case in history_cases(), in_recovery in any::<bool>()) {
        let line = &case.history[case.on];
        let local = LocalPosition { in_recovery, timeline: line.timeline, lsn: Lsn(case.lsn) };
        let beyond = if in_recovery { local.lsn > line.switch } else { local.lsn >= line.switch };
        let verdict = compare(&local, case.leader, &case.history);
        prop_assert_eq!(verdict == Comparison::Diverged, beyond);
        if !in_recovery && !beyond {
            prop_assert_eq!(verdict, Comparison::ForkedAt(line.switch));
        }
    }

    #[test]
    fn an_unknown_ancestor_has_always_diverged(case in history_cases(), timeline in 1u32..12, lsn in 0u64..6000) {
        let known = case.history.iter().any(|line| line.timeline == Timeline(timeline));
        prop_assume!(!known && Timeline(timeline) != case.leader);
        prop_assert_eq!(compare(&standby(timeline, lsn), case.leader, &case.history), Comparison::Diverged);
    }
}

#[test]
fn a_rewind_is_repeated_after_a_shortage_or_a_crash_of_the_leader() {
    for (message, is_repeated) in [
        ("could not fetch file list: SSL SYSCALL error: EOF detected", true),
        ("could not fetch file list: server closed the connection unexpectedly", true),
        (
            "unexpected result while fetching remote files: FATAL:  terminating connection due to administrator command",
            true,
        ),
        ("could not write file \"base/5/1259\": No space left on device", true),
        ("could not find previous WAL record at 0/3000148", false),
        ("source and target clusters are from different systems", false),
    ] {
        assert_eq!(passing_failure(&format!("pg_rewind: error: {message}")).is_some(), is_repeated, "{message}");
    }
}
