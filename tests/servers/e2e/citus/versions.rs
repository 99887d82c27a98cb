//! The book's steps to the next version of Citus, and of PostgreSQL.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::clients::Clients;
use super::fixture::{DATABASE, Groups, LIMIT, real_citus};
use crate::support::harness::AgentKind::Pgherd;
use crate::support::harness::{PASSWORD, as_user, stderr, stdout};
use crate::support::pages::section;

fn programs(variable: &str) -> PathBuf {
    std::env::var_os(variable).unwrap_or_else(|| panic!("{variable} is not set; see docs/testing.md")).into()
}

fn use_programs(groups: &Groups, directory: &Path) {
    (0..groups.of.len())
        .for_each(|i| groups.cluster.reconfigure(i, |it| it["postgresql"]["bin_dir"] = json!(directory)));
}

/// A coordinator, a worker with a standby and one without. They have a distributed table and a reference table.
async fn filled(programs: &Path) -> Groups {
    let mut groups = Groups::new(&[0, 1, 1, 2].map(|group| (group, Pgherd)), &[DATABASE]);
    use_programs(&groups, programs);
    groups.start(0..4).await;
    groups.run("CREATE TABLE old (id int PRIMARY KEY); SELECT create_distributed_table('old', 'id')").await;
    groups.run("CREATE TABLE kinds (id int PRIMARY KEY); SELECT create_reference_table('kinds')").await;
    groups.run("INSERT INTO old SELECT generate_series(1, 1000); INSERT INTO kinds VALUES (1)").await;
    groups
}

/// The earlier rows are there, and the cluster serves clients through a switchover.
async fn assert_usable(groups: &Groups) {
    groups.settle().await;
    groups.wait_whole().await;
    groups.run("INSERT INTO kinds VALUES (2)").await;
    assert_eq!(groups.run("SELECT count(*) FROM old, kinds").await, ["2000"]);
    let clients = Clients::start(groups).await;
    groups.switch_over(1).await;
    clients.finish(groups).await;
}

/// The statement in the section with this heading.
fn statement(heading: &str) -> String {
    section("citus", heading).text.split("```sql\n").nth(1).unwrap().split("```").next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn the_extension_is_updated_as_the_book_says() {
    let mut groups = filled(&programs("PGHERD_TEST_EARLIER_CITUS")).await;
    let version = "SELECT extversion FROM pg_extension WHERE extname = 'citus'";
    let before = groups.run(version).await;
    // The programs of another directory stand for a new package.
    use_programs(&groups, &real_citus().unwrap());
    for i in 0..4 {
        groups.cluster.terminate_agent(i, LIMIT);
        groups.cluster.start(i);
        groups.cluster.until("the server runs", LIMIT, async || groups.cluster.is_standby(i).await.is_some()).await;
    }
    groups.cluster.until("the advice", LIMIT, async || groups.ctl("check").await.1.contains("ALTER EXTENSION")).await;
    for group in [1, 2, 0] {
        groups.cluster.until("a leader", LIMIT, async || groups.leader(group).await.is_some()).await;
        groups.sql(groups.leader(group).await.unwrap(), DATABASE, &statement("Update Citus")).await.unwrap();
    }
    assert!(groups.run(version).await > before, "{before:?}");
    assert_usable(&groups).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "release: needs Citus"]
async fn postgresql_is_upgraded_as_the_book_says() {
    let (old, new) = (real_citus().unwrap(), programs("PGHERD_TEST_NEXT_POSTGRESQL"));
    let mut groups = filled(&old).await;
    let (page, replica) = (section("citus", "Major upgrades"), groups.replica(1).await);
    let leaders = Vec::from_iter((0..4).filter(|i| *i != replica));
    let before = groups.run("SHOW server_version_num").await;
    groups.expect("upgrade --to 18", 1, "`Major upgrades` in the chapter `Citus`").await;
    for i in &leaders {
        groups.sql(*i, DATABASE, &statement("Major upgrades")).await.unwrap();
    }
    [replica].iter().chain(&leaders).for_each(|i| groups.cluster.terminate_agent(*i, LIMIT));
    let data = |groups: &Groups, i: usize| groups.cluster.path(&format!("data-n{i}"));
    for i in &leaders {
        let mut shell = as_user(Path::new("/bin/bash"));
        shell.args(["-c", page.blocks()[0]]).env("PGPASSWORD", PASSWORD).env("DATABASES", DATABASE);
        let output = shell.envs([("OLD", &old), ("NEW", &new), ("DATA", &data(&groups, *i))]).output().unwrap();
        assert!(output.status.success(), "{}{}", stdout(&output), stderr(&output));
    }
    for group in 0..3 {
        let command = page.blocks()[1].trim().replace("pgherdctl ", "").replace("demo", &groups.cluster.scope);
        groups.expect(&command.replace("$GROUP", &group.to_string()), 0, "").await;
    }
    std::fs::rename(data(&groups, replica), groups.cluster.path("replica.old")).unwrap();
    use_programs(&groups, &new);
    groups.start(leaders).await;
    groups.start([replica]).await;
    assert!(groups.run("SHOW server_version_num").await > before, "{before:?}");
    assert_usable(&groups).await;
}
