use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::{Value, json};

use super::*;
use crate::wal::wal_fetch;
use pgherd_config::LocalConfig;
use pgherd_config::fixtures::config;

/// Keeps backups as tar archives in `$REPOSITORY`, with a line for each in the file `list`.
const SCRIPT: &str = r#"
set -e
cd "$REPOSITORY"
case "$1" in
create) name="$3 $(ls | wc -l)"; tar -C "$2" -cf "$name" .
        echo "{\"name\": \"$name\", \"type\": \"$3\", \"ended\": $(date +%s)}" >>list ;;
list) touch list; cat list ;;
restore) tar -C "$3" -xf "$2" ;;
expire) echo "$2" >expired ;;
esac
"#;

/// An installation whose engine is [`SCRIPT`], with some settings of the section `backup` changed.
fn installation(root: &Path, change: impl FnOnce(&mut Value)) -> Installation {
    let script = root.join("it's a script");
    fs::write(&script, SCRIPT).unwrap();
    fs::create_dir_all(root.join("repository")).unwrap();
    let command = |args: &str| format!("sh \"{}\" {args}", script.display());
    let mut section = json!({
        "engine": "command",
        "commands": {
            "create": command("create {data_dir} {type}"), "list": command("list"),
            "restore": command("restore {backup} {directory}"), "expire": command("expire {keep_full}"),
            "archive_push": "true {path}", "archive_get": "false {name} {path}",
        },
        "environment": {"REPOSITORY": root.join("repository").display().to_string()},
    });
    change(&mut section);
    let document = json!({
        "scope": "demo", "name": "a", "restapi": {"listen": "127.0.0.1:1"}, "etcd3": {"host": "127.0.0.1"},
        "postgresql": {"listen": "127.0.0.1:2", "data_dir": "/data"}, "backup": section,
    });
    let backup = LocalConfig::from_document(document.as_object().unwrap().clone()).unwrap().0.backup;
    assert!(backup.is_some());
    let data_dir = root.join("my data");
    fs::create_dir(&data_dir).unwrap();
    fs::set_permissions(&data_dir, fs::Permissions::from_mode(0o700)).unwrap();
    for (name, text) in [
        ("PG_VERSION", "15\n"),
        ("backup_label", ""),
        ("standby.signal", ""),
        ("postgresql.auto.conf", "work_mem = '8MB'\nrecovery_target = 'immediate'\n"),
    ] {
        fs::write(data_dir.join(name), text).unwrap();
    }
    Installation::new(Arc::new(PostgresConfig { data_dir: data_dir.display().to_string(), backup, ..config(&[]) }))
}

fn beside(root: &Path, target: &str) -> RestoreJob {
    RestoreJob {
        stanza: None,
        backup: None,
        size_bytes: None,
        purpose: RestorePurpose::Primary(RestoreTarget::Time(target.parse().unwrap())),
        timeline: Some("3".to_owned()),
        place: RestorePlace::Copy {
            directory: root.join("copy"),
            tablespaces: Vec::new(),
            other_tablespaces: PathBuf::new(),
        },
    }
}

#[tokio::test]
async fn a_script_makes_and_restores_backups() {
    let (root, cancel) = (tempfile::tempdir().unwrap(), CancellationToken::new());
    let (root, policy) = (root.path(), BackupPolicy::default());
    let installation = installation(root, |_| ());
    assert_eq!(backups(&installation, None, &cancel).await.unwrap(), []);
    back_up(&installation, BackupKind::Full, &policy, &cancel).await.unwrap();
    back_up(&installation, BackupKind::Incremental, &policy, &cancel).await.unwrap();
    let found = backups(&installation, None, &cancel).await.unwrap();
    assert_eq!(found.iter().map(|backup| backup.kind).collect::<Vec<_>>(), [BackupKind::Full, BackupKind::Incremental]);
    assert_eq!(fs::read_to_string(root.join("repository/expired")).unwrap(), format!("{}\n", policy.keep_full));
    let by_days = BackupPolicy { keep_days: Some(14), ..policy };
    let why = expire(&installation, &by_days, &cancel).await.unwrap_err().to_string();
    assert!(why.contains("uses {keep_full}, which has no value: use {keep_days}"), "{why}");

    let early = restore(&installation, &beside(root, "2020-01-01T00:00:00Z"), &cancel).await.unwrap_err().to_string();
    assert!(early.contains("no backup before"), "{early}");
    restore(&installation, &beside(root, "2100-01-01T00:00:00Z"), &cancel).await.unwrap();
    let copy = root.join("copy");
    assert_eq!(fs::metadata(&copy).unwrap().permissions().mode() & 0o077, 0);
    assert!(copy.join("recovery.signal").exists() && !copy.join("standby.signal").exists());
    let settings = fs::read_to_string(copy.join("postgresql.auto.conf")).unwrap();
    let script = BackupConfig::archive_script(&installation.config().data_dir);
    let command = format!("restore_command = 'sh ''{script}'' demo archive-get %f \"%p\"'");
    for line in [
        "work_mem = '8MB'",
        command.as_str(),
        "recovery_target_time = '2100-01-01 00:00:00+00'",
        "recovery_target_timeline = '3'",
        "recovery_target_action = 'promote'",
    ] {
        assert!(settings.lines().any(|it| it == line), "{line}\n{settings}");
    }
    assert!(!settings.contains("immediate"), "{settings}");
    let again = restore(&installation, &beside(root, "2100-01-01T00:00:00Z"), &cancel).await.unwrap_err().to_string();
    assert!(again.ends_with("is not empty"), "{again}");
}

