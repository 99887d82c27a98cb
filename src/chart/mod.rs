//! The hook of the Helm chart. After a successful `helm upgrade`, the values are in force. After a failed one, the
//! cluster serves as before.
//!
//! Helm runs the hook before and after it changes the objects. The first run saves what the members run with, and
//! stops Kubernetes from replacing pods. The second run brings the members to the new objects with the commands of
//! `pgherdctl`. If that fails, it restores the saved objects, and brings the members back in the same way. Each step
//! follows from the present state, so the next upgrade or rollback completes one that was interrupted.
//!
//! ```text
//! values      what the chart asks for, and whether a server has it
//! pods        what the status of a pod or a claim means; pure
//! copies      whether a member gets on with its data; pure
//! objects     the objects of the release in Kubernetes
//! members     the agents, and pgherdctl
//! etcd_hosts  whether new servers of etcd have this cluster
//! converge    the steps that bring the members to the objects, and see the result
//! waiting     time limits, and the log
//! ```

mod converge;
mod copies;
mod etcd_hosts;
mod members;
mod objects;
mod pods;
mod values;
mod waiting;

use crate::agent::commands::cli::ChartHookStep;
use crate::io::failure::{Failure, chain};
use converge::{Convergence, Direction};
use members::Members;
use objects::ReleaseObjects;
use values::{ChartValues, MemberSettings};
use waiting::{Seen, say, until};

/// Runs one step of the hook.
///
/// # Errors
///
/// The step has not seen the state that it promises.
pub async fn run(step: &ChartHookStep) -> Result<(), Failure> {
    let values = ChartValues::from_environment()?;
    let objects = ReleaseObjects::open(&values)?;
    match step {
        ChartHookStep::Before => before(&values, &objects).await,
        ChartHookStep::After => after(&values, &objects).await,
        ChartHookStep::Restart { member } => restart(&values, &objects, member).await,
    }
}

async fn before(values: &ChartValues, objects: &ReleaseObjects<'_>) -> Result<(), Failure> {
    // An installation may have failed before it has created anything.
    let Some(set) = objects.find_stateful_set().await? else { return Ok(()) };
    let settings = objects.settings().await?;
    let prepared = async {
        values.check(Some(&settings), None)?;
        objects.check_claims(&set).await?;
        Box::pin(etcd_hosts::check(values, &settings)).await?;
        prepare_members(values, objects, &settings).await
    };
    let leader_stays = prepared.await.map_err(|why| Failure::new("nothing was changed").because(why))?;
    objects.hold(&set, &settings).await?;
    // A cluster stops with its first pod as the only member, so that it can return with any number of members.
    if leader_stays && values.replicas == 0 && pods::replicas(&set) > 1 {
        objects.scale(&set, 1).await?;
        converge::wait_for_removal(values, objects, 1).await?;
    }
    Ok(())
}

/// Refuses an upgrade that the members cannot follow now. Returns whether the leader is in a pod that stays.
async fn prepare_members(
    values: &ChartValues,
    objects: &ReleaseObjects<'_>,
    settings: &MemberSettings,
) -> Result<bool, Failure> {
    // The upgrade may be the cure for settings that lead to no DCS.
    let Ok(members) = Members::open(values, settings) else { return Ok(false) };
    let Ok(view) = members.view().await else { return Ok(false) };
    members.check_idle(&view).await?;
    values.check_access_rules(&view)?;
    if values.is_strict_and_single() {
        let becomes_strict = settings.document()["bootstrap"]["dcs"]["synchronous_mode_strict"] != true;
        converge::check_single_member(values, &view, becomes_strict)?;
    }
    let (staying, going): (Vec<_>, Vec<_>) =
        objects.pods().await?.into_iter().partition(|pod| pod.ordinal < values.replicas.max(1));
    if !going.iter().any(|pod| view.has_lock(&pod.name)) {
        return Ok(staying.iter().any(|pod| view.has_lock(&pod.name)));
    }
    let ready = Vec::from_iter(staying.iter().filter(|pod| pod.obstacle.is_none()));
    if ready.is_empty() && values.replicas > 0 {
        return Err(Failure::new("no pod that stays is ready to take over; `pgherdctl explain` says why"));
    }
    // A leader also hands over when it stops, but perhaps to a member whose pod Kubernetes deletes a moment later.
    for pod in ready {
        if members.ctl("switchover", &["--candidate", &pod.name, "--yes"]).await.is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn after(values: &ChartValues, objects: &ReleaseObjects<'_>) -> Result<(), Failure> {
    let (set, new) = (objects.stateful_set().await?, objects.settings().await?);
    let old = objects.saved().await?.map(|saved| saved.settings);
    let forward = async {
        values.check(old.as_ref(), Some(&new))?;
        Convergence::new(values, objects, old.as_ref(), &new, Direction::Forward)?.run().await
    };
    let Err(why) = Box::pin(forward).await else {
        objects.release().await?;
        say("The values are in force");
        return Ok(());
    };
    let Some(saved) = objects.saved().await? else {
        return Err(Failure::new("the values are not in force; correct the cause, and run `helm upgrade`").because(why));
    };
    say(&format!("Taking the upgrade back: {}", chain(&why)));
    let back = async {
        let has_same_pods = set["spec"]["template"] == saved.spec["template"];
        objects.restore(&saved).await?;
        Convergence::new(values, objects, Some(&new), &saved.settings, Direction::Back { has_same_pods })?
            .run()
            .await?;
        objects.release().await
    };
    let state = match Box::pin(back).await {
        Ok(()) => "the members run as before".to_owned(),
        Err(error) => format!("not all members run as before ({})", chain(&error)),
    };
    let next =
        "correct the cause and upgrade again, or give `helm rollback` the last deployed revision of `helm history`";
    Err(Failure::new(format!("the upgrade has failed, and {state}; {next}")).because(why))
}

/// Restarts a member for `pgherdctl roll`: with a new pod if its pod is outdated, otherwise in place.
async fn restart(values: &ChartValues, objects: &ReleaseObjects<'_>, member: &str) -> Result<(), Failure> {
    let find = async || Ok::<_, Failure>(objects.pods().await?.into_iter().find(|pod| pod.name == member));
    match find().await? {
        Some(pod) if pod.is_current => {
            let members = Members::open(values, &objects.settings().await?)?;
            members.ctl("restart", &[member, "--force"]).await?;
        }
        Some(pod) => objects.delete(&pod).await?,
        None => {}
    }
    // The member may be the next leader, and a service leads only to a pod that is ready. `roll` limits the time.
    until(std::time::Duration::MAX, async || {
        let is_ready = find().await?.is_some_and(|pod| pod.is_current && pod.obstacle.is_none());
        Ok(if is_ready { Seen::Done(()) } else { Seen::NotYet(format!("{member} is not ready")) })
    })
    .await
}
