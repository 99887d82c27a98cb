//! `edit-config`: changes the dynamic configuration by options, files or an editor.

use serde_json::{Map, Value};

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Asks, Completion, Features, PgherdctlOnly};
use crate::change::cluster_session::ClusterSession;
use crate::gather::server_health;
use crate::log::{CommandEvent, record};
use crate::output::pager;
use crate::output::report::report;
use crate::plan::commits::Intent;
use crate::plan::configuration::{
    archiving_elsewhere, effects, missing_setting, refused_declarations, risks, with_setting, with_setting_in_any_case,
};
use crate::plan::overrides;
use crate::ui::questions::EditedAnswer;
use crate::{Context, CtlError, Exit};
use pgherd_answers::answers::two_sites;
use pgherd_answers::render::{diff, yaml};
use pgherd_answers::view::unusable::{rejected_by_patroni, unusable_settings};
use pgherd_answers::view::{Demand, Groups};
use pgherd_cluster::guards::check_config;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{ClusterView, ConfigKey, Member, Operation, config_change};
use pgherd_config::by_role::split_parameter;
use pgherd_config::yaml::{self as yaml_text, YamlError};
use pgherd_config::{TimingLimits, merge};

pub(crate) mod editor;
mod in_force;
mod lockout;
mod undo;

use editor::EditedText;

/// Arguments of `edit-config`.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(add = Features { reports: true, ..Features::SHOW }.asking(Asks::Questions), after_help = "\
Examples:
  pgherdctl edit-config                             in $EDITOR
  pgherdctl edit-config -s ttl=20 --dry-run         show what would change
  pgherdctl edit-config -p max_connections=200 --yes
  pgherdctl edit-config --undo                      take the last change back")]
pub struct EditConfigArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Do not show the changes
    #[arg(short = 'q', long)]
    pub quiet: bool,
    /// Set a value: KEY.PATH=VALUE, VALUE in YAML, empty or null removes it. May be given several times
    #[arg(short = 's', long, value_name = "KEY=VALUE", allow_hyphen_values = true, add = Completion::Settings)]
    pub set: Vec<String>,
    /// Set a PostgreSQL parameter, short for -s postgresql.parameters.NAME=VALUE. May be given several times
    #[arg(short = 'p', long, value_name = "NAME=VALUE", allow_hyphen_values = true, add = Completion::Parameters)]
    pub pg: Vec<String>,
    /// Merge a YAML file into the configuration; - is the standard input
    #[arg(long, value_name = "FILE", add = Completion::Files)]
    pub apply: Option<String>,
    /// Replace the configuration by a YAML file; - is the standard input
    #[arg(long, value_name = "FILE", add = Completion::Files)]
    pub replace: Option<String>,
    /// Take back the last change that this command has made; given again, it repeats the change
    #[arg(long, conflicts_with_all = ["set", "pg", "apply", "replace"], add = PgherdctlOnly)]
    pub undo: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub force: bool,
    /// Only show what would change
    #[arg(long, add = PgherdctlOnly)]
    pub dry_run: bool,
}

impl EditConfigArgs {
    pub(crate) fn uses_editor(&self) -> bool {
        let has_changes = !self.set.is_empty() || !self.pg.is_empty() || self.apply.is_some() || self.replace.is_some();
        !has_changes && !self.undo
    }

    /// Whether stdin contains a configuration, so that it cannot answer questions.
    pub(crate) fn reads_stdin(&self) -> bool {
        [&self.apply, &self.replace].into_iter().any(|file| file.as_deref() == Some("-"))
    }

    /// The settings of `-s`, and those of `-p` with their full paths.
    fn settings(&self) -> Vec<String> {
        let parameters = self.pg.iter().map(|pair| format!("postgresql.parameters.{}", pair.trim_start()));
        self.set.iter().cloned().chain(parameters).collect()
    }
}

