//! The long tasks on real servers: bootstrap, clone, divergence and rewind, crash recovery, slots, TLS.

#![allow(clippy::print_stderr, reason = "progress and figures")]

mod fixture;
mod lost_commits;
mod young_timeline;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::support::postgres::TIMEOUT;
use crate::support::unprivileged::run;
use crate::support::wait::Wait;
use fixture::{PASSWORD_PART, PostgresFixture, bootstrap_config, no_cancel};
use pgherd::cluster::{Divergence, Lsn, RewindOutcome, SlotSync, Timeline, Upstream, WantedSlot};
use pgherd::config::{BootstrapConfig, PostgresConfig, Secret};
use pgherd::postgres::client::primary_check::may_be_primary;
use pgherd::postgres::client::query;
use pgherd::postgres::client::replication::{ConnectionTarget, Replication};
use pgherd::postgres::create::{bootstrap, clone};
use pgherd::postgres::data::{crash_recovery, rewind};
use pgherd::postgres::installation::PgSession;
use pgherd::postgres::processes::process_tree;
use pgherd::postgres::wal::waldump;
use pgherd::postgres::{ClonePlan, PgError, slots};
use serde_json::json;

const LIMIT: Duration = Duration::from_secs(60);

const STREAMING: &str = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";

#[test]
fn bootstrap_creates_the_users_and_runs_post_bootstrap() {
    run(async {
        let node = PostgresFixture::new("a", |_| {});
        let script = node.path("script");
        let text = format!(
            "echo \"$@\" > {0}\necho \"$PGOPTIONS\" >> {0}\ncat \"$PGPASSFILE\" >> {0}\n\
             psql -X -d \"$1\" -c 'CREATE TABLE made_by_script ()'\n",
            node.path("recorded").display()
        );
        std::fs::write(&script, text).unwrap();
        let config =
            BootstrapConfig { post_bootstrap: Some(format!("/bin/sh '{}'", script.display())), ..bootstrap_config() };
        bootstrap::create(&node.installation, &config, &no_cancel()).await.unwrap();
        node.configure("");
        node.start().await;
        let client = node.client().await;
        bootstrap::post_bootstrap(&node.installation, &config, &client, &no_cancel()).await.unwrap();
        // A second run changes existing roles to the same state.
        bootstrap::post_bootstrap(&node.installation, &bootstrap_config(), &client, &no_cancel()).await.unwrap();

        let recorded = std::fs::read_to_string(node.path("recorded")).unwrap();
        assert!(recorded.starts_with("dbname=postgres user=admin host=127.0.0.1 port="), "{recorded}");
        assert!(
            recorded.contains("-c synchronous_commit=local") && recorded.contains(":*:admin:p'a$$s\\\\w\"o\\:rd"),
            "{recorded}"
        );
        assert_eq!(node.number("SELECT count(*) FROM pg_class WHERE relname = 'made_by_script'").await, 1);
        assert!(!node.log().contains(PASSWORD_PART), "the password is in the server's log");
        assert!(!node.log().contains("SCRAM-SHA-256$"), "the verifier is in the server's log");

        let upstream = node.upstream();
        let rewinder = node.installation.connect(&node.installation.rewind_params(&upstream)).await.unwrap();
        rewinder.query_one("SELECT pg_read_binary_file('PG_VERSION')", &[]).await.unwrap();
        let is_super: bool =
            rewinder.query_one("SELECT rolsuper FROM pg_roles WHERE rolname = current_user", &[]).await.unwrap().get(0);
        assert!(!is_super);

        let mut target = ConnectionTarget::new(&node.installation.replication_params(&upstream)).unwrap();
        let identity = Replication::connect(&target, LIMIT).await.unwrap().identify_system().await.unwrap();
        assert_eq!(identity.timeline, Timeline(1));
        assert_eq!(identity.system_id, node.installation.control_data().await.unwrap().system_id);
        target.password = Some(Secret::new("wrong"));
        let error = Replication::connect(&target, LIMIT).await.err().unwrap().to_string();
        assert!(error.contains("password authentication failed"), "{error}");
    });
}

