//! TLS with rustls and ring: builds client and server configurations from PEM files. Every client of
//! pgherd gets its configuration here, so all accept the same certificates.
//!
//! rustls refuses a certificate that is its own CA. Small clusters often use exactly that: one self-signed certificate
//! that every member trusts. This module accepts such a certificate if it is byte for byte one of the trusted
//! certificates, is within its validity period, and (for servers) has the requested name. `certificate` supports X.509
//! version 1 and names that are only in the subject; `p521` supports the curve P-521, which ring does not have.

pub mod authority;
pub mod certificate;
pub mod host_files;
mod p521;
pub mod presented;
mod private_key;
pub mod refusal;
mod servers;

use std::fs::File;
use std::io::Read as _;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme, SupportedProtocolVersion,
};

use certificate::{ChainVerifier, Side};
use servers::{InsecureVerifier, ServerTrust, is_pinned};
pub use servers::{PresentedCertificate, TrustedIssuers, custom_verifier};

/// How much of a file is read, in bytes. The CA bundle of an operating system has about 250 kB. A path may also lead to
/// a device without an end.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// An invalid TLS setting. The text names the file and how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        /// The file.
        path: String,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// A file does not contain what it should.
    #[error("{path}: {problem}")]
    Content {
        /// The file.
        path: String,
        /// What is wrong, and how to fix it.
        problem: String,
    },
    /// rustls rejects the certificate or its key.
    #[error("certificate {path} cannot be used: {source}")]
    Unusable {
        /// The certificate file.
        path: String,
        /// The error of rustls.
        #[source]
        source: Error,
    },
    /// There are no trusted certificates.
    #[error("no trusted certificates: {0}")]
    NoRoots(String),
}

impl TlsError {
    /// Whether a file does not exist. For a check of a configuration for another host this is no error.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Read { source, .. } if source.kind() == std::io::ErrorKind::NotFound)
    }
}

/// Which servers a client accepts.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// Any server; nothing is verified (`insecure`).
    Insecure,
    /// Servers with a certificate that this file verifies.
    File(&'a str),
    /// The same for the text of such a file.
    Text(&'a str),
    /// Servers with a certificate that the system's trusted certificates verify. They are read on the first connection.
    System,
    /// Like `File` or `System`, but the server's name is not checked.
    AnyName(Option<&'a str>),
    /// Servers with a certificate that one of these files verifies. The server's name is not checked.
    AnyNameOf(&'a [&'a str]),
    /// Like `File`, but it is read again for each connection. While that fails, the last content counts.
    RenewedFile(&'a str),
    /// Servers with a certificate that these verify. The text says where they come from.
    Certificates(&'a [CertificateDer<'static>], &'a str),
}

impl Trust<'_> {
    /// Reads the trusted certificates.
    pub fn verifier(self) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        Ok(match self {
            Self::Insecure => Arc::new(InsecureVerifier),
            Self::File(path) => ServerTrust::file(path)?.verifier(),
            Self::Text(text) => {
                let pem = Pem::new("ctl.authority", text);
                ServerTrust::of(pem.certificates()?, &pem.origin)?.verifier()
            }
            Self::System => ServerTrust::system().verifier(),
            Self::AnyName(Some(path)) => ServerTrust::file(path)?.for_any_name().verifier(),
            Self::AnyName(None) => ServerTrust::system().for_any_name().verifier(),
            Self::AnyNameOf(paths) => ServerTrust::files(paths)?.for_any_name().verifier(),
            Self::RenewedFile(path) => ServerTrust::renewing_verifier(path)?,
            Self::Certificates(trusted, origin) => ServerTrust::of(trusted.to_vec(), origin)?.verifier(),
        })
    }
}

/// The content of a file or of a setting with certificates or a key. It may be secret, so it has no `Debug`.
pub struct Pem {
    /// The file or the setting, for errors.
    origin: String,
    bytes: Vec<u8>,
}

impl Pem {
    /// `origin`: where the content comes from, for errors.
    pub fn new(origin: &str, bytes: impl Into<Vec<u8>>) -> Self {
        Self { origin: origin.to_owned(), bytes: bytes.into() }
    }

