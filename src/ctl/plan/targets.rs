//! Selects the members of a command by role and name. Pure.

use crate::error::CtlError;
use pgherd_answers::exit::Exit;
use pgherd_answers::view::{Mode, RoleFilter, ShownRole, find, parts, shown_role};
use pgherd_cluster::{ClusterView, Member, MemberName};
use pgherd_config::difflib;

use super::{NotReady, PromptAnswers, Refusal};

/// The member that `--role` or `--member` selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SelectedMember {
    /// Its name.
    pub name: MemberName,
    /// Host and port of its PostgreSQL, if published.
    pub address: Option<(String, u16)>,
    /// Its role.
    pub role: ShownRole,
}

/// The first member with the role, or the member with the name. Without either, the leader.
pub(crate) fn any_member(
    view: &ClusterView,
    role: Option<RoleFilter>,
    member: Option<&str>,
) -> Result<Option<SelectedMember>, CtlError> {
    let role = match (member, role) {
        (Some(_), Some(_)) => {
            return Err(CtlError::usage("--role and --member are mutually exclusive options"));
        }
        (Some(_), None) => RoleFilter::Any,
        (None, role) => role.unwrap_or(RoleFilter::Leader),
    };
    // Members of different Citus groups may have the same name, so look for name and address in the same group.
    let in_part = |part: &ClusterView| {
        let names: Vec<MemberName> = role.members_of(part);
        let name = names.into_iter().find(|name| member.is_none_or(|wanted| *name == wanted))?;
        let role = shown_role(&name, part, Mode::of(part.config_document()));
        Some(SelectedMember { address: part.member(&name).and_then(Member::address), role, name })
    };
    Ok(parts(view).find_map(in_part))
}

/// The error for a member that publishes no address of its PostgreSQL.
pub(crate) fn no_address(name: &str) -> CtlError {
    let error = CtlError::new(format!("member {name} publishes no address of its PostgreSQL"));
    error.with_exit(Exit::Unreachable).next("its agent may never have run; see `list` and the agent's log")
}

/// The result of a selection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    /// The selected members in the order of the DCS.
    Members(Vec<MemberName>),
    /// Names are required and none was given. Contains the candidates, sorted by name.
    AskWhich(Vec<MemberName>),
}

/// Why no member could be selected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SelectionError {
    /// No member has the role, or the cluster has no members.
    #[error("{cluster} cluster doesn't have any members")]
    NoCandidates {
        /// The cluster's name.
        cluster: String,
    },
    /// None of the names is a candidate.
    #[error("No {role} among provided members")]
    NoneOfThem {
        /// The role, as printed.
        role: String,
        /// The names from the command line.
        names: Vec<String>,
    },
    /// The answer to the question for a member is not a candidate.
    #[error("{name} is not a member of cluster")]
    NotAMember {
        /// The answer.
        name: String,
    },
    /// Some of the names are not candidates. Only in strict mode.
    #[error("No such member to {action} in cluster {cluster}: {}", names.join(", "))]
    Unknown {
        /// The action, for the message.
        action: &'static str,
        /// The cluster's name.
        cluster: String,
        /// The names.
        names: Vec<String>,
    },
}

impl SelectionError {
    /// What the operator can do.
    fn advice(&self, view: &ClusterView) -> Option<String> {
        let names: Vec<&str> = parts(view).flat_map(|part| &part.members).map(|member| member.name.as_str()).collect();
        let is_known = !names.is_empty();
        match self {
            Self::NoCandidates { .. } if is_known => Some("no member has that role".to_owned()),
            Self::NoCandidates { .. } => {
                Some("check the cluster's name and the namespace, or whether its agents run".to_owned())
            }
            Self::NoneOfThem { names: given, .. } if is_leader(view, given) => {
                Some(format!("{} leads: hand over to another member with `switchover` first", given.join(", ")))
            }
            _ if is_known => Some(members_are(&self.names(), &names)),
            _ => Some("the cluster has no members".to_owned()),
        }
    }

    /// A clearer message for pgherdctl. It distinguishes an unknown name from a member with another role.
    fn pgherdctl_reason(&self, view: &ClusterView) -> Option<String> {
        let Self::NoneOfThem { role, names } = self else {
            let Self::NotAMember { name } = self else { return None };
            let is_empty = name.is_empty();
            return Some(if is_empty {
                "no member was named".to_owned()
            } else {
                format!("{name} is not one of them")
            });
        };
        let unknown: Vec<&str> = names.iter().map(String::as_str).filter(|name| find(view, name).is_none()).collect();
        Some(match unknown.as_slice() {
            [] => format!("{} does not have the role {}", names.join(", "), role.trim_matches('\'')),
            unknown => format!("there is no member {}", unknown.join(", ")),
        })
    }