/// Runs `edit-config`.
pub(super) async fn run(context: &Context<'_>, args: &EditConfigArgs) -> Result<Exit, CtlError> {
    let name = context.cluster_name(args.cluster.given())?;
    let groups = context.default_group();
    let cluster = context.load(name, groups).await?;
    let Some(key) = cluster.config.clone() else {
        context.check_known(name, &cluster).map_err(|error| no_config(name).next(error.hint.unwrap_or_default()))?;
        return Err(no_config(name));
    };
    let is_confirmed = context.is_confirmed(args.force);
    if args.uses_editor() && !context.ui.can_ask() && !is_confirmed && !args.dry_run {
        // Fail before the user edits a text that could not be confirmed afterwards.
        let error =
            CtlError::usage("the standard input is not a terminal: neither an editor nor a confirmation is possible");
        return Err(error.next("give the changes with -s, -p, --apply or --replace, and --yes"));
    }
    // Patroni enforces stricter limits than pgherd.
    let limits =
        if cluster.members.iter().all(Member::runs_pgherd) { TimingLimits::Pgherd } else { TimingLimits::Patroni };
    let editing = Editing { context, name, view: &cluster, args, limits, is_confirmed };
    let mut change = ConfigChange::by_options(context, name, args, &key, true).await?;
    if args.uses_editor() {
        change = editing.edit(change).await?;
    }
    loop {
        change = match editing.review(&change).await? {
            Verdict::Store => {
                let store = Box::pin(store(context, name, groups, &key, &change));
                return in_force::verified(context, name, &cluster, &change, store).await;
            }
            Verdict::Edit => editing.edit(change).await?,
            Verdict::End(exit) => return Ok(exit),
        };
    }
}

/// What to do with a change.
enum Verdict {
    Store,
    Edit,
    End(Exit),
}

/// One call of the command.
struct Editing<'a> {
    context: &'a Context<'a>,
    /// The cluster.
    name: &'a str,
    view: &'a ClusterView,
    args: &'a EditConfigArgs,
    /// The limits of the members.
    limits: TimingLimits,
    /// Whether to ask no questions.
    is_confirmed: bool,
}

