//! Checks the role of a command before it begins. Members check every request; this check comes first, so that a
//! command that would be refused asks nothing, records nothing, and names the role for all of its work.

use super::{Context, CtlError};
use pgherd_cluster::access::AccessRole::Look;
use pgherd_cluster::command_roles::listed_role;

/// Lets a member refuse the command if it has only a login, and that has a lower role.
pub(super) async fn check(context: &Context<'_>) -> Result<(), CtlError> {
    let Some(role) = listed_role(&context.command).filter(|role| *role > Look) else { return Ok(()) };
    let Some(members) = context.through_members("")? else { return Ok(()) };
    context.call_dcs("nothing was changed".to_owned(), members.check_role(role, &context.command)).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::features::{Features, all_commands};
    use crate::{Cli, Personality};
    use pgherd_cluster::access::AccessRole::{Administer, Operate};

    #[test]
    fn every_command_that_changes_something_has_its_role() {
        for (words, command) in all_commands(&Cli::clap(Personality::Pgherdctl)) {
            let reports = command.get::<Features>().is_some_and(|features| features.reports);
            assert!(!reports || listed_role(&words).is_some(), "{words}");
            // Such a command goes on without its output, unless that is its result.
            let is_change = listed_role(&words) > Some(Look) || ["fleet create", "fleet recover"].contains(&&*words);
            assert!(!is_change || reports != ["invite", "clone"].contains(&&*words), "{words}");
        }
        let commands = ["restore-point", "upgrade --back", "invite --list", "login list"];
        assert_eq!(commands.map(listed_role), [Some(Operate), Some(Administer), Some(Look), None]);
    }
}
