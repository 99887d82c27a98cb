//! Options that patronictl does not have. They are added to every command that can use them, so the arguments of a
//! command contain only those that patronictl has, too.

use std::ffi::OsString;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, ValueEnum, value_parser};

use super::features::{Asks, Completion, Features, innermost};
use crate::GlobalArgs;
use crate::output::colour::ColorChoice;
use pgherd_answers::render::Format;
use pgherd_answers::render::members::TopologyFormat;
use pgherd_answers::view::RoleFilter;

/// The heading of these options in the help.
const HEADING: &str = "Common options";

/// The longest time limit. A much longer one could not be added to the time.
const LONGEST: Duration = Duration::from_secs(365 * 86_400);

/// The values of these options.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ExtendedArgs {
    /// `--timeout`: time limit for one response.
    pub timeout: Option<Duration>,
    /// `--color`.
    pub color: ColorChoice,
    /// `--no-pager`.
    pub no_pager: bool,
    /// `--yes`: answers all questions with yes or their defaults.
    pub yes: bool,
    /// `--context`.
    pub context: Option<String>,
    /// `--format`, if it was given.
    pub format: Option<Format>,
    /// `--member-url`: members to ask if the DCS does not answer.
    pub member_urls: Vec<String>,
    /// `--member-url` of `check` and `doctor`: members through which to read the DCS, before those of `ctl.members`.
    pub gateways: Vec<String>,
    /// `list --role`: show only members with this role.
    pub role: Option<RoleFilter>,
    /// `list --member`: show only these members.
    pub members: Vec<String>,
    /// `list --check`: fail if a cluster has problems.
    pub check: bool,
    /// `list --check` and `doctor` fail without the DCS, so they must not take a slow one for a lost one.
    pub awaits_dcs: bool,
    /// `--dry-run`: print the requests instead of sending them.
    pub dry_run: bool,
    /// `--wait`: wait until every member runs and replicates again.
    pub wait: bool,
    /// `--reason`: why the operator changes the cluster.
    pub reason: Option<String>,
}

impl ExtendedArgs {
    /// Adds the options to the program and to its commands.
    pub fn add(root: Command) -> Command {
        root.args(common_args()).mut_subcommands(Self::extend)
    }

    /// Adds the options to a command, or to each command of a group.
    fn extend(sub: Command) -> Command {
        if sub.has_subcommands() {
            return sub.mut_subcommands(Self::extend);
        }
        let features = sub.get::<Features>().copied().unwrap_or_default();
        let sub = sub.mut_args(|arg| with_default_cluster(arg, features));
        let has_timeout = sub.get_arguments().any(|arg| arg.get_long() == Some("timeout"));
        // `restart` and `wait` have an option `--timeout` with another meaning.
        let sub = sub.args(common_args().into_iter().filter(|arg| !has_timeout || arg.get_id() != "extended_timeout"));
        let global = global_args(&sub);
        let sub = sub.args(global);
        let sub = match features.asks {
            Asks::Nothing if features.reports => sub.arg(yes().hide(true)),
            Asks::Nothing => sub,
            Asks::Questions => with_yes(sub, "Ask nothing, and override safety checks"),
            Asks::OnlyQuestions => with_yes(sub, "The same as --yes"),
            Asks::ClusterName => sub.arg(yes().help("Ask nothing; the command must name the cluster")),
        };
        let has_format = sub.get_arguments().any(|arg| arg.get_long() == Some("format"));
        let sub = match (has_format, sub.get_name()) {
            (false, _) => sub.arg(with_formats(Arg::new("extended_format").short('f').long("format"))),
            // In `query`, `-f` is a file.
            (true, "query") => sub.mut_arg("format", |arg| {
                arg.value_parser(PossibleValuesParser::new(Format::words())).help("Output format [default: tsv]")
            }),
            (true, "topology") => {
                sub.mut_arg("format", |arg| with_formats(arg).value_parser(TopologyFormat::pgherdctl_parser()))
            }
            (true, _) => sub.mut_arg("format", with_formats),
        };
        // `edit-config` has an option `--dry-run` of its own.
        let changes = features.dry_run || sub.get_arguments().any(|arg| arg.get_long() == Some("dry-run"));
        // `dcs migrate` is not recorded, because it changes nothing for the members, and `remove` deletes the record.
        let is_recorded = changes && !["migrate", "remove"].contains(&sub.get_name());
        let sub = if is_recorded { sub.arg(reason()) } else { sub };
        let sub = if features.dry_run { sub.arg(dry_run()) } else { sub };
        let sub = if features.wait { sub.arg(wait()) } else { sub };
        let sub = if features.lists_members { sub.args(list_args()) } else { sub };
        let sub = if features.is_remote { sub.arg(gateway()) } else { sub };
        hide_unused(sub, features)
    }

