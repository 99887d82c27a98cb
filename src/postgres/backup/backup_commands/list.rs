//! Reads the output of the command `list`.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use serde_json::{Deserializer, Value};

use crate::processes::programs::plain_text;
use pgherd_cluster::backup::{Backup, BackupKind};
use pgherd_cluster::printable::is_control_code;
use pgherd_cluster::{Lsn, SystemId};

/// The maximum length of a backup's name, in bytes.
const LONGEST_NAME: usize = 200;

/// The backups, oldest first: a list of objects, or one object in each line. The fields also have the names that WAL-G
/// and barman-cloud use.
pub(super) fn read(text: &str, segment_size: u64) -> Result<Vec<Backup>, String> {
    let mut backups = Vec::new();
    for document in Deserializer::from_str(text).into_iter::<Value>() {
        let entries = match document.map_err(|error| format!("the output is not JSON: {error}"))? {
            Value::Null => Vec::new(),
            Value::Array(entries) => entries,
            // barman-cloud
            Value::Object(mut map) => match map.shift_remove("backups_list") {
                Some(Value::Array(entries)) => entries,
                _ => vec![Value::Object(map)],
            },
            other => vec![other],
        };
        // barman-cloud also lists failed backups and those in progress.
        let is_complete = |entry: &&Value| entry["status"].as_str().is_none_or(|status| status == "DONE");
        for entry in entries.iter().filter(is_complete) {
            backups.push(backup(entry, segment_size)?);
        }
    }
    backups.sort_by_key(|backup| backup.ended);
    Ok(backups)
}

fn backup(entry: &Value, segment_size: u64) -> Result<Backup, String> {
    let field = |names: &[&str]| names.iter().map(|name| &entry[*name]).find(|value| !value.is_null());
    let missing = |what: &str| {
        let start: String = entry.to_string().chars().take(LONGEST_NAME).collect();
        format!("a backup has no {what}: {start}")
    };
    let name = field(&["name", "backup_id", "backup_name"]).map(plain_text);
    // The name becomes an argument of `restore`, so it must not look like an option. It is also logged.
    let is_name = |name: &String| {
        (1..=LONGEST_NAME).contains(&name.len()) && !name.starts_with('-') && !name.chars().any(is_control_code)
    };
    let name = name.filter(is_name).ok_or_else(|| missing("valid `name`"))?;
    let ended = field(&["ended", "finish_time", "end_time_iso", "end_time"]).and_then(seconds);
    let ended = ended.ok_or_else(|| missing("time `ended`, in seconds or as 2026-01-31T12:00:00Z"))?;
    let kind = match entry["type"].as_str() {
        Some(kind) => BackupKind::parse(kind).ok_or_else(|| missing("valid `type`"))?,
        // WAL-G adds the name of the backup that an incremental one needs.
        None if name.contains("_D_") => BackupKind::Incremental,
        None => BackupKind::Full,
    };
    let lsn = |value: &Value| value.as_u64().map(Lsn).or_else(|| value.as_str()?.parse().ok());
    let end_lsn = field(&["end_lsn", "finish_lsn", "end_xlog"]).and_then(lsn).unwrap_or(Lsn::ZERO);
    let first_wal = field(&["first_wal", "begin_wal", "wal_file_name"]).map(plain_text).unwrap_or_default();
    let last_wal = field(&["last_wal", "end_wal"]).map(plain_text);
    let last_wal = last_wal.or_else(|| segment(first_wal.get(..8)?, end_lsn, segment_size)).unwrap_or_default();
    let system_id = field(&["system_id", "system_identifier", "systemid"]).map(plain_text);
    let bytes = |names: &[&str]| field(names).and_then(Value::as_u64).unwrap_or_default();
    Ok(Backup {
        name,
        kind,
        started: field(&["started", "start_time", "begin_time_iso", "begin_time"]).and_then(seconds).unwrap_or(ended),
        ended,
        size_bytes: bytes(&["size_bytes", "uncompressed_size", "size"]),
        stored_bytes: bytes(&["stored_bytes", "compressed_size", "size"]),
        wal: (first_wal, last_wal),
        end_lsn,
        system_id: system_id.and_then(|id| SystemId::parse(&id)),
        is_damaged: entry["damaged"] == true,
        needs: entry["needs"].as_array().into_iter().flatten().map(plain_text).collect(),
        points: Vec::new(),
        drill: None,
        read_from: None,
    })
}

/// The time in seconds since the epoch. barman-cloud before version 3.12 prints it as `Mon Dec 21 08:41:57 2026`, in
/// the time zone of this host.
fn seconds(value: &Value) -> Option<i64> {
    let local = |text: &str| {
        let time = DateTime::strptime("%a %b %d %H:%M:%S %Y", text).ok()?;
        Some(time.to_zoned_datetime(TimeZone::system()).ok()?.timestamp())
    };
    let time = |text: &str| text.parse::<Timestamp>().ok().or_else(|| local(text));
    value.as_i64().or_else(|| Some(time(value.as_str()?)?.as_second()))
}

