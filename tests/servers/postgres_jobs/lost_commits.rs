//! Commits that only one server has are counted and kept, whatever removes them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pgherd::cluster::{RewindOutcome, Timeline};
use pgherd::config::PostgresConfig;
use pgherd::postgres::ClonePlan;
use pgherd::postgres::create::clone;
use pgherd::postgres::data::data_dir_removal::{RetentionLimits, set_aside};
use pgherd::postgres::data::rewind;
use pgherd::postgres::installation::Installation;

use crate::postgres_jobs::fixture::{PostgresFixture, no_cancel};
use crate::support::unprivileged::run;

const STREAMING: &str = "SELECT count(*) FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_flush_lsn()";

/// Nothing commits by itself. With archiving, a promotion renames the last segment of the old timeline.
const SETTINGS: &str = "autovacuum = off\nmax_prepared_transactions = 2\narchive_mode = on\narchive_command = true";

/// `a` has what `b` lacks.
struct Pair {
    a: PostgresFixture,
    b: PostgresFixture,
}

/// What was counted, and the numbers of copies of the data and of the WAL.
type Kept = (Option<u64>, usize, usize);

impl Pair {
    async fn streaming() -> Self {
        let a = PostgresFixture::primary("a", "autovacuum = off").await;
        let b = PostgresFixture::standby("b", &a).await;
        a.execute("CREATE TABLE t (i int)").await;
        a.wait_for(STREAMING, 1).await;
        Self { a, b }
    }

    /// Both are primaries: `a` on timeline 1 and `b` on 10.
    async fn split() -> Self {
        let pair = Self::streaming().await;
        for taken in 2..10 {
            fs::write(pair.b.installation.wal_dir().join(Timeline(taken).history_file()), "").unwrap();
        }
        pair.b.promote().await;
        pair.b.execute("INSERT INTO t VALUES (-1); CHECKPOINT").await;
        pair.a.stop().await;
        pair.a.configure(SETTINGS);
        pair.a.start().await;
        pair
    }

    /// `a` is stopped, with three commits of its own.
    async fn diverged() -> Self {
        let pair = Self::split().await;
        commit(&pair.a, 3).await;
        pair.a.stop().await;
        pair
    }

    fn change(&self, change: impl FnOnce(&mut PostgresConfig)) {
        let mut config = PostgresConfig::clone(&self.a.installation.config());
        change(&mut config);
        self.a.installation.set_config(Arc::new(config));
    }

    fn replace_program(&self, name: &str, script: &str) {
        fs::write(self.a.path(name), format!("#!/bin/sh\n{script}\n")).unwrap();
        set_mode(&self.a.path(name), 0o700);
        self.change(|config| drop(config.bin_name.insert(name.to_owned(), self.a.path(name).display().to_string())));
    }

    /// Makes a copy of the data fail.
    fn add_unreadable_file(&self) {
        fs::write(self.a.path("data/unreadable"), "x").unwrap();
        set_mode(&self.a.path("data/unreadable"), 0);
    }

    /// `a` is stopped with five commits of its own. The segment with two of them is moved to the directory `archive`.
    async fn with_recycled_wal() -> Self {
        let pair = Self::split().await;
        commit(&pair.a, 2).await;
        let switch = "SELECT pg_walfile_name(pg_switch_wal() - 1)";
        let name: String = pair.a.client().await.query_one(switch, &[]).await.unwrap().get(0);
        commit(&pair.a, 3).await;
        pair.a.stop().await;
        fs::create_dir(pair.a.path("archive")).unwrap();
        fs::rename(pair.a.installation.wal_dir().join(&name), pair.a.path("archive").join(&name)).unwrap();
        pair
    }

    async fn rewind(&self) -> RewindOutcome {
        rewind::rewind(&self.a.installation, &self.b.upstream(), &no_cancel()).await
    }

    fn beside(&self, prefix: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.a.root.path()).unwrap().map(|entry| entry.unwrap());
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).map(|it| it.path()).collect()
    }

    fn kept(&self) -> Kept {
        let count = self.a.installation.lost_commits().map(|lost| lost.commits);
        (count, self.beside("data.failed-").len(), self.beside("data.lost-").len())
    }

    async fn assert_rewound(&self, kept: Kept) {
        assert_eq!((self.rewind().await, self.kept()), (RewindOutcome::Done, kept));
    }

    async fn assert_cloned(&self, kept: Kept) {
        clone_from(&self.a, &self.b).await;
        assert_eq!(self.kept(), kept);
    }

    /// Starts a server on the copy of the data, and counts its rows.
    async fn kept_rows(&self) -> i64 {
        let config = self.a.installation.config();
        let data_dir = self.beside("data.failed-")[0].display().to_string();
        let copy = PostgresFixture::new("copy", |new| *new = PostgresConfig { data_dir, ..(*config).clone() });
        copy.start().await;
        copy.number("SELECT count(*) FROM t").await
    }
}

