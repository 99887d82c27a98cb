//! The two programs that this one behaves as, and what they do differently.
//!
//! The commands that differ are in [`super::patronictl`]. What they share with those of pgherdctl, such as the parser,
//! the terminal and the session with a cluster, asks for one of the differences that have a name here.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

/// The program that this one behaves as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Personality {
    /// pgherdctl's own output and exit codes.
    Pgherdctl,
    /// The output and exit codes of patronictl, byte for byte, for existing scripts.
    Patronictl,
}

impl Personality {
    /// Environment variable that overrides the program's name: `pgherdctl` or `patronictl`. Other values are ignored.
    const VARIABLE: &str = "PGHERDCTL_PERSONA";

    /// The personality that `PGHERDCTL_PERSONA` names, else the one of the program's name.
    pub fn of(program: Option<&OsString>, environment: &BTreeMap<String, String>) -> Self {
        let name = program.map(Path::new).and_then(Path::file_stem).and_then(OsStr::to_str);
        let names = [environment.get(Self::VARIABLE).map(String::as_str), name];
        let known = |name: &str| [Self::Pgherdctl, Self::Patronictl].into_iter().find(|one| one.program() == name);
        names.into_iter().flatten().find_map(known).unwrap_or(Self::Pgherdctl)
    }

    /// The program's name in help and usage.
    pub fn program(self) -> &'static str {
        match self {
            Self::Pgherdctl => "pgherdctl",
            Self::Patronictl => "patronictl",
        }
    }
}

/// What only patronictl does.
impl Personality {
    /// Messages and questions look like those of its Python libraries. With `click`, they go to stdout; with `logging`,
    /// warnings are lines of a log on stderr. pgherdctl prints all of them to stderr.
    pub fn has_python_messages(self) -> bool {
        self == Self::Patronictl
    }

    /// Questions are asked without a terminal, too: the answers can come from a pipe.
    pub fn asks_without_terminal(self) -> bool {
        self == Self::Patronictl
    }
}

/// What only pgherdctl does.
impl Personality {
    /// Each kind of result has its own exit code. patronictl exits with 0 even if a member has refused, and with 1 or 2
    /// after an error.
    pub fn has_exit_codes(self) -> bool {
        self == Self::Pgherdctl
    }

    /// There are more commands, options, formats and settings, contexts, a configuration file of its own, and shorter
    /// values, such as the address of a DCS without its scheme.
    pub fn has_extensions(self) -> bool {
        self == Self::Pgherdctl
    }

    /// On a terminal, there are coloured messages, spinners, and a second screen for repeated output.
    pub fn has_terminal_features(self) -> bool {
        self == Self::Pgherdctl
    }

    /// Refuses, or warns about, what is probably a mistake or has no effect, such as a cluster without keys or an
    /// unknown setting.
    pub fn is_strict(self) -> bool {
        self == Self::Pgherdctl
    }

    /// Continues after a failure: with the next member, or the next repetition.
    pub fn continues_after_failure(self) -> bool {
        self == Self::Pgherdctl
    }

    /// Records its operations in the DCS.
    pub fn keeps_records(self) -> bool {
        self == Self::Pgherdctl
    }
}