#[test]
fn an_invalid_initdb_option_is_named_in_the_error() {
    run(async {
        let node = PostgresFixture::new("a", |_| {});
        let forbidden = BootstrapConfig { initdb: json!([{"pwfile": "/x"}]), ..bootstrap_config() };
        let error = bootstrap::create(&node.installation, &forbidden, &no_cancel()).await.unwrap_err().to_string();
        assert_eq!(error, "bootstrap.initdb: pwfile option for initdb is not allowed");
        let unknown = BootstrapConfig { initdb: json!(["no-such-option"]), ..bootstrap_config() };
        let error = bootstrap::create(&node.installation, &unknown, &no_cancel()).await.unwrap_err().to_string();
        assert!(
            error.starts_with("initdb failed: exited with code 1: ") && error.contains("no-such-option"),
            "{error}"
        );
    });
}

#[test]
fn a_custom_method_bootstraps_the_cluster() {
    run(async {
        let node = PostgresFixture::new("a", |_| {});
        let script = node.path("restore");
        let initdb = node.installation.program_path("initdb").display().to_string();
        let text = format!(
            "echo \"$@\" > {0}\ndata=${{2#--datadir=}}\n{initdb} -N -U admin -A trust \"$data\" > /dev/null\n\
             touch \"$data/recovery.signal\"\n",
            node.path("recorded").display()
        );
        std::fs::write(&script, text).unwrap();
        let section = json!({"restore": {"command": format!("/bin/sh '{}'", script.display()), "stanza": "x y"}});
        let config = BootstrapConfig {
            method: "restore".to_owned(),
            section: section.as_object().unwrap().clone(),
            ..bootstrap_config()
        };
        bootstrap::create(&node.installation, &config, &no_cancel()).await.unwrap();
        let recorded = std::fs::read_to_string(node.path("recorded")).unwrap();
        assert!(recorded.starts_with("--scope=demo --datadir=") && recorded.ends_with(" --stanza=x y\n"), "{recorded}");
        assert!(!node.installation.data_dir().join("recovery.signal").exists());
        let hba = std::fs::read_to_string(node.installation.data_dir().join("pg_hba.conf")).unwrap();
        assert!(hba.ends_with("\nhost replication all 127.0.0.1/32 scram-sha-256\n"));
        node.configure("");
        node.start().await;
        let failing = json!({"restore": {"command": "/bin/false"}});
        let config = BootstrapConfig { section: failing.as_object().unwrap().clone(), ..config };
        assert!(bootstrap::create(&node.installation, &config, &no_cancel()).await.is_err());
    });
}

/// The slots `old` and `feed` are dropped unless they are wanted.
fn sync_to(wanted: &[WantedSlot]) -> SlotSync {
    let obsolete = ["old", "feed"].map(str::to_owned).into();
    SlotSync { wanted: wanted.to_vec(), obsolete, may_drop: true, has_other_leader: false }
}

#[test]
fn a_standby_is_cloned_and_its_slot_is_advanced() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        a.execute("CREATE TABLE t AS SELECT generate_series(1, 1000) AS i").await;
        let b = PostgresFixture::standby("b", &a).await;
        a.wait_for(STREAMING, 1).await;
        b.wait_for("SELECT count(*) FROM t", 1000).await;
        assert_eq!(rewind::check_divergence(&b.installation, &a.upstream()).await, Divergence::Consistent);

        let client = a.client().await;
        let no_other = |_| async { Err::<PgSession, _>(PgError::Refused("no other database".to_owned())) };
        let wanted_slot = |name: &str, advance_to| WantedSlot {
            name: name.to_owned(),
            advance_to,
            expected_active: Some(false),
            ..WantedSlot::default()
        };
        slots::sync(&client, &sync_to(&[wanted_slot("b", None), wanted_slot("old", None)]), no_other).await.unwrap();
        let found = query::slots(&client).await.unwrap().slots;
        let before = found.iter().find(|slot| slot.name == "b").unwrap().restart_lsn.unwrap();

        a.execute("INSERT INTO t SELECT generate_series(1, 1000)").await;
        let end: String = client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await.unwrap().get(0);
        let end: Lsn = end.parse().unwrap();
        assert!(end > before);
        assert!(query::wal_position(&client).await.unwrap() >= before);
        let standby = b.client().await;
        assert!(query::wal_position(&standby).await.unwrap() > Lsn::ZERO);
        slots::sync(&client, &sync_to(&[wanted_slot("b", Some(end))]), no_other).await.unwrap();
        let found = query::slots(&client).await.unwrap().slots;
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].restart_lsn, Some(end));

        let target = ConnectionTarget::new(&a.installation.replication_params(&a.upstream())).unwrap();
        let mut connection = Replication::connect(&target, LIMIT).await.unwrap();
        assert_eq!(connection.read_slot("b").await.unwrap().unwrap().restart_lsn, Some(end));
        assert_eq!(connection.read_slot("old").await.unwrap(), None);
        assert!(connection.timeline_history(Timeline(7)).await.is_err());
        assert!(connection.identify_system().await.is_ok());
    });
}

