//! Why an agent that runs is out of contact.

use super::facts::Facts;
use super::found::Found;
use super::kind::{Kind, kinds};
use super::leader::{LEADER_DOWN, LEADER_WITHOUT_DCS};
use super::members::{MEMBER_GONE, MEMBER_MISSING, REPLICA_DOWN};
use super::quorum::ETCD_DEGRADED;
use crate::view::Runbook;

/// The words of rustls.
const BAD_CERTIFICATE: &str = "invalid peer certificate";

kinds! {
    /// The certificate of a member's REST API has expired, or is not valid for this computer.
    CERTIFICATE_REJECTED = Kind::fault("certificates")
        .metric(false)
        .alert("PgherdAgentDown")
        .explains(&[LEADER_WITHOUT_DCS, ETCD_DEGRADED])
        .explains_own(&[MEMBER_MISSING, MEMBER_GONE, LEADER_DOWN, REPLICA_DOWN]);
    /// The agent of a member answers, but has no key in the DCS.
    MEMBER_WITHOUT_DCS = Kind::fault("members")
        .see(Runbook::DcsDown)
        .metric(false)
        .alert("PgherdDcsUnreachable")
        .explains_own(&[MEMBER_MISSING, MEMBER_GONE]);
}

pub(super) fn find(facts: &Facts<'_>, found: &mut Found) {
    for (name, answer) in facts.absentees {
        match answer {
            Ok(reason) => {
                let text = format!("the agent of {name} runs, but has no key in the DCS");
                let log = facts.view.log_step(name).remark("has its error of the DCS");
                found.raise(MEMBER_WITHOUT_DCS, text).on(name).because(Some(reason)).next(log);
            }
            Err(why) => certificate(name, why, found),
        }
    }
    // If no member answers, this computer may only lack the certificate of their authority.
    let statuses = facts.survey.iter().flat_map(|survey| &survey.statuses);
    let is_trusting = statuses.clone().any(|(_, status)| status.is_ok());
    for (name, why) in statuses.filter_map(|(name, status)| Some((name, status.as_ref().err()?))) {
        if is_trusting || why.contains("expired") {
            certificate(name, why, found);
        }
    }
}

fn certificate(name: &str, why: &str, found: &mut Found) {
    if let Some(at) = why.find(BAD_CERTIFICATE) {
        let condition = found.raise(CERTIFICATE_REJECTED, format!("the certificate of {name} is rejected")).on(name);
        condition.because(Some(&why[at..])).next(Runbook::Certificates.step().lead("check the clocks, and replace it"));
    }
}
