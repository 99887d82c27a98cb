//! Looks up the possible values of arguments, most of them in the DCS.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgMatches, FromArgMatches};
use serde_json::{Map, Value};

use crate::args::extended_args::{ExtendedArgs, override_global};
use crate::args::features::{Completion, innermost};
use crate::gather::operations;
use crate::plan::switchover;
use crate::ui::Ui;
use crate::{Cli, Context, DcsFactory, GlobalArgs, Personality, settings};
use pgherd_answers::answers::condition::Condition;
use pgherd_answers::render::Format;
use pgherd_answers::view::{Groups, RoleFilter, cause, members as shown_members, parts};
use pgherd_cluster::{ClusterView, Member, Operation};
use pgherd_config::{ignored, parameters};

/// A value and a short description.
type Candidate = (String, String);

/// Looks up values for a partly typed command line.
pub(super) struct ValueLookup {
    before: Vec<OsString>,
    personality: Personality,
    environment: BTreeMap<String, String>,
    limit: Duration,
}

impl ValueLookup {
    /// `before` contains the words before the current one.
    pub(super) fn new(
        before: Vec<OsString>,
        personality: Personality,
        environment: BTreeMap<String, String>,
        limit: Duration,
    ) -> Self {
        Self { before, personality, environment, limit }
    }

    /// The possible values. Without those from the DCS if it does not answer in time.
    pub(super) fn values(&self, kind: Completion, current: &str) -> Vec<Candidate> {
        let mut values = self.look_up(kind).unwrap_or_default();
        let fixed: Vec<String> = match kind {
            Completion::MembersAndEvents => ["restart", "switchover"].map(str::to_owned).into(),
            Completion::Formats => {
                let words = Format::words().into_iter().map(|word| word.get_name().to_owned());
                words.filter(|word| self.personality.has_extensions() || word != "name").collect()
            }
            Completion::Conditions => Condition::WORDS.map(str::to_owned).into(),
            Completion::Questions => ["failover", "switchover"].map(str::to_owned).into(),
            Completion::Settings => ignored::DYNAMIC_SETTINGS.split(' ').map(|name| format!("{name}=")).collect(),
            Completion::Parameters => known_parameters().map(|name| format!("{name}=")).collect(),
            Completion::Files
            | Completion::Contexts
            | Completion::Clusters
            | Completion::Groups
            | Completion::Member
            | Completion::Members
            | Completion::Missing
            | Completion::Replicas
            | Completion::Leader
            | Completion::Candidates
            | Completion::Sites
            | Completion::Operations => Vec::new(),
        };
        let is_new = |name: &String| values.iter().all(|(known, _)| known != name);
        let more: Vec<Candidate> = fixed.into_iter().filter(is_new).map(|name| (name, String::new())).collect();
        values.extend(more);
        // After `NAME=`, offer no more names.
        values.retain(|(value, _)| !current.contains('=') || !value.ends_with('='));
        values
    }

