//! Persistent storage: one redb file in a locked directory.
//!
//! redb writes copy-on-write with checksums and calls fsync once per commit, so that after a crash a file opens as of
//! its last commit. Only a *new* file that is incomplete would not open. Therefore a store is created under another
//! name and renamed when it is complete.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use etcd_client::proto::PbKeyValue;
use redb::backends::FileBackend;
use redb::{
    Builder, Database, DatabaseError, ReadableDatabase as _, ReadableTable as _, StorageError, TableDefinition,
};

use super::StoreError;
use super::state::history::FIRST_REVISION;
use super::state::{Changes, Contents, Identity};

/// Lock file of the process that uses the directory. It contains the process ID, for error messages.
const LOCK: &str = "LOCK";
/// File name of the store.
const FILE: &str = "store.redb";
/// File that reserves disk space. It is released when the file system is full, so that the store can still write
/// expired leases and the keys of the next leader.
const RESERVE: &str = "RESERVE";
/// Size of the reserve. A commit of an idle cluster needs a few percent of it.
const RESERVE_BYTES: u64 = 8 << 20;
/// File name of a store that is being created.
const NEW_FILE: &str = "store.redb.new";

/// Version of the table format.
const FORMAT: u64 = 1;
/// Size of redb's cache. It is small because the store keeps all data in memory anyway.
const CACHE_BYTES: usize = 8 << 20;

/// Create revision, mod revision, version, lease, value.
type KeyRecord<'a> = (i64, i64, i64, i64, &'a [u8]);

/// The keys of the store.
const KEYS: TableDefinition<'_, &[u8], KeyRecord<'static>> = TableDefinition::new("keys");
/// The leases: ID and granted TTL in seconds.
const LEASES: TableDefinition<'_, i64, i64> = TableDefinition::new("leases");
/// Single numbers by name: format, IDs, revision and term.
const NUMBERS: TableDefinition<'_, &str, u64> = TableDefinition::new("numbers");

/// The open database file and the lock on its directory.
#[derive(Debug)]
pub(super) struct Disk {
    /// `None` after the file could not be opened again.
    database: Option<Database>,
    dir: PathBuf,
    file: PathBuf,
    /// Current size of the reserve, in bytes.
    reserve: u64,
    _lock: File,
}

/// Path of the store's file in `dir`.
pub(super) fn file_in(dir: &Path) -> PathBuf {
    dir.join(FILE)
}

