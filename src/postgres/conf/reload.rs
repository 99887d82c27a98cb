//! Compares changed parameters with a running server: whether they need a reload, a restart, or neither.

use std::collections::{BTreeMap, BTreeSet};

use pgherd_cluster::PendingValue;
use pgherd_config::parameters::{is_controlled, is_recovery_parameter, units};

/// A parameter of the running server, from `pg_settings`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerParameter {
    /// The name in lower case.
    pub name: String,
    /// The value in the base unit.
    pub setting: String,
    /// The value as `SHOW` prints it.
    pub shown: String,
    /// The base unit. Empty: none.
    pub unit: String,
    /// The type: `bool`, `integer`, `real`, `enum` or `string`.
    pub kind: String,
    /// `postmaster`: a change needs a restart. `internal`: cannot be set.
    pub context: String,
    /// The source of the value: `configuration file`, `command line`, ….
    pub source: String,
    /// The configuration file that the value comes from. Empty: none.
    pub source_file: String,
    /// The configuration files contain another value, which needs a restart.
    pub is_pending: bool,
    /// The agent's session or user has its own value, which hides the one in the configuration files.
    pub is_hidden: bool,
}

/// Parameters that contain a list of names. Blanks, unnecessary quotes and the case of unquoted names do not matter.
const NAME_LISTS: [&str; 4] = ["datestyle", "log_destination", "search_path", "temp_tablespaces"];

impl ServerParameter {
    /// Whether two values of this parameter are equivalent.
    pub fn is_same(&self, one: &str, other: &str) -> bool {
        let unit = Some(self.unit.as_str()).filter(|unit| !unit.is_empty());
        one == other
            || units::is_same(&self.kind, unit, one, other)
            || (NAME_LISTS.contains(&self.name.as_str()) && names(one) == names(other))
    }

    /// Whether the server uses this value.
    fn is_in_force(&self, value: &str) -> bool {
        let is_automatic = self.name == "wal_buffers" && value.trim() == "-1";
        !self.is_hidden && (is_automatic || self.is_same(&self.setting, value))
    }
}

/// The names in a list, parsed like PostgreSQL does.
fn names(list: &str) -> Vec<String> {
    let mut is_quoted = false;
    let parts = list.split(|c: char| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let name = |part: &str| match part.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => part.to_lowercase(),
    };
    parts.map(|part| name(part.trim())).collect()
}

/// What a change of parameters requires.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ParameterChanges {
    /// The file must be rewritten.
    pub is_any: bool,
    /// The server reads one of the changed parameters only at its start.
    pub may_need_restart: bool,
    /// One log line for each changed parameter.
    pub lines: Vec<String>,
    /// Parameters that need a restart.
    pub pending: BTreeMap<String, PendingValue>,
}

/// Compares the wanted parameters with those last written (`before`), and with the running server.
pub fn changes(
    wanted: &BTreeMap<String, String>,
    before: &BTreeMap<String, String>,
    live: &[ServerParameter],
) -> ParameterChanges {
    let mut found = ParameterChanges::default();
    let by_name: BTreeMap<&str, &ServerParameter> = live.iter().map(|live| (live.name.as_str(), live)).collect();
    let (wanted, before) = (by_lower_name(wanted), by_lower_name(before));
    let names: BTreeSet<&String> = wanted.keys().chain(before.keys()).collect();
    for name in names {
        if is_recovery_parameter(name) || name == "hot_standby" {
            continue;
        }
        let (new, old) = (wanted.get(name).copied(), before.get(name).copied());
        match by_name.get(name.as_str()) {
            Some(live) => compare_live(&mut found, live, new, old),
            // The server does not know parameters of extensions that are not loaded, so only the written values can be
            // compared.
            None if name.contains('.') && new != old => found.add(name, &quoted(old), new, false),
            None => {}
        }
    }
    found
}

/// Parameter names are case-insensitive: `DateStyle` is `datestyle`.
fn by_lower_name(parameters: &BTreeMap<String, String>) -> BTreeMap<String, &str> {
    parameters.iter().map(|(name, value)| (name.to_lowercase(), value.as_str())).collect()
}

