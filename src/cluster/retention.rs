//! Which full backups are kept in a repository that has those of several major versions. pgBackRest counts them all
//! alike, so the backups of one version would displace those of another.

use crate::SystemId;
use crate::backup::{Backup, BackupKind};

/// The configured retention.
#[derive(Clone, Copy, Debug)]
pub enum Retention {
    /// So many full backups.
    Count(usize),
    /// Those that are needed for every time from this one on, in seconds since the epoch.
    Since(i64),
}

impl Retention {
    fn kept(self, mut full: Vec<&Backup>) -> Vec<&Backup> {
        full.split_off(match self {
            Self::Count(count) => full.len().saturating_sub(count),
            Self::Since(time) => full.iter().rposition(|backup| backup.ended < time).unwrap_or(0),
        })
    }

    /// Divides the full backups, which are sorted by age, into those to keep and those to delete. The retention holds
    /// for each of the `needed` histories on its own.
    pub fn divide<'a>(self, backups: &'a [Backup], needed: &[&SystemId]) -> (Vec<&'a Backup>, Vec<&'a Backup>) {
        let full = || backups.iter().filter(|backup| backup.kind == BackupKind::Full);
        let mut kept = self.kept(full().collect());
        for id in needed {
            kept.extend(self.kept(full().filter(|backup| backup.is_of(Some(id))).collect()));
        }
        full().partition(|backup| kept.contains(backup))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Retention::{Count, Since};
    use super::*;

    /// Each digit is a full backup of the version with that system identifier; its place is its time.
    #[test]
    fn no_version_displaces_the_backups_of_a_needed_one() {
        let id = |digit: char| SystemId::parse(&format!("771026718438591667{digit}")).unwrap();
        for (case, versions, needed, retention, deleted) in [
            ("gone back", "121", "1", Count(2), vec![]),
            ("a week after that", "1211", "1", Count(2), vec![0, 1]),
            ("the way back is open", "11222", "12", Count(2), vec![2]),
            ("it is given up", "1122", "2", Count(2), vec![0, 1]),
            ("at once", "112", "2", Count(2), vec![0]),
            ("a second attempt", "1213", "13", Count(2), vec![1]),
            ("by days, open", "11222", "12", Since(4), vec![0, 2]),
            ("by days, gone back", "1221", "1", Since(3), vec![1]),
        ] {
            let backup = |(ended, digit): (usize, char)| {
                let fields = json!({
                    "name": "", "kind": "full", "started": 0, "ended": ended, "size_bytes": 0, "stored_bytes": 0,
                    "wal": ["", ""], "end_lsn": crate::Lsn::ZERO, "system_id": id(digit), "is_damaged": false,
                });
                serde_json::from_value::<Backup>(fields).unwrap()
            };
            let (backups, needed) =
                (Vec::from_iter(versions.char_indices().map(backup)), Vec::from_iter(needed.chars().map(id)));
            let (_, found) = retention.divide(&backups, &Vec::from_iter(&needed));
            assert_eq!(Vec::from_iter(found.iter().map(|backup| backup.ended)), deleted, "{case}");
        }
    }
}
