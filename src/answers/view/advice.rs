//! Advice as a value. A command is a list of words, which is quoted once, when it is printed.

use std::fmt;

use pgherd_config::backup::shell_quote;

use super::groups::Groups;

const CTL: &str = "pgherdctl";

/// One thing that an operator can do. It is printed as `LEAD: on HOST: COMMAND   (REMARK)`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    lead: Option<String>,
    host: Option<String>,
    commands: Vec<Vec<String>>,
    remark: Option<String>,
}

impl Step {
    /// Advice that no command carries out.
    pub fn say(text: impl Into<String>) -> Self {
        Self::default().lead(text)
    }

    /// A program with its arguments.
    pub fn run(words: &[&str]) -> Self {
        Self { commands: vec![words.iter().map(|word| (*word).to_owned()).collect()], ..Self::default() }
    }

    /// Says when the command is right, or what has to be done before it.
    #[must_use]
    pub fn lead(self, text: impl Into<String>) -> Self {
        Self { lead: Some(text.into()), ..self }
    }

    /// The command must run on the host of this member.
    #[must_use]
    pub fn on(self, member: &str) -> Self {
        Self { host: Some(member.to_owned()), ..self }
    }

    /// Says what the command does or costs.
    #[must_use]
    pub fn remark(self, text: impl Into<String>) -> Self {
        Self { remark: Some(text.into()), ..self }
    }

    /// Adds the commands of `other`, which run if these have succeeded.
    #[must_use]
    pub fn then(mut self, other: Self) -> Self {
        self.commands.extend(other.commands);
        self
    }

    /// The step for a line that goes on after it, so that a semicolon ends the command.
    pub fn inline(&self) -> String {
        let plain = Self { remark: None, ..self.clone() }.to_string();
        self.remark.iter().fold(plain, |text, remark| format!("{text}; {remark}"))
    }

    /// The words of each command.
    pub fn commands(&self) -> &[Vec<String>] {
        &self.commands
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |words: &Vec<String>| Vec::from_iter(words.iter().map(|word| shell_quote(word))).join(" ");
        let commands = Vec::from_iter(self.commands.iter().map(quoted)).join(" && ");
        let host = self.host.as_ref().map(|host| format!("on {host}"));
        let parts = [self.lead.clone(), host, Some(commands).filter(|commands| !commands.is_empty())];
        f.write_str(&Vec::from_iter(parts.into_iter().flatten()).join(": "))?;
        self.remark.iter().try_for_each(|remark| write!(f, "   ({remark})"))
    }
}

/// The cluster, and the Citus group, that advised commands work on.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// The cluster's name.
    pub cluster: &'a str,
    /// A command names a single group. Otherwise it would work on the group of the operator's configuration.
    pub groups: Groups,
}

impl Target<'_> {
    /// `pgherdctl SUBCOMMAND CLUSTER ARGUMENTS`.
    pub fn ctl(self, subcommand: &'static str, arguments: &[&str]) -> Step {
        let group = match self.groups {
            Groups::One(group) => Some(group.to_string()),
            Groups::Plain | Groups::All => None,
        };
        let group = Vec::from_iter(group.iter().flat_map(|group| ["--group", group]));
        let (subcommand, cluster) = (Vec::from_iter(subcommand.split(' ')), vec![self.cluster]);
        let target = match subcommand[0] {
            // These commands always work on all groups.
            "group" | "rotate" => cluster,
            // This command takes no option between its two names.
            "forget" => [group, cluster].concat(),
            _ => [cluster, group].concat(),
        };
        Step::run(&[&[CTL], &subcommand[..], &target[..], arguments].concat())
    }

    /// Changes one setting of the dynamic configuration. `assignment` is `NAME=VALUE`.
    pub fn set(self, assignment: &str) -> Step {
        self.ctl("edit-config", &["-s", assignment])
    }

    /// Takes the last change of the dynamic configuration back.
    pub fn undo(self) -> Step {
        self.ctl("edit-config", &["--undo"])
    }

    /// Runs statements on the server of a member, each in a transaction of its own.
    pub fn sql_on(self, member: &str, statements: &[&str]) -> Step {
        self.sql(&["-m", member], statements)
    }

    /// Returns the step that runs `statements` in a database of the leader.
    pub fn sql_in(self, database: &str, statements: &[&str]) -> Step {
        // `psql` would take such a name for the address of another server, and send the password there.
        let escaped = format!("dbname='{}'", database.replace('\\', r"\\").replace('\'', r"\'"));
        let is_plain = !database.contains(['=', ':']) && !database.starts_with('-');
        self.sql(&["-d", if is_plain { database } else { &escaped }], statements)
    }

    fn sql(self, options: &[&str], statements: &[&str]) -> Step {
        // Roles, databases and settings have no schema.
        let uses_path =
            statements.iter().any(|statement| statement.contains("SELECT") || statement.contains("FUNCTION"));
        let statements = uses_path.then_some(ONLY_CATALOG).into_iter().chain(statements.iter().copied());
        let statements = Vec::from_iter(statements.flat_map(|statement| ["-c", statement]));
        self.ctl("psql", &[options, &["--"], &statements[..]].concat())
    }
}

/// Precedes the statements that a superuser is advised to run, so that no name in them means an object of a user.
pub const ONLY_CATALOG: &str = "SET search_path = pg_catalog";

/// A name from outside as an identifier of SQL.
pub fn sql_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A text from outside as a constant of SQL. Dollar quotes stay readable within the quotes of a shell.
pub fn sql_text(text: &str) -> String {
    let mut tag = String::new();
    while format!("{text}$").contains(&format!("${tag}$")) {
        tag.push('q');
    }
    format!("${tag}${text}${tag}$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_its_group_and_keeps_foreign_words_as_text() {
        let (plain, worker) =
            (Target { cluster: "my db", groups: Groups::Plain }, Target { cluster: "c", groups: Groups::One(2) });
        for (step, expected) in [
            (plain.ctl("explain", &["a; b"]), "pgherdctl explain 'my db' 'a; b'"),
            (worker.ctl("backup list", &[]), "pgherdctl backup list c --group 2"),
            (worker.ctl("forget", &["a"]).lead("if it is gone"), "if it is gone: pgherdctl forget --group 2 c a"),
            (worker.ctl("group list", &[]), "pgherdctl group list c"),
            (Step::run(&["a"]).then(Step::run(&["b"])).on("h").remark("slow"), "on h: a && b   (slow)"),
        ] {
            assert_eq!(step.to_string(), expected);
        }
        assert_eq!(plain.sql_in("' host=far", &[]).commands()[0][4], r"dbname='\' host=far'");
        assert_eq!(["a'b", "a$", "$$;$q$"].map(sql_text), ["$$a'b$$", "$q$a$$q$", "$qq$$$;$q$$qq$"]);
    }
}
