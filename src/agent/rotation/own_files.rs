//! The files of this member that a rotation replaces, and the new secrets that wait beside them. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::config::configuration::ConfigFiles;
use pgherd_api::rotation::{NewSecrets, RESTAPI};
use pgherd_cluster::rotation::StagedAuthority;
use pgherd_config::new_member::ETCD_SETTINGS;
use pgherd_config::secret_files::FileSetting;
use pgherd_config::{DcsConfig, PostgresConfig, Secret, VerifyClient};
use pgherd_io::tls::authority::{self, SigningAuthority};
use pgherd_io::tls::host_files::{CA, CA_KEY, CERTIFICATE, HostFiles, KEY, STAGED, check_writable};
use pgherd_io::{files, secret_file};

/// The content of the file [`STAGED`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Staged {
    pub(super) new: NewSecrets,
    /// The passwords that the member had when it got these.
    pub(super) old: BTreeMap<String, Secret>,
}

impl Staged {
    /// `None`: there are none. It needs only the place of `ca.pem`, so an agent also finds them after other changes.
    pub(super) fn read(tls: &HostFiles) -> Result<Option<Self>, String> {
        if !tls.path(STAGED).exists() {
            return Ok(None);
        }
        let damaged = |_| format!("{} is damaged; delete it", tls.path(STAGED).display());
        serde_json::from_str(&tls.read(STAGED)?).map(Some).map_err(damaged)
    }

    pub(super) fn write(&self, tls: &HostFiles) -> Result<(), String> {
        tls.write(STAGED, &serde_json::json!(self).to_string())
    }

    pub(super) fn remove(tls: &HostFiles) -> Result<(), String> {
        tls.remove(STAGED)
    }

    pub(super) fn name(&self) -> StagedAuthority {
        StagedAuthority { id: authority::only_id(&self.new.certificate), hosts: self.new.hosts.clone() }
    }

    pub(super) fn authority(&self) -> SigningAuthority {
        let NewSecrets { certificate, key, cross, .. } = &self.new;
        SigningAuthority { certificate: certificate.clone(), key: key.reveal().to_owned(), cross: cross.clone() }
    }

    /// The old and the new password of a user.
    pub(super) fn both(&self, user: &str) -> Vec<Secret> {
        self.old.get(user).into_iter().chain(self.new.passwords.get(user).map(|new| &new.password)).cloned().collect()
    }
}

/// The places of a member whose files a rotation can replace.
pub(super) struct OwnFiles {
    pub(super) tls: HostFiles,
    /// By the name of its section: the user, and the file with its password.
    pub(super) users: BTreeMap<String, (String, PathBuf)>,
    /// PostgreSQL presents the host's certificate.
    pub(super) serves_postgres: bool,
    /// PostgreSQL lets clients in by the certificate of a host.
    pub(super) admits_hosts: bool,
    /// See [`HostReport::kept`](pgherd_cluster::rotation::HostReport::kept).
    pub(super) kept: Vec<String>,
}

