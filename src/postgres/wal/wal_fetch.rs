//! The script with which PostgreSQL fetches WAL from the backup repository. It does not wait for a repository that
//! hangs.
//!
//! A standby requests WAL when it starts and when its stream has ended. A promotion requests more: the next segment and
//! timeline history files. PostgreSQL waits for each request without a time limit. The script has one, and after a
//! timeout it does not use the repository for a minute, so that the standby can stream and the promotion can continue.
//! PostgreSQL then treats the file as missing, as with any `restore_command` that fails.
//!
//! A standby that streams requests nothing, and would notice only during its promotion that the repository hangs. So
//! the agent checks that in advance. The repository may have recovered since the last check, so a promotion first asks
//! it once more, but only briefly.
//!
//! The [`ArchiveNeed`] of a promotion sets its time limit. A repository that has just delivered a segment gets the
//! longest one: it probably has more commits that this server lacks.
//!
//! Each request may take tenths of a second, in which the server notices neither a promotion nor a new upstream. So the
//! script requests no history file that the server has or that was just found missing, and nothing in the first seconds
//! with a new upstream. A standby first reads a segment that it has itself, as after a stream or a rewind.
//!
//! A recovery to a point in time does not use the script, because there missing WAL must be an error.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use pgherd_cluster::{ArchiveNeed, HistoryLine, Timeline, Upstream};
use pgherd_config::PostgresConfig;
use pgherd_config::backup::{BackupConfig, shell_quote};
use pgherd_io::clock::since_boot;
use pgherd_io::spawn;

use crate::client::replication::parse_history;
use crate::data::promotion;
use crate::installation::Installation;
use crate::processes::process::{Postmaster, ticks};
use crate::processes::process_tree::{self, Process};
use crate::processes::programs::Program;
use crate::{PgError, blocking, conf};

/// Time limit for one WAL file (usually 16 MB) on a standby, and for the answer to a check.
const LIMIT: Duration = ArchiveNeed::Likely.patience();

/// How long a promotion waits for the answer of a repository that did not answer the last request.
const LAST_CHANCE: Duration = Duration::from_millis(500);

/// Time between two checks of a repository that answers.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Time between two checks of a repository that hangs. Together with [`LIMIT`], it is less than the minute for which
/// the script does not use the repository, so that its record does not expire in between.
const HANGING_INTERVAL: Duration = Duration::from_secs(5);

/// The script puts a request off for the rest of a second, and for this many more.
const STREAM_FIRST_SECONDS: u8 = 2;

/// The file that a check requests. No archive has it, because no cluster reaches this timeline.
const NO_FILE: &str = "FFFFFFFF.history";

/// The only line of the history file of a timeline number that a promotion has skipped.
pub(crate) const SKIPPED_TIMELINE: &str = "# begun on another member";

/// Writes the script if it has changed. Blocks.
pub(crate) fn write(data_dir: &str, backup: &BackupConfig) -> Result<(), PgError> {
    let path = BackupConfig::fetch_script(data_dir);
    conf::write::replace(Path::new(&path), &text(data_dir, backup), 0o600).map(drop)
}

/// Path of the file whose modification time tells when the repository last did not answer.
fn silent_file(data_dir: &str) -> String {
    format!("{}/archive-silent", BackupConfig::directory(data_dir))
}

/// Path of the file that exists while the last request for a segment has succeeded.
fn delivering_file(data_dir: &str) -> String {
    format!("{}/archive-delivers", BackupConfig::directory(data_dir))
}

/// Path of the copy of `/proc/uptime` from the last call of [`prefer_stream`].
fn following_file(data_dir: &str) -> String {
    format!("{}/following-since", BackupConfig::directory(data_dir))
}

