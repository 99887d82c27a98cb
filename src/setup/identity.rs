//! The certificates of a new cluster: a CA of its own, and one certificate for each host, with which PostgreSQL, the
//! REST API and etcd are servers, and the members are clients.
//!
//! Every host has the CA's key, and signs its own certificate. The certificate is valid as long as the CA. A shorter
//! time would not protect the cluster, because a thief of the key can sign new certificates.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use jiff::{Timestamp, ToSpan as _, Zoned, tz::TimeZone};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType, date_time_ymd,
};

use crate::io::failure::Failure;
use crate::io::interfaces;

/// How long the certificates are valid.
const YEARS: i64 = 20;

/// A certificate and its key, as PEM.
#[derive(Default)]
pub(super) struct KeyedCertificate {
    pub(super) certificate: String,
    pub(super) key: String,
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::new("cannot make a certificate").because(error)
}

/// Parameters that are valid from yesterday on, because the clocks of other hosts may be slow.
fn parameters(name: &str) -> Result<CertificateParams, Failure> {
    let today: Zoned = Timestamp::now().to_zoned(TimeZone::UTC);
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

/// Makes the CA of a cluster.
pub(super) fn authority(cluster: &str) -> Result<KeyedCertificate, Failure> {
    let mut parameters = parameters(&format!("pgherd {cluster}"))?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = parameters.self_signed(&key).map_err(failed)?;
    Ok(KeyedCertificate { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Makes the certificate of a host. The CA's follows it in the same file: a new host recognises the cluster by it.
pub(super) fn for_host(ca: &KeyedCertificate, name: &str, address: IpAddr) -> Result<KeyedCertificate, Failure> {
    let ca_key = KeyPair::from_pem(&ca.key).map_err(|error| {
        Failure::new("the key of the CA cannot be used; it must be a PEM file without a password").because(error)
    })?;
    let issuer = Issuer::from_ca_cert_pem(&ca.certificate, ca_key).map_err(failed)?;
    let mut parameters = parameters(name)?;
    // A name in DNS may lead to another address of this host.
    let addresses: BTreeSet<IpAddr> =
        interfaces::addresses().into_iter().chain([address, Ipv4Addr::LOCALHOST.into()]).collect();
    parameters.subject_alt_names = addresses.into_iter().map(SanType::IpAddress).collect();
    let full_name = nix::unistd::gethostname().unwrap_or_default();
    for host in BTreeSet::from([name, full_name.to_str().filter(|it| !it.is_empty()).unwrap_or(name), "localhost"]) {
        // A name that is valid for a member need not be one in DNS.
        parameters.subject_alt_names.extend(host.try_into().ok().map(SanType::DnsName));
    }
    parameters.use_authority_key_identifier_extension = true;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate().map_err(failed)?;
    let certificate = parameters.signed_by(&key, &issuer).map_err(failed)?;
    Ok(KeyedCertificate { certificate: certificate.pem() + ca.certificate.trim_start(), key: key.serialize_pem() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::tls;

    #[test]
    fn the_ca_verifies_the_certificates_of_its_hosts_only() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = dir.path().join(name).display().to_string();
            std::fs::write(&path, text).unwrap();
            path
        };
        let (ca, other) = (authority("demo").unwrap(), authority("demo").unwrap());
        let host = for_host(&ca, "node_1", "fd00::1".parse().unwrap()).unwrap();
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
}
