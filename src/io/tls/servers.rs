//! Verifies the certificates of servers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::certificate::{self, ChainVerifier, Side};
use super::{TlsError, provider, read_certificates, roots_of, system_certificates};

/// Whether `certificate` is exactly one of the trusted ones and within its validity period.
pub(super) fn is_pinned(trusted: &[CertificateDer<'static>], certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    trusted.iter().any(|known| known.as_ref() == certificate.as_ref()) && certificate::is_current(certificate, now)
}

/// The certificate that a server presents to a client that has asked for `name`.
pub struct PresentedCertificate<'a> {
    certificate: &'a CertificateDer<'a>,
    intermediates: &'a [CertificateDer<'a>],
    name: &'a ServerName<'a>,
    ocsp_response: &'a [u8],
    now: UnixTime,
}

impl PresentedCertificate<'_> {
    /// Whether the certificate is exactly one of the trusted ones and within its validity period.
    pub fn is_pinned(&self, trusted: &[CertificateDer<'static>]) -> bool {
        is_pinned(trusted, self.certificate, self.now)
    }

    /// Checks that the certificate has the requested name.
    pub fn check_name(&self) -> Result<(), Error> {
        certificate::check_name(self.certificate, self.name)
    }

    /// Checks that one of these issuers has issued the certificate and has not revoked it. Any name is accepted.
    pub fn check_issuer(&self, trusted: &TrustedIssuers) -> Result<(), Error> {
        let others: Vec<CertificateDer<'_>> = self
            .intermediates
            .iter()
            .chain(&trusted.intermediates)
            .map(|one| CertificateDer::from(one.as_ref()))
            .collect();
        if certificate::is_before_v3(self.certificate) {
            let issuers = ChainVerifier {
                intermediates: &others,
                roots: &trusted.roots,
                revocation_lists: &trusted.revocation_lists,
                side: Side::Server,
                now: self.now,
            };
            return issuers.check(self.certificate);
        }
        match trusted.web_pki.verify_server_cert(self.certificate, &others, self.name, self.ocsp_response, self.now) {
            // webpki checks the name last. `check_name` checks it by another rule.
            Ok(_)
            | Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(()),
            // webpki would only say that this is the certificate of a CA.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if certificate::is_its_own_issuer(self.certificate) =>
            {
                Err(CertificateError::UnknownIssuer.into())
            }
            Err(error) => Err(error),
        }
    }
}

/// The certificates that verify servers.
pub struct TrustedIssuers {
    roots: Arc<RootCertStore>,
    /// Known issuers that are only trusted if a chain leads from them to a root.
    intermediates: Vec<CertificateDer<'static>>,
    revocation_lists: Vec<CertificateRevocationListDer<'static>>,
    web_pki: Arc<WebPkiServerVerifier>,
}

impl TrustedIssuers {
    /// Creates the trusted issuers. Without revocation lists revocation is not checked; otherwise every issuer must
    /// have one.
    pub fn new(
        roots: &[CertificateDer<'static>],
        intermediates: Vec<CertificateDer<'static>>,
        revocation_lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Self, String> {
        let roots = Arc::new(roots_of(roots));
        let builder = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let web_pki = builder.with_crls(revocation_lists.clone()).enforce_revocation_expiration().build();
        let web_pki = web_pki.map_err(|error| format!("cannot be used to verify servers ({error})"))?;
        Ok(Self { roots, intermediates, revocation_lists, web_pki })
    }
}

/// Creates a verifier from a check of the certificate. The handshake's signature is always verified in addition.
pub fn custom_verifier<R>(check: R) -> Arc<dyn ServerCertVerifier>
where
    R: Fn(&PresentedCertificate<'_>) -> Result<(), Error> + Send + Sync + 'static,
{
    Arc::new(CustomVerifier(check))
}

/// Accepts any server. As its identity is not known, its signature proves nothing, so keys of unsupported types are
/// accepted as well.
#[derive(Debug)]
pub(super) struct InsecureVerifier;

/// Signature schemes that this program cannot verify: Ed448, the Brainpool curves, and those with SHA-1.
const UNVERIFIED: [SignatureScheme; 6] = [
    SignatureScheme::ED448,
    SignatureScheme::Unknown(0x081a),
    SignatureScheme::Unknown(0x081b),
    SignatureScheme::Unknown(0x081c),
    SignatureScheme::RSA_PKCS1_SHA1,
    SignatureScheme::ECDSA_SHA1_Legacy,
];

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        [provider().signature_verification_algorithms.supported_schemes(), UNVERIFIED.to_vec()].concat()
    }
}

struct CustomVerifier<R>(R);

impl<R> fmt::Debug for CustomVerifier<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CustomVerifier")
    }
}

