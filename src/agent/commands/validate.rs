//! `--validate-config`: checks a configuration before an agent starts with it.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use pgherd_config::by_role::pending_after_role_change;
use pgherd_config::declared::DECLARED;
use pgherd_config::generate::FILL_IN;
use pgherd_config::overlay::MergedConfig;
use pgherd_config::pg_environment;
use pgherd_config::recommended;
use pgherd_config::schema::{self, SchemaProblem, Strictness};
use pgherd_config::secret_files::{is_in_unknown_directory, outside_of_unit};
use pgherd_config::sizing::MEMORY;
use pgherd_config::{Dynamic, Finding, LocalConfig, Origins, PostgresConfig, Severity, ignored, parameters, yaml};
use pgherd_dcs as dcs;
use pgherd_io::secret_file;
use pgherd_postgres::client::libpq;
use pgherd_postgres::create::option_check;
use pgherd_postgres::declared::read_password;
use pgherd_postgres::installation::Installation;

use super::cli::Cli;
use super::host_probe::HostProbe;
use crate::config::{configuration, connection_check};
use crate::cycle::task::chain;

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidationReport {
    /// Errors, one line each. The configuration can be used if there are none.
    pub errors: Vec<String>,
    /// Problems that an agent logs and ignores.
    pub warnings: Vec<String>,
    /// The merged configuration as YAML.
    pub merged: String,
}

/// Checks the configuration that the command line and the environment specify.
pub fn validate_for(cli: &Cli) -> ValidationReport {
    let environment = std::env::vars().collect();
    validate(cli.config.as_deref(), &environment, Strictness { ignore_listen_ports: cli.ignore_listen_port })
}

/// Checks the configuration at `path`, overridden by the environment variables.
pub fn validate(
    path: Option<&Path>,
    environment: &BTreeMap<String, String>,
    strictness: Strictness,
) -> ValidationReport {
    match configuration::merge(path, environment) {
        Ok(assembled) => check_document(assembled, environment, strictness),
        Err(error) => ValidationReport { errors: vec![error], warnings: Vec::new(), merged: String::new() },
    }
}

fn check_document(
    mut assembled: MergedConfig,
    environment: &BTreeMap<String, String>,
    strictness: Strictness,
) -> ValidationReport {
    // Written before the secrets are read, so that it names their files instead.
    let merged = yaml::write(&assembled.document.clone().into(), true);
    let is_local = is_of_one_machine(&assembled.document);
    let in_words = |finding: &Finding| finding.to_string();
    let mut errors: Vec<String> = read_secrets(&mut assembled, environment).iter().map(in_words).collect();
    let MergedConfig { mut document, origins, findings } = assembled;
    pg_environment::apply(&mut document, environment);
    placeholders(&Value::Object(document.clone()), &mut String::new(), &origins, &mut errors);
    let mut problems = schema::check(&document, &HostProbe, strictness);
    problems.retain(|problem| !(is_local && problem.path.ends_with(".connect_address")));
    let is_section = |finding: &&Finding| {
        document.get(&finding.path).is_some_and(Value::is_object) && schema::known_dcs().all(|it| it != finding.path)
    };
    let (sections, others): (Vec<&Finding>, Vec<&Finding>) = findings.iter().partition(is_section);
    let mut warnings: Vec<String> = others.into_iter().map(in_words).collect();
    errors.extend(problems.iter().map(|problem| line(problem, &origins)));
    let found = read_as_agent(document, &origins, true);
    // A setting with an error needs no warning as well.
    let is_new = |finding: &&Finding| problems.iter().all(|problem| problem.path != finding.path);
    warnings.extend(found.warnings.iter().filter(is_new).map(in_words));
    if errors.is_empty() {
        errors.extend(found.errors.iter().map(in_words));
        let login = found.local.as_ref().map_or(Ok(()), LocalConfig::check_rest_login);
        errors.extend(login.err().map(|error| chain(&error.located(&origins))));
    }
    // The wrong name of a section may be the cause of an error.
    let lines = if errors.is_empty() { &mut warnings } else { &mut errors };
    lines.extend(sections.into_iter().map(in_words));
    ValidationReport { errors, warnings, merged }
}

