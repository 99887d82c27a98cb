//! `rotate authority`: shows what will change, gives the order, and says what is left for the operator. The agents do
//! the work, see `operations::rotate`.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use futures::future::join_all;

use super::{RotateArgs, citus};
use crate::change::cluster_session::ClusterSession;
use crate::change::operation;
use crate::gather::other_site::FarCluster;
use crate::gather::{logins, own_etcd, server_health};
use crate::log::CommandEvent;
use crate::{Context, CtlError, Exit};
use pgherd_answers::view::{advice_in_group, parts, upgrade_record};
use pgherd_api::host_report::report_of;
use pgherd_api::rotation::{SITE_ROTATION_PATH, SiteRotation};
use pgherd_cluster::access::{AccessRole, NamedLogin};
use pgherd_cluster::operations::order::{Order, OrderTerms};
use pgherd_cluster::rotation::{RotationOrder, not_replaced, sharing_groups, sharing_leaders};
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{ClusterView, MemberName, link};
use pgherd_config::backup::shell_quote;
use pgherd_config::fleet::FLEET_FILE;
use pgherd_io::tls::host_files::HostFiles;

pub(super) async fn run(context: &Context<'_>, args: &RotateArgs) -> Result<Exit, CtlError> {
    if args.new_password_file.is_some() || args.generate.is_some() || args.generate_into.is_some() {
        let error = CtlError::usage("the members make the new passwords of `rotate authority`, and keep them");
        return Err(error.next("leave out the option with the file"));
    }
    let session =
        ClusterSession::new(context, context.cluster_name(args.cluster.given())?, citus::acting_group(context))?;
    replace(&session, args).await.map_err(|mut error| {
        error.hint = error.hint.take().map(|hint| advice_in_group(&hint, session.cluster, session.groups()));
        error
    })
}

async fn replace(session: &ClusterSession<'_>, args: &RotateArgs) -> Result<Exit, CtlError> {
    let (context, cluster) = (session.context(), session.cluster);
    let view = ClusterSession::new(context, cluster, context.groups())?.load_known().await?;
    let no_leader = || CtlError::new(format!("cluster {cluster} has no leader")).next("pgherdctl explain");
    let leader = view.leader_name().ok_or_else(no_leader)?;
    sharing_leaders(&view).map_err(|text| CtlError::new(text).next("pgherdctl list"))?;
    super::check_writer(&view)?;
    let (role, mut known) = read_logins(context, &view).await?;
    let mut hosts = hosts(context, &view).await;
    if let Some(record) = SiteRecord::of(&view).filter(|_| role == AccessRole::Administer) {
        add_other_site(session, &record, &mut hosts, &mut known).await?;
    }
    if let Some(unknown) = args.keep_login.iter().find(|name| known.iter().all(|(_, login)| login.name != **name)) {
        let error = CtlError::new(format!("cluster {cluster} has no login {unknown}")).with_exit(Exit::NotFound);
        return Err(error.next(format!("pgherdctl login list {cluster}")));
    }
    // This command needs its own login to the end.
    let own = context.settings.ctl.authentication.as_ref().map(|(user, _)| user);
    let is_kept = |(_, login): &GroupLogin| args.keep_login.contains(&login.name) || own == Some(&login.name);
    let (kept, revoked): (Vec<_>, Vec<_>) = known.into_iter().partition(is_kept);
    let order = RotationOrder { hosts, keep_logins: names(&kept), within: Some(args.within) };
    // A member refuses and records the order of a lower role, which therefore needs no question.
    let mut is_fleet = false;
    if role == AccessRole::Administer {
        is_fleet = check_members(session, &view.with_other_site()).await?;
        confirm(session, &view, &order, &revoked, args.force).await?;
    }
    let terms = OrderTerms { force: args.force, ..OrderTerms::default() };
    let followed = match operation::submit(session, &view, leader, &Order::RotateAuthority(order), terms).await? {
        ControlFlow::Break(end) => return Ok(end),
        ControlFlow::Continue(followed) if args.no_wait => return followed.detach(),
        ControlFlow::Continue(followed) => followed,
    };
    let id = followed.state.run.id.clone();
    let outcome = followed.until_end().await?.outcome;
    // The agent has recorded the outcome, and the connection of this command to etcd is no longer accepted.
    context.log.add(CommandEvent::Delegated(true));
    CtlError::unless_done(&outcome)?;
    session.result(&format!("Done: {}", outcome.message))?;
    let ca = context.settings.ctl.cacert.as_deref().unwrap_or("tls/ca.pem of a member");
    session.result(&format!(
        "That is {ca}. Applications work with the old one, but until they have the new one, the owner of a removed \
         host could pose as a server to them"
    ))?;
    if is_fleet {
        let file = context.settings.ctl.cacert.as_ref().and_then(|ca| HostFiles::beside(ca.as_ref()).fleet());
        let file = shell_quote(file.as_ref().map_or(FLEET_FILE, |marker| &marker.file));
        session.result(&format!(
            "Only the members have the fleet's new key. Keep a copy of it. No machine joins until the platform has new \
             user data; on a member: pgherdctl generate cloud-init {file}"
        ))?;
    }
    for (group, NamedLogin { name, role, .. }) in &revoked {
        let group = group.map(|group| format!(" --group {group}")).unwrap_or_default();
        let command = format!("pgherdctl login create {name} {cluster}{group} --role {role} --output {name}-{id}.yml");
        session.result(&format!("To issue {name} again: {command}"))?;
    }
    if !kept.is_empty() {
        let text = "Kept, with the old ca.pem in their files; to replace that, revoke them and issue them again";
        session.result(&format!("{text}: {}", listed(&kept)))?;
    }
    if !context.extended.wait {
        return Ok(Exit::Done);
    }
    let renewed = context.with_present_files()?;
    ClusterSession::new(&renewed, cluster, context.groups())?.wait_until_healthy(&view).await
}

