//! Places for backups: a directory, an object store and an SFTP server. The servers end when they are dropped.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rcgen::{CertificateParams, KeyPair, SanType};
use serde_json::{Value, json};

use crate::e2e::backup::certificate_authority;
use crate::support::harness::{Cluster, free_port, stderr};
use crate::support::prerequisites::{cache, found_or_skip};
use crate::support::services::Service;

/// The key of the user `pgherd` of the object store.
pub const SECRET_KEY: &str = "secret-of-the-store";

const LONG: Duration = Duration::from_secs(60);

/// A program that `.ci/conda.py` installs.
fn installed(path: &str) -> Option<PathBuf> {
    let found = Some(cache().join(path)).filter(|path| path.exists());
    found_or_skip(found, path, "curl; then run .ci/setup test")
}

/// Where the backups of a cluster are kept.
pub enum Place {
    Directory(PathBuf),
    S3(ObjectStore),
    Sftp(SftpServer),
}

impl Place {
    /// `backup.repository` for pgBackRest.
    pub fn for_pgbackrest(&self, cluster: &Cluster) -> Value {
        match self {
            Self::Directory(path) => json!(path),
            Self::S3(store) => store.for_pgbackrest(cluster),
            Self::Sftp(server) => server.repository.clone(),
        }
    }

    /// Changes a byte in the largest file of this backup: in a row with the text `mark`, or in the middle if the file
    /// is compressed. Returns the path and the old content of the file, for [`Self::write`].
    pub fn damage(&self, backup: &str, mark: &str) -> (String, Vec<u8>) {
        let of_backup = |(path, _): &(String, u64)| path.contains(&format!("/{backup}/"));
        let files = match self {
            Self::Directory(root) => files(root),
            Self::Sftp(server) => files(&server.root),
            Self::S3(store) => store.files("/buckets/backups"),
        };
        let (path, _) =
            files.into_iter().filter(of_backup).max_by_key(|(_, size)| *size).expect("the backup has files");
        let old = match self {
            Self::Directory(_) | Self::Sftp(_) => fs::read(&path).unwrap(),
            Self::S3(store) => store.request(&path, &[]),
        };
        let marked = old.windows(mark.len()).position(|window| window == mark.as_bytes());
        let mut new = old.clone();
        new[marked.unwrap_or(old.len() / 2)] ^= 0x55;
        self.write(&path, &new);
        (path, old)
    }

    /// Replaces the content of a file.
    pub fn write(&self, path: &str, bytes: &[u8]) {
        match self {
            Self::Directory(_) | Self::Sftp(_) => fs::write(path, bytes).unwrap(),
            Self::S3(store) => {
                let new = store.directory.join("new");
                fs::write(&new, bytes).unwrap();
                store.request(path, &["-T", new.to_str().unwrap()]);
            }
        }
    }
}

/// All files below this directory with their sizes, without links.
fn files(directory: &Path) -> Vec<(String, u64)> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap());
    let below = |entry: fs::DirEntry| {
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            return files(&entry.path());
        }
        let size = entry.metadata().unwrap().len();
        if kind.is_file() { vec![(entry.path().display().to_string(), size)] } else { Vec::new() }
    };
    entries.flat_map(below).collect()
}

/// SeaweedFS with the bucket `backups`.
pub struct ObjectStore {
    server: Service,
    /// The ports for S3 without and with TLS, and for files without a login.
    pub plain: u16,
    secured: u16,
    filer: u16,
    ports: Vec<u16>,
    directory: PathBuf,
}

impl ObjectStore {
    /// Writes the files of a store at this address, with the certificate of its CA in `ca.pem`. Returns the program and
    /// its arguments for that directory, in which `store` must exist. `ports`: nine; the first three are for S3 without
    /// and with TLS, and for files. `None`: SeaweedFS is not installed.
    pub fn prepare(address: &str, ports: &[u16], write: impl Fn(&str, &str)) -> Option<(PathBuf, Vec<String>)> {
        let program = installed("seaweedfs/4/bin/weed")?;
        let (ca, key) = (certificate_authority(), KeyPair::generate().unwrap());
        let mut subject = CertificateParams::new(vec![address.to_owned()]).unwrap();
        // pgBackRest 2.45 compares only DNS names.
        subject.subject_alt_names.push(SanType::DnsName(address.try_into().unwrap()));
        let certificate = subject.signed_by(&key, &ca).unwrap();
        write("ca.pem", &ca.pem());
        write("store.crt", &certificate.pem());
        write("store.key", &key.serialize_pem());
        let credentials = json!([{"accessKey": "pgherd", "secretKey": SECRET_KEY}]);
        let users = json!({"identities": [{"name": "pgherd", "credentials": credentials, "actions": ["Admin"]}]});
        write("users.json", &users.to_string());
        let arguments = format!(
            "-logtostderr server -dir=store -ip={address} -ip.bind={address} -filer -s3 -s3.port.iceberg=0 \
             -s3.cert.file=store.crt -s3.key.file=store.key -s3.config=users.json -master.volumeSizeLimitMB=64 \
             -volume.max=300 -volume.preStopSeconds=0"
        );
        let names = "s3.port s3.port.https filer.port s3.port.grpc filer.port.grpc master.port master.port.grpc \
                     volume.port volume.port.grpc";
        let ports = names.split_whitespace().zip(ports).map(|(name, port)| format!("-{name}={port}"));
        Some((program, arguments.split_whitespace().map(str::to_owned).chain(ports).collect()))
    }