    /// Reads the values; an option after the command's name overrides the same one before it.
    pub fn of(matches: &ArgMatches) -> Self {
        let after = innermost(matches);
        Self {
            timeout: value(matches, after, "extended_timeout"),
            color: value(matches, after, "extended_color").unwrap_or_default(),
            no_pager: is_set(Some(matches), "extended_no_pager") || is_set(after, "extended_no_pager"),
            yes: is_set(after, "extended_yes"),
            context: value(matches, after, "extended_context"),
            format: after.and_then(format),
            member_urls: values(after, "extended_member_url"),
            gateways: values(after, "extended_gateway"),
            role: after.and_then(|sub| sub.try_get_one("extended_role").ok().flatten().copied()),
            members: values(after, "extended_member"),
            check: is_set(after, "extended_check"),
            awaits_dcs: is_set(after, "extended_check") || matches.subcommand_name() == Some("doctor"),
            // `edit-config` has an option of its own.
            dry_run: is_set(after, "extended_dry_run") || is_set(after, "dry_run"),
            wait: is_set(after, "extended_wait"),
            reason: values(after, "extended_reason").pop(),
        }
    }
}

fn is_set(after: Option<&ArgMatches>, id: &str) -> bool {
    after.is_some_and(|sub| matches!(sub.try_get_one::<bool>(id), Ok(Some(true))))
}

fn value<T: Clone + Send + Sync + 'static>(before: &ArgMatches, after: Option<&ArgMatches>, id: &str) -> Option<T> {
    let given = |matches: &ArgMatches| matches.try_get_one::<T>(id).ok().flatten().cloned();
    after.and_then(given).or_else(|| given(before))
}

fn values(after: Option<&ArgMatches>, id: &str) -> Vec<String> {
    let given = after.and_then(|matches| matches.try_get_many::<String>(id).ok().flatten());
    given.map(|texts| texts.cloned().collect()).unwrap_or_default()
}

/// Lets the operator omit the cluster, and says which one is used then. patronictl uses only the configured scope, and
/// some of its commands require the name.
fn with_default_cluster(arg: Arg, features: Features) -> Arg {
    match arg.get_id().as_str() {
        "cluster" if features.finds_cluster => {
            let what = arg.get_help().map(ToString::to_string).unwrap_or_default();
            let what = what.split(';').next().unwrap_or_default();
            let help = format!("{what}; by default the configured scope, or the only cluster");
            arg.required(false).help(help)
        }
        "clusters" => arg.help("Clusters; by default the configured scope, or all clusters"),
        _ => arg,
    }
}

/// Hides common options in the help of a command in which they have no effect. It still accepts them, as all commands
/// do.
fn hide_unused(sub: Command, features: Features) -> Command {
    let is_live = matches!(sub.get_name(), "top" | "web");
    let has_pager = !is_live && !features.is_plugin && (!features.reports || sub.get_name() == "edit-config");
    let reads_cluster = sub.get_arguments().any(|arg| matches!(arg.get_id().as_str(), "cluster" | "clusters"));
    sub.mut_args(|arg| match arg.get_id().as_str() {
        "extended_context" | "extended_timeout" => arg.hide(!reads_cluster),
        "extended_no_pager" => arg.hide(!has_pager),
        "extended_format" => arg.hide(is_live),
        _ => arg,
    })
}

