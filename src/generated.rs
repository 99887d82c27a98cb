//! Files that are generated from the program: shell completions, man pages, alert rules, and the book's reference.
//! They are part of the repository, and `tests/programs/generated.rs` checks that they are up to date.

mod commands;
pub mod crossings;
mod settings;

use clap::{Command, CommandFactory};
use clap_complete::Shell;

use commands::with_subcommands;
use pgherd_ctl::render::conditions;
use pgherd_ctl::render::services::prometheus;
use pgherd_ctl::{Personality, complete};
use pgherd_ha::rules::table_text;

/// Returns every generated file: its path in the repository and its content.
pub fn generated_files() -> Vec<(String, Vec<u8>)> {
    let agent = pgherd_agent::commands::cli::Cli::command();
    let ctl = pgherd_ctl::Cli::clap(Personality::Pgherdctl);
    let mut files = completions("pgherd", &agent);
    files.extend([Personality::Pgherdctl, Personality::Patronictl].into_iter().flat_map(ctl_completions));
    let pages = [
        ("docs/reference/commands.md", commands::page(ctl.clone(), agent.clone())),
        ("docs/reference/exit_codes.md", commands::exit_codes()),
        ("docs/reference/settings.md", settings::page()),
        ("docs/reference/conditions.md", conditions::reference()),
        ("docs/reference/crossings.md", crossings::page()),
        ("deploy/monitoring/alerts.yml", conditions::with_alerts(prometheus::ALERTS)),
        ("docs/rules.md", rules_page()),
    ];
    let pages = pages.into_iter().chain(pgherd_api::reference::files());
    files.extend(pages.map(|(path, text)| (path.to_owned(), text.into_bytes())));
    files.extend(man_pages(agent));
    files.extend(man_pages(ctl));
    files
}

/// Returns the guide's page of rules. It only has the table; the documentation of `ha::rules` explains the order.
fn rules_page() -> String {
    format!(
        "# The rules\n\nThe rules by which an agent decides, in their order. The first rule that matches the situation decides. Log \
         lines and `GET /journal`\ncontain its number. `src/ha/rules.rs` explains the order.\n\n\
         | Number | Situation | May |\n|---|---|---|\n{}",
        table_text()
    )
}

const SHELLS: [Shell; 3] = [Shell::Bash, Shell::Zsh, Shell::Fish];

fn path(shell: Shell, name: &str) -> String {
    match shell {
        Shell::Zsh => format!("completions/_{name}"),
        shell => format!("completions/{name}.{shell}"),
    }
}

/// The completion scripts of the CLI. They call the program itself, which also completes the names of clusters and
/// members.
fn ctl_completions(personality: Personality) -> Vec<(String, Vec<u8>)> {
    let file = |shell| Some((path(shell, personality.program()), complete::script(shell, personality)?.into_bytes()));
    SHELLS.into_iter().filter_map(file).collect()
}

fn completions(name: &str, command: &Command) -> Vec<(String, Vec<u8>)> {
    let script = |shell| {
        let mut text = Vec::new();
        clap_complete::generate(shell, &mut command.clone(), name, &mut text);
        (path(shell, name), text)
    };
    SHELLS.into_iter().map(script).collect()
}

/// Returns a man page for the program and for each of its subcommands, nested ones included.
fn man_pages(command: Command) -> Vec<(String, Vec<u8>)> {
    // The command `help` has no page of its own.
    let mut command = command.version(pgherd_cluster::VERSION).disable_help_subcommand(true);
    command.build();
    let page = |command: &Command| {
        let mut command = command.clone().version(pgherd_cluster::VERSION);
        let usage = command.render_usage().to_string();
        let name = command.get_display_name().unwrap_or_else(|| command.get_name()).to_owned();
        let mut text = Vec::new();
        let man = clap_mangen::Man::new(command).source(format!("pgherd {}", pgherd_cluster::VERSION)).manual("pgherd");
        man.render(&mut text).expect("writing to memory cannot fail");
        let text = with_sections(&with_usage(&String::from_utf8_lossy(&text), &usage), &name);
        (format!("man/{name}.1"), text.into_bytes())
    };
    with_subcommands(&command).into_iter().map(page).collect()
}

/// Replaces the synopsis, in which clap leaves out the values of options, by the usage from the help.
fn with_usage(text: &str, usage: &str) -> String {
    const HEADING: &str = ".SH SYNOPSIS\n";
    let Some((before, after)) = text.split_once(HEADING) else { return text.to_owned() };
    let after = after.find(".SH ").map_or("", |end| &after[end..]);
    let usage = usage.trim_start_matches("Usage: ").replace('-', "\\-");
    format!("{before}{HEADING}{usage}\n{after}")
}