    /// `None`: SeaweedFS is not installed.
    pub async fn start(cluster: &Cluster) -> Option<Self> {
        let ports: Vec<u16> = (0..9).map(|_| free_port()).collect();
        let (program, arguments) = Self::prepare("127.0.0.1", &ports, |name, text| cluster.write(name, text))?;
        cluster.make_dir("store");
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let server = Service::start(cluster, &program, &arguments);
        let [plain, secured, filer] = [ports[0], ports[1], ports[2]];
        let store = Self { server, plain, secured, filer, ports, directory: cluster.path("") };
        let has_bucket = async || store.try_request("/buckets/backups/", &["-X", "POST"]).is_ok();
        cluster.until("the bucket", LONG, has_bucket).await;
        let serves = async || tokio::net::TcpStream::connect(("127.0.0.1", secured)).await.is_ok();
        cluster.until("the object store", LONG, serves).await;
        Some(store)
    }

    pub fn for_pgbackrest(&self, cluster: &Cluster) -> Value {
        cluster.write("store.secret", SECRET_KEY);
        json!({
            "type": "s3", "path": "/demo", "bucket": "backups", "endpoint": "127.0.0.1", "port": self.secured,
            "uri_style": "path", "region": "us-east-1", "ca_file": cluster.path("ca.pem"),
            "key": "pgherd", "key_secret_file": cluster.path("store.secret"),
        })
    }

    fn try_request(&self, path: &str, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let mut command = Command::new("curl");
        command.args(["-sSf", "-H", "Accept: application/json"]).args(arguments);
        let output = command.arg(format!("http://127.0.0.1:{}{path}", self.filer)).output().expect("curl runs");
        if output.status.success() { Ok(output.stdout) } else { Err(stderr(&output)) }
    }

    pub fn request(&self, path: &str, arguments: &[&str]) -> Vec<u8> {
        self.try_request(path, arguments).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    fn files(&self, directory: &str) -> Vec<(String, u64)> {
        let listed = self.request(&format!("{directory}/?limit=100000"), &[]);
        let listed: Value = serde_json::from_slice(&listed).unwrap();
        let below = |entry: &Value| {
            let path = entry["FullPath"].as_str().unwrap();
            // The mode of a directory, as Go writes it.
            if entry["Mode"].as_u64().unwrap() & 1 << 31 != 0 {
                return self.files(path);
            }
            vec![(path.to_owned(), entry["FileSize"].as_u64().unwrap())]
        };
        listed["Entries"].as_array().into_iter().flatten().flat_map(below).collect()
    }
}

impl Drop for ObjectStore {
    /// SeaweedFS leaves its sockets behind.
    fn drop(&mut self) {
        let _ = self.server.0.kill();
        let ends = self.ports.iter().map(|port| format!("-{port}.sock"));
        let ends: Vec<String> = ends.collect();
        for entry in fs::read_dir("/tmp").into_iter().flatten().flatten() {
            let name = entry.file_name().into_string().unwrap_or_default();
            if name.starts_with("seaweedfs-") && ends.iter().any(|end| name.ends_with(end)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// OpenSSH's server on this host. Its user is that of the members, who log in with a key.
pub struct SftpServer {
    _server: Service,
    root: PathBuf,
    /// `backup.repository` for pgBackRest.
    repository: Value,
}

impl SftpServer {
    /// `None`: OpenSSH's server is not installed.
    pub fn start(cluster: &Cluster) -> Option<Self> {
        let program = installed("openssh/10/bin/sshd")?;
        let (port, root) = (free_port(), cluster.path("repository"));
        for key in ["host_key", "login_key"] {
            let path = cluster.path(key);
            let mut command = Command::new(program.with_file_name("ssh-keygen"));
            let output = command.args(["-q", "-t", "ed25519", "-N", "", "-C", key, "-f"]).arg(&path).output().unwrap();
            assert!(output.status.success(), "{}", stderr(&output));
            // This gives the file to the members' user.
            cluster.write(key, &fs::read_to_string(&path).unwrap());
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        }
        let directory = cluster.path("").display().to_string();
        let config = format!(
            "Port {port}\nListenAddress 127.0.0.1\nHostKey {directory}host_key\nPidFile none\nStrictModes no\n\
             AuthorizedKeysFile {directory}login_key.pub\nPasswordAuthentication no\nSubsystem sftp internal-sftp\n"
        );
        cluster.write("sshd.conf", &config);
        let host_key = fs::read_to_string(cluster.path("host_key.pub")).unwrap();
        cluster.write("known_hosts", &format!("[127.0.0.1]:{port} {host_key}"));
        let owner = std::os::unix::fs::MetadataExt::uid(&fs::metadata(&root).unwrap());
        let user = nix::unistd::User::from_uid(owner.into()).unwrap().expect("the members' user exists").name;
        let repository = json!({
            "type": "sftp", "path": root, "host": "127.0.0.1", "port": port, "user": user,
            "private_key_file": cluster.path("login_key"), "known_host": cluster.path("known_hosts"),
            "host_key_hash_type": "sha256",
        });
        let config = cluster.path("sshd.conf").display().to_string();
        Some(Self { _server: Service::start(cluster, &program, &["-D", "-e", "-f", &config]), root, repository })
    }
}
