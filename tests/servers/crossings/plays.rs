//! For each operation: its preparation, its command, and the result that must be seen.

use std::time::Duration;

use pgherd::generated::crossings::{ClusterKind, Operation};

use super::{Miss, Target, Walk, output_of, until};
use crate::support::harness::stderr;

pub const VERSION: &str = "SELECT current_setting('server_version_num')::int / 10000";

/// The database that the links copy.
const DATABASE: &str = "shop";

fn ensure(is_so: bool, what: impl FnOnce() -> String) -> Result<(), Miss> {
    if is_so { Ok(()) } else { Err(Miss::Unseen(what())) }
}

/// `works`: the table says so. Otherwise, a play leaves out expensive preparations.
pub fn play(walk: &mut Walk<'_>, operation: Operation, works: bool) -> Result<(), Miss> {
    match operation {
        Operation::Pause => pause(walk),
        Operation::Switchover => switch_over(walk),
        Operation::Roll => renews(walk, "roll --yes --before true", "SELECT pg_postmaster_start_time()"),
        Operation::Backup => back_up(walk),
        Operation::Verify | Operation::Expire | Operation::Drill => is_recorded(walk, operation.command()),
        Operation::Recover => recover(walk),
        Operation::Restore => restore(walk),
        Operation::Rehearse => is_recorded(walk, &format!("upgrade --rehearse --to {}", walk.version + 1)),
        Operation::Upgrade => upgrade(walk),
        Operation::UpgradeBack => take_upgrade_back(walk),
        Operation::RotatePassword => rotate_password(walk),
        Operation::RotateAuthority => {
            renews(walk, "rotate authority --yes", "SELECT md5(pg_read_file(current_setting('ssl_cert_file')))")
        }
        Operation::MoveShards => move_shards(walk, works),
        Operation::CreateLink => create_link(walk),
        Operation::RefreshLink => refresh_link(walk, works),
        Operation::RepairLink => repair_link(walk, works),
        Operation::CutOver => cut_over(walk),
        Operation::Demote => demote(walk),
        Operation::Promote => promote(walk),
        Operation::AdoptSite => adopt_site(walk, works),
        Operation::SwitchSite => switch_sites(walk),
        Operation::TakeOver => {
            walk.order(&format!("failover --site {} --yes {}", other_site(walk)?, walk.group())).map(drop)
        }
        Operation::Forget => forget(walk),
        Operation::Leave => remove(walk, "leave", &replica(walk)?),
        Operation::LeaveSite => leave_site(walk),
        Operation::ForgetSite => forget_site(walk, works),
    }
}

fn name(walk: &Walk<'_>) -> Result<String, String> {
    Ok(walk.list()?["name"].as_str().unwrap().to_owned())
}

fn leader(walk: &Walk<'_>) -> Result<String, String> {
    until(|| walk.list()?["leader"].as_str().map(str::to_owned).ok_or_else(|| "no leader".to_owned()))
}

/// The last member by name that neither leads nor runs `pgherdctl`.
fn replica(walk: &Walk<'_>) -> Result<String, String> {
    let needed = [leader(walk)?, walk.stage.home()];
    walk.members()?.into_iter().rfind(|member| !needed.contains(member)).ok_or_else(|| "no replica".to_owned())
}

/// Lets the first member lead again, so that each play begins alike.
pub fn return_home(walk: &Walk<'_>) -> Result<(), String> {
    let home = walk.stage.home();
    until(|| match leader(walk)? {
        leader if leader == home => Ok(()),
        leader => {
            walk.ctl(Target::Own, &format!("switchover --candidate {home} --yes {}", walk.group())).and(Err(leader))
        }
    })
}

fn pause(walk: &Walk<'_>) -> Result<(), Miss> {
    walk.order("pause --wait")?;
    let settings = walk.ctl(Target::Own, "show-config")?;
    // In maintenance mode, the primary must accept a write, and the standbys must replay it.
    walk.write("CREATE TABLE paused ()")?;
    walk.expect("SELECT count(*) FROM paused", "0")?;
    walk.ctl(Target::Own, "resume --wait")?;
    ensure(settings.contains("pause: true"), || settings)
}