fn quoted(value: Option<&str>) -> String {
    value.map_or("None".to_owned(), |value| format!("'{value}'"))
}

impl ParameterChanges {
    fn add(&mut self, name: &str, old: &str, new: Option<&str>, needs_restart: bool) {
        let restart = if needs_restart { " (restart might be required)" } else { "" };
        self.lines.push(format!("Changed {name} from {old} to {}{restart}", quoted(new)));
        self.is_any = true;
        self.may_need_restart |= needs_restart;
    }
}

fn compare_live(found: &mut ParameterChanges, live: &ServerParameter, new: Option<&str>, old: Option<&str>) {
    if live.context == "internal" {
        return;
    }
    match (new, old) {
        (None, None) => {}
        // The value was changed and set back before a restart. The file still contains the other value.
        (Some(new), _) if live.is_in_force(new) => {
            found.is_any |= old.is_some_and(|old| !live.is_in_force(old) && !live.is_same(new, old));
        }
        // The file contains an equivalent value. If the server shows another one, it has a reason for that.
        (Some(new), Some(old)) if live.is_same(new, old) => {}
        (new, old) => {
            let needs_restart = live.context == "postmaster";
            let shown = if live.is_hidden { quoted(old) } else { quoted(Some(&live.shown)) };
            found.add(&live.name, &shown, new, needs_restart);
            // If the parameter was removed, the server shows the new value only after the reload.
            if let (true, Some(new)) = (needs_restart, new) {
                let value = PendingValue { old_value: live.shown.clone(), new_value: new.to_owned() };
                found.pending.insert(live.name.clone(), value);
            }
        }
    }
}