impl Editing<'_> {
    /// Shows a change and its effects, and asks what to do with it.
    async fn review(&self, change: &ConfigChange) -> Result<Verdict, CtlError> {
        let Self { context, name, view, args, limits, is_confirmed } = *self;
        if merge::equal(&change.before, &change.after) {
            if !args.quiet {
                context.report("Not changed")?;
            }
            return Ok(Verdict::End(Exit::Done));
        }
        if !args.quiet || args.dry_run {
            show(context, change)?;
        }
        self.check(&change.before, &change.after).map_err(|error| change.keep_edited(error))?;
        self.check_commits(change).await.map_err(|error| change.keep_edited(error))?;
        let lockout = lockout::warnings(context, name, view, change).await;
        let unusable = unusable_settings(&change.before, &change.after, limits);
        let warnings = Vec::from_iter(unusable.iter().map(ToString::to_string).chain(lockout));
        // These may be intended, so they need no `--force`.
        let mut risks = risks(&change.before, &change.after);
        if view.members.iter().any(|member| member.data.contains_key("backup")) {
            risks.extend(archiving_elsewhere(&change.before, &change.after));
        }
        warnings.iter().chain(&risks).try_for_each(|warning| context.ui.warn(warning))?;
        if !warnings.is_empty() && context.extended.yes && !args.force {
            let error = CtlError::new("nothing was changed, because of the warnings");
            let error = error.next("correct the settings, or store them with --force");
            return Err(change.keep_edited(error));
        }
        let is_overridden = self.warn_about_overrides(change).await?;
        if !args.quiet {
            let exception = if is_overridden { " (except where it is overridden)" } else { "" };
            let effects = effects(name, &change.before, &change.after, &unusable);
            effects.iter().try_for_each(|effect| context.ui.message(&format!("{effect}{exception}")))?;
        }
        if args.dry_run {
            return Ok(Verdict::End(Exit::Done));
        }
        if args.reads_stdin() && !is_confirmed {
            context.ui.message("Use --force option to apply changes")?;
            return Ok(Verdict::End(Exit::Failed));
        }
        if is_confirmed { Ok(Verdict::Store) } else { ask(context, change).await }
    }

    /// Names what has priority over the change on a member. That may be intended, so it needs no `--force`.
    async fn warn_about_overrides(&self, change: &ConfigChange) -> Result<bool, CtlError> {
        let changed = overrides::overridable(&change.before, &change.after);
        if changed.is_empty() {
            return Ok(false);
        }
        // Wrong settings of the REST client must not prevent a change.
        let reports = server_health::ask(self.context, self.view).await.unwrap_or_default();
        let warnings = overrides::warnings(self.name, &changed, &change.after, &reports);
        warnings.iter().try_for_each(|warning| self.context.ui.warn(warning))?;
        for (member, why) in reports.iter().filter_map(|(member, report)| Some((member, report.as_ref().err()?))) {
            self.context.ui.message(&format!("It is not known whether {member} overrides the change: {why}"))?;
        }
        Ok(!warnings.is_empty())
    }

    /// Refuses a configuration that needs standbys which the leader does not have.
    async fn check_commits(&self, change: &ConfigChange) -> Result<(), CtlError> {
        let Self { context, name, view, args, .. } = *self;
        let demand = Demand::of(change.after.as_object());
        if demand == Demand::of(change.before.as_object()) {
            return Ok(());
        }
        let session = ClusterSession::new(context, name, context.default_group())?;
        session.check_commits(view, &[Intent::Configure(&demand)], args.force).await
    }

    /// Refuses what cannot be stored, not even with `--force`.
    fn check(&self, before: &Value, after: &Value) -> Result<(), CtlError> {
        check_document(before.as_object(), document(after)?)?;
        let refused = refused_declarations(before, after);
        if !refused.is_empty() {
            let error = CtlError::new("the members would refuse the declaration");
            return Err(error.because(refused.join("; ")).next("correct these entries"));
        }
        let rejected = rejected_by_patroni(before, after);
        if self.limits == TimingLimits::Pgherd || rejected.is_empty() {
            return Ok(());
        }
        // These members would ignore every later change, too.
        let error = CtlError::new("the members that run Patroni would reject the whole configuration");
        Err(error.because(rejected.join("; ")).next("correct these values"))
    }

    /// Lets the user edit the new configuration. If it cannot be stored, asks whether to edit it again.
    async fn edit(&self, change: ConfigChange) -> Result<ConfigChange, CtlError> {
        let context = self.context;
        let can_ask = !self.is_confirmed && !self.args.dry_run && context.ui.can_ask();
        let ConfigChange { before, before_text, mut after_text, mut edited, .. } = change;
        let mut problem: Option<String> = None;
        loop {
            let result =
                editor::edit(context, editor::words(context), self.name, &after_text, problem.as_deref()).await;
            let text = result.map_err(|error| match &edited {
                Some(edited) => edited.keep(error),
                None => error,
            })?;
            after_text = text.text().to_owned();
            let read = yaml_text::read(&after_text);
            // The comment in the editor moves the text down.
            let moved = |error: &YamlError| YamlError { line: error.line + editor::COMMENT_LINES, ..error.clone() };
            let syntax_error = read.as_ref().err().map(|error| moved(error).to_string());
            let checked = read.map_err(invalid_text).and_then(|after| self.check(&before, &after).map(|()| after));
            let error = match checked {
                Ok(after) => return Ok(ConfigChange { before, before_text, after, after_text, edited: Some(text) }),
                Err(error) if can_ask => error,
                Err(error) => return Err(text.keep(error)),
            };
            report(context.ui, &error);
            match context.ui.ask_about_edited("Edit the text again?", false).await {
                Ok(EditedAnswer::Edit) => {}
                Ok(EditedAnswer::Apply | EditedAnswer::Discard) => {
                    return Err(text.keep(CtlError::new("nothing was changed")));
                }
                Err(error) => return Err(text.keep(error)),
            }
            let causes = || [vec![error.to_string()], error.causes()].concat().join(": ");
            problem = Some(syntax_error.unwrap_or_else(causes));
            edited = Some(text);
        }
    }
}

