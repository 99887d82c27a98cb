//! `pgherd demo`: a cluster of three members and the embedded store, on this machine and in one directory.
//!
//! The demo is not part of the cluster. It starts the same programs that an operator would start, with ordinary
//! configuration files, and observes them from outside. Two invariants: however the demo ends, it leaves no process of
//! its directory running, and it deletes only files that it created.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use pgherd_agent::commands::cli::DemoArgs;
use pgherd_io::failure::Failure;
use pgherd_io::stop_request::StopRequest;
use pgherd_io::tls;

mod account;
mod cluster;
mod leftovers;
mod live;
mod observer;
mod output;
mod plan;
mod programs;
mod progress;
mod scan;
mod script;
mod workspace;
mod writer;

use cluster::DemoCluster;
use plan::DemoPlan;
use programs::Programs;
use workspace::Workspace;

/// Runs the demo. Started by root, this process is replaced by a demo of another user, and the function returns only
/// if that fails.
///
/// # Errors
///
/// Fails if the directory or PostgreSQL's programs cannot be used, if the cluster does not start, or if a step of the
/// script fails or is interrupted.
pub async fn run(args: &DemoArgs) -> Result<ExitCode, Failure> {
    let programs = Programs::find(args.bin_dir.as_deref(), std::env::var_os("PATH").as_deref())?;
    let dir = demo_dir(args)?;
    if nix::unistd::geteuid().is_root() {
        return Err(account::exec_as_user(args, &dir));
    }
    if let Some(user) = &args.user {
        account::check_user(user)?;
    }
    let stop = StopRequest::listen()?;
    tls::install_provider();
    let workspace = Workspace::claim(&dir)?;
    for line in leftovers::stop_all(&workspace, &stop).await {
        output::note(&line);
    }
    if args.fresh {
        workspace.clear()?;
    }
    let prepared = DemoPlan::load_or_create(&workspace, &programs)?;
    let is_resumed = prepared.is_resumed;
    // An existing cluster may have other programs than a new one would get.
    let programs = Programs::in_dir(&prepared.plan.bin_dir)?;
    let mut cluster = DemoCluster::new(Arc::new(workspace), Arc::new(prepared.plan)).await?;
    prepared.notes.iter().for_each(|note| output::note(note));

    let is_script = args.script || !console::Term::stdout().is_term();
    let work = async {
        if is_script {
            script::run(&mut cluster, &programs, is_resumed).await
        } else {
            live::run(&mut cluster, is_resumed).await
        }
    };
    let outcome = tokio::select! {
        biased;
        () = stop.requested() => None,
        outcome = work => Some(outcome),
    };
    if outcome.is_none() {
        output::note_on_new_line("stopping the replicas, then the leader; Ctrl-C again kills them");
    }
    let remarks = cluster.stop(&stop).await;
    remarks.iter().for_each(|remark| output::note(remark));
    report_result(outcome, is_script, &cluster)
}

fn report_result(
    outcome: Option<Result<(), Failure>>,
    is_script: bool,
    cluster: &DemoCluster,
) -> Result<ExitCode, Failure> {
    let resume_hint =
        format!("everything is stopped; the same command resumes the cluster in {}", cluster.workspace.dir().display());
    match outcome {
        Some(Err(error)) => Err(error),
        // An interrupt is the normal end of the live view. An interrupted script has failed: it has not run all checks.
        None if is_script => Err(Failure::new("interrupted before the end of the tour; everything is stopped")),
        _ => {
            output::note(&resume_hint);
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn demo_dir(args: &DemoArgs) -> Result<PathBuf, Failure> {
    let dir = match &args.dir {
        Some(dir) => dir.clone(),
        None if nix::unistd::geteuid().is_root() => PathBuf::from("/var/lib/pgherd-demo"),
        None => workspace::default_below(std::env::var_os("XDG_STATE_HOME"), std::env::var_os("HOME"))
            .ok_or_else(|| Failure::new("neither XDG_STATE_HOME nor HOME is set; name a directory with --dir"))?,
    };
    std::path::absolute(&dir)
        .map_err(|error| Failure::new(format!("{}: not a usable path", dir.display())).because(error))
}
