//! The guide's reference of all settings. Its text is `settings/page.txt`: Markdown, in which a paragraph that begins
//! with `@` becomes a table.
//!
//! ```text
//! @ file etcd3 etcd
//! port | integer | `2379` | The port of servers that name none.
//! hosts_file* | path | | A file with further servers.
//! ```
//!
//! The first line has the place of the settings, and the sections that have them. The place is `file`, `dynamic` or
//! `both`, or `keys` for names that `config::ignored::names` does not list. Each other line has a name, a type, a
//! default and an effect. `*` marks a setting that Patroni does not have. Variables and twins are added from the code.
//!
//! The tests compare the names with those of the code, and so each default that is a single value in backticks.

use std::collections::BTreeSet;

use pgherd_config::overlay::{self, EnvVars};
use pgherd_config::secret_settings::has_twin;

const TEXT: &str = include_str!("settings/page.txt");

/// Returns the page `reference/settings.md` of the guide.
pub(super) fn page() -> String {
    let variables = variables();
    let paragraph = |text: &str| match SettingsTable::read(text) {
        Some(table) => table.markdown(&variables),
        None => text.to_owned(),
    };
    TEXT.trim_end().split("\n\n").map(paragraph).collect::<Vec<_>>().join("\n\n") + "\n"
}

/// The names of all variables. Those for the login of etcd are read only beside another one of their section.
fn variables() -> BTreeSet<String> {
    let hosts = ["PATRONI_ETCD_HOST", "PATRONI_ETCD3_HOST"].map(|name| (name.to_owned(), "host".to_owned()));
    overlay::variable_names(&EnvVars::from(hosts))
}

/// A paragraph of the text that describes settings.
struct SettingsTable<'a> {
    place: &'a str,
    /// Never empty. The top level is the empty string.
    sections: Vec<&'a str>,
    settings: Vec<DescribedSetting<'a>>,
}

/// A line of such a paragraph. Missing cells are empty.
struct DescribedSetting<'a> {
    name: &'a str,
    is_addition: bool,
    kind: &'a str,
    default: &'a str,
    effect: &'a str,
}

impl<'a> SettingsTable<'a> {
    /// `None`: the paragraph is plain Markdown.
    fn read(paragraph: &'a str) -> Option<Self> {
        let mut lines = paragraph.strip_prefix("@ ")?.lines();
        let head = lines.next()?;
        let (place, sections) = head.split_once(' ').unwrap_or((head, ""));
        Some(Self {
            place,
            sections: sections.split(' ').collect(),
            settings: lines.map(DescribedSetting::read).collect(),
        })
    }

    fn markdown(&self, variables: &BTreeSet<String>) -> String {
        let row = |setting: &DescribedSetting<'_>| {
            let mut effect = vec![setting.effect.to_owned()];
            if setting.is_addition {
                effect.push("*Not in Patroni.*".to_owned());
            }
            if matches!(self.place, "file" | "both") {
                let path = setting.path(self.sections[0]);
                effect.extend(twin(&path).map(|name| format!("From a file: `{name}`.")));
                effect.extend(variables.get(&variable(&path)).map(|name| format!("Variable: `{name}`.")));
            }
            format!("| `{}` | {} | {} | {} |", setting.name, setting.kind, setting.default, effect.join(" "))
        };
        let rows: Vec<String> = self.settings.iter().map(row).collect();
        format!("| Setting | Type | Default | Effect |\n|---|---|---|---|\n{}", rows.join("\n"))
    }
}

impl<'a> DescribedSetting<'a> {
    fn read(line: &'a str) -> Self {
        let mut cells = line.splitn(4, '|').map(str::trim);
        let [name, kind, default, effect] = [(); 4].map(|()| cells.next().unwrap_or_default());
        Self { name: name.trim_end_matches('*'), is_addition: name.ends_with('*'), kind, default, effect }
    }

    /// The keys of the setting in this section, joined by dots.
    fn path(&self, section: &str) -> String {
        if section.is_empty() { self.name.to_owned() } else { format!("{section}.{}", self.name) }
    }
}

/// The name that the variable of a setting has, if there is one.
fn variable(path: &str) -> String {
    let path = path.trim_start_matches("postgresql.authentication.");
    let path = path.replace(".authentication.", ".").replace(".bin_name.", ".bin.");
    format!("PATRONI_{}", path.replace('.', "_").to_uppercase())
}

/// The key that names a file with the setting's secret, or with that of an entry if the setting is a mapping.
fn twin(path: &str) -> Option<String> {
    let secret = [path.to_owned(), format!("{path}.NAME")].into_iter().find(|secret| has_twin(secret))?;
    Some(format!("{}_file", secret.rsplit('.').next()?))
}

#[cfg(test)]
mod tests;