/// The error for a text from the editor that cannot be read.
pub(crate) fn invalid_text(error: YamlError) -> CtlError {
    CtlError::new("the edited text is not valid YAML").because(error)
}

/// Asks what to do with a change.
async fn ask(context: &Context<'_>, change: &ConfigChange) -> Result<Verdict, CtlError> {
    let answer = context.ui.ask_about_edited("Apply these changes?", true).await;
    match answer.map_err(|error| change.keep_edited(error))? {
        EditedAnswer::Apply => Ok(Verdict::Store),
        EditedAnswer::Edit => Ok(Verdict::Edit),
        EditedAnswer::Discard => {
            context.report("Nothing was changed.")?;
            Ok(Verdict::End(Exit::Failed))
        }
    }
}

pub(crate) fn no_config(name: &str) -> CtlError {
    CtlError::new(format!("The config key does not exist in the cluster {name}"))
        .for_pgherdctl(format!("cluster {name} has no configuration"))
}

/// The configuration before and after the change.
pub(crate) struct ConfigChange {
    pub before: Value,
    pub before_text: String,
    pub after: Value,
    pub after_text: String,
    /// The text from the editor, to be saved if storing the configuration fails.
    edited: Option<EditedText>,
}

impl ConfigChange {
    /// The change that the options describe; without them, none. `is_strict`: probable mistakes are reported.
    pub(crate) async fn by_options(
        context: &Context<'_>,
        name: &str,
        args: &EditConfigArgs,
        key: &ConfigKey,
        is_strict: bool,
    ) -> Result<Self, CtlError> {
        let mut after = key.document.clone().unwrap_or_default();
        if args.undo {
            let groups = context.default_group();
            let (previous, undone) = undo::without_last_change(context, name, groups, &after).await?;
            if !args.quiet {
                context.ui.message(&undone)?;
            }
            after = previous;
        }
        if let Some(file) = &args.replace {
            after = Map::new();
            merge::patch(&mut after, &document_in(context, file).await?);
        }
        if let Some(file) = &args.apply {
            merge::patch(&mut after, &document_in(context, file).await?);
        }
        for pair in args.settings() {
            after = setting(context, after, &pair, is_strict)?;
        }
        let (before, after) = (Value::Object(key.document.clone().unwrap_or_default()), Value::Object(after));
        Ok(Self { before_text: yaml::block(&before), after_text: yaml::block(&after), before, after, edited: None })
    }

    /// Saves the text from the editor, if there is one, and adds its path to `error`.
    fn keep_edited(&self, error: CtlError) -> CtlError {
        match &self.edited {
            Some(edited) => edited.keep(error),
            None => error,
        }
    }
}

