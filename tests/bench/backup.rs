//! Durations of backups and restores of a large database. Compares pgherd and `pgbackrest` commands in one run, with
//! the same data and the same options.
//!
//! `make bench-backup` prints the table. `PGHERD_BENCH_GB` sets the size of the database (default 10, which takes about
//! 15 minutes and 60 GB in `/tmp`), and `PGHERD_BENCH_ROUNDS` the number of rounds (default 1).

#![allow(clippy::unwrap_used, unreachable_pub, reason = "a failed step is a failed run; the harness is shared")]
#![allow(clippy::disallowed_methods, reason = "processes use the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the table and the progress")]

#[path = "../support/mod.rs"]
mod support;

use std::fs::{self, File, Permissions};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::support::harness::{AgentKind, Cluster, PASSWORD, Store, as_user, free_port, pg_bin, stderr, stdout};
use crate::support::writer::Writer;
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _};
use jiff::Timestamp;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use pgherd_testing::rng::SeededRng;
use serde_json::{Value, json};
use tokio_postgres::{Client, NoTls};

/// Time limit for steps whose duration does not depend on the size of the database.
const LONG: Duration = Duration::from_secs(300);

/// Time limit for copies of the database.
const COPY_LIMIT: Duration = Duration::from_secs(4 * 3600);

/// Processes of pgBackRest, and connections that fill the database.
const PROCESSES: usize = 2;

/// Each table has this number of rows and a size of 1 GB: 16 rows fit into a page of 8 kB.
const ROWS_PER_TABLE: u64 = 16 << 17;

/// Length of the text in a row.
const TEXT_LENGTH: usize = 464;

/// Rows in a message to the server.
const ROWS_PER_MESSAGE: u64 = 2048;

/// The retention policy of the cluster, as an option of pgBackRest.
const RETENTION: &str = "--repo1-retention-full=1";

/// A row of the printed table, in seconds.
struct Row {
    title: &'static str,
    pgherd: f64,
    /// `None`: not measured.
    by_hand: Option<f64>,
}

/// Removes the directory of the cluster if the harness could not, because a process still wrote there.
struct Leftovers(PathBuf);

