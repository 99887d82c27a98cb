//! `engine: command`: the operator's commands make, list and restore the backups, and archive WAL.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::command_line;
use crate::reader::Section;
use crate::secret::Secret;

use super::shell_quote;

/// The placeholder for the cluster's name in the repository. It may also be used in the environment.
const STANZA: &str = "{stanza}";

/// The default of `time_limit`.
const TIME_LIMIT: Duration = Duration::from_secs(86_400);

/// Settings that only pgBackRest uses.
const OTHERS: [&str; 6] = ["repository", "encryption_key_file", "process_max", "program", "options", "server"];

/// The commands. Each one must exit with a code other than 0 if it fails.
#[derive(Clone, Debug, PartialEq)]
pub struct BackupCommands {
    /// Makes a backup. Ends when the backup and its WAL are in the repository.
    pub create: CommandTemplate,
    /// Makes a full backup, if `create` does not always do that.
    pub create_full: Option<CommandTemplate>,
    /// Prints the backups as JSON.
    pub list: CommandTemplate,
    /// Copies a backup into an empty directory.
    pub restore: CommandTemplate,
    /// Copies a WAL file into the repository. PostgreSQL runs it.
    pub archive_push: CommandTemplate,
    /// Fetches a WAL file from the repository. PostgreSQL runs it.
    pub archive_get: CommandTemplate,
    /// Deletes the backups beyond the retention policy.
    pub expire: Option<CommandTemplate>,
    /// Verifies the repository.
    pub verify: Option<CommandTemplate>,
    /// Environment variables of all commands, often credentials. They may contain `{stanza}`.
    pub environment: BTreeMap<String, Secret>,
    /// Time limit of the commands that read or write whole backups.
    pub time_limit: Duration,
}

impl BackupCommands {
    /// `None` if a required command is missing or invalid. A finding describes each problem.
    pub(super) fn read(section: &Section<'_>) -> Option<Self> {
        for name in OTHERS.into_iter().filter(|name| section.value(name).is_some()) {
            section.warn(name, format!("backup.{name} is ignored: only the engine pgbackrest uses it"));
        }
        let commands = section.section("commands");
        let optional = |name: &str, known: &[&str]| {
            let command = CommandTemplate::read(&commands.text(name)?, known);
            command.map_err(|why| commands.warn(name, format!("backup.commands.{name} is ignored: {why}"))).ok()
        };
        let required = |name: &str, known: &[&str]| {
            let command = optional(name, known);
            if command.is_none() {
                commands.warn(name, format!("backup.commands.{name} is missing or invalid. No backups are made"));
            }
            command
        };
        let create = required("create", &["data_dir", "type", "stanza"]);
        let list = required("list", &["stanza"]);
        let restore = required("restore", &["backup", "directory", "stanza"]);
        let archive_push = required("archive_push", &["name", "path", "stanza"]);
        let archive_get = required("archive_get", &["name", "path", "stanza"]);
        let time_limit = section.duration("time_limit");
        Some(Self {
            create: create?,
            create_full: optional("create_full", &["data_dir", "type", "stanza"]),
            list: list?,
            restore: restore?,
            archive_push: archive_push?,
            archive_get: archive_get?,
            expire: optional("expire", &["keep_full", "keep_days", "stanza"]),
            verify: optional("verify", &["stanza"]),
            environment: environment(section),
            time_limit: time_limit.filter(|limit| !limit.is_zero()).unwrap_or(TIME_LIMIT),
        })
    }

    /// The environment variables for this cluster in the repository.
    pub fn variables(&self, stanza: &str) -> Vec<(String, String)> {
        let variable = |(name, value): (&String, &Secret)| (name.clone(), value.reveal().replace(STANZA, stanza));
        self.environment.iter().map(variable).collect()
    }