fn setting(
    context: &Context<'_>,
    document: Map<String, Value>,
    pair: &str,
    is_strict: bool,
) -> Result<Map<String, Value>, CtlError> {
    let Some((path, text)) = pair.split_once('=') else {
        return Err(CtlError::new(format!("Invalid parameter setting {pair}"))
            .for_pgherdctl(format!("`{pair}` sets nothing"))
            .next("write KEY=VALUE; an empty VALUE removes the key"));
    };
    if is_strict && path.split('.').any(|part| part.trim().is_empty()) {
        return Err(CtlError::usage(format!("`{pair}` has an empty name in its key")).next("write KEY.PATH=VALUE"));
    }
    // PostgreSQL's own values, such as `%m [%p] `, are often no YAML.
    let is_parameter = is_strict && split_parameter(path).is_some();
    let value = yaml_text::read(text)
        .or_else(|error| if is_parameter { Ok(text.into()) } else { Err(error) })
        .map_err(|error| CtlError::new(format!("the value in `{pair}` is not valid YAML")).because(error))?;
    if !is_strict {
        return Ok(with_setting(document, path.trim(), value));
    }
    let missing = missing_setting(&document, path.trim()).filter(|_| value.is_null());
    let changed = with_setting_in_any_case(document.clone(), path.trim(), value);
    if let Some(warning) = missing.filter(|_| changed == document) {
        context.ui.warn(&warning)?;
    }
    Ok(changed)
}

async fn document_in(context: &Context<'_>, file: &str) -> Result<Map<String, Value>, CtlError> {
    let text = if file == "-" {
        context.ui.read_all().await?
    } else {
        std::fs::read_to_string(file).map_err(|error| CtlError::new(format!("cannot read {file}")).because(error))?
    };
    let named = if file == "-" { "the standard input" } else { file };
    match yaml_text::read(&text) {
        Ok(Value::Object(map)) => Ok(map),
        Ok(_) => Err(CtlError::new(format!("{named} is not a YAML mapping")).next("write lines like `ttl: 30`")),
        Err(error) => Err(CtlError::new(format!("{named} is not valid YAML")).because(error)),
    }
}

pub(crate) fn show(context: &Context<'_>, change: &ConfigChange) -> Result<(), CtlError> {
    let lines = diff::unified(&change.before_text, &change.after_text);
    if context.is_recording() {
        return context.ui.message_styled(&lines.join("\n"));
    }
    let lines = if context.ui.stdout_style().styled { diff::coloured(&lines) } else { lines };
    pager::styled(context, &lines.join("\n"))
}

/// The new configuration. Anything but a mapping is refused: an empty file or a list would leave the cluster without a
/// configuration.
fn document(after: &Value) -> Result<&Map<String, Value>, CtlError> {
    after
        .as_object()
        .ok_or_else(|| CtlError::new("the new configuration is not a YAML mapping").next("write lines like `ttl: 30`"))
}

fn check_document(before: Option<&Map<String, Value>>, after: &Map<String, Value>) -> Result<(), CtlError> {
    check_config(before, after)
        .map_err(|why| CtlError::new(why.to_string()).next("leave these settings as `show-config` shows them"))
}

pub(crate) async fn store(
    context: &Context<'_>,
    name: &str,
    groups: Groups,
    key: &ConfigKey,
    change: &ConfigChange,
) -> Result<Exit, CtlError> {
    let dcs = context.dcs(name, groups)?;
    let what = format!("could not write the configuration of cluster {name}");
    let after = document(&change.after)?;
    check_document(key.document.as_ref(), after)?;
    let changes = config_change::changes(&key.document.clone().unwrap_or_default(), after);
    record::begin(context, &dcs, Operation { config: Some(changes), ..Operation::default() }).await?;
    context.log.add(CommandEvent::Requested(format!("change of the configuration of cluster {name}")));
    let written = context.write_dcs(what, dcs.write_config(after, Some(key.version))).await;
    if written.map_err(|error| change.keep_edited(error))? {
        context.report("Configuration changed")?;
        if let Some((before, record)) = key.document.as_ref().zip(SiteRecord::read(after))
            && two_sites::settings(name, &record.other.name, [before, after]).is_some()
        {
            context.ui.warn(&format!("site {} has its own settings, and needs the same change", record.other.name))?;
        }
        return Ok(Exit::Done);
    }
    let error = CtlError::new("Config modification aborted due to concurrent changes")
        .for_pgherdctl(format!("the configuration of cluster {name} was changed at the same time"))
        .next("look at it with `show-config`, and try again");
    Err(change.keep_edited(error))
}