impl Drop for Leftovers {
    fn drop(&mut self) {
        let give_up = Instant::now() + Duration::from_secs(60);
        while self.0.exists() && fs::remove_dir_all(&self.0).is_err() {
            if Instant::now() > give_up {
                eprintln!("{} could not be removed", self.0.display());
                return;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

fn main() {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let (gigabytes, rounds) = (number("PGHERD_BENCH_GB").unwrap_or(10), number("PGHERD_BENCH_ROUNDS").unwrap_or(1));
    assert!(gigabytes > 0 && rounds > 0, "PGHERD_BENCH_GB and PGHERD_BENCH_ROUNDS must be at least 1");
    // The data of two members, a copy of each during a restore, and the repository.
    let needed = 5 * gigabytes + 10;
    let disk = nix::sys::statvfs::statvfs("/tmp").unwrap();
    let free = (disk.blocks_available() * disk.fragment_size()) >> 30;
    eprintln!("{gigabytes} GB of data need {needed} GB in /tmp; {free} GB are free");
    if free < needed {
        eprintln!("set PGHERD_BENCH_GB to a lower number, or free some space");
        std::process::exit(1);
    }
    tokio::runtime::Runtime::new().expect("a runtime starts").block_on(async {
        tokio::select! {
            biased;
            // Otherwise, Ctrl-C would leave the data behind.
            _ = tokio::signal::ctrl_c() => panic!("interrupted"),
            () = compare(gigabytes, rounds) => {}
        }
    });
}

async fn compare(gigabytes: u64, rounds: u64) {
    // With the default `ttl`, the leader could lose its key while the disk is busy.
    let dynamic = json!({"ttl": 120, "retry_timeout": 30, "backup": {"schedule": [], "retention": {"full": 1}}});
    let cluster = Cluster::new(Store::Embedded, &[AgentKind::Pgherd; 2], dynamic);
    // Variables are dropped in reverse order: first the cluster, then its leftovers.
    let _leftovers = Leftovers(cluster.path(""));
    let mut cluster = cluster;
    prepare(&mut cluster, gigabytes).await;
    let mut results = Vec::new();
    for round in 0..rounds {
        if round > 0 {
            remove_replica_and_old_data(&mut cluster).await;
        }
        results.push(measure(&mut cluster, gigabytes).await);
    }
    println!("\n{gigabytes} GB, {PROCESSES} processes, zstd, a local repository, medians of {rounds}");
    println!("| | pgherd | pgBackRest by hand |");
    println!("|---|---|---|");
    for (i, Row { title, .. }) in results[0].iter().enumerate() {
        let pgherd = median(results.iter().map(|rows| rows[i].pgherd).collect());
        let by_hand: Vec<f64> = results.iter().filter_map(|rows| rows[i].by_hand).collect();
        let by_hand = if by_hand.is_empty() { "–".to_owned() } else { format!("{:.1} s", median(by_hand)) };
        println!("| {title} | {pgherd:.1} s | {by_hand} |");
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Starts the first member, fills its database, and then configures the backups, so that the WAL of the data is not
/// archived.
async fn prepare(cluster: &mut Cluster, gigabytes: u64) {
    for i in 0..2 {
        cluster.reconfigure(i, |config| {
            let parameters = &mut config["postgresql"]["parameters"];
            parameters["shared_buffers"] = "256MB".into();
            parameters["max_wal_size"] = "2GB".into();
            // It would read and write during the measurements.
            parameters["autovacuum"] = "off".into();
        });
    }
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    let began = Instant::now();
    let tables = (0..gigabytes).map(|table| fill_table(cluster.dsn(0), table));
    futures::stream::iter(tables).buffer_unordered(PROCESSES).collect::<Vec<()>>().await;
    eprintln!("the database was filled in {:.0} s", began.elapsed().as_secs_f64());

    cluster.terminate_agent(0, LONG);
    cluster.make_dir("repository");
    let repository = cluster.path("repository");
    for i in 0..2 {
        cluster.reconfigure(i, |config| {
            config["backup"] = json!({"engine": "pgbackrest", "repository": repository, "process_max": PROCESSES});
        });
    }
    cluster.start(0);
    cluster.wait_leader(LONG, |leader| leader == 0).await;
    let is_prepared = async || cluster.path("repository/backup/e2e/backup.info").exists();
    cluster.until("the repository", LONG, is_prepared).await;
    archive_wal(cluster).await;
}

async fn connect(dsn: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(dsn, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Creates a table of 1 GB. Its rows are frozen, so that no later query has to write to its pages.
async fn fill_table(dsn: String, table: u64) {
    let client = connect(&dsn).await.unwrap();
    client.batch_execute(&format!("BEGIN; CREATE TABLE part{table} (id int, content text)")).await.unwrap();
    let copy = format!("COPY part{table} FROM STDIN WITH (FREEZE)");
    let mut sink = std::pin::pin!(client.copy_in::<_, Bytes>(&copy).await.unwrap());
    let mut rng = SeededRng::new(table);
    for first in (0..ROWS_PER_TABLE / ROWS_PER_MESSAGE).map(|message| message * ROWS_PER_MESSAGE) {
        sink.send(rows(&mut rng, first..first + ROWS_PER_MESSAGE)).await.unwrap();
    }
    sink.finish().await.unwrap();
    client.batch_execute(&format!("ALTER TABLE part{table} ADD PRIMARY KEY (id); COMMIT")).await.unwrap();
}

/// Rows as COPY reads them. Their text consists of 16 random letters, so it can be compressed to half its size.
fn rows(rng: &mut SeededRng, ids: Range<u64>) -> Bytes {
    let mut text = Vec::new();
    for id in ids {
        text.extend_from_slice(format!("{id}\t").as_bytes());
        for _ in 0..TEXT_LENGTH / 8 {
            text.extend(rng.seed().to_le_bytes().map(|byte| b'a' + byte % 16));
        }
        text.push(b'\n');
    }
    text.into()
}

/// Changes 1 % of all rows. They are side by side, because pgBackRest copies every changed file as a whole.
async fn change_rows(cluster: &Cluster, gigabytes: u64) {
    let tables = gigabytes.div_ceil(100);
    let rows = ROWS_PER_TABLE * gigabytes / 100 / tables;
    let client = connect(&cluster.dsn(0)).await.unwrap();
    for table in 0..tables {
        let update = format!("UPDATE part{table} SET content = reverse(content) WHERE id < {rows}");
        client.batch_execute(&update).await.unwrap();
    }
}

async fn measure(cluster: &mut Cluster, gigabytes: u64) -> [Row; 7] {
    // The last backup of each kind is pgherd's, because it knows only those in the repository that it has read there.
    let full_by_hand = pgbackrest(cluster, &["--type=full", RETENTION, "backup"]);
    let full = pgherdctl(cluster, &["backup", "create", "--type", "full"]);
    change_rows(cluster, gigabytes).await;
    let incremental_by_hand = pgbackrest(cluster, &["--type=incr", RETENTION, "backup"]);
    change_rows(cluster, gigabytes).await;
    let incremental = pgherdctl(cluster, &["backup", "create", "--type", "incremental"]);
    let drill = pgherdctl(cluster, &["backup", "drill"]);
    let restored_by_hand = restore_by_hand(cluster).await;
    let replica = create_replica(cluster).await;
    let [writable, outage, healthy] = restore(cluster).await;
    let row = |title, pgherd, by_hand| Row { title, pgherd, by_hand };
    [
        row("full backup", full, Some(full_by_hand)),
        row("incremental backup after changes in 1 % of the rows", incremental, Some(incremental_by_hand)),
        row("restore to a moment, until the restored data accept writes", writable, Some(restored_by_hand)),
        row("longest time without writes during this restore", outage, Some(restored_by_hand)),
        row("restore to a moment, until the replica streams again", healthy, None),
        row("test of a backup (`backup drill`)", drill, None),
        row("new replica from a backup, until it streams", replica, None),
    ]
}

/// Writes everything to disk and removes the cluster's files from the page cache, so that each measurement reads them
/// from disk.
fn empty_cache(cluster: &Cluster) {
    nix::unistd::sync();
    let mut queue = vec![cluster.path("")];
    while let Some(path) = queue.pop() {
        if path.is_dir() {
            queue.extend(fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()));
        } else if path.is_file()
            && let Ok(file) = File::open(&path)
        {
            // The servers may remove a file at any time.
            let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
        }
    }
}

/// Runs `pgherdctl`, which must succeed, and returns its duration in seconds.
fn pgherdctl(cluster: &Cluster, args: &[&str]) -> f64 {
    empty_cache(cluster);
    let began = Instant::now();
    let output = cluster.ctl(args);
    let seconds = began.elapsed().as_secs_f64();
    assert!(output.status.success(), "{args:?}\n{}{}\n{}", stdout(&output), stderr(&output), cluster.dump());
    eprintln!("pgherdctl {}: {seconds:.1} s", args.join(" "));
    seconds
}

/// Runs `pgbackrest`, which must succeed, and returns its duration in seconds. It reads the configuration that pgherd
/// has written, so all options are the same.
fn pgbackrest(cluster: &Cluster, args: &[&str]) -> f64 {
    empty_cache(cluster);
    let config = format!("--config={}", cluster.path("data-n0.pgbackrest/pgbackrest.conf").display());
    let mut command = as_user(Path::new("pgbackrest"));
    command.args([config.as_str(), "--stanza=e2e"]).args(args).current_dir("/").stdin(Stdio::null());
    command.env("PGPASSWORD", PASSWORD);
    let began = Instant::now();
    let output = command.output().expect("pgbackrest is installed: run .ci/setup test");
    let seconds = began.elapsed().as_secs_f64();
    assert!(output.status.success(), "{args:?}\n{}{}", stdout(&output), stderr(&output));
    eprintln!("pgbackrest {}: {seconds:.1} s", args.join(" "));
    seconds
}

/// Archives all WAL that exists now.
async fn archive_wal(cluster: &Cluster) {
    // Without a new transaction there may be nothing to archive.
    cluster.sql(0, "SELECT txid_current()").await.unwrap();
    let switched = cluster.sql(0, "SELECT pg_walfile_name(pg_switch_wal())").await.unwrap();
    let segment = switched[0][0].as_deref().unwrap();
    let query = format!("SELECT last_archived_wal >= '{segment}' FROM pg_stat_archiver");
    let is_archived = async || cluster.sql(0, &query).await.is_ok_and(|rows| rows[0][0].as_deref() == Some("t"));
    cluster.until("the last WAL in the archive", LONG, is_archived).await;
}

/// Returns a time after the last backup. Then creates the table `mistake`, which the restored data must not contain.
async fn moment_before_mistake(cluster: &Cluster) -> String {
    cluster.sql(0, "DROP TABLE IF EXISTS mistake").await.unwrap();
    // pgBackRest compares whole seconds.
    let second = Timestamp::now().as_second() + 2;
    cluster.until("a later second", LONG, async || Timestamp::now().as_second() > second).await;
    cluster.sql(0, "CREATE TABLE mistake ()").await.unwrap();
    Timestamp::from_second(second).unwrap().strftime("%Y-%m-%d %H:%M:%S+00:00").to_string()
}

/// Restores the cluster's backup in an empty directory and starts a server there. Returns the seconds until it accepts
/// writes. The cluster continues to run, as it does during a restore by pgherd.
async fn restore_by_hand(cluster: &Cluster) -> f64 {
    // Commits would have to wait while the disk still writes earlier copies.
    nix::unistd::sync();
    let moment = moment_before_mistake(cluster).await;
    archive_wal(cluster).await;
    cluster.make_dir("by-hand");
    let (directory, port) = (cluster.path("by-hand"), free_port());
    fs::set_permissions(&directory, Permissions::from_mode(0o700)).unwrap();
    let [path, target] = [format!("--pg1-path={}", directory.display()), format!("--target={moment}")];
    let copied = pgbackrest(cluster, &[&path, "--type=time", &target, "--target-action=promote", "restore"]);

    let began = Instant::now();
    let pg_ctl = |args: &[&str]| {
        let mut command = as_user(&pg_bin().join("pg_ctl"));
        command.args(["-s", "-t", "3600", "-D"]).arg(&directory).args(args).current_dir("/").stdin(Stdio::null());
        assert!(command.status().unwrap().success(), "pg_ctl {args:?}");
    };
    let log = cluster.path("by-hand.log").display().to_string();
    let options = format!("-c port={port} -c listen_addresses=127.0.0.1 -c archive_mode=off");
    pg_ctl(&["-l", &log, "-o", &options, "start"]);
    let dsn = format!("host=127.0.0.1 port={port} user=postgres password={PASSWORD} dbname=postgres connect_timeout=2");
    let accepts_writes = async || match connect(&dsn).await {
        Ok(client) => client.batch_execute("CREATE TABLE mistake ()").await.is_ok(),
        Err(_) => false,
    };
    cluster.until("the server that was restored by hand", LONG, accepts_writes).await;
    let seconds = copied + began.elapsed().as_secs_f64();
    eprintln!("restored by hand: {seconds:.1} s");
    pg_ctl(&["-m", "immediate", "stop"]);
    fs::remove_dir_all(&directory).unwrap();
    seconds
}

/// Starts the second member without data. Returns the seconds until it streams.
async fn create_replica(cluster: &mut Cluster) -> f64 {
    const CREATED: &str = "replica has been created using backup";
    let before = cluster.count_in_log(1, CREATED);
    empty_cache(cluster);
    let began = Instant::now();
    cluster.start(1);
    cluster.wait_healthy(COPY_LIMIT).await;
    let seconds = began.elapsed().as_secs_f64();
    assert!(cluster.count_in_log(1, CREATED) > before, "it was created in another way\n{}", cluster.dump());
    eprintln!("new replica: {seconds:.1} s");
    seconds
}

/// What `GET /backup` of the first member returns. `Null`: it does not answer.
async fn backup_state(cluster: &Cluster) -> Value {
    let response = cluster.get(0, "/backup").await.unwrap_or_default().1;
    serde_json::from_str(&response).unwrap_or_default()
}

/// Restores the cluster. Returns the seconds until the restored data accept writes, the longest time without an
/// acknowledged write, and the seconds until the replica streams again.
async fn restore(cluster: &Cluster) -> [f64; 3] {
    empty_cache(cluster);
    cluster.sql(0, "DROP TABLE IF EXISTS written").await.unwrap();
    let writer = Writer::start(cluster).await;
    let moment = moment_before_mistake(cluster).await;
    let began = Instant::now();
    let output = cluster.ctl(&["restore", "e2e", "--to", &moment, "--confirm", "e2e", "--no-wait"]);
    assert!(output.status.success(), "{}{}\n{}", stdout(&output), stderr(&output), cluster.dump());
    let is_restored = async || {
        let state = backup_state(cluster).await;
        assert!(state["ended"]["problem"].is_null(), "{state}\n{}", cluster.dump());
        // More frequent connections would take processor time from the restore.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let rows = cluster.sql(0, "SELECT to_regclass('mistake') IS NULL AND NOT pg_is_in_recovery()").await;
        rows.is_ok_and(|rows| rows[0][0].as_deref() == Some("t"))
    };
    cluster.until("the restored data", COPY_LIMIT, is_restored).await;
    let writable = writer.wait_acknowledged_after(Instant::now(), LONG).await - began;
    let outage = writer.longest_gap_since(began);
    writer.finish().await;
    cluster.wait_healthy(COPY_LIMIT).await;
    let seconds = [writable, outage, began.elapsed()].map(|duration| duration.as_secs_f64());
    eprintln!("restored data accept writes, longest time without writes, replica streams: {seconds:.1?} s");
    seconds
}

/// Prepares the cluster for the next round.
async fn remove_replica_and_old_data(cluster: &mut Cluster) {
    // After a restore, the leader makes a backup by itself.
    let is_idle = async || backup_state(cluster).await["running"].is_null();
    cluster.until("the end of the next backup", COPY_LIMIT, is_idle).await;
    cluster.terminate_agent(1, LONG);
    for entry in fs::read_dir(cluster.path("")).unwrap().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("data-n1") || name.contains(".failed-") {
            let path = entry.path();
            let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.unwrap();
        }
    }
}
