//! The plan of a demo cluster: ports, passwords, programs. Created once and stored in `demo.json` of the workspace.

use std::fs;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use pgherd_io::random;

use super::programs::Programs;
use super::workspace::{NAMES, Workspace};
use pgherd_io::failure::Failure;

pub(super) mod files;

/// The ports of one cluster form a block of [`BLOCK`] ports. Offset 0 is the embedded store, 1 to 3 are the PostgreSQL
/// servers, 11 to 13 the REST APIs. All blocks are below the kernel's ephemeral port range: a client connection could
/// otherwise occupy the port of a server that is restarting.
const FIRST_PORT: u16 = 7400;
const BLOCK: u16 = 20;
const BLOCKS: u16 = 100;

/// Name and ports of one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MemberPlan {
    /// Member name.
    pub name: String,
    /// Port of PostgreSQL.
    pub port: u16,
    /// Port of the REST interface.
    pub api_port: u16,
}

/// Ports, passwords and programs of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DemoPlan {
    /// Directory of PostgreSQL's programs.
    pub bin_dir: PathBuf,
    /// Port of the embedded store.
    pub store_port: u16,
    /// The members.
    pub members: Vec<MemberPlan>,
    /// Password of `postgres`.
    pub superuser_password: String,
    /// Password of `replicator`.
    pub replication_password: String,
    /// Password of the store and of the members' REST interface.
    #[serde(default)]
    pub api_password: String,
    /// Whether the cluster has been up at least once. If not, its data is an unfinished bootstrap and is deleted.
    #[serde(default)]
    pub has_run: bool,
}

/// The plan that a run uses, and where it comes from.
pub(super) struct PreparedPlan {
    /// The plan.
    pub plan: DemoPlan,
    /// Whether the plan and the data are those of an earlier run.
    pub is_resumed: bool,
    /// Messages for the user.
    pub notes: Vec<String>,
}

impl DemoPlan {
    /// Reads the plan from the workspace, or creates one. Writes the configuration files that are missing, and all of
    /// them if other programs use their ports, if an unfinished cluster begins again with other programs, or if the
    /// store had no login yet. Otherwise the files stay as they are: the user may have edited them.
    pub(super) fn load_or_create(workspace: &Workspace, programs: &Programs) -> Result<PreparedPlan, Failure> {
        let path = workspace.plan();
        let kept = match fs::read_to_string(&path) {
            Ok(text) => Some(Self::parse(&path, &text)?),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(Failure::new(format!("cannot read {}", path.display())).because(error)),
        };
        let mut notes = Vec::new();
        let (plan, is_resumed, is_new) = match kept {
            None => {
                let plan = Self::create(workspace.dir(), programs)?;
                // Without this file, the next run would refuse a directory that this one leaves incomplete.
                plan.save(workspace)?;
                (plan, false, true)
            }
            Some(mut plan) => {
                if plan.api_password.is_empty() {
                    plan.api_password = password()?;
                }
                let has_other_programs = plan.bin_dir != programs.bin_dir;
                if !plan.has_run {
                    workspace.clear_data()?;
                    notes.push("an earlier run ended before the cluster was up: its data is removed".to_owned());
                    plan.bin_dir.clone_from(&programs.bin_dir);
                } else if has_other_programs {
                    plan.check_programs(workspace)?;
                    let (kept, found) = (plan.bin_dir.display(), programs.bin_dir.display());
                    notes.push(format!("the cluster keeps the programs in {kept}; --fresh makes one with {found}"));
                }
                let taken = plan.ports().find(|port| !is_free(*port));
                if let Some(port) = taken {
                    plan.move_to(free_block(workspace.dir())?);
                    notes.push(format!("port {port} is taken by another program: the cluster moves to other ports"));
                }
                let is_resumed = plan.has_run;
                let is_outdated = taken.is_some() || !workspace.store_login().exists();
                (plan, is_resumed, is_outdated || (!is_resumed && has_other_programs))
            }
        };
        workspace.create_dirs()?;
        for (path, text, mode) in files::all(workspace, &plan) {
            if is_new || !path.exists() {
                workspace.write(&path, &text, mode)?;
            }
        }
        plan.save(workspace)?;
        Ok(PreparedPlan { plan, is_resumed, notes })
    }