#[test]
fn a_logical_slot_is_created_in_its_database() {
    run(async {
        let a = PostgresFixture::primary("a", "wal_level = logical").await;
        a.execute("CREATE DATABASE app").await;
        let connect = |database: String| {
            let mut params = a.installation.superuser_params();
            params.dbname = Some(database);
            let installation = &a.installation;
            async move { installation.connect(&params).await }
        };
        let logical = Some(("app".to_owned(), "pgoutput".to_owned()));
        let wanted = [WantedSlot { name: "feed".to_owned(), logical, ..WantedSlot::default() }];
        let client = a.client().await;
        slots::sync(&client, &sync_to(&wanted), connect).await.unwrap();
        let found = query::slots(&client).await.unwrap().slots;
        assert_eq!(found[0].database.as_deref(), Some("app"));
        slots::sync(&client, &sync_to(&[]), connect).await.unwrap();
        assert_eq!(query::slots(&client).await.unwrap().slots, []);
    });
}

#[test]
fn a_primary_that_was_shut_down_can_follow_its_successor() {
    run(async {
        let a = PostgresFixture::primary("a", "archive_mode = on\narchive_command = 'true'").await;
        let b = PostgresFixture::standby("b", &a).await;
        a.wait_for(STREAMING, 1).await;
        a.execute("CREATE TABLE t AS SELECT generate_series(1, 1000) AS i").await;
        assert_eq!(waldump::shutdown_lsns(&a.installation, &a.installation.control_data().await.unwrap()).await, None);
        a.stop().await;
        // With archiving, the shutdown checkpoint is the first record of a new segment, and the record before it is a
        // segment switch.
        let (checkpoint, previous) =
            waldump::shutdown_lsns(&a.installation, &a.installation.control_data().await.unwrap()).await.unwrap();
        assert!(previous < checkpoint, "{previous} {checkpoint}");

        b.promote().await;
        assert_eq!(rewind::check_divergence(&a.installation, &b.upstream()).await, Divergence::Consistent);
        a.follow(&b);
        a.start().await;
        b.wait_for(STREAMING, 1).await;
    });
}

#[test]
fn a_standby_with_the_history_of_another_timeline_2_follows_the_leaders() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        let (gone, b) = (PostgresFixture::standby("gone", &a).await, PostgresFixture::standby("b", &a).await);
        let c = PostgresFixture::standby("c", &a).await;
        gone.promote().await;
        a.execute("CREATE TABLE t AS SELECT 7 AS i").await;
        a.stop().await;
        b.promote().await;
        c.stop().await;
        let history = |node: &PostgresFixture| node.installation.wal_dir().join("00000002.history");
        std::fs::copy(history(&gone), history(&c)).unwrap();
        assert_eq!(rewind::check_divergence(&c.installation, &b.upstream()).await, Divergence::Consistent);
        c.follow(&b);
        c.start().await;
        b.wait_for(STREAMING, 1).await;
    });
}

