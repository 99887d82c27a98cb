//! The forecast of a failover, with what it costs logical consumers, another site and a Citus cluster.

use super::{citus, server_health};
use crate::{Context, CtlError};
use pgherd_answers::answers::citus::impact_of_failover;
use pgherd_answers::answers::consumers::Consumers;
use pgherd_answers::answers::forecast::forecast;
use pgherd_answers::answers::two_sites;
use pgherd_answers::documents::Forecast;
use pgherd_answers::view::Survey;

pub(crate) async fn of(context: &Context<'_>, survey: &Survey) -> Result<Forecast, CtlError> {
    let mut forecast = forecast(survey);
    let reports = server_health::ask_for_consumers(context, &survey.view).await?;
    if let (Some(consumers), Some(next)) = (Consumers::of(&survey.view, &reports), forecast.successors.first()) {
        forecast.consumers = consumers.losses(next);
    }
    forecast.sites.extend(two_sites::loss(&survey.members()));
    let group = citus::own_group(context, &survey.cluster).await;
    forecast.shards = group.map(|(group, report)| impact_of_failover(report.as_ref(), group));
    Ok(forecast)
}
