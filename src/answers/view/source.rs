//! The source of the shown data: the DCS or the members.

/// The state of a member that did not answer.
pub const NO_ANSWER: &str = "no answer";

/// The source of the shown data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ViewSource {
    /// The DCS.
    Dcs,
    /// The REST API of members that run, although the DCS has no keys of their cluster.
    MembersWithoutKeys,
    /// The REST API of members, because the DCS did not answer.
    Members {
        /// Why the DCS did not answer.
        why: String,
        /// How many members were asked.
        asked: usize,
        /// How many answered.
        answered: usize,
        /// The member that returned the data of the whole cluster (`GET /cluster`). `None`: each member reported only
        /// its own.
        reported_by: Option<String>,
    },
}

impl ViewSource {
    /// The word in the documents of `-f json`.
    pub fn word(&self) -> &'static str {
        if self.is_dcs() { "dcs" } else { "members" }
    }

    /// Whether the source is the DCS.
    pub fn is_dcs(&self) -> bool {
        *self == Self::Dcs
    }

    /// A note for the operator if the source is not the DCS.
    pub fn remark(&self, cluster: &str) -> Option<String> {
        if *self == Self::MembersWithoutKeys {
            return Some(format!("the DCS has no keys of cluster {cluster}: it is shown as its members report it"));
        }
        let Self::Members { why, asked, answered, reported_by } = self else { return None };
        Some(match reported_by {
            Some(member) => format!("the DCS does not answer ({why}): cluster {cluster} is shown as {member} sees it"),
            None => format!(
                "the DCS does not answer ({why}): cluster {cluster} is shown as its members report it, of which \
                 {answered} of {asked} answered"
            ),
        })
    }
}
