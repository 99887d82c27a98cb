//! Changed parameters: when a reload or a restart is needed, and parameters that the agent's own sessions set.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pgherd::config::PostgresConfig;
use pgherd::postgres::Postgres;

use crate::postgres_server::fixture::{PostgresFixture, TIMEOUT, user};
use crate::support::unprivileged::run;
use crate::support::wait::Wait;

fn set(name: &str, value: &str) -> impl FnOnce(&mut PostgresConfig) + use<> {
    let (name, value) = (name.to_owned(), value.to_owned());
    move |config| drop(config.parameters.insert(name, value))
}

/// When the server last loaded its configuration files.
async fn config_loaded_at(node: &PostgresFixture) -> String {
    node.client_text("SELECT pg_conf_load_time()::text").await
}

#[test]
fn parameters_that_our_sessions_set_are_changed_for_other_sessions() {
    run(async {
        let mut node = PostgresFixture::primary("a", |_| {}).await;
        node.probe().await;
        // Parameters that our sessions set, and one that is set for their role.
        node.execute("ALTER ROLE admin SET lock_timeout = '7s'").await;
        for (name, value) in [("statement_timeout", "2s"), ("search_path", "pg_catalog"), ("statement_timeout", "3s")] {
            node.configure(false, set(name, value)).await;
            assert_eq!(node.client_text(&format!("SHOW {name}")).await, value);
        }
        node.configure(false, set("lock_timeout", "7s")).await;
        node.execute("ALTER ROLE admin RESET lock_timeout").await;
        assert_eq!(node.client_text("SHOW lock_timeout").await, "7s");
        let before = config_loaded_at(&node).await;
        node.configure(false, |_| {}).await;
        assert_eq!(config_loaded_at(&node).await, before, "nothing has changed");
        // The next agent compares with the existing file.
        let mut successor = node.second_agent();
        successor.probe().await;
        successor.configure(false, |_| {}).await;
        assert_eq!(config_loaded_at(&node).await, before, "nothing has changed for the next agent either");
        successor.configure(false, |config| drop(config.parameters.remove("statement_timeout"))).await;
        assert_eq!(node.client_text("SHOW statement_timeout").await, "0");
    });
}

#[test]
fn equivalent_values_cause_no_reload() {
    run(async {
        let first = [
            ("wal_compression", "on"),
            ("work_mem", "8MB"),
            ("search_path", "\"$user\", public"),
            ("datestyle", "iso, dmy"),
            ("statement_timeout", "60s"),
            ("log_filename", "a.log"),
            ("archive_command", "cp a, b"),
        ];
        let mut node = PostgresFixture::primary("a", |config| {
            first.into_iter().for_each(|(name, value)| set(name, value)(config))
        })
        .await;
        node.probe().await;
        let before = config_loaded_at(&node).await;
        node.configure(false, |_| {}).await;
        assert_eq!(config_loaded_at(&node).await, before, "the same value");
        for (name, value) in [
            ("wal_compression", "pglz"),
            ("work_mem", "8192kB"),
            ("search_path", "\"$user\",\"public\""),
            ("datestyle", "ISO,DMY"),
            ("statement_timeout", "1min"),
        ] {
            node.configure(false, set(name, value)).await;
            assert_eq!(config_loaded_at(&node).await, before, "{name} = {value}");
        }
        // A blank may matter in a shell command.
        node.configure(false, set("archive_command", "cp a,b")).await;
        assert_eq!(node.client_text("SHOW archive_command").await, "(disabled)");
        assert_ne!(config_loaded_at(&node).await, before);
    });
}

#[test]
fn a_removed_parameter_needs_no_restart_if_its_value_stays() {
    run(async {
        let initial = |config: &mut PostgresConfig| {
            set("huge_pages", "try")(config);
            set("max_files_per_process", "900")(config);
        };
        let mut node = PostgresFixture::primary("a", initial).await;
        node.probe().await;
        node.configure(false, |config| drop(config.parameters.remove("huge_pages"))).await;
        assert_eq!(node.probe().await.pending_restart, Default::default());
        node.configure(false, |config| drop(config.parameters.remove("max_files_per_process"))).await;
        let pending = node.probe().await.pending_restart;
        let pending: Vec<_> =
            pending.iter().map(|(name, value)| (name.as_str(), &*value.old_value, &*value.new_value)).collect();
        assert_eq!(pending, [("max_files_per_process", "900", "1000")]);
        assert!(!node.second_agent().probe().await.pending_restart.contains_key("huge_pages"));
    });
}

