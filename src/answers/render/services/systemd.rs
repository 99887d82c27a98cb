//! systemd: the unit of an agent.

/// The unit of the packages. `Type=notify` with `ExecReload=` also works with versions before 253, which have no
/// `notify-reload`.
const TEMPLATE: &str = include_str!("../../../../deploy/systemd/pgherd@.service");

/// The settings of the unit.
#[derive(Clone, Copy, Debug)]
pub struct Unit<'a> {
    /// The cluster's name.
    pub cluster: &'a str,
    /// The member's name.
    pub member: &'a str,
    /// The user that runs PostgreSQL.
    pub user: &'a str,
    /// The program `pgherd`.
    pub program: &'a str,
    /// The member's configuration file.
    pub config: &'a str,
}

/// Returns the unit: that of the packages, with the values of one member.
pub fn configuration(unit: &Unit<'_>) -> String {
    let Unit { cluster, member, user, program, config } = unit;
    let (cluster, member) = (escaped(cluster), escaped(member));
    let mut lines = vec![
        format!("# The agent of member {member}, written by `pgherdctl generate systemd`."),
        "# Save it as /etc/systemd/system/pgherd.service, then: systemctl daemon-reload && systemctl enable --now pgherd"
            .to_owned(),
    ];
    let body = TEMPLATE.lines().skip_while(|line| line.starts_with('#'));
    lines.extend(body.map(|line| match line.split_once('=') {
        Some(("Description", _)) => format!("Description=PostgreSQL cluster {cluster}, member {member} (pgherd)"),
        Some(("User", _)) => format!("User={}", escaped(user)),
        Some(("ExecStart", _)) => format!("ExecStart={} {}", word(program), word(config)),
        _ => line.to_owned(),
    }));
    lines.join("\n")
}

/// Escapes systemd's specifiers, such as `%h`, and characters that would end the line.
fn escaped(text: &str) -> String {
    text.replace('%', "%%").replace(|c: char| c.is_control(), " ")
}

/// One argument of a command line, quoted if necessary.
fn word(text: &str) -> String {
    let text = escaped(text).replace('\\', r"\\").replace('"', "\\\"").replace('$', "$$");
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-%$@+".contains(c));
    if is_plain { text } else { format!("\"{text}\"") }
}
