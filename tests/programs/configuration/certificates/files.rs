//! Makes certificates and keys with `openssl`, as operators do: `NAME.pem` and `NAME.key`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use tempfile::TempDir;

use crate::support::prerequisites::program;

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const AUTHORITY: &str = "basicConstraints=critical,CA:TRUE";
const NAMES: &str = "subjectAltName=IP:127.0.0.1,DNS:localhost";

/// Name, issuer (none: itself), kind of key, common name, and extensions. Without those, it has version 1.
const CERTIFICATES: &[(&str, &str, &str, &str, &[&str])] = &[
    ("ca", "", P256, "root", &[AUTHORITY]),
    ("middle", "ca", P256, "middle", &[AUTHORITY]),
    ("usual", "ca", P256, "a", &[NAMES]),
    ("self", "", P256, "self", &[AUTHORITY, NAMES]),
    ("version1", "ca", P256, "127.0.0.1", &[]),
    ("version1-self", "", P256, "127.0.0.1", &[]),
    ("version1-chain", "middle", P256, "127.0.0.1", &[]),
    ("common-name", "ca", P256, "localhost", &["basicConstraints=CA:FALSE"]),
    ("wildcard", "ca", P256, "a", &["subjectAltName=DNS:*.example.test"]),
    ("chain", "middle", P256, "a", &[NAMES]),
    ("without-chain", "middle", P256, "a", &[NAMES]),
    ("for-clients", "ca", P256, "a", &[NAMES, "extendedKeyUsage=clientAuth"]),
    ("rsa", "ca", "rsa:2048", "a", &[NAMES]),
    ("p384", "ca", "ec -pkeyopt ec_paramgen_curve:P-384", "a", &[NAMES]),
    ("p521", "ca", "ec -pkeyopt ec_paramgen_curve:P-521", "a", &[NAMES]),
    ("ed25519", "ca", "ed25519", "a", &[NAMES]),
];

const OTHER_KEYS: [&str; 5] = [
    "-in rsa.key -out pkcs1.key -traditional",
    "-in usual.key -out sec1.key -traditional",
    "-in usual.key -out der.key -outform DER",
    "-in usual.key -out encrypted.key -aes256 -passout pass:sesame",
    "-in usual.key -out old-encrypted.key -aes256 -passout pass:sesame -traditional",
];

/// `None`: `openssl` is not installed; a message was printed.
pub(super) fn make() -> Option<TempDir> {
    let (program, directory) = (program("openssl", "openssl")?, tempfile::tempdir().unwrap());
    let openssl = |args: &str| {
        let output = Command::new(&program).args(args.split_whitespace()).current_dir(&directory).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{args}: {text}");
        text
    };
    // Since OpenSSL 3.2, version 1 needs an option. Extensions override it.
    let version = if openssl("req -help").contains("-x509v1") { "-x509v1" } else { "-x509" };
    for (name, issuer, key, subject, extensions) in CERTIFICATES {
        let issuer = if issuer.is_empty() { String::new() } else { format!("-CA {issuer}.pem -CAkey {issuer}.key") };
        let extensions = String::from_iter(extensions.iter().flat_map(|extension| [" -addext ", extension]));
        openssl(&format!(
            "req {version} -config /dev/null -newkey {key} -noenc -keyout {name}.key -out {name}.pem \
             -subj /CN={subject} {issuer} {extensions}"
        ));
    }
    assert!(openssl("x509 -text -in version1.pem").contains("Version: 1"));
    for args in OTHER_KEYS {
        openssl(&format!("pkey {args}"));
    }
    derive(directory.path());
    Some(directory)
}

/// Makes the files that `openssl` has no option for.
fn derive(directory: &Path) {
    let read = |name: &str| fs::read_to_string(directory.join(name)).unwrap();
    let write = |name: &str, text: String| {
        fs::write(directory.join(name), text).unwrap();
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o600)).unwrap();
    };
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), KeyPair::from_pem(&read("ca.key")).unwrap()).unwrap();
    for (name, year) in [("expired", 2001), ("early", 2201), ("expired-self", 2001)] {
        let (mut params, key) =
            (CertificateParams::new(["127.0.0.1".to_owned()]).unwrap(), KeyPair::generate().unwrap());
        (params.not_before, params.not_after) = (date_time_ymd(year, 1, 1), date_time_ymd(year, 2, 1));
        let certificate = if name.ends_with("self") {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.self_signed(&key)
        } else {
            params.signed_by(&key, &issuer)
        };
        write(&format!("{name}.pem"), certificate.unwrap().pem());
        write(&format!("{name}.key"), key.serialize_pem());
    }
    for name in ["chain.pem", "version1-chain.pem"] {
        write(name, read(name) + &read("middle.pem"));
    }
    for name in ["both.pem", "both.key"] {
        write(name, read("usual.key") + &read("usual.pem"));
    }
    write("bundle.pem", ["expired-self.pem", "self.pem", "ca.pem"].map(read).join("# The next one\n"));
    for (name, original) in [("edited.pem", "ca.pem"), ("edited.key", "usual.key")] {
        write(name, format!("\u{feff}{}", read(original).trim_end().replace('\n', " \r\n  ")));
    }
}
