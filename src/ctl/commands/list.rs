//! `list` and `topology`: show the members of clusters, the leader first or as a tree of the replication.

use crate::args::cluster::GroupArg;
use crate::args::features::{Completion, Features, PgherdctlOnly};
use crate::events::recent_events::RecentEvents;
use crate::output::catch_up::CatchUpTimes;
use crate::output::pager;
use crate::output::watch::WatchArgs;
use crate::ui::Tone;
use crate::{Context, CtlError, Exit, gather};
use pgherd_answers::conditions::{Condition, Facts, Health};
use pgherd_answers::render::Format;
use pgherd_answers::render::members::{self, GraphFormat, TopologyFormat};
use pgherd_answers::view::MembersView;

/// Arguments of `list`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features { lists_members: true, ..Features::ANY }, after_help = "\
Examples:
  pgherdctl list                 all clusters, or the configured one
  pgherdctl list demo --check    fail if a member has a problem
  pgherdctl list -W              again every 2 seconds
  pgherdctl list --graph svg     who follows whom, as a picture")]
pub struct ListArgs {
    /// Clusters; the configured scope by default
    #[arg(value_name = "CLUSTER_NAMES", add = Completion::Clusters)]
    pub clusters: Vec<String>,
    #[command(flatten)]
    pub group: GroupArg,
    /// Show more about each member
    #[arg(short = 'e', long)]
    pub extended: bool,
    /// Show only the members of this site
    #[arg(long, value_name = "NAME", add = Completion::Sites)]
    pub site: Option<String>,
    /// Show each member below the one that it follows
    #[arg(long, add = PgherdctlOnly)]
    pub tree: bool,
    /// Draw who follows whom, in this language
    #[arg(long, value_enum, value_name = "LANGUAGE", conflicts_with = "format", add = PgherdctlOnly)]
    pub graph: Option<GraphFormat>,
    /// Print a timestamp first
    #[arg(short = 't', long)]
    pub timestamp: bool,
    /// Output format
    #[arg(short = 'f', long, value_enum, hide_default_value = true, default_value_t)]
    pub format: Format,
    /// Repetition of the output.
    #[command(flatten)]
    pub watch: WatchArgs,
}

/// Arguments of `topology`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features { lists_members: true, ..Features::ANY }, after_help = "\
Examples:
  pgherdctl topology demo
  pgherdctl topology demo -f svg > demo.svg    who follows whom, as a picture")]
pub struct TopologyArgs {
    /// Clusters; the configured scope by default
    #[arg(value_name = "CLUSTER_NAMES", add = Completion::Clusters)]
    pub clusters: Vec<String>,
    #[command(flatten)]
    pub group: GroupArg,
    /// Show more about each member
    #[arg(short = 'e', long, add = PgherdctlOnly)]
    pub extended: bool,
    /// Output format
    #[arg(short = 'f', long, value_parser = TopologyFormat::patronictl_parser(), hide_default_value = true)]
    #[arg(default_value = "pretty", add = PgherdctlOnly)]
    pub format: TopologyFormat,
    /// Repetition of the output.
    #[command(flatten)]
    pub watch: WatchArgs,
}

/// Runs `list`.
pub(super) async fn run(context: &Context<'_>, args: &ListArgs) -> Result<Exit, CtlError> {
    let options = ListOptions {
        clusters: &args.clusters,
        is_extended: args.extended,
        site: args.site.as_deref(),
        has_timestamp: args.timestamp,
        layout: members::MembersLayout { format: args.format, is_tree: args.tree || args.graph.is_some() },
        graph: args.graph,
        watch: args.watch,
        recent_events: RecentEvents::default(),
        catch_up: CatchUpTimes::default(),
    };
    show(context, &options).await
}

/// Runs `topology`.
pub(super) async fn topology(context: &Context<'_>, args: &TopologyArgs) -> Result<Exit, CtlError> {
    let (format, graph) = match args.format {
        TopologyFormat::Members(format) => (format, None),
        TopologyFormat::Graph(graph) => (Format::default(), Some(graph)),
    };
    let options = ListOptions {
        clusters: &args.clusters,
        is_extended: args.extended,
        site: None,
        has_timestamp: false,
        layout: members::MembersLayout { format, is_tree: true },
        graph,
        watch: args.watch,
        recent_events: RecentEvents::default(),
        catch_up: CatchUpTimes::default(),
    };
    show(context, &options).await
}

