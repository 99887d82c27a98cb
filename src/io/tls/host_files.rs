//! The directory `tls` of a host that `pgherd init` or `pgherd join` has set up, and how its files are replaced while
//! programs use them. All calls block. Errors are sentences that name the file.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, User, access, geteuid};

use super::authority::{self, SigningAuthority, Subject};
use super::{Identity, ca_verifies, read_identity};
use crate::failure::chain;
use crate::files;
use pgherd_config::backup::shell_quote;
use pgherd_config::fleet::FleetMarker;

/// The authority that the host trusts.
pub const CA: &str = "ca.pem";
/// Its key. An arbiter has none.
pub const CA_KEY: &str = "ca.key";
/// See [`SigningAuthority::cross`]. It exists after the first rotation.
pub const CROSS: &str = "cross.pem";
/// The host's certificate, followed by its issuers.
pub const CERTIFICATE: &str = "node.pem";
/// Its key.
pub const KEY: &str = "node.key";

/// The secrets that wait during a rotation. A host takes part in one at a time.
pub const STAGED: &str = "rotation.key";
/// The random number by which the cluster recognises a repeated `pgherd join`.
pub const NONCE: &str = "join.key";
/// The [`FleetMarker`], if the host belongs to a fleet.
pub const FLEET: &str = "fleet.json";

/// All files that may be there. The authority is the last.
pub const ALL: [&str; 11] =
    [FLEET, NEXT_CERTIFICATE, NEXT_KEY, NEXT_CA, STAGED, NONCE, CROSS, CERTIFICATE, KEY, CA_KEY, CA];

const NEXT_CERTIFICATE: &str = "node.pem.next";
const NEXT_KEY: &str = "node.key.next";
const NEXT_CA: &str = "ca.pem.next";

/// That directory.
#[derive(Clone, Debug)]
pub struct HostFiles(PathBuf);

fn at(path: &Path) -> impl FnOnce(io::Error) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

/// Fails with the command that helps unless this process may replace the files in these directories.
pub fn check_writable(directories: &[&Path]) -> Result<(), String> {
    let closed = directories.iter().filter(|directory| access(**directory, AccessFlags::W_OK).is_err());
    let closed: Vec<String> = closed.map(|directory| shell_quote(&directory.to_string_lossy())).collect();
    if closed.is_empty() {
        return Ok(());
    }
    let user = User::from_uid(geteuid()).ok().flatten().map_or_else(|| geteuid().to_string(), |user| user.name);
    let command = format!("chown {user} {0} && chmod u+w {0}", closed.join(" "));
    Err(format!("its services may not replace their files; run there, as root: {command}"))
}

impl HostFiles {
    /// The directory of this file with the authority's certificate.
    pub fn beside(ca: &Path) -> Self {
        Self(files::directory_of(ca).to_owned())
    }

    /// The directory that has the files.
    pub fn directory(&self) -> &Path {
        &self.0
    }

