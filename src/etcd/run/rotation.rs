//! The service's part in `rotate authority`. Every service reports the files of its host. On a host without a member
//! it also replaces them: its key never leaves the host, and it gets no secret.

use std::collections::BTreeMap;
use std::path::Path;

use tokio::time::Instant;

use super::{RENEWAL, Service};
use crate::client::View;
use pgherd_cluster::rotation::{ArbiterOrder, HostReport, ServiceReport};
use pgherd_config::yaml;
use pgherd_io::files;
use pgherd_io::tls::authority;
use pgherd_io::tls::host_files::{CA, CA_KEY, CERTIFICATE, CROSS, HostFiles, KEY, check_writable};

/// The last report, and when it was written.
pub(super) type LastReport = Option<(ServiceReport, Instant)>;

impl Service {
    pub(super) async fn follow_rotation(&mut self, view: &View) {
        let Some(order) = &view.rotation else { return };
        let (settings, files) = (&self.settings, HostFiles::beside(&self.settings.ca_file));
        let named = [(&settings.ca_file, CA), (&settings.cert_file, CERTIFICATE), (&settings.key_file, KEY)];
        let taken = match named.iter().find(|(path, name)| **path != files.path(name)) {
            Some((path, _)) => Err(format!("its etcd server uses {}, which pgherd has not made", path.display())),
            None => check_writable(&[files.directory()]).and_then(|()| take_step(&files, &settings.name, order)),
        };
        let report = ServiceReport {
            files: HostReport {
                issuer: files.issuer().unwrap_or_default(),
                trusts: files.trusts().unwrap_or_default(),
                public_key: files.next_public_key(),
                obstacle: taken.err(),
                ..HostReport::default()
            },
            server_trusts: self.process.as_ref().map(|process| authority::only_id(&process.authorities)),
            members: members(files::directory_of(files.directory())),
        };
        if self.last_report.as_ref().is_some_and(|(last, at)| *last == report && at.elapsed() < RENEWAL) {
            return;
        }
        match self.servers.report_rotation(&view.source, &settings.name, &report).await {
            Ok(()) => self.last_report = Some((report, Instant::now())),
            Err(why) => tracing::debug!("the state of this host's certificates is not written: {why}"),
        }
    }
}

fn take_step(files: &HostFiles, name: &str, order: &ArbiterOrder) -> Result<(), String> {
    let id = authority::only_id(&order.authority);
    if !order.arbiters.iter().any(|arbiter| arbiter == name) || id.is_empty() {
        return Ok(());
    }
    if files.issuer()? != id {
        files.make_next_key()?;
        let Some(certificate) = order.certificates.get(name) else { return Ok(()) };
        files.install(certificate)?;
        tracing::info!("this host has a certificate of the new authority");
    } else if order.trust && files.trusts()? != id {
        // An arbiter of an earlier version has the key of the old one.
        [CA_KEY, CROSS].into_iter().try_for_each(|file| files.remove(file))?;
        files.trust(&order.authority)?;
        tracing::info!("this host trusts only the new authority");
    }
    Ok(())
}

/// By cluster, the names of the members that `init` and `join` have set up in this directory.
fn members(directory: &Path) -> BTreeMap<String, String> {
    let clusters = std::fs::read_dir(directory.join("secrets")).into_iter().flatten().flatten();
    let member = |cluster: String| {
        let document = yaml::read(&files::read_small(&directory.join(format!("{cluster}.yml"))).ok()?).ok()?;
        let name = document.get("name")?;
        Some((cluster, name.as_str().map_or_else(|| name.to_string(), str::to_owned)))
    };
    clusters.filter(|entry| entry.path().is_dir()).filter_map(|it| member(it.file_name().into_string().ok()?)).collect()
}