    /// Reads a file.
    pub fn read(path: &str) -> Result<Self, TlsError> {
        let mut content = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut content));
        read.map(|_| Self::new(path, content)).map_err(|source| TlsError::Read { path: path.to_owned(), source })
    }

    /// The text without what editors add: byte order marks, empty lines, and blanks around lines.
    fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.bytes);
        let lines = text.split(['\r', '\n', '\u{feff}']).map(str::trim).filter(|line| !line.is_empty());
        lines.flat_map(|line| [line, "\n"]).collect()
    }

    fn error(&self, problem: String) -> TlsError {
        TlsError::Content { path: self.origin.clone(), problem }
    }

    /// All certificates, at least one.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.text().as_bytes()).collect();
        let damaged = "not a PEM file of certificates: one is damaged or incomplete; copy it again";
        let found = found.map_err(|_| self.error(damaged.to_owned()))?;
        if found.is_empty() {
            return Err(self.error("no certificate in it; it must be in PEM form, as ASCII or UTF-8".to_owned()));
        }
        Ok(found)
    }

    /// This certificate chain with its key. Fails if they do not match.
    pub fn with_key(&self, key: &Self, password: Option<&str>) -> Result<CertifiedKey, TlsError> {
        let chain = self.certificates()?;
        let signer = provider().key_provider.load_private_key(private_key::parse(key, password)?).map_err(|error| {
            key.error(format!("the private key cannot be used ({error}); use RSA with 2048 to 4096 bits, or ECDSA"))
        })?;
        let certified = certificate::public_key(&chain[0]);
        let certified = certified.map_err(|source| TlsError::Unusable { path: self.origin.clone(), source })?;
        if signer.public_key().is_some_and(|own| own != certified) {
            return Err(key.error(format!(
                "the private key does not belong to the certificate {}; name the key of the first certificate there",
                self.origin
            )));
        }
        Ok(CertifiedKey::new(chain, signer))
    }
}

/// A certificate and its key, as files.
#[derive(Clone, Copy)]
pub struct Identity<'a> {
    /// The certificate chain.
    pub cert: &'a str,
    /// The key; `None`: it is in the certificate's file.
    pub key: Option<&'a str>,
    /// The key's password, if it is encrypted.
    pub password: Option<&'a str>,
}

/// Whether a server asks its clients for certificates.
#[derive(Clone, Copy, Debug)]
pub enum ClientAuth<'a> {
    /// Clients need no certificate.
    None,
    /// Clients may present a certificate, which those in this file must verify.
    Optional(&'a str),
    /// Clients must present such a certificate.
    Required(&'a str),
}

/// The TLS settings of a server.
#[derive(Clone)]
pub struct ServerTls {
    /// For the handshakes.
    pub config: Arc<ServerConfig>,
    /// `None`: clients need no certificate.
    clients: Option<Arc<ClientVerifier>>,
}

impl ServerTls {
    /// Whether a client's certificate is valid. Its issuers follow it in `chain`.
    pub fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let (Some(clients), Some((certificate, issuers))) = (&self.clients, chain.split_first()) else { return false };
        clients.verify_client_cert(certificate, issuers, UnixTime::now()).is_ok()
    }
}

/// Makes ring the default provider of this process. May be called repeatedly.
pub fn install_provider() {
    // Fails only if a default provider is installed already.
    let _ = provider().as_ref().clone().install_default();
}

/// Returns the provider for all TLS connections: ring, extended by the curve P-521.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but AWS-LC would add minutes to each build")]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| Arc::new(p521::add_to(ring::default_provider()))))
}

fn with_suites(names: &[&str]) -> Arc<CryptoProvider> {
    let mut provider = provider().as_ref().clone();
    provider.cipher_suites.retain(|suite| names.contains(&standard_name(suite.suite()).as_str()));
    Arc::new(provider)
}

/// Returns the standard name of a cipher suite. rustls has its own names for those of TLS 1.3.
fn standard_name(suite: CipherSuite) -> String {
    suite.as_str().unwrap_or_default().replacen("TLS13_", "TLS_", 1)
}

/// Creates a client's configuration.
pub fn client_config(trust: Trust<'_>, identity: Option<Identity<'_>>) -> Result<ClientConfig, TlsError> {
    client_config_of(trust.verifier()?, identity.map(read_identity).transpose()?, rustls::DEFAULT_VERSIONS)
}

/// Creates a client's configuration from parts that were read already.
pub fn client_config_of(
    verifier: Arc<dyn ServerCertVerifier>,
    identity: Option<CertifiedKey>,
    versions: &[&'static SupportedProtocolVersion],
) -> Result<ClientConfig, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)
        .map_err(|source| TlsError::Unusable { path: "(none)".into(), source })?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    Ok(match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
    })
}

/// Creates a server's settings. `suites` are the standard names of the cipher suites to offer; `None`: all.
pub fn server_config(
    identity: Identity<'_>,
    clients: ClientAuth<'_>,
    suites: Option<&[&str]>,
) -> Result<ServerTls, TlsError> {
    let unusable = |source| TlsError::Unusable { path: identity.cert.to_owned(), source };
    let key = read_identity(identity)?;
    let builder = ServerConfig::builder_with_provider(suites.map_or_else(provider, with_suites))
        .with_safe_default_protocol_versions()
        .map_err(unusable)?;
    let clients = match clients {
        ClientAuth::None => None,
        ClientAuth::Optional(ca) => Some(Arc::new(ClientVerifier::new(ca, false)?)),
        ClientAuth::Required(ca) => Some(Arc::new(ClientVerifier::new(ca, true)?)),
    };
    let builder = match clients.clone() {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };
    Ok(ServerTls { config: Arc::new(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key)))), clients })
}

/// Reads all certificates in a PEM file.
pub fn read_certificates(path: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    Pem::read(path)?.certificates()
}