    /// The names that the error is about.
    fn names(&self) -> Vec<&str> {
        match self {
            Self::NoCandidates { .. } => Vec::new(),
            Self::NoneOfThem { names, .. } | Self::Unknown { names, .. } => names.iter().map(String::as_str).collect(),
            Self::NotAMember { name } => vec![name],
        }
    }

    /// Converts the error to a refusal.
    pub(crate) fn refusal(&self, view: &ClusterView) -> Refusal {
        let refusal = Refusal::new(self.to_string()).with_exit(Exit::NotFound);
        let refusal = match self.pgherdctl_reason(view) {
            Some(reason) => refusal.for_pgherdctl(reason),
            None => refusal,
        };
        match self.advice(view) {
            Some(advice) => refusal.advise(advice),
            None => refusal,
        }
    }
}

/// Whether the only name is that of the leader.
fn is_leader(view: &ClusterView, names: &[String]) -> bool {
    matches!(names, [name] if parts(view).any(|part| part.has_lock(name)))
}

/// Suggests similar names for unknown ones, and lists the members.
pub(crate) fn members_are(typed: &[&str], known: &[&str]) -> String {
    let owned: Vec<String> = known.iter().map(|name| (*name).to_owned()).collect();
    let unknown = typed.iter().filter(|name| !known.contains(name));
    let meant: Vec<String> = unknown.filter_map(|name| difflib::did_you_mean(name, &owned)).collect();
    let all = format!("members are: {}", known.join(", "));
    if meant.is_empty() { all } else { format!("{}; {all}", meant.join(" ")) }
}

/// What to do if no member was found. `typed` is the name from the command line.
pub(crate) fn advice(view: &ClusterView, typed: Option<&str>) -> String {
    let known: Vec<&str> = parts(view).flat_map(|part| &part.members).map(|member| member.name.as_str()).collect();
    match typed {
        Some(name) if !known.is_empty() => members_are(&[name], &known),
        _ => "`list` shows the members and their roles".to_owned(),
    }
}

/// The error if no member was found.
pub(crate) fn no_suitable_member(view: &ClusterView, typed: Option<&str>) -> CtlError {
    CtlError::new("Can not find a suitable member").with_exit(Exit::NotFound).next(advice(view, typed))
}

/// What a command does with its members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberAction {
    /// They read their configuration files again.
    Reload,
    /// They restart PostgreSQL.
    Restart,
    /// Their data is deleted and cloned again.
    Reinitialize,
    /// Their scheduled restart is cancelled.
    Flush,
}

impl MemberAction {
    /// patronictl's word for it, also for messages that both programs print.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Reload => "reload",
            Self::Restart => "restart",
            Self::Reinitialize => "reinitialize",
            Self::Flush => "flush",
        }
    }

    /// pgherdctl's question before it.
    pub(crate) fn question(self, names: &str) -> String {
        match self {
            Self::Reload => format!("Reload the configuration files of {names}?"),
            Self::Restart => format!("Restart PostgreSQL on {names}?"),
            Self::Reinitialize => format!("Delete the data of {names} and clone it again?"),
            Self::Flush => format!("Cancel scheduled restarts of {names}?"),
        }
    }
}

/// How a command selects its members.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberSelector<'a> {
    /// The name of the cluster, for messages.
    pub cluster: &'a str,
    /// What the command does with them.
    pub action: MemberAction,
    /// The names on the command line.
    pub names: &'a [String],
    /// The required role.
    pub role: RoleFilter,
    /// Whether names are required. Otherwise no names mean all members with the role.
    pub must_name: bool,
    /// Whether one wrong name is an error, even if other names are candidates, and the questions are pgherdctl's.
    pub is_strict: bool,
}

impl<'a> MemberSelector<'a> {
    /// Selects by names and role, all members by default. Not strict.
    pub(crate) fn of(cluster: &'a str, action: MemberAction, names: &'a [String], role: RoleFilter) -> Self {
        Self { cluster, action, names, role, must_name: false, is_strict: false }
    }
}

/// Checks that there are members with the role, before the table of members is printed. Names on the command line are
/// checked after that.
pub(crate) fn check_has_candidates(view: &ClusterView, wanted: &MemberSelector<'_>) -> Result<(), SelectionError> {
    if wanted.names.is_empty() && wanted.role.members(view).is_empty() {
        return Err(SelectionError::NoCandidates { cluster: wanted.cluster.to_owned() });
    }
    Ok(())
}