impl Disk {
    /// Opens the store in `dir`. Creates the directory and the store if they are missing. Blocks.
    pub(super) fn open(dir: &Path) -> Result<(Self, Contents), StoreError> {
        let io = |source| StoreError::Io { path: dir.into(), source };
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io)?;
        let file = file_in(dir);
        if !file.try_exists().map_err(io)? {
            refuse_foreign(dir)?;
        }
        let lock = lock(dir)?;
        // Check again under the lock: another process may have created the store in between.
        if !file.try_exists().map_err(io)? {
            create(dir)?;
        }
        let mut database = open_database(dir, &file)?;
        let damaged = |source: redb::Error| StoreError::Damaged { path: file.clone(), source: Box::new(source) };
        if !database.check_integrity().map_err(|error| damaged(error.into()))? {
            tracing::info!(file = %file.display(), "the store was not closed properly; no confirmed write is lost");
        }
        let mut contents = read(&database).map_err(&damaged)?;
        contents.identity.term += 1;
        let mut disk = Self { database: Some(database), dir: dir.into(), file, reserve: 0, _lock: lock };
        disk.fill_reserve();
        disk.write_with_reserve(|disk| disk.write_term(contents.identity.term))?;
        Ok((disk, contents))
    }

    /// Path of the store's file.
    pub(super) fn file(&self) -> &Path {
        &self.file
    }

    /// Writes all changes in one transaction, and blocks until they are on disk.
    pub(super) fn commit(&mut self, changes: &Changes) -> Result<(), StoreError> {
        self.write_with_reserve(|disk| disk.write(changes))
    }

    /// Executes a transaction. While the file system is full, releases half of the remaining reserve and tries again.
    fn write_with_reserve(&mut self, write: impl Fn(&Self) -> Result<(), redb::Error>) -> Result<(), StoreError> {
        let mut written = write(self);
        while written.as_ref().is_err_and(is_full) && self.reserve > 0 {
            self.release_reserve().map_err(|source| StoreError::Io { path: self.dir.join(RESERVE), source })?;
            // After an I/O error, redb refuses writes until the file is opened again.
            self.database = None;
            self.database = Some(open_database(&self.dir, &self.file)?);
            written = write(self);
        }
        written.map_err(|error| self.write_failed(error))
    }

    /// Whether the reserve has its full size. Otherwise the store should not grow.
    pub(super) fn has_space(&self) -> bool {
        self.reserve >= RESERVE_BYTES
    }

    /// Restores the full size of the reserve, if the file system has space.
    pub(super) fn fill_reserve(&mut self) {
        let path = self.dir.join(RESERVE);
        let options = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).clone();
        let filled = options.open(&path).and_then(|file| {
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, RESERVE_BYTES)?;
            Ok(())
        });
        match filled {
            Ok(()) => self.reserve = RESERVE_BYTES,
            // This file system cannot reserve space. When it is full, the store stops.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => self.reserve = RESERVE_BYTES,
            Err(error) => {
                // A part of it may be left, also from the process before this one.
                self.reserve = fs::metadata(&path).map_or(0, |file| file.len()).min(RESERVE_BYTES - 1);
                tracing::debug!(%error, file = %path.display(), left = self.reserve, "the reserve cannot be filled");
            }
        }
    }

    fn release_reserve(&mut self) -> io::Result<()> {
        self.reserve = if self.reserve > 64 << 10 { self.reserve / 2 } else { 0 };
        OpenOptions::new().write(true).open(self.dir.join(RESERVE))?.set_len(self.reserve)?;
        tracing::error!(dir = %self.dir.display(), left = self.reserve, "the file system is full: the store uses its \
            reserved space and refuses most new data; free space");
        Ok(())
    }

    fn database(&self) -> Result<&Database, redb::Error> {
        self.database.as_ref().ok_or(redb::Error::DatabaseClosed)
    }

    fn write(&self, changes: &Changes) -> Result<(), redb::Error> {
        let transaction = self.database()?.begin_write()?;
        {
            let mut keys = transaction.open_table(KEYS)?;
            for (key, kv) in &changes.keys {
                match kv {
                    Some(kv) => keys.insert(
                        key.as_slice(),
                        (kv.create_revision, kv.mod_revision, kv.version, kv.lease, kv.value.as_slice()),
                    )?,
                    None => keys.remove(key.as_slice())?,
                };
            }
            let mut leases = transaction.open_table(LEASES)?;
            for (id, ttl_seconds) in &changes.leases {
                match ttl_seconds {
                    Some(ttl_seconds) => leases.insert(id, ttl_seconds)?,
                    None => leases.remove(id)?,
                };
            }
            transaction.open_table(NUMBERS)?.insert("revision", changes.revision.unsigned_abs())?;
        }
        Ok(transaction.commit()?)
    }

    fn write_term(&self, term: u64) -> Result<(), redb::Error> {
        let transaction = self.database()?.begin_write()?;
        transaction.open_table(NUMBERS)?.insert("term", term)?;
        Ok(transaction.commit()?)
    }

    fn write_failed(&self, source: redb::Error) -> StoreError {
        StoreError::Write { path: self.file.clone(), source: Box::new(source) }
    }
}

fn is_full(error: &redb::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error, redb::Error::Io(error) if matches!(error.kind(), StorageFull | QuotaExceeded))
}

/// Refuses a directory that contains neither a store nor the remains of an interrupted first start, but other files.
fn refuse_foreign(dir: &Path) -> Result<(), StoreError> {
    let io = |source| StoreError::Io { path: dir.into(), source };
    for entry in fs::read_dir(dir).map_err(io)? {
        let name = entry.map_err(io)?.file_name();
        // The root directory of a new file system contains `lost+found`.
        if name != LOCK && name != RESERVE && name != NEW_FILE && name != FILE && name != "lost+found" {
            return Err(StoreError::Foreign { dir: dir.into(), entry: name.to_string_lossy().into_owned() });
        }
    }
    Ok(())
}

