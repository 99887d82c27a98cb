//! `web`: serves a read-only page that shows a cluster live.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::args::cluster::ClusterArgs;
use crate::args::features::{Completion, Features};
use crate::gather::members_fallback;
use crate::live::feed::{Feed, PERIOD, Stopwatch};
use crate::live::{LiveCluster, Update};
use crate::web::WebServer;
use crate::web::access::Access;
use crate::{Context, CtlError, Exit};
use pgherd_config::Secret;
use pgherd_io::secret_file;

/// Arguments of `web`.
#[derive(Clone, Debug, clap::Args)]
#[command(add = Features::SHOW.pgherdctl_only(), after_help = "\
The page shows topology, lag, what happens if the leader is lost, and the last change of the leader. It cannot change \
anything. With a token, it also shows the events of the agents.
Without a token, the command listens on this host only. To read the page elsewhere, use `ssh -L 8009:127.0.0.1:8009 \
HOST`, or a token: the browser asks for it as a password. A token is sent unencrypted, so put a proxy with TLS before \
the command in networks that others can read.
Examples:
  pgherdctl web demo
  pgherdctl web demo --listen 10.0.0.5:8009 --token-file /etc/pgherd/web.token")]
pub struct WebArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Address and port; port 0 selects a free one
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8009")]
    pub listen: String,
    /// File with a token that clients must send; required beyond 127.0.0.1
    #[arg(long, value_name = "FILE", add = Completion::Files)]
    pub token_file: Option<PathBuf>,
}

/// Runs `web` until Ctrl-C.
pub(super) async fn run(context: &Context<'_>, args: &WebArgs) -> Result<Exit, CtlError> {
    let (ui, name, groups) = (context.ui, context.cluster_name(args.cluster.given())?, context.default_group());
    if context.is_recording() {
        return Err(CtlError::usage("`web` has no output format").next("use `list -f json` in scripts"));
    }
    let token = args.token_file.as_deref().map(|path| token(context, path)).transpose()?;
    let failed = |error: std::io::Error| {
        let error = CtlError::new(format!("cannot listen on {}", args.listen)).because(error);
        error.next("choose another address with --listen; with port 0, a free port is used")
    };
    // A name is resolved once, so that the address that is checked is the one that is used.
    let mut addresses = tokio::net::lookup_host(&args.listen).await.map_err(failed)?;
    let address = addresses.next().ok_or_else(|| failed(std::io::ErrorKind::NotFound.into()))?;
    let has_token = token.is_some();
    let access = Access::new(address, token).map_err(|why| {
        CtlError::usage(why).next("write one with `openssl rand -hex 24 > FILE`, and name the file with --token-file")
    })?;
    let (keys, dcs_problem) = members_fallback::read_keys(context, name, groups).await?;
    let keys = Arc::new(keys);
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let mut feed = Feed::start(context, name, groups, &keys, has_token)?;
    let (mut live, stopwatch) = (LiveCluster::new(name, groups, keys, PERIOD), Stopwatch::start());
    if let Some(why) = dcs_problem {
        live.update(stopwatch.now(ui), Update::Keys(Err(why)));
    }
    let json = |live: &LiveCluster| -> Arc<str> {
        // The view has only text keys, so it can always be serialized.
        serde_json::to_string(&live.view(stopwatch.now(ui))).unwrap_or_default().into()
    };
    let (sender, receiver) = watch::channel(json(&live));
    let server = std::pin::pin!(WebServer::new(access, receiver).serve(listener));
    ui.result(&format!("http://{address}/"))?;
    let update = async {
        loop {
            let update = feed.next().await;
            live.update(stopwatch.now(ui), update);
            sender.send_replace(json(&live));
        }
    };
    tokio::join!(server, update);
    Ok(Exit::Done)
}

fn token(context: &Context<'_>, path: &Path) -> Result<Secret, CtlError> {
    let file = secret_file::read(path).map_err(|why| CtlError::usage(format!("{} {why}", path.display())))?;
    if let Some(warning) = file.warning {
        context.ui.warn(&format!("{}: {warning}", path.display()))?;
    }
    Ok(Secret::new(file.text))
}
