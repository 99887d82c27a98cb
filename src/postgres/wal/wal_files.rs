//! The names of the files in `pg_wal`.

use pgherd_cluster::{Lsn, Timeline};

use crate::PgError;
use crate::installation::Installation;

/// The size of a WAL segment in bytes.
pub(crate) async fn segment_size(installation: &Installation) -> Result<u64, PgError> {
    let size = installation.control_report().await?.wal_segment_size();
    size.ok_or_else(|| PgError::Refused("the size of a WAL segment is unknown".to_owned()))
}

/// The file name of the WAL segment with this number.
pub(crate) fn segment_name(timeline: Timeline, number: u64, segment_size: u64) -> String {
    let per_directory = (1_u64 << 32) / segment_size;
    format!("{:08X}{:08X}{:08X}", timeline.0, number / per_directory, number % per_directory)
}

/// Whether this is the file name of a WAL segment.
pub(crate) fn is_segment(name: &str) -> bool {
    name.len() == 24 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The start position of a WAL segment. Its name consists of the timeline and the segment number in two parts.
pub(crate) fn segment_start(name: &str, segment_size: u64) -> Option<Lsn> {
    let name = Some(name).filter(|name| is_segment(name))?;
    let high = u64::from_str_radix(name.get(8..16)?, 16).ok()?;
    let low = u64::from_str_radix(name.get(16..24)?, 16).ok()?;
    Some(Lsn((high << 32).checked_add(low.checked_mul(segment_size)?)?))
}

/// The timeline of a WAL segment.
pub(crate) fn segment_timeline(name: &str) -> Option<Timeline> {
    u32::from_str_radix(Some(name).filter(|name| is_segment(name))?.get(..8)?, 16).ok().map(Timeline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_names_contain_timeline_and_start_position() {
        let size = 16 << 20;
        let name = "000000030000000200000005";
        assert_eq!(segment_start(name, size), Some(Lsn((2 << 32) + 5 * size)));
        assert_eq!(segment_timeline(name), Some(Timeline(3)));
        assert_eq!(segment_name(Timeline(3), 2 * 256 + 5, size), name);
        for other in ["00000003.history", "000000030000000200000005.partial"] {
            assert_eq!((segment_start(other, size), segment_timeline(other)), (None, None));
        }
    }
}