/// Tells the script whether the standby is about to get a member as its upstream. Blocks. After a failure, the standby
/// only streams later.
pub(crate) fn prefer_stream(config: &PostgresConfig, upstream: &Upstream) {
    let file = following_file(&config.data_dir);
    let _ = match config.backup.is_some() && upstream.member.is_some() {
        true => fs::read("/proc/uptime").and_then(|now| fs::write(file, now)),
        false => fs::remove_file(file),
    };
}

fn text(data_dir: &str, backup: &BackupConfig) -> String {
    let following = shell_quote(&following_file(data_dir));
    let label = shell_quote(&format!("{data_dir}/backup_label"));
    let delivering = shell_quote(&delivering_file(data_dir));
    // Each has the name of a file of WAL, and the seconds since the boot at its request.
    let [missing, local] = ["history-missing", "segment-local"]
        .map(|name| shell_quote(&format!("{}/{name}", BackupConfig::directory(data_dir))));
    let silent = shell_quote(&silent_file(data_dir));
    let promotion = shell_quote(&promotion::marker_path(Path::new(data_dir)).display().to_string());
    let command = backup.command_line(data_dir);
    let [(none, shortest), (unlikely, usual), (likely, limit)] =
        [ArchiveNeed::None, ArchiveNeed::Unlikely, ArchiveNeed::Likely]
            .map(|need| (need.as_str(), need.patience().as_secs_f32()));
    let last_chance = LAST_CHANCE.as_secs_f32();
    format!(
        "# Fetches one file of WAL for PostgreSQL: archive-get NAME PATH. Written by pgherd; a change here is lost.\n\
         # Only pg_wal has the history of a skipped timeline. There may be hundreds.\n\
         case \"$1\" in *.history)\n\
         if read -r line 2>/dev/null <\"pg_wal/$1\" && [ \"$line\" = '{SKIPPED_TIMELINE}' ]; then exit 1; fi\n\
         esac\n\
         # After a failure, PostgreSQL takes any history file from there. The agent asks what the archive has.\n\
         case \"$1 $2\" in *'.history pg_wal/'*) [ ! -e \"pg_wal/$1\" ] || exit 1 ;; esac\n\
         need=\n\
         # Only the server has this path. A rewind may find the marker of a server that has ended.\n\
         case \"$2\" in pg_wal/*) read -r _ _ need 2>/dev/null <{promotion} && need=${{need:-{unlikely}}} ;; esac\n\
         case \"$need $1\" in *.history) ;; '{none} '*) exit 1 ;; esac\n\
         # The time since the boot is read without a process.\n\
         IFS=. read -r now _ </proc/uptime\n\
         is_recent() {{ [ \"$now\" -ge \"$1\" ] && [ \"$now\" -le $(($1 + {STREAM_FIRST_SECONDS})) ]; }} 2>/dev/null\n\
         # A backup needs the archive for its start.\n\
         can_stream() {{ [ -e {following} ] && {{ [ ! -e {label} ] || grep -q 'METHOD: pg_rewind' {label}; }}; }}\n\
         # A standby with a new upstream tries that first.\n\
         case \"$need $2\" in ' pg_wal/'*)\n\
         if IFS=. read -r since _ 2>/dev/null <{following} && is_recent \"$since\" && can_stream; then exit 1; fi\n\
         esac\n\
         case \"$need $1 $2\" in\n\
         *' 00000001.history '*) exit 1 ;;\n\
         *'.history pg_wal/'*)\n\
         read -r name since 2>/dev/null <{missing} && [ \"$name\" = \"$1\" ] && is_recent \"$since\" && exit 1 ;;\n\
         # While the archive delivers, a local file with the next name is a recycled one.\n\
         ' '*' pg_wal/'*) if [ -e \"pg_wal/$1\" ] && [ ! -e {delivering} ]; then\n\
         if read -r name since 2>/dev/null <{local} && [ \"$name\" = \"$1\" ]; then ! is_recent \"$since\" || exit 1\n\
         elif echo \"$1 $now\" 2>/dev/null >{local}; then exit 1; fi\n\
         fi\n\
         esac\n\
         fetch() {{\n\
         # In the foreground: what ends PostgreSQL's own processes ends this, too.\n\
         timeout --foreground -s KILL \"$1\" {command} archive-get \"$2\" \"$3\"\n\
         status=$?\n\
         if [ \"$status\" -eq 137 ]; then touch {silent}; fi\n\
         }}\n\
         # A repository that has not answered in time is not asked again for a minute. A time in the future does not\n\
         # count: the clock was set back since. The time of the file in /proc is the present one.\n\
         if [ -n \"$(find {silent} -mmin -1 ! -newer /proc/self/stat 2>/dev/null)\" ]; then\n\
         # Only a promotion that begins later checks once whether the repository answers again.\n\
         if [ -z \"$need\" ] || [ -n \"$(find {silent} -newer {promotion})\" ]; then exit 1; fi\n\
         if [ \"$need\" != {likely} ]; then\n\
         fetch {last_chance} {NO_FILE} \"$2\"\n\
         if [ \"$status\" -eq 137 ]; then exit 1; fi\n\
         fi\n\
         rm -f {silent}\n\
         fi\n\
         limit={limit}\n\
         if [ \"$need\" = {unlikely} ] && [ ! -e {delivering} ]; then limit={usual}; fi\n\
         if [ \"$need\" = {none} ]; then limit={shortest}; fi\n\
         # Commits may be waiting for a standby that follows a member, and a history file is small.\n\
         case \"$need $1\" in ' '*.history) ! can_stream || [ -e {delivering} ] || limit={usual} ;; esac\n\
         fetch \"$limit\" \"$1\" \"$2\"\n\
         case \"$status $1\" in '1 '*.history) echo \"$1 $now\" 2>/dev/null >{missing} ;; esac\n\
         case \"$status $1\" in *.history) ;; '0 '*) touch {delivering} ;; *) rm -f {delivering} ;; esac\n\
         exit \"$status\"\n"
    )
}