    /// Records that the cluster has been up, so that the next run resumes it.
    pub(super) fn mark_as_run(&self, workspace: &Workspace) -> Result<(), Failure> {
        Self { has_run: true, ..self.clone() }.save(workspace)
    }

    fn save(&self, workspace: &Workspace) -> Result<(), Failure> {
        let path = workspace.plan();
        let failed = |error| Failure::new(format!("cannot write {}", path.display())).because(error);
        let text = serde_json::to_string_pretty(self).map_err(|error: serde_json::Error| failed(error))?;
        workspace.write(&path, &(text + "\n"), 0o600)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, Failure> {
        let broken = || Failure::new(format!("{} is damaged; start again with --fresh", path.display()));
        let plan: Self = serde_json::from_str(text).map_err(|error| broken().because(error))?;
        let names = plan.members.iter().map(|member| member.name.as_str());
        if names.eq(NAMES) { Ok(plan) } else { Err(broken()) }
    }

    fn create(dir: &Path, programs: &Programs) -> Result<Self, Failure> {
        let mut plan = Self {
            bin_dir: programs.bin_dir.clone(),
            store_port: 0,
            members: NAMES.map(|name| MemberPlan { name: name.to_owned(), port: 0, api_port: 0 }).into(),
            superuser_password: password()?,
            replication_password: password()?,
            api_password: password()?,
            has_run: false,
        };
        plan.move_to(free_block(dir)?);
        Ok(plan)
    }

    /// A data directory fits one major version of PostgreSQL only. Programs of another version would fail later, with a
    /// less clear error.
    fn check_programs(&self, workspace: &Workspace) -> Result<(), Failure> {
        if self.bin_dir.join("postgres").exists() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "the cluster in {} was made with the programs in {}, which are gone; install them again, or start again with \
             --fresh",
            workspace.dir().display(),
            self.bin_dir.display()
        )))
    }

    fn move_to(&mut self, first: u16) {
        self.store_port = first;
        for (member, i) in self.members.iter_mut().zip(1..) {
            member.port = first + i;
            member.api_port = first + 10 + i;
        }
    }

    fn ports(&self) -> impl Iterator<Item = u16> {
        [self.store_port].into_iter().chain(self.members.iter().flat_map(|member| [member.port, member.api_port]))
    }
}

/// The first port of a free block. The search starts at a block that depends on the directory, so that two demos that
/// start at the same time do not choose the same one.
fn free_block(dir: &Path) -> Result<u16, Failure> {
    let is_free = |first: &u16| (0..=3).chain(11..=13).all(|i| is_free(first + i));
    let start = preferred_block(dir);
    let found = (0..BLOCKS).map(|i| FIRST_PORT + (start + i) % BLOCKS * BLOCK).find(is_free);
    let end = FIRST_PORT + BLOCKS * BLOCK - 1;
    found.ok_or_else(|| Failure::new(format!("no free loopback ports between {FIRST_PORT} and {end}")))
}

fn preferred_block(dir: &Path) -> u16 {
    if dir.ends_with("pgherd-demo") || dir.ends_with("pgherd/demo") {
        return 0;
    }
    let mut hasher = DefaultHasher::new();
    dir.hash(&mut hasher);
    u16::try_from(hasher.finish() % u64::from(BLOCKS)).unwrap_or_default()
}

fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

