//! TLS for connections to PostgreSQL servers. Uses libpq's keywords (`sslmode`, `sslrootcert`, `sslcert`, …) with the
//! same meaning (PostgreSQL manual, "SSL Support" in the chapter on libpq). The files are read at the handshake,
//! because they are not needed if the server does not support TLS.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateRevocationListDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SupportedProtocolVersion, version};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use pgherd_io::tls::certificate::{is_current, is_its_own_issuer};
use pgherd_io::tls::{
    Identity, PresentedCertificate, Trust, TrustedIssuers, client_config_of, custom_verifier, read_certificates,
    read_identity, refusal,
};

use super::libpq::{ConnInfoError, Keywords};

/// Whether a connection is encrypted (`sslmode`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsMode {
    /// Never.
    Disable,
    /// Only if the server refuses an unencrypted connection.
    Allow,
    /// If the server supports it and accepts the connection. Otherwise unencrypted.
    #[default]
    Prefer,
    /// Always.
    Require,
}

/// What is verified in the server's certificate. If a root certificate exists, the issuer is always verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verify {
    Nothing,
    Issuer,
    IssuerAndName,
}

/// The TLS settings of a connection.
#[derive(Clone)]
pub struct Tls {
    mode: TlsMode,
    verify: Verify,
    versions: &'static [&'static SupportedProtocolVersion],
    /// The connection keywords that begin with `ssl`.
    keywords: Arc<BTreeMap<String, String>>,
    /// The home directory, which contains the default files.
    home: Option<PathBuf>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Tls({:?})", self.mode)
    }
}

impl Tls {
    /// Whether a connection is only made if the server's certificate is valid.
    pub fn verifies_server(&self) -> bool {
        self.verify != Verify::Nothing
    }
}

impl Default for Tls {
    fn default() -> Self {
        Self { mode: TlsMode::Disable, verify: Verify::Nothing, versions: ALL, keywords: Arc::default(), home: None }
    }
}

const ALL: &[&SupportedProtocolVersion] = &[&version::TLS13, &version::TLS12];
const ONLY_12: &[&SupportedProtocolVersion] = &[&version::TLS12];
const ONLY_13: &[&SupportedProtocolVersion] = &[&version::TLS13];

/// The names of the protocol versions, oldest first.
const VERSIONS: [&str; 4] = ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"];

/// The protocol versions between `ssl_min_protocol_version` and `ssl_max_protocol_version`.
fn versions(keywords: &Keywords) -> Result<&'static [&'static SupportedProtocolVersion], ConnInfoError> {
    let hint = || format!("use one of {}", VERSIONS.join(", "));
    let place = |name: &str, default: usize| match keywords.get(name).filter(|text| !text.is_empty()) {
        None => Ok(default),
        Some(text) => {
            let place = VERSIONS.iter().position(|known| known.eq_ignore_ascii_case(text));
            place.ok_or_else(|| ConnInfoError::new(format!("invalid {name} value: \"{text}\""), hint()))
        }
    };
    match (place("ssl_min_protocol_version", 2)?, place("ssl_max_protocol_version", 3)?) {
        (least, most) if least > most => Err(ConnInfoError::new("invalid SSL protocol version range", hint())),
        (_, 0 | 1) => {
            Err(ConnInfoError::new("TLS before version 1.2 is not supported", "raise ssl_max_protocol_version"))
        }
        (_, 2) => Ok(ONLY_12),
        (3, _) => Ok(ONLY_13),
        _ => Ok(ALL),
    }
}

