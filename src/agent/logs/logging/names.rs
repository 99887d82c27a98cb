//! Logger names: configurations and log lines use the names of Patroni's Python modules instead of those of pgherd.

use tracing_subscriber::filter::{LevelFilter, Targets};

use pgherd_config::LogConfig;

/// The public paths of modules, and Patroni's module with the same function. The longest matching prefix applies.
const NAMES: [(&str, &str); 28] = [
    ("pgherd", "patroni"),
    ("pgherd::agent::logs::decision_log", "patroni.ha"),
    ("pgherd::agent::cycle::executor", "patroni.ha"),
    ("pgherd::agent::cycle::jobs", "patroni.ha"),
    ("pgherd::agent::config::configuration", "patroni.config"),
    ("pgherd::agent::fencing::lease", "patroni.ha"),
    ("pgherd::agent::lifecycle", "patroni.__main__"),
    ("pgherd::agent::logs::logging", "patroni.log"),
    ("pgherd::agent::cycle::run", "patroni.ha"),
    ("pgherd::agent::config::settings", "patroni.ha"),
    ("pgherd::agent::cycle::task", "patroni.async_executor"),
    ("pgherd::agent::fencing::watchdog", "patroni.watchdog.base"),
    ("pgherd::api", "patroni.api"),
    ("pgherd::api::client", "patroni.request"),
    ("pgherd::dcs", "patroni.dcs"),
    ("pgherd::dcs::consul", "patroni.dcs.consul"),
    ("pgherd::dcs::etcd2", "patroni.dcs.etcd"),
    ("pgherd::dcs::etcd3", "patroni.dcs.etcd3"),
    ("pgherd::dcs::kubernetes", "patroni.dcs.kubernetes"),
    ("pgherd::dcs::zookeeper", "patroni.dcs.zookeeper"),
    ("pgherd::postgres", "patroni.postgresql"),
    ("pgherd::postgres::create::bootstrap", "patroni.postgresql.bootstrap"),
    ("pgherd::postgres::processes::callbacks", "patroni.postgresql.callback_executor"),
    ("pgherd::postgres::create::clone", "patroni.postgresql.bootstrap"),
    ("pgherd::postgres::conf", "patroni.postgresql.config"),
    ("pgherd::postgres::processes::process", "patroni.postgresql.postmaster"),
    ("pgherd::postgres::data::rewind", "patroni.postgresql.rewind"),
    ("pgherd::postgres::slots", "patroni.postgresql.slots"),
];

/// The folders that a name in `log.loggers` may leave out: `pgherd.agent.guard` is `pgherd.agent.fencing.guard`.
const FOLDERS: [(&str, &[&str]); 2] = [
    ("pgherd::agent::", &["commands", "config", "cycle", "fencing", "logs", "service", "serving"]),
    ("pgherd::postgres::", &["backup", "client", "create", "data", "processes", "staging", "wal"]),
];

/// The public path of a `tracing` target, which begins with the name of a crate: `pgherd_dcs::etcd3` is
/// `pgherd::dcs::etcd3`.
fn path_of(target: &str) -> String {
    target.strip_prefix("pgherd_").map_or_else(|| target.to_owned(), |rest| format!("pgherd::{rest}"))
}

/// The reverse of [`path_of`].
fn target_of(path: &str) -> String {
    path.strip_prefix("pgherd::").map_or_else(|| path.to_owned(), |rest| format!("pgherd_{rest}"))
}

/// Returns Patroni's logger name for a `tracing` target.
pub(super) fn logger(target: &str) -> String {
    let path = path_of(target);
    let fits = NAMES.iter().filter(|(ours, _)| is_below(&path, ours, "::"));
    match fits.max_by_key(|(ours, _)| ours.len()) {
        Some((_, theirs)) => (*theirs).to_owned(),
        None => target.replace("::", "."),
    }
}

fn is_below(name: &str, above: &str, separator: &str) -> bool {
    name.strip_prefix(above).is_some_and(|rest| rest.is_empty() || rest.starts_with(separator))
}

/// Returns the level of each logger. Other crates log warnings and errors only, unless the configuration names them.
pub(super) fn targets(config: &LogConfig) -> Targets {
    let root = level(&config.level);
    let mut targets = Targets::new().with_default(root.min(LevelFilter::WARN));
    // It logs each failed request as an error, also those that are repeated with success.
    targets = targets.with_target("kube_client::client::builder", LevelFilter::OFF);
    for (ours, theirs) in NAMES {
        let named = config
            .loggers
            .iter()
            .filter(|(name, _)| is_below(theirs, name, ".") || is_below(ours, &name.replace('.', "::"), "::"));
        let nearest = named.max_by_key(|(name, _)| name.len());
        targets = targets.with_target(target_of(ours), nearest.map_or(root, |(_, text)| level(text)));
    }
    let is_patronis = |name: &str| NAMES.iter().any(|(_, theirs)| is_below(theirs, name, "."));
    for (name, text) in config.loggers.iter().filter(|(name, _)| !is_patronis(name)) {
        targets.extend(modules(name).into_iter().map(|module| (target_of(&module), level(text))));
    }
    targets
}

