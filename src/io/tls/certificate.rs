//! Certificates that webpki does not support but that are in use: X.509 version 1, which `openssl x509 -req` creates
//! unless it is given extensions, and certificates with the server's name in the subject only.

use std::net::IpAddr;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, RootCertStore};
use sha2::{Digest, Sha256, Sha384, Sha512};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate, X509Version};
use x509_parser::time::ASN1Time;

use super::provider;

/// Maximum number of certificates in a chain.
const MAX_CHAIN_LENGTH: u32 = 6;

/// Splits DER after its first element: returns the element's content and the rest.
fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&first, rest) = der.get(1..)?.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81..=0x84 => {
            let (bytes, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
            (bytes.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)), rest)
        }
        _ => return None,
    };
    rest.split_at_checked(length)
}

/// A public key, from the content of a `SubjectPublicKeyInfo`.
struct RawPublicKey<'a> {
    algorithm: &'a [u8],
    bits: &'a [u8],
}

impl<'a> RawPublicKey<'a> {
    fn read(content: &'a [u8]) -> Option<Self> {
        let (algorithm, rest) = element(content)?;
        Some(Self { algorithm, bits: element(rest)?.0.get(1..)? })
    }

    fn of(certificate: &X509Certificate<'a>) -> Option<Self> {
        Self::read(element(certificate.tbs_certificate.subject_pki.raw)?.0)
    }

    /// Whether this key has signed the certificate or revocation list.
    fn has_signed(&self, der: &[u8]) -> bool {
        let signed = || {
            let content = element(der)?.0;
            let (_, rest) = element(content)?;
            let message = &content[..content.len() - rest.len()];
            let (algorithm, rest) = element(rest)?;
            Some((message, algorithm, element(rest)?.0.get(1..)?))
        };
        let Some((message, algorithm, signature)) = signed() else { return false };
        let fits = |by: &&&dyn rustls::pki_types::SignatureVerificationAlgorithm| {
            by.signature_alg_id().as_ref() == algorithm && by.public_key_alg_id().as_ref() == self.algorithm
        };
        let known = provider().signature_verification_algorithms.all;
        known.iter().filter(fits).any(|by| by.verify_signature(self.bits, message, signature).is_ok())
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let parsed = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.1)
}

/// Whether the certificate's version is lower than 3, which webpki cannot read.
pub(super) fn is_before_v3(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_ok_and(|parsed| parsed.version() != X509Version::V3)
}

/// Whether the certificate is within its validity period.
pub fn is_current(certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
    parse(certificate).is_ok_and(|parsed| parsed.validity().is_valid_at(time(now)))
}

/// When the certificate expires, in seconds since the epoch.
pub(super) fn expiry(certificate: &CertificateDer<'_>) -> Result<i64, Error> {
    Ok(parse(certificate)?.validity().not_after.timestamp())
}

/// The common name of the certificate's subject. `None`: it has none.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Result<Option<String>, Error> {
    let parsed = parse(certificate)?;
    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    Ok(name.map(str::to_owned))
}

/// Whether the certificate names itself as its issuer, like the root of every complete chain.
pub fn is_its_own_issuer(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_ok_and(|parsed| parsed.subject().as_raw() == parsed.issuer().as_raw())
}

fn time(now: UnixTime) -> ASN1Time {
    ASN1Time::from_timestamp(i64::try_from(now.as_secs()).unwrap_or(i64::MAX)).unwrap_or_else(|_| ASN1Time::now())
}

/// Returns the public key as a `SubjectPublicKeyInfo` in DER.
pub(super) fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    Ok(SubjectPublicKeyInfoDer::from(parse(certificate)?.public_key().raw.to_vec()))
}

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Server,
    Client,
}

/// Verifies certificates of X.509 version 1.
pub(super) struct ChainVerifier<'a> {
    /// Certificates from the other side and other known ones, which may be part of the chain.
    pub(super) intermediates: &'a [CertificateDer<'a>],
    pub(super) roots: &'a RootCertStore,
    /// Revocation is not checked if there are none.
    pub(super) revocation_lists: &'a [CertificateRevocationListDer<'static>],
    pub(super) side: Side,
    pub(super) now: UnixTime,
}

