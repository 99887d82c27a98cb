//! Asks the server's program which parameters exist. Minor releases, distributions and forks add their own.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use crate::PgError;
use crate::installation::Installation;
use crate::processes::programs::{Program, ProgramOutput};

/// Time limit for one answer.
const LIMIT: Duration = Duration::from_secs(10);

/// PostgreSQL's words for a name that it does not have.
const UNRECOGNIZED: &str = "unrecognized configuration parameter";

/// Whether the program takes a value. The error is its message.
type Verdict = Result<(), String>;

/// The parameters of one program `postgres`. It needs no data, and answers each question only once.
pub struct ProgramParameters {
    program: PathBuf,
    /// The names that `--describe-config` lists, in lower case. It hides those that the sample file lacks.
    described: OnceCell<BTreeSet<String>>,
    /// By `name=value`.
    verdicts: Mutex<BTreeMap<String, Verdict>>,
}

impl Installation {
    /// The parameters of the server's program, or of that in another directory. Cached until the program file changes.
    pub fn program_parameters(&self, directory: Option<&Path>) -> Arc<ProgramParameters> {
        type Cache = BTreeMap<(PathBuf, Option<SystemTime>), Arc<ProgramParameters>>;
        static CACHE: Mutex<Cache> = Mutex::new(BTreeMap::new());
        let own = self.program_path("postgres");
        let path = directory.zip(own.file_name()).map(|(directory, name)| directory.join(name)).unwrap_or(own);
        let stamp = std::fs::metadata(&path).and_then(|metadata| metadata.modified()).ok();
        Arc::clone(CACHE.lock().entry((path.clone(), stamp)).or_insert_with(|| Arc::new(ProgramParameters::new(path))))
    }
}

impl ProgramParameters {
    pub(crate) fn new(program: PathBuf) -> Self {
        Self { program, described: OnceCell::new(), verdicts: Mutex::default() }
    }

    async fn run(&self, args: &[&str]) -> Result<ProgramOutput, PgError> {
        let program = Program::new(&self.program).in_c_locale().args(args.iter().copied()).limit(LIMIT);
        program.run(&CancellationToken::new()).await
    }

    pub(crate) async fn described(&self) -> Result<&BTreeSet<String>, PgError> {
        let name = |line: &str| Some(line.split_once('\t')?.0.to_lowercase());
        let ask = || async { Ok(self.run(&["--describe-config"]).await?.stdout.lines().filter_map(name).collect()) };
        self.described.get_or_try_init(ask).await
    }

    /// Whether a parameter exists. `None`: it belongs to an extension, or the program does not say.
    pub(crate) async fn has(&self, name: &str) -> Option<bool> {
        if name.contains('.') {
            return None;
        }
        // The command line would also take `work-mem`, but a file would not.
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Some(false);
        }
        let described = self.described().await.ok().filter(|names| !names.is_empty())?;
        if described.contains(&name.to_lowercase()) {
            return Some(true);
        }
        // Without the value: other users see the command line, and a mistyped name may be that of a secret.
        Some(!self.verdict(name, "").await?.is_err_and(|message| message.starts_with(UNRECOGNIZED)))
    }

    /// Like [`has`](Self::has), for code that may block, inside or outside of a runtime.
    pub fn has_blocking(&self, name: &str) -> Option<bool> {
        let ask = || tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?.block_on(self.has(name));
        std::thread::scope(|scope| std::thread::Builder::new().spawn_scoped(scope, ask).ok()?.join().ok()?)
    }

    /// Whether a server takes this value at its start. `None`: the program does not say.
    pub(crate) async fn verdict(&self, name: &str, value: &str) -> Option<Verdict> {
        let setting = format!("{name}={value}");
        if let Some(known) = self.verdicts.lock().get(&setting) {
            return Some(known.clone());
        }
        // With `-C` as its first option, the program only prints a value, and also runs as root.
        let output = self.run(&["-C", "port", "-D", "/", "--config-file=/dev/null", "-c", &setting]).await.ok()?;
        let verdict = match output.is_success() {
            true => Ok(()),
            false => Err(output.stderr.lines().find_map(|line| line.split_once("FATAL:  "))?.1.to_owned()),
        };
        self.verdicts.lock().insert(setting, verdict.clone());
        Some(verdict)
    }
}
