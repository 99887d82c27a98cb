//! The help of `pgherdctl`, which lists the commands by task. clap has only one list for all commands.

use crate::ctl::render::python;

/// Each task with its commands. A test fails if a command is missing.
const TASKS: [(&str, &[&str]); 10] = [
    ("See the state", &["list", "topology", "top", "web", "version", "show-config"]),
    ("Analyse it", &["explain", "forecast", "doctor", "history", "events", "incident"]),
    ("Change the leader", &["switchover", "failover", "op"]),
    ("Maintain members", &["roll", "upgrade", "restart", "reload", "reinit", "pause", "resume", "flush"]),
    ("Add and remove members", &["invite", "leave", "forget"]),
    ("Configure the cluster and who may use it", &["edit-config", "login", "rotate"]),
    ("Back up and restore", &["backup", "recover", "restore", "restore-point", "clone"]),
    ("Connect, monitor, and wait in scripts", &["dsn", "psql", "query", "generate", "check", "wait"]),
    ("Change to another program, DCS or site", &["migrate", "dcs", "demote-cluster", "promote-cluster"]),
    ("Clean up", &["remove"]),
];

/// Width of the column with the names.
const NAME_WIDTH: usize = 17;

/// The template with which clap writes the help of the program.
pub(crate) fn help_template(root: &clap::Command) -> String {
    let header = root.get_styles().get_header();
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (task, names) in TASKS {
        text += &format!("\n{header}{task}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let aliases = command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")).collect::<String>();
            let name = format!("  {:<NAME_WIDTH$}", command.get_name());
            text += &(python::wrap(&(about + &aliases), 80, &name, &" ".repeat(NAME_WIDTH + 2)) + "\n");
        }
    }
    text + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ctl::{Cli, Personality};

    #[test]
    fn each_command_is_listed_once_on_80_columns() {
        let mut root = Cli::clap(Personality::Pgherdctl);
        let mut known: Vec<String> = root.get_subcommands().map(|command| command.get_name().to_owned()).collect();
        let mut listed: Vec<&str> = TASKS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        known.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, known);
        let help = root.render_help().to_string();
        let (commands, options) = help.split_once("\nOptions:\n").unwrap();
        assert!(commands.lines().all(|line| line.len() <= 80), "{commands}");
        assert!(commands.contains("\n  explain          Explain ") && commands.contains("[alias: why]"), "{commands}");
        assert!(options.contains("--dcs-url") && options.contains("Exit codes:"), "{options}");
    }
}