impl ChainVerifier<'_> {
    /// Checks that a chain leads from the certificate to a root.
    pub(super) fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let others: Vec<X509Certificate<'_>> =
            self.intermediates.iter().filter_map(|other| parse(other).ok()).collect();
        let last = parse(certificate)?;
        let mut below = &last;
        for between in 0..MAX_CHAIN_LENGTH {
            if time(self.now) < below.validity().not_before {
                return Err(CertificateError::NotValidYet.into());
            }
            if !below.validity().is_valid_at(time(self.now)) {
                return Err(CertificateError::Expired.into());
            }
            let issuer = below.issuer().as_raw();
            let roots = self.roots.roots.iter().filter(|root| {
                element(issuer).is_some_and(|(name, _)| name == root.subject.as_ref())
                    && root.name_constraints.is_none()
            });
            let mut keys = roots.filter_map(|root| RawPublicKey::read(&root.subject_public_key_info));
            if let Some(key) = keys.find(|key| key.has_signed(below.as_raw())) {
                return self.check_revocation(below, &key);
            }
            let is_issuer = |other: &&X509Certificate<'_>| {
                let has_signed = || RawPublicKey::of(other).is_some_and(|key| key.has_signed(below.as_raw()));
                other.subject().as_raw() == issuer && self.may_issue(other, between) && has_signed()
            };
            let above = others.iter().find(is_issuer).ok_or(CertificateError::UnknownIssuer)?;
            let key = RawPublicKey::of(above).ok_or(CertificateError::BadEncoding)?;
            self.check_revocation(below, &key)?;
            below = above;
        }
        Err(CertificateError::UnknownIssuer.into())
    }

    /// Whether the certificate belongs to a CA for this purpose, with `between` other CAs below it. A critical
    /// extension that is not supported here makes it invalid.
    fn may_issue(&self, certificate: &X509Certificate<'_>, between: u32) -> bool {
        let mut is_ca = false;
        for extension in certificate.extensions() {
            let is_fulfilled = match extension.parsed_extension() {
                ParsedExtension::BasicConstraints(basic) => {
                    is_ca = basic.ca;
                    basic.path_len_constraint.is_none_or(|most| between <= most)
                }
                ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
                ParsedExtension::ExtendedKeyUsage(usage) => match self.side {
                    Side::Server => usage.any || usage.server_auth,
                    Side::Client => usage.any || usage.client_auth,
                },
                ParsedExtension::NameConstraints(_) => false,
                _ => !extension.critical,
            };
            if !is_fulfilled {
                return false;
            }
        }
        is_ca && certificate.version() == X509Version::V3
    }

    fn check_revocation(&self, certificate: &X509Certificate<'_>, issuer: &RawPublicKey<'_>) -> Result<(), Error> {
        if self.revocation_lists.is_empty() {
            return Ok(());
        }
        let lists = self.revocation_lists.iter().filter(|list| issuer.has_signed(list));
        let mut lists = lists.filter_map(|list| Some(CertificateRevocationList::from_der(list).ok()?.1));
        let is_about = |list: &CertificateRevocationList<'_>| {
            let is_current = list.next_update().is_none_or(|next| time(self.now) < next);
            list.issuer().as_raw() == certificate.issuer().as_raw() && is_current
        };
        let list = lists.find(is_about).ok_or(CertificateError::UnknownRevocationStatus)?;
        let is_revoked = list.iter_revoked_certificates().any(|one| one.raw_serial() == certificate.raw_serial());
        if is_revoked { Err(CertificateError::Revoked.into()) } else { Ok(()) }
    }
}

