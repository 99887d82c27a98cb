//! Reads and writes the record of a fleet, below `pgherd/SCOPE/` in its backup repository:
//!
//! ```text
//! fleet          an ID; only `pgherdctl fleet create` writes it, so a wrong bucket or an empty mount has none
//! generation/N   a `Generation`; written only if absent
//! state/N        a `FleetState`
//! hosts/NAME     a `HostReport`
//! order          the counter of `pgherdctl fleet recover`
//! ```
//!
//! All are encrypted with the [`FleetKey`]. One write of `fleet` replaces that: the file then has the earlier key, too,
//! until the others are encrypted again. So one key opens the whole record at any time.

use std::path::Path;

use futures::future::{join_all, try_join_all};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::failure::Failure;
use super::repository::RepositoryFiles;
use super::{files, random, secret_file};
use pgherd_cluster::fleet::{FleetRecord, FleetState, Generation, HostReport};
use pgherd_cluster::{Lsn, Timeline};
use pgherd_config::fleet::FleetConfig;
use pgherd_config::secret_files::FileSetting;

mod key;

pub use key::FleetKey;

/// More reports than these are no fleet's.
const MAX_HOSTS: usize = 1000;

/// Reads the file of a fleet, with the secrets that it names.
pub fn read_config(path: &Path) -> Result<FleetConfig, Failure> {
    let whole = std::path::absolute(path).map_err(|error| unusable(path).because(error))?;
    let text = files::read_small(&whole).map_err(|error| unusable(path).because(error))?;
    parse_config(&whole, &text)
}

/// Builds the settings of a fleet from the text of the file at this absolute path, and reads the secrets that it names.
pub fn parse_config(path: &Path, text: &str) -> Result<FleetConfig, Failure> {
    let mut secret = |FileSetting { path, .. }: &FileSetting| {
        secret_file::read(Path::new(path)).map(|secret| Some(secret.text)).map_err(|why| format!("{path} {why}"))
    };
    FleetConfig::build(&path.to_string_lossy(), text, &mut secret).map_err(|error| unusable(path).because(error))
}

fn unusable(path: &Path) -> Failure {
    Failure::new(format!("{} cannot be used", path.display()))
}

/// The file `fleet`.
#[derive(Serialize, Deserialize)]
struct Mark {
    /// Tells this record from an earlier one in the same place, whose generations had the same numbers.
    id: String,
    /// While the key is being replaced: the one before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier_key: Option<String>,
}

#[doc(hidden)]
pub use self::FleetStore as RecordStore;

/// The record in its repository. Errors are sentences that name the place and the next step.
#[derive(Clone)]
pub struct FleetStore {
    /// The place of the record. It differs from `backups` once [`Self::id`] has found the record at `escaped`.
    files: RepositoryFiles,
    /// The place of pgBackRest's files.
    backups: RepositoryFiles,
    /// See [`RepositoryFiles::open_escaped`].
    escaped: Option<RepositoryFiles>,
    key: FleetKey,
    /// As [`Self::id`] has found it. It is only used to read.
    earlier_key: Option<FleetKey>,
    repository: String,
    /// `pgherd/SCOPE`.
    root: String,
    stanza: String,
}

impl FleetStore {
    /// Sends no request yet.
    pub fn open(config: &FleetConfig, key: FleetKey) -> Result<Self, String> {
        let backups = RepositoryFiles::open(&config.repository)?;
        Ok(Self {
            files: backups.clone(),
            backups,
            escaped: RepositoryFiles::open_escaped(&config.repository)?,
            key,
            earlier_key: None,
            repository: config.repository.to_string(),
            root: format!("pgherd/{}", config.scope),
            stanza: config.stanza.clone(),
        })
    }

    /// The same with the key of the configuration.
    pub fn of(config: &FleetConfig) -> Result<Self, String> {
        Self::open(config, FleetKey::read(&config.key_file)?)
    }

    /// The same record with another key.
    #[must_use]
    pub fn with_key(&self, key: FleetKey) -> Self {
        Self { key, earlier_key: None, ..self.clone() }
    }

    /// The key with which it writes.
    pub fn key(&self) -> &FleetKey {
        &self.key
    }