    /// The path of one file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    fn text_path(&self, name: &str) -> String {
        self.path(name).display().to_string()
    }

    /// The text of one file. An error names the file.
    pub fn read(&self, name: &str) -> Result<String, String> {
        files::read_small(&self.path(name)).map_err(at(&self.path(name)))
    }

    /// Only the owner may read a file whose name contains `.key`.
    pub fn write(&self, name: &str, text: &str) -> Result<(), String> {
        let mode = if name.contains(".key") { 0o600 } else { 0o644 };
        files::replace(&self.path(name), text.as_bytes(), mode).map_err(at(&self.path(name)))
    }

    /// A file that is absent is no error.
    pub fn remove(&self, name: &str) -> Result<(), String> {
        let path = self.path(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| files::sync_parent(&path)).map_err(at(&path)),
        }
    }

    /// The fingerprint of the only authority that the host trusts; empty if there are several.
    pub fn trusts(&self) -> Result<String, String> {
        Ok(authority::only_id(&self.read(CA)?))
    }

    /// The fingerprint of the authority of the host's certificate.
    pub fn issuer(&self) -> Result<String, String> {
        Ok(authority::root_id(&self.read(CERTIFICATE)?))
    }

    /// `None`: the host belongs to no fleet.
    pub fn fleet(&self) -> Option<FleetMarker> {
        serde_json::from_str(&self.read(FLEET).ok()?).ok()
    }

    /// The authority with its key.
    pub fn authority(&self) -> Result<SigningAuthority, String> {
        let cross = if self.path(CROSS).exists() { self.read(CROSS)? } else { String::new() };
        Ok(SigningAuthority { certificate: self.read(CA)?, key: self.read(CA_KEY)?, cross })
    }

    /// The public key for the next certificate; `None`: there is no such key.
    pub fn next_public_key(&self) -> Option<String> {
        authority::public_key(&self.read(NEXT_KEY).ok()?).ok()
    }

    /// Makes that key, unless it exists.
    pub fn make_next_key(&self) -> Result<String, String> {
        self.complete();
        if self.next_public_key().is_none() {
            self.write(NEXT_KEY, &authority::new_key().map_err(|error| chain(&error))?)?;
        }
        self.next_public_key().ok_or_else(|| format!("{} cannot be read", self.text_path(NEXT_KEY)))
    }

    /// Replaces key and certificate by new ones of this authority, with the same names and addresses.
    pub fn renew(&self, authority: &SigningAuthority) -> Result<(), String> {
        let subject = Subject::of(&self.read(CERTIFICATE)?).map_err(|error| chain(&error))?;
        self.install(&authority.sign(&subject, &self.make_next_key()?).map_err(|error| chain(&error))?)
    }

    /// Begins to use the next key with this certificate. The present `ca.pem` must verify it: the other hosts have
    /// that one, too, and only the owner of its key may give a host another authority.
    pub fn install(&self, certificate: &str) -> Result<(), String> {
        let (next, next_key) = (self.text_path(NEXT_CERTIFICATE), self.text_path(NEXT_KEY));
        if !self.path(NEXT_KEY).exists() {
            return Err(format!("{next_key} is missing"));
        }
        self.write(NEXT_CERTIFICATE, certificate)?;
        read_identity(Identity { cert: &next, key: Some(&next_key), password: None }).map_err(|it| it.to_string())?;
        if !ca_verifies(&self.text_path(CA), &next).map_err(|error| error.to_string())? {
            return Err(format!("{} does not verify the new certificate", self.text_path(CA)));
        }
        fs::rename(&next_key, self.path(KEY)).map_err(at(&self.path(KEY)))?;
        self.complete();
        files::sync_parent(&self.path(KEY)).map_err(at(&self.0))?;
        (self.read(CERTIFICATE)? == certificate).then_some(()).ok_or_else(|| format!("{next} cannot be renamed"))
    }

    /// Key and certificate are two files. If a process has ended between them, this renames the second.
    pub fn complete(&self) {
        if self.path(NEXT_CERTIFICATE).exists() && !self.path(NEXT_KEY).exists() {
            // The other service of this host may be faster.
            let _ = fs::rename(self.path(NEXT_CERTIFICATE), self.path(CERTIFICATE));
        }
    }

    /// Replaces `ca.pem` by an authority that verifies the host's own certificate.
    pub fn trust(&self, authority: &str) -> Result<(), String> {
        self.write(NEXT_CA, authority)?;
        if !ca_verifies(&self.text_path(NEXT_CA), &self.text_path(CERTIFICATE)).map_err(|error| error.to_string())? {
            self.remove(NEXT_CA)?;
            return Err(format!("the new authority does not verify {}", self.text_path(CERTIFICATE)));
        }
        let renamed = fs::rename(self.path(NEXT_CA), self.path(CA));
        renamed.and_then(|()| files::sync_parent(&self.path(CA))).map_err(at(&self.path(CA)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(ca: &SigningAuthority) -> (tempfile::TempDir, HostFiles) {
        let dir = tempfile::tempdir().unwrap();
        let files = HostFiles::beside(&dir.path().join(CA));
        let own = ca.for_host("node1", [10, 0, 0, 1].into()).unwrap();
        for (name, text) in [(CA, &ca.certificate), (CERTIFICATE, &own.certificate), (KEY, &own.key)] {
            files.write(name, text).unwrap();
        }
        (dir, files)
    }

    fn is_usable(files: &HostFiles) -> bool {
        let (cert, key) = (files.text_path(CERTIFICATE), files.text_path(KEY));
        read_identity(Identity { cert: &cert, key: Some(&key), password: None }).is_ok()
    }

    fn accepts(one: &HostFiles, other: &HostFiles) -> bool {
        ca_verifies(&one.text_path(CA), &other.text_path(CERTIFICATE)).unwrap()
    }

    #[test]
    fn hosts_of_neighbouring_stages_accept_each_other_and_the_last_stage_shuts_the_first_out() {
        let old = SigningAuthority::new("demo").unwrap();
        let new = old.successor("demo").unwrap();
        let [(_a, removed), (_b, certified), (_c, trusting)] = [host(&old), host(&old), host(&old)];
        let (subject, key) = (Subject::of(&trusting.read(CERTIFICATE).unwrap()).unwrap(), trusting.read(KEY).unwrap());
        assert!(trusting.trust(&new.certificate).is_err(), "it would not trust itself");
        [&certified, &trusting].iter().for_each(|files| files.renew(&new).unwrap());
        trusting.trust(&new.certificate).unwrap();
        assert!(accepts(&removed, &certified) && accepts(&certified, &removed));
        assert!(accepts(&certified, &trusting) && accepts(&trusting, &certified));
        assert!(accepts(&removed, &trusting) && !accepts(&trusting, &removed));
        assert_eq!((trusting.issuer(), trusting.trusts()), (Ok(new.id()), Ok(new.id())));
        assert_eq!(Subject::of(&trusting.read(CERTIFICATE).unwrap()).unwrap(), subject);
        assert!(is_usable(&trusting) && trusting.read(KEY).unwrap() != key);
    }

    #[test]
    fn a_client_with_one_of_the_last_authorities_verifies_a_host() {
        let mut authorities = vec![SigningAuthority::new("demo").unwrap()];
        (0..4).for_each(|_| authorities.push(authorities.last().unwrap().successor("demo").unwrap()));
        let (_dir, latest) = host(&authorities[4]);
        let verifies: Vec<bool> = authorities.iter().map(|ca| accepts(&host(ca).1, &latest)).collect();
        assert_eq!(verifies, [false, true, true, true, true]);
    }

    #[test]
    fn only_the_present_authority_names_the_next_and_an_interrupted_change_is_completed() {
        let old = SigningAuthority::new("demo").unwrap();
        let (_dir, files) = host(&old);
        assert!(files.renew(&SigningAuthority::new("demo").unwrap()).unwrap_err().contains("does not verify"));
        files.complete();
        assert!(is_usable(&files) && files.issuer() == Ok(old.id()));
        let (new, subject) = (old.successor("demo").unwrap(), Subject::of(&files.read(CERTIFICATE).unwrap()).unwrap());
        files.write(NEXT_CERTIFICATE, &new.sign(&subject, &files.make_next_key().unwrap()).unwrap()).unwrap();
        fs::rename(files.path(NEXT_KEY), files.path(KEY)).unwrap();
        assert!(!is_usable(&files));
        files.complete();
        assert!(is_usable(&files) && files.issuer() == Ok(new.id()));
    }
}
