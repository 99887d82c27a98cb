//! Gives this host's server up if its keys differ from those of the majority: see `dcs::divergence`.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use super::{EtcdError, Service, at};
use crate::client::{View, voter_urls};
use crate::process::move_data_aside;
use pgherd_dcs::divergence::{ROUNDS, contradicting};

/// The pause between two comparisons. The first one is made before the member on this host starts.
const PAUSE: Duration = Duration::from_secs(5);

impl Service {
    /// `true`: the server is stopped and has no data any more, so it is replaced like any such server.
    pub(super) async fn give_up_if_diverged(&mut self, view: &View) -> Result<bool, EtcdError> {
        let (own, voters) = (self.settings.client_url(), voter_urls(&view.members));
        let is_due = self.compared.is_none_or(|at| at.elapsed() >= PAUSE);
        // Only a server that has answered for the majority has applied its log.
        if !is_due || self.process.is_none() || view.source != own || voters.len() < 3 {
            return Ok(false);
        }
        self.compared = Some(Instant::now());
        for _ in 0..ROUNDS {
            if !self.contradicts_majority(&own, &voters).await {
                return Ok(false);
            }
        }
        tracing::error!(
            "the etcd server of this host has other keys than the majority, as after a return of hosts from images; \
             it is replaced"
        );
        self.stop().await;
        move_data_aside(&self.settings).map_err(at(&self.settings.directory))?;
        Ok(true)
    }

    async fn contradicts_majority(&self, own: &str, voters: &[String]) -> bool {
        let requests =
            voters.iter().map(async |url| Some((url.as_str(), self.servers.status(url).await.ok()?.applied?)));
        let answers = Vec::from_iter(join_all(requests).await.into_iter().flatten());
        let odd = contradicting(&answers);
        odd.contains(&own) && (answers.len() - odd.len()) * 2 > voters.len()
    }
}