fn switch_over(walk: &Walk<'_>) -> Result<(), Miss> {
    let candidate = replica(walk)?;
    walk.order(&format!("switchover --candidate {candidate} --yes {}", walk.group()))?;
    ensure(leader(walk)? == candidate, || format!("{candidate} does not lead"))?;
    Ok(return_home(walk)?)
}

/// The command must change the result of a statement on each member.
fn renews(walk: &Walk<'_>, line: &str, statement: &str) -> Result<(), Miss> {
    let before = walk.on_each(statement)?;
    walk.order(line)?;
    let after = until(|| walk.on_each(statement))?;
    ensure(after.iter().all(|result| !before.contains(result)), || format!("{statement}: {before:?}, {after:?}"))?;
    Ok(return_home(walk)?)
}

fn back_up(walk: &Walk<'_>) -> Result<(), Miss> {
    let backups = || walk.ctl(Target::Own, "backup list -f tsv").unwrap_or_default().lines().count();
    let before = backups();
    walk.order("backup create --type incremental")?;
    ensure(backups() > before, || "no new backup is listed".to_owned())
}

/// The command leaves nothing on the servers, so its operation must be recorded as a success.
fn is_recorded(walk: &Walk<'_>, line: &str) -> Result<(), Miss> {
    walk.order(line)?;
    let (operations, command) = (walk.ctl(Target::Own, "op list -f tsv")?, line.split(" --to").next().unwrap());
    ensure(operations.lines().any(|line| line.contains(command) && line.contains("done")), || operations)
}

/// Makes a restore point, and returns its name.
fn restore_point(walk: &Walk<'_>, name: &str) -> Result<String, String> {
    let said = until(|| walk.ctl(Target::Writer, &format!("restore-point {name}")))?;
    // With Citus, pgherd chooses the name.
    Ok(said.split_whitespace().find(|word| word.starts_with("pgherd-")).unwrap_or(name).to_owned())
}

fn recover(walk: &Walk<'_>) -> Result<(), Miss> {
    walk.write("CREATE TABLE lost AS SELECT 7 AS number")?;
    let point = restore_point(walk, "complete")?;
    walk.write("DROP TABLE lost")?;
    walk.order(&format!("recover --table public.lost --dbname postgres --to-name {point} --yes"))?;
    Ok(walk.expect("TABLE recovered.lost", "7")?)
}

fn restore(walk: &Walk<'_>) -> Result<(), Miss> {
    let point = restore_point(walk, "clean")?;
    walk.write("CREATE TABLE mistake ()")?;
    if walk.kind == ClusterKind::Linked {
        let dry_run = ["restore", "--to-name", &point, "--dry-run"];
        let said = stderr(&walk.stage.pgherdctl(Target::Own).args(dry_run).output().unwrap());
        assert!(said.contains("has a link, which the restore stops"), "{said}");
    }
    walk.order(&format!("restore --to-name {point} --confirm {}", name(walk)?))?;
    Ok(walk.expect("SELECT to_regclass('mistake') IS NULL", "t")?)
}

fn upgrade(walk: &Walk<'_>) -> Result<(), Miss> {
    let next = walk.version + 1;
    walk.order(&format!("upgrade --to {next} --confirm {}", name(walk)?))?;
    Ok(walk.expect(VERSION, &next.to_string())?)
}

fn take_upgrade_back(walk: &mut Walk<'_>) -> Result<(), Miss> {
    walk.order(&format!("upgrade --back --confirm {}", name(walk)?))?;
    // The row of the step after the upgrade is only in the new version.
    walk.steps -= 1;
    walk.expect(VERSION, &walk.version.to_string())?;
    Ok(return_home(walk)?)
}