fn password() -> Result<String, Failure> {
    random::password().map_err(|error| Failure::new("cannot read /dev/urandom, to make passwords").because(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn programs(dir: &Path) -> Programs {
        fs::write(dir.join("postgres"), "").unwrap();
        Programs { bin_dir: dir.to_owned(), version: "15.0".to_owned() }
    }

    #[test]
    fn a_second_run_keeps_ports_passwords_and_edited_files() {
        let (dir, bin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let workspace = Workspace::claim(dir.path()).unwrap();
        let first = DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        assert!(!first.is_resumed);
        first.plan.mark_as_run(&workspace).unwrap();
        fs::write(workspace.config("herd2"), "# mine\n").unwrap();
        fs::remove_file(workspace.ctl()).unwrap();
        let second = DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        assert!(second.is_resumed && second.notes.is_empty());
        assert_eq!(DemoPlan { has_run: true, ..first.plan }, second.plan);
        assert_eq!(fs::read_to_string(workspace.config("herd2")).unwrap(), "# mine\n");
        assert!(workspace.ctl().exists());

        // The files of a cluster whose store had no login.
        fs::remove_file(workspace.store_login()).unwrap();
        DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        assert!(fs::read_to_string(workspace.config("herd2")).unwrap().contains("username: operator"));
    }

    #[test]
    fn data_of_an_unfinished_bootstrap_is_deleted() {
        let (dir, bin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let workspace = Workspace::claim(dir.path()).unwrap();
        let first = DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        fs::create_dir(workspace.data("herd1")).unwrap();
        fs::write(workspace.config("herd1"), "# mine\n").unwrap();
        let second = DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        assert!(!second.is_resumed && second.notes.len() == 1);
        assert_eq!(first.plan, second.plan);
        assert!(!workspace.data("herd1").exists() && workspace.member("herd1").exists());
        assert_eq!(fs::read_to_string(workspace.config("herd1")).unwrap(), "# mine\n");
    }

    #[test]
    fn a_directory_is_usable_after_a_file_could_not_be_written() {
        let (dir, bin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let workspace = Workspace::claim(dir.path()).unwrap();
        fs::create_dir(workspace.config("herd2")).unwrap();
        assert!(DemoPlan::load_or_create(&workspace, &programs(bin.path())).is_err());
        fs::remove_dir(workspace.config("herd2")).unwrap();
        drop(workspace);
        let workspace = Workspace::claim(dir.path()).unwrap();
        DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        assert!(workspace.config("herd2").is_file());
    }

    #[test]
    fn the_cluster_moves_when_a_port_is_in_use() {
        let (dir, bin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let workspace = Workspace::claim(dir.path()).unwrap();
        let first = DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap().plan;
        first.mark_as_run(&workspace).unwrap();
        let _listener = TcpListener::bind(("127.0.0.1", first.members[1].port)).unwrap();
        let second = DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        assert_ne!(first.store_port, second.plan.store_port);
        assert_eq!(first.superuser_password, second.plan.superuser_password);
        assert!(second.notes[0].contains(&first.members[1].port.to_string()), "{:?}", second.notes);
        let text = fs::read_to_string(workspace.config("herd1")).unwrap();
        assert!(text.contains(&format!("127.0.0.1:{}", second.plan.members[0].port)), "{text}");
    }

    #[test]
    fn only_a_cluster_without_data_gets_other_programs() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [dir, first, second] = dirs.each_ref().map(tempfile::TempDir::path);
        let workspace = Workspace::claim(dir).unwrap();
        let prepare = |bin: &Path| DemoPlan::load_or_create(&workspace, &programs(bin)).unwrap();
        prepare(first);
        let unfinished = prepare(second).plan;
        assert_eq!(unfinished.bin_dir, second);
        let text = fs::read_to_string(workspace.config("herd1")).unwrap();
        assert!(text.contains(second.to_str().unwrap()), "{text}");
        unfinished.mark_as_run(&workspace).unwrap();
        let resumed = prepare(first);
        assert_eq!(resumed.plan.bin_dir, second);
        assert!(resumed.notes[0].contains("--fresh"), "{:?}", resumed.notes);
    }

    #[test]
    fn missing_programs_and_a_damaged_plan_are_reported() {
        let (dir, bin) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let workspace = Workspace::claim(dir.path()).unwrap();
        let made = DemoPlan::load_or_create(&workspace, &programs(bin.path())).unwrap();
        made.plan.mark_as_run(&workspace).unwrap();
        fs::remove_file(bin.path().join("postgres")).unwrap();
        let again =
            |programs: &Programs| DemoPlan::load_or_create(&workspace, programs).map(|_| ()).unwrap_err().to_string();
        let gone = Programs { bin_dir: "/nowhere".into(), version: "15.0".to_owned() };
        assert!(again(&gone).contains("--fresh"));
        fs::write(workspace.plan(), "{").unwrap();
        assert!(again(&gone).contains("damaged"));
    }
}
