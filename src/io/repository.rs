//! The files of a backup repository, in a directory or in an object store. Every call ends within a time limit.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use nix::unistd::{Gid, Uid, geteuid, setfsgid, setfsuid};
use object_store::aws::AmazonS3Builder;
use object_store::client::{HttpClient, HttpConnector};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, ClientOptions, Error, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use rustls::ClientConfig;
use tokio::sync::{Semaphore, oneshot};

use super::failure::chain;
use super::tls::{self, TlsError, Trust};
use pgherd_config::repository::{Bucket, Repository};

/// The time limit of a call.
const LIMIT: Duration = Duration::from_secs(10);

/// The time limits for a connection to the store, and to the service that has the keys of a machine's role.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
const METADATA_CONNECT_LIMIT: Duration = Duration::from_secs(1);

/// The time limit for moving a directory of an object store, file by file, and how many files move at once.
const MOVE_LIMIT: Duration = Duration::from_secs(600);
const MOVES: usize = 16;

/// The largest file that is read, in bytes.
const MAX_BYTES: u64 = 4 << 20;

/// The threads that may wait for a network file system that hangs.
static THREADS: Semaphore = Semaphore::const_new(32);

type Store = Arc<dyn ObjectStore>;

/// A repository. Paths are relative to it, and errors are sentences without its name.
#[derive(Clone)]
pub enum RepositoryFiles {
    /// On a file system.
    Directory(PathBuf),
    /// In an object store.
    Bucket(Store),
}

/// The names in a directory.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub files: Vec<String>,
    pub directories: Vec<String>,
}

impl RepositoryFiles {
    /// Sends no request yet.
    pub fn open(repository: &Repository) -> Result<Self, String> {
        match repository {
            Repository::Directory(path) => Ok(Self::Directory(path.into())),
            Repository::S3(bucket) => {
                let prefix = Path::parse(&bucket.path).map_err(|error| format!("{error}; correct `path`"))?;
                connect(bucket, prefix).map(Self::Bucket)
            }
        }
    }

    /// Where earlier versions have put their files, if that is another place. Unlike pgBackRest, they have escaped
    /// characters such as `é`, `~` and `%` in the path of a bucket.
    pub(crate) fn open_escaped(repository: &Repository) -> Result<Option<Self>, String> {
        let Repository::S3(bucket) = repository else { return Ok(None) };
        let escaped = Some(Path::from(bucket.path.as_str())).filter(|path| path.as_ref().contains('%'));
        escaped.map(|prefix| connect(bucket, prefix).map(Self::Bucket)).transpose()
    }

    /// `None`: there is no such file. One that is larger than [`MAX_BYTES`] looks empty.
    pub async fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        let path = Path::from(path);
        self.call(LIMIT, async move |store| match store.get(&path).await {
            Ok(found) if found.meta.size > MAX_BYTES => Ok(Some(Vec::new())),
            Ok(found) => Ok(Some(found.bytes().await?.into())),
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        })
        .await
    }

    /// Replaces a file as a whole.
    pub async fn write(&self, path: &str, content: Vec<u8>) -> Result<(), String> {
        let path = Path::from(path);
        self.call(LIMIT, async move |store| store.put(&path, content.into()).await.map(drop)).await
    }

    /// Writes a file unless it exists. Only a later read shows who has won: some stores answer the losers of a race
    /// with an internal error, and the answer to the winner can be lost.
    pub(crate) async fn create(&self, path: &str, content: Vec<u8>) -> Result<(), String> {
        let path = Path::from(path);
        self.call(LIMIT, async move |store| match store.put_opts(&path, content.into(), PutMode::Create.into()).await {
            Ok(_) | Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(()),
            Err(error) => Err(error),
        })
        .await
    }

    /// A file that is missing counts as deleted.
    pub async fn delete(&self, path: &str) -> Result<(), String> {
        let path = Path::from(path);
        self.call(LIMIT, async move |store| match store.delete(&path).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error),
        })
        .await
    }

    /// A directory that is missing is empty.
    pub(crate) async fn list(&self, directory: &str) -> Result<Listing, String> {
        let path = Path::from(directory);
        let found = self.call(LIMIT, async move |store| store.list_with_delimiter(Some(&path)).await).await?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        Ok(Listing {
            files: found.objects.iter().filter_map(|object| name(&object.location)).collect(),
            directories: found.common_prefixes.iter().filter_map(name).collect(),
        })
    }

    /// Gives a directory another name, if it exists.
    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result<(), String> {
        if let Self::Directory(root) = self {
            let (from, to) = (root.join(from), root.join(to));
            let rename = async move |_| Ok(if from.exists() { std::fs::rename(from, to) } else { Ok(()) });
            return self.call(LIMIT, rename).await?.map_err(|error| error.to_string());
        }
        let (from, to) = (Path::from(from), Path::from(to));
        let rename = move |store: Store| async move {
            let paths: Vec<Path> = store.list(Some(&from)).map_ok(|object| object.location).try_collect().await?;
            let one = |path: Path| {
                let target: Path = to.parts().chain(path.prefix_match(&from).into_iter().flatten()).collect();
                let store = Arc::clone(&store);
                async move { store.rename(&path, &target).await }
            };
            futures::stream::iter(paths).map(one).buffer_unordered(MOVES).try_collect().await
        };
        self.call(MOVE_LIMIT, rename).await
    }

    async fn call<T, F>(&self, limit: Duration, work: impl FnOnce(Store) -> F + Send + 'static) -> Result<T, String>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let call = match self {
            Self::Bucket(store) => work(Arc::clone(store)).map(|result| result.map_err(|error| chain(&error))).boxed(),
            Self::Directory(root) => in_directory(root.clone(), Box::new(|store| work(store).boxed())).boxed(),
        };
        tokio::time::timeout(limit, call).await.map_err(|_| format!("no answer within {} s", limit.as_secs()))?
    }
}

