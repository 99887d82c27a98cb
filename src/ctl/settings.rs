//! Finds and reads the configuration files of the CLI. [`pgherd_config`] parses them. The environment overrides the
//! files, and the command line overrides both.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use pgherd_config::dcs::DCS_SECTIONS;
use pgherd_config::fleet::FLEET_FILE;
use pgherd_config::new_member::{ARBITER_SETTINGS, ETCD_SETTINGS, HEADING};
use pgherd_config::secret_files::FileSetting;
use pgherd_config::{ConfigError, Finding, OperatorConfig};
use pgherd_io::secret_file;

use super::contexts;
use super::error::CtlError;
use super::ui::Ui;
use super::{GlobalArgs, Personality};

type Environment = BTreeMap<String, String>;

/// Environment variable with the path of the configuration file.
const FILE_VARIABLE: &str = "PATRONICTL_CONFIG_FILE";

/// The default files in the user's configuration directory: patronictl's and pgherdctl's. pgherdctl prefers its own.
const PATRONICTL_FILE: &str = "patroni/patronictl.yaml";
const PGHERDCTL_FILE: &str = "pgherd/pgherdctl.yaml";

/// Where the packages and `pgherd init` put the configuration of members.
pub(super) const MEMBER_FILES: &str = "/etc/pgherd";

/// The configuration that the packages install there.
const EXAMPLE: &str = "main.yml";

/// Reads the configuration and returns it with findings about settings that cannot be used. The default file may be
/// missing; a file named by the operator must exist.
pub(super) fn read(
    global: &GlobalArgs,
    environment: &Environment,
    personality: Personality,
) -> Result<(OperatorConfig, Vec<Finding>), CtlError> {
    let options = [("-c", &global.config_file), ("-d", &global.dcs_url), ("--context", &global.extended.context)];
    let empty = options.into_iter().find(|(_, value)| value.as_ref().is_some_and(String::is_empty));
    if let Some((name, _)) = empty.filter(|_| personality.is_strict()) {
        return Err(CtlError::usage(format!("the value of {name} is empty")).next("check the variables of the script"));
    }
    let files = files(global, environment, personality)?;
    let files = if personality.has_extensions() { contexts::select(files, global, environment)? } else { files };
    let url = global.dcs_url.as_ref().or_else(|| variable(environment, "DCS_URL"));
    let url = url.map(|url| with_scheme(url, personality));
    let mut unread = Vec::new();
    let mut read = |file: &FileSetting| Ok(read_secret(file).map_err(|finding| unread.push(finding)).ok());
    let (mut config, mut findings) =
        OperatorConfig::build(&files, environment, url.as_deref(), &mut read).map_err(|error| match error {
            ConfigError::UnknownDcsScheme(_) => CtlError::usage(error.to_string()).next("use -d etcd3://HOST:PORT"),
            error => CtlError::usage("the configuration cannot be used").because(error).next("correct it"),
        })?;
    findings.extend(unread);
    config.ctl.insecure |= global.insecure;
    Ok((config, findings))
}

/// The settings of the superuser in a member's configuration; empty if it is none. patronictl does not use them.
pub(super) fn superuser(
    ui: &Ui,
    global: &GlobalArgs,
    environment: &Environment,
) -> Result<Map<String, Value>, CtlError> {
    if !ui.personality().has_extensions() {
        return Ok(Map::new());
    }
    let files = contexts::select(files(global, environment, ui.personality())?, global, environment)?;
    let mut unread = Vec::new();
    let mut read = |file: &FileSetting| Ok(read_secret(file).map_err(|finding| unread.push(finding)).ok());
    let superuser = OperatorConfig::superuser(&files, environment, &mut read);
    let superuser = superuser.map_err(|error| CtlError::usage("the configuration cannot be used").because(error))?;
    unread.iter().try_for_each(|finding| ui.warn(&finding.to_string()))?;
    Ok(superuser)
}

