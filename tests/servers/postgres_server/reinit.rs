//! A new clone in the place of a working standby.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use pgherd::cluster::StopMode;
use pgherd::postgres::data::data_dir_removal::failed_copies;
use pgherd::postgres::{ClonePlan, Postgres, Recovery, StopPlan};
use serde_json::json;

use super::fixture::{PostgresFixture, no_cancel};
use crate::support::unprivileged::run;

#[test]
fn the_old_data_stay_until_the_new_copy_is_complete() {
    run(async {
        let primary = PostgresFixture::primary("a", |_| {}).await;
        let mut standby = PostgresFixture::standby("b", &primary, |config| config.failed_copies.count = 1).await;
        let (data_dir, unreadable) = (standby.config.data_dir.clone(), primary.data("unreadable"));
        let copies = || failed_copies(Path::new(&data_dir));
        let plan = |basebackup_only| ClonePlan { source: Some(primary.upstream()), basebackup_only };
        for (method, section, cause) in [
            ("basebackup", json!({}), "unreadable"),
            ("script", json!({"command": "false"}), "false"),
            ("script", json!({"command": "false", "keep_data": true}), "false"),
            ("script", json!({"command": "/no/program"}), "/no/program"),
        ] {
            let stop = StopPlan { mode: StopMode::Immediate, checkpoint: false, timeout: None };
            standby.server.stop(&stop, None, &no_cancel()).await.unwrap();
            standby.config.create_replica_methods = vec![method.to_owned()];
            standby
                .configure(false, |it| it.methods = [(method.to_owned(), section.as_object().unwrap().clone())].into())
                .await;
            fs::write(&unreadable, "").unwrap();
            fs::set_permissions(&unreadable, fs::Permissions::from_mode(0o000)).unwrap();
            standby.server.clone_from(&plan(false), &no_cancel()).await.unwrap_err();
            assert!(matches!(&copies()[..], [copy] if copy.join("global/pg_control").exists()), "{method} {section}");
            let failure = standby.probe().await.failure.unwrap();
            assert!(failure.contains(cause), "{failure}");

            fs::remove_file(&unreadable).unwrap();
            standby.server.clone_from(&plan(true), &no_cancel()).await.unwrap();
            assert_eq!((copies(), standby.probe().await.failure), (Vec::new(), None), "{method} {section}");
            standby.start(Recovery::Standby(Some(primary.upstream()))).await;
        }
    });
}