type Work<T> = Box<dyn FnOnce(Store) -> BoxFuture<'static, Result<T, Error>> + Send>;

/// Works on a thread of its own, on which root has the rights of the directory's owner: a network file system may give
/// root none, and a link that PostgreSQL's user has put there must not lead root elsewhere.
async fn in_directory<T: Send + 'static>(root: PathBuf, work: Work<T>) -> Result<T, String> {
    let permit = THREADS.acquire().await.map_err(|error| error.to_string())?;
    let (sender, receiver) = oneshot::channel();
    let work = move || {
        let owner = root.metadata().map_err(|error| format!("{error}; create or mount the directory"))?;
        if geteuid().is_root() {
            setfsgid(Gid::from_raw(owner.gid()));
            setfsuid(Uid::from_raw(owner.uid()));
        }
        let store = LocalFileSystem::new_with_prefix(&root).map_err(|error| chain(&error))?.with_fsync(true);
        futures::executor::block_on(work(Arc::new(store))).map_err(|error| chain(&error))
    };
    let thread = std::thread::Builder::new().spawn(move || {
        let _ = sender.send(work());
        drop(permit);
    });
    thread.map_err(|error| error.to_string())?;
    receiver.await.map_err(|error| error.to_string())?
}

/// As for pgBackRest, `ca_file` and `ca_path` add up, and replace the CAs of the system.
fn tls_of(bucket: &Bucket) -> Result<ClientConfig, TlsError> {
    let origin = match bucket.ca_file.as_ref().or(bucket.ca_path.as_ref()) {
        _ if !bucket.verifies_tls => return tls::client_config(Trust::Insecure, None),
        None => return tls::client_config(Trust::System, None),
        Some(origin) => origin,
    };
    let mut trusted = bucket.ca_file.as_deref().map(tls::read_certificates).transpose()?.unwrap_or_default();
    trusted.extend(bucket.ca_path.as_deref().into_iter().flat_map(tls::certificates_in));
    if trusted.is_empty() {
        return Err(TlsError::NoRoots(format!("{origin} is no directory with readable PEM files; correct `ca_path`")));
    }
    tls::client_config(Trust::Certificates(&trusted, origin), None)
}

/// Creates the library's HTTP clients with pgherd's rules for certificates.
#[derive(Debug)]
struct StoreConnector(ClientConfig);

impl HttpConnector for StoreConnector {
    fn connect(&self, options: &ClientOptions) -> Result<HttpClient, Error> {
        let is_for_metadata = options.get_config_value(&ClientConfigKey::AllowHttp).is_some_and(|it| it == "true");
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(self.0.clone())
            .user_agent(concat!("pgherd/", env!("CARGO_PKG_VERSION")))
            .https_only(!is_for_metadata)
            .connect_timeout(if is_for_metadata { METADATA_CONNECT_LIMIT } else { CONNECT_LIMIT })
            .build();
        client.map(HttpClient::new).map_err(|error| Error::Generic { store: "S3", source: error.into() })
    }
}

fn connect(bucket: &Bucket, prefix: Path) -> Result<Store, String> {
    tls::install_provider();
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&bucket.name)
        .with_region(&bucket.region)
        .with_endpoint(&bucket.url)
        .with_virtual_hosted_style_request(!bucket.is_in_path)
        .with_disable_bulk_delete(true)
        .with_request_payer(bucket.requester_pays)
        .with_http_connector(StoreConnector(tls_of(bucket).map_err(|error| error.to_string())?))
        .with_retry(RetryConfig { max_retries: 2, retry_timeout: LIMIT, ..RetryConfig::default() });
    if let Some(key_id) = &bucket.kms_key_id {
        builder = builder.with_sse_kms_encryption(key_id);
    }
    // Only without keys does the client ask the machine's metadata service.
    if let Some((id, secret, token)) = &bucket.keys {
        builder = builder.with_access_key_id(id.reveal()).with_secret_access_key(secret.reveal());
        builder = token.iter().fold(builder, |builder, token| builder.with_token(token.reveal()));
    }
    let store = builder.build().map_err(|error| chain(&error))?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}
