//! The book's reference of the command lines: every command with its help, and the exit codes.

use clap::Command;

use pgherd_ctl::{COMMAND_GROUPS, Exit};

/// The page of all commands, in the groups of `pgherdctl help`.
pub(super) fn page(mut ctl: Command, mut agent: Command) -> String {
    [&mut ctl, &mut agent].into_iter().for_each(Command::build);
    let mut text = "# All commands\n\nThe help of each command, as `--help` and the man pages show it.\n\n\
                    | Group | Commands of `pgherdctl` |\n|---|---|\n"
        .to_owned();
    for (group, names) in COMMAND_GROUPS {
        let links = Vec::from_iter(names.iter().map(|name| format!("[`{name}`](#pgherdctl-{name})")));
        text += &format!("| {group} | {} |\n", links.join(", "));
    }
    text += &section(&ctl, "##");
    for (group, names) in COMMAND_GROUPS {
        text += &format!("\n## {group}\n");
        let commands = names.iter().filter_map(|name| ctl.find_subcommand(name)).flat_map(with_subcommands);
        text.extend(commands.map(|command| section(command, "###")));
    }
    text += "\n## The agent\n";
    text.extend(with_subcommands(&agent).into_iter().map(|command| section(command, "###")));
    text
}

fn section(command: &Command, level: &str) -> String {
    // The width must not be that of the terminal in which the page is generated.
    let help = command.clone().term_width(100).render_help().to_string();
    let help = Vec::from_iter(help.trim_end().lines().map(str::trim_end)).join("\n");
    let name = command.get_bin_name().unwrap_or_else(|| command.get_name());
    format!("\n{level} {name}\n\n```text\n{help}\n```\n")
}

/// The page of the exit codes.
pub(super) fn exit_codes() -> String {
    let rows = String::from_iter(Exit::TABLE.map(|(exit, meaning)| format!("| {} | {meaning} |\n", exit.code())));
    format!(
        "# Exit codes\n\n| Code of `pgherdctl` | Meaning |\n|---|---|\n{rows}\n\
         `pgherdctl check` has those of a monitoring plugin: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN. As `patronictl`, \
         the program uses only 0, 1 and 2.\n\n\
         `pgherd` ends with 0 after a requested end, with 1 after an error, and with 2 if its arguments are wrong. \
         [`init` and `join`](../hosts_details.md#what-the-hosts-need) also use 4, 7 and 8.\n"
    )
}

/// The command and those below it that the help shows.
pub(super) fn with_subcommands(command: &Command) -> Vec<&Command> {
    let visible = command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help");
    std::iter::once(command).chain(visible.flat_map(with_subcommands)).collect()
}
