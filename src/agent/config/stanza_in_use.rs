//! Keeps a Citus member in the stanza that has its backups.
//!
//! A group archives to `SCOPE-GROUP` by default, but a cluster without groups archives to `SCOPE`, and so do agents
//! that ignore the section `citus`. A change of the name would split the WAL between two archives.

use std::fs;

use serde_json::{Map, Value};

use pgherd_config::Finding;
use pgherd_config::backup::BackupConfig;
use pgherd_postgres::conf::postgresql::main_section;

/// Sets `backup.stanza` to the scope if the member's files show that it archives there. `pgherd join` passes the
/// setting on to new members of the group.
pub(super) fn keep(document: &mut Map<String, Value>) -> Option<Finding> {
    document.get("citus")?.get("group")?;
    let (scope, server) = (document.get("scope")?.as_str()?.to_owned(), document.get("postgresql")?);
    if !document.get("backup")?["stanza"].is_null() || !archives_to(server, &scope)? {
        return None;
    }
    let text = format!(
        "this member keeps the stanza {scope}, which has its backups; a file that you write for a new member or for a \
         restore needs backup.stanza: {scope}"
    );
    document.get_mut("backup")?.as_object_mut()?.insert("stanza".to_owned(), scope.into());
    Some(Finding::warning("backup.stanza", text))
}

/// pgBackRest's file outlives a `reinit`. The server's file also shows the stanza of other engines.
fn archives_to(server: &Value, stanza: &str) -> Option<bool> {
    let data_dir = server["data_dir"].as_str()?;
    let read = |path: String| fs::read_to_string(path).unwrap_or_default();
    let directory = server["config_dir"].as_str().unwrap_or(data_dir);
    let name = server["config_base_name"].as_str().unwrap_or("postgresql");
    let command = main_section(&read(format!("{directory}/{name}.conf"))).remove("archive_command").unwrap_or_default();
    let named = command.strip_suffix(" archive-push %p").and_then(|start| start.rsplit([' ', '=']).next());
    let has_section = read(BackupConfig::pgbackrest_file(data_dir)).lines().any(|line| line == format!("[{stanza}]"));
    Some(named == Some(stanza) || has_section)
}
