//! Properties of commands and arguments that clap does not have. They are attributes beside the definition, so that a
//! new command is complete in its own file:
//!
//! ```ignore
//! #[derive(clap::Args)]
//! #[command(add = Features::CHANGE)]
//! struct PauseArgs {
//!     #[arg(long, add = Completion::Member)]
//!     member: Option<String>,
//! }
//! ```

use clap::builder::{ArgExt, CommandExt};
use clap::{ArgMatches, Command};

/// What a command needs and which common options it has. A test fails for a command without this attribute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Features {
    /// Without a cluster name, the command works on the configured cluster, or on the only one of the namespace.
    pub finds_cluster: bool,
    /// The command reports an outcome instead of data.
    pub reports: bool,
    /// The command has `--dry-run`: it prints the requests instead of sending them.
    pub dry_run: bool,
    /// The command has `--wait`: it waits until every member runs and replicates again.
    pub wait: bool,
    /// The command has `--role`, `--member`, `--check` and `--member-url`.
    pub lists_members: bool,
    /// The command has `--member-url`, for a host that has a login and no access to the DCS.
    pub is_remote: bool,
    /// The command has the exit codes of a monitoring plugin and prints errors to stdout, too.
    pub is_plugin: bool,
    /// patronictl does not have the command.
    pub is_extension: bool,
    /// What `--yes` answers.
    pub asks: Asks,
}

/// What a command asks before it changes something.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Asks {
    /// If it changes something, it still accepts `--yes`, for scripts.
    #[default]
    Nothing,
    /// Questions. Its `--force`, if it has one, also overrides safety checks.
    Questions,
    /// Questions, and it has no checks that `--force` could override.
    OnlyQuestions,
    /// The cluster's name, because it deletes data.
    ClusterName,
}

impl CommandExt for Features {}

impl Features {
    /// For a command that shows all clusters when none is named, or that needs no cluster.
    pub const ANY: Self = Self {
        finds_cluster: false,
        reports: false,
        dry_run: false,
        wait: false,
        lists_members: false,
        is_remote: false,
        is_plugin: false,
        is_extension: false,
        asks: Asks::Nothing,
    };

    /// For a command that shows data of one cluster.
    pub const SHOW: Self = Self { finds_cluster: true, ..Self::ANY };

    /// For a command that changes a cluster.
    pub const CHANGE: Self = Self { reports: true, dry_run: true, ..Self::SHOW };

    /// The same features for a command that patronictl does not have.
    pub const fn pgherdctl_only(self) -> Self {
        Self { is_extension: true, ..self }
    }

    /// The same features for a command that asks this.
    pub const fn asking(self, asks: Asks) -> Self {
        Self { asks, ..self }
    }

    /// Whether patronictl has neither this command nor any command of this group.
    pub fn is_pgherdctl_only(command: &Command) -> bool {
        match command.has_subcommands() {
            true => command.get_subcommands().all(Self::is_pgherdctl_only),
            false => command.get::<Self>().is_some_and(|features| features.is_extension),
        }
    }
}

/// Marks an argument that patronictl does not have, in a command that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PgherdctlOnly;

impl ArgExt for PgherdctlOnly {}

/// The source of an argument's values for shell completion. An argument without this attribute and without a list of
/// possible values is free text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Completion {
    /// File names, which the shell completes.
    Files,
    /// Contexts of the configuration file.
    Contexts,
    /// Clusters of the namespace.
    Clusters,
    /// Citus groups.
    Groups,
    /// One member.
    Member,
    /// One member that is missing.
    Missing,
    /// Members with the given `--role`, except those already on the command line.
    Members,
    /// Replicas, except those already on the command line.
    Replicas,
    /// Members, and the events that `flush` cancels.
    MembersAndEvents,
    /// The holder of the leader key.
    Leader,
    /// Members that may become the leader.
    Candidates,
    /// The sites of the members.
    Sites,
    /// Settings of the dynamic configuration, each followed by `=`.
    Settings,
    /// PostgreSQL parameters, each followed by `=`.
    Parameters,
    /// Output formats, for an option that accepts any text in patronictl.
    Formats,
    /// Conditions of `wait`.
    Conditions,
    /// Subjects of `explain`: a member, or a word such as `failover`.
    Questions,
    /// IDs of the recorded operations.
    Operations,
}

impl ArgExt for Completion {}

