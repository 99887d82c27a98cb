//! Lets a replica follow an upgrade with its own files instead of a copy of all data.
//!
//! `pg_upgrade` changes no table: it creates new system catalogues, and links the files of the tables. If a replica has
//! replayed everything up to the last checkpoint of the old version, its files have the same content. So the leader
//! stores its new files in one package, and the replica adds its own ones.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::client::connection::{PgSession, in_time};
use crate::create::clone;
use crate::data::data_dir_removal::{check_movable, link_target, remove_data_dir};
use crate::data::unfinished;
use crate::installation::Installation;
use crate::program_parameters::ProgramParameters;
use crate::staging::staged_copy;
use crate::{PgError, blocking};
use pgherd_cluster::{ControlData, Lsn, SystemId, UnfinishedJob, Upstream};

use super::{PLAN_FILE, configuration};

/// The package in the leader's data directory. Backups and `pg_rewind` leave out names that begin with `pgsql_tmp`.
const PACKAGE: &str = "pgsql_tmp.pgherd-upgrade";

/// The leader keeps it for this time. A replica that comes later copies all data.
const PACKAGE_TIME: Duration = Duration::from_secs(600);

/// Files of the leader's server that a replica does not need.
const LEFT_OUT: [&str; 5] = [PLAN_FILE, PACKAGE, "postmaster.pid", "postmaster.opts", "pg_upgrade_output.d"];

/// The size of one read.
const CHUNK: i64 = 8 << 20;

/// Part of the package; NULL: there is none. `pg_rewind` needs the same function.
const READ: &str = "SELECT pg_catalog.pg_read_binary_file($1, $2, $3, true)";

/// The first part of a package. The contents of `files` follow it.
#[derive(Debug, Serialize, Deserialize)]
struct PackageHeader {
    /// The system identifier of the old data.
    from_id: SystemId,
    /// The last checkpoint of the old server.
    checkpoint: Lsn,
    directories: Vec<String>,
    links: Vec<LinkedFile>,
    /// Names and sizes.
    files: Vec<(String, u64)>,
}

/// A file that both versions share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LinkedFile {
    new: String,
    old: String,
    size: u64,
    /// Its size without the empty pages at its end, which a primary adds in advance and a standby does not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    used: Option<u64>,
}

/// Stores what replicas need to follow. `old`: the control data of the old version, after its last checkpoint.
pub(super) fn write_package(old_dir: &Path, new_dir: &Path, old: &ControlData) -> io::Result<()> {
    let Some(from_id) = old.system_id.clone() else { return Ok(()) };
    let mut inodes = HashMap::new();
    walk(old_dir, "base", &mut |name, metadata| {
        if metadata.is_file() {
            inodes.insert(metadata.ino(), name.to_owned());
        }
    })?;
    let (directories, links, files) = (Vec::new(), Vec::new(), Vec::new());
    let mut header = PackageHeader { from_id, checkpoint: old.checkpoint, directories, links, files };
    walk(new_dir, "", &mut |name, metadata| {
        let name = name.to_owned();
        match inodes.get(&metadata.ino()) {
            _ if metadata.is_dir() => header.directories.push(name),
            _ if !is_for_replicas(&name, metadata) => {}
            Some(old) => {
                let used = used_size(&new_dir.join(&name), metadata.len()).ok().filter(|used| *used < metadata.len());
                header.links.push(LinkedFile { new: name, old: old.clone(), size: metadata.len(), used });
            }
            None => header.files.push((name, metadata.len())),
        }
    })?;
    let text = serde_json::to_vec(&header)?;
    let mut package = io::BufWriter::new(File::create(new_dir.join(PACKAGE))?);
    package.write_all(&(text.len() as u64).to_le_bytes())?;
    package.write_all(&text)?;
    for (name, size) in &header.files {
        let copied = io::copy(&mut File::open(new_dir.join(name))?.take(*size), &mut package)?;
        if copied != *size {
            return Err(io::Error::other(format!("{name} has changed")));
        }
    }
    package.flush()
}

