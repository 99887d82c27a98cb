//! WAL in `pg_wal` and in the archive.

pub(super) mod abandoned_segments;
pub(super) mod archive;
pub(super) mod archive_end;
pub mod archive_gap;
pub(super) mod archive_reader;
pub mod restore_wal;
pub(crate) mod skipped_timelines;
pub(super) mod unused_segments;
pub(super) mod wal_fetch;
pub(super) mod wal_files;
pub mod waldump;
