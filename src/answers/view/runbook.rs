//! The runbooks of the book, and which findings lead to each.

use super::advice::Step;

/// A page that leads from a symptom to its repair. `pgherdctl runbook NAME` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the title of each page says what it is about")]
pub enum Runbook {
    NoLeader,
    TwoPrimaries,
    CommitsHang,
    ConnectionsRefused,
    DiskFull,
    MemberDown,
    ReplicaBehind,
    NoFailover,
    DcsDown,
    AllHostsLost,
    DataCentreLost,
    DataCentreReturns,
    LinkDown,
    GroupLost,
    BackupsFail,
    DataDamaged,
    HostStolen,
    Certificates,
    Settings,
}

/// The topics of `check` and `doctor`, separated by spaces. A finding that knows its cause may name another runbook.
const TOPICS: [(Runbook, &str); 15] = [
    (Runbook::NoLeader, "leader"),
    (Runbook::ConnectionsRefused, "clients"),
    (Runbook::CommitsHang, "sync"),
    (Runbook::DiskFull, "disk wal"),
    (Runbook::MemberDown, "members rest servers fleet"),
    (Runbook::ReplicaBehind, "replication lag addresses"),
    (Runbook::NoFailover, "takeover candidates machines pause host_loss sites guard watchdog"),
    (Runbook::DcsDown, "dcs quorum"),
    (Runbook::LinkDown, "other_site"),
    (Runbook::GroupLost, "groups citus"),
    (Runbook::BackupsFail, "archive backup"),
    (Runbook::DataDamaged, "checksums collation indexes wraparound"),
    (Runbook::HostStolen, "rotation"),
    (Runbook::Certificates, "certificates token secrets"),
    (
        Runbook::Settings,
        "restart settings access passwords timing failsafe slots rewind hints consumers poolers versions upgrade clock \
         scheduled roles logical declared",
    ),
];

impl Runbook {
    /// The runbook for the findings of a topic; `None`: it is no topic of `check` or `doctor`.
    pub fn of_topic(topic: &str) -> Option<Self> {
        TOPICS.iter().find(|(_, topics)| topics.split(' ').any(|it| it == topic)).map(|(runbook, _)| *runbook)
    }

    /// Its name on the command line, which is also that of its file.
    pub fn name(self) -> &'static str {
        self.file().0
    }

    /// The page, in Markdown.
    pub fn page(self) -> &'static str {
        self.file().1
    }

    /// The symptom.
    pub fn title(self) -> &'static str {
        self.page().lines().next().unwrap_or_default().trim_start_matches("# ")
    }

    /// The command that shows it.
    pub fn command(self) -> String {
        self.step().to_string()
    }

    /// Returns the step that shows this runbook.
    pub fn step(self) -> Step {
        Step::run(&["pgherdctl", "runbook", self.name()])
    }

    fn file(self) -> (&'static str, &'static str) {
        macro_rules! named {
            ($name:literal) => {
                ($name, include_str!(concat!("../../../docs/runbooks/", $name, ".md")))
            };
        }
        match self {
            Self::NoLeader => named!("no-leader"),
            Self::TwoPrimaries => named!("two-primaries"),
            Self::CommitsHang => named!("commits-hang"),
            Self::ConnectionsRefused => named!("connections-refused"),
            Self::DiskFull => named!("disk-full"),
            Self::MemberDown => named!("member-down"),
            Self::ReplicaBehind => named!("replica-behind"),
            Self::NoFailover => named!("no-failover"),
            Self::DcsDown => named!("dcs-down"),
            Self::AllHostsLost => named!("all-hosts-lost"),
            Self::DataCentreLost => named!("data-centre-lost"),
            Self::DataCentreReturns => named!("data-centre-returns"),
            Self::LinkDown => named!("link-down"),
            Self::GroupLost => named!("group-lost"),
            Self::BackupsFail => named!("backups-fail"),
            Self::DataDamaged => named!("data-damaged"),
            Self::HostStolen => named!("host-stolen"),
            Self::Certificates => named!("certificates"),
            Self::Settings => named!("settings"),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn a_runbook_has_one_name_in_arguments_documents_and_files() {
        for runbook in Runbook::value_variants() {
            assert_eq!(Runbook::from_str(runbook.name(), false), Ok(*runbook));
            assert_eq!(serde_json::json!(runbook), runbook.name());
        }
    }
}