/// Reads the certificates in the files of a directory. Like OpenSSL, it skips what cannot be read.
pub(crate) fn certificates_in(directory: &str) -> Vec<CertificateDer<'static>> {
    let paths = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.is_file()).filter_map(|path| read_certificates(path.to_str()?).ok()).flatten().collect()
}

/// When the certificates in a PEM file expire, in seconds since the epoch: the first one of a chain, the last one of a
/// list of CAs (`is_ca_list`), because one valid CA is sufficient.
pub fn expiry(path: &str, is_ca_list: bool) -> Result<i64, TlsError> {
    let unusable = |source| TlsError::Unusable { path: path.to_owned(), source };
    let times = read_certificates(path)?.iter().map(certificate::expiry).collect::<Result<Vec<_>, _>>();
    let times = times.map_err(unusable)?.into_iter();
    // `read_certificates` never returns an empty list.
    Ok(if is_ca_list { times.max() } else { times.min() }.unwrap_or_default())
}

/// The common name of the subject in a PEM file's first certificate. `None`: it has none.
pub fn common_name(path: &str) -> Result<Option<String>, TlsError> {
    let chain = read_certificates(path)?;
    certificate::common_name(&chain[0]).map_err(|source| TlsError::Unusable { path: path.to_owned(), source })
}

/// The common name of a certificate's subject; empty if it has none.
pub fn subject_name(certificate: &CertificateDer<'_>) -> String {
    certificate::common_name(certificate).ok().flatten().unwrap_or_default()
}

/// Whether a server's certificate is valid for this name or address.
pub fn is_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let name = rustls::pki_types::ServerName::try_from(host);
    name.is_ok_and(|name| certificate::check_name(certificate, &name).is_ok())
}

/// Whether the CA certificates in `ca` verify the server certificate in `cert`. Any name is accepted.
pub fn ca_verifies(ca: &str, cert: &str) -> Result<bool, TlsError> {
    Ok(ServerTrust::file(ca)?.for_any_name().accepts(&read_certificates(cert)?))
}

/// Reads a certificate chain with its key. Fails if they do not match.
pub fn read_identity(identity: Identity<'_>) -> Result<CertifiedKey, TlsError> {
    Pem::read(identity.cert)?.with_key(&Pem::read(identity.key.unwrap_or(identity.cert))?, identity.password)
}

fn roots_of(certificates: &[CertificateDer<'static>]) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    roots
}

fn system_certificates() -> Result<Vec<CertificateDer<'static>>, String> {
    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        let causes: Vec<String> = found.errors.iter().map(ToString::to_string).collect();
        return Err(format!("the system has none ({}); name a CA file", causes.join("; ")));
    }
    Ok(found.certs)
}

/// Verifies the certificates of clients.
#[derive(Debug)]
struct ClientVerifier {
    trusted: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    web_pki: Arc<dyn ClientCertVerifier>,
}

impl ClientVerifier {
    fn new(ca: &str, is_required: bool) -> Result<Self, TlsError> {
        let trusted = read_certificates(ca)?;
        let roots = Arc::new(roots_of(&trusted));
        let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        if !is_required {
            builder = builder.allow_unauthenticated();
        }
        let web_pki = builder.build().map_err(|error| TlsError::NoRoots(error.to_string()))?;
        Ok(Self { trusted, roots, web_pki })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.web_pki.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.web_pki.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.web_pki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if is_pinned(&self.trusted, end_entity, now) {
            return Ok(ClientCertVerified::assertion());
        }
        if certificate::is_before_v3(end_entity) {
            let issuers =
                ChainVerifier { intermediates, roots: &self.roots, revocation_lists: &[], side: Side::Client, now };
            return issuers.check(end_entity).map(|()| ClientCertVerified::assertion());
        }
        self.web_pki.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        certificate::verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        certificate::verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.web_pki.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::ciphers;

    #[test]
    fn a_key_of_another_certificate_is_refused_by_name() {
        let fixture = |name: &str| format!("{}/tests/fixtures/tls/{name}", pgherd_testing::ROOT);
        let (cert, key) = (fixture("version1.pem"), fixture("plain.pem"));
        assert!(read_identity(Identity { cert: &cert, key: None, password: None }).is_ok());
        let other = read_identity(Identity { cert: &cert, key: Some(&key), password: None });
        let text = other.unwrap_err().to_string();
        assert!(
            text.contains("plain.pem") && text.contains("does not belong") && text.contains("version1.pem"),
            "{text}"
        );
    }

    #[test]
    fn only_the_named_cipher_suites_are_offered() {
        let every = ciphers::allowed("ALL").unwrap();
        assert_eq!(with_suites(&every).cipher_suites.len(), ring::ALL_CIPHER_SUITES.len());
        let one = ciphers::allowed("ECDHE-RSA-AES256-GCM-SHA384:TLS_AES_128_GCM_SHA256").unwrap();
        let left: Vec<CipherSuite> = with_suites(&one).cipher_suites.iter().map(|suite| suite.suite()).collect();
        let wanted = [CipherSuite::TLS13_AES_128_GCM_SHA256, CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384];
        assert_eq!(left, wanted);
    }
}