/// Checks the repository until the task is dropped.
pub(crate) async fn watch(installation: &Installation) {
    let mut pause = CHECK_INTERVAL;
    loop {
        tokio::time::sleep(pause).await;
        pause = if hangs(&installation.config()).await { HANGING_INTERVAL } else { CHECK_INTERVAL };
    }
}

/// Checks whether the repository hangs, and records the result for the script.
pub(crate) async fn hangs(config: &PostgresConfig) -> bool {
    let Some(backup) = &config.backup else { return false };
    let (command, limit) = (backup.command_line(&config.data_dir), LIMIT.as_secs());
    // WAL-G creates this file before it asks the repository, and refuses one that exists. In the data directory, the
    // file could stop `pg_rewind` or a clone.
    let file = shell_quote(&format!("{}/archive-check", BackupConfig::directory(&config.data_dir)));
    // `cd /`, because the script for the operator's commands puts the working directory before the path. `cat` waits
    // for the end of a program that the kernel blocks, which outlasts SIGKILL, so that there is never more than one.
    let request = format!(
        "cd /; rm -f {file}\n\
         {{ timeout -s KILL {limit} {command} archive-get {NO_FILE} {file} 3>&1 >/dev/null; echo \"$?\"; }} |\n\
         {{ read -r status; if [ \"$status\" = 137 ]; then cat; fi; exit \"$status\"; }}"
    );
    let (program, cancel) = (Program::new("sh").supervised().args(["-c", &request]), CancellationToken::new());
    let mut running = std::pin::pin!(program.run(&cancel));
    let hangs = loop {
        match tokio::time::timeout(LIMIT + HANGING_INTERVAL, &mut running).await {
            Ok(ended) => break ended.is_ok_and(|ended| ended.code == Some(137)),
            // Only a blocked program takes this long. The record is valid for a minute, so it is renewed.
            Err(_) => record(config, true).await,
        }
    };
    record(config, hangs).await;
    hangs
}

