//! Decides which files with access rules (`pg_hba.conf`, `pg_ident.conf`, `pg_hosts.conf`) are the agent's.

use std::fs;
use std::path::{Path, PathBuf};

use pgherd_config::PostgresConfig;
use pgherd_config::places::{ACCESS_FILES, HOSTS_FILE};

/// Whether `parameter` names another file than the one that the agent writes. That file is the operator's. Blocks.
pub fn is_operators(config: &PostgresConfig, parameter: &str) -> bool {
    let usual = ACCESS_FILES.into_iter().chain([HOSTS_FILE]).find(|(name, _)| *name == parameter).unwrap_or_default().1;
    let usual = Path::new(&config.config_dir).join(usual);
    let named = config.parameters.get(parameter).map(Path::new);
    named.is_some_and(|path| real(path) != real(&usual) && !is_other_members(config, parameter))
}

/// The parameters from the dynamic configuration that name a file of another member. The same file may exist on every
/// host, but not if it is in a data directory. Blocks.
pub fn of_other_members(config: &PostgresConfig) -> Vec<String> {
    config.shared_places.iter().filter(|parameter| is_other_members(config, parameter)).cloned().collect()
}

fn is_other_members(config: &PostgresConfig, parameter: &str) -> bool {
    let path = config.parameters.get(parameter).filter(|_| config.shared_places.contains(parameter)).map(Path::new);
    let Some(directory) = path.and_then(Path::parent) else { return false };
    let is_data_dir = || directory.join("PG_VERSION").exists() && real(directory) != real(Path::new(&config.data_dir));
    !directory.is_dir() || is_data_dir()
}

/// The path without links. The last component may be missing.
fn real(path: &Path) -> PathBuf {
    let of_missing = || Some(fs::canonicalize(path.parent()?).ok()?.join(path.file_name()?));
    fs::canonicalize(path).ok().or_else(of_missing).unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::fixtures::config;

    /// The settings of a member with its data in `root/own`.
    fn settings(root: &Path, hba_file: &Path, is_shared: bool) -> PostgresConfig {
        let data_dir = root.join("own").display().to_string();
        let shared_places = is_shared.then(|| "hba_file".to_owned()).into_iter().collect();
        let path = hba_file.display().to_string();
        PostgresConfig { config_dir: data_dir.clone(), data_dir, shared_places, ..config(&[("hba_file", &path)]) }
    }

    #[test]
    fn a_link_to_the_agents_file_is_no_other_file() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("own")).unwrap();
        std::os::unix::fs::symlink("own", root.path().join("link")).unwrap();
        let is_operators =
            |path: &str| is_operators(&settings(root.path(), &root.path().join(path), false), "hba_file");
        for _ in 0..2 {
            assert_eq!(["link/pg_hba.conf", "link/my.conf", "none/pg_hba.conf"].map(is_operators), [false, true, true]);
            fs::write(root.path().join("own/pg_hba.conf"), "").unwrap();
        }
        std::os::unix::fs::symlink("own/pg_hba.conf", root.path().join("rules")).unwrap();
        assert!(!is_operators("rules"));
    }

    #[test]
    fn a_file_in_the_data_of_another_member_is_not_used() {
        let root = tempfile::tempdir().unwrap();
        for directory in ["own", "other", "etc"] {
            fs::create_dir(root.path().join(directory)).unwrap();
        }
        for directory in ["own", "other"] {
            fs::write(root.path().join(directory).join("PG_VERSION"), "15\n").unwrap();
        }
        for (path, is_shared, is_others) in [
            ("own/my.conf", true, false),
            ("etc/my.conf", true, false),
            ("other/pg_hba.conf", true, true),
            ("on-another-host/pg_hba.conf", true, true),
            ("other/pg_hba.conf", false, false),
        ] {
            let config = settings(root.path(), &root.path().join(path), is_shared);
            assert_eq!(!of_other_members(&config).is_empty(), is_others, "{path}");
            assert_eq!(is_operators(&config, "hba_file"), !is_others, "{path}");
        }
    }
}
