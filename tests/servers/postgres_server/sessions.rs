//! What a shutdown does to the sessions of clients, and what a database's settings do to those of the agent.

use std::process::Command;

use pgherd::cluster::StopMode;
use pgherd::config::CitusConfig;
use pgherd::postgres::{Postgres, Recovery, StopPlan};

use super::fixture::{PostgresFixture, TIMEOUT, no_cancel};
use crate::support::prerequisites::postgres_programs;
use crate::support::unprivileged::run;
use crate::support::wait::Wait;

/// After a fast shutdown has ended that wait, Citus would commit in the other groups.
#[test]
fn no_shutdown_ends_the_wait_of_citus_for_its_standbys() {
    run(async {
        let mut node = PostgresFixture::primary("a", |_| {}).await;
        node.execute("CREATE TABLE rows (id int)").await;
        node.server.set_synchronous_standby_names(Some("\"lost\"")).await.unwrap();
        for (has_citus, is_waiting, checkpoint, state) in [
            (true, false, true, "shut down"),
            (false, true, false, "shut down"),
            (true, true, false, "in production"),
            (true, true, true, "in production"),
        ] {
            let citus = CitusConfig { group: 0, databases: vec!["postgres".to_owned()], trusts_certificates: false };
            node.configure(false, |config| config.citus = has_citus.then_some(citus)).await;
            let mut wait = Wait::at_most(TIMEOUT);
            let waiting = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
            // The first commits after a start may not wait yet.
            while is_waiting && node.text(waiting).await == "0" {
                let client = node.client().await;
                tokio::spawn(async move { client.batch_execute("INSERT INTO rows VALUES (1)").await });
                assert!(wait.pause().await, "no commit waits");
            }
            let plan = StopPlan { mode: StopMode::Fast, checkpoint, timeout: None };
            node.server.stop(&plan, None, &no_cancel()).await.unwrap();
            let mut program = Command::new(postgres_programs().unwrap().join("pg_controldata"));
            let control = String::from_utf8(program.env_clear().arg(node.data("")).output().unwrap().stdout).unwrap();
            assert!(control.contains(state), "{has_citus} {is_waiting} {plan:?}: {control}");
            node.configure(false, |config| config.citus = None).await;
            node.start(Recovery::None).await;
        }
    });
}

#[test]
fn the_agent_does_not_take_the_role_of_a_database() {
    run(async {
        let node = PostgresFixture::primary("a", |_| {}).await;
        node.execute("CREATE ROLE app; ALTER DATABASE postgres SET role = app").await;
        assert_eq!(node.client_text("SELECT current_user::text").await, "app");
        assert_eq!(node.text("SELECT current_user::text").await, "admin");
    });
}