/// Records for the script whether the repository hangs.
async fn record(config: &PostgresConfig, hangs: bool) {
    let (silent, promotion) = (silent_file(&config.data_dir), promotion::marker_path(Path::new(&config.data_dir)));
    let write = move || match hangs {
        // During a promotion only its own requests count: this one may have begun before the repository recovered.
        _ if promotion.exists() => Ok(()),
        true => fs::write(silent, ""),
        false => fs::remove_file(silent),
    };
    let _ = spawn::blocking(write).await;
}

/// Reads the history of a timeline from the archive.
pub(crate) async fn archived_history(
    installation: &Installation,
    timeline: Timeline,
) -> Result<Vec<HistoryLine>, PgError> {
    let config = installation.config();
    let Some(backup) = &config.backup else { return Err(PgError::Refused("no backups are configured".to_owned())) };
    let (name, command) = (timeline.history_file(), backup.command_line(&config.data_dir));
    let path = format!("{}/{name}", BackupConfig::directory(&config.data_dir));
    let file = shell_quote(&path);
    // `cd /` for the same reason as in `hangs`.
    let request = format!("cd /; rm -f {file}; {command} archive-get {name} {file}");
    let program = Program::new("sh").supervised().limit(LIMIT).args(["-c", &request]);
    let finished = program.run(&CancellationToken::new()).await?;
    if !finished.is_success() {
        let why = format!("this member cannot fetch the history of timeline {timeline}: {}", finished.detail());
        return Err(PgError::Refused(why));
    }
    blocking(move || {
        let text = fs::read_to_string(&path);
        let _ = fs::remove_file(&path);
        text.map(|text| parse_history(&text)).map_err(|source| PgError::Io { path, source })
    })
    .await
}

/// Kills a request that has run for longer than the promotion of this server waits. The request may have begun before
/// the promotion, with the longer time limit. Blocks.
pub(crate) fn kill_overdue(data_dir: &str, postmaster: Postmaster) {
    let need = promotion::noted_need(Path::new(data_dir), postmaster).unwrap_or_default();
    if need != ArchiveNeed::None && Path::new(&delivering_file(data_dir)).exists() {
        return;
    }
    let latest_start = ticks(since_boot().saturating_sub(need.patience()));
    let found = requests(postmaster).filter(|process| process.start_ticks <= latest_start);
    let ended = found.filter(|process| process_tree::kill_tree(process.pid)).count();
    if ended > 0 && need != ArchiveNeed::None {
        tracing::warn!("the backup repository does not answer: the promotion continues without it");
    }
}

/// The running requests. With the operator's commands, only the parent of the program has this argument.
fn requests(postmaster: Postmaster) -> impl Iterator<Item = Process> {
    let is_request = |process: &Process| command_line(process).split('\0').any(|word| word == "archive-get");
    process_tree::descendants(postmaster.pid).into_iter().filter(is_request)
}

/// A number that changes whenever a call of any `restore_command` ends, and while a request to the repository is within
/// its time limit. Blocks.
pub(crate) fn request_progress(postmaster: Postmaster) -> Option<u64> {
    let is_startup =
        |process: &Process| process.parent == postmaster.pid && command_line(process).contains(": startup");
    let found = process_tree::processes().into_iter().filter(is_startup);
    let ended = found.filter_map(|process| process_tree::page_faults_of_ended_children(process.pid)).max()?;
    let age = requests(postmaster).map(|process| ticks(since_boot()).saturating_sub(process.start_ticks)).max();
    Some(ended + age.unwrap_or(0).min(ticks(LIMIT)))
}