#[test]
fn a_server_may_be_a_primary_unless_it_shows_that_it_is_none() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        let b = PostgresFixture::standby("b", &a).await;
        assert!(may_be_primary(&b.installation, &a.upstream(), false).await);
        assert!(!may_be_primary(&a.installation, &b.upstream(), false).await, "it is a standby");
        let other = PostgresFixture::new("other", |_| {});
        bootstrap::create(&other.installation, &bootstrap_config(), &no_cancel()).await.unwrap();
        assert!(!may_be_primary(&other.installation, &a.upstream(), false).await, "it belongs to another cluster");
        // It refuses all connections, like a server that is starting up.
        b.stop().await;
        b.configure("hot_standby = off");
        b.start().await;
        assert!(may_be_primary(&a.installation, &b.upstream(), false).await);
        b.stop().await;
        assert!(!may_be_primary(&a.installation, &b.upstream(), true).await, "it is down");
        // The kernel accepts the connection, and no server answers. An isolated host does not answer either.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = Some(listener.local_addr().unwrap().port());
        let silent = Upstream { host: Some("127.0.0.1".to_owned()), port, ..b.upstream() };
        assert!(may_be_primary(&a.installation, &silent, true).await);
        assert!(!may_be_primary(&a.installation, &silent, false).await);
    });
}

#[test]
fn a_former_primary_with_extra_wal_is_rewound() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        a.execute("CREATE TABLE t AS SELECT generate_series(1, 1000) AS i").await;
        let b = PostgresFixture::standby("b", &a).await;
        a.wait_for(STREAMING, 1).await;
        assert!(matches!(rewind::check_divergence(&a.installation, &b.upstream()).await, Divergence::Unknown(_)));
        b.promote().await;
        b.execute("INSERT INTO t VALUES (-1); CHECKPOINT").await;
        a.execute("INSERT INTO t SELECT generate_series(1, 500)").await;
        a.stop().await;
        // Without archiving, both positions are that of the shutdown checkpoint.
        let (checkpoint, previous) =
            waldump::shutdown_lsns(&a.installation, &a.installation.control_data().await.unwrap()).await.unwrap();
        assert_eq!(previous, checkpoint);

        let unreachable = Upstream { port: Some(1), ..b.upstream() };
        assert!(matches!(rewind::check_divergence(&a.installation, &unreachable).await, Divergence::Unknown(_)));
        assert!(matches!(
            rewind::rewind(&a.installation, &unreachable, &no_cancel()).await,
            RewindOutcome::SourceLost(_)
        ));
        assert_eq!(rewind::check_divergence(&a.installation, &b.upstream()).await, Divergence::Diverged);
        let good = a.installation.config();
        let bad = PostgresConfig { rewind_options: json!(["no-such-option"]), ..(*good).clone() };
        a.installation.set_config(Arc::new(bad));
        let broken = rewind::rewind(&a.installation, &b.upstream(), &no_cancel()).await;
        assert!(matches!(&broken, RewindOutcome::Failed(why) if why.contains("no-such-option")), "{broken:?}");
        // The disk is full: the rewind is tried again when it has space.
        let script = a.path("full_disk");
        std::fs::write(&script, "#!/bin/sh\necho 'error: could not write: No space left on device' >&2; exit 1\n")
            .unwrap();
        std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
        let bin_name = [("pg_rewind".to_owned(), script.display().to_string())].into();
        a.installation.set_config(Arc::new(PostgresConfig { bin_name, ..(*good).clone() }));
        let full = rewind::rewind(&a.installation, &b.upstream(), &no_cancel()).await;
        assert!(matches!(&full, RewindOutcome::Postponed(_)), "{full:?}");
        a.installation.set_config(good);
        a.configure("restore_command = '/bin/false'");
        // The agent was killed during `pg_rewind`. The data may only be completed from the same leader.
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
        let marker = format!("{}.unfinished", a.installation.config().data_dir);
        let half_from =
            |source: &str| std::fs::write(&marker, format!("rewind\nboot: {boot}source: {source}\n")).unwrap();
        for source in ["timeline 3 of b", "timeline 2 of c"] {
            half_from(source);
            let refused = rewind::rewind(&a.installation, &b.upstream(), &no_cancel()).await;
            assert!(matches!(&refused, RewindOutcome::Failed(why) if why.contains(source)), "{refused:?}");
        }
        half_from("timeline 2 of b");
        assert_eq!(rewind::rewind(&a.installation, &b.upstream(), &no_cancel()).await, RewindOutcome::Done);
        assert!(!std::fs::exists(&marker).unwrap());
        a.follow(&b);
        a.start().await;
        b.wait_for(STREAMING, 1).await;
        a.wait_for("SELECT count(*) FROM t", 1001).await;
        assert_eq!(rewind::check_divergence(&a.installation, &b.upstream()).await, Divergence::Consistent);
    });
}