/// The command on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InvokedCommand {
    /// Its full name: `list`, or `backup create`.
    pub name: String,
    /// The cluster, if exactly one was named.
    pub cluster: Option<String>,
    /// Whether another argument comes before the cluster, such as the ID of an operation.
    pub is_cluster_last: bool,
    /// `--group`.
    pub group: Option<i64>,
    /// As its definition declares them.
    pub features: Features,
}

/// For those who use `pgherdctl psql` like psql.
pub(crate) const PSQL_OPTIONS: &str = "the options of psql follow `--`, as in: pgherdctl psql -- -c STATEMENT";

impl InvokedCommand {
    /// Finds the command in the parsed arguments.
    pub fn of(root: &Command, matches: &ArgMatches) -> Self {
        let (mut words, mut command, mut matches) = (Vec::new(), root, matches);
        while let Some((word, inner)) = matches.subcommand() {
            words.push(word);
            (command, matches) = (command.find_subcommand(word).unwrap_or(command), inner);
        }
        let named = |id| matches.try_get_many::<String>(id).ok().flatten().into_iter().flatten().cloned();
        let clusters: Vec<String> = named("cluster").chain(named("clusters")).collect();
        let cluster = if let [only] = clusters.as_slice() { Some(only.clone()) } else { None };
        let group = matches.try_get_one("group").ok().flatten().copied();
        let is_cluster_last = command.get_positionals().skip(1).any(|arg| arg.get_id() == "cluster");
        let features = command.get().copied().unwrap_or_default();
        Self { name: words.join(" "), cluster, is_cluster_last, group, features }
    }

    /// What the operator has probably meant if the word in the cluster's place names none.
    pub(crate) fn misplaced_word(&self) -> Option<&'static str> {
        match self.name.as_str() {
            "psql" => Some(PSQL_OPTIONS),
            "switchover" | "failover" => Some("--candidate names the new leader"),
            _ => self.is_cluster_last.then_some("in this command, the cluster's name comes last, and can be left out"),
        }
    }

    /// Whether the command needs a cluster and none was named.
    pub fn lacks_cluster(&self) -> bool {
        self.features.finds_cluster && self.cluster.is_none()
    }
}

/// The arguments of the innermost subcommand; `None` if there is no subcommand.
pub(crate) fn innermost(matches: &ArgMatches) -> Option<&ArgMatches> {
    let (_, inner) = matches.subcommand()?;
    Some(innermost(inner).unwrap_or(inner))
}

/// Every command with its full name, including the commands of groups.
#[cfg(test)]
pub(crate) fn all_commands(root: &Command) -> Vec<(String, &Command)> {
    let mut found = Vec::new();
    for sub in root.get_subcommands() {
        let word = sub.get_name().to_owned();
        match sub.has_subcommands() {
            true => found.extend(all_commands(sub).into_iter().map(|(inner, sub)| (format!("{word} {inner}"), sub))),
            false => found.push((word, sub)),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, Personality};

    fn invoked(line: &str) -> InvokedCommand {
        let args: Vec<std::ffi::OsString> = line.split(' ').map(Into::into).collect();
        Cli::read(&args, Personality::Pgherdctl).unwrap().invoked
    }

    #[test]
    fn the_command_is_found() {
        let create = invoked("pgherdctl backup create demo");
        assert_eq!((create.name.as_str(), create.cluster.as_deref()), ("backup create", Some("demo")));
        assert!(create.features.reports && !create.lacks_cluster());
        assert!(invoked("pgherdctl pause").lacks_cluster());
        assert!(!invoked("pgherdctl list").lacks_cluster(), "it shows all clusters");
        assert_eq!(invoked("pgherdctl list a b").cluster, None);
        assert_eq!(invoked("pgherdctl restart a b").cluster.as_deref(), Some("a"));
    }

    #[test]
    fn every_command_has_features_and_an_example() {
        let clap = Cli::clap(Personality::Pgherdctl);
        for (words, command) in all_commands(&clap) {
            assert!(command.get::<Features>().is_some(), "{words}: add #[command(add = Features::…)]");
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let example = format!("pgherdctl {words}");
            let is_shown = help.split_once("Examples:").is_some_and(|(_, examples)| examples.contains(&example));
            assert!(is_shown, "add an example of `{example}` to `after_help`");
        }
    }
}
