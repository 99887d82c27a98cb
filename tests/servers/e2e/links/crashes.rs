//! Commands that are killed, and a cluster that is lost.

use super::{LONG, Move, OLD, ORDERS, shell, text};
use crate::support::harness::signal;
use crate::support::services::Service;
use crate::views::wait_named;
use pgherd::ctl::conditions::logical::LINK_CLOSED;

/// Keeps the commit that decides from ending.
const HOLD: &str = "CREATE FUNCTION pgherd_link.hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(99); END'; \
    CREATE TRIGGER hold BEFORE UPDATE ON pgherd_link.state FOR EACH ROW WHEN (NEW.turn->>'phase' = 'cut_over') \
    EXECUTE FUNCTION pgherd_link.hold(); ALTER TABLE pgherd_link.state ENABLE ALWAYS TRIGGER hold";

#[tokio::test(flavor = "multi_thread")]
async fn a_cutover_is_undone_before_its_decision_and_completed_after_it() {
    let Some(mut it) = Move::start(17, 1, "SUPERUSER", ORDERS).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    it.link("compare shop", 0, &[]);
    it.new.sql(HOLD);
    let command = Service(shell(&it.cluster, "exec pgherdctl link cutover shop --yes").spawn().unwrap());
    it.cluster.until("a closed source", LONG, async || !it.old.is_open()).await;
    drop(command);
    it.cluster.until("an open source", LONG, async || it.open_sides() == [true, false]).await;
    it.new.sql("DROP FUNCTION pgherd_link.hold CASCADE");
    it.old.sql("INSERT INTO orders DEFAULT VALUES");
    it.link("cutover shop --yes --then 'sh -c \"kill -9 $PPID\"'; exit $?", 137, &[]);
    it.new.with("user=app").sql("INSERT INTO orders DEFAULT VALUES");
    wait_named(&it.cluster, LINK_CLOSED, "database shop");
    it.link("list", 1, &["cut_over", "pgherdctl link cutover demo shop"]);
    it.link("drop shop --yes", 1, &["is not complete"]);
    it.link(
        "cutover shop --yes --then 'sh -c \"test -f /dev/stdout -a -f /dev/stderr && echo no$0pipe; false\" -'",
        9,
        &["127.0.0.1 is closed, and demo is open", "no-pipe", "sh has ended"],
    );
    it.link("cutover shop --yes", 0, &[]);
    it.wait_equal("orders").await;
    it.cluster.until("a calm check", LONG, async || it.cluster.ctl(&["check"]).status.success()).await;
    it.cluster.terminate_agent(0, LONG);
    it.link("cutover shop --back --yes", 7, &["--force"]);
    it.link("cutover shop --back --force SOURCE", 0, &["demo may be open, too"]);
    assert_eq!(it.old.with("user=app").sql("INSERT INTO orders DEFAULT VALUES RETURNING id"), "103");
    it.cluster.start(0);
    it.cluster.wait_healthy(LONG).await;
    it.link("cutover shop --yes", 1, &["was opened by force", "pgherdctl link drop demo shop --force"]);
    it.link("drop shop --force", 0, &[]);
    it.old.assert_no_link();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_after_a_crash_leaves_the_link_in_doubt() {
    let Some(mut it) = Move::start(17, 2, "SUPERUSER", ORDERS).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    let says = async || text(&it.cluster.ctl(&["forecast"])).contains("a subscription may not have reached a standby");
    it.cluster.until("a recovery in place", LONG, says).await;
    let leader = it.cluster.settled_leader(LONG).await;
    let sender = it.new.sql("SELECT pid FROM pg_stat_replication").parse().unwrap();
    signal(sender, "STOP");
    it.old.sql("INSERT INTO orders DEFAULT VALUES");
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    it.cluster.until("a waiting commit", LONG, async || it.new.sql(waits) == "1").await;
    it.cluster.signal_agent(leader, "STOP");
    it.cluster.kill_postmaster(leader);
    it.cluster.kill_agent(leader);
    signal(sender, "KILL");
    it.cluster.expire_leader_key();
    it.cluster.until("the next leader", LONG, async || it.new.attempt("SELECT").is_ok()).await;
    it.cluster.start(leader);
    it.cluster.wait_healthy(LONG).await;
    it.link("list", 1, &["demo has failed over after a crash", "pgherdctl link compare demo shop"]);
    it.link(&format!("repair shop --keep {OLD} --yes"), 0, &[]);
    it.link("list", 0, &[]);
    it.cluster.assert_rows(it.new.digest("orders"), it.old.digest("orders"));
}

/// Kills a command when it is about to send this message. Returns whether it has ended before.
fn ends_before(it: &Move, words: &str, message: usize) -> bool {
    let strace = format!("strace -o /dev/null -e trace=sendto -e inject=sendto:signal=KILL:when={message}");
    let output = shell(&it.cluster, &format!("{strace} pgherdctl link {words}; exit $?")).output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 137)), "{message}: {}", text(&output));
    output.status.success()
}