    /// The shell script with which PostgreSQL archives and fetches WAL: `STANZA archive-push PATH` and
    /// `STANZA archive-get NAME PATH`, with paths relative to the data directory. The credentials are in this file,
    /// because every user of the host can see the command lines of processes. `hidden` replaces them.
    pub fn archive_script(&self, hidden: Option<&str>) -> String {
        let export = |(name, value): (&String, &Secret)| {
            let parts = hidden.unwrap_or_else(|| value.reveal()).split(STANZA).map(shell_quote);
            format!("export {name}={}\n", parts.collect::<Vec<_>>().join("\"$1\""))
        };
        let variables: String = self.environment.iter().map(export).collect();
        let push = [("stanza", "\"$1\""), ("name", "\"${3##*/}\""), ("path", "\"$PWD/$3\"")];
        let get = [("stanza", "\"$1\""), ("name", "\"$3\""), ("path", "\"$PWD/$4\"")];
        format!(
            "# Archives and fetches WAL for PostgreSQL. Written by pgherd from section `backup` of its configuration.\n\
             {variables}\
             case \"$2\" in\n\
             archive-push) exec {} ;;\n\
             archive-get) exec {} ;;\n\
             esac\n\
             exit 1\n",
            self.archive_push.shell_text(&push),
            self.archive_get.shell_text(&get)
        )
    }
}

fn environment(section: &Section<'_>) -> BTreeMap<String, Secret> {
    let mut variables = section.text_map("environment");
    variables.retain(|name, _| {
        let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            && !name.starts_with(|c: char| c.is_ascii_digit())
            && !name.is_empty();
        // The agent finds the programs that it has started by a variable with this prefix.
        let is_usable = is_name && !name.starts_with("PGHERD_");
        if !is_usable {
            section.warn("environment", format!("backup.environment.{name} is ignored: choose another name"));
        }
        is_usable
    });
    variables.into_iter().map(|(name, value)| (name, Secret::new(value))).collect()
}

/// A command, split into words. Each word consists of text and placeholders, so that a value can neither add a word nor
/// contain a placeholder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandTemplate(Vec<Vec<Part>>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Text(String),
    /// The name of a placeholder.
    Value(String),
}

impl CommandTemplate {
    /// Parses a command that may contain the placeholders `known`.
    ///
    /// # Errors
    ///
    /// Fails if the command is empty, a quote is not closed, or a placeholder is unknown.
    pub fn read(text: &str, known: &[&str]) -> Result<Self, String> {
        let words: Vec<Vec<Part>> = command_line::split(text)?.iter().map(|word| parts(word)).collect();
        if words.is_empty() {
            return Err("it names no program".to_owned());
        }
        let unknown = words.iter().flatten().find_map(|part| match part {
            Part::Value(name) if !known.contains(&name.as_str()) => Some(name),
            Part::Value(_) | Part::Text(_) => None,
        });
        match unknown {
            Some(name) => Err(format!("{{{name}}} is unknown; there is {{{}}}", known.join("}, {"))),
            None => Ok(Self(words)),
        }
    }

    /// The words with the values of the placeholders.
    ///
    /// # Errors
    ///
    /// Fails with the name of a placeholder that has no value.
    pub fn words(&self, values: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let text = |part: &Part| match part {
            Part::Text(text) => Ok(text.clone()),
            Part::Value(name) => match values.iter().find(|(known, _)| known == name) {
                Some((_, value)) => Ok((*value).to_owned()),
                None => Err(name.clone()),
            },
        };
        self.0.iter().map(|word| word.iter().map(text).collect()).collect()
    }

    /// The command for a shell. `values` are the shell's expressions for the placeholders, in double quotes.
    fn shell_text(&self, values: &[(&str, &str)]) -> String {
        let text = |part: &Part| match part {
            Part::Text(text) => shell_quote(text),
            Part::Value(name) => {
                let value = values.iter().find(|(known, _)| known == name);
                value.map(|(_, value)| (*value).to_owned()).unwrap_or_default()
            }
        };
        let word = |word: &Vec<Part>| word.iter().map(text).collect::<String>();
        self.0.iter().map(word).collect::<Vec<_>>().join(" ")
    }
}