    /// Values from the configuration file or the DCS.
    fn look_up(&self, kind: Completion) -> Option<Vec<Candidate>> {
        if matches!(kind, Completion::Files | Completion::Formats | Completion::Conditions) {
            return None;
        }
        let matches = Cli::clap(self.personality).ignore_errors(true).try_get_matches_from(&self.before).ok()?;
        let mut global = GlobalArgs::from_arg_matches(&matches).ok()?;
        global.extended = ExtendedArgs { timeout: Some(self.limit), ..ExtendedArgs::of(&matches) };
        override_global(&mut global, &matches);
        if kind == Completion::Contexts {
            return settings::contexts(&global, &self.environment).ok().map(plain);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
        let sub = innermost(&matches).map(CommandArgs);
        let found = runtime.block_on(async {
            let found = self.read_dcs(kind, global, sub);
            tokio::time::timeout(self.limit, found).await.ok().flatten()
        });
        // A DNS lookup may still run in a thread. Do not wait for it.
        runtime.shutdown_background();
        found
    }

    async fn read_dcs(
        &self,
        kind: Completion,
        global: GlobalArgs,
        sub: Option<CommandArgs<'_>>,
    ) -> Option<Vec<Candidate>> {
        let (ui, _) = Ui::captured(self.personality, "");
        let mut context = Context::new(&ui, &global, &self.environment, DcsFactory::real()).ok()?;
        if kind == Completion::Clusters {
            let given = sub.map(|sub| sub.texts("clusters")).unwrap_or_default();
            let clusters = context.clusters().await.ok()?;
            return Some(plain(clusters.into_iter().filter(|name| !given.contains(name)).collect()));
        }
        let sub = sub?;
        context.group = sub.number("group");
        let named = sub.text("cluster").or_else(|| sub.texts("clusters").pop());
        if named.is_none() && context.settings.scope.is_none() {
            context.choose_scope().await.ok()?;
        }
        let cluster = context.cluster_name(named.as_deref()).ok()?.to_owned();
        if kind == Completion::Operations {
            let recorded =
                operations::RecordedOperations::read(&context, &cluster, context.default_group()).await.ok()?;
            let described = |one: &Operation| (one.id.clone(), cause(one).unwrap_or_else(|| one.command.clone()));
            return Some(recorded.operations.iter().rev().map(described).collect());
        }
        let groups = if kind == Completion::Groups { Groups::All } else { context.groups() };
        let view = context.load(&cluster, groups).await.ok()?;
        Some(match kind {
            Completion::Groups if view == ClusterView::default() => Vec::new(),
            Completion::Groups => {
                let workers = view.workers.keys().map(ToString::to_string);
                plain(std::iter::once("0".to_owned()).chain(workers).collect())
            }
            Completion::Member | Completion::Questions => members(&view, &RoleFilter::Any, &[]),
            Completion::Missing => {
                let shown = shown_members("", Groups::Plain, &view, false);
                plain(shown.parts.iter().flat_map(|part| &part.missing).map(|member| member.name.clone()).collect())
            }
            Completion::Replicas => members(&view, &RoleFilter::Replica, &sub.texts("members")),
            Completion::Members => members(&view, &sub.role().unwrap_or_default(), &sub.texts("members")),
            Completion::MembersAndEvents => {
                members(&view, &sub.role().unwrap_or_default(), &sub.texts("members_and_event"))
            }
            Completion::Leader => members(&view, &RoleFilter::Leader, &[]),
            Completion::Candidates => {
                let candidates = parts(&view).flat_map(switchover::candidates);
                candidates.map(|name| (name.to_owned(), describe(&view, name))).collect()
            }
            Completion::Sites => plain(view.with_other_site().sites().into_iter().map(str::to_owned).collect()),
            Completion::Settings => plain(paths(view.config_document())),
            Completion::Parameters => {
                const PREFIX: &str = "postgresql.parameters.";
                let all = paths(view.config_document());
                plain(all.iter().filter_map(|path| path.strip_prefix(PREFIX).map(str::to_owned)).collect())
            }
            Completion::Files
            | Completion::Contexts
            | Completion::Clusters
            | Completion::Formats
            | Completion::Operations
            | Completion::Conditions => Vec::new(),
        })
    }
}

fn plain(names: Vec<String>) -> Vec<Candidate> {
    names.into_iter().map(|name| (name, String::new())).collect()
}

fn members(view: &ClusterView, role: &RoleFilter, given: &[String]) -> Vec<Candidate> {
    let names = role.members(view).into_iter().map(|name| name.to_string());
    let left = names.filter(|name| !given.contains(name));
    left.map(|name| (name.clone(), describe(view, &name))).collect()
}

/// Description of a member, such as `leader, running`.
fn describe(view: &ClusterView, name: &str) -> String {
    let Some(part) = parts(view).find(|part| part.member(name).is_some()) else { return "leader".to_owned() };
    let is_leader = part.leader_name().is_some_and(|leader| *leader == name);
    let state = part.member(name).map(Member::state_text).unwrap_or_default();
    format!("{}, {state}", if is_leader { "leader" } else { "replica" })
}

/// The names of PostgreSQL's parameters. Those of version 17 are offered for all versions.
fn known_parameters() -> impl Iterator<Item = &'static str> {
    const VERSION: u32 = 170_000 + parameters::NEWEST_MINOR;
    parameters::known(VERSION).filter(|name| !parameters::is_recovery_parameter(name))
}

/// The paths of all values in a document, as `edit-config -s` expects them: `postgresql.parameters.work_mem=`.
fn paths(document: Option<&Map<String, Value>>) -> Vec<String> {
    fn walk(document: &Map<String, Value>, prefix: &str, found: &mut Vec<String>) {
        for (key, value) in document {
            match value {
                Value::Object(inner) if !inner.is_empty() => walk(inner, &format!("{prefix}{key}."), found),
                _ => found.push(format!("{prefix}{key}=")),
            }
        }
    }
    let mut found = Vec::new();
    walk(document.unwrap_or(&Map::new()), "", &mut found);
    found
}

/// The arguments of the command so far. Not every command has every argument.
struct CommandArgs<'a>(&'a ArgMatches);

impl CommandArgs<'_> {
    fn text(&self, id: &str) -> Option<String> {
        self.0.try_get_one::<String>(id).ok().flatten().cloned()
    }

    fn texts(&self, id: &str) -> Vec<String> {
        self.0.try_get_many::<String>(id).ok().flatten().map(|texts| texts.cloned().collect()).unwrap_or_default()
    }

    fn number(&self, id: &str) -> Option<i64> {
        self.0.try_get_one::<i64>(id).ok().flatten().copied()
    }

    fn role(&self) -> Option<RoleFilter> {
        self.0.try_get_one::<RoleFilter>("role").ok().flatten().copied()
    }
}