/// The name of the WAL segment before this position. WAL-G reports only the first segment of a backup.
fn segment(timeline: &str, end: Lsn, segment_size: u64) -> Option<String> {
    let last = end.0.checked_sub(1)?;
    let number = (last & 0xffff_ffff).checked_div(segment_size)?;
    Some(format!("{timeline}{:08X}{number:08X}", last >> 32))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::Timeline;

    const SEGMENT: u64 = 16 << 20;

    /// The fields that `barman-cloud-backup-list --format json` of version 3.19 prints, without empty ones.
    #[test]
    fn barman_cloud_is_understood() {
        let text = r#"{"backups_list": [{"begin_offset": 40, "begin_time": "Mon Dec 21 08:41:52 2026",
            "begin_wal": "000000020000000000000004", "begin_xlog": "0/4000028", "cluster_size": null,
            "end_time": "Mon Dec 21 08:41:57 2026", "end_wal": "000000020000000000000005", "end_xlog": "0/5000138",
            "mode": "concurrent", "size": 22992521, "status": "DONE", "systemid": "7721674780735462635", "timeline": 2,
            "backup_id": "20261221T084152", "backup_name": "nightly",
            "begin_time_iso": "2026-12-21T08:41:52.120000+00:00", "end_time_iso": "2026-12-21T08:41:57.500000+00:00"},
            {"backup_id": "20261221T094152", "status": "FAILED"}]}"#;
        let backups = read(text, SEGMENT).unwrap();
        assert_eq!(backups.len(), 1);
        let backup = &backups[0];
        assert_eq!((backup.name.as_str(), backup.kind), ("20261221T084152", BackupKind::Full));
        assert_eq!((backup.started, backup.ended), (1_797_842_512, 1_797_842_517));
        assert_eq!((backup.end_lsn, backup.timeline()), (Lsn(0x0500_0138), Some(Timeline(2))));
        assert_eq!((backup.wal.1.as_str(), backup.size_bytes), ("000000020000000000000005", 22_992_521));
        assert_eq!(backup.system_id, SystemId::parse("7721674780735462635"));
    }

    /// Version 3.4, which Debian 12 has.
    #[test]
    fn an_older_barman_cloud_prints_local_times() {
        let text = r#"{"backups_list": [{"backup_id": "20261201T084152", "status": "DONE",
            "begin_time": "Tue Dec  1 08:41:52 2026", "end_time": "Tue Dec  1 08:41:57 2026"}]}"#;
        let backup = read(text, SEGMENT).unwrap().remove(0);
        let ended = jiff::civil::date(2026, 12, 1).at(8, 41, 57, 0).to_zoned_datetime(TimeZone::system()).unwrap();
        assert_eq!((backup.ended, backup.started), (ended.timestamp().as_second(), ended.timestamp().as_second() - 5));
    }

    /// The fields that WAL-G documents for `backup-list --detail --json`.
    #[test]
    fn wal_g_is_understood() {
        let text = r#"[{"backup_name": "base_00000002000000010000000A_D_000000020000000100000003",
            "time": "2026-12-21T08:42:00Z", "wal_file_name": "00000002000000010000000A", "storage_name": "default",
            "start_time": "2026-12-21T08:41:52.12Z", "finish_time": "2026-12-21T08:41:57.5Z",
            "date_fmt": "%Y-%m-%dT%H:%M:%S.%fZ", "hostname": "a", "data_dir": "/data", "pg_version": 150014,
            "start_lsn": 4462739496, "finish_lsn": 4479516928, "is_permanent": false,
            "system_identifier": 7721674780735462635, "uncompressed_size": 900, "compressed_size": 300}]"#;
        let backup = read(text, SEGMENT).unwrap().remove(0);
        assert_eq!((backup.kind, backup.ended), (BackupKind::Incremental, 1_797_842_517));
        assert_eq!((backup.end_lsn, backup.wal.1.as_str()), (Lsn(0x1_0B00_0100), "00000002000000010000000B"));
        assert_eq!((backup.size_bytes, backup.stored_bytes), (900, 300));
        assert_eq!(backup.system_id, SystemId::parse("7721674780735462635"));
        // Without backups, it prints nothing.
        assert_eq!(read("", SEGMENT).unwrap(), []);
        assert_eq!(read("[]", SEGMENT).unwrap(), []);
        assert_eq!(read("null\n", SEGMENT).unwrap(), []);
    }

    #[test]
    fn a_script_prints_one_backup_in_each_line() {
        let text = "{\"name\": \"b\", \"ended\": 20}\n{\"name\": \"a\", \"ended\": 10, \"type\": \"incremental\"}\n";
        let backups = read(text, SEGMENT).unwrap();
        let found: Vec<_> = backups.iter().map(|backup| (backup.name.as_str(), backup.kind, backup.ended)).collect();
        assert_eq!(found, [("a", BackupKind::Incremental, 10), ("b", BackupKind::Full, 20)]);
        for (text, expected) in [
            ("name ended", "is not JSON"),
            (r#"{"name": "a"}"#, "no time `ended`"),
            (r#"{"name": "--all", "ended": 1}"#, "no valid `name`"),
            (r#"{"name": "a", "ended": 1, "type": "half"}"#, "no valid `type`"),
            ("7", "no valid `name`"),
        ] {
            let why = read(text, SEGMENT).unwrap_err();
            assert!(why.contains(expected), "{text}: {why}");
        }
    }
}