/// The help of `--yes`.
const YES: &str = "Answer all questions with yes or their defaults; checks still stop the command";

fn yes() -> Arg {
    Arg::new("extended_yes").short('y').long("yes").action(ArgAction::SetTrue).help_heading(HEADING)
}

/// `force`: the help of `--force`.
fn with_yes(sub: Command, force: &'static str) -> Command {
    sub.arg(yes().help(YES)).mut_args(|arg| if arg.get_id() == "force" { arg.help(force) } else { arg })
}

/// The options of every command.
fn common_args() -> [Arg; 4] {
    let timeout = Arg::new("extended_timeout").long("timeout").value_name("SECONDS").value_parser(seconds);
    let color = Arg::new("extended_color").long("color").value_name("WHEN").value_parser(value_parser!(ColorChoice));
    let pager = Arg::new("extended_no_pager").long("no-pager").action(ArgAction::SetTrue).help_heading(HEADING);
    let context = Arg::new("extended_context").long("context").value_name("NAME").add(Completion::Contexts);
    [
        context.help("Context of the configuration file [env: PGHERDCTL_CONTEXT]").help_heading(HEADING),
        timeout.help("Longest wait for one answer of the DCS or a member [default: 5]").help_heading(HEADING),
        pager.help("Show long output without a pager [env: PGHERDCTL_PAGER, PAGER]"),
        color.hide_possible_values(true).help("Colour: auto, always or never [default: auto]").help_heading(HEADING),
    ]
}

/// The options of [`GlobalArgs`] again, so that they may also stand after the command's name. The short form is left
/// out if the command uses that letter. They are hidden, because the help of the program describes them.
fn global_args(sub: &Command) -> [Arg; 3] {
    let free = |letter| (!sub.get_arguments().any(|arg| arg.get_short() == Some(letter))).then_some(letter);
    let file = Arg::new("extended_config_file").short(free('c')).long("config-file").add(Completion::Files);
    let dcs_url = Arg::new("extended_dcs_url").short(free('d')).long("dcs-url").alias("dcs");
    let insecure = Arg::new("extended_insecure").short(free('k')).long("insecure").action(ArgAction::SetTrue);
    [file, dcs_url, insecure].map(|arg| arg.hide(true))
}

/// Applies the global options that stand after the command's name.
pub(crate) fn override_global(global: &mut GlobalArgs, matches: &ArgMatches) {
    let after = innermost(matches);
    let text = |id| after.and_then(|sub| sub.try_get_one::<String>(id).ok().flatten().cloned());
    let file = text("extended_config_file").or_else(|| text("migrate_from"));
    global.config_file = file.or_else(|| global.config_file.take());
    global.dcs_url = text("extended_dcs_url").or_else(|| global.dcs_url.take());
    global.insecure |= is_set(after, "extended_insecure");
}

/// Gives `--format` all formats of pgherdctl, where patronictl has fewer.
fn with_formats(arg: Arg) -> Arg {
    let words = PossibleValuesParser::new(Format::words());
    // The parser accepts only the words of the list, so the default is never used.
    let arg = arg.value_parser(words.map(|word| Format::of(&word).unwrap_or_default()));
    arg.value_name("FORMAT").help("Output format").help_heading(HEADING)
}

/// The value of `--format`. Its type differs between commands, so it is read as text.
fn format(sub: &ArgMatches) -> Option<Format> {
    if let Ok(Some(format)) = sub.try_get_one::<Format>("extended_format") {
        return Some(*format);
    }
    let word = sub.try_get_raw("format").ok().flatten()?.next()?.to_str()?;
    let is_given = sub.value_source("format") == Some(ValueSource::CommandLine);
    Format::of(word).filter(|_| is_given)
}

fn dry_run() -> Arg {
    let arg = Arg::new("extended_dry_run").long("dry-run").action(ArgAction::SetTrue).help_heading(HEADING);
    arg.help("Change nothing: check everything, and show what would be requested from which member")
}