fn command_line(process: &Process) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use tokio::time::Instant;

    use super::*;
    use pgherd_config::backup::{BackupEngine, PgBackRestConfig};
    use pgherd_config::fixtures::config;

    const PROMOTION_LIMIT: Duration = ArchiveNeed::Unlikely.patience();

    /// The settings of a server whose engine is this program in place of pgBackRest.
    fn settings(root: &Path, program: &str) -> PostgresConfig {
        let data_dir = root.join("da ta").display().to_string();
        let engine = root.join("engine");
        fs::write(&engine, format!("#!/bin/sh\n{program}\n")).unwrap();
        fs::set_permissions(&engine, fs::Permissions::from_mode(0o755)).unwrap();
        let engine = PgBackRestConfig { program: engine.display().to_string(), ..PgBackRestConfig::default() };
        let backup = BackupConfig { stanza: "demo".to_owned(), engine: BackupEngine::PgBackRest(engine) };
        fs::create_dir_all(&data_dir).unwrap();
        fs::create_dir_all(BackupConfig::directory(&data_dir)).unwrap();
        PostgresConfig { data_dir, backup: Some(backup), ..config(&[]) }
    }

    /// Runs the script with this program in place of pgBackRest.
    fn fetch(root: &Path, program: &str) -> (Option<i32>, Duration) {
        let PostgresConfig { data_dir, backup, .. } = settings(root, program);
        write(&data_dir, &backup.unwrap()).unwrap();
        let began = Instant::now();
        let script = BackupConfig::fetch_script(&data_dir);
        let status = Command::new("sh").args([&script, "0001", "pg_wal/x"]).status().unwrap();
        (status.code(), began.elapsed())
    }

    #[test]
    fn an_unresponsive_repository_is_not_used_for_a_while() {
        let root = tempfile::tempdir().unwrap();
        let log = root.path().join("asked");
        let exits_with = |code: u8| format!("echo \"$@\" >>{}; exit {code}", log.display());
        assert_eq!(fetch(root.path(), &exits_with(0)).0, Some(0));
        assert_eq!(fetch(root.path(), &exits_with(1)).0, Some(1));
        let calls = fs::read_to_string(&log).unwrap();
        assert!(calls.lines().all(|line| line.ends_with("--stanza=demo archive-get 0001 pg_wal/x")), "{calls}");
        fs::write(promotion::marker_path(&root.path().join("da ta")), "1 1\n").unwrap();
        let (code, took) = fetch(root.path(), "exec sleep 60");
        assert!(code == Some(137) && took < PROMOTION_LIMIT * 3, "{code:?} after {took:?}");
        fs::remove_file(&log).unwrap();
        assert_eq!(fetch(root.path(), &exits_with(0)).0, Some(1));
        assert!(!log.exists(), "it was asked again at once");
        // The clock was set back by an hour.
        let silent = silent_file(&root.path().join("da ta").display().to_string());
        let silent = fs::File::options().append(true).open(silent).unwrap();
        let time = silent.metadata().unwrap().modified().unwrap() + Duration::from_secs(3600);
        silent.set_modified(time).unwrap();
        assert_eq!(fetch(root.path(), &exits_with(0)).0, Some(0));
    }

    #[test]
    fn the_repository_is_not_asked_for_a_history_that_the_server_has() {
        let root = tempfile::tempdir().unwrap();
        let PostgresConfig { data_dir, backup, .. } = settings(root.path(), "exit 7");
        write(&data_dir, &backup.unwrap()).unwrap();
        fs::create_dir(format!("{data_dir}/pg_wal")).unwrap();
        for (line, code) in [(None, 7), (Some("1\t0/3000000\tno target"), 1), (Some(SKIPPED_TIMELINE), 1)] {
            line.iter()
                .for_each(|line| fs::write(format!("{data_dir}/pg_wal/2.history"), format!("{line}\n")).unwrap());
            let args = [&BackupConfig::fetch_script(&data_dir), "2.history", "pg_wal/x"];
            let ended = Command::new("sh").args(args).current_dir(&data_dir).output().unwrap();
            assert_eq!((ended.status.code(), ended.stderr.len()), (Some(code), 0), "{line:?}");
        }
    }

    #[test]
    fn a_request_is_put_off_only_for_a_moment() {
        let root = tempfile::tempdir().unwrap();
        let PostgresConfig { data_dir, backup, .. } = settings(root.path(), "echo asked; exit 1");
        write(&data_dir, &backup.unwrap()).unwrap();
        fs::create_dir(format!("{data_dir}/pg_wal")).unwrap();
        ["A", "B"].iter().for_each(|name| fs::write(format!("{data_dir}/pg_wal/{name}"), "").unwrap());
        let asks = |name: &str| {
            let args = [&BackupConfig::fetch_script(&data_dir), name, "pg_wal/x"];
            let ended = Command::new("sh").args(args).current_dir(&data_dir).output().unwrap();
            assert_eq!((ended.status.code(), ended.stderr.len()), (Some(1), 0), "{name}");
            !ended.stdout.is_empty()
        };
        let note =
            |file: &str, text| fs::write(format!("{}/{file}", BackupConfig::directory(&data_dir)), text).unwrap();
        assert_eq!(
            ["00000001.history", "A", "C", "2.history", "3.history"].map(asks),
            [false, false, true, true, true]
        );
        // A busy machine may start the script too late.
        assert!((0..10).any(|_| !asks("3.history")));
        note("history-missing", "3.history 1\n");
        note("segment-local", "A 1\n");
        assert_eq!(["3.history", "A"].map(asks), [true, true]);
        fs::write(delivering_file(&data_dir), "").unwrap();
        assert!(asks("B"), "the archive delivers");
        promotion::write_marker(Path::new(&data_dir), Postmaster { pid: 1, start_ticks: 1 }, ArchiveNeed::Likely)
            .unwrap();
        assert!(asks("B"), "a promotion needs the archive");
    }

    #[test]
    fn a_standby_that_follows_a_member_waits_briefly_for_a_history() {
        let cases = [(Some("a"), "00000002.history"), (Some("a"), "0001"), (None, "00000002.history")];
        let requests = cases.map(|(member, name)| {
            let root = tempfile::tempdir().unwrap();
            let config = settings(root.path(), &format!("exec sleep {}", PROMOTION_LIMIT.as_secs() + 2));
            write(&config.data_dir, config.backup.as_ref().unwrap()).unwrap();
            prefer_stream(&config, &Upstream { member: member.map(Into::into), ..Upstream::default() });
            let script = BackupConfig::fetch_script(&config.data_dir);
            (root, Command::new("sh").args([&script, name, "x"]).spawn().unwrap())
        });
        assert_eq!(requests.map(|(_root, mut request)| request.wait().unwrap().code()), [137, 0, 0].map(Some));
    }

    #[test]
    fn a_standby_tries_a_new_upstream_first() {
        let root = tempfile::tempdir().unwrap();
        let config = settings(root.path(), "");
        let (data_dir, upstream) = (&config.data_dir, Upstream { member: Some("a".into()), ..Upstream::default() });
        // A busy machine may start the script too late.
        let is_spared = || {
            prefer_stream(&config, &upstream);
            fetch(root.path(), "exit 0").0 == Some(1)
        };
        let label = Path::new(data_dir).join("backup_label");
        for (method, expected) in [(Some("pg_rewind"), true), (Some("streamed"), false), (None, true)] {
            let _ = fs::remove_file(&label);
            method.iter().for_each(|method| fs::write(&label, format!("BACKUP METHOD: {method}\n")).unwrap());
            assert_eq!((0..10).any(|_| is_spared()), expected, "{method:?}");
        }
        for (case, text) in [("long ago", "0.10 0.10\n"), ("before a reboot", "9999999999.00 1.00\n"), ("empty", "")] {
            fs::write(following_file(data_dir), text).unwrap();
            assert_eq!(fetch(root.path(), "exit 0").0, Some(0), "{case}");
        }
        fs::write(promotion::marker_path(Path::new(&data_dir)), "1 1\n").unwrap();
        assert!(!is_spared(), "a promotion needs the archive");
    }

    #[test]
    fn a_promotion_waits_for_a_slow_repository_by_its_need() {
        let cases = [
            (ArchiveNeed::None, false, "exit 0", 1),
            (ArchiveNeed::Unlikely, false, "exec sleep 1", 0),
            (ArchiveNeed::Unlikely, true, "exec sleep 6", 1),
            (ArchiveNeed::Likely, true, "exec sleep 6", 0),
        ];
        for (need, was_silent, program, code) in cases {
            let root = tempfile::tempdir().unwrap();
            let data_dir = settings(root.path(), "").data_dir;
            if was_silent {
                fs::write(silent_file(&data_dir), "").unwrap();
            }
            promotion::write_marker(Path::new(&data_dir), Postmaster { pid: 1, start_ticks: 1 }, need).unwrap();
            assert_eq!(fetch(root.path(), program).0, Some(code), "{need:?}, {was_silent}");
        }
    }

    /// The repository hangs when the promotion begins, or has recovered since the last check.
    #[test]
    fn a_promotion_asks_a_silent_repository_once_more() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = settings(root.path(), "").data_dir;
        let (silent, promotion) = (silent_file(&data_dir), promotion::marker_path(Path::new(&data_dir)));
        fs::write(&silent, "").unwrap();
        assert_eq!(fetch(root.path(), "exit 0").0, Some(1), "a standby does not ask");
        fs::write(&promotion, "1 1\n").unwrap();
        let (code, took) = fetch(root.path(), "exec sleep 60");
        assert!(code == Some(1) && (LAST_CHANCE..PROMOTION_LIMIT).contains(&took), "{code:?} after {took:?}");
        assert_eq!(fetch(root.path(), "exit 0").0, Some(1), "the same promotion asks again");
        // The file itself may take longer than the first answer, which is late on a busy machine.
        let slow = format!("case \"$*\" in *{NO_FILE}*) exit 1 ;; esac; sleep 1");
        let is_fetched = (0..10).any(|_| {
            fs::write(&promotion, "1 1\n").unwrap();
            fetch(root.path(), &slow).0 == Some(0)
        });
        assert!(is_fetched && !Path::new(&silent).exists());
    }

    #[tokio::test]
    async fn a_check_records_whether_the_repository_hangs() {
        let root = tempfile::tempdir().unwrap();
        // Ends as if the time limit had killed it.
        let hanging = settings(root.path(), "kill -KILL $$");
        let silent = silent_file(&hanging.data_dir);
        assert!(hangs(&hanging).await && Path::new(&silent).exists());
        let recovered = settings(root.path(), "exit 1");
        let promotion = promotion::marker_path(Path::new(&recovered.data_dir));
        fs::write(&promotion, "1 1\n").unwrap();
        assert!(!hangs(&recovered).await && Path::new(&silent).exists(), "a promotion has its own result");
        fs::remove_file(promotion).unwrap();
        assert!(!hangs(&recovered).await && !Path::new(&silent).exists());
    }

    /// The child of this program outlasts the SIGKILL, like a program that the kernel blocks. It ends when the check
    /// has recorded that the repository hangs.
    #[tokio::test(start_paused = true)]
    async fn a_check_records_a_blocked_program_and_waits_for_its_end() {
        const BLOCKED: &str = r#"cd "${0%/*}"
(for _ in $(seq 100); do sleep 0.1; [ ! -e da*/archive-silent ] || exec touch ended; done) &
kill -KILL $$"#;
        let root = tempfile::tempdir().unwrap();
        let blocked = settings(root.path(), BLOCKED);
        assert!(hangs(&blocked).await && root.path().join("ended").exists());
    }
}
