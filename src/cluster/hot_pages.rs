//! The parts of its tables and indexes that a primary has in `shared_buffers`: the document of `GET /hot_pages`.

use serde::{Deserialize, Serialize};

/// The most chunks of one document.
pub const MAX_CHUNKS: usize = 65_536;

/// The largest chunk, in bytes.
pub const MAX_CHUNK_BYTES: u64 = 64 << 20;

/// All hot pages, rounded up to chunks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotPages {
    /// The size of a chunk.
    pub chunk_bytes: u64,
    /// The files that have some.
    pub files: Vec<HotFile>,
}

/// A file of a table or an index. It has only numbers, so it cannot name anything else.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HotFile {
    /// The OID of its tablespace.
    pub tablespace: u32,
    /// The OID of its database; 0 for a shared catalog.
    pub database: u32,
    /// The number in its name.
    pub relfilenode: u64,
    /// The suffix of its name: a file has at most 1 GB.
    pub segment: u32,
    /// The numbers of the chunks, from the beginning of this file.
    pub chunks: Vec<u32>,
}