impl OwnFiles {
    /// Fails with the reason if a rotation would leave something out, or cut this member off.
    pub(super) fn find(config: &ConfigFiles, server: &PostgresConfig) -> Result<Self, String> {
        let local = config.local();
        let foreign =
            "its certificates are not those of `pgherd init` or `pgherd join`; replace them as they were made";
        let tls = HostFiles::beside(Path::new(local.ctl.cacert.as_deref().ok_or(foreign)?));
        let is = |path: &Option<String>, name| path.as_ref().is_some_and(|path| Path::new(path) == tls.path(name));
        let is_ours = is(&local.ctl.cacert, CA) && is(&local.restapi.certfile, CERTIFICATE);
        if !is_ours || !is(&local.restapi.keyfile, KEY) || !tls.path(CA_KEY).exists() {
            return Err(foreign.to_owned());
        }
        let etcd = files::directory_of(tls.directory()).join(ETCD_SETTINGS);
        let has_own_etcd = matches!(&local.dcs, DcsConfig::Etcd3(etcd) if etcd.hosts_file.is_some()) && etcd.exists();
        if etcd.exists() && !has_own_etcd {
            let etcd = etcd.display();
            return Err(format!("it does not use the etcd server of {etcd}; complete the move to or from that first"));
        }
        let named = config.document_and_files().1;
        let follows = |setting: &str| {
            ["restapi.certfile", "restapi.keyfile", "ctl.", "postgresql.authentication."]
                .iter()
                .any(|start| setting.starts_with(start))
                || (has_own_etcd && setting.starts_with("etcd3."))
        };
        let is_shared =
            |file: &&FileSetting| [CA, CERTIFICATE, KEY].iter().any(|it| tls.path(it) == Path::new(&file.path));
        let other = named.iter().filter(is_shared).map(|file| file.setting.as_str()).find(|setting| !follows(setting));
        let parameter = |name: &str| server.parameters.get(name).cloned();
        let of_postgres = parameter("ssl_ca_file").map(|path| Path::new(&server.data_dir).join(path));
        // Groups know each other by their certificates. The server reads this file again when it is replaced.
        let admits_hosts = local.citus.is_some() && of_postgres == Some(tls.path(CA));
        let of_postgres = of_postgres.filter(|_| !admits_hosts);
        let of_clients =
            [("restapi.cafile", local.restapi.cafile.as_ref().map(PathBuf::from)), ("ssl_ca_file", of_postgres)];
        let id = tls.trusts()?;
        let trusts = |path: &PathBuf| files::read_small(path).is_ok_and(|text| authority::contains(&text, &id));
        if let Some((setting, _)) = of_clients.iter().find(|(_, path)| path.as_ref().is_some_and(trusts)) {
            return Err(format!(
                "its {setting} lets in clients of the cluster's authority, also those of a removed host; put only an \
                 authority of its own into that file"
            ));
        }
        if let Some(setting) = other {
            return Err(format!("{setting} uses its certificates with programs that get no new ones; give it others"));
        }
        if local.ctl.authentication != local.restapi.authentication {
            return Err("its ctl.authentication is not its restapi.authentication; delete the former".to_owned());
        }
        let serves_postgres = is(&parameter("ssl_cert_file"), CERTIFICATE);
        let asks_clients = local.restapi.verify_client != VerifyClient::None;
        let kept = [(!has_own_etcd, "the access to the DCS"), (asks_clients, "client certificates for the REST API")];
        let kept = kept.into_iter().filter(|(applies, _)| *applies).map(|(_, what)| what.to_owned()).collect();
        let own = Self { users: users(config, server, &named)?, serves_postgres, admits_hosts, kept, tls };
        let passwords = own.users.values().map(|(_, path)| files::directory_of(path));
        check_writable(&Vec::from_iter(BTreeSet::from_iter(passwords.chain([own.tls.directory()]))))?;
        Ok(own)
    }

    /// The passwords as the files have them.
    pub(super) fn passwords(&self) -> Result<BTreeMap<String, Secret>, String> {
        let read = |(section, (_, path)): (&String, &(String, PathBuf))| match secret_file::read(path) {
            Ok(secret) => Ok((section.clone(), Secret::new(secret.text))),
            Err(problem) => Err(format!("{} {problem}", path.display())),
        };
        self.users.iter().map(read).collect()
    }

    /// Which of these users do not have their staged password yet.
    pub(super) fn lacking<'a>(&self, staged: &Staged, sections: &[&'a str]) -> Result<Vec<&'a str>, String> {
        let present = self.passwords()?;
        let lacks = |section: &&str| present.get(*section) != staged.new.passwords.get(*section).map(|it| &it.password);
        Ok(sections.iter().copied().filter(lacks).collect())
    }

    /// Writes the staged passwords of these users into their files.
    pub(super) fn install(&self, staged: &Staged, sections: &[&str]) -> Result<(), String> {
        for section in self.lacking(staged, sections)? {
            let Some(((_, path), new)) = self.users.get(section).zip(staged.new.passwords.get(section)) else {
                continue;
            };
            let mode = std::fs::metadata(path).map_or(0o600, |found| found.permissions().mode() & 0o640);
            let written = files::replace(path, new.password.reveal().as_bytes(), mode);
            written.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(())
    }
}

fn users(
    config: &ConfigFiles,
    server: &PostgresConfig,
    named: &[FileSetting],
) -> Result<BTreeMap<String, (String, PathBuf)>, String> {
    let database = [("superuser", Some(&server.superuser)), ("replication", Some(&server.replication))];
    let database = database.into_iter().chain([("rewind", server.rewind.as_ref())]).filter_map(|(section, user)| {
        let setting = format!("postgresql.authentication.{section}.password_file");
        Some((section, user?.username.clone().unwrap_or_default(), setting))
    });
    let api_user = config.local().restapi.authentication.clone().map(|(user, _)| user).unwrap_or_default();
    let mut found = BTreeMap::<String, (String, PathBuf)>::new();
    for (section, user, setting) in database.chain([(RESTAPI, api_user, "restapi.authentication.password_file".into())])
    {
        let path = named.iter().find(|file| file.setting == setting).map(|file| PathBuf::from(&file.path));
        // Another program would write the old password into it again.
        let path = path.filter(|path| !path.is_symlink() && !user.is_empty());
        let path = path.ok_or_else(|| format!("{setting} does not name a plain file, or its user has no name"))?;
        if found.values().any(|(other, file)| *file == path || (*other == user && section != RESTAPI)) {
            return Err(format!("{setting} shares its file or its user with another setting"));
        }
        found.insert(section.to_owned(), (user, path));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_releases_have_stored_opens_whole() {
        pgherd_testing::released::assert_opens_as::<Staged>(STAGED);
    }
}
