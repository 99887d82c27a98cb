//! The role that each command of `pgherdctl` needs. Members demand the same role for the record of a command.

use crate::access::AccessRole::{self, Administer, Look, Operate};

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

/// Returns the role of a command such as `backup create`; `None`: the table does not have the command.
pub fn listed_role(command: &str) -> Option<AccessRole> {
    let is_named = |words: &&str| command.strip_prefix(*words).is_some_and(|it| it.is_empty() || it.starts_with(' '));
    COMMANDS.iter().find(|(_, commands)| commands.iter().any(is_named)).map(|(role, _)| *role)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_security_page_has_the_same_commands() {
        for (role, commands) in &COMMANDS[1..] {
            let row =
                include_str!("../../docs/security.md").lines().find(|it| it.starts_with(&format!("| `{role}` |")));
            let cell = row.unwrap().split('|').nth(2).unwrap();
            assert_eq!(cell.split('`').skip(1).step_by(2).collect::<Vec<_>>(), *commands);
        }
    }
}
