//! `hosts_file`: the servers of etcd from a file, which another program keeps up to date.

use std::borrow::Cow;
use std::path::Path;

use super::DcsError;
use pgherd_config::Etcd3Config;
use pgherd_config::etcd_servers::ServerList;
use pgherd_io::files;

/// Adds the servers in the file to those that the section names. A file that cannot be used is an error only if the
/// section names no other server.
pub(super) fn with_hosts_file<'a>(
    config: &'a Etcd3Config,
    section: &'static str,
) -> Result<Cow<'a, Etcd3Config>, DcsError> {
    let Some(path) = &config.hosts_file else { return Ok(Cow::Borrowed(config)) };
    let read = files::read_small(Path::new(path)).map_err(|error| error.to_string());
    let found = read.map(|text| ServerList::read(&text));
    let problem = match found {
        Ok(ServerList { servers, generation, .. }) if !servers.is_empty() => {
            let mut config = Etcd3Config { generation, ..config.clone() };
            let new = servers.into_iter().filter(|host| !config.hosts.contains(host)).collect::<Vec<_>>();
            config.hosts.extend(new);
            return Ok(Cow::Owned(config));
        }
        Ok(_) => "it names no server; write one `host:port` per line".to_owned(),
        Err(problem) => problem,
    };
    let text = format!("{section}.hosts_file: {path}: {problem}");
    if config.hosts.is_empty() && config.srv.is_none() {
        return Err(DcsError::Config(text));
    }
    tracing::warn!("{text}; only the other servers of section {section} are used");
    Ok(Cow::Borrowed(config))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_file_adds_servers_and_only_a_section_without_others_needs_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("servers");
        let file = Some(path.display().to_string());
        let only_file = Etcd3Config { hosts_file: file.clone(), ..Etcd3Config::default() };
        let both = Etcd3Config { hosts: vec!["a:1".to_owned()], hosts_file: file, ..Etcd3Config::default() };
        let hosts = |config: &Etcd3Config| with_hosts_file(config, "etcd3").map(|config| config.hosts.clone());
        for content in [None, Some("# none\n\nx:y\n")] {
            if let Some(text) = content {
                fs::write(&path, text).unwrap();
            }
            let error = hosts(&only_file).unwrap_err().to_string();
            assert!(error.contains("etcd3.hosts_file") && error.contains("servers"), "{error}");
            assert_eq!(hosts(&both).unwrap(), ["a:1"]);
        }
        fs::write(&path, "https://10.0.0.1:2379\n  b \na:1\n").unwrap();
        assert_eq!(hosts(&only_file).unwrap(), ["https://10.0.0.1:2379", "b:2379", "a:1"]);
        assert_eq!(hosts(&both).unwrap(), ["a:1", "https://10.0.0.1:2379", "b:2379"]);
        fs::write(&path, "\u{feff}a:1\r\nb:2\rc:3").unwrap();
        assert_eq!(hosts(&only_file).unwrap(), ["a:1", "b:2", "c:3"]);
    }
}
