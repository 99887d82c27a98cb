//! This version can continue the runs that a release has begun.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::procedure::{PhaseEnd, Position};
use crate::{backup, citus, leave, link, restore, roll, rotate};
use pgherd_cluster::citus::points::GroupsPlan;
use pgherd_cluster::operations::running::Run;
use pgherd_testing::released::{assert_whole, documents};

fn reopened<T: Serialize + DeserializeOwned>(stored: &Value) -> Value {
    json!(T::deserialize(stored).unwrap_or_else(|error| panic!("{error}: {stored}")))
}

/// For the procedures of `pgherdctl`, which have no notes, and whose types need its ports.
fn phase<T: Serialize + DeserializeOwned>(stored: &Value) -> Value {
    json!({"last": reopened::<Option<(T, PhaseEnd)>>(&stored["last"])})
}

#[test]
fn the_orders_and_positions_of_releases_open_whole() {
    for run in documents("runs").into_iter().flat_map(|runs| serde_json::from_value::<Vec<Run>>(runs).unwrap()) {
        assert!(run.unknown.is_empty(), "{:?}", run.unknown);
        assert_whole("order", &run.order, &json!(run.order()));
        if run.position.is_null() {
            continue;
        }
        let reopen: fn(&Value) -> Value = match run.order["do"].as_str().unwrap() {
            "create" => reopened::<Position<backup::RepositoryWork<'static>>>,
            "restore" | "restore_group" => reopened::<Position<restore::ClusterRestore<'static>>>,
            "restore_groups" => {
                assert_whole("plan", &run.plan, &reopened::<GroupsPlan>(&run.plan));
                reopened::<Position<citus::restore::GroupsRestore<'static>>>
            }
            "rotate_authority" => reopened::<Position<rotate::AuthorityRotation<'static>>>,
            "create_link" => phase::<link::copy::CopyPhase>,
            "cut_over" => phase::<link::cutover::CutoverPhase>,
            "forget" | "leave" => phase::<leave::LeavePhase>,
            "roll" => phase::<roll::RollPhase>,
            _ if run.order().unwrap().writer_change().is_some() => {
                reopened::<Position<crate::sites::WriterChange<'static>>>
            }
            other => panic!("name the procedure of {other} here"),
        };
        assert_whole(&run.command, &run.position, &reopen(&run.position));
    }
}