/// Reads a secret. A file that the operator may not read is only a warning: many commands need no password.
fn read_secret(file: &FileSetting) -> Result<String, Finding> {
    let FileSetting { setting, path, .. } = file;
    let text = secret_file::read(Path::new(path)).map(|secret| secret.text);
    text.map_err(|problem| Finding::warning(setting, format!("{setting}: {path} {problem}; it is not used")))
}

/// The names of the contexts in the configuration file.
pub(super) fn contexts(global: &GlobalArgs, environment: &Environment) -> Result<Vec<String>, CtlError> {
    Ok(contexts::names(&files(global, environment, Personality::Pgherdctl)?))
}

/// Adds `etcd3://` to a URL without a scheme, unless its port is that of another DCS. `http://` counts as no scheme,
/// because etcd's own tools use it. patronictl uses etcd's v2 protocol there.
fn with_scheme(url: &str, personality: Personality) -> String {
    if !personality.has_extensions() {
        return url.to_owned();
    }
    let url = url.strip_prefix("http://").unwrap_or(url);
    let is_plain = !url.contains("://") && ![":2181", ":8181", ":8500"].iter().any(|port| url.contains(port));
    if is_plain { format!("etcd3://{url}") } else { url.to_owned() }
}

/// The value of an environment variable; `None` if it is empty. An empty option is not ignored: it probably comes from
/// an unset variable of a script, which must not change the default cluster instead.
fn variable<'e>(environment: &'e Environment, name: &str) -> Option<&'e String> {
    environment.get(name).filter(|value| !value.is_empty())
}

/// Whether a variable may lead to another cluster than that of this host.
fn is_about_dcs(variable: &str) -> bool {
    let section = variable.strip_prefix("PATRONI_").and_then(|rest| rest.split('_').next()).unwrap_or_default();
    variable == "DCS_URL" || DCS_SECTIONS.iter().chain(&["configuration"]).any(|it| it.eq_ignore_ascii_case(section))
}

/// The file that is read unless the operator names one.
fn default_file(global: &GlobalArgs, environment: &Environment, personality: Personality) -> Option<PathBuf> {
    let preferred =
        default_path(environment, PGHERDCTL_FILE).filter(|path| personality.has_extensions() && path.exists());
    let default = preferred.or_else(|| default_path(environment, PATRONICTL_FILE));
    let has_settings = global.dcs_url.is_some()
        || environment.keys().any(|name| is_about_dcs(name))
        || default.as_ref().is_some_and(|path| path.exists());
    let member = || member_file(Path::new(MEMBER_FILES));
    member().filter(|_| personality.has_extensions() && !has_settings).or(default)
}

/// Whether the configuration is the example of the packages, only because this host has no other.
pub(super) fn is_example(global: &GlobalArgs, environment: &Environment) -> bool {
    let is_named = global.config_file.is_some() || variable(environment, FILE_VARIABLE).is_some();
    !is_named && default_file(global, environment, Personality::Pgherdctl).is_some_and(|path| path.ends_with(EXAMPLE))
}

/// The path of the configuration file or directory.
pub(super) fn path(global: &GlobalArgs, environment: &Environment, personality: Personality) -> Option<PathBuf> {
    let named = global.config_file.as_ref().or_else(|| variable(environment, FILE_VARIABLE));
    named.map(PathBuf::from).or_else(|| default_file(global, environment, personality))
}

/// Name and text of each configuration file.
fn files(
    global: &GlobalArgs,
    environment: &Environment,
    personality: Personality,
) -> Result<Vec<(String, String)>, CtlError> {
    let Some(path) = path(global, environment, personality) else { return Ok(Vec::new()) };
    match texts(&path) {
        Ok(texts) => Ok(texts),
        Err(_) if Some(&path) == default_file(global, environment, personality).as_ref() => Ok(Vec::new()),
        Err(error) => {
            let path = path.display();
            let message = format!(
                "Provided config file {path} not existing or no read rights. Check the -c/--config-file parameter"
            );
            // patronictl does not name the cause.
            let error = CtlError::usage(message).because(error);
            Err(error
                .for_pgherdctl(format!("cannot read the configuration file {path}"))
                .without_causes_in_patronictl())
        }
    }
}