async fn add_other_site(
    session: &ClusterSession<'_>,
    record: &SiteRecord,
    hosts: &mut Vec<String>,
    logins: &mut Vec<GroupLogin>,
) -> Result<(), CtlError> {
    let (context, site) = (session.context(), &record.other.name);
    let next = || {
        format!("run it on a member as root; if that site is lost: pgherdctl forget {} --site {site}", session.cluster)
    };
    let far = FarCluster::of(context, record).await.map_err(|error| error.next(next()))?;
    logins.extend(read_logins(context, &far.view).await?.1);
    let api_url = far.view.leader_member().and_then(|leader| leader.api_url()).unwrap_or_default();
    let answer =
        session.client()?.post(api_url, SITE_ROTATION_PATH, Some(&serde_json::json!(SiteRotation::Names))).await;
    let names = answer
        .map_err(|error| error.to_string())
        .and_then(|it| serde_json::from_str::<Vec<String>>(&it.text).map_err(|_| it.text));
    hosts.extend(
        names.map_err(|why| {
            CtlError::new(format!("the hosts of site {site} are not known")).because(why).next(next())
        })?,
    );
    Ok(())
}

/// With the group that has issued it.
type GroupLogin = (Option<u32>, NamedLogin);

/// The role of this command, and all named logins.
async fn read_logins(context: &Context<'_>, view: &ClusterView) -> Result<(AccessRole, Vec<GroupLogin>), CtlError> {
    let (client, mut role, mut all) = (context.api(logins::ANSWER_LIMIT)?, AccessRole::Administer, Vec::new());
    for (group, keys) in sharing_groups(view) {
        let (_, known) = logins::read(&client, keys).await?;
        role = role.min(known.role);
        all.extend(known.logins.into_iter().map(|login| (group, login)));
    }
    Ok((role, all))
}

fn names(logins: &[GroupLogin]) -> Vec<String> {
    logins.iter().map(|(_, login)| login.name.clone()).collect()
}

fn listed(logins: &[GroupLogin]) -> String {
    names(logins).join(", ")
}

/// The members, also absent ones, and the hosts of the cluster's own etcd.
async fn hosts(context: &Context<'_>, view: &ClusterView) -> Vec<String> {
    let of_etcd = own_etcd::read(context).await.into_iter().flat_map(|etcd| etcd.hosts).map(|host| host.name);
    let members = parts(view).flat_map(|group| &group.members).map(|member| member.name.to_string());
    let all = members.chain(of_etcd).chain(sharing_groups(view).flat_map(|(_, group)| group.expected_names()));
    let mut slots = BTreeSet::new();
    let mut hosts: Vec<String> = all.filter(|name| slots.insert(MemberName::from(name.as_str()).slot_name())).collect();
    hosts.sort();
    hosts
}

/// Fails for what the leader would find, too, and warns if clients may lose their way to the cluster. Returns whether
/// that is a fleet.
async fn check_members(session: &ClusterSession<'_>, view: &ClusterView) -> Result<bool, CtlError> {
    let client = session.context().api(logins::ANSWER_LIMIT)?;
    let members = || parts(view).flat_map(|group| &group.members);
    let reports = join_all(members().map(|member| report_of(&client, member))).await;
    let reports = || members().zip(&reports).filter_map(|(member, it)| Some((member, it.as_ref().ok()?)));
    let obstacles = reports().filter_map(|(member, it)| Some(format!("{}: {}", member.name, it.obstacle.as_ref()?)));
    let obstacles: Vec<String> = obstacles.collect();
    if !obstacles.is_empty() {
        return Err(CtlError::new("nothing was changed").because(obstacles.join("; ")));
    }
    not_replaced(reports().map(|(_, report)| report)).map_or(Ok(()), |text| session.warn(&text))?;
    if reports().any(|(_, report)| report.is_chain_full) {
        session.warn(
            "a ca.pem from before the last three rotations stops working; first replace it wherever applications or \
             the files of logins still have it",
        )?;
    }
    let is_fleet = reports().any(|(_, report)| report.fleet_authority.is_some());
    if is_fleet {
        session.message("The fleet gets a new key, too. New machines will need it.")?;
    }
    Ok(is_fleet)
}

async fn confirm(
    session: &ClusterSession<'_>,
    view: &ClusterView,
    order: &RotationOrder,
    revoked: &[GroupLogin],
    is_forced: bool,
) -> Result<(), CtlError> {
    session.message(&format!("Only these hosts get new certificates and passwords: {}", order.hosts.join(", ")))?;
    session.message("Applications that log in as one of the agents' database users will need the new password.")?;
    if !revoked.is_empty() {
        session.message(&format!("These logins are revoked, unless --keep-login names them: {}", listed(revoked)))?;
    }
    if upgrade_record(view).is_some_and(|upgrade| !upgrade.is_settled(view.system_id().as_ref())) {
        session.warn("data from before the last upgrade keep the old passwords, so this ends `upgrade --back`")?;
    }
    let leader = server_health::ask_leader(session.context(), view).await?;
    let slots = leader.into_iter().filter_map(|report| report.health.logical_slots).flatten();
    for role in slots.map(|slot| slot.name).filter(|name| name.starts_with(link::PREFIX)) {
        session.warn(&format!(
            "the role {role} of a link keeps its password, with which a removed host can copy the cluster; to end \
             that, drop the link: see `pgherdctl link list {}`",
            session.cluster
        ))?;
    }
    session.context().confirm(&format!("Replace the authority of cluster {}?", session.cluster), is_forced).await
}