/// Replicas have their own links, certificates and logs. Those with an earlier agent need the leader's settings.
fn is_for_replicas(name: &str, metadata: &fs::Metadata) -> bool {
    let is_operators = name.split_once('/').is_some_and(|(top, _)| !configuration::is_servers_own(top.as_ref()));
    metadata.is_file() && (!is_operators || Path::new(name).extension().is_some_and(|it| it == "conf"))
}

/// See [`LinkedFile::used`].
fn used_size(path: &Path, size: u64) -> io::Result<u64> {
    const PAGE: usize = 8192;
    let (file, mut page, mut used) = (File::open(path)?, [0; PAGE], size);
    while let Some(offset) = used.checked_sub(PAGE as u64) {
        file.read_exact_at(&mut page, offset)?;
        if page != [0; PAGE] {
            break;
        }
        used = offset;
    }
    Ok(used)
}

/// Calls `visit` with each directory and file below `root/name`, with their names relative to `root`.
fn walk(root: &Path, name: &str, visit: &mut impl FnMut(&str, &fs::Metadata)) -> io::Result<()> {
    for entry in fs::read_dir(root.join(name))? {
        let entry = entry?;
        let file = entry.file_name().to_string_lossy().into_owned();
        if LEFT_OUT.contains(&file.as_str()) {
            continue;
        }
        let path = if name.is_empty() { file } else { format!("{name}/{file}") };
        let metadata = entry.metadata()?;
        visit(&path, &metadata);
        if metadata.is_dir() {
            walk(root, &path, visit)?;
        }
    }
    Ok(())
}

/// The last checkpoint of the old version that replicas can have, after an upgrade on this member. The control file has
/// a later one, because `pg_upgrade` starts the old server. Blocks.
pub fn last_old_checkpoint(data_dir: &Path) -> Option<Lsn> {
    Some(read_header(&mut File::open(data_dir.join(PACKAGE)).ok()?).ok()?.checkpoint)
}

/// Deletes an old package. Returns whether there is none any more. Blocks.
pub(super) fn remove_package(data_dir: &Path) -> bool {
    let path = data_dir.join(PACKAGE);
    let age = fs::metadata(&path).and_then(|metadata| metadata.modified()).map(|at| at.elapsed().unwrap_or_default());
    if age.is_ok_and(|age| age > PACKAGE_TIME) {
        let _ = fs::remove_file(&path);
    }
    !path.exists()
}

/// Gives a stopped replica the data of the upgraded leader. Its old data are replaced.
///
/// # Errors
///
/// Fails if the leader has no package, or if the replica lacks a file or WAL. The old data are unchanged then, unless a
/// file cannot be renamed at the end.
pub(crate) async fn follow(
    installation: &Installation,
    leader: &Upstream,
    cancel: &CancellationToken,
) -> Result<(), PgError> {
    let control = installation.control_data().await?;
    let data_dir = installation.data_dir();
    check_movable(&data_dir).map_err(PgError::Refused)?;
    let new = staged_copy::directory(&data_dir);
    staged_copy::discard(installation).await?;
    let built = async {
        let package = new.join(PACKAGE);
        let session = installation.connect(&installation.rewind_params(leader)).await?;
        download(&session, &package, cancel).await?;
        let (old, new) = (data_dir.clone(), new.clone());
        let programs =
            installation.config().upgrade.as_ref().and_then(|it| installation.programs_for(it.version * 10_000));
        // Without the new programs, the old ones must not answer for them.
        let program = installation.program_parameters(Some(programs.as_deref().unwrap_or(Path::new("/dev/null"))));
        blocking(move || build(&old, &new, &control, &program)).await
    };
    if let Err(error) = built.await {
        staged_copy::discard(installation).await?;
        return Err(error);
    }
    blocking(move || {
        // From here on, an interruption leads to a copy of all data.
        unfinished::write_marker(&data_dir, UnfinishedJob::Clone);
        // The old files are linked, so nothing that the new data need is lost.
        let replace = || {
            remove_data_dir(&data_dir)?;
            fs::rename(&new, link_target(&data_dir)).map_err(|source| io_error(&new, source))
        };
        // The agent may have stored the dynamic configuration there in between.
        replace().or_else(|_| replace())?;
        unfinished::remove_marker(&data_dir)
    })
    .await?;
    clone::complete(installation)
}