fn reason() -> Arg {
    let arg = Arg::new("extended_reason").long("reason").value_name("TEXT").help_heading(HEADING);
    arg.help("The reason, which `history` and `op list` show")
}

fn wait() -> Arg {
    let arg = Arg::new("extended_wait").long("wait").action(ArgAction::SetTrue).help_heading(HEADING);
    arg.help("Wait until every member runs and replicates again, and show them")
}

fn gateway() -> Arg {
    let arg = Arg::new("extended_gateway").long("member-url").value_name("URL").action(ArgAction::Append);
    arg.help("Ask this member's REST API, with a login, in place of the DCS; may be given several times")
        .help_heading(HEADING)
}

/// The options of `list` and `topology`.
fn list_args() -> [Arg; 4] {
    let url = Arg::new("extended_member_url").long("member-url").value_name("URL").action(ArgAction::Append);
    let role =
        Arg::new("extended_role").short('r').long("role").value_name("ROLE").value_parser(value_parser!(RoleFilter));
    let member = Arg::new("extended_member")
        .short('m')
        .long("member")
        .value_name("NAME")
        .action(ArgAction::Append)
        .add(Completion::Member);
    let check = Arg::new("extended_check").long("check").action(ArgAction::SetTrue);
    [
        role.help("Only members with this role"),
        member.help("Only this member; may be given several times"),
        check.help("Fail if a cluster is not as it should be, and say why"),
        url.help("Ask this member's REST API when the DCS does not answer; may be given several times")
            .help_heading(HEADING),
    ]
}

/// Finds the value of an option in a command line that the parser has refused. Best effort.
fn scan_value<'a>(args: &'a [OsString], names: &[&str]) -> Option<&'a str> {
    let words: Vec<&str> = args.iter().skip(1).map_while(|arg| arg.to_str()).take_while(|arg| *arg != "--").collect();
    let value = |(index, word): (usize, &&'a str)| {
        let name = names.iter().find(|name| word.starts_with(**name))?;
        match (&word[name.len()..], name.starts_with("--")) {
            ("", _) => words.get(index + 1).copied(),
            (rest, true) => rest.strip_prefix('='),
            (rest, false) => Some(rest.strip_prefix('=').unwrap_or(rest)),
        }
    };
    words.iter().enumerate().rev().find_map(value)
}

/// The requested format in a command line that the parser has refused.
pub(crate) fn scan_format(args: &[OsString]) -> Option<Format> {
    let is_query = args.iter().any(|arg| arg == "query");
    let names: &[&str] = if is_query { &["--format"] } else { &["--format", "-f"] };
    scan_value(args, names).and_then(Format::of)
}

/// The value of `--color`, before the command line is parsed.
pub(crate) fn scan_color(args: &[OsString]) -> Option<ColorChoice> {
    scan_value(args, &["--color"]).and_then(|word| ColorChoice::from_str(word, true).ok())
}

