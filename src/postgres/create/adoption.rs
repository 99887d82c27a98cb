//! Prepares the data of a server that ran without an agent, for `postgres --single`. That needs neither a password nor
//! an access rule, and is the same for a server that ran and one that was stopped.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_protocol::password::scram_sha_256;
use serde::Deserialize;

use pgherd_config::parameters::is_controlled;

use super::bootstrap::REWIND_FUNCTIONS;
use crate::conf::postgresql::line;

/// Parameters that the agent sets, or that name places of the former configuration.
const REPLACED: [&str; 11] = [
    "config_file",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "ssl",
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_passphrase_command",
    "stats_temp_directory",
    "synchronous_standby_names",
];

/// Those of them that `ALTER SYSTEM` may have set, which would take precedence over the agent's values.
const RESET: [&str; 7] = [
    "hba_file",
    "ident_file",
    "ssl",
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_passphrase_command",
    "synchronous_standby_names",
];

/// Precedes the result in the output of the script.
const MARK: &str = "settings:";

/// Selects an [`OldSettings`]. Only `pg_file_settings` has the parameters of extensions that are not loaded.
const SETTINGS: &str = "json_build_object(\
    'in_files', ARRAY(SELECT ARRAY[name, setting] FROM pg_file_settings \
       WHERE sourcefile NOT LIKE '%/postgresql.auto.conf' AND name IS NOT NULL ORDER BY seqno), \
    'options', ARRAY(SELECT ARRAY[name, current_setting(name)] FROM pg_settings WHERE source = 'command line'), \
    'effective', ARRAY(SELECT ARRAY[name, current_setting(name)] FROM pg_settings \
       WHERE source IN ('configuration file', 'command line')), \
    'slots', ARRAY(SELECT slot_name FROM pg_replication_slots))";

/// The settings of the server, as names and values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct OldSettings {
    /// From `postgresql.conf` and the files that it includes, in their order.
    in_files: Vec<(String, String)>,
    /// From the command line.
    options: Vec<(String, String)>,
    /// Those in force, also by `ALTER SYSTEM`.
    pub effective: Vec<(String, String)>,
    /// The names of the replication slots.
    pub slots: Vec<String>,
}

/// The statements that print the settings and create the agent's roles, one in each line. They can be repeated. `roles`
/// are name and password of the superuser, and of the users for replication and for `pg_rewind`.
pub fn script(roles: [(&str, &str); 3]) -> String {
    let session = [
        "exit_on_error = on",
        "search_path = pg_catalog",
        "default_transaction_read_only = off",
        "synchronous_commit = local",
        "log_statement = none",
        "log_min_duration_statement = -1",
        "log_min_error_statement = panic",
    ];
    let mut lines: Vec<String> = session.iter().map(|setting| format!("SET {setting}")).collect();
    let encoded = format!("encode(convert_to({SETTINGS}::text, 'UTF8'), 'base64')");
    lines.push(format!("SELECT '{MARK}' || translate({encoded}, chr(10), '')"));
    for ((name, password), attribute) in roles.into_iter().zip(["SUPERUSER", "REPLICATION", ""]) {
        let (role, verifier) = (escape_identifier(name), escape_literal(&scram_sha_256(password.as_bytes())));
        lines.push(format!("DO $$BEGIN CREATE ROLE {role}; EXCEPTION WHEN duplicate_object THEN NULL; END$$"));
        lines.push(format!("ALTER ROLE {role} LOGIN {attribute} PASSWORD {verifier}"));
    }
    let rewind = escape_identifier(roles[2].0);
    lines.extend(REWIND_FUNCTIONS.map(|function| format!("GRANT EXECUTE ON FUNCTION {function} TO {rewind}")));
    lines.extend(RESET.map(|name| format!("ALTER SYSTEM RESET {name}")));
    lines.join("\n") + "\n"
}

impl OldSettings {
    /// Finds them in the output of the [`script`].
    pub fn read(output: &str) -> Option<Self> {
        let (encoded, _) = output.rsplit_once(MARK)?.1.split_once('"')?;
        serde_json::from_slice(&BASE64.decode(encoded).ok()?).ok()
    }

    /// The settings that stay, the last one of each name in force.
    pub fn kept(&self) -> impl Iterator<Item = &(String, String)> {
        let is_replaced = |name: &str| is_controlled(name) || REPLACED.contains(&name.to_lowercase().as_str());
        self.in_files.iter().chain(&self.options).filter(move |(name, _)| !is_replaced(name))
    }

    /// A `postgresql.conf` that includes no other file, so that it also works on a replica.
    pub fn to_file(&self) -> String {
        let lines: String = self.kept().map(|(name, value)| line(name, value)).collect();
        format!("# The settings that this server had before `pgherd init`.\n{lines}")
    }
}

/// The entries of `pg_hba.conf` or `pg_ident.conf`, each in one line.
///
/// # Errors
///
/// Returns an entry that refers to another file, which other members would not have.
pub fn entries(text: &str) -> Result<Vec<String>, String> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace("\\\n", "");
    let entries = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let entries: Vec<String> = entries.map(|line| line.replace('\t', " ")).collect();
    let has_file = |line: &&String| {
        let mut words = line.split(['#', '"']).next().unwrap_or_default().split([' ', ',']);
        let is_include = words.next().is_some_and(|it| ["include", "include_dir", "include_if_exists"].contains(&it));
        is_include || words.any(|word| word.starts_with('@'))
    };
    entries.iter().find(has_file).cloned().map_or(Ok(entries), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_work_on_every_member_are_kept() {
        let json = r#"{"in_files": [["work_mem", "8MB"], ["Data_Directory", "/d"], ["port", "1"], ["a.b", "it's"]],
                       "options": [["work_mem", "9MB"]], "effective": [], "slots": []}"#;
        let output = format!("backend> \t 1: ?column? = \"{MARK}{}\"\t(typeid = 25)\nbackend> ", BASE64.encode(json));
        let text = OldSettings::read(&output).unwrap().to_file();
        assert!(text.ends_with("`.\nwork_mem = '8MB'\na.b = 'it''s'\nwork_mem = '9MB'\n"), "{text}");
        assert_eq!(OldSettings::read("backend> "), None);
    }

    #[test]
    fn access_rules_are_read_as_the_server_reads_them() {
        let text = "\u{feff}# all\r\n\r\nlocal\tall all peer # @here\r\nhost all \\\r\n all all ldap ldapsuffix=@a.b";
        assert_eq!(entries(text).unwrap(), ["local all all peer # @here", "host all  all all ldap ldapsuffix=@a.b"]);
        for line in ["include more.conf", "host all bob,@admins all md5"] {
            assert_eq!(entries(line), Err(line.to_owned()));
        }
    }
}