/// The environment variables of the CLI, for its man pages.
const CTL_VARIABLES: [(&str, &str); 8] = [
    ("PATRONICTL_CONFIG_FILE", "Configuration file, as -c."),
    ("DCS_URL", "Address of the DCS, as -d."),
    ("PGHERDCTL_CONTEXT", "Context of the configuration file, as --context."),
    ("PGHERDCTL_ACTOR", "Who changes the cluster, for `history` and `op list`. By default USER@HOST."),
    ("PGHERDCTL_PAGER, PAGER", "Program that shows long output."),
    ("NO_COLOR", "If not empty, the output has no colours."),
    ("PGHERDCTL_PERSONA", "With the value patronictl, the program behaves as that one."),
    ("PGHERDCTL_COMPLETE_TIMEOUT", "Time limit of shell completions, in seconds."),
];

/// The files of the CLI, for its man pages.
const CTL_FILES: [(&str, &str); 3] = [
    ("~/.config/pgherd/pgherdctl.yaml", "Configuration, with contexts."),
    ("~/.config/patroni/patronictl.yaml", "Configuration, if the first file does not exist."),
    ("~/.cache/pgherd/", "Addresses of the members, for the time when the DCS does not answer."),
];

/// The examples of the page `pgherdctl(1)`. The pages of its commands have the examples from their help.
const CTL_EXAMPLES: &str = "\
.SH EXAMPLES
.nf
  pgherdctl list                            the members of the cluster
  pgherdctl explain                         who leads, or why there is no leader
  pgherdctl runbook                         what to do in an emergency
  pgherdctl switchover \\-\\-candidate node2    hand over to another member
  pgherdctl doctor                          what will cause problems at the next fault
.fi
";

/// The sections of the agent's man page that clap does not know.
const AGENT_SECTIONS: &str = "\
.SH EXAMPLES
.nf
  pgherd \\-\\-validate\\-config /etc/pgherd/main.yml    check a configuration
  pgherd /etc/pgherd/main.yml                      run a member
  pgherd demo                                      try it, with three members on this host
.fi
.SH \"EXIT STATUS\"
0 after a requested end, 1 after an error, 2 if the arguments are wrong.
.SH ENVIRONMENT
.TP
PATRONI_*
Settings, as for Patroni. They override those in the file.
.TP
PATRONI_*_FILE
Files that contain secrets.
.SH FILES
.TP
/etc/pgherd/NAME.yml
Configuration of the systemd unit pgherd@NAME.
.TP
DATA_DIR.events
What the agent has seen and decided, for `pgherdctl events`.
.SH \"SEE ALSO\"
pgherdctl(1)
";

/// Names the section with the text after clap's help as readers expect, and adds the sections that clap does not know.
fn with_sections(text: &str, name: &str) -> String {
    let text = text.replace(".SH EXTRA\nExamples:\n", ".SH EXAMPLES\n").replace("\nExamples:\n", "\n.SH EXAMPLES\n");
    let text = text.replace(".SH EXTRA\nExit codes:\n", ".SH \"EXIT STATUS\"\n").replace(".SH EXTRA\n", ".SH NOTES\n");
    let text = with_line_breaks(&with_line_breaks(&text, ".SH EXAMPLES\n"), ".SH \"EXIT STATUS\"\n");
    let Some((program, _)) = name.split_once('-') else {
        let end = match name {
            "pgherdctl" => format!("{CTL_EXAMPLES}{}.SH \"SEE ALSO\"\npgherd(1)\n", ctl_sections()),
            _ => AGENT_SECTIONS.to_owned(),
        };
        return text + &end;
    };
    if program != "pgherdctl" {
        return text + &format!(".SH \"SEE ALSO\"\n{program}(1)\n");
    }
    let status = match name {
        "pgherdctl-check" => "0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN".to_owned(),
        _ => format!("0 if it was successful; the page {program}(1) lists the other codes"),
    };
    let end = format!(".SH \"EXIT STATUS\"\n{status}.\n{}.SH \"SEE ALSO\"\n{program}(1)\n", ctl_sections());
    text + &end
}

/// Keeps the lines and the columns of a section, if the page has it.
fn with_line_breaks(text: &str, heading: &str) -> String {
    let Some((before, after)) = text.split_once(heading) else { return text.to_owned() };
    let end = after.find("\n.SH ").map_or(after.len(), |end| end + 1);
    format!("{before}{heading}.nf\n{}.fi\n{}", &after[..end], &after[end..])
}

fn ctl_sections() -> String {
    let escaped = |text: &str| text.replace('-', "\\-");
    let entry = |(term, meaning): &(&str, &str)| format!(".TP\n{}\n{}\n", escaped(term), escaped(meaning));
    let variables: String = CTL_VARIABLES.iter().map(entry).collect();
    let files: String = CTL_FILES.iter().map(entry).collect();
    format!(".SH ENVIRONMENT\n{variables}.SH FILES\n{files}")
}
