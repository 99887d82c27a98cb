//! The role that each command needs. Members check every request; this check comes first, so that a command that would
//! be refused asks nothing, records nothing, and names the role for all of its work.

use super::{Context, CtlError};
use pgherd_cluster::access::AccessRole::{self, Administer, Look, Operate};

/// The first row with the first words of a command applies. All others only look. `fleet` asks no member: it needs
/// the fleet's key.
const COMMANDS: [(AccessRole, &[&str]); 3] = [
    (Look, &["invite --list", "dcs check", "op attach", "wait", "fleet"]),
    (
        Operate,
        &[
            "switchover",
            "restart",
            "reload",
            "roll",
            "flush",
            "pause",
            "resume",
            "backup create",
            "backup verify",
            "backup expire",
            "backup drill",
            "backup cancel",
            "restore-point",
            "op cancel",
        ],
    ),
    (
        Administer,
        &[
            "failover",
            "edit-config",
            "reinit",
            "restore",
            "recover",
            "clone",
            "upgrade",
            "invite",
            "leave",
            "forget",
            "group rebalance",
            "group drain",
            "link create",
            "link refresh",
            "link cutover",
            "link repair",
            "link drop",
            "login create",
            "login revoke",
            "rotate",
            "promote-cluster",
            "demote-cluster",
            "dcs",
            "remove",
        ],
    ),
];

fn listed_role(command: &str) -> Option<AccessRole> {
    let is_named = |words: &&str| command.strip_prefix(*words).is_some_and(|it| it.is_empty() || it.starts_with(' '));
    COMMANDS.iter().find(|(_, commands)| commands.iter().any(is_named)).map(|(role, _)| *role)
}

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

    #[test]
    fn every_command_that_changes_something_has_its_role() {
        for (words, command) in all_commands(&Cli::clap(Personality::Pgherdctl)) {
            let reports = command.get::<Features>().is_some_and(|features| features.reports);
            assert!(!reports || listed_role(&words).is_some(), "{words}");
        }
        let commands = ["restore-point", "upgrade --back", "invite --list", "login list"];
        assert_eq!(commands.map(listed_role), [Some(Operate), Some(Administer), Some(Look), None]);
    }

    #[test]
    fn the_security_page_has_the_same_commands() {
        for (role, commands) in &COMMANDS[1..] {
            let row = include_str!("../guide/security.md").lines().find(|it| it.starts_with(&format!("| `{role}` |")));
            let cell = row.unwrap().split('|').nth(2).unwrap();
            assert_eq!(cell.split('`').skip(1).step_by(2).collect::<Vec<_>>(), *commands);
        }
    }
}