impl Tls {
    /// Reads the keywords, but not the files that they name.
    ///
    /// # Errors
    ///
    /// Fails if a keyword has an invalid value or the combination is not allowed.
    pub fn new(keywords: &Keywords, home: Option<PathBuf>) -> Result<Self, ConnInfoError> {
        let is_system = keywords.get("sslrootcert").is_some_and(|root| root == "system");
        let default = if is_system { "verify-full" } else { "prefer" };
        let named = keywords.get("sslmode").map_or(default, String::as_str);
        let (mode, verify) = match named {
            "disable" => (TlsMode::Disable, Verify::Nothing),
            "allow" => (TlsMode::Allow, Verify::Nothing),
            "prefer" => (TlsMode::Prefer, Verify::Nothing),
            "require" => (TlsMode::Require, Verify::Nothing),
            "verify-ca" => (TlsMode::Require, Verify::Issuer),
            "verify-full" => (TlsMode::Require, Verify::IssuerAndName),
            other => return Err(ConnInfoError::new(format!("invalid sslmode value: \"{other}\""), "use verify-full")),
        };
        if is_system && verify != Verify::IssuerAndName {
            let problem = format!("weak sslmode \"{named}\" may not be used with sslrootcert=system");
            return Err(ConnInfoError::new(problem, "use verify-full"));
        }
        let versions = versions(keywords)?;
        let keywords = keywords.iter().filter(|(name, _)| name.starts_with("ssl"));
        let keywords = keywords.map(|(name, value)| (name.clone(), value.clone())).collect();
        Ok(Self { mode, verify, versions, keywords: Arc::new(keywords), home })
    }

    /// Whether connections are encrypted.
    pub fn mode(&self) -> TlsMode {
        self.mode
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.keywords.get(name).map(String::as_str).filter(|text| !text.is_empty())
    }

    /// The file that a keyword names, or else the default file.
    fn file(&self, name: &str, usual: &str) -> Option<PathBuf> {
        let in_home = || Some(self.home.as_ref()?.join(".postgresql").join(usual));
        self.get(name).map(PathBuf::from).or_else(in_home)
    }

