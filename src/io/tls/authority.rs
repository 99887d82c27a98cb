//! Makes the certificates of a cluster: a CA of its own, and one certificate for each host, with which PostgreSQL, the
//! REST API and etcd are servers, and the members are clients.
//!
//! Every member has the CA's key, and signs its own certificate. The certificate is valid as long as the CA. A shorter
//! time would not protect the cluster, because a thief of the key can sign new certificates: the CA is replaced then.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::{Timestamp, ToSpan as _, ZonedDateTime, tz::TimeZone};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SubjectPublicKeyInfo,
    date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use x509_parser::extensions::{GeneralName, ParsedExtension};

use super::servers::ServerTrust;
use crate::failure::Failure;
use crate::{interfaces, random};

/// How long the certificates are valid.
const YEARS: i64 = 20;

/// How many earlier authorities verify a host. Each adds a certificate to every handshake.
const EARLIER_AUTHORITIES: usize = 3;

/// The extension `nsCertType` with only the bit for servers. OpenSSL, and so PostgreSQL, refuses a client with it. etcd
/// ignores it, and needs the extended key usage of a client.
const NO_DATABASE_CLIENT: ([u64; 7], [u8; 4]) = ([2, 16, 840, 1, 113_730, 1, 1], [0x03, 0x02, 0x06, 0x40]);

/// A certificate and its key, as PEM.
#[derive(Default)]
pub struct KeyedCertificate {
    /// The certificate.
    pub certificate: String,
    /// The private key.
    pub key: String,
}

/// A CA with its key, as PEM.
pub struct SigningAuthority {
    /// The certificate of the CA.
    pub certificate: String,
    /// The private key of the CA.
    pub key: String,
    /// Certificates in which earlier authorities have signed their successors, the latest first. Hosts present them,
    /// so clients with an earlier `ca.pem` go on working. They give the earlier authorities no right at a host.
    pub cross: String,
}

/// The names and addresses for which a certificate is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    name: String,
    addresses: BTreeSet<IpAddr>,
    host_names: BTreeSet<String>,
    /// It must not open a server that trusts the certificates of the members.
    is_arbiter: bool,
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::new("cannot make a certificate").because(error)
}

/// Parameters that are valid from yesterday on, because the clocks of other hosts may be slow.
fn parameters(name: &str) -> Result<CertificateParams, Failure> {
    let today: ZonedDateTime = Timestamp::now().to_zoned_datetime(TimeZone::UTC);
    let date = |span: jiff::Span| {
        let date = today.checked_add(span).unwrap_or_else(|_| today.clone()).date();
        let part = |number: i8| u8::try_from(number).unwrap_or(1);
        date_time_ymd(date.year().into(), part(date.month()), part(date.day()))
    };
    let mut parameters = CertificateParams::new(Vec::new()).map_err(failed)?;
    parameters.not_before = date((-1).days());
    parameters.not_after = date(YEARS.years());
    parameters.distinguished_name.push(DnType::CommonName, name);
    Ok(parameters)
}

fn certificates(text: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect()
}