fn lock(dir: &Path) -> Result<File, StoreError> {
    let path = dir.join(LOCK);
    let io = |source| StoreError::Io { path: path.clone(), source };
    let options = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).clone();
    let mut file = options.open(&path).map_err(io)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(locked(dir, &mut file)),
        Err(TryLockError::Error(source)) => return Err(io(source)),
    }
    // The process ID is only for the message of another process. A full file system may have no space for it.
    let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

fn locked(dir: &Path, file: &mut File) -> StoreError {
    let mut text = String::new();
    // The process ID is only for the message. The other process may not have written it yet.
    let _ = file.take(32).read_to_string(&mut text);
    let holder = match text.trim() {
        "" => "another process".to_owned(),
        id => format!("process {id}"),
    };
    StoreError::Locked { dir: dir.into(), holder }
}

fn create(dir: &Path) -> Result<(), StoreError> {
    let new = dir.join(NEW_FILE);
    let io = |source| StoreError::Io { path: new.clone(), source };
    match fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
        _ => {}
    }
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&new).map_err(io)?;
    let fill = || -> Result<(), redb::Error> {
        let database = Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(FileBackend::new(file))?;
        let transaction = database.begin_write()?;
        {
            transaction.open_table(KEYS)?;
            transaction.open_table(LEASES)?;
            let mut numbers = transaction.open_table(NUMBERS)?;
            numbers.insert("format", FORMAT)?;
            numbers.insert("cluster_id", random_number())?;
            numbers.insert("member_id", random_number())?;
            numbers.insert("revision", FIRST_REVISION.unsigned_abs())?;
            numbers.insert("term", 0)?;
        }
        Ok(transaction.commit()?)
    };
    fill().map_err(|error| StoreError::Write { path: new.clone(), source: Box::new(error) })?;
    fs::rename(&new, file_in(dir)).map_err(io)?;
    // Make the new name durable, too.
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io)
}

fn open_database(dir: &Path, file: &Path) -> Result<Database, StoreError> {
    Builder::new().set_cache_size(CACHE_BYTES).open(file).map_err(|error| match error {
        DatabaseError::DatabaseAlreadyOpen => {
            StoreError::Locked { dir: dir.into(), holder: "another process".to_owned() }
        }
        DatabaseError::Storage(StorageError::Io(source)) if source.kind() != io::ErrorKind::InvalidData => {
            StoreError::Io { path: file.into(), source }
        }
        other => StoreError::Damaged { path: file.into(), source: Box::new(other) },
    })
}

fn read(database: &Database) -> Result<Contents, redb::Error> {
    let transaction = database.begin_read()?;
    let numbers = transaction.open_table(NUMBERS)?;
    let number = |name: &str| -> Result<u64, redb::Error> {
        let found = numbers.get(name)?.map(|value| value.value());
        found.ok_or_else(|| redb::Error::Corrupted(format!("the number {name:?} is missing")))
    };
    let format = number("format")?;
    if format != FORMAT {
        return Err(redb::Error::Corrupted(format!("format {format} is not known here, only {FORMAT}")));
    }
    let identity =
        Identity { cluster_id: number("cluster_id")?, member_id: number("member_id")?, term: number("term")? };
    let too_large = |_| redb::Error::Corrupted("the revision is too large".to_owned());
    let revision = i64::try_from(number("revision")?).map_err(too_large)?;
    let mut contents = Contents { identity, revision, keys: Vec::new(), leases: Vec::new() };
    for entry in transaction.open_table(KEYS)?.iter()? {
        let (key, value) = entry?;
        let (create_revision, mod_revision, version, lease, value) = value.value();
        let key = key.value().to_vec();
        contents.keys.push(PbKeyValue { key, create_revision, mod_revision, version, value: value.to_vec(), lease });
    }
    for entry in transaction.open_table(LEASES)?.iter()? {
        let (id, ttl_seconds) = entry?;
        contents.leases.push((id.value(), ttl_seconds.value()));
    }
    Ok(contents)
}

/// A random number for IDs. The keys of the standard hasher are random, which is sufficient here.
pub(super) fn random_number() -> u64 {
    RandomState::new().hash_one(std::process::id()).max(1)
}

#[cfg(test)]
mod tests;
