//! The command lines, with all that the help hides, and the exit codes.

use clap::{Arg, ArgAction, Command, CommandFactory};
use pgherd::ctl::answers::condition::Condition;
use pgherd::ctl::{Cli, Exit, Personality};
use pgherd::io::failure::{Failure, FailureKind};

use super::{Offer, REQUIRES};

/// A value that cannot be any text has the types of the examples which its parser accepts.
const TYPES: [(&str, &str); 5] =
    [("DURATION", "5min"), ("SIZE", "5MB"), ("INTEGER", "17"), ("SOCKET", "127.0.0.1:5432"), ("ADDRESS", "10.0.0.1")];

pub(super) fn command_lines() -> Offer {
    let mut offer = Offer::default();
    let agent = pgherd::agent::commands::cli::Cli::command();
    for mut program in [agent, Cli::clap(Personality::Pgherdctl), Cli::clap(Personality::Patronictl)] {
        program.build();
        add_command(&mut offer, program.get_name(), &program);
    }
    offer.add("conditions of pgherdctl wait", "--for", Condition::WORDS);
    offer
}

/// An alias counts as a name, so that a command or an option can be renamed.
fn add_command(offer: &mut Offer, path: &str, command: &Command) {
    let required = command.get_arguments().filter(|arg| arg.is_required_set());
    offer.add(path, REQUIRES, required.map(|arg| names(arg).remove(0)));
    for arg in command.get_arguments() {
        names(arg).iter().for_each(|name| offer.add(path, name, facts(arg)));
    }
    for below in command.get_subcommands().filter(|_| command.get_name() != "help") {
        for name in below.get_all_aliases().chain([below.get_name()]) {
            add_command(offer, &format!("{path} {name}"), below);
        }
    }
}

/// The long names. A positional argument has its position.
fn names(arg: &Arg) -> Vec<String> {
    let long = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let names = long.map(|name| format!("--{name}")).chain(arg.get_index().map(|index| index.to_string()));
    let only_short = arg.get_short().filter(|_| arg.get_long().is_none());
    names.chain(only_short.map(|letter| format!("-{letter}"))).collect()
}

fn facts(arg: &Arg) -> Vec<String> {
    let short = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    let mut facts = Vec::from_iter(short.map(|letter| format!("-{letter}")));
    facts.extend(arg.get_env().map(|name| format!("${}", name.display())));
    let count = arg.get_num_args().unwrap();
    let is_repeated = count.max_values() > 1 || matches!(arg.get_action(), ArgAction::Append | ArgAction::Count);
    facts.extend((count.min_values() == 0).then(|| "FLAG".to_owned()));
    facts.extend(is_repeated.then(|| "MANY".to_owned()));
    if count.takes_values() {
        let choices = arg.get_possible_values();
        facts.extend(choices.iter().flat_map(|choice| choice.get_name_and_aliases()).map(str::to_owned));
        let parser = Command::new("").arg(Arg::new("value").value_parser(arg.get_value_parser().clone()));
        let accepts = |example| parser.clone().try_get_matches_from(["", example]).is_ok();
        let types = TYPES.into_iter().filter(|(_, example)| accepts(example)).map(|(name, _)| name.to_owned());
        facts.extend(if accepts("any") { vec!["TEXT".to_owned()] } else { types.collect() });
    }
    facts
}

pub(super) fn exit_codes() -> Offer {
    let mut offer = Offer::default();
    for (exit, _) in Exit::TABLE {
        offer.add("pgherdctl", exit.word(), [exit.code()]);
        offer.add("pgherdctl check", exit.word(), [exit.plugin_code()]);
    }
    for kind in [FailureKind::Usage, FailureKind::Denied, FailureKind::Unreachable, FailureKind::Unfinished] {
        offer.add("pgherd", &format!("{kind:?}").to_lowercase(), [Failure::new("").of_kind(kind).code()]);
    }
    offer
}