#[test]
fn the_server_decides_which_parameters_exist() {
    run(async {
        // This program records its calls, and lacks a parameter of the table, as another build may.
        const OTHER_BUILD: &str = r#"#!/bin/bash
echo "$*" >>"$0.calls"
[ "$1" = --describe-config ] || exec REAL "${@/geqo_seed/geqo_none}"
REAL "$1" | grep -v ^geqo_seed
"#;
        let mut node = PostgresFixture::primary("a", |config| {
            let program = Path::new(&config.data_dir).with_file_name("other-build");
            let real = crate::support::prerequisites::postgres_programs().unwrap().join("postgres");
            std::fs::write(&program, OTHER_BUILD.replace("REAL", real.to_str().unwrap())).unwrap();
            config.bin_dir = real.parent().unwrap().display().to_string();
            std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
            config.bin_name.insert("postgres".to_owned(), program.display().to_string());
        })
        .await;
        let is_new = node.text("SELECT count(*)::text FROM pg_settings WHERE name = 'composite_type_mismatch'").await;
        let cases = [
            ("composite_type_mismatch", "warn", is_new == "1"),
            ("trace_notify", "on", true),
            // `--describe-config` hides these, and the table lacks them.
            ("sort_mem", "9MB", true),
            ("vacuum_mem", "much", false),
            ("server_version", "1", false),
            ("geqo_seed", "0.5", false),
            ("temp-buffers", "9MB", false),
            ("archve_command", "a secret", false),
        ];
        node.configure(false, |config| cases.iter().for_each(|(name, value, _)| set(name, value)(config))).await;
        for (name, value, exists) in cases {
            assert_eq!(node.read("postgresql.conf").contains(name), exists, "{name}");
            if exists {
                assert_eq!(node.client_text(&format!("SHOW {name}")).await, value);
            }
        }
        let calls = node.path("other-build.calls");
        let before = std::fs::read_to_string(&calls).unwrap();
        assert!(!before.contains("a secret"), "{before}");
        node.configure(true, set("temp_buffers", "9MB")).await;
        node.probe().await;
        assert_eq!(std::fs::read_to_string(&calls).unwrap(), before, "the program is asked only once");
    });
}

/// After an update of the packages, the programs are newer than the running server.
#[test]
fn parameters_of_updated_programs_wait_for_the_restart() {
    run(async {
        const UPDATED: &str = r#"#!/bin/sh
if [ "$1" = --version ]; then
    echo "postgres (PostgreSQL) $(cat "${0%/*}/../data/PG_VERSION").90"
else
    echo a_new_thing
fi
"#;
        let mut node = PostgresFixture::primary("a", |config| {
            let directory = Path::new(&config.data_dir).with_file_name("updated");
            std::fs::create_dir(&directory).unwrap();
            std::fs::write(directory.join("postgres"), UPDATED).unwrap();
            let mode = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(directory.join("postgres"), mode).unwrap();
        })
        .await;
        node.probe().await;
        let updated = node.path("updated").display().to_string();
        node.configure(false, |config| {
            config.bin_dir = updated;
            // The table of parameters contains one of them for the new version; the new program reports the other.
            set("output_plugin_libraries", "pgoutput")(config);
            set("a_new_thing", "1")(config);
            set("work_mem", "7MB")(config);
        })
        .await;
        assert_eq!(node.client_text("SHOW work_mem").await, "7MB");
    });
}

#[test]
fn our_queries_are_not_in_pg_stat_statements() {
    run(async {
        let node = PostgresFixture::primary("a", set("shared_preload_libraries", "pg_stat_statements")).await;
        node.execute("CREATE EXTENSION pg_stat_statements").await;
        node.client_text("SELECT pg_stat_statements_reset()::text").await;
        for _ in 0..3 {
            assert!(node.probe().await.monitor.is_some());
        }
        let found =
            "SELECT COALESCE(string_agg(query, '; '), '') FROM pg_stat_statements WHERE query !~ 'pg_stat_statements'";
        assert_eq!(node.client_text(found).await, "");
        // Probes also work for a user who has no right to switch the statistics off.
        node.execute("CREATE ROLE plain LOGIN PASSWORD 'p''a w:d' IN ROLE pg_monitor").await;
        let other = node.second_agent_with(|config| config.superuser = user("plain"));
        assert!(other.probe().await.monitor.is_some());
    });
}

#[test]
fn files_in_a_read_only_directory_are_written_in_place() {
    run(async {
        let mut node = PostgresFixture::primary("a", |config| {
            let directory = Path::new(&config.data_dir).with_file_name("conf");
            std::fs::create_dir(&directory).unwrap();
            config.config_dir = directory.display().to_string();
        })
        .await;
        let directory = PathBuf::from(&node.config.config_dir);
        let mode = |mode| std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(mode)).unwrap();
        mode(0o555);
        assert!(std::fs::write(directory.join("new"), "").is_err());
        // A longer text, and a shorter one.
        for value in ["1000000kB", "7MB"] {
            node.configure(false, set("work_mem", value)).await;
            assert_eq!(node.client_text("SHOW work_mem").await, value);
        }
        node.configure(false, |config| config.pg_hba.as_mut().unwrap().push("local nobody nobody reject".into())).await;
        let rules = "SELECT count(*)::text FROM pg_hba_file_rules WHERE auth_method = 'reject'";
        assert_eq!(node.client_text(rules).await, "1");
        mode(0o755);
    });
}

#[test]
fn settings_that_cannot_be_written_are_applied_later() {
    run(async {
        let node = PostgresFixture::primary("a", |config| {
            let directory = Path::new(&config.data_dir).with_file_name("conf");
            std::fs::create_dir(&directory).unwrap();
            config.config_dir = directory.display().to_string();
        })
        .await;
        let directory = PathBuf::from(&node.config.config_dir);
        let set_modes = |of_directory, of_file| {
            for (path, mode) in [(directory.clone(), of_directory), (directory.join("postgresql.conf"), of_file)] {
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
            }
        };
        set_modes(0o555, 0o444);
        let mut config = node.config.clone();
        set("work_mem", "7MB")(&mut config);
        assert!(node.server.configure(Arc::new(config), false).await.is_err());
        set_modes(0o755, 0o644);
        let mut wait = Wait::at_most(TIMEOUT);
        while node.client_text("SHOW work_mem").await != "7MB" {
            assert!(wait.pause().await, "there was no further attempt");
        }
    });
}