/// Splits a word at its placeholders: names in braces. Other braces are text.
fn parts(word: &str) -> Vec<Part> {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    let (mut parts, mut text, mut rest) = (Vec::new(), String::new(), word);
    while let Some((before, after)) = rest.split_once('{') {
        text.push_str(before);
        match after.split_once('}') {
            Some((name, after)) if is_name(name) => {
                if !text.is_empty() {
                    parts.push(Part::Text(std::mem::take(&mut text)));
                }
                parts.push(Part::Value(name.to_owned()));
                rest = after;
            }
            _ => {
                text.push('{');
                rest = after;
            }
        }
    }
    text.push_str(rest);
    // An empty word is a word, too.
    if !text.is_empty() || parts.is_empty() {
        parts.push(Part::Text(text));
    }
    parts
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::reader::Findings;

    /// Reads a section `backup`. Returns the messages of the findings, too.
    fn read(section: &Value) -> (Option<BackupCommands>, String) {
        let findings = Findings::default();
        let document = json!({ "backup": section });
        let commands = BackupCommands::read(&Section::top(document.as_object().unwrap(), &findings).section("backup"));
        let messages: Vec<String> = findings.into_vec().into_iter().map(|finding| finding.message).collect();
        (commands, messages.join("\n"))
    }

    fn section() -> Value {
        json!({
            "commands": {
                "create": "wal-g backup-push {data_dir}", "list": "wal-g backup-list --detail --json",
                "restore": "wal-g backup-fetch {directory} {backup}", "archive_push": "wal-g wal-push {path}",
                "archive_get": "get --from='{\"a\": 1}' --name={name} \"it's\" '' {path}",
            },
            "environment": {"PREFIX": "/it's/{stanza}/x", "PLAIN": "a"},
        })
    }

    #[test]
    fn a_value_stays_one_word() {
        let (commands, messages) = read(&section());
        let commands = commands.unwrap();
        assert_eq!((messages.as_str(), commands.time_limit), ("", TIME_LIMIT));
        let words = commands.restore.words(&[("directory", "/a b; {backup}"), ("backup", "$(x) 'y'")]).unwrap();
        assert_eq!(words, ["wal-g", "backup-fetch", "/a b; {backup}", "$(x) 'y'"]);
        assert_eq!(commands.restore.words(&[("directory", "/a")]).unwrap_err(), "backup");
        assert_eq!(commands.variables("demo")[1], ("PREFIX".to_owned(), "/it's/demo/x".to_owned()));
    }

    #[test]
    fn the_archive_script_passes_values_unchanged() {
        let root = tempfile::tempdir().unwrap();
        let mut section = section();
        section["commands"]["archive_push"] = "printf '%s|' \"it's\" {name} {path} '' --to={stanza}".into();
        section["commands"]["archive_get"] = "sh -c 'printf %s \"$PREFIX $1\"' - {name}".into();
        let commands = read(&section).0.unwrap();
        let script = root.path().join("script");
        std::fs::write(&script, commands.archive_script(None)).unwrap();
        let run = |args: &[&str]| {
            let program = std::process::Command::new("sh").arg(&script).args(args).current_dir(root.path()).output();
            String::from_utf8(program.unwrap().stdout).unwrap()
        };
        let directory = root.path().canonicalize().unwrap().display().to_string();
        let pushed = run(&["my demo", "archive-push", "pg_wal/0 1"]);
        assert_eq!(pushed, format!("it's|0 1|{directory}/pg_wal/0 1||--to=my demo|"));
        assert_eq!(run(&["$HOME", "archive-get", "0 2", "x"]), "/it's/$HOME/x 0 2");
        let shown = commands.archive_script(Some("***"));
        assert!(shown.contains("export PREFIX='***'") && !shown.contains("/x"), "{shown}");
    }

    #[test]
    fn unusable_commands_are_reported() {
        let with = |name: &str, value: Value| {
            let mut section = section();
            section["commands"][name] = value;
            read(&section)
        };
        let (commands, messages) = with("list", Value::Null);
        assert!(commands.is_none() && messages.contains("backup.commands.list is missing"), "{messages}");
        let (commands, messages) = with("restore", "x {target}".into());
        let expected = "{target} is unknown; there is {backup}, {directory}, {stanza}";
        assert!(commands.is_none() && messages.contains(expected), "{messages}");
        let (commands, messages) = with("verify", "x 'y".into());
        assert!(commands.unwrap().verify.is_none() && messages.contains("a single quote is not closed"), "{messages}");
        let mut section = section();
        section["environment"] = json!({"A=B": "1", "PGHERD_FILLS": "2", "OK": "3"});
        section["repository"] = "/b".into();
        let (commands, messages) = read(&section);
        assert_eq!(commands.unwrap().environment.into_keys().collect::<Vec<_>>(), ["OK"]);
        assert!(messages.lines().count() == 3 && messages.contains("backup.repository is ignored"), "{messages}");
    }
}
