//! A standby has diverged on a timeline that has no checkpoint yet. It is rewound, and adds nothing to the archive.

use std::fs;

use nix::sys::signal::Signal;
use pgherd::cluster::{Divergence, RewindOutcome, Timeline};
use pgherd::postgres::data::{crash_recovery, rewind};
use pgherd::postgres::processes::process_tree;

use super::fixture::{PostgresFixture, no_cancel};
use crate::support::unprivileged::run;

const ROWS: &str = "SELECT count(*) FROM t";

/// Where the leader's history leaves the standby's, which is on timeline 2.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fork {
    /// On timeline 2.
    Young,
    /// On timeline 1, before the beginning of timeline 2.
    Earlier,
    /// On timeline 1, after the end of the standby's WAL.
    Later,
    /// The leader has stayed on timeline 1.
    None,
}

struct Diverged {
    standby: PostgresFixture,
    leader: PostgresFixture,
    /// The primary of timeline 2.
    lost: PostgresFixture,
}

async fn insert(primary: &PostgresFixture, rows: i64, standbys: &[&PostgresFixture]) {
    primary.execute(&format!("INSERT INTO t SELECT generate_series(1, {rows})")).await;
    let all = primary.number(ROWS).await;
    for standby in standbys {
        standby.wait_for(ROWS, all).await;
    }
}

impl Diverged {
    /// The standby runs, and has one commit on timeline 2 that the leader lacks.
    async fn new(major: u32, fork: Fork) -> Self {
        let first = PostgresFixture::primary_of(major, "a", "autovacuum = off").await;
        first.execute("CREATE TABLE t (i int)").await;
        let lost = PostgresFixture::standby("b", &first).await;
        let standby = PostgresFixture::standby("c", &lost).await;
        let other = PostgresFixture::standby("d", if fork == Fork::Young { &lost } else { &first }).await;
        insert(&first, 1, &[&standby, &other]).await;
        if fork == Fork::Earlier {
            other.stop().await;
            first.execute("SELECT pg_logical_emit_message(false, '', 'x'), pg_switch_wal()").await;
            let end = first.number("SELECT (pg_current_wal_lsn() - '0/0')::int8").await;
            lost.wait_for(&format!("SELECT (pg_last_wal_replay_lsn() - '0/0' >= {end})::int::int8"), 1).await;
        }
        let checkpointer = lost.number("SELECT pid::int8 FROM pg_stat_activity WHERE backend_type = 'checkpointer'");
        assert!(process_tree::signal(checkpointer.await.try_into().unwrap(), Signal::SIGSTOP));
        lost.promote().await;
        match fork {
            Fork::Young => insert(&lost, 10, &[&other]).await,
            Fork::Later | Fork::None => insert(&first, 10_000, &[&other]).await,
            Fork::Earlier => {}
        }
        if fork != Fork::Earlier {
            other.stop().await;
        }
        insert(&lost, 100, &[&standby]).await;
        if fork == Fork::None {
            return Self { standby, leader: first, lost };
        }
        other.configure("");
        other.start().await;
        if fork != Fork::Young {
            fs::write(other.installation.wal_dir().join(Timeline(2).history_file()), "").unwrap();
        }
        other.promote().await;
        other.execute("INSERT INTO t VALUES (0); CHECKPOINT").await;
        Self { standby, leader: other, lost }
    }

    async fn assert_rewound(&self, has_crashed: bool) {
        let Self { standby, leader, .. } = self;
        let (installation, archive) = (&standby.installation, standby.path("archive"));
        assert_eq!(rewind::check_divergence(installation, &leader.upstream()).await, Divergence::Diverged);
        fs::create_dir(&archive).unwrap();
        standby.configure(&format!("archive_mode = on\narchive_command = 'cp %p {}'", archive.display()));
        if has_crashed {
            // Writing the pages moves the position in the control file to timeline 2.
            standby.stop().await;
            standby.start().await;
            standby.kill();
            crash_recovery::crash_recovery(installation, &no_cancel()).await.unwrap();
        } else {
            standby.stop().await;
        }
        assert_eq!(rewind::rewind(installation, &leader.upstream(), &no_cancel()).await, RewindOutcome::Done);
        assert_eq!(installation.lost_commits().map(|lost| lost.commits), Some(1));
        assert_eq!(fs::read_dir(archive).unwrap().count(), 0, "the standby has archived WAL of its own");
        standby.follow(leader);
        standby.start().await;
        insert(leader, 1000, &[standby]).await;
    }
}

macro_rules! situations {
    ($($name:ident: $major:expr, $fork:expr, $has_crashed:expr;)*) => {$(
        #[test]
        fn $name() {
            run(async { Diverged::new($major, $fork).await.assert_rewound($has_crashed).await });
        }
    )*};
}

situations! {
    the_leader_was_on_the_same_timeline: 15, Fork::Young, false;
    the_leader_left_the_timeline_before_earlier: 15, Fork::Earlier, false;
    the_leader_left_the_timeline_before_later: 15, Fork::Later, false;
    the_leader_is_on_the_timeline_before: 15, Fork::None, false;
    after_a_crash: 15, Fork::Young, true;
    on_the_oldest_version: 13, Fork::Young, false;
    on_the_first_version_that_needs_no_help: 16, Fork::Young, false;
}

/// The leader may change between the comparison and the rewind.
#[test]
fn data_that_can_follow_stay_as_they_are() {
    run(async {
        let Diverged { standby, lost, .. } = Diverged::new(15, Fork::None).await;
        standby.stop().await;
        let before = standby.installation.control_data().await.unwrap();
        assert_eq!(rewind::rewind(&standby.installation, &lost.upstream(), &no_cancel()).await, RewindOutcome::Done);
        assert_eq!(standby.installation.control_data().await.unwrap(), before);
    });
}

/// A recovery that ends too early would hide changed pages from `pg_rewind`.
#[test]
fn missing_wal_is_not_recovered() {
    run(async {
        let Diverged { standby, leader, .. } = Diverged::new(15, Fork::Earlier).await;
        standby.stop().await;
        let (installation, before) = (&standby.installation, standby.installation.control_data().await.unwrap());
        let report = installation.control_report().await.unwrap();
        let segment = report.get("Latest checkpoint's REDO WAL file").unwrap();
        fs::remove_file(installation.wal_dir().join(segment)).unwrap();
        let outcome = rewind::rewind(installation, &leader.upstream(), &no_cancel()).await;
        assert!(matches!(&outcome, RewindOutcome::Failed(why) if why.contains(segment)), "{outcome:?}");
        assert_eq!(installation.control_data().await.unwrap(), before);
    });
}