/// Checks that a server's certificate is valid for this name or address, by libpq's rule: the subject's common name
/// only counts if there is no alternative name of the same kind.
pub(super) fn check_name(certificate: &CertificateDer<'_>, wanted: &ServerName<'_>) -> Result<(), Error> {
    let host = &*wanted.to_str();
    let parsed = parse(certificate)?;
    let address = host.parse::<IpAddr>().ok();
    let octets = address.map(|address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    });
    let found = parsed.subject_alternative_name().map_err(|_| CertificateError::BadEncoding)?;
    let (mut counts_subject, mut presented) = (true, Vec::new());
    for name in found.iter().flat_map(|names| &names.value.general_names) {
        let fits = match name {
            GeneralName::DNSName(name) => {
                counts_subject &= address.is_some();
                presented.push((*name).to_owned());
                is_name(name, host)
            }
            GeneralName::IPAddress(bytes) => {
                counts_subject &= address.is_none();
                presented.push(text_of(bytes));
                octets.as_deref() == Some(*bytes)
            }
            _ => false,
        };
        if fits {
            return Ok(());
        }
    }
    let subject = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let subject = subject.filter(|_| counts_subject);
    if subject.is_some_and(|name| is_name(name, host)) {
        return Ok(());
    }
    presented.extend(subject.map(str::to_owned));
    Err(CertificateError::NotValidForNameContext { expected: wanted.to_owned(), presented }.into())
}

fn text_of(address: &[u8]) -> String {
    let four = <[u8; 4]>::try_from(address).map(IpAddr::from);
    let address = four.or_else(|_| <[u8; 16]>::try_from(address).map(IpAddr::from));
    address.map_or_else(|_| "an address that is none".to_owned(), |address| address.to_string())
}

/// Whether a name in a certificate matches the host. `*.` stands for exactly one label, the first.
fn is_name(pattern: &str, host: &str) -> bool {
    let by_wildcard = || {
        let (rest, (first, others)) = (pattern.strip_prefix("*.")?, host.split_once('.')?);
        Some(!first.is_empty() && !rest.is_empty() && rest.eq_ignore_ascii_case(others))
    };
    pattern.eq_ignore_ascii_case(host) || by_wildcard().unwrap_or(false)
}

/// Verifies in a TLS 1.2 handshake that the other side has the certificate's private key.
pub(super) fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let parsed = parse(certificate)?;
    let key = RawPublicKey::of(&parsed).ok_or(CertificateError::BadEncoding)?;
    let known = provider().signature_verification_algorithms.mapping;
    let found = known.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let (_, algorithms) = found.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    let mut algorithms = algorithms.iter().filter(|by| by.public_key_alg_id().as_ref() == key.algorithm);
    match algorithms.any(|by| by.verify_signature(key.bits, message, signed.signature()).is_ok()) {
        true => Ok(HandshakeSignatureValid::assertion()),
        false => Err(CertificateError::BadSignature.into()),
    }
}

/// Verifies the same in a TLS 1.3 handshake.
pub(super) fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = public_key(certificate)?;
    verify_tls13_signature_with_raw_key(message, &key, signed, &provider().signature_verification_algorithms)
}

/// Returns the certificate's digest for channel binding (RFC 5929, `tls-server-end-point`). `None`: the standard
/// defines no digest for this signature algorithm.
pub fn server_end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let parsed = parse(certificate).ok()?;
    Some(match parsed.signature_algorithm.algorithm.to_id_string().as_str() {
        // RSA with MD5, SHA-1 and SHA-256; ECDSA with SHA-1 and SHA-256.
        "1.2.840.113549.1.1.4"
        | "1.2.840.113549.1.1.5"
        | "1.2.840.113549.1.1.11"
        | "1.2.840.10045.4.1"
        | "1.2.840.10045.4.3.2" => Sha256::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => Sha384::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => Sha512::digest(certificate).to_vec(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_one_label() {
        for (pattern, host, fits) in [
            ("db.example", "DB.example", true),
            ("*.example", "db.example", true),
            ("*.example", "a.db.example", false),
            ("*.example", ".example", false),
            ("*.example", "example", false),
            ("*", "db", false),
            ("d*.example", "db.example", false),
        ] {
            assert_eq!(is_name(pattern, host), fits, "{pattern} {host}");
        }
    }

    #[test]
    fn no_bytes_panic() {
        for bytes in [&[][..], &[0x30], &[0x30, 0x84, 0xff], &[0x30, 0x82, 1, 0, 7], &[0x30, 0x80], &[0x30, 3, 1, 2]] {
            assert!(element(bytes).is_none(), "{bytes:?}");
            assert!(RawPublicKey::read(bytes).is_none());
        }
        assert_eq!(element(&[4, 1, 7, 9]), Some((&[7][..], &[9][..])));
    }
}
