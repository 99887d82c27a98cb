//! The configuration files in restored data are those of the original cluster. Their settings must not lead a new
//! cluster to the original's archive or slots.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::PgError;
use crate::citus::restore::check_section;
use crate::conf::{postgresql, write};
use pgherd_config::PostgresConfig;
use pgherd_config::parameters::units;
use pgherd_config::places::base_file_name;

/// Settings that write to an archive.
const ARCHIVING: [&str; 2] = ["archive_command", "archive_library"];

/// Recovery settings that use a slot, or may remove WAL from an archive.
const RECOVERY: [&str; 4] =
    ["archive_cleanup_command", "primary_conninfo", "primary_slot_name", "recovery_end_command"];

/// Commands with which operators switch archiving off.
const HARMLESS: [&str; 9] =
    ["", ":", "cd .", "true", "/bin/true", "/usr/bin/true", "false", "/bin/false", "/usr/bin/false"];

/// Turns these settings into comments, in all files that came with the data. `keeps_recovery`: the bootstrap method has
/// written recovery settings of its own. Blocks.
pub(super) fn disable(config: &PostgresConfig, keeps_recovery: bool) -> Result<(), PgError> {
    let real = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let data_dir = real(Path::new(&config.data_dir));
    let in_config_dir = |name: String| real(&Path::new(&config.config_dir).join(name));
    let main = in_config_dir(format!("{}.conf", config.config_base_name));
    let auto = data_dir.join("postgresql.auto.conf");
    let archives = ARCHIVING.iter().any(|name| config.parameters.get(*name).is_some_and(|value| !value.is_empty()));
    let mut files = vec![in_config_dir(base_file_name(&config.config_base_name)), main.clone(), auto.clone()];
    let mut seen = BTreeSet::new();
    while let Some(path) = files.pop().map(|path| real(&path)) {
        let Some(bytes) = fs::read(&path).ok().filter(|_| seen.insert(path.clone())) else { continue };
        // Other files belong to this host, unless they were put back from their copies in the data.
        if !path.starts_with(&data_dir) && !fs::read(write::copy_of(&path, &data_dir)).is_ok_and(|copy| copy == bytes) {
            continue;
        }
        let is_agents = !postgresql::main_section(&String::from_utf8_lossy(&bytes)).is_empty();
        let is_methods = keeps_recovery && (path == auto || (path == main && !is_agents));
        let mut changed = Vec::new();
        // Comments may have any encoding.
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            let (name, value) = postgresql::setting(&String::from_utf8_lossy(line));
            files.extend(included(&path, &name, &value));
            let is_originals = match name.as_str() {
                // Without a command, the server would keep all WAL.
                "archive_mode" => !archives && units::boolean(&value) != Some(false),
                name if RECOVERY.contains(&name) => !is_methods && !value.is_empty(),
                name => ARCHIVING.contains(&name) && !HARMLESS.contains(&value.as_str()),
            };
            if is_originals {
                changed.extend(b"# of the cluster that was copied: ");
            }
            // The agent writes its own file anew.
            if is_originals && !is_agents {
                tracing::warn!(
                    "{name} in {} is disabled, because it belongs to the cluster that was copied; set what this cluster \
                     needs in its own configuration",
                    path.display()
                );
            }
            changed.extend(line);
        }
        if changed != bytes {
            let replaced = pgherd_io::files::replace(&path, &changed, write::mode_for(&path, &data_dir));
            replaced.map_err(|source| PgError::Io { path: path.display().to_string(), source })?;
        }
    }
    Ok(())
}

/// The files that this setting in `file` includes.
fn included(file: &Path, name: &str, value: &str) -> Vec<PathBuf> {
    let path = file.parent().unwrap_or(file).join(value);
    match name {
        "include" | "include_if_exists" => vec![path],
        "include_dir" => {
            let entries = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
            entries.filter(|path| path.extension().is_some_and(|extension| extension == "conf")).collect()
        }
        _ => Vec::new(),
    }
}

