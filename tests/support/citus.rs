//! PostgreSQL with Citus, whose programs `PGHERD_TEST_CITUS` names, or with a stub of it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::harness::{pg_bin, stdout};

pub fn real_citus() -> Option<PathBuf> {
    std::env::var_os("PGHERD_TEST_CITUS").map(PathBuf::from)
}

/// A copy of PostgreSQL's programs below `root`, which finds the stub beside the usual files. Returns the programs.
pub fn install_stub(root: &Path) -> PathBuf {
    let directory = |option: &str| {
        let usual =
            PathBuf::from(stdout(&Command::new(pg_bin().join("pg_config")).arg(option).output().unwrap()).trim());
        (root.join(usual.strip_prefix("/").unwrap()), usual)
    };
    let fill = |(own, usual): &(PathBuf, PathBuf), add: fn(&Path, &Path)| {
        fs::create_dir_all(own).unwrap();
        let entries = fs::read_dir(usual).unwrap().map(|entry| entry.unwrap());
        let new = entries
            .filter(|it| it.file_name() != "extension" && !it.file_name().to_string_lossy().starts_with("citus"));
        new.for_each(|entry| add(&entry.path(), &own.join(entry.file_name())));
    };
    let link = |from: &Path, to: &Path| symlink(from, to).unwrap();
    let (programs, libraries, shared) = (directory("--bindir"), directory("--pkglibdir"), directory("--sharedir"));
    let extensions = (shared.0.join("extension"), shared.1.join("extension"));
    // A program finds its files from its own real path.
    fill(&programs, |from, to| _ = fs::copy(from, to).unwrap());
    [&libraries, &shared, &extensions].into_iter().for_each(|pair| fill(pair, link));
    // Any library will do that can be preloaded.
    link(&libraries.1.join("dict_int.so"), &libraries.0.join("citus.so"));
    fs::write(extensions.0.join("citus.control"), "default_version = '13.2-1'\nschema = pg_catalog\n").unwrap();
    fs::write(extensions.0.join("citus--13.2-1.sql"), include_str!("../fixtures/citus/stub.sql")).unwrap();
    programs.0
}