#[tokio::test]
async fn an_inconsistent_copy_is_rejected() {
    let (root, cancel) = (tempfile::tempdir().unwrap(), CancellationToken::new());
    let installation = installation(root.path(), |_| ());
    fs::remove_file(root.path().join("my data/backup_label")).unwrap();
    back_up(&installation, BackupKind::Full, &BackupPolicy::default(), &cancel).await.unwrap();
    let job = beside(root.path(), "2100-01-01T00:00:00Z");
    let why = restore(&installation, &job, &cancel).await.unwrap_err().to_string();
    assert!(why.contains("contains no file backup_label"), "{why}");
}

#[tokio::test]
async fn commands_that_fail_or_do_nothing_are_reported() {
    let (cancel, policy) = (CancellationToken::new(), BackupPolicy::default());
    let try_create = async |command: &str, limit_s: u64| {
        let root = tempfile::tempdir().unwrap();
        let installation = installation(root.path(), |section| {
            section["commands"]["create"] = command.into();
            section["time_limit"] = limit_s.into();
        });
        back_up(&installation, BackupKind::Full, &policy, &cancel).await.unwrap_err().to_string()
    };
    let why = try_create("true", 60).await;
    assert!(why.starts_with("backup.commands.create: ") && why.contains("shows no new backup"), "{why}");
    let why = try_create("sh -c 'printf \"\\033[2Jno disk\\nat all\" >&2; exit 3'", 60).await;
    assert_eq!(why, r"backup.commands.create failed: exited with code 3: \x1b[2Jno disk\nat all");
    let why = try_create("sleep 600", 1).await;
    assert!(why.contains("backup.commands.create was stopped"), "{why}");
    let why = try_create("echo {stanza} {data_dir} {type}", 60).await;
    assert!(why.contains("shows no new backup"), "{why}");
}

#[tokio::test]
async fn the_system_identifier_decides_whose_backup_it_is() {
    let (root, cancel) = (tempfile::tempdir().unwrap(), CancellationToken::new());
    let (root, create) = (root.path(), root.path().join("create"));
    let installation = installation(root, |section| {
        section["commands"]["create"] = format!("sh \"{}\"", create.display()).into();
    });
    let mut control = [0; 20];
    control[..8].copy_from_slice(&7_710_267_184_385_916_675_u64.to_ne_bytes());
    fs::create_dir(root.join("my data/global")).unwrap();
    fs::write(root.join("my data/global/pg_control"), control).unwrap();
    let list = r#"{"name": "own", "ended": 10, "system_id": "7710267184385916675"}
        {"name": "of another cluster", "ended": 20, "system_id": "7710267184385916676"}
        {"name": "unknown", "ended": 30}
"#;
    fs::write(root.join("repository/list"), list).unwrap();
    let own = crate::backup::backup_engine::backups(&installation, &cancel).await.unwrap();
    assert_eq!(own.iter().map(|backup| backup.name.as_str()).collect::<Vec<_>>(), ["own", "unknown"]);

    let text = r#"echo '{"name": "new", "ended": 40, "system_id": "7710267184385916676"}' >>"$REPOSITORY/list""#;
    fs::write(&create, text).unwrap();
    let made = back_up(&installation, BackupKind::Full, &BackupPolicy::default(), &cancel).await;
    let why = made.unwrap_err().to_string();
    assert!(why.contains("no new backup of this cluster"), "{why}");
}

/// WAL-G creates the file before it asks the repository, and refuses one that exists.
#[tokio::test]
async fn a_check_of_the_repository_leaves_no_file_in_the_data_directory() {
    let root = tempfile::tempdir().unwrap();
    let fetch = r#"sh -c '[ ! -e "$1" ] && touch "$1" && kill -KILL $$' - {path}"#;
    let installation = installation(root.path(), |section| section["commands"]["archive_get"] = fetch.into());
    write_config(&installation.config()).unwrap();
    let count_files = || fs::read_dir(root.path().join("my data")).unwrap().count();
    let before = count_files();
    for _ in 0..2 {
        assert!(wal_fetch::hangs(&installation.config()).await);
    }
    assert_eq!(count_files(), before);
}

#[test]
fn a_weaker_backup_than_needed_is_reported() {
    let full = pgherd_cluster::fixtures::backup(BackupKind::Full, 10);
    let next = Backup { kind: BackupKind::Incremental, ..pgherd_cluster::fixtures::backup(BackupKind::Full, 20) };
    let (before, after) = ([full.clone()], [full, next]);
    assert_eq!(check_created(&before, &after, BackupKind::Incremental), Ok(()));
    let why = check_created(&before, &after, BackupKind::Full).unwrap_err();
    assert!(why.contains("type incremental, but one of the type full"), "{why}");
    assert!(check_created(&after, &after, BackupKind::Incremental).is_err());
}