    /// Where the record is, for messages.
    pub fn place(&self) -> String {
        format!("{}/{}", self.repository.trim_end_matches('/'), self.root)
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.root)
    }

    fn failed(&self, why: String) -> String {
        format!("{} cannot be used: {why}", self.repository)
    }

    fn decrypt<T: DeserializeOwned>(&self, name: &str, file: &[u8]) -> Option<T> {
        [&self.key].into_iter().chain(&self.earlier_key).find_map(|key| key.open(&self.path(name), file))
    }

    async fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, String> {
        let Some(file) = self.files.read(&self.path(name)).await.map_err(|why| self.failed(why))? else {
            return Ok(None);
        };
        self.decrypt(name, &file).map(Some).ok_or_else(|| {
            format!(
                "this key does not open {}/{name}; use the present key of that fleet, which `rotate authority` \
                 replaces on its members, or put back a copy of the file",
                self.place()
            )
        })
    }

    /// For files that their writers replace all the time: a damaged one counts as missing.
    async fn get_if_whole<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, String> {
        let file = self.files.read(&self.path(name)).await.map_err(|why| self.failed(why))?;
        Ok(file.and_then(|file| self.decrypt(name, &file)))
    }

    async fn put(&self, name: &str, value: &impl Serialize) -> Result<(), String> {
        let path = self.path(name);
        self.files.write(&path, self.key.seal(&path, value)?).await.map_err(|why| self.failed(why))
    }

    /// Returns whether the file has this value afterwards.
    async fn put_if_absent(&self, name: &str, value: &impl Serialize) -> Result<bool, String> {
        let path = self.path(name);
        let content = self.key.seal(&path, value)?;
        let created = self.files.create(&path, content.clone()).await;
        match self.files.read(&path).await.map_err(|why| self.failed(why))? {
            Some(found) => Ok(found == content),
            None => Err(self.failed(created.err().unwrap_or_else(|| format!("{path} is missing after its write")))),
        }
    }

    async fn delete(&self, name: &str) -> Result<(), String> {
        self.files.delete(&self.path(name)).await.map_err(|why| self.failed(why))
    }

    /// The file with the highest number in a directory.
    async fn latest<T: DeserializeOwned>(&self, directory: &str) -> Result<Option<T>, String> {
        let names = self.files.list(&self.path(directory)).await.map_err(|why| self.failed(why))?.files;
        let Some(number) = names.iter().filter_map(|name| name.parse::<u64>().ok()).max() else { return Ok(None) };
        let name = format!("{directory}/{number}");
        self.get(&name).await?.map(Some).ok_or_else(|| self.failed(format!("{name} is listed, but missing")))
    }

    /// The place of a record that an earlier version has created elsewhere. Its machines go on using that place.
    async fn escaped_record(&self) -> Result<Option<RepositoryFiles>, String> {
        let (Some(escaped), path) = (&self.escaped, self.path("fleet")) else { return Ok(None) };
        if self.backups.read(&path).await.map_err(|why| self.failed(why))?.is_some() {
            return Ok(None);
        }
        Ok(escaped.read(&path).await.map_err(|why| self.failed(why))?.map(|_| escaped.clone()))
    }

    /// The ID of the record. Nothing may be written before this has succeeded.
    pub async fn id(&mut self) -> Result<String, String> {
        self.earlier_key = None;
        self.files = self.escaped_record().await?.unwrap_or_else(|| self.backups.clone());
        let mark = self.get::<Mark>("fleet").await?;
        self.earlier_key = mark.as_ref().and_then(|mark| FleetKey::parse(mark.earlier_key.as_ref()?));
        mark.map(|mark| mark.id).ok_or_else(|| {
            format!(
                "there is no record at {}; check `scope`, the repository and its mount. A new fleet needs `pgherdctl \
                 fleet create`; on the leader's host, that command continues a cluster that has lost its record",
                self.place()
            )
        })
    }

    /// Whether a record is there that this key does not open.
    pub async fn has_other_key(&self) -> bool {
        let (path, file) = (self.path("fleet"), self.files.read(&self.path("fleet")).await);
        file.ok().flatten().is_some_and(|file| self.key.open::<Mark>(&path, &file).is_none())
    }

    /// Gives the record with this ID a new key. [`Self::end_earlier_key`] must follow.
    pub async fn replace_key(&self, id: &str, new: FleetKey) -> Result<(), String> {
        self.with_key(new).put("fleet", &Mark { id: id.to_owned(), earlier_key: Some(self.key.text()) }).await
    }

    /// Encrypts the files again that have the earlier key, and then forgets that.
    pub async fn end_earlier_key(&self, id: &str) -> Result<(), String> {
        for directory in ["generation", "state", "hosts"] {
            for name in self.files.list(&self.path(directory)).await.map_err(|why| self.failed(why))?.files {
                let name = format!("{directory}/{name}");
                let file = self.files.read(&self.path(&name)).await.map_err(|why| self.failed(why))?;
                let old = file.and_then(|file| self.earlier_key.as_ref()?.open::<Value>(&self.path(&name), &file));
                if let Some(value) = old {
                    self.put(&name, &value).await?;
                }
            }
        }
        self.put("fleet", &Mark { id: id.to_owned(), earlier_key: None }).await
    }

    /// Reads all but the backups, the archive and [`FleetRecord::has_key_of_authority`]. The reports come after the
    /// generation: a founder must see each report that was written before its claim.
    pub async fn read(&self) -> Result<FleetRecord, String> {
        let state = self.latest("state").await?;
        let generation = self.latest("generation").await?;
        let names = self.files.list(&self.path("hosts")).await.map_err(|why| self.failed(why))?.files;
        if names.len() > MAX_HOSTS {
            return Err(format!("{}/hosts has more than {MAX_HOSTS} files; delete those of no machine", self.place()));
        }
        let report = async |name: String| {
            Ok::<_, String>(self.get_if_whole(&format!("hosts/{name}")).await?.map(|report| (name, report)))
        };
        let hosts = try_join_all(names.into_iter().map(report)).await?.into_iter().flatten().collect();
        let (order, has_earlier_key) = (self.get_if_whole("order").await?, self.earlier_key.is_some());
        Ok(FleetRecord { generation, state, hosts, order, has_earlier_key, ..FleetRecord::default() })
    }

    /// Writes the report of a host.
    pub async fn report(&self, name: &str, report: &HostReport) -> Result<(), String> {
        self.put(&format!("hosts/{name}"), report).await
    }

    /// Deletes the report of a host.
    pub async fn forget(&self, name: &str) -> Result<(), String> {
        self.delete(&format!("hosts/{name}")).await
    }

    /// Races for a generation. Returns whether this call has won.
    pub async fn claim(&self, generation: &Generation) -> Result<bool, String> {
        self.put_if_absent(&format!("generation/{}", generation.number), generation).await
    }

    /// Writes the state of a generation.
    pub async fn publish(&self, state: &FleetState) -> Result<(), String> {
        self.put(&format!("state/{}", state.generation), state).await
    }

    /// Raises the counter of `pgherdctl fleet recover`; `None` withdraws the order.
    pub async fn order(&self, counter: Option<u64>) -> Result<(), String> {
        match counter {
            Some(counter) => self.put("order", &counter).await,
            None => self.delete("order").await,
        }
    }

    /// Whether a record is there, or parts of one.
    pub async fn exists(&self) -> Result<bool, String> {
        let has_files = async |directory: String| Ok::<_, String>(!self.files.list(&directory).await?.files.is_empty());
        let found = try_join_all([self.root.clone(), self.path("generation"), self.path("state")].map(has_files)).await;
        Ok(found.map_err(|why| self.failed(why))?.contains(&true) || self.escaped_record().await?.is_some())
    }

    /// Whether parts of a record are there without the file that has its ID.
    pub async fn lacks_id(&self) -> Result<bool, String> {
        let file = self.files.read(&self.path("fleet")).await.map_err(|why| self.failed(why))?;
        Ok(file.is_none() && self.escaped_record().await?.is_none() && self.exists().await?)
    }

    /// Checks that the store lets only one of several writers create a file. Some accept the condition, and ignore it.
    pub async fn check_condition(&self) -> Result<(), String> {
        let name = format!("trial/{}", random::short_id());
        let race = join_all([1, 2, 3].iter().map(|value| self.put_if_absent(&name, value))).await;
        let late = self.put_if_absent(&name, &4).await;
        self.delete(&name).await?;
        let winners = race.into_iter().collect::<Result<Vec<bool>, String>>()?.into_iter().filter(|has_won| *has_won);
        if winners.count() == 1 && !late? {
            return Ok(());
        }
        Err(self.failed(
            "it ignores `If-None-Match`, so two machines could both create a cluster; use another store".into(),
        ))
    }

    /// Creates the record, with the generation of a cluster that runs already.
    pub async fn create(&self, first: Option<&Generation>) -> Result<(), String> {
        let taken = || format!("another command has just created {}", self.place());
        if let Some(generation) = first
            && !self.claim(generation).await?
        {
            return Err(taken());
        }
        let mark = Mark { id: random::password().map_err(|error| error.to_string())?, earlier_key: None };
        self.put_if_absent("fleet", &mark).await?.then_some(()).ok_or_else(taken)
    }

    /// The directories of pgBackRest for the cluster.
    fn stanza_directories(&self) -> [String; 2] {
        ["backup", "archive"].map(|kind| format!("{kind}/{}", self.stanza))
    }

    /// Whether pgBackRest has been used for a cluster of this name.
    pub async fn has_stanza(&self) -> Result<bool, String> {
        let directories = self.stanza_directories();
        let found = try_join_all(directories.iter().map(|directory| self.backups.list(directory))).await;
        Ok(found.map_err(|why| self.failed(why))?.iter().any(|it| !it.files.is_empty() || !it.directories.is_empty()))
    }

    /// Whether a backup is complete. pgBackRest writes its manifest last; the name is not encrypted.
    pub async fn has_backup(&self) -> Result<bool, String> {
        let [backups, _] = self.stanza_directories();
        let list = async |directory: &str| self.backups.list(directory).await.map_err(|why| self.failed(why));
        for label in list(&backups).await?.directories.iter().filter(|label| label.ends_with('F')) {
            if list(&format!("{backups}/{label}")).await?.files.iter().any(|name| name == "backup.manifest") {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// See [`FleetRecord::archived`]. pgBackRest has a directory `VERSION-NUMBER` for each upgrade, and in it one for
    /// each timeline and 4 GB of WAL.
    pub async fn archived(&self, last_timeline: Option<Timeline>) -> Result<Option<(Timeline, Lsn)>, String> {
        let [_, archive] = self.stanza_directories();
        let list = async |directory: &str| self.backups.list(directory).await.map_err(|why| self.failed(why));
        let number = |name: &String| name.split_once('-')?.1.parse::<u32>().ok();
        let Some(present) = list(&archive).await?.directories.into_iter().max_by_key(number) else { return Ok(None) };
        let beginning = |name: String| {
            let (timeline, high) = name.split_at_checked(8)?;
            Some((Timeline(u32::from_str_radix(timeline, 16).ok()?), Lsn(u64::from_str_radix(high, 16).ok()? << 32)))
        };
        let found = list(&format!("{archive}/{present}")).await?.directories.into_iter().filter_map(beginning);
        Ok(found.filter(|(timeline, _)| Some(*timeline) <= last_timeline).max())
    }

    /// Renames the stanza of a founder that was lost before its first backup, to `STANZA.before-NUMBER`.
    pub async fn set_stanza_aside(&self, number: u64) -> Result<(), String> {
        for directory in self.stanza_directories() {
            self.backups
                .rename(&directory, &format!("{directory}.before-{number}"))
                .await
                .map_err(|why| self.failed(why))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use pgherd_cluster::fleet::DataOrigin;

    fn store(directory: &Path, digit: &str) -> FleetStore {
        let text =
            format!("scope: demo\nfleet: {{size: 3}}\nbackup: {{engine: pgbackrest, repository: {directory:?}}}");
        let config = FleetConfig::build("/fleet.yml", &text, &mut |_| Ok(None)).unwrap();
        FleetStore::open(&config, FleetKey::parse(&digit.repeat(64)).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn one_of_many_claims_wins() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "1");
        store.check_condition().await.unwrap();
        assert!(!store.exists().await.unwrap());
        store.create(None).await.unwrap();
        assert!(store.create(None).await.is_err());
        for number in 1..=11 {
            let claims = Vec::from_iter((0..5).map(|host| Generation {
                number,
                founder: host.to_string(),
                origin: DataOrigin::New,
            }));
            let results = try_join_all(claims.iter().map(|claim| store.claim(claim))).await.unwrap();
            let winners =
                Vec::from_iter(claims.into_iter().zip(results).filter(|(_, won)| *won).map(|(claim, _)| claim));
            assert_eq!(Vec::from_iter(store.read().await.unwrap().generation), winners);
        }
    }

    #[tokio::test]
    async fn only_the_rest_of_a_record_lacks_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path(), "1");
        assert!(!store.lacks_id().await.unwrap());
        store.create(Some(&Generation { number: 1, founder: "a".to_owned(), origin: DataOrigin::New })).await.unwrap();
        assert!(!store.lacks_id().await.unwrap());
        fs::remove_file(dir.path().join("pgherd/demo/fleet")).unwrap();
        assert!(store.lacks_id().await.unwrap());
    }

    #[tokio::test]
    async fn only_a_report_may_be_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let (mut own, mut other) = (store(dir.path(), "1"), store(dir.path(), "2"));
        assert!(own.id().await.unwrap_err().contains("there is no record"));
        own.create(Some(&Generation { number: 1, founder: "a".to_owned(), origin: DataOrigin::New })).await.unwrap();
        own.publish(&FleetState { generation: 1, ..FleetState::default() }).await.unwrap();
        own.report("a", &HostReport::default()).await.unwrap();
        assert!(other.id().await.unwrap_err().contains("this key does not open"));
        assert!(other.has_other_key().await && !own.has_other_key().await);
        let path = |name: &str| dir.path().join("pgherd/demo").join(name);
        fs::copy(path("hosts/a"), path("hosts/b")).unwrap();
        for stray in ["hosts/.DS_Store", "generation/1~", "state/README", "order"] {
            fs::write(path(stray), "").unwrap();
        }
        assert_eq!(Vec::from_iter(own.read().await.unwrap().hosts.into_keys()), ["a"]);
        for name in ["generation/1", "state/1"] {
            let whole = fs::read(path(name)).unwrap();
            fs::write(path(name), &whole[..whole.len() - 1]).unwrap();
            assert!(own.read().await.unwrap_err().contains(name));
            fs::write(path(name), whole).unwrap();
        }
    }

    #[tokio::test]
    async fn one_key_opens_the_whole_record_during_its_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let (mut old, mut new) = (store(dir.path(), "1"), store(dir.path(), "2"));
        old.create(Some(&Generation { number: 1, founder: "a".to_owned(), origin: DataOrigin::New })).await.unwrap();
        old.publish(&FleetState { generation: 1, ..FleetState::default() }).await.unwrap();
        old.report("silent", &HostReport::default()).await.unwrap();
        let (id, before) = (old.id().await.unwrap(), old.read().await.unwrap());
        old.replace_key(&id, new.key().clone()).await.unwrap();
        assert!(old.id().await.unwrap_err().contains("this key does not open"));
        assert_eq!(new.id().await.unwrap(), id);
        assert_eq!(new.read().await.unwrap(), FleetRecord { has_earlier_key: true, ..before.clone() });
        new.end_earlier_key(&id).await.unwrap();
        old.report("removed", &HostReport::default()).await.unwrap();
        assert_eq!((new.id().await.unwrap(), new.read().await.unwrap()), (id, before));
        assert!(old.read().await.is_err());
    }

    #[tokio::test]
    async fn a_backup_counts_when_it_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let (store, label) = (store(dir.path(), "1"), dir.path().join("backup/demo/20260101-000000F"));
        assert!(!store.has_stanza().await.unwrap());
        fs::create_dir_all(&label).unwrap();
        fs::write(label.join("backup.manifest.copy"), "").unwrap();
        assert!(store.has_stanza().await.unwrap() && !store.has_backup().await.unwrap());
        fs::write(label.join("backup.manifest"), "").unwrap();
        assert!(store.has_backup().await.unwrap());
        store.set_stanza_aside(2).await.unwrap();
        assert!(
            !store.has_stanza().await.unwrap() && dir.path().join("backup/demo.before-2/20260101-000000F").exists()
        );
    }
}
