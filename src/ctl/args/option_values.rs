//! Values that no option should get unnoticed: an empty one, which is often an unset variable of a script, and one that
//! a repetition of the option replaces.

use std::ffi::OsString;

use clap::{Arg, ArgAction, ArgMatches, Command};

/// Options for which an empty value means something, or which say themselves what to write instead.
const MAY_BE_EMPTY: [&str; 6] = ["command", "delimiter", "pg", "reason", "scheduled", "set"];

/// The warnings about the options of the invoked command. Scripts also use an empty value for "not given".
pub(crate) fn warnings(root: &Command, matches: &ArgMatches, args: &[OsString]) -> Vec<String> {
    let (mut command, mut matches) = (root, matches);
    while let Some((name, inner)) = matches.subcommand() {
        (command, matches) = (command.find_subcommand(name).unwrap_or(command), inner);
    }
    let mut warnings = Vec::new();
    for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
        let (Some(long), Ok(Some(mut values))) = (arg.get_long(), matches.try_get_raw(arg.get_id().as_str())) else {
            continue;
        };
        if values.any(|value| value.is_empty()) && !MAY_BE_EMPTY.contains(&long) {
            warnings.push(format!("the value of --{long} is empty; check the variables of the script"));
        }
        // An alias of the shell may set a default for the options that all commands have.
        let is_common = arg.get_id().as_str().starts_with("extended_") || long == "format";
        let given = given(arg, args);
        if matches!(arg.get_action(), ArgAction::Set) && !is_common && given.iter().any(|it| Some(it) != given.last()) {
            warnings.push(format!("--{long} takes one value; only the last one counts"));
        }
    }
    warnings
}

/// All values of an option. clap keeps only the last one.
fn given<'a>(arg: &Arg, args: &'a [OsString]) -> Vec<&'a str> {
    let longs = arg.get_long_and_visible_aliases().into_iter().flatten().map(|long| format!("--{long}"));
    let names = Vec::from_iter(longs.chain(arg.get_short().map(|short| format!("-{short}"))));
    // Before the command's name, the same letters are other options.
    let command = super::usage::command_word(args);
    let words = args.iter().skip(1).filter_map(|arg| arg.to_str()).skip_while(|word| Some(*word) != command);
    let words = Vec::from_iter(words.take_while(|word| *word != "--"));
    let value = |(index, word): (usize, &&'a str)| match word.split_once('=') {
        Some((name, value)) => names.iter().any(|it| it == name).then_some(value),
        None => words.get(index + 1).copied().filter(|_| names.iter().any(|it| it == word)),
    };
    words.iter().enumerate().filter_map(value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::features;
    use crate::{Cli, Personality};

    fn read(words: &[&str]) -> Result<Vec<String>, String> {
        let args = Vec::from_iter(["pgherdctl"].iter().chain(words).map(OsString::from));
        Cli::read(&args, Personality::Pgherdctl).map(|cli| cli.warnings).map_err(|error| error.to_string())
    }

    #[test]
    fn no_option_takes_an_empty_value_in_silence() {
        let root = Cli::clap(Personality::Pgherdctl);
        let mut noticed = 0;
        for (name, command) in features::all_commands(&root) {
            let options = command.get_arguments().filter(|arg| arg.get_action().takes_values());
            for long in options.filter_map(Arg::get_long).filter(|long| !MAY_BE_EMPTY.contains(long)) {
                let option = format!("--{long}=");
                let said = read(&Vec::from_iter(name.split(' ').chain([option.as_str()]))).map(|it| it.concat());
                let said = said.unwrap_or_else(|error| error);
                assert_ne!(said, "", "{name} {option}");
                noticed += usize::from(said.contains("is empty"));
            }
        }
        assert!(noticed > 100, "{noticed}");
    }

    #[test]
    fn a_value_that_a_repetition_replaces_is_reported() {
        for (words, expected) in [
            ("dsn --member a --member b", 1),
            ("dsn -m a --member=b", 1),
            ("switchover --candidate a --candidate b", 1),
            ("restore demo --to 10:00 --to 11:00", 1),
            ("dsn --member a --member a", 0),
            ("list -f json -f yaml --member a --member b", 0),
            ("-c file -d url query -c select -d database", 0),
            ("psql -m a -- -m b", 0),
        ] {
            assert_eq!(read(&Vec::from_iter(words.split(' '))).map(|it| it.len()), Ok(expected), "{words}");
        }
    }
}
