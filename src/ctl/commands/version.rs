//! `version`: prints the version of this program and those of a cluster's members.

use std::collections::BTreeMap;

use jiff::Timestamp;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features, PgherdctlOnly};
use crate::gather::survey::{StatusReply, ask};
use crate::plan::targets::members_are;
use crate::{Context, CtlError, Exit};
use pgherd_answers::documents::{MemberVersion, Version};
use pgherd_answers::render::{Format, pgherdctl};
use pgherd_answers::view::{agent, parts, server_version, span};
use pgherd_api::NodeStatus;
use pgherd_cluster::ClusterView;

/// Arguments of `version`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features::ANY, after_help = "\
Examples:
  pgherdctl version         the version of this program
  pgherdctl version demo    the programs and versions of the members of demo")]
#[command(mut_args = ClusterArgs::with_name(|arg| arg.help("Cluster whose members' versions are shown")))]
pub struct VersionArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Only these members
    #[arg(value_name = "MEMBER_NAMES", add = Completion::Members)]
    pub members: Vec<String>,
    /// Output format
    #[arg(short = 'f', long, value_enum, hide_default_value = true, default_value_t, add = PgherdctlOnly)]
    pub format: Format,
}

/// Runs `version`.
pub(super) async fn run(context: &Context<'_>, args: &VersionArgs) -> Result<Exit, CtlError> {
    let mut answers = Vec::new();
    let mut unknown = Vec::new();
    let mut known = Vec::new();
    let mut programs = Programs::new();
    if let Some(name) = &args.cluster.name {
        let cluster = context.load_known(name, context.groups()).await?;
        let targets = targets(&cluster, &args.members);
        known = parts(&cluster).flat_map(|part| &part.members).map(|m| m.name.to_string()).collect();
        let ours = parts(&cluster).flat_map(|part| &part.members).filter(|member| member.runs_pgherd());
        programs = ours.map(|member| (member.name.to_string(), agent(&member.data))).collect();
        unknown.extend(args.members.iter().filter(|name| targets.iter().all(|(known, _)| known != *name)).cloned());
        answers = ask(context, targets).await?;
    }
    context.ui.data(&formatted(args, &document(args, &answers, &programs), context.ui.timestamp()))?;
    for name in &unknown {
        context.ui.warn(&format!("member {name} is not in the cluster, or publishes no REST address"))?;
        let known: Vec<&str> = known.iter().map(String::as_str).collect();
        context.ui.hint(&members_are(&[name.as_str()], &known))?;
    }
    let exits = answers.iter().map(|answer| if answer.status.is_ok() { Exit::Done } else { Exit::Unreachable });
    Ok(Exit::of_all(exits.chain(unknown.iter().map(|_| Exit::NotFound))))
}

/// Program and version of the agents that are pgherd, by member. Only the DCS tells them apart from Patroni.
type Programs = BTreeMap<String, String>;

/// Names and REST API addresses of the members in `names`, or of all if it is empty, in the order of the DCS.
pub(crate) fn targets(cluster: &ClusterView, names: &[String]) -> Vec<(String, String)> {
    let all = std::iter::once(cluster).chain(cluster.workers.values()).flat_map(|group| &group.members);
    all.filter(|member| names.is_empty() || names.iter().any(|name| member.name == name.as_str()))
        .filter_map(|member| Some((member.name.to_string(), member.api_url()?.to_owned())))
        .collect()
}

/// When the member's PostgreSQL was started.
fn started_at(status: &NodeStatus) -> Option<Timestamp> {
    status.data.get("postmaster_start_time")?.as_str()?.parse().ok()
}

fn document(args: &VersionArgs, answers: &[StatusReply], programs: &Programs) -> Version {
    let member = |answer: &StatusReply| {
        let status = answer.status.as_ref().ok();
        let patroni = || Some(format!("Patroni {}", status?.agent_version.as_ref()?));
        MemberVersion {
            name: answer.member.clone(),
            agent: status.and_then(|status| status.agent_version.clone()),
            postgresql: status.and_then(|status| status.server_version).map(server_version),
            error: answer.status.as_ref().err().map(ToString::to_string),
            program: programs.get(&answer.member).cloned().or_else(patroni),
            started_at: status.and_then(started_at).map(|at| at.to_string()),
        }
    };
    Version {
        pgherdctl: pgherd_cluster::VERSION.to_owned(),
        compatible_with_patroni: pgherd_cluster::COMPATIBLE_VERSION.to_owned(),
        cluster: args.cluster.name.clone(),
        members: answers.iter().map(member).collect(),
    }
}

fn formatted(args: &VersionArgs, document: &Version, now: Timestamp) -> String {
    let lines = |first: String, line: &dyn Fn(&MemberVersion) -> String| {
        std::iter::once(first).chain(document.members.iter().map(line)).collect::<Vec<_>>().join("\n")
    };
    let text = |text: &Option<String>| pgherdctl::field(text.as_deref().unwrap_or_default());
    match args.format {
        Format::Pretty => {
            let own = format!(
                "pgherdctl {} (compatible with Patroni {})",
                pgherd_cluster::VERSION,
                pgherd_cluster::COMPATIBLE_VERSION
            );
            let mut text = lines(own, &|member| match &member.error {
                None => {
                    let program = member.program.as_deref().unwrap_or("agent of unknown version");
                    let postgres = member.postgresql.as_ref().map(|version| format!(", PostgreSQL {version}"));
                    let started: Option<Timestamp> = member.started_at.as_ref().and_then(|at| at.parse().ok());
                    let up = started.map(|at| format!(", up {}", span(now.as_second() - at.as_second())));
                    let details: String = postgres.into_iter().chain(up).collect();
                    pgherdctl::field(&format!("{}: {program}{details}", member.name))
                }
                Some(error) => pgherdctl::field(&format!("{}: no answer ({error})", member.name)),
            });
            let programs = document.members.iter().filter_map(|member| member.program.as_deref());
            let (ours, theirs): (Vec<&str>, Vec<&str>) = programs.partition(|program| program.starts_with("pgherd"));
            if !ours.is_empty() && !theirs.is_empty() {
                text += &format!("\nAgents: {} pgherd, {} Patroni", ours.len(), theirs.len());
            }
            text
        }
        Format::Tsv if args.cluster.name.is_none() => {
            format!(
                "pgherdctl\tcompatible_with_patroni\n{}\t{}",
                pgherd_cluster::VERSION,
                pgherd_cluster::COMPATIBLE_VERSION
            )
        }
        Format::Tsv => lines("member\tagent\tpostgresql\terror\tprogram\tstarted_at".to_owned(), &|member| {
            let (agent, postgres, error) = (text(&member.agent), text(&member.postgresql), text(&member.error));
            let (name, program, started) =
                (pgherdctl::field(&member.name), text(&member.program), text(&member.started_at));
            format!("{name}\t{agent}\t{postgres}\t{error}\t{program}\t{started}")
        }),
        Format::Name if args.cluster.name.is_none() => "pgherdctl".to_owned(),
        Format::Name => {
            let names = document.members.iter().filter(|member| member.error.is_none());
            names.map(|member| pgherdctl::field(&member.name)).collect::<Vec<_>>().join("\n")
        }
        format => pgherdctl::document(document, format),
    }
}
