//! The cluster and the Citus group that a command works on.

use clap::Arg;

use super::features::{Completion, PgherdctlOnly};

/// Every command for one cluster flattens this into its arguments.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ClusterArgs {
    /// Cluster; the configured scope by default
    #[arg(id = "cluster", value_name = "CLUSTER_NAME", add = Completion::Clusters)]
    pub name: Option<String>,
    #[command(flatten)]
    pub group: GroupArg,
}

/// Commands get its value from their context, so that none of their reads can forget it.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct GroupArg {
    /// Citus group
    #[arg(long, allow_negative_numbers = true, value_parser = group_number, add = Completion::Groups)]
    pub group: Option<i64>,
}

/// The value of `--group all`.
pub(crate) const ALL_GROUPS: i64 = i64::MIN;

fn group_number(text: &str) -> Result<i64, std::num::ParseIntError> {
    if text == "all" { Ok(ALL_GROUPS) } else { text.parse() }
}

impl ClusterArgs {
    /// The name on the command line.
    pub(crate) fn given(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// For `mut_args`: changes the argument with the name. `mut_arg` would move it behind the other ones.
    pub(crate) fn with_name(change: fn(Arg) -> Arg) -> impl FnMut(Arg) -> Arg {
        move |arg| if arg.get_id() == "cluster" { change(arg) } else { arg }
    }

    /// For `mut_args`: patronictl requires the name.
    pub(crate) fn required() -> impl FnMut(Arg) -> Arg {
        Self::with_name(|arg| arg.help("Cluster").required(true))
    }

    /// For `mut_args`: patronictl has no `--group` here.
    pub(crate) fn group_as_extension(arg: Arg) -> Arg {
        if arg.get_id() == "group" { arg.add(PgherdctlOnly) } else { arg }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Cli, Personality};

    #[test]
    fn options_that_belong_together_are_shown_together() {
        let mut commands = vec![Cli::clap(Personality::Pgherdctl)];
        let mut with_cluster = 0;
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().cloned());
            let has = |id: &str| command.get_arguments().any(|arg| arg.get_id() == id && !arg.is_hide_set());
            with_cluster += usize::from(has("cluster"));
            assert_eq!(has("cluster") || has("clusters"), has("group"), "{command}");
            assert!(has("extended_yes") || !["force", "confirm", "lost"].into_iter().any(has), "{command}");
        }
        assert!(with_cluster > 50, "{with_cluster}");
    }
}