/// Parses a positive time, such as `2`, `0.5` or `1min`.
fn seconds(text: &str) -> Result<Duration, String> {
    let duration = pgherd_config::duration::or_seconds(text).filter(|time| !time.is_zero());
    duration.map(|time| time.min(LONGEST)).ok_or_else(|| "is not a positive number of seconds".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::features::all_commands;
    use crate::{Cli, Personality};

    fn parsed(words: &str) -> ExtendedArgs {
        let args: Vec<std::ffi::OsString> = words.split(' ').map(Into::into).collect();
        Cli::read(&args, Personality::Pgherdctl).unwrap().global.extended
    }

    #[test]
    fn an_option_may_stand_before_or_after_the_command() {
        assert_eq!(parsed("pgherdctl --timeout 2 list").timeout, Some(Duration::from_secs(2)));
        assert_eq!(parsed("pgherdctl --timeout 2 list --timeout 0.5s").timeout, Some(Duration::from_millis(500)));
        assert_eq!(parsed("pgherdctl --timeout 2 restart demo --timeout 5min").timeout, Some(Duration::from_secs(2)));
        assert_eq!(parsed("pgherdctl restart demo --timeout 5min").timeout, None);
        assert_eq!(parsed("pgherdctl history --color never demo").color, ColorChoice::Never);
        assert_eq!(parsed("pgherdctl list --member-url a --member-url b").member_urls, ["a", "b"]);
        let global = |words: &str| {
            let args: Vec<std::ffi::OsString> = words.split(' ').map(Into::into).collect();
            let global = Cli::read(&args, Personality::Pgherdctl).unwrap().global;
            (global.config_file.unwrap_or_default(), global.dcs_url.unwrap_or_default(), global.insecure)
        };
        assert_eq!(global("pgherdctl -c a -d h:1 list -c b"), ("b".to_owned(), "h:1".to_owned(), false));
        assert_eq!(global("pgherdctl status -k --dcs h:2").1, "h:2");
        // `-c` and `-d` of `query` are the statement and the database.
        assert_eq!(global("pgherdctl -c a query -c SELECT -d postgres --config-file b").0, "b");
    }

    #[test]
    fn only_a_verdict_awaits_a_slow_dcs() {
        for (command, awaits) in [("list --check", true), ("doctor", true), ("list", false), ("explain", false)] {
            assert_eq!(parsed(&format!("pgherdctl {command}")).awaits_dcs, awaits, "{command}");
        }
    }

    #[test]
    fn every_time_limit_can_be_added_to_the_time() {
        assert_eq!(parsed("pgherdctl --timeout 1e19 list").timeout, Some(LONGEST));
        let is_accepted = |seconds: &str| {
            let args = ["pgherdctl", "rotate", "restapi", "--within", seconds].map(OsString::from);
            Cli::read(&args, Personality::Pgherdctl).is_ok()
        };
        assert_eq!(["0", "604800", "18446744073709551615"].map(is_accepted), [true, true, false]);
    }

    #[test]
    fn format_and_colour_are_found_in_a_wrong_command_line() {
        let args = |words: &str| words.split(' ').map(OsString::from).collect::<Vec<_>>();
        assert_eq!(scan_format(&args("pgherdctl list --nosuch -f json")), Some(Format::Json));
        assert_eq!(scan_format(&args("pgherdctl list -fyaml --nosuch")), Some(Format::Yaml));
        assert_eq!(scan_format(&args("pgherdctl --format=tsv lst --format name")), Some(Format::Name));
        assert_eq!(scan_format(&args("pgherdctl query -f json --nosuch")), None);
        assert_eq!(scan_format(&args("pgherdctl list -f")), None);
        assert_eq!(scan_format(&args("pgherdctl list -f xml -- -f json")), None);
        assert_eq!(scan_color(&args("pgherdctl lst --color always")), Some(ColorChoice::Always));
    }

    #[test]
    fn every_command_has_every_format() {
        let clap = Cli::clap(Personality::Pgherdctl);
        for (words, sub) in all_commands(&clap) {
            let format = sub.get_arguments().find(|arg| arg.get_long() == Some("format"));
            let formats = format.unwrap_or_else(|| panic!("{words}")).get_possible_values();
            // `topology` has graphs, too.
            assert_eq!(formats.len(), if words == "topology" { 9 } else { 6 }, "{words}");
        }
        let patronictl = Cli::clap(Personality::Patronictl);
        for name in ["list", "topology"] {
            let command = patronictl.get_subcommands().find(|sub| sub.get_name() == name).unwrap();
            let format = command.get_arguments().find(|arg| arg.get_long() == Some("format")).unwrap();
            assert_eq!(format.get_possible_values().len(), 5, "{name}");
        }
    }

    #[test]
    fn both_parsers_are_valid_and_patronictl_has_no_extended_args() {
        Cli::clap(Personality::Pgherdctl).debug_assert();
        Cli::clap(Personality::Patronictl).debug_assert();
        let args: Vec<std::ffi::OsString> = ["patronictl", "list", "--color", "never"].map(Into::into).into();
        assert!(Cli::read(&args, Personality::Patronictl).is_err());
        for wrong in ["0", "-1", "x", "1e400"] {
            assert!(seconds(wrong).is_err(), "{wrong}");
        }
    }
}