/// Selects the members. `answer` is the operator's answer to the question of [`Selection::AskWhich`].
///
/// # Errors
///
/// No member fits, or in strict mode one of the names does not.
pub(crate) fn choose(
    view: &ClusterView,
    wanted: &MemberSelector<'_>,
    answer: Option<&str>,
) -> Result<Selection, SelectionError> {
    check_has_candidates(view, wanted)?;
    let mut candidates = wanted.role.members(view);
    if let Some(answer) = answer {
        candidates.retain(|name| name == answer);
        let not_a_member = SelectionError::NotAMember { name: answer.to_owned() };
        return if candidates.is_empty() { Err(not_a_member) } else { Ok(Selection::Members(candidates)) };
    }
    if wanted.names.is_empty() {
        if wanted.must_name {
            candidates.sort();
            return Ok(Selection::AskWhich(candidates));
        }
        return Ok(Selection::Members(candidates));
    }
    let is_candidate = |name: &String| candidates.iter().any(|candidate| candidate == name.as_str());
    let unknown: Vec<String> = wanted.names.iter().filter(|name| !is_candidate(name)).cloned().collect();
    candidates.retain(|candidate| wanted.names.iter().any(|name| candidate == name.as_str()));
    if candidates.is_empty() {
        // patronictl quotes the role, except in `reinit`, where it is always `replica`.
        let role = if wanted.must_name { "replica".to_owned() } else { format!("'{}'", wanted.role.as_str()) };
        return Err(SelectionError::NoneOfThem { role, names: wanted.names.to_vec() });
    }
    if wanted.is_strict && !unknown.is_empty() {
        let cluster = wanted.cluster.to_owned();
        return Err(SelectionError::Unknown { action: wanted.action.word(), cluster, names: unknown });
    }
    Ok(Selection::Members(candidates))
}

/// Selects the members and asks for confirmation. If names are required and missing, asks for one. With `is_confirmed`,
/// asks nothing.
///
/// # Errors
///
/// A question has no answer yet, or no member fits.
pub(crate) fn select(
    view: &ClusterView,
    wanted: &MemberSelector<'_>,
    is_confirmed: bool,
    answers: &mut PromptAnswers<'_>,
) -> Result<Vec<MemberName>, NotReady> {
    let refuse = |error: SelectionError| NotReady::from(error.refusal(view));
    let action = wanted.action.word();
    let members = match choose(view, wanted, None).map_err(refuse)? {
        Selection::Members(members) => members,
        Selection::AskWhich(_) if is_confirmed && wanted.is_strict => {
            let reason = format!("No member to {action} was named");
            return Err(Refusal::new(reason).with_exit(Exit::Usage).advise("name members after the cluster").into());
        }
        Selection::AskWhich(_) if is_confirmed => Vec::new(),
        Selection::AskWhich(candidates) => {
            let names = listed(&candidates);
            let question = match wanted.is_strict {
                true => format!("Member to {action} ({names})"),
                false => format!("Which member do you want to {action} [{names}]?"),
            };
            let answer = answers.text(question, "", "the members' names after the cluster, and --yes")?;
            let refuse_answer = |error: SelectionError| match wanted.is_strict {
                true => NotReady::AskAgain(error.refusal(view)),
                false => refuse(error),
            };
            match choose(view, wanted, Some(answer)).map_err(refuse_answer)? {
                Selection::Members(members) | Selection::AskWhich(members) => members,
            }
        }
    };
    if !is_confirmed {
        let names = listed(&members);
        let question = match wanted.is_strict {
            true => wanted.action.question(&names),
            false => format!("Are you sure you want to {action} members {names}?"),
        };
        answers.confirm(question, &format!("Aborted {action}"))?;
    }
    Ok(members)
}