/// A checkpoint takes some time, and the leader has recycled the WAL of this time. `pg_rewind` deletes it here, too.
#[test]
fn a_rewound_server_has_the_wal_since_the_last_common_checkpoint() {
    run(async {
        let a = PostgresFixture::new("a", |_| {});
        let mut config = bootstrap_config();
        config.initdb.as_array_mut().unwrap().push(json!({"wal-segsize": "1"}));
        bootstrap::create(&a.installation, &config, &no_cancel()).await.unwrap();
        a.configure("");
        a.start().await;
        let client = a.client().await;
        bootstrap::post_bootstrap(&a.installation, &config, &client, &no_cancel()).await.unwrap();
        let b = PostgresFixture::standby("b", &a).await;
        a.wait_for(STREAMING, 1).await;

        a.execute("CREATE TABLE t AS SELECT generate_series(1, 5000) AS i").await;
        // Without `fast`, the checkpoint pauses after each page.
        let checkpoint = client.batch_execute("SELECT pg_backup_start('slow', false); SELECT pg_backup_stop()");
        let wal = async {
            a.wait_for("SELECT (pg_current_wal_lsn() > redo_lsn)::int::int8 FROM pg_control_checkpoint()", 1).await;
            a.execute("SELECT pg_logical_emit_message(false, '', repeat('x', 900000)) FROM generate_series(1, 5)")
                .await;
        };
        let (checkpoint, ()) = tokio::join!(checkpoint, wal);
        checkpoint.unwrap();
        let segments = "SELECT (checkpoint_lsn - redo_lsn)::int8 / 1048576 FROM pg_control_checkpoint()";
        assert!(a.number(segments).await >= 4);
        let redo = a.client().await.query_one("SELECT redo_wal_file FROM pg_control_checkpoint()", &[]).await.unwrap();
        let redo: String = redo.get(0);

        a.wait_for(STREAMING, 1).await;
        b.promote().await;
        b.execute("ALTER SYSTEM SET wal_keep_size = 0").await;
        b.execute("SELECT pg_reload_conf()").await;
        b.execute("INSERT INTO t VALUES (-1); CHECKPOINT").await;
        assert!(!b.installation.wal_dir().join(&redo).exists(), "the leader still has {redo}");
        a.execute("INSERT INTO t VALUES (0)").await;
        a.stop().await;

        // The first segment is also missing here. The others are kept.
        let (segment, saved) = (a.installation.wal_dir().join(&redo), a.path(&redo));
        std::fs::rename(&segment, &saved).unwrap();
        let incomplete = rewind::rewind(&a.installation, &b.upstream(), &no_cancel()).await;
        assert!(matches!(&incomplete, RewindOutcome::Failed(why) if why.contains(&redo)), "{incomplete:?}");
        a.configure(&format!("restore_command = 'cp {}/%f %p'", a.root.path().display()));
        assert_eq!(rewind::rewind(&a.installation, &b.upstream(), &no_cancel()).await, RewindOutcome::Done);
        a.follow(&b);
        a.start().await;
        b.wait_for(STREAMING, 1).await;
        a.wait_for("SELECT count(*) FROM t WHERE i < 1", 1).await;
    });
}

