//! The help of `pgherdctl`: one screen with the everyday commands, and a list of all commands by task.

use pgherd_answers::render::python;

/// Each group with its commands. A test fails if a command is missing.
pub const COMMAND_GROUPS: [(&str, &[&str]); 7] = [
    ("Look", &["list", "top", "web", "version"]),
    ("Diagnose", &["explain", "runbook", "doctor", "check", "history", "events"]),
    (
        "Maintain",
        &[
            "switchover",
            "roll",
            "restart",
            "reload",
            "pause",
            "resume",
            "upgrade",
            "invite",
            "leave",
            "fleet",
            "group",
            "op",
            "flush",
            "wait",
        ],
    ),
    ("Repair; may lose data", &["failover", "reinit", "forget", "dcs", "remove"]),
    ("Configure and connect", &["show-config", "edit-config", "login", "rotate", "generate", "dsn", "psql"]),
    ("Back up and restore", &["backup", "restore-point", "recover", "restore", "clone"]),
    ("Move", &["link", "migrate", "demote-cluster", "promote-cluster"]),
];

/// Commands that keep working, each with the one that the help offers in its place. patronictl shows its own.
const REPLACED: [(&str, &str); 4] = [
    ("topology", "list --tree"),
    ("forecast", "explain failover"),
    ("incident", "events --report"),
    ("query", "psql -- -c STATEMENT"),
];

/// Words that new users try as commands, each with the command for that task.
const GUESSES: [(&str, &str); 7] = [
    ("init", "pgherd init"),
    ("join", "pgherd join"),
    ("reset", "pgherd reset"),
    ("tree", "pgherdctl list --tree"),
    ("report", "pgherdctl events --report"),
    ("cancel", "pgherdctl op cancel ID"),
    ("sql", "pgherdctl psql -- -c STATEMENT"),
];

/// The commands of the short help, in the order in which a new user needs them.
const EVERYDAY: [&str; 12] = [
    "list",
    "top",
    "dsn",
    "psql",
    "edit-config",
    "doctor",
    "switchover",
    "roll",
    "backup",
    "restore",
    "explain",
    "runbook",
];

/// The end of the short help.
const MORE_HELP: &str = "\
In trouble, start with `pgherdctl explain`. More help:
  pgherdctl help            all commands, the common options and the exit codes
  pgherdctl help COMMAND    the options of a command, with examples
";

/// The beginning of the whole help.
const IN_TROUBLE: &str = "\
In trouble? Start with:
  pgherdctl explain    who leads or why nobody does, and the commands that help
  pgherdctl runbook    what to do for each symptom, step by step
";

/// Commands for similar purposes, with the text that tells them apart in the help of each.
const NEIGHBOURS: [(&[&str], &str); 4] = [
    (
        &["list", "check", "doctor", "wait"],
        "To judge health: `list --check` is for scripts, `check` for monitoring systems, `doctor` finds what will fail \
         at the next fault, and `wait` ends when a state is reached.",
    ),
    (
        &["history", "op", "events", "explain"],
        "To see the past: `history` has the changes of the leader, `op list` the commands, `events` all that the agents \
         have seen, and `explain --at` one moment.",
    ),
    (
        &["flush", "backup", "upgrade", "switchover", "restart"],
        "To cancel: `op cancel` takes the ID of any operation, which `op list` shows. `flush` also cancels what \
         Patroni's tools have scheduled.",
    ),
    (
        &["recover", "restore", "clone"],
        "To get data back: `recover` copies tables or a database, and replaces nothing. `restore` takes the whole cluster \
         back in time. `clone` prepares a second cluster with the earlier data.",
    ),
];

/// Width of the column with the names.
const NAME_WIDTH: usize = 17;

/// The command for the task that this word names, if the word is a known guess.
pub(crate) fn meant(word: &str) -> Option<&'static str> {
    GUESSES.iter().find(|(guess, _)| *guess == word).map(|(_, command)| *command)
}

/// Whether the help leaves this command out.
pub(crate) fn is_replaced(name: &str) -> bool {
    REPLACED.iter().any(|(replaced, _)| *replaced == name)
}

/// A heading, and below it these commands with their summaries.
fn section(root: &clap::Command, heading: &str, names: &[&str]) -> String {
    let header = root.get_styles().get_header();
    let mut text = format!("\n{header}{heading}:{header:#}\n");
    for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let aliases = command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")).collect::<String>();
        let name = format!("  {:<NAME_WIDTH$}", command.get_name());
        text += &(python::wrap(&(about + &aliases), 80, &name, &" ".repeat(NAME_WIDTH + 2)) + "\n");
    }
    text
}