/// Joins the names: `a, b, c`.
pub(crate) fn listed(members: &[MemberName]) -> String {
    members.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The members that can receive a request about the cluster, the leader first.
pub(crate) fn recipients(view: &ClusterView) -> Vec<MemberName> {
    let has_api = |member: &&Member| member.api_url().is_some();
    let (mut first, others): (Vec<_>, Vec<_>) =
        view.members.iter().filter(has_api).map(|member| member.name.clone()).partition(|name| view.has_lock(name));
    first.extend(others);
    first
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_cluster::{LeaderKey, Member, Version};
    use serde_json::json;

    fn view(leader: Option<&str>, members: &[(&str, &str)]) -> ClusterView {
        let member = |(name, role): &(&str, &str)| {
            let data = json!({"role": role}).as_object().unwrap().clone();
            Member { data, ..Member::unknown((*name).into()) }
        };
        let leader = leader.map(|name| LeaderKey { name: name.into(), version: Version::new(1), session: None });
        ClusterView { leader, members: members.iter().map(member).collect(), ..ClusterView::default() }
    }

    fn three() -> ClusterView {
        view(Some("pg1"), &[("pg1", "primary"), ("pg2", "replica"), ("pg3", "replica")])
    }

    fn names(of: &[MemberName]) -> Vec<&str> {
        of.iter().map(|name| name.as_str()).collect()
    }

    #[test]
    fn roles_follow_from_the_leader_key() {
        let cluster = three();
        let members = |role: RoleFilter| names(&role.members(&cluster)).join(" ");
        assert_eq!(members(RoleFilter::Leader), "pg1");
        assert_eq!(members(RoleFilter::Primary), "pg1");
        assert_eq!(members(RoleFilter::StandbyLeader), "");
        assert_eq!(members(RoleFilter::Replica), "pg2 pg3");
        assert_eq!(members(RoleFilter::Standby), "pg2 pg3");
        assert_eq!(members(RoleFilter::Any), "pg1 pg2 pg3");

        let standby = view(Some("a"), &[("a", "standby_leader"), ("b", "replica")]);
        assert_eq!(names(&RoleFilter::StandbyLeader.members(&standby)), ["a"]);
        assert!(RoleFilter::Primary.members(&standby).is_empty());

        // Without a member key, the leader may be a primary or a standby leader.
        let bare = view(Some("x"), &[("b", "replica")]);
        assert_eq!(names(&RoleFilter::Primary.members(&bare)), ["x"]);
        assert_eq!(names(&RoleFilter::StandbyLeader.members(&bare)), ["x"]);
        assert_eq!(names(&RoleFilter::Any.members(&bare)), ["b"]);
        assert!(RoleFilter::Leader.members(&view(None, &[("b", "replica")])).is_empty());
    }

    fn wanted<'a>(names: &'a [String], role: RoleFilter) -> MemberSelector<'a> {
        MemberSelector::of("demo", MemberAction::Restart, names, role)
    }

    #[test]
    fn names_keep_the_order_of_the_dcs() {
        let typed = ["pg3".to_owned(), "pg2".to_owned()];
        let choice = choose(&three(), &wanted(&typed, RoleFilter::Any), None).unwrap();
        assert_eq!(choice, Selection::Members(vec!["pg2".into(), "pg3".into()]));
    }

    #[test]
    fn a_misspelt_name_is_ignored_or_an_error() {
        let typed = ["pg2".to_owned(), "nosuch".to_owned()];
        let lenient = wanted(&typed, RoleFilter::Any);
        assert_eq!(choose(&three(), &lenient, None).unwrap(), Selection::Members(vec!["pg2".into()]));
        let error = choose(&three(), &MemberSelector { is_strict: true, ..lenient }, None).unwrap_err();
        assert_eq!(error.to_string(), "No such member to restart in cluster demo: nosuch");
    }

    #[test]
    fn errors_are_worded_as_by_patronictl() {
        let refused = |names: &[String], role, must_name| {
            let wanted = MemberSelector { must_name, ..wanted(names, role) };
            choose(&three(), &wanted, None).unwrap_err().to_string()
        };
        assert_eq!(refused(&["nosuch".into()], RoleFilter::Any, false), "No 'any' among provided members");
        assert_eq!(refused(&["pg2".into()], RoleFilter::Primary, false), "No 'primary' among provided members");
        assert_eq!(refused(&["pg1".into()], RoleFilter::Replica, true), "No replica among provided members");
        assert_eq!(refused(&[], RoleFilter::StandbyLeader, false), "demo cluster doesn't have any members");
        let which = wanted(&[], RoleFilter::Replica);
        let which = MemberSelector { must_name: true, ..which };
        assert_eq!(choose(&three(), &which, Some("")).unwrap_err().to_string(), " is not a member of cluster");
        assert_eq!(choose(&three(), &which, Some("pg1")).unwrap_err().to_string(), "pg1 is not a member of cluster");
        assert_eq!(choose(&three(), &which, Some("pg2")).unwrap(), Selection::Members(vec!["pg2".into()]));
        let selection = choose(&three(), &which, None).unwrap();
        assert_eq!(selection, Selection::AskWhich(vec!["pg2".into(), "pg3".into()]));
    }
}