#[test]
fn a_crashed_server_is_recovered_archived_and_rewound() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        let archive = a.path("archive");
        std::fs::create_dir(&archive).unwrap();
        let settings =
            format!("archive_mode = on\narchive_command = 'test ! -e {0}/stop && cp %p {0}/%f'", archive.display());
        a.configure(&settings);
        a.stop().await;
        a.start().await;
        let b = PostgresFixture::standby("b", &a).await;
        a.wait_for(STREAMING, 1).await;
        b.promote().await;
        b.execute("CHECKPOINT").await;
        a.execute("CREATE TABLE archived (); SELECT pg_switch_wal()").await;
        a.wait_for("SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name ~ 'ready$'", 0).await;
        std::fs::write(archive.join("stop"), "").unwrap();
        a.execute("CREATE TABLE t AS SELECT generate_series(1, 1000) AS i").await;
        a.execute("SELECT pg_switch_wal(); INSERT INTO t VALUES (0)").await;
        a.kill();
        assert_eq!(a.installation.control_data().await.unwrap().cluster_state, "in production");
        assert!(matches!(rewind::check_divergence(&a.installation, &b.upstream()).await, Divergence::Unknown(_)));

        let archived = || std::fs::read_dir(&archive).unwrap().count();
        std::fs::remove_file(archive.join("stop")).unwrap();
        let marks = || {
            let files = std::fs::read_dir(a.installation.wal_dir().join("archive_status")).unwrap();
            std::collections::BTreeSet::from_iter(files.map(|file| file.unwrap().file_name()))
        };
        let (before, marked) = (archived(), marks());
        a.configure(&format!("{settings}\nwal_keep_size = 0"));
        crash_recovery::crash_recovery(&a.installation, &no_cancel()).await.unwrap();
        assert_eq!(archived(), before, "the recovery has used the archive");
        assert!(marks().is_superset(&marked), "the recovery has removed some of {marked:?}");
        assert_eq!(a.installation.control_data().await.unwrap().cluster_state, "shut down");
        assert_eq!(rewind::check_divergence(&a.installation, &b.upstream()).await, Divergence::Diverged);
        assert_eq!(rewind::rewind(&a.installation, &b.upstream(), &no_cancel()).await, RewindOutcome::Done);
        // The shutdown after the recovery has finished a second segment.
        assert_eq!(archived(), before + 2, "the waiting segments were not archived");
    });
}

#[test]
fn replica_methods_are_tried_in_order() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        let b = PostgresFixture::new("b", |config| {
            config.create_replica_methods = vec!["broken".to_owned(), "mine".to_owned(), "basebackup".to_owned()];
            let section = |value: serde_json::Value| value.as_object().unwrap().clone();
            config.methods.insert("broken".to_owned(), section(json!({"command": "/bin/false"})));
            let command = "/bin/sh -c 'mkdir -p \"$0\"; printf \"%s\\n\" \"$@\" > \"$0/args\"'".to_owned();
            let command = format!("{command} {}", config.data_dir);
            config.methods.insert("mine".to_owned(), section(json!({"command": command, "no_leader": true, "n": 1})));
        });
        std::fs::create_dir(b.installation.data_dir()).unwrap();
        std::fs::write(b.installation.data_dir().join("left over"), "").unwrap();
        let plan = ClonePlan { source: Some(a.upstream()), basebackup_only: false };
        clone::clone_from(&b.installation, &plan, &no_cancel()).await.unwrap();
        let args = std::fs::read_to_string(b.installation.data_dir().join("args")).unwrap();
        let port = a.installation.config().port;
        assert!(args.starts_with("--no_leader=True\n--n=1\n--scope=demo\n--role=replica\n--datadir="), "{args}");
        assert!(args.contains(&format!("\n--connstring=dbname=postgres user=Repli-cator host=127.0.0.1 port={port} ")));
        assert!(!args.contains(PASSWORD_PART) && !b.installation.data_dir().join("left over").exists());

        let alone = ClonePlan { source: None, basebackup_only: false };
        clone::clone_from(&b.installation, &alone, &no_cancel()).await.unwrap();
        let refused = ClonePlan { source: None, basebackup_only: true };
        assert!(clone::clone_from(&b.installation, &refused, &no_cancel()).await.is_err());
    });
}