async fn clone_from(node: &PostgresFixture, source: &PostgresFixture) {
    let plan = ClonePlan { source: Some(source.upstream()), basebackup_only: false };
    clone::clone_from(&node.installation, &plan, &no_cancel()).await.unwrap();
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

async fn commit(node: &PostgresFixture, count: usize) {
    node.execute(&"BEGIN; INSERT INTO t VALUES (1); COMMIT;".repeat(count)).await;
}

/// A failover to a standby that has all WAL of this stopped server.
async fn begin_timeline(node: &PostgresFixture) {
    fs::write(node.installation.data_dir().join("standby.signal"), "").unwrap();
    node.start().await;
    node.promote().await;
}

macro_rules! situations {
    ($($name:ident $body:block)*) => {$(
        #[test]
        fn $name() {
            run(async $body);
        }
    )*};
}

situations! {
    wal_without_commits_is_not_kept {
        let pair = Pair::split().await;
        pair.a.execute("BEGIN; INSERT INTO t VALUES (1); ROLLBACK").await;
        pair.a.stop().await;
        pair.assert_rewound((Some(0), 0, 0)).await;
    }

    commits_on_several_own_timelines {
        let pair = Pair::diverged().await;
        for count in [2, 4] {
            begin_timeline(&pair.a).await;
            commit(&pair.a, count).await;
            pair.a.stop().await;
        }
        pair.assert_rewound((Some(9), 1, 1)).await;
        assert_eq!(pair.kept_rows().await, 9);
    }

    a_prepared_transaction {
        let pair = Pair::split().await;
        pair.a.execute("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'p'").await;
        pair.a.stop().await;
        pair.assert_rewound((Some(0), 1, 1)).await;
    }

    pg_waldump_is_missing {
        let pair = Pair::diverged().await;
        pair.change(|config| drop(config.bin_name.insert("pg_waldump".to_owned(), "missing".to_owned())));
        pair.assert_rewound((None, 1, 1)).await;
    }

    pg_waldump_ends_before_the_wal {
        let pair = Pair::diverged().await;
        pair.replace_program("pg_waldump", "echo Combined size; echo 'error in WAL record at 0/28: checksum' >&2; exit 1");
        pair.assert_rewound((None, 1, 1)).await;
    }

    recycled_wal_is_counted_from_the_archive {
        let pair = Pair::with_recycled_wal().await;
        pair.a.configure(&format!("restore_command = 'cp {}/%f %p'", pair.a.path("archive").display()));
        pair.assert_rewound((Some(5), 1, 1)).await;
    }

    recycled_wal_leaves_the_data_as_the_only_copy {
        let pair = Pair::with_recycled_wal().await;
        pair.add_unreadable_file();
        let outcome = pair.rewind().await;
        assert!(matches!(&outcome, RewindOutcome::Failed(why) if why.contains("`pgherdctl reinit demo a`")), "{outcome:?}");
        pair.assert_cloned((None, 1, 1)).await;
        let note = fs::read_to_string(pair.beside("data.failed-")[0].join("pgherd.lost")).unwrap();
        assert!(note.contains("only copy"), "{note}");
    }

    the_wal_is_enough_if_the_data_cannot_be_copied {
        let pair = Pair::diverged().await;
        pair.add_unreadable_file();
        pair.assert_rewound((Some(3), 0, 1)).await;
        let files = fs::read_dir(&pair.beside("data.lost-")[0]).unwrap().map(|entry| entry.unwrap().path());
        let mut commits = 0;
        for segment in files.filter(|file| file.extension().is_none()) {
            let dump = pair.a.installation.tool("pg_waldump").args(["-r", "Heap"]).arg(segment.display().to_string());
            commits += dump.run(&no_cancel()).await.unwrap().stdout.matches("desc: INSERT").count();
        }
        assert!(commits >= 3, "{commits}");
    }

    the_rewind_waits_while_nothing_can_be_kept {
        let pair = Pair::diverged().await;
        set_mode(pair.a.root.path(), 0o500);
        let outcome = pair.rewind().await;
        set_mode(pair.a.root.path(), 0o700);
        assert!(matches!(&outcome, RewindOutcome::Postponed(why) if why.contains("lacks 3 commits")), "{outcome:?}");
        pair.change(|config| config.failed_copies.count = 0);
        pair.assert_rewound((Some(3), 0, 0)).await;
    }

    the_next_agent_does_not_copy_the_same_data_again {
        let mut pair = Pair::diverged().await;
        let config = pair.a.installation.config();
        pair.replace_program("pg_rewind", "echo 'No space left on device' >&2; exit 1");
        assert!(matches!(pair.rewind().await, RewindOutcome::Postponed(_)));
        pair.a.installation = Installation::new(config);
        pair.assert_rewound((Some(3), 1, 1)).await;
    }

    equal_histories_with_other_wal_are_not_rewound {
        let pair = Pair::streaming().await;
        pair.a.stop().await;
        begin_timeline(&pair.a).await;
        pair.b.promote().await;
        for (node, count) in [(&pair.a, 9), (&pair.b, 1)] {
            commit(node, count).await;
            node.stop().await;
        }
        pair.b.configure("");
        begin_timeline(&pair.b).await;
        pair.b.execute("CHECKPOINT").await;
        let outcome = pair.rewind().await;
        assert!(matches!(&outcome, RewindOutcome::Failed(why) if why.contains("is not the same")), "{outcome:?}");
        pair.assert_cloned((None, 1, 0)).await;
        assert_eq!(pair.kept_rows().await, 9);
    }

    reinit_of_a_crashed_primary {
        let pair = Pair::split().await;
        commit(&pair.a, 3).await;
        pair.a.kill();
        pair.assert_cloned((Some(3), 1, 1)).await;
    }

    reinit_of_a_healthy_standby_keeps_nothing {
        let Pair { a: b, b: a } = Pair::streaming().await;
        a.kill();
        Pair { a, b }.assert_cloned((Some(0), 0, 0)).await;
    }

    data_that_were_set_aside_are_counted {
        let pair = Pair::diverged().await;
        set_aside(&pair.a.installation.data_dir(), RetentionLimits::default()).unwrap();
        pair.assert_cloned((Some(3), 1, 1)).await;
    }
}