/// The parameters that a server has, although this agent did not start it. They count as those last written. `written`:
/// the parameters in `postgresql.conf` by lower-case name, if the server has loaded that file.
pub fn adopted_parameters(
    live: &[ServerParameter],
    config_file: &str,
    written: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let of = |live: &ServerParameter| {
        let is_given = matches!(live.source.as_str(), "command line" | "environment variable");
        let is_own = matches!(live.name.as_str(), "listen_addresses" | "port" | "cluster_name");
        let is_internal = live.context == "internal" || matches!(live.name.as_str(), "config_file" | "data_directory");
        let written_value = written.get(&live.name).filter(|_| live.is_hidden || live.source_file == config_file);
        let is_ours =
            is_given || written_value.is_some() || live.source_file == config_file || is_controlled(&live.name);
        (!is_own && !is_internal && is_ours).then(|| written_value.unwrap_or(&live.shown).clone())
    };
    let known: BTreeSet<&str> = live.iter().map(|live| live.name.as_str()).collect();
    let of_extensions = written.iter().filter(|(name, _)| name.contains('.') && !known.contains(name.as_str()));
    let mut taken: BTreeMap<String, String> =
        live.iter().filter_map(|live| Some((live.name.clone(), of(live)?))).collect();
    taken.extend(of_extensions.map(|(name, value)| (name.clone(), value.clone())));
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn live(name: &str, setting: &str, unit: &str, kind: &str, context: &str) -> ServerParameter {
        ServerParameter {
            name: name.to_owned(),
            setting: setting.to_owned(),
            shown: setting.to_owned(),
            unit: unit.to_owned(),
            kind: kind.to_owned(),
            context: context.to_owned(),
            source: "configuration file".to_owned(),
            source_file: "/data/postgresql.conf".to_owned(),
            is_pending: false,
            is_hidden: false,
        }
    }

    fn server() -> Vec<ServerParameter> {
        vec![
            live("shared_buffers", "16384", "8kB", "integer", "postmaster"),
            live("work_mem", "4096", "kB", "integer", "user"),
            live("wal_buffers", "512", "8kB", "integer", "postmaster"),
            live("wal_level", "replica", "", "enum", "postmaster"),
            live("block_size", "8192", "", "integer", "internal"),
        ]
    }

    #[test]
    fn equivalent_values_are_no_change() {
        let wanted = map(&[
            ("shared_buffers", "128MB"),
            ("work_mem", "4MB"),
            ("wal_buffers", "-1"),
            ("wal_level", "Replica"),
            ("block_size", "1"),
            ("unknown_thing", "1"),
            ("hot_standby", "off"),
        ]);
        assert_eq!(changes(&wanted, &wanted, &server()), ParameterChanges::default());
    }

    #[test]
    fn changes_are_logged_and_may_need_a_restart() {
        let (before, wanted) =
            (map(&[("work_mem", "4MB"), ("shared_buffers", "128MB")]), map(&[("shared_buffers", "256MB")]));
        let found = changes(&wanted, &before, &server());
        assert!(found.is_any);
        let expected = [
            "Changed shared_buffers from '16384' to '256MB' (restart might be required)",
            "Changed work_mem from '4096' to None",
        ];
        assert_eq!(found.lines, expected);
        let value = PendingValue { old_value: "16384".to_owned(), new_value: "256MB".to_owned() };
        assert_eq!(found.pending, [("shared_buffers".to_owned(), value)].into());
    }

    #[test]
    fn a_reverted_value_needs_no_restart() {
        let (before, wanted) = (map(&[("shared_buffers", "256MB")]), map(&[("shared_buffers", "128MB")]));
        let found = changes(&wanted, &before, &server());
        assert!(found.is_any && found.pending.is_empty());
    }

    #[test]
    fn hidden_values_are_compared_with_the_file() {
        let hidden =
            [ServerParameter { is_hidden: true, ..live("statement_timeout", "2000", "ms", "integer", "user") }];
        let of = |value: &str| map(&[("statement_timeout", value)]);
        assert_eq!(changes(&of("2s"), &map(&[]), &hidden).lines, ["Changed statement_timeout from None to '2s'"]);
        assert_eq!(changes(&of("60s"), &of("1min"), &hidden), ParameterChanges::default());
        assert_eq!(changes(&map(&[]), &of("2s"), &hidden).lines, ["Changed statement_timeout from '2s' to None"]);
    }

    #[test]
    fn name_lists_are_compared_as_postgresql_parses_them() {
        let row = live("search_path", "\"$user\", public", "", "string", "user");
        assert!(row.is_same("\"$user\", public", "\"$user\",\"public\""));
        assert!(!row.is_same("public", "\"Public\"") && !row.is_same("a,b", "\"a,b\"") && row.is_same("A", "a"));
        assert!(!live("archive_command", "", "", "string", "sighup").is_same("cp a, b", "cp a,b"));
    }

    #[test]
    fn extension_parameters_are_compared_with_the_file() {
        let (before, wanted) = (map(&[("x.y", "1")]), map(&[("x.y", "2")]));
        assert_eq!(changes(&wanted, &before, &server()).lines, ["Changed x.y from '1' to '2'"]);
        assert!(!changes(&wanted, &wanted, &server()).is_any);
    }

    #[test]
    fn parameters_of_a_running_server_are_adopted() {
        let mut rows = server();
        rows.push(ServerParameter {
            source_file: "/data/other.conf".to_owned(),
            ..live("a", "1", "", "integer", "user")
        });
        rows.push(ServerParameter {
            source: "command line".to_owned(),
            source_file: String::new(),
            ..live("max_connections", "100", "", "integer", "postmaster")
        });
        rows.push(ServerParameter {
            source: "command line".to_owned(),
            ..live("port", "1", "", "integer", "postmaster")
        });
        rows.push(ServerParameter {
            is_hidden: true,
            source: "client".to_owned(),
            ..live("search_path", "x", "", "string", "user")
        });
        rows.last_mut().unwrap().source_file.clear();
        let take = |written: &[(&str, &str)]| adopted_parameters(&rows, "/data/postgresql.conf", &map(written));
        let (taken, of_rows) =
            (take(&[]), ["max_connections", "shared_buffers", "wal_buffers", "wal_level", "work_mem"]);
        assert_eq!(taken.keys().collect::<Vec<_>>(), of_rows);
        // If the server has loaded the file, the values are as written there.
        let taken = take(&[("work_mem", "4MB"), ("search_path", "y"), ("a", "2"), ("x.y", "3"), ("port", "4")]);
        assert_eq!((&*taken["work_mem"], &*taken["search_path"], &*taken["x.y"]), ("4MB", "y", "3"));
        assert_eq!(taken.len(), of_rows.len() + 2);
    }
}
