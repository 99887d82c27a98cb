//! The new password: read from a file of the operator, or generated and written into one. It is never printed, nor is
//! it an argument of a process.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{Context, CtlError};
use pgherd_config::Secret;
use pgherd_io::{files, random, secret_file};

use super::RotateArgs;

/// The new password, and its file.
pub(super) struct NewPassword {
    pub(super) secret: Secret,
    path: PathBuf,
    source: Source,
}

enum Source {
    /// The operator has written the file.
    Operator,
    /// The password was generated for a file that does not exist yet.
    NewFile,
    /// The password was generated for the file that members read, which contains this one now.
    MembersFile { old: Secret },
}

impl NewPassword {
    /// Reads or generates the password. Writes nothing.
    pub(super) fn find(context: &Context<'_>, args: &RotateArgs) -> Result<Self, CtlError> {
        if let Some(path) = &args.generate {
            if fs::symlink_metadata(path).is_ok() {
                let error = CtlError::usage(format!("{} exists already", path.display()));
                return Err(error.next(
                    "name a new file; or use --generate-into if members read this one, or --new-password-file if it \
                     contains the new password",
                ));
            }
            return Ok(Self { secret: generate()?, path: path.clone(), source: Source::NewFile });
        }
        if let Some(path) = &args.generate_into {
            let old = read(context, path)?;
            return Ok(Self { secret: generate()?, path: path.clone(), source: Source::MembersFile { old } });
        }
        let Some(path) = &args.new_password_file else {
            return Err(CtlError::usage("name a file for the new password").next("use --generate FILE"));
        };
        Ok(Self { secret: read(context, path)?, path: path.clone(), source: Source::Operator })
    }

    /// Writes a generated password into its file. This comes before all other changes, so that the password cannot be
    /// lost.
    pub(super) fn save(&self) -> Result<(), CtlError> {
        let text = format!("{}\n", self.secret.reveal());
        let written = match &self.source {
            Source::Operator => Ok(()),
            Source::NewFile => files::create_private(&self.path, text.as_bytes()),
            Source::MembersFile { .. } => files::replace_content(&self.path, text.as_bytes()),
        };
        written.map_err(|error| self.failed("cannot write the new password into", error).next("nothing was changed"))
    }

    /// Undoes [`save`](Self::save), after PostgreSQL has kept or restored the old password.
    pub(super) fn discard(&self) -> Result<(), CtlError> {
        let undone = match &self.source {
            Source::Operator => Ok(()),
            Source::NewFile => fs::remove_file(&self.path),
            Source::MembersFile { old } => files::replace_content(&self.path, format!("{}\n", old.reveal()).as_bytes()),
        };
        undone.map_err(|error| {
            let error = self.failed("PostgreSQL has the old password, but the new one is still in", error);
            error.next("correct this file")
        })
    }

    fn failed(&self, what: &str, error: std::io::Error) -> CtlError {
        CtlError::new(format!("{what} {}", self.path.display())).because(error)
    }

    /// Where a generated password is, as a sentence with a space at its end. Empty for a file of the operator.
    pub(super) fn place(&self) -> String {
        match self.source {
            Source::Operator => String::new(),
            Source::NewFile | Source::MembersFile { .. } => {
                format!("The new password is in {}. ", self.path.display())
            }
        }
    }

    /// The options with which the same change can be continued.
    pub(super) fn options_to_continue(&self) -> String {
        let generate = match self.source {
            Source::Operator => return "--force".to_owned(),
            Source::NewFile => "--generate",
            Source::MembersFile { .. } => "--generate-into",
        };
        format!("--force, and with --new-password-file {} instead of {generate}", self.path.display())
    }
}

fn generate() -> Result<Secret, CtlError> {
    let text = random::password();
    text.map(Secret::new).map_err(|error| CtlError::new("cannot read /dev/urandom, to make a password").because(error))
}

fn read(context: &Context<'_>, path: &Path) -> Result<Secret, CtlError> {
    let file = secret_file::read(path).map_err(|why| CtlError::usage(format!("{} {why}", path.display())))?;
    if let Some(warning) = &file.warning {
        context.ui.warn(&format!("{}: {warning}", path.display()))?;
    }
    Ok(Secret::new(file.text))
}