/// A certificate as PEM.
pub fn pem(certificate: &CertificateDer<'_>) -> String {
    let text = BASE64.encode(certificate);
    let lines: Vec<&str> = (0..text.len()).step_by(64).map(|at| &text[at..text.len().min(at + 64)]).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// The fingerprint by which an authority is named: the first half of its certificate's SHA-256.
pub fn id(certificate: &[u8]) -> String {
    Sha256::digest(certificate)[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// That of the only certificate in this text; empty if it has none or several.
pub fn only_id(text: &str) -> String {
    if let [only] = certificates(text).as_slice() { id(only) } else { String::new() }
}

/// Whether the authority with these [cross certificates](SigningAuthority::cross) has replaced the one with this
/// certificate. The chain ends after [`EARLIER_AUTHORITIES`] rotations.
pub fn has_replaced(cross: &str, earlier: &str) -> bool {
    let (chain, earlier) = (certificates(cross), certificates(earlier));
    let parse = |der| x509_parser::parse_x509_certificate(der).ok().map(|(_, certificate)| certificate);
    let Some(earlier) = earlier.first().and_then(|der| parse(der)) else { return false };
    chain.iter().filter_map(|der| parse(der)).any(|link| link.issuer().as_raw() == earlier.subject().as_raw())
}

/// That of the last certificate of a chain.
pub(crate) fn root_id(chain: &str) -> String {
    certificates(chain).last().map(|root| id(root)).unwrap_or_default()
}

/// Makes a private key.
pub fn new_key() -> Result<String, Failure> {
    Ok(KeyPair::generate().map_err(failed)?.serialize_pem())
}

/// The public key for a private one.
pub fn public_key(key: &str) -> Result<String, Failure> {
    Ok(KeyPair::from_pem(key).map_err(failed)?.public_key_pem())
}

/// Shows that the owner of this key wants a certificate for this address: a signing request, as PEM.
pub fn request(key: &str, address: IpAddr) -> Result<String, Failure> {
    let parameters = CertificateParams::new([address.to_string()]).map_err(failed)?;
    parameters.serialize_request(&KeyPair::from_pem(key).map_err(failed)?).and_then(|it| it.pem()).map_err(failed)
}

/// Whether the text of several certificates contains this authority.
pub fn contains(text: &str, authority: &str) -> bool {
    certificates(text).iter().any(|certificate| id(certificate) == authority)
}

impl Subject {
    /// This host. A name in DNS may lead to any of its addresses.
    fn own(name: &str, address: IpAddr) -> Self {
        let full_name = nix::unistd::gethostname().unwrap_or_default();
        let host_names = [name, full_name.to_str().filter(|it| !it.is_empty()).unwrap_or(name), "localhost"];
        let addresses = interfaces::addresses().into_iter().chain([address, Ipv4Addr::LOCALHOST.into()]).collect();
        Self { name: name.to_owned(), addresses, host_names: host_names.map(str::to_owned).into(), is_arbiter: false }
    }

    /// A host that has only an etcd server, which the others reach by its address.
    pub fn arbiter(name: &str, address: IpAddr) -> Self {
        Self { name: name.to_owned(), addresses: [address].into(), host_names: BTreeSet::new(), is_arbiter: true }
    }

    /// That of the first certificate in this text.
    pub fn of(chain: &str) -> Result<Self, Failure> {
        let unusable = || Failure::new("the host's certificate cannot be read");
        let own = certificates(chain).into_iter().next().ok_or_else(unusable)?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&own).map_err(|_| unusable())?;
        let names = parsed.subject_alternative_name().ok().flatten().map(|it| it.value.general_names.clone());
        let is_arbiter = parsed
            .extensions()
            .iter()
            .any(|it| matches!(it.parsed_extension(), ParsedExtension::NSCertType(kind) if !kind.ssl_client()));
        let mut subject =
            Self { name: super::subject_name(&own), addresses: [].into(), host_names: [].into(), is_arbiter };
        for name in names.unwrap_or_default() {
            if let GeneralName::DNSName(host) = name {
                subject.host_names.extend(host.parse::<IpAddr>().is_err().then(|| host.to_owned()));
            } else if let GeneralName::IPAddress(bytes) = name {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                subject.addresses.extend(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)));
            }
        }
        Ok(subject)
    }
}

fn ca_parameters(name: &str) -> Result<CertificateParams, Failure> {
    let mut parameters = parameters(name)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(parameters)
}

impl SigningAuthority {
    /// Makes the CA of a cluster.
    pub fn new(cluster: &str) -> Result<Self, Failure> {
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = ca_parameters(&format!("pgherd {cluster}"))?.self_signed(&key).map_err(failed)?;
        Ok(Self { certificate: certificate.pem(), key: key.serialize_pem(), cross: String::new() })
    }

    /// Makes the CA that replaces this one. It has another name, by which clients tell the two apart.
    pub fn successor(&self, cluster: &str) -> Result<Self, Failure> {
        let mut parameters = ca_parameters(&format!("pgherd {cluster:.40} {}", random::short_id()))?;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = parameters.self_signed(&key).map_err(failed)?.pem();
        parameters.use_authority_key_identifier_extension = true;
        let signed = parameters.signed_by(&key, &self.issuer()?).map_err(failed)?.pem();
        let earlier: String = certificates(&self.cross).iter().take(EARLIER_AUTHORITIES - 1).map(pem).collect();
        Ok(Self { certificate, key: key.serialize_pem(), cross: signed + &earlier })
    }

    /// Whether its successor has no chain to the oldest authority that this one has a chain to.
    pub fn is_chain_full(&self) -> bool {
        certificates(&self.cross).len() >= EARLIER_AUTHORITIES
    }