/// The options of both commands.
struct ListOptions<'a> {
    /// Cluster names from the command line.
    clusters: &'a [String],
    /// `--site`.
    site: Option<&'a str>,
    /// Whether to show all columns.
    is_extended: bool,
    /// Whether to print the current time before the members.
    has_timestamp: bool,
    /// Output format, and list or tree.
    layout: members::MembersLayout,
    /// The language of a graph, which replaces the table.
    graph: Option<GraphFormat>,
    /// Whether and how often to repeat the output.
    watch: WatchArgs,
    /// The last events, if the output is repeated.
    recent_events: RecentEvents,
    /// The lags of the rounds before, if the output is repeated.
    catch_up: CatchUpTimes,
}

/// Shows the clusters, repeatedly with `--watch`. Without names and a scope, these are all of the namespace.
async fn show(context: &Context<'_>, options: &ListOptions<'_>) -> Result<Exit, CtlError> {
    let scope = context.settings.scope.clone();
    let clusters: Vec<String> =
        if options.clusters.is_empty() { scope.into_iter().collect() } else { options.clusters.to_vec() };
    options.watch.repeat(context, async || show_once(context, options, &clusters).await).await
}

async fn show_once(context: &Context<'_>, options: &ListOptions<'_>, clusters: &[String]) -> Result<Exit, CtlError> {
    let ui = context.ui;
    let (groups, is_extended) = (context.groups(), options.is_extended);
    let with_ages = is_extended || context.extended.check || options.watch.period().is_some();
    let views = gather::clusters_with_ages(context, clusters, groups, is_extended, with_ages);
    let mut views = gather::own_etcd::beside(context, views).await?;
    views.iter_mut().for_each(|view| view.show_only(context.extended.role, &context.extended.members));
    views.iter_mut().for_each(|view| view.show_site(options.site));
    gather::lag_times::add(context, &mut views).await;
    gather::senders::add(context, &mut views).await;
    if options.layout.format == Format::Pretty && options.graph.is_none() {
        gather::pause_origins::add(context, &mut views).await;
    }
    if let Some(period) = options.watch.period() {
        options.catch_up.add(&mut views, period);
    }
    if options.has_timestamp {
        ui.message(&ui.now_text())?;
    }
    let text = match options.graph {
        Some(graph) => members::as_graph(&views, graph),
        None => members::as_pgherdctl(&views, options.layout, ui.stdout_style()),
    };
    if options.watch.period().is_some() {
        ui.data_styled(&text)?;
        let is_table = options.layout.format == Format::Pretty && options.graph.is_none();
        let is_from_dcs = views.iter().all(|view| view.source.is_dcs());
        if let ([cluster], true) = (clusters, ui.terminals().output && is_table && is_from_dcs) {
            let groups = context.default_group();
            let events = options.recent_events.read(context, cluster, groups).await;
            events.map_or(Ok(()), |events| ui.data_styled(&events))?;
        }
    } else {
        pager::styled(context, &text)?
    }
    for remark in views.iter().filter_map(MembersView::remark) {
        ui.warn(&remark)?;
    }
    let end = check_views(context, &views, options.site)?;
    let unknown: Vec<&str> = views.iter().filter(|view| view.is_unknown).map(|view| view.cluster.as_str()).collect();
    if unknown.is_empty() {
        return Ok(end);
    }
    let prefix = format!("/{}/", context.settings.namespace.trim_matches('/'));
    ui.warn(&format!("nothing is known of {} below {prefix}: check the name and the namespace", unknown.join(", ")))?;
    for name in unknown {
        if let Some(suggestion) = context.suggest_cluster(name).await {
            ui.hint(&format!("{name}: {suggestion}"))?;
        }
    }
    Ok(Exit::NotFound)
}

/// Reports a site and members of `--member` that do not exist, and problems that `--check` finds. Returns the exit
/// code.
fn check_views(context: &Context<'_>, views: &[MembersView], site: Option<&str>) -> Result<Exit, CtlError> {
    let mut end = Exit::Done;
    let has_members = views.iter().flat_map(MembersView::rows).any(|row| row.site.as_deref() == site);
    if let Some(site) = site.filter(|_| !has_members) {
        context.ui.labelled(Tone::Bad, "error:", &format!("no cluster shown here has a member in site {site}"))?;
        end = Exit::NotFound;
    }
    let is_there = |name: &&String| views.iter().flat_map(MembersView::rows).any(|row| row.name == **name);
    for name in context.extended.members.iter().filter(|name| !is_there(name)) {
        context.ui.labelled(Tone::Bad, "error:", &format!("no cluster shown here has a member {name}"))?;
        end = Exit::NotFound;
    }
    if !context.extended.check {
        return Ok(end);
    }
    for view in views {
        let health = Health::of(&Facts::of(view, context.ui.timestamp().as_second()));
        for problem in health.faults().map(Condition::sentence) {
            context.ui.labelled(Tone::Bad, "error:", &format!("cluster {}: {problem}", view.cluster))?;
            end = if end == Exit::NotFound { end } else { Exit::Failed };
        }
    }
    Ok(end)
}