async fn download(session: &PgSession, to: &Path, cancel: &CancellationToken) -> Result<(), PgError> {
    let mut offset: i64 = 0;
    loop {
        if cancel.is_cancelled() {
            return Err(PgError::Cancelled);
        }
        let row =
            in_time("files of the upgraded leader", session.query_one(READ, &[&PACKAGE, &offset, &CHUNK])).await?;
        let Some(bytes) = row.get::<_, Option<Vec<u8>>>(0) else {
            return Err(PgError::Refused("the leader does not offer its new files any more".to_owned()));
        };
        let (path, length) = (to.to_owned(), bytes.len());
        blocking(move || append(&path, &bytes).map_err(|source| io_error(&path, source))).await?;
        offset += i64::try_from(length).unwrap_or_default();
        if length == 0 {
            return Ok(());
        }
    }
}

fn append(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    File::options().create(true).append(true).open(path)?.write_all(bytes)
}

fn io_error(path: &Path, source: io::Error) -> PgError {
    PgError::Io { path: path.display().to_string(), source }
}

/// Builds the new data directory from the package in it and the old files.
fn build(old: &Path, new: &Path, control: &ControlData, program: &ProgramParameters) -> Result<(), PgError> {
    let refused = |why: String| Err(PgError::Refused(why));
    let path = new.join(PACKAGE);
    let failed = |source| io_error(&path, source);
    let mut package = io::BufReader::new(File::open(&path).map_err(failed)?);
    let header = read_header(&mut package).map_err(failed)?;
    let is_complete = control.cluster_state == "shut down in recovery" && control.checkpoint == header.checkpoint;
    if !is_complete || control.system_id.as_ref() != Some(&header.from_id) {
        let (own, theirs) = (control.checkpoint, header.checkpoint);
        return refused(format!("this replica ended at the checkpoint {own}, and the old leader at {theirs}"));
    }
    let names = header.directories.iter().chain(header.files.iter().map(|(name, _)| name));
    let links = header.links.iter().flat_map(|link| [&link.new, &link.old]);
    if let Some(name) = names.chain(links).find(|name| !is_inside(name)) {
        return refused(format!("the leader's files have an invalid name: {name:?}"));
    }
    let mode = fs::metadata(old).map_err(|source| io_error(old, source))?.permissions().mode() & 0o777;
    fs::set_permissions(new, fs::Permissions::from_mode(mode)).map_err(failed)?;
    for name in &header.directories {
        let directory = new.join(name);
        fs::create_dir_all(&directory).map_err(failed)?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(mode)).map_err(failed)?;
    }
    for (name, size) in &header.files {
        let to = new.join(name);
        let mut file = File::create(&to).map_err(|source| io_error(&to, source))?;
        let copied = io::copy(&mut package.by_ref().take(*size), &mut file).map_err(failed)?;
        let set = file.set_permissions(fs::Permissions::from_mode(mode & 0o666));
        set.map_err(|source| io_error(&to, source))?;
        if copied != *size {
            return refused("the leader's new files are incomplete".to_owned());
        }
    }
    link_own_files(old, new, &header.links)?;
    configuration::copy_operators_files(old, new, program)?;
    fs::remove_file(&path).map_err(failed)?;
    File::open(new).and_then(|directory| Ok(rustix::fs::syncfs(directory)?)).map_err(failed)
}

fn read_header(package: &mut impl Read) -> io::Result<PackageHeader> {
    let mut length = [0; 8];
    package.read_exact(&mut length)?;
    let mut text = Vec::new();
    package.take(u64::from_le_bytes(length)).read_to_end(&mut text)?;
    Ok(serde_json::from_slice(&text)?)
}

/// Whether the name cannot lead out of a directory.
fn is_inside(name: &str) -> bool {
    Path::new(name).components().all(|part| matches!(part, std::path::Component::Normal(_)))
}

