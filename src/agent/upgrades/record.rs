//! Keeps the record of an upgrade in the dynamic configuration.

use std::time::Duration;

use crate::cycle::task::chain;
use pgherd_cluster::SystemId;
use pgherd_cluster::upgrade::{UPGRADE, UpgradeRecord};
use pgherd_config::Dynamic;
use pgherd_dcs::Dcs;
use pgherd_postgres::PgError;

/// How often the dynamic configuration is written again after another writer was faster.
const WRITE_TRIES: usize = 10;

/// How long that may take.
const WRITE_LIMIT: Duration = Duration::from_secs(30);

/// Records which data replace the present ones. `None`: none do.
pub(super) async fn replace(dcs: &dyn Dcs, record: Option<&UpgradeRecord>) -> Result<(), PgError> {
    write(dcs, &|_| record.cloned()).await
}

/// Changes the record of the upgrade to the data `to_id`. An operator may order the way back in it at any time.
pub(super) async fn change(
    dcs: &dyn Dcs,
    to_id: &SystemId,
    change: impl Fn(UpgradeRecord) -> UpgradeRecord + Sync,
) -> Result<(), PgError> {
    write(dcs, &|record| record.map(|record| if record.to_id == *to_id { change(record) } else { record })).await
}

type Rewrite<'a> = &'a (dyn Fn(Option<UpgradeRecord>) -> Option<UpgradeRecord> + Sync);

async fn write(dcs: &dyn Dcs, rewrite: Rewrite<'_>) -> Result<(), PgError> {
    let late = |_| PgError::Timeout(WRITE_LIMIT, "the DCS did not answer".to_owned());
    tokio::time::timeout(WRITE_LIMIT, try_writes(dcs, rewrite)).await.map_err(late)?
}

async fn try_writes(dcs: &dyn Dcs, rewrite: Rewrite<'_>) -> Result<(), PgError> {
    let failed = |why: String| PgError::Refused(format!("the dynamic configuration cannot be changed: {why}"));
    for _ in 0..WRITE_TRIES {
        let view = dcs.load().await.map_err(|error| failed(chain(&error)))?;
        let config = view.config.as_ref().and_then(|config| Some((config.version, config.document.clone()?)));
        let (version, mut document) = config.ok_or_else(|| failed("it is missing".to_owned()))?;
        let before = Dynamic::from_document(&document).0.upgrade;
        match rewrite(before.clone()) {
            after if after == before => return Ok(()),
            Some(record) => drop(document.insert(UPGRADE.to_owned(), serde_json::json!(record))),
            None => drop(document.shift_remove(UPGRADE)),
        }
        if dcs.write_config(&document, Some(version)).await.map_err(|error| failed(chain(&error)))? {
            return Ok(());
        }
    }
    Err(failed("other clients change it all the time".to_owned()))
}

/// The record, if the cluster has the data that it has led to.
pub(super) async fn read(dcs: &dyn Dcs) -> Option<UpgradeRecord> {
    let view = tokio::time::timeout(WRITE_LIMIT, dcs.load()).await.ok()?.ok()?;
    let record = Dynamic::from_document(view.config_document()?).0.upgrade?;
    (view.system_id().as_ref() == Some(&record.to_id)).then_some(record)
}