/// The files in this directory that may configure a member.
fn member_files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let files = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let is_member =
        |path: &PathBuf| path.extension().is_some_and(|extension| extension == "yml") && !path.ends_with(ETCD_SETTINGS);
    Ok(files.filter(is_member).collect())
}

/// Says which files of members this user cannot read, and why. Such a file is passed over unless `-c` names it.
pub(super) fn unreadable_member_files(directory: &Path) -> Option<String> {
    let problem = |path: &Path, error| format!("cannot read {}: {error}", path.display());
    let mut problems: Vec<String> = match member_files(directory) {
        Ok(files) => files.iter().filter_map(|path| Some(problem(path, texts(path).err()?))).collect(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => vec![problem(directory, error)],
    };
    problems.sort();
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// The configuration of the only member on this host. The example of the packages does not count beside one that
/// `pgherd init` or `pgherd join` has written. `None`: there are several, or this user may not read it.
fn member_file(directory: &Path) -> Option<PathBuf> {
    let mut members = member_files(directory).ok()?;
    let is_written = |path: &PathBuf| fs::read_to_string(path).is_ok_and(|text| text.starts_with(HEADING));
    if members.iter().any(is_written) {
        let others = [EXAMPLE, ARBITER_SETTINGS, FLEET_FILE.rsplit('/').next().unwrap_or_default()];
        members.retain(|path| is_written(path) || !others.iter().any(|name| path.ends_with(name)));
    } else if members.iter().any(|path| path.ends_with(ARBITER_SETTINGS)) {
        members.retain(|path| !path.ends_with(EXAMPLE));
    }
    members.pop().filter(|path| members.is_empty() && fs::File::open(path).is_ok())
}

/// The text of one file, or of all `*.yml` and `*.yaml` files of a directory, sorted by name.
pub(super) fn texts(path: &Path) -> std::io::Result<Vec<(String, String)>> {
    let read = |path: &Path| Ok((path.display().to_string(), fs::read_to_string(path)?));
    if !path.is_dir() {
        return Ok(vec![read(path)?]);
    }
    let mut paths = Vec::new();
    for entry in fs::read_dir(path)? {
        let path = entry?.path();
        let is_yaml = path.extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
        if is_yaml && path.is_file() {
            paths.push(path);
        }
    }
    paths.sort();
    paths.iter().map(|path| read(path)).collect()
}

/// The path of a file in the user's configuration directory; `None` if the environment names no directory.
fn default_path(environment: &Environment, file: &str) -> Option<PathBuf> {
    let directory = |name: &str| environment.get(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = directory("HOME");
    let base = if cfg!(target_os = "macos") {
        home.map(|home| home.join("Library/Application Support"))
    } else {
        directory("XDG_CONFIG_HOME").or_else(|| home.map(|home| home.join(".config")))
    };
    base.map(|base| base.join(file))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_the_only_member_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let create = |name: &str| fs::write(dir.path().join(name), "scope: demo").unwrap();
        assert_eq!(member_file(dir.path()), None);
        ["etcd.yml", "notes.txt", "demo.yml"].iter().for_each(|name| create(name));
        assert_eq!(member_file(dir.path()), Some(dir.path().join("demo.yml")));
        create("main.yml");
        assert_eq!(member_file(dir.path()), None);
        fs::write(dir.path().join("demo.yml"), HEADING).unwrap();
        create("witness.yml");
        assert_eq!(member_file(dir.path()), Some(dir.path().join("demo.yml")));
        fs::remove_file(dir.path().join("demo.yml")).unwrap();
        assert_eq!(member_file(dir.path()), Some(dir.path().join("witness.yml")));
    }

    #[test]
    fn an_unreadable_file_of_a_member_is_named() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(unreadable_member_files(&dir.path().join("absent")), None);
        for (name, byte, is_named) in [("main.yml", b'a', false), ("etcd.yml", 0xff, false), ("demo.yml", 0xff, true)] {
            fs::write(dir.path().join(name), [byte]).unwrap();
            let problem = unreadable_member_files(dir.path());
            assert_eq!(problem.map(|text| text.contains(name)), is_named.then_some(true), "{name}");
        }
    }
}