    /// The text by which members tell this CA from others.
    pub fn id(&self) -> String {
        only_id(&self.certificate)
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, Failure> {
        let key = KeyPair::from_pem(&self.key).map_err(|error| {
            Failure::new("the key of the CA cannot be used; it must be a PEM file without a password").because(error)
        })?;
        Issuer::from_ca_cert_pem(&self.certificate, key).map_err(failed)
    }

    /// Makes the key and the certificate of this host.
    pub fn for_host(&self, name: &str, address: IpAddr) -> Result<KeyedCertificate, Failure> {
        let key = new_key()?;
        Ok(KeyedCertificate { certificate: self.sign(&Subject::own(name, address), &public_key(&key)?)?, key })
    }

    /// Makes the certificate for a host's public key. The CA's own one is the last in the same text: a new host
    /// recognises the cluster by it.
    pub fn sign(&self, subject: &Subject, public_key: &str) -> Result<String, Failure> {
        self.sign_key(subject, &SubjectPublicKeyInfo::from_pem(public_key).map_err(failed)?)
    }

    /// The same for an arbiter with another address. `None` unless this authority has signed its `present` certificate,
    /// and the key of that one has signed the [`request`].
    pub fn sign_again(&self, subject: &Subject, present: &str, request: &str) -> Option<String> {
        let (own, request) =
            (certificates(present).into_iter().next()?, CertificateSigningRequestParams::from_pem(request).ok()?);
        let trust = ServerTrust::of(certificates(&self.certificate), "ca.pem").ok()?.for_any_name();
        let (_, parsed) = x509_parser::parse_x509_certificate(&own).ok()?;
        let is_proved = trust.accepts(std::slice::from_ref(&own))
            && super::subject_name(&own) == subject.name
            && parsed.public_key().raw == request.public_key.subject_public_key_info()
            && subject.addresses.iter().all(|it| request.params.subject_alt_names.contains(&SanType::IpAddress(*it)));
        is_proved.then(|| self.sign_key(subject, &request.public_key).ok())?
    }

    fn sign_key(&self, subject: &Subject, key: &impl PublicKeyData) -> Result<String, Failure> {
        let mut parameters = parameters(&subject.name)?;
        parameters.subject_alt_names = subject.addresses.iter().copied().map(SanType::IpAddress).collect();
        // A name that is valid for a member need not be one in DNS.
        let host_names = subject.host_names.iter().filter_map(|host| host.as_str().try_into().ok());
        // Before version 15, libpq looks for an address only among the DNS names.
        let addresses = subject.addresses.iter().filter(|address| address.is_ipv4());
        let host_names = host_names.chain(addresses.filter_map(|address| address.to_string().try_into().ok()));
        parameters.subject_alt_names.extend(host_names.map(SanType::DnsName));
        parameters.use_authority_key_identifier_extension = true;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        if subject.is_arbiter {
            let (id, content) = NO_DATABASE_CLIENT;
            parameters.custom_extensions.push(CustomExtension::from_oid_content(&id, content.into()));
        }
        let certificate = parameters.signed_by(key, &self.issuer()?).map_err(failed)?;
        Ok(certificate.pem() + &self.cross + self.certificate.trim_start())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls;

    #[test]
    fn only_the_owner_of_a_certificate_gets_it_for_another_address() {
        let (ca, other) = (SigningAuthority::new("demo").unwrap(), SigningAuthority::new("demo").unwrap());
        let [old, new, third] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(|address| address.parse().unwrap());
        let (host, stranger) = (ca.for_host("w", old).unwrap(), other.for_host("w", old).unwrap());
        let successor = ca.successor("demo").unwrap();
        for (ca, name, certificate, key, asked, is_signed) in [
            (&ca, "w", &host.certificate, &host.key, new, true),
            (&ca, "x", &host.certificate, &host.key, new, false),
            (&ca, "w", &host.certificate, &host.key, third, false),
            (&ca, "w", &host.certificate, &stranger.key, new, false),
            (&ca, "w", &stranger.certificate, &stranger.key, new, false),
            (&successor, "w", &host.certificate, &host.key, new, false),
        ] {
            let subject = Subject::arbiter(name, new);
            let signed = ca.sign_again(&subject, certificate, &request(key, asked).unwrap());
            assert_eq!(signed.map(|it| Subject::of(&it).unwrap()), is_signed.then_some(subject), "{name} {asked}");
        }
    }

    #[test]
    fn the_ca_verifies_the_certificates_of_its_hosts_only() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name).display().to_string();
            std::fs::write(&path, text).unwrap();
            path
        };
        let (ca, other) = (SigningAuthority::new("demo").unwrap(), SigningAuthority::new("demo").unwrap());
        let host = ca.for_host("node_1", "fd00::1".parse().unwrap()).unwrap();
        let (ours, theirs) = (write("ca", &ca.certificate), write("other", &other.certificate));
        let certificate = write("node", &host.certificate);
        assert!(tls::ca_verifies(&ours, &certificate).unwrap());
        assert!(!tls::ca_verifies(&theirs, &certificate).unwrap());
        assert_eq!(tls::read_certificates(&certificate).unwrap().len(), 2);
        let years = (tls::expiry(&certificate, false).unwrap() - Timestamp::now().as_second()) / (365 * 86_400);
        assert_eq!(years, YEARS);
        let identity = tls::Identity { cert: &certificate, key: Some(&write("key", &host.key)), password: None };
        assert!(tls::server_config(identity, tls::ClientAuth::Required(&ours), None).is_ok());
    }

    #[test]
    fn an_authority_has_replaced_only_its_predecessors() {
        let first = SigningAuthority::new("demo").unwrap();
        let second = first.successor("demo").unwrap();
        let all = [&first, &second, &second.successor("demo").unwrap()];
        for (one, other) in (0..3).flat_map(|one| (0..3).map(move |other| (one, other))) {
            assert_eq!(has_replaced(&all[one].cross, &all[other].certificate), one > other, "{one}, {other}");
        }
    }
}