impl<R: Fn(&PresentedCertificate<'_>) -> Result<(), Error> + Send + Sync> ServerCertVerifier for CustomVerifier<R> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let presented = PresentedCertificate { certificate, intermediates, name, ocsp_response, now };
        self.0(&presented).map(|()| ServerCertVerified::assertion())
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
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies servers with given certificates, or with the system's.
pub(super) struct ServerTrust {
    trusted: OnceLock<Result<(Vec<CertificateDer<'static>>, TrustedIssuers), String>>,
    is_any_name: bool,
}

impl ServerTrust {
    pub(super) fn file(path: &str) -> Result<Self, TlsError> {
        Self::files(&[path])
    }

    pub(super) fn files(paths: &[&str]) -> Result<Self, TlsError> {
        let mut trusted = Vec::new();
        for path in paths {
            trusted.extend(read_certificates(path)?);
        }
        Self::of(trusted, &paths.join(", "))
    }

    /// `origin`: the file or the setting that the certificates come from.
    pub(super) fn of(trusted: Vec<CertificateDer<'static>>, origin: &str) -> Result<Self, TlsError> {
        let issuers = TrustedIssuers::new(&trusted, Vec::new(), Vec::new());
        let issuers = issuers.map_err(|problem| TlsError::Content { path: origin.to_owned(), problem })?;
        Ok(Self { trusted: OnceLock::from(Ok((trusted, issuers))), is_any_name: false })
    }

    /// Uses the system's trusted certificates. They are only read when a certificate must be verified, because that
    /// takes longer than most commands.
    pub(super) fn system() -> Self {
        Self { trusted: OnceLock::new(), is_any_name: false }
    }

    /// Accepts any name in the certificate.
    pub(super) fn for_any_name(self) -> Self {
        Self { is_any_name: true, ..self }
    }

    pub(super) fn verifier(self) -> Arc<dyn ServerCertVerifier> {
        custom_verifier(move |presented: &PresentedCertificate<'_>| self.verify(presented))
    }

    pub(super) fn renewing_verifier(path: &str) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        let (last, path) = (Mutex::new(Self::file(path)?), path.to_owned());
        Ok(custom_verifier(move |presented: &PresentedCertificate<'_>| {
            if let Ok(trust) = Self::file(&path) {
                *last.lock() = trust;
            }
            last.lock().verify(presented)
        }))
    }

    /// Whether a server with this certificate chain is accepted now. Only for trust in any name.
    pub(super) fn accepts(&self, chain: &[CertificateDer<'static>]) -> bool {
        let Some((certificate, intermediates)) = chain.split_first() else { return false };
        let name = &ServerName::from(IpAddr::from(Ipv4Addr::LOCALHOST));
        self.verify(&PresentedCertificate {
            certificate,
            intermediates,
            name,
            ocsp_response: &[],
            now: UnixTime::now(),
        })
        .is_ok()
    }

    fn verify(&self, presented: &PresentedCertificate<'_>) -> Result<(), Error> {
        let trusted = self.trusted.get_or_init(|| {
            let certificates = system_certificates()?;
            TrustedIssuers::new(&certificates, Vec::new(), Vec::new()).map(|issuers| (certificates, issuers))
        });
        let (certificates, issuers) = trusted.as_ref().map_err(|problem| Error::General(problem.clone()))?;
        if !presented.is_pinned(certificates) {
            presented.check_issuer(issuers)?;
        }
        if self.is_any_name { Ok(()) } else { presented.check_name() }
    }
}