fn rotate_password(walk: &Walk<'_>) -> Result<(), Miss> {
    let verifier = || walk.write("SELECT rolpassword FROM pg_authid WHERE rolname = 'replicator'");
    let (before, file) = (verifier()?, walk.stage.file("password", "new-secret"));
    walk.order_with(&format!("rotate replication --new-password-file {file} --yes"), |command| {
        while command.try_wait().unwrap().is_none() {
            if verifier().is_ok_and(|now| now != before) {
                return walk.stage.hand_out_password("new-secret");
            }
            std::thread::sleep(Duration::from_millis(500));
        }
    })?;
    ensure(verifier()? != before, || "the password is the old one".to_owned())?;
    // The next step needs standbys that can connect again.
    Ok(walk.write("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_replication").map(drop)?)
}

fn move_shards(walk: &Walk<'_>, works: bool) -> Result<(), Miss> {
    let sql = |statement| walk.sql(Target::Own, "-d app", statement);
    if works && walk.kind == ClusterKind::Citus {
        sql("SELECT citus_set_node_property(nodename, nodeport, 'shouldhaveshards', groupid = 1) FROM pg_dist_node")?;
        sql("CREATE TABLE events (id int PRIMARY KEY)")?;
        sql("SELECT create_distributed_table('events', 'id', shard_count => 2)")?;
        sql("SELECT citus_set_node_property(nodename, nodeport, 'shouldhaveshards', groupid > 0) FROM pg_dist_node")?;
    }
    walk.order("group rebalance --yes")?;
    let groups = sql("SELECT count(DISTINCT groupid) FROM pg_dist_placement")?;
    ensure(groups == "2", || format!("the shards are in {groups} groups"))
}

fn at_source(walk: &mut Walk<'_>, database: &str, statement: &str) -> Result<String, String> {
    let source = walk.stage.source();
    output_of((source.psql)().args([&format!("{}/{database}", source.uri), "-XAtqc", statement]))
}

/// Waits until a statement has this result in the linked database of the cluster.
fn expect_in_link(walk: &Walk<'_>, statement: &str, wanted: &str) -> Result<(), Miss> {
    let found = || walk.sql(Target::Own, &format!("-d {DATABASE}"), statement);
    Ok(until(|| found().and_then(|found| if found == wanted { Ok(()) } else { Err(format!("{statement}: {found}")) }))?)
}

fn create_link(walk: &mut Walk<'_>) -> Result<(), Miss> {
    at_source(walk, "postgres", &format!("CREATE DATABASE {DATABASE}"))?;
    at_source(walk, DATABASE, "CREATE TABLE items (id int PRIMARY KEY); INSERT INTO items VALUES (1)")?;
    let (uri, password) = (walk.stage.source().uri, walk.stage.file("source", "unused"));
    walk.order(&format!("link create {DATABASE} --from {uri}/{DATABASE} --password-file {password} --yes"))?;
    at_source(walk, DATABASE, "INSERT INTO items VALUES (2)")?;
    expect_in_link(walk, "SELECT sum(id) FROM items", "3")
}

fn refresh_link(walk: &mut Walk<'_>, works: bool) -> Result<(), Miss> {
    if works {
        let create = "CREATE TABLE later (id int PRIMARY KEY)";
        at_source(walk, DATABASE, &format!("{create}; INSERT INTO later VALUES (7)"))?;
        walk.sql(Target::Own, &format!("-d {DATABASE}"), create)?;
    }
    walk.order(&format!("link refresh {DATABASE} --yes"))?;
    expect_in_link(walk, "TABLE later", "7")
}

fn repair_link(walk: &mut Walk<'_>, works: bool) -> Result<(), Miss> {
    if works {
        walk.sql(Target::Own, &format!("-d {DATABASE}"), "DELETE FROM items")?;
    }
    let uri = walk.stage.source().uri;
    let (source, removed) = (uri.rsplit('@').next().unwrap(), walk.stage.file("removed", "") + ".json");
    walk.order(&format!("link repair {DATABASE} --keep {source} --save {removed} --yes"))?;
    expect_in_link(walk, "SELECT sum(id) FROM items", "3")
}

fn cut_over(walk: &Walk<'_>) -> Result<(), Miss> {
    let _ = walk.ctl(Target::Own, &format!("link compare {DATABASE}"));
    walk.order(&format!("link cutover {DATABASE} --no-way-back --yes"))?;
    expect_in_link(walk, "SELECT datconnlimit FROM pg_database WHERE datname = current_database()", "-1")
}