    /// Performs the handshake with a server that has agreed to use TLS. `host` is the name to verify.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be used, the server's certificate is not accepted, or the handshake fails.
    pub async fn handshake<S>(&self, host: &str, stream: S) -> Result<tokio_rustls::client::TlsStream<S>, String>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let config = self.config()?;
        let name = ServerName::try_from(host.to_owned()).map_err(|error| format!("host {host}: {error}"))?;
        let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
        connected.map_err(|error| refusal::with_advice(format!("SSL error: {error}")))
    }

    /// Reads the files and builds the client configuration.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or cannot be used. The message names the file.
    pub fn config(&self) -> Result<ClientConfig, String> {
        let config = client_config_of(self.verifier()?, self.identity()?, self.versions);
        let mut config = config.map_err(|error| error.to_string())?;
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Describes the files that are configured or required but do not exist.
    pub fn missing(&self) -> Vec<String> {
        let needed = self.file("sslrootcert", "root.crt").filter(|_| self.verify != Verify::Nothing);
        let named =
            ["sslrootcert", "sslcrl", "sslcert", "sslkey"].map(|name| Some((name, PathBuf::from(self.get(name)?))));
        let all = named.into_iter().flatten().chain(needed.map(|path| ("sslrootcert", path)));
        let mut missing: Vec<_> = all.filter(|(_, path)| path != Path::new("system") && !path.exists()).collect();
        missing.dedup();
        missing.into_iter().map(|(name, path)| format!("{name}: there is no file {}", path.display())).collect()
    }

    /// Verifies the issuer if there is a root certificate, and the host name if the mode requires it.
    fn verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, String> {
        let has_name = self.verify == Verify::IssuerAndName;
        if self.get("sslrootcert") == Some("system") {
            return Trust::System.verifier().map_err(|error| error.to_string());
        }
        let Some(path) = self.file("sslrootcert", "root.crt").filter(|path| path.exists()) else {
            if self.verify == Verify::Nothing {
                return Ok(custom_verifier(|_: &PresentedCertificate<'_>| Ok(())));
            }
            let path = self.file("sslrootcert", "root.crt").unwrap_or_else(|| PathBuf::from("root.crt"));
            return Err(format!(
                "root certificate file \"{}\" does not exist; provide the file, use sslrootcert=system, or change sslmode",
                path.display()
            ));
        };
        // As in OpenSSL, a chain must end at a self-issued certificate. The other certificates in the file only
        // complete the chain.
        let known = read_certificates(&path.display().to_string()).map_err(|error| error.to_string())?;
        let now = UnixTime::now();
        let known = known.into_iter().filter(|certificate| is_current(certificate, now));
        let (roots, between): (Vec<_>, Vec<_>) = known.partition(|certificate| is_its_own_issuer(certificate));
        if roots.is_empty() {
            let problem = "its root certificates are missing, expired or not valid yet; check the clocks, and add one";
            return Err(format!("{}: {problem}", path.display()));
        }
        let revoked = self.revoked()?;
        let has_lists = !revoked.is_empty();
        let trusted =
            TrustedIssuers::new(&roots, between, revoked).map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(custom_verifier(move |shown: &PresentedCertificate<'_>| {
            // The certificate may be its own CA, and be installed as the root certificate.
            if has_lists || !shown.is_pinned(&roots) {
                shown.check_issuer(&trusted)?;
            }
            if has_name { shown.check_name() } else { Ok(()) }
        }))
    }

    /// The certificate revocation lists in a file and in all files of a directory. libpq uses only files with hashed
    /// names; here all files are used, because the operator has configured the directory. Files without a list are
    /// ignored, as in libpq.
    fn revoked(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
        let directory = self.get("sslcrldir").map(PathBuf::from);
        let file = match (self.get("sslcrl"), &directory) {
            (None, Some(_)) => None,
            _ => self.file("sslcrl", "root.crl"),
        };
        let mut lists = file.as_deref().map(lists).unwrap_or_default();
        if let Some(directory) = directory {
            let failed = |error| format!("sslcrldir {}: {error}", directory.display());
            for entry in std::fs::read_dir(&directory).map_err(failed)? {
                lists.extend(self::lists(&entry.map_err(failed)?.path()));
            }
            if lists.is_empty() {
                return Err(format!("sslcrldir {}: there is no list of revoked certificates", directory.display()));
            }
        }
        Ok(lists)
    }

    /// The client certificate and its key. A missing certificate is ignored; a certificate without a key is an error.
    fn identity(&self) -> Result<Option<CertifiedKey>, String> {
        let cert = self.file("sslcert", "postgresql.crt").filter(|path| path.exists());
        let Some(cert) = cert.filter(|_| self.get("sslcertmode") != Some("disable")) else { return Ok(None) };
        let Some(key) = self.file("sslkey", "postgresql.key") else { return Err("no key is given".to_owned()) };
        let place = key.display().to_string();
        let found = std::fs::metadata(&key)
            .map_err(|_| format!("certificate present, but not private key file \"{place}\""))?;
        if !found.is_file() {
            return Err(format!("private key file \"{place}\" is not a regular file"));
        }
        let is_roots = std::os::unix::fs::MetadataExt::uid(&found) == 0;
        if found.permissions().mode() & (if is_roots { 0o037 } else { 0o077 }) != 0 {
            return Err(format!(
                "private key file \"{place}\" has group or world access; chmod 600 it (640 if root owns it)"
            ));
        }
        let cert = cert.display().to_string();
        let identity = Identity { cert: &cert, key: Some(&place), password: self.get("sslpassword") };
        read_identity(identity).map(Some).map_err(|error| error.to_string())
    }
}

fn lists(path: &Path) -> Vec<CertificateRevocationListDer<'static>> {
    let read = CertificateRevocationListDer::pem_file_iter(path).map(|lists| lists.collect::<Result<Vec<_>, _>>());
    read.ok().and_then(Result::ok).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::PrivateKeyDer;

    fn read(pairs: &[(&str, &str)]) -> Result<Tls, ConnInfoError> {
        Tls::new(&pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(), None)
    }

    #[test]
    fn tls_modes() {
        assert_eq!(read(&[]).unwrap().mode(), TlsMode::Prefer);
        assert_eq!(read(&[("sslmode", "disable")]).unwrap().mode(), TlsMode::Disable);
        assert_eq!(read(&[("sslmode", "require")]).unwrap().mode(), TlsMode::Require);
        for wrong in [
            &[("sslmode", "sometimes")][..],
            &[("sslmode", "require"), ("sslrootcert", "system")],
            &[("ssl_max_protocol_version", "TLSv1.1")],
            &[("ssl_min_protocol_version", "TLSv1.3"), ("ssl_max_protocol_version", "tlsv1.2")],
            &[("ssl_min_protocol_version", "new")],
        ] {
            assert!(read(wrong).is_err(), "{wrong:?}");
        }
        for wrong in [
            &[("sslmode", "verify-full")][..],
            &[("sslmode", "verify-ca"), ("sslrootcert", "/nonexistent")],
            &[("sslcert", "/dev/null"), ("sslkey", "/nonexistent")],
        ] {
            assert!(read(wrong).unwrap().config().is_err(), "{wrong:?}");
        }
        assert_eq!(read(&[("sslrootcert", "/no/root"), ("sslcert", "/no/cert")]).unwrap().missing().len(), 2);
    }

    /// Whether the client accepts a server with this certificate.
    async fn accepted(tls: &Tls, host: &str, certificate: &rcgen::CertifiedKey<rcgen::KeyPair>) -> bool {
        let key = PrivateKeyDer::try_from(certificate.signing_key.serialize_der()).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(pgherd_io::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.cert.der().clone()], key)
            .unwrap();
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let server = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let (client, _) = tokio::join!(tls.handshake(host, ours), server.accept(theirs));
        client.is_ok()
    }

    #[tokio::test]
    async fn certificates_are_checked_as_the_mode_requires() {
        let certificate = rcgen::generate_simple_self_signed(["db.example".to_owned()]).unwrap();
        let other = rcgen::generate_simple_self_signed(["db.example".to_owned()]).unwrap();
        let its_own_ca = {
            let mut params = rcgen::CertificateParams::new(vec!["db.example".to_owned()]).unwrap();
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            let signing_key = rcgen::KeyPair::generate().unwrap();
            rcgen::CertifiedKey { cert: params.self_signed(&signing_key).unwrap(), signing_key }
        };
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: String| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let (known, unknown) = (file("known", certificate.cert.pem()), file("unknown", other.cert.pem()));
        let own = file("own", its_own_ca.cert.pem());
        let with = |mode: &str, root: &str| read(&[("sslmode", mode), ("sslrootcert", root)]).unwrap();

        assert!(accepted(&read(&[("sslmode", "require")]).unwrap(), "db.example", &certificate).await);
        assert!(accepted(&with("verify-full", &known), "db.example", &certificate).await);
        assert!(!accepted(&with("verify-full", &known), "10.0.0.1", &certificate).await);
        assert!(accepted(&with("verify-ca", &known), "10.0.0.1", &certificate).await);
        assert!(accepted(&with("verify-full", &own), "db.example", &its_own_ca).await);
        assert!(!accepted(&with("verify-full", &own), "10.0.0.1", &its_own_ca).await);
        assert!(accepted(&with("verify-ca", &own), "10.0.0.1", &its_own_ca).await);
        assert!(!accepted(&with("verify-full", &known), "db.example", &its_own_ca).await);
        assert!(!accepted(&with("verify-ca", &unknown), "db.example", &certificate).await);
        assert!(!accepted(&with("require", &unknown), "db.example", &certificate).await);
    }

    #[tokio::test]
    async fn revoked_certificates_are_rejected() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut ca = rcgen::CertificateParams::new(Vec::new()).unwrap();
        ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        ca.key_usages = vec![rcgen::KeyUsagePurpose::KeyCertSign, rcgen::KeyUsagePurpose::CrlSign];
        let issuer = rcgen::Issuer::from_params(&ca, &key);
        let leaf = |serial: u64| {
            let signing_key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::new(vec!["db.example".to_owned()]).unwrap();
            params.serial_number = Some(serial.into());
            rcgen::CertifiedKey { cert: params.signed_by(&signing_key, &issuer).unwrap(), signing_key }
        };
        let (good, bad) = (leaf(1), leaf(2));
        let revoked = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(4000, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: 2.into(),
                revocation_time: rcgen::date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let directory = tempfile::tempdir().unwrap();
        let lists = directory.path().join("lists");
        std::fs::create_dir(&lists).unwrap();
        let (root, lists) = (directory.path().join("root").display().to_string(), lists.display().to_string());
        std::fs::write(&root, ca.self_signed(&key).unwrap().pem()).unwrap();
        let verify = [("sslmode", "verify-full"), ("sslrootcert", root.as_str())];
        let strict = || read(&[&verify[..], &[("sslcrldir", &lists)]].concat());
        assert!(strict().unwrap().config().is_err(), "no list in it");
        std::fs::write(format!("{lists}/some"), revoked.signed_by(&issuer).unwrap().pem().unwrap()).unwrap();
        let strict = strict().unwrap();
        assert!(accepted(&strict, "db.example", &good).await);
        assert!(!accepted(&strict, "db.example", &bad).await);
        assert!(accepted(&read(&verify).unwrap(), "db.example", &bad).await);
    }
}