/// The modules that a name in `log.loggers` may mean. `restored_copy` is an alias, as are the modules of
/// `service` below `agent`.
fn modules(name: &str) -> Vec<String> {
    let path = name.replace('.', "::").replace("postgres::restored_copy", "postgres::staged_copy");
    if let Some(module @ ("notify" | "replacement")) = path.strip_prefix("pgherd::agent::").map(without_service) {
        return vec![format!("pgherd::service::{module}")];
    }
    let below = FOLDERS.iter().find_map(|(layer, folders)| Some((layer, folders, path.strip_prefix(layer)?)));
    let Some((layer, folders, module)) = below else { return vec![path] };
    folders.iter().map(|folder| format!("{layer}{folder}::{module}")).chain([path.clone()]).collect()
}

fn without_service(module: &str) -> &str {
    module.trim_start_matches("service::")
}

fn level(text: &str) -> LevelFilter {
    match text.to_uppercase().as_str() {
        "DEBUG" | "10" | "NOTSET" => LevelFilter::DEBUG,
        "WARN" | "WARNING" | "30" => LevelFilter::WARN,
        "ERROR" | "FATAL" | "CRITICAL" | "40" | "50" => LevelFilter::ERROR,
        _ => LevelFilter::INFO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::LocalConfig;
    use std::any::type_name;
    use std::collections::BTreeMap;
    use tracing::Level;

    fn wanted(log: &str) -> Targets {
        let text = format!(
            "scope: a\nname: b\nrestapi: {{listen: 'a:1'}}\npostgresql: {{listen: 'a:1', data_dir: d}}\nlog: {log}\n"
        );
        let (local, _) = LocalConfig::build(&[("node.yml".to_owned(), text)], &BTreeMap::new()).unwrap();
        targets(&local.log)
    }

    #[test]
    fn lines_carry_patronis_names() {
        assert_eq!(logger("pgherd_postgres::processes::callbacks"), "patroni.postgresql.callback_executor");
        assert_eq!(logger("pgherd_postgres::conf::write"), "patroni.postgresql.config");
        assert_eq!(logger("pgherd_agent::fencing::guard::keeper"), "patroni");
        assert_eq!(logger("hyper::client"), "hyper.client");
        assert_eq!(logger("pgherdish"), "pgherdish");
    }

    #[test]
    fn levels_by_patronis_names_and_by_ours() {
        let targets = wanted(
            "{level: INFO, loggers: {patroni.postgresql: DEBUG, patroni.postgresql.rewind: ERROR, hyper: debug, \
             pgherd.agent.guard: DEBUG, pgherd.postgres.restored_copy: ERROR}}",
        );
        assert!(!targets.would_enable("pgherd_postgres::staging::staged_copy", &Level::INFO));
        assert!(targets.would_enable("pgherd_postgres::processes::callbacks", &Level::DEBUG));
        assert!(targets.would_enable("pgherd_agent::fencing::guard::keeper", &Level::DEBUG));
        assert!(targets.would_enable("hyper::x", &Level::DEBUG));
        assert!(!targets.would_enable("pgherd_postgres::data::rewind", &Level::INFO));
        assert!(!targets.would_enable("pgherd_agent::cycle::run", &Level::DEBUG));
        assert!(targets.would_enable("pgherd_agent::cycle::run", &Level::INFO));
        assert!(!targets.would_enable("rustls", &Level::INFO) && targets.would_enable("rustls", &Level::WARN));
        let targets = wanted("{level: ERROR, loggers: {patroni: WARNING}}");
        assert!(targets.would_enable("pgherd_dcs", &Level::WARN) && !targets.would_enable("rustls", &Level::WARN));
    }

    #[test]
    fn each_crate_that_logs_has_its_public_name() {
        // The name of a type begins as the targets of its module do.
        let crates = [
            ("agent", type_name::<crate::SharedState>()),
            ("api", type_name::<pgherd_api::NodeStatus>()),
            ("dcs", type_name::<pgherd_dcs::DcsError>()),
            ("etcd", type_name::<pgherd_etcd::OwnEtcd>()),
            ("operations", type_name::<pgherd_operations::runner::RunEnd<()>>()),
            ("postgres", type_name::<pgherd_postgres::PgError>()),
            ("service", type_name::<pgherd_service::notify::Notify>()),
        ];
        for (named, _) in crates {
            let targets = wanted(&format!("{{level: INFO, loggers: {{pgherd.{named}: DEBUG}}}}"));
            for (name, target) in crates {
                assert!(
                    targets.would_enable(target, &Level::INFO) && logger(target).starts_with("patroni"),
                    "{target}"
                );
                assert_eq!(targets.would_enable(target, &Level::DEBUG), name == named, "{named}: {target}");
            }
        }
    }

    #[test]
    fn each_name_is_that_of_a_module() {
        let folders = FOLDERS.iter().flat_map(|(layer, folders)| folders.iter().map(move |it| format!("{layer}{it}")));
        for module in NAMES.iter().map(|(ours, _)| (*ours).to_owned()).chain(folders) {
            let path = module.replace("::", "/").replacen("pgherd", &format!("{}/src", pgherd_testing::ROOT), 1);
            assert!([format!("{path}.rs"), path].iter().any(|path| std::fs::exists(path).unwrap()), "{module}");
        }
    }
}