fn demote(walk: &Walk<'_>) -> Result<(), Miss> {
    let said = walk.order(&format!("demote-cluster --host 127.0.0.1 --port 1 --yes {}", walk.group()))?;
    walk.expect("SELECT pg_is_in_recovery()", "t")?;
    // Nothing listens at that port, so the command advises to take the demotion back.
    let (_, advice) = said.rsplit_once("pgherdctl promote-cluster").ok_or_else(|| said.clone())?;
    walk.ctl(Target::Own, &format!("promote-cluster {advice} --yes"))?;
    Ok(return_home(walk)?)
}

fn promote(walk: &mut Walk<'_>) -> Result<(), Miss> {
    walk.order(&format!("promote-cluster --yes {}", walk.group()))?;
    walk.sql(Target::Own, "-d postgres", "CREATE TABLE promoted ()")?;
    walk.is_promoted = true;
    Ok(walk.expect("SELECT count(*) FROM promoted", "0")?)
}

/// Whether the cluster is one of two sites.
fn has_sites(walk: &Walk<'_>) -> Result<bool, String> {
    Ok(walk.list()?["two_sites"].is_object())
}

/// The site that the commands name. The members of a former site keep its name, so it is another one without sites.
fn other_site(walk: &Walk<'_>) -> Result<&'static str, String> {
    Ok(if has_sites(walk)? { "west" } else { "north" })
}

fn adopt_site(walk: &mut Walk<'_>, works: bool) -> Result<(), Miss> {
    let url = walk.stage.standby_cluster(works);
    let site = if works { "west" } else { "north" };
    walk.order(&format!("invite --site {site} --here east --standby {url}"))?;
    ensure(has_sites(walk)?, || "`list` shows no second site".to_owned())?;
    // The column is about a cluster without sites.
    Ok(walk.ctl(Target::Own, "leave --site west --yes").map(drop)?)
}

fn switch_sites(walk: &Walk<'_>) -> Result<(), Miss> {
    let writes = |walk: &Walk<'_>| until(|| walk.sql(Target::Own, "-d postgres", "SELECT NOT pg_is_in_recovery()"));
    let before = writes(walk)?;
    walk.order(&format!("switchover --site {} --yes {}", other_site(walk)?, walk.group()))?;
    ensure(writes(walk)? != before, || "the site has the same role".to_owned())?;
    Ok(until(|| walk.ctl(Target::Own, "switchover --site east --yes")).map(drop)?)
}

fn forget(walk: &mut Walk<'_>) -> Result<(), Miss> {
    let member = replica(walk)?;
    walk.stage.lose(&member);
    until(|| if walk.members()?.contains(&member) { Err(format!("{member} is listed")) } else { Ok(()) })?;
    remove(walk, "forget", &member)
}

fn remove(walk: &Walk<'_>, command: &str, member: &str) -> Result<(), Miss> {
    walk.order(&format!("{command} {member} --yes"))?;
    let slots = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{}'", member.replace('-', "_"));
    walk.expect(&slots, "0")?;
    ensure(!walk.members()?.iter().any(|name| name == member), || format!("{member} is listed"))
}

fn leave_site(walk: &mut Walk<'_>) -> Result<(), Miss> {
    walk.order(&format!("leave --site {} --yes", other_site(walk)?))?;
    ensure(!has_sites(walk)?, || "`list` shows the second site".to_owned())?;
    // The column is about a cluster with sites.
    let url = walk.stage.standby_cluster(true);
    Ok(until(|| walk.ctl(Target::Own, &format!("invite --site west --here east --standby {url}"))).map(drop)?)
}

fn forget_site(walk: &mut Walk<'_>, works: bool) -> Result<(), Miss> {
    if works {
        walk.stage.lose_west();
        until(|| walk.ctl(Target::Own, "forget --site west --dry-run"))?;
    }
    walk.order(&format!("forget --site {} --yes", other_site(walk)?))?;
    ensure(!has_sites(walk)?, || "`list` shows the second site".to_owned())
}