/// Makes the program's help the short one, which fits on a screen of 24 lines.
pub(crate) fn with_short_help(root: clap::Command) -> clap::Command {
    let commands = section(&root, "Everyday commands", &EVERYDAY);
    root.help_template(format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{commands}\n{MORE_HELP}"))
}

/// The template with which clap writes the whole help of the program. clap has only one list for all commands.
pub(crate) fn help_template(root: &clap::Command) -> String {
    let header = root.get_styles().get_header();
    let mut text = format!("{IN_TROUBLE}\n{{about-with-newline}}\n{{usage-heading}} {{usage}}\n");
    text.extend(COMMAND_GROUPS.map(|(task, names)| section(root, task, names)));
    text + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

/// Adds to the help of a command when to use its neighbours, or hides it and names its replacement.
pub(crate) fn with_neighbours(command: clap::Command) -> clap::Command {
    if let Some((_, replacement)) = REPLACED.iter().find(|(name, _)| *name == command.get_name()) {
        return command.hide(true).before_help(format!("The usual command for this is `pgherdctl {replacement}`."));
    }
    let Some((_, text)) = NEIGHBOURS.iter().find(|(names, _)| names.contains(&command.get_name())) else {
        return command;
    };
    let own = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    command.after_help(format!("{text}\n\n{own}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cli, Personality};

    #[test]
    fn each_command_is_listed_once_on_80_columns() {
        let mut root = Cli::clap(Personality::Pgherdctl);
        let mut known: Vec<String> = root.get_subcommands().map(|command| command.get_name().to_owned()).collect();
        let mut listed: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        listed.extend(REPLACED.map(|(name, _)| name));
        known.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, known);
        let help = root.render_help().to_string();
        let (commands, options) = help.split_once("\nOptions:\n").unwrap();
        assert!(commands.lines().all(|line| line.len() <= 80), "{commands}");
        assert!(commands.contains("\n  explain          Explain ") && commands.contains("[alias: why]"), "{commands}");
        assert!(commands.starts_with("In trouble?"), "{commands}");
        assert!(options.contains("--dcs-url") && options.contains("Exit codes:"), "{options}");
    }

    #[test]
    fn replaced_spellings_are_hidden_and_keep_working() {
        let read = |line: String| Cli::read(&Vec::from_iter(line.split(' ').map(Into::into)), Personality::Pgherdctl);
        let help = |command: &str| read(format!("pgherdctl help {command}").trim().to_owned()).unwrap_err().to_string();
        for (name, replacement) in REPLACED {
            assert!(!help("").contains(&format!("\n  {name} ")) && help(name).contains(replacement), "{name}");
            assert!(read(format!("pgherdctl {replacement}")).is_ok(), "{replacement}");
        }
        let hidden = [
            ("backup", "cancel", "demo"),
            ("upgrade", "--cancel", "demo"),
            ("psql", "--username", "app"),
            ("psql", "--dbname", "app"),
            ("recover", "--dbname", "app --table orders --to 12:00"),
        ];
        for (command, word, rest) in hidden {
            assert!(!help(command).contains(&format!("  {word}")), "{command} {word}");
            assert!(read(format!("pgherdctl {command} {word} {rest}")).is_ok(), "{command} {word}");
        }
        let patronictl = Cli::clap(Personality::Patronictl);
        assert!(patronictl.get_subcommands().all(|command| !command.is_hide_set()));
    }

    #[test]
    fn the_short_help_fits_on_a_screen_and_leads_to_the_rest() {
        let help = |line: &str| {
            let args = Vec::from_iter(line.split(' ').map(Into::into));
            Cli::read(&args, Personality::Pgherdctl).unwrap_err().to_string()
        };
        for line in ["pgherdctl", "pgherdctl -h", "pgherdctl --help", "pgherdctl -c file --help"] {
            let short = help(line);
            assert!(short.lines().count() < 24 && short.lines().all(|line| line.len() <= 80), "{short}");
            assert!(EVERYDAY.iter().all(|name| short.contains(&format!("\n  {name} "))), "{short}");
            assert!(short.contains("pgherdctl help ") && !short.contains("reinit"), "{short}");
        }
        assert!(help("pgherdctl help").contains("\n  reinit "));
        assert!(help("pgherdctl help reinit").contains("Examples:"));
        assert!(help("pgherdctl reinit --help").contains("Examples:"));
    }
}