/// Fails if the data were restored from this cluster's own stanza, but are those of a cluster with another name.
/// `source`: the stanza of the backup, if the configuration names one. Blocks.
pub(super) fn check_stanza(config: &PostgresConfig, source: Option<&str>) -> Result<(), PgError> {
    let own = config.backup.as_ref().map(|backup| backup.stanza.as_str());
    let data_dir = Path::new(&config.data_dir);
    let main = data_dir.join(format!("{}.conf", config.config_base_name));
    let text = fs::read_to_string(&main).or_else(|_| fs::read_to_string(write::copy_of(&main, data_dir)));
    let mut settings = postgresql::main_section(&text.unwrap_or_default());
    check_section(config, &settings)?;
    let Some(stanza) = own.filter(|own| source.is_none_or(|source| source == *own)) else { return Ok(()) };
    let usual = config.citus.as_ref().map_or_else(|| config.scope.clone(), |citus| citus.stanza(&config.scope));
    match settings.remove("cluster_name") {
        // A stanza with this cluster's name is its own, whatever the cluster was called before.
        Some(original) if original != config.scope && stanza != usual => Err(PgError::Refused(format!(
            "this cluster would archive to the stanza {stanza} of the cluster {original}; remove backup.stanza, and set \
             bootstrap.backup.stanza to {stanza}"
        ))),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::backup::{BackupConfig, BackupEngine, PgBackRestConfig};
    use pgherd_config::fixtures::config;

    const MAIN: &str = "data/postgresql.conf";
    const BASE: &str = "data/postgresql.base.conf";
    const AUTO: &str = "data/postgresql.auto.conf";

    fn restored(root: &Path, parameters: &[(&str, &str)]) -> PostgresConfig {
        fs::create_dir_all(root.join("data/conf.d")).unwrap();
        let includes = b"# caf\xe9\ninclude_dir 'conf.d'\ninclude = '../host.conf'\ninclude 'postgresql.conf'\n";
        fs::write(root.join(BASE), includes).unwrap();
        fs::write(root.join(MAIN), format!("{}cluster_name = 'original'\n", pgherd_config::places::HEADER)).unwrap();
        let data_dir = root.join("data").display().to_string();
        PostgresConfig { config_dir: data_dir.clone(), data_dir, ..config(parameters) }
    }

    #[test]
    fn no_inherited_setting_leads_to_the_original() {
        let own = [("archive_command", "mine %p")];
        for (file, line, parameters, keeps_recovery, stays) in [
            (AUTO, "archive_command = 'cp %p /a/%f'", &own[..], true, false),
            (AUTO, "archive_command = '''/my cp'' %p'", &[], false, false),
            (AUTO, "archive_library = 'basic_archive'", &own, false, false),
            (BASE, "  Archive_Command 'cp %p /a/%f' # old", &[], true, false),
            (BASE, "archive_mode=always", &[], true, false),
            (BASE, "archive_cleanup_command = 'pg_archivecleanup /a %r'", &[], true, false),
            (BASE, "recovery_end_command = 'rm /a/x'", &[], true, false),
            ("data/conf.d/wal.conf", "archive_command = 'cp %p /a/%f'", &[], false, false),
            (MAIN, "primary_slot_name = 'n1'", &[], true, false),
            (MAIN, "primary_conninfo = 'host=n0'", &[], true, false),
            (AUTO, "primary_slot_name = 'n1'", &[], false, false),
            (AUTO, "primary_conninfo = 'host=n0'", &[], true, true),
            (AUTO, "restore_command = 'cp /a/%f %p'", &[], false, true),
            (AUTO, "archive_mode = 'off'", &[], false, true),
            (AUTO, "archive_command = '/bin/true'", &own, false, true),
            (BASE, "archive_mode = on", &own, false, true),
            (BASE, "#archive_command = 'x'", &[], false, true),
            ("host.conf", "archive_command = 'cp %p /b/%f'", &[], false, true),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (config, path) = (restored(root.path(), parameters), root.path().join(file));
            let before = fs::read(&path).unwrap_or_default();
            fs::write(&path, [&before, line.as_bytes(), b"\n"].concat()).unwrap();
            disable(&config, keeps_recovery).unwrap();
            let after = fs::read(&path).unwrap();
            let last = String::from_utf8_lossy(after.strip_prefix(&before[..]).unwrap()).trim_end().to_owned();
            assert!(last.ends_with(line) && (last == line) == stays, "{file}: {last}");
        }
    }

    #[test]
    fn the_data_of_a_group_begin_no_cluster_without_groups() {
        for (parameters, is_refused) in [(&[][..], true), (&[("citus.local_hostname", "b")], false)] {
            let root = tempfile::tempdir().unwrap();
            let config = restored(root.path(), parameters);
            fs::write(root.path().join(MAIN), format!("{}citus.local_hostname = 'a'\n", pgherd_config::places::HEADER))
                .unwrap();
            assert_eq!(check_stanza(&config, Some("demo-0")).is_err(), is_refused, "{parameters:?}");
        }
    }

    #[test]
    fn a_clone_does_not_share_the_stanza_of_its_original() {
        for (scope, own, source, is_refused) in [
            ("copy", "copy", Some("main"), false),
            ("copy", "main", Some("main"), true),
            ("copy", "main", None, true),
            ("original", "main", None, false),
            ("renamed", "renamed", None, false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let engine = BackupEngine::PgBackRest(PgBackRestConfig::default());
            let backup = Some(BackupConfig { stanza: own.to_owned(), engine });
            let config = PostgresConfig { scope: scope.to_owned(), backup, ..restored(root.path(), &[]) };
            assert_eq!(check_stanza(&config, source).is_err(), is_refused, "{scope} {own} {source:?}");
        }
    }
}