/// Whether the member listens at 127.0.0.1 only, and publishes that address, as after `pgherd init --dir`. Patroni
/// rejects that, but cannot run a member whose password is in a file.
fn is_of_one_machine(document: &serde_json::Map<String, Value>) -> bool {
    let is_local = |name: &str| {
        let address = |key: &str| document.get(name)?.get(key)?.as_str().filter(|it| it.starts_with("127.0.0.1:"));
        address("listen").is_some() && address("listen") == address("connect_address")
    };
    let password = document.get("postgresql").and_then(|it| it.pointer("/authentication/superuser/password_file"));
    is_local("restapi") && is_local("postgresql") && password.is_some()
}

/// Reports each value of a generated file that the operator has not filled in. `path`: keys joined by dots.
fn placeholders(value: &Value, path: &mut String, origins: &Origins, errors: &mut Vec<String>) {
    let length = path.len();
    let mut within = |key: &str, value: &Value| {
        path.push_str(if length == 0 { "" } else { "." });
        path.push_str(key);
        placeholders(value, path, origins, errors);
        path.truncate(length);
    };
    match value {
        Value::Object(map) => map.iter().for_each(|(key, value)| within(key, value)),
        Value::Array(list) => list.iter().enumerate().for_each(|(i, value)| within(&i.to_string(), value)),
        Value::String(text) if text.contains(FILL_IN) => {
            errors.push(
                origins.locate(path, &format!("{path} {FILL_IN} is a placeholder: write the value of this host")),
            );
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Reads the files with secrets into the document. Returns the errors, and adds warnings to the findings. If a file
/// cannot be read, its secret is `unknown:unknown`, so that the other settings can be checked. This is valid for all
/// settings: some secrets have the form `user:password`.
pub(crate) fn read_secrets(merged: &mut MergedConfig, environment: &BTreeMap<String, String>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let read = merged.read_secrets(&outside_of_unit(environment), &mut |file| {
        let (setting, path) = (file.setting.as_str(), file.path.as_str());
        let secret = secret_file::read(Path::new(path));
        let finding = match &secret {
            Ok(secret) => {
                secret.warning.as_ref().map(|why| Finding::warning(setting, format!("{setting}: {path}: {why}")))
            }
            Err(_) if is_in_unknown_directory(path) => {
                let text = format!("{setting}: {path} is not checked, because only systemd sets this variable");
                Some(Finding::warning(setting, text))
            }
            Err(problem) => Some(Finding::error(setting, format!("{setting}: {path} {problem}"))),
        };
        findings.extend(finding);
        Ok(Some(secret.map_or_else(|_| "unknown:unknown".to_owned(), |secret| secret.text)))
    });
    let located = findings.into_iter().map(|finding| finding.located(&merged.origins));
    let (mut errors, warnings): (Vec<_>, Vec<_>) = located.partition(|finding| finding.severity == Severity::Error);
    merged.findings.extend(warnings);
    errors.extend(read.err().map(|error| Finding::error("", chain(&error))));
    errors
}

/// Returns Patroni's message, followed by the expected value and the position in the file.
fn line(problem: &SchemaProblem, origins: &Origins) -> String {
    let wanted = if problem.wanted.is_empty() { String::new() } else { format!("expected {}; ", problem.wanted) };
    let place = origins.of(&problem.path).unwrap_or_else(|| "no file".to_owned());
    format!("{problem} [{wanted}{place}]")
}

/// The results of the agent's own checks.
#[derive(Default)]
pub(crate) struct AgentFindings {
    /// The configuration of the member, as far as it can be used.
    pub(crate) local: Option<LocalConfig>,
    /// The settings of its server, as far as they can be used.
    pub(crate) postgres: Option<PostgresConfig>,
    pub(crate) warnings: Vec<Finding>,
    /// Reasons why the agent would not start, or would ignore `declared` or `memory`.
    pub(crate) errors: Vec<Finding>,
}

/// Runs the agent's own checks, which the schema does not contain. `has_files`: the files that the settings name are
/// expected on this host.
pub(crate) fn read_as_agent(
    document: serde_json::Map<String, Value>,
    origins: &Origins,
    has_files: bool,
) -> AgentFindings {
    let fatal = |finding| AgentFindings { errors: vec![finding], ..AgentFindings::default() };
    match LocalConfig::from_document(document) {
        Ok((local, findings)) => {
            let found = check_local(&local, findings, origins, has_files).unwrap_or_else(fatal);
            AgentFindings { local: Some(local), ..found }
        }
        Err(error) => fatal(Finding::error("", chain(&error.located(origins)))),
    }
}

fn check_local(
    local: &LocalConfig,
    findings: Vec<Finding>,
    origins: &Origins,
    has_files: bool,
) -> Result<AgentFindings, Finding> {
    if let Err(error) = dcs::check_support(&local.dcs) {
        return Err(Finding::error(local.dcs.section(), chain(&error)).located(origins));
    }
    local.restapi.listen_address().map_err(|problem| Finding::error("restapi.listen", problem).located(origins))?;
    if let Some(problem) = local.restapi.cipher_problem() {
        return Err(Finding::error("restapi.ciphers", problem).located(origins));
    }
    let dynamic = local.bootstrap.as_ref().map(|bootstrap| bootstrap.dcs.clone()).unwrap_or_default();
    let (config, mut more) = PostgresConfig::build(local, &dynamic)
        .map_err(|error| Finding::error("postgresql", chain(&error.located(origins))))?;
    let (settings, timing) = Dynamic::from_document(&dynamic);
    let connections = connection_check::check_endpoints(local).into_iter().chain(connection_check::check_users(
        &config,
        libpq::agent_environment(),
        false,
    ));
    let (mut fatal, connections): (Vec<_>, Vec<_>) = connections.partition(|it| it.severity == Severity::Error);
    for finding in option_check::findings(local.bootstrap.as_ref(), &config) {
        if finding.severity == Severity::Error { &mut fatal } else { &mut more }.push(finding);
    }
    fatal.extend(more.extract_if(.., |finding| finding.path.starts_with(DECLARED) || finding.path == MEMORY));
    for (role, path) in config.declared.password_files().filter(|_| has_files) {
        let setting = format!("{DECLARED}.roles.{role}.password_file");
        let problem = read_password(Path::new(path)).map_or_else(|why| Some(format!("it {why}")), |file| file.warning);
        more.extend(problem.map(|why| Finding::warning(&setting, format!("{setting}: {path}: {why}"))));
    }
    more.extend(wrong_parameters(local, has_files.then_some(&config)));
    more.extend(missing_paths(local, &config).into_iter().filter(|_| has_files));
    // The other warnings are about certificates and keys that are missing.
    let connections = connections.into_iter().filter(|found| has_files || found.path == "postgresql.krbsrvname");
    let weaknesses = recommended::weaknesses(local, &config, &settings);
    let shared = timing.into_iter().chain(ignored::in_dynamic(&dynamic));
    let shared = shared.map(|finding| Finding { path: format!("bootstrap.dcs.{}", finding.path), ..finding });
    let warnings = findings.into_iter().chain(more).chain(connections).chain(weaknesses).chain(shared);
    Ok(AgentFindings {
        local: None,
        postgres: Some(config),
        warnings: warnings.map(|finding| finding.located(origins)).collect(),
        errors: fatal.into_iter().map(|finding| finding.located(origins)).collect(),
    })
}

/// The parameters that PostgreSQL would not take as they are, or not at a promotion. `server`: that of this host.
fn wrong_parameters(local: &LocalConfig, server: Option<&PostgresConfig>) -> Vec<Finding> {
    let program = server.map(|config| Installation::new(config.clone().into()).program_parameters(None));
    let document = Value::Object(local.document.clone());
    let pending = pending_after_role_change(&document).into_iter().map(|(path, text)| Finding::warning(path, text));
    let exists = |name: &str| program.as_ref()?.has_blocking(name);
    parameters::problems_with_server(&document, &exists).into_iter().chain(pending).collect()
}

/// The files and directories without which the agent or its server does not start. They may yet be created.
fn missing_paths(local: &LocalConfig, config: &PostgresConfig) -> Vec<Finding> {
    let has_tls = config.parameters.get("ssl").and_then(|it| parameters::units::boolean(it)) == Some(true);
    let of_tls =
        config.parameters.iter().filter(|(name, _)| has_tls && name.starts_with("ssl_") && name.ends_with("_file"));
    let others = [("log.dir", &local.log.dir), ("postgresql.custom_conf", &config.custom_conf)];
    let others = others.into_iter().filter_map(|(setting, path)| Some((setting.to_owned(), path.as_ref()?)));
    let all = of_tls.map(|(name, path)| (format!("postgresql.parameters.{name}"), path)).chain(others);
    all.filter(|(_, path)| path.starts_with('/') && Path::new(path).try_exists().is_ok_and(|exists| !exists))
        .map(|(setting, path)| {
            Finding::warning(&setting, format!("{setting}: {path} is missing, and a start needs it"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::overlay;

    #[test]
    fn a_wrong_declaration_is_an_error_and_a_wrong_password_file_a_warning() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let role = format!("declared: {{roles: {{app: {{password_file: {}}}}}}}", file.path().display());
        for (setting, content, expected) in [
            (role.as_str(), "a b\r\n", (0, 0)),
            (&role, "", (0, 1)),
            (&role, "a \n", (0, 1)),
            (&role, "\u{feff}a\n", (0, 1)),
            ("declared: {roles: {app: {password: a}}}", "", (1, 0)),
            ("memory: 100%", "", (0, 0)),
            ("memory: half", "", (1, 0)),
        ] {
            std::fs::write(file.path(), content).unwrap();
            let text = format!(
                "scope: demo\nname: a\nrestapi: {{listen: '127.0.0.1:1'}}\netcd3: {{host: '127.0.0.1:3'}}\n\
                 postgresql: {{listen: '127.0.0.1:2', data_dir: /data, {setting}}}"
            );
            let merged = overlay::assemble(&[("node.yml".to_owned(), text)], &BTreeMap::new()).unwrap();
            let found = read_as_agent(merged.document, &merged.origins, true);
            let warnings = found.warnings.iter().filter(|it| it.path.starts_with(DECLARED) || it.path == MEMORY);
            assert_eq!((found.errors.len(), warnings.count()), expected, "{setting}, {content:?}");
        }
    }

    #[test]
    fn a_secret_that_only_the_unit_can_read_is_no_error() {
        let text = "scope: demo\nname: a\nrestapi: {listen: '127.0.0.1:1'}\n\
                    zookeeper: {hosts: 'a:2181', auth_data: {sasl_file: '${CREDENTIALS_DIRECTORY}/zookeeper'}}\n\
                    postgresql: {listen: '127.0.0.1:2', data_dir: /data}\n";
        let files = [("node.yml".to_owned(), text.to_owned())];
        let mut merged = overlay::assemble(&files, &BTreeMap::new()).unwrap();
        assert_eq!(read_secrets(&mut merged, &BTreeMap::new()), []);
        let found = read_as_agent(merged.document, &merged.origins, false);
        assert!(found.errors.iter().all(|error| !error.message.contains("sasl")), "{:?}", found.errors);
    }
}
