//! The agent's own files and those of the operator.

use pgherd::cluster::{PostgresState, Role};
use pgherd::postgres::{Postgres, Recovery, StartOutcome, StartPlan, StopMode, StopPlan};

use crate::postgres_server::fixture::{PostgresFixture, no_cancel};
use crate::support::unprivileged::run;

const RESTART: StartPlan = StartPlan { recovery: Recovery::Keep, role: Role::Primary, timeout: None };

#[test]
fn a_deleted_base_file_does_not_prevent_a_start() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let base = node.data("postgresql.base.conf");
        assert!(node.read("postgresql.base.conf").contains("lc_messages"));
        std::fs::remove_file(&base).unwrap();
        assert_eq!(node.server.restart(&RESTART, &no_cancel()).await.unwrap(), StartOutcome::Running);
        assert_eq!(node.read("postgresql.base.conf"), "");
        assert!(node.read("postgresql.base.conf.deleted").contains("lc_messages"), "there is a way back");
        // The next agent finds the server stopped.
        let stop = StopPlan { mode: StopMode::Fast, checkpoint: false, timeout: None };
        node.server.stop(&stop, None, &no_cancel()).await.unwrap();
        std::fs::remove_file(&base).unwrap();
        assert_eq!(node.second_agent().start(Recovery::None).await, StartOutcome::Running);
    });
}

#[test]
fn a_server_that_could_not_start_again_is_not_stopped() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let (base, pid) = (node.data("postgresql.base.conf"), node.pid());
        let good = node.read("postgresql.base.conf");
        for (wrong, named) in [("work_mem = 'much'\n", "work_mem"), ("include 'gone.conf'\n", "gone.conf")] {
            std::fs::write(&base, format!("{good}{wrong}")).unwrap();
            let why = node.server.restart(&RESTART, &no_cancel()).await.unwrap_err().to_string();
            assert!(why.starts_with("the server was not stopped") && why.contains(named), "{why}");
            assert_eq!((node.pid(), node.probe().await.state), (pid, Some(PostgresState::Running)));
        }
        std::fs::write(&base, good).unwrap();
        assert_eq!(node.server.restart(&RESTART, &no_cancel()).await.unwrap(), StartOutcome::Running);
        assert_ne!(node.pid(), pid);
    });
}

/// The base file comes from a host with another data directory.
#[test]
fn a_server_uses_its_own_data_directory() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        let base = node.read("postgresql.base.conf") + "data_directory = '/nonexistent/other'\n";
        std::fs::write(node.data("postgresql.base.conf"), base).unwrap();
        assert_eq!(node.server.restart(&RESTART, &no_cancel()).await.unwrap(), StartOutcome::Running);
        assert_eq!(node.text("SHOW data_directory").await, node.config.data_dir);
        let seen = node.probe().await;
        assert!(seen.pending_restart.is_empty(), "{:?}", seen.pending_restart);
    });
}

#[test]
fn access_rules_are_written_through_another_path_of_the_same_file() {
    run(async {
        let mut link = std::path::PathBuf::new();
        let node = PostgresFixture::primary("a", |config| {
            let data_dir = std::path::Path::new(&config.data_dir);
            link = data_dir.with_file_name("link");
            std::os::unix::fs::symlink(data_dir, &link).unwrap();
            config.parameters.insert("hba_file".to_owned(), link.join("pg_hba.conf").display().to_string());
        })
        .await;
        assert_eq!(node.text("SHOW hba_file").await, link.join("pg_hba.conf").display().to_string());
        let rules = node.read("pg_hba.conf");
        assert!(
            rules.contains("host replication all 127.0.0.1/32 scram-sha-256") && !rules.contains("trust"),
            "{rules}"
        );
    });
}