/// The first `pg_basebackup` fails while it fills the tablespace, whose files it leaves there.
#[test]
fn a_failed_copy_of_a_tablespace_does_not_prevent_the_next_one() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        let original = a.path("space");
        std::fs::create_dir(&original).unwrap();
        a.execute(&format!("CREATE TABLESPACE space LOCATION '{}'", original.display())).await;
        let b = PostgresFixture::new("b", |config| {
            let beside = |name: &str| Path::new(&config.data_dir).with_file_name(name);
            let (program, space, failed) = (beside("copy"), beside("space"), beside("failed"));
            let script = format!(
                "#!/bin/sh\nif [ ! -e {failed} ]; then\n\
                 mkdir -p {data}/pg_wal/archive_status {space}/half; touch {failed}; exit 1; fi\n\
                 exec {real}/pg_basebackup \"$@\"\n",
                data = config.data_dir,
                failed = failed.display(),
                space = space.display(),
                real = config.bin_dir
            );
            std::fs::write(&program, script).unwrap();
            std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
            config.basebackup = json!({
                "checkpoint": "fast", "tablespace-mapping": format!("{}={}", original.display(), space.display())
            });
            config.bin_name.insert("pg_basebackup".to_owned(), program.display().to_string());
        });
        let plan = ClonePlan { source: Some(a.upstream()), basebackup_only: true };
        clone::clone_from(&b.installation, &plan, &no_cancel()).await.unwrap();
        let copied = std::fs::read_dir(b.path("space")).unwrap().map(|entry| entry.unwrap().file_name());
        assert!(copied.map(|name| name.into_string().unwrap()).all(|name| name.starts_with("PG_")));
        assert!(b.path("failed").exists());
    });
}

#[test]
fn a_clone_from_a_suspended_server_is_idle_and_leaves_nothing_when_cancelled() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        let b = PostgresFixture::new("b", |config| config.basebackup = json!({"max-rate": "1M", "checkpoint": "fast"}));
        let plan = ClonePlan { source: Some(a.upstream()), basebackup_only: true };
        let token = tokio_util::sync::CancellationToken::new();
        let (result, (progress, idle)) = tokio::join!(clone::clone_from(&b.installation, &plan, &token), async {
            let (copy, mut wait) = (&b.installation, Wait::at_most(2 * TIMEOUT));
            let has_begun = || copy.copy_progress().is_some() && copy.data_dir().join("backup_label").exists();
            while !has_begun() && wait.pause().await {}
            let progress = copy.copy_progress();
            a.suspend();
            while copy.copy_idle() < Some(Duration::from_secs(1)) && wait.pause().await {}
            let idle = copy.copy_idle();
            token.cancel();
            (progress, idle)
        });
        assert!(idle >= Some(Duration::from_secs(1)), "{idle:?}");
        let progress = progress.unwrap();
        assert!(progress.percent < 100 && progress.bytes < progress.total_bytes, "{progress:?}");
        assert!(matches!(result, Err(PgError::Cancelled)), "{result:?}");
        assert!(std::fs::read_dir(b.installation.data_dir()).map_or(true, |mut entries| entries.next().is_none()));
        let me = i32::try_from(std::process::id()).unwrap();
        assert!(process_tree::descendants(me).iter().all(|process| process.is_zombie));
    });
}

#[test]
fn connections_use_tls_when_the_server_requires_it() {
    run(async {
        let a = PostgresFixture::primary("a", "").await;
        let certificate = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let (cert, key) = (a.installation.data_dir().join("server.crt"), a.installation.data_dir().join("server.key"));
        std::fs::write(&cert, certificate.cert.pem()).unwrap();
        std::fs::write(&key, certificate.signing_key.serialize_pem()).unwrap();
        std::fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let hba = "hostssl all all 127.0.0.1/32 scram-sha-256\nhostssl replication all 127.0.0.1/32 scram-sha-256\n";
        std::fs::write(a.installation.data_dir().join("pg_hba.conf"), hba).unwrap();
        a.configure("ssl = on");
        a.stop().await;
        a.start().await;

        a.client().await.batch_execute("SELECT 1").await.unwrap();
        let mut params = a.installation.replication_params(&a.upstream());
        let mut try_with = async |mode: &str| {
            let options = &mut params.credentials.options;
            options.insert("sslmode".to_owned(), mode.to_owned());
            options.insert("sslrootcert".to_owned(), cert.display().to_string());
            Replication::connect(&ConnectionTarget::new(&params).unwrap(), LIMIT).await.map(drop)
        };
        for mode in ["prefer", "require", "verify-ca", "verify-full"] {
            try_with(mode).await.unwrap();
        }
        let error = try_with("disable").await.unwrap_err().to_string();
        assert!(error.contains("no encryption"), "{error}");
    });
}