/// Links the files of tables and indexes. Maps of free space and of visibility may differ, or be missing: PostgreSQL
/// creates them again.
fn link_own_files(old: &Path, new: &Path, links: &[LinkedFile]) -> Result<(), PgError> {
    // A standby does not have the rows of unlogged tables.
    let is_unlogged = |name: &str| {
        let relation = name.split(['.', '_']).next().unwrap_or(name);
        old.join(format!("{relation}_init")).exists()
    };
    for link in links {
        let (from, to) = (old.join(&link.old), new.join(&link.new));
        let is_map = link.old.ends_with("_fsm") || link.old.ends_with("_vm");
        let size = fs::metadata(&from).map(|metadata| metadata.len()).ok();
        // The leader may have begun a further segment with empty pages.
        let is_empty_segment = link.used == Some(0) && link.old.contains('.');
        if size.is_none() && (is_map || is_empty_segment || is_unlogged(&link.old)) {
            continue;
        }
        if !size.is_some_and(|size| (link.used.unwrap_or(link.size)..=link.size).contains(&size)) && !is_map {
            return Err(PgError::Refused(format!("{} differs from the leader's file", from.display())));
        }
        fs::hard_link(&from, &to).map_err(|source| io_error(&to, source))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn control(checkpoint: u64) -> ControlData {
        ControlData {
            cluster_state: "shut down in recovery".to_owned(),
            system_id: SystemId::parse("7710267184385916675"),
            checkpoint: Lsn(checkpoint),
            ..ControlData::default()
        }
    }

    #[test]
    fn a_replica_gets_the_new_files_and_keeps_its_own() {
        let root = tempfile::tempdir().unwrap();
        let [old, new, replica, built] = ["old", "new", "replica", "built"].map(|name| root.path().join(name));
        let write = |path: &Path, text: &str| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for directory in [&old, &replica] {
            write(&directory.join("base/5/1"), "rows");
            write(&directory.join("base/5/9_init"), "");
        }
        // The leader has extended this table in advance.
        let page = "x".repeat(8192);
        write(&old.join("base/5/3"), &format!("{page}{}", "\0".repeat(2 * 8192)));
        write(&replica.join("base/5/3"), &page);
        for (directory, owner) in [(&new, "leader"), (&replica, "replica")] {
            write(&directory.join("postgresql.auto.conf"), &format!("# {owner}\n"));
            write(&directory.join(format!("log/{owner}.log")), owner);
        }
        write(&old.join("base/5/1_fsm"), "map");
        write(&old.join("base/5/9"), "unlogged");
        write(&new.join("base/7/2"), "catalogue");
        write(&new.join("global/pg_control"), "control");
        write(&new.join("postmaster.opts"), "x");
        for name in ["1", "1_fsm", "3", "9", "9_init"] {
            fs::hard_link(old.join("base/5").join(name), new.join("base/7").join(name)).unwrap();
        }
        write_package(&old, &new, &control(5)).unwrap();
        let bring = || {
            let _ = fs::remove_dir_all(&built);
            fs::create_dir(&built).unwrap();
            fs::copy(new.join(PACKAGE), built.join(PACKAGE)).unwrap();
        };
        let program = ProgramParameters::new(built.join("none"));
        bring();
        build(&replica, &built, &control(5), &program).unwrap();
        let read = |name: &str| fs::read_to_string(built.join(name)).ok();
        assert_eq!([read("base/7/1"), read("base/7/2")].map(Option::unwrap), ["rows", "catalogue"]);
        assert_eq!(
            [read("postgresql.auto.conf"), read("log/replica.log")].map(Option::unwrap),
            ["# replica\n", "replica"]
        );
        assert_eq!((read("log/leader.log"), read("base/7/3")), (None, Some(page)));
        assert_eq!(read("global/pg_control").as_deref(), Some("control"));
        assert_eq!(
            [read("base/7/1_fsm"), read("base/7/9"), read(PACKAGE), read("postmaster.opts")],
            [const { None }; 4]
        );
        bring();
        let why = build(&replica, &built, &control(4), &program).unwrap_err().to_string();
        assert!(why.contains("ended at the checkpoint"), "{why}");
        bring();
        fs::write(replica.join("base/5/3"), "").unwrap();
        assert!(build(&replica, &built, &control(5), &program).unwrap_err().to_string().contains("base/5/3 differs"));
        bring();
        fs::write(replica.join("base/5/1"), "other rows").unwrap();
        assert!(build(&replica, &built, &control(5), &program).unwrap_err().to_string().contains("differs"));
        assert!(is_inside("base/5/1") && !is_inside("../x") && !is_inside("/etc/passwd"));
    }
}