/// Every so many messages. `PGHERD_STRIDE=1` tries all.
fn messages(usual: usize) -> impl Iterator<Item = usize> {
    (30..).step_by(std::env::var("PGHERD_STRIDE").map_or(usual, |text| text.parse().unwrap()))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_kill_of_a_cutover_opens_both_sides() {
    let Some(it) = Move::start(17, 1, "SUPERUSER", ORDERS).await else { return };
    it.link("create shop SOURCE --yes", 0, &[]);
    it.link("compare shop", 0, &[]);
    let (mut rows, mut ends) = (100, [false; 2]);
    for (round, message) in messages(3).enumerate() {
        let words = ["cutover shop --yes", "cutover shop --yes --back"][round % 2];
        ends[round % 2] = ends_before(&it, words, message);
        let is_settled = async || {
            ["streaming", "cut_over"].contains(&it.new.sql("SELECT turn->>'phase' FROM pgherd_link.state").as_str())
        };
        it.cluster.until("the end of the second process", LONG, is_settled).await;
        let written = [&it.old, &it.new].map(|side| side.with("user=app").attempt("INSERT INTO orders DEFAULT VALUES"));
        let count = written.iter().flatten().count();
        it.cluster.assert_safe(count < 2, &format!("both sides are open after message {message}"));
        rows += count;
        it.link(words, 0, &[]);
        assert_eq!(it.open_sides(), [round % 2 == 1, round % 2 == 0]);
        it.wait_equal("orders").await;
        it.cluster.assert_rows(it.new.sql("SELECT count(*) FROM orders"), rows.to_string());
        if ends == [true; 2] {
            println!("{round} cut-overs were killed");
            return assert!(round > 5);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_creation_can_be_repeated() {
    let Some(it) = Move::start(17, 1, "SUPERUSER", ORDERS).await else { return };
    let words = format!("create shop {} --yes", it.source());
    // The server still works on the slot of the first command when the second one begins.
    it.old.sql("BEGIN; INSERT INTO orders DEFAULT VALUES; PREPARE TRANSACTION 'long'");
    for name in ["first", "second"] {
        let _command =
            Service(shell(&it.cluster, &format!("exec pgherdctl link {words} > {name}.log 2>&1")).spawn().unwrap());
        it.cluster
            .until("the wait", LONG, async || it.cluster.log_of(name).contains("prepared transaction 'long'"))
            .await;
    }
    it.old.sql("COMMIT PREPARED 'long'");
    for message in messages(11) {
        let has_ended = ends_before(&it, &words, message);
        it.old.sql("INSERT INTO orders DEFAULT VALUES");
        it.link(&words, 0, &[]);
        it.cluster.assert_rows(it.new.digest("orders"), it.old.digest("orders"));
        it.link("drop shop --yes", 0, &[]);
        it.old.assert_no_link();
        it.new.with("dbname=postgres").sql("DROP DATABASE shop");
        if has_ended {
            return assert!(message > 100);
        }
    }
}
