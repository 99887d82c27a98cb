//! Certificates and keys as users create them with the `openssl` program.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The password of every encrypted key.
pub(crate) const KEY_PASSWORD: &str = "open sesame";

/// The directory with the files.
pub(crate) struct Certificates {
    directory: PathBuf,
}

/// The arguments of `openssl genpkey` for a kind of key.
type KeyKind = &'static [&'static str];

const RSA: KeyKind = &["-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"];
const P256: KeyKind = &["-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256"];
const P521: KeyKind = &["-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-521"];
const ED25519: KeyKind = &["-algorithm", "ED25519"];

const BOTH: &str = "basicConstraints=CA:FALSE\nsubjectAltName=DNS:localhost,IP:127.0.0.1\n";
const PLAIN: &str = "basicConstraints=CA:FALSE\n";

/// Server certificates: name, kind of key, subject, extensions, issuer, days of validity. Without extensions `openssl
/// x509 -req` makes certificates of X.509 version 1, as in the second example of the PostgreSQL manual (section
/// "Creating Certificates").
const SERVERS: [(&str, KeyKind, &str, &str, &str, &str); 12] = [
    ("manual", RSA, "localhost", "", "ca", "9"),
    ("name-and-address", RSA, "db", BOTH, "ca", "9"),
    ("address-as-name", RSA, "127.0.0.1", PLAIN, "ca", "9"),
    ("only-other-names", RSA, "localhost", "subjectAltName=DNS:elsewhere\n", "ca", "9"),
    ("only-an-address", RSA, "localhost", "subjectAltName=IP:127.0.0.1\n", "ca", "9"),
    ("p256", P256, "localhost", BOTH, "ca", "9"),
    ("p521", P521, "localhost", BOTH, "ca", "9"),
    ("ed25519", ED25519, "localhost", BOTH, "ca", "9"),
    ("expired", RSA, "localhost", BOTH, "ca", "-1"),
    ("issued-below", RSA, "localhost", BOTH, "below", "9"),
    ("manual-below", RSA, "localhost", "", "below", "9"),
    ("of-an-expired-ca", RSA, "localhost", BOTH, "old-ca", "9"),
];

/// The same for clients. The common name is the name of the database user.
const CLIENTS: [(&str, KeyKind, &str, &str, &str, &str); 8] = [
    ("client", RSA, "tester", PLAIN, "ca", "9"),
    ("client-manual", RSA, "tester", "", "ca", "9"),
    ("client-p256", P256, "tester", PLAIN, "ca", "9"),
    ("client-p521", P521, "tester", PLAIN, "ca", "9"),
    ("client-ed25519", ED25519, "tester", PLAIN, "ca", "9"),
    ("client-expired", RSA, "tester", PLAIN, "ca", "-1"),
    ("client-of-another", RSA, "tester", PLAIN, "other", "9"),
    ("client-with-another-name", RSA, "somebody", PLAIN, "ca", "9"),
];

/// The names of all server certificates, including the self-signed ones of the manual's first example.
pub(crate) const OF_SERVERS: [&str; 14] = [
    "manual",
    "name-and-address",
    "address-as-name",
    "only-other-names",
    "only-an-address",
    "p256",
    "p521",
    "ed25519",
    "expired",
    "issued-below",
    "manual-below",
    "of-an-expired-ca",
    "itself",
    "itself-ed25519",
];

/// The names of all client certificates.
pub(crate) fn of_clients() -> impl Iterator<Item = &'static str> {
    CLIENTS.iter().map(|(name, ..)| *name)
}

impl Certificates {
    /// Creates all files.
    pub(crate) fn make(directory: &Path) -> Self {
        let made = Self { directory: directory.to_owned() };
        fs::create_dir_all(directory).unwrap();
        for ca in ["ca", "other"] {
            let subject = format!("/CN={ca}");
            made.openssl(&["req", "-x509", "-nodes", "-newkey", "rsa:2048", "-days", "9", "-subj", &subject], ca);
        }
        made.run(&["req", "-new", "-key", "other.key", "-subj", "/CN=old-ca", "-out", "old-ca.csr"]);
        made.write("extensions", "basicConstraints=critical,CA:TRUE\n");
        let args = ["x509", "-req", "-in", "old-ca.csr", "-signkey", "other.key", "-extfile", "extensions"];
        made.run(&[&args[..], &["-days", "-1", "-out", "old-ca.crt"]].concat());
        made.write("old-ca.key", &made.read("other.key"));
        made.issue(("below", P521, "below", "basicConstraints=critical,CA:TRUE\n", "ca", "9"));
        SERVERS.into_iter().chain(CLIENTS).for_each(|certificate| made.issue(certificate));
        for (name, key) in [("itself", "rsa:2048"), ("itself-ed25519", "ed25519")] {
            made.openssl(&["req", "-x509", "-nodes", "-newkey", key, "-days", "9", "-subj", "/CN=localhost"], name);
        }
        // A server also sends the intermediate certificates.
        for name in ["issued-below.crt", "manual-below.crt"] {
            made.write(name, &(made.read(name) + &made.read("below.crt")));
        }
        made.revoke();
        made.write_other_formats();
        made
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn run(&self, args: &[&str]) {
        let output = Command::new("openssl").args(args).current_dir(&self.directory).output().unwrap();
        assert!(output.status.success(), "openssl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Runs an `openssl` command that writes `NAME.key` and `NAME.crt`.
    fn openssl(&self, args: &[&str], name: &str) {
        let (key, certificate) = (format!("{name}.key"), format!("{name}.crt"));
        self.run(&[args, &["-keyout", &key, "-out", &certificate]].concat());
        self.protect(&key);
    }

    /// Removes the permissions of other users.
    fn protect(&self, name: &str) {
        fs::set_permissions(self.path(name), Permissions::from_mode(0o600)).unwrap();
    }

    fn issue(&self, (name, key, subject, extensions, issuer, days): (&str, KeyKind, &str, &str, &str, &str)) {
        let [own_key, request, certificate] = ["key", "csr", "crt"].map(|end| format!("{name}.{end}"));
        let [issuers_key, issuers] = ["key", "crt"].map(|end| format!("{issuer}.{end}"));
        // Creating a key takes longest, so all certificates with the same kind of key share one.
        let kind = format!("{}.pem", key.last().unwrap());
        if !self.directory.join(&kind).exists() {
            self.run(&[&["genpkey"], key, &["-out", &kind]].concat());
        }
        fs::copy(self.path(&kind), self.path(&own_key)).unwrap();
        self.run(&["req", "-new", "-key", &own_key, "-subj", &format!("/CN={subject}"), "-out", &request]);
        let mut args = vec!["x509", "-req", "-in", &request, "-CA", &issuers, "-CAkey", &issuers_key];
        args.extend(["-CAcreateserial", "-days", days, "-out", &certificate]);
        if !extensions.is_empty() {
            self.write("extensions", extensions);
            args.extend(["-extfile", "extensions"]);
        }
        self.run(&args);
        self.protect(&own_key);
    }

    /// Writes `revoked.crl`, in which the certificate `name-and-address` is revoked, and `empty.crl`, in which none is.
    fn revoke(&self) {
        let config = "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n\
                      default_crl_days=9\ncertificate=ca.crt\nprivate_key=ca.key\n";
        self.write("ca.conf", config);
        self.write("index", "");
        self.write("number", "01\n");
        self.run(&["ca", "-config", "ca.conf", "-gencrl", "-out", "empty.crl"]);
        self.run(&["ca", "-config", "ca.conf", "-revoke", "name-and-address.crt"]);
        self.run(&["ca", "-config", "ca.conf", "-gencrl", "-out", "revoked.crl"]);
    }

    /// Writes the keys of `client` and `client-p256` in the other formats that `openssl` supports, and invalid files.
    fn write_other_formats(&self) {
        let password = format!("pass:{KEY_PASSWORD}");
        let locked = ["-aes256", "-passout", &password];
        let formats: [(&str, &[&str]); 6] = [
            ("pkcs8-locked.key", &["pkcs8", "-topk8", "-in", "client.key", "-passout", &password]),
            ("pkcs1.key", &["rsa", "-traditional", "-in", "client.key"]),
            ("pkcs1-locked.key", &[&["rsa", "-traditional", "-in", "client.key"], &locked[..]].concat()),
            ("sec1.key", &["ec", "-in", "client-p256.key"]),
            ("sec1-locked.key", &[&["ec", "-in", "client-p256.key"], &locked[..]].concat()),
            ("binary.key", &["rsa", "-in", "client.key", "-outform", "DER"]),
        ];
        for (name, args) in formats {
            self.run(&[args, &["-out", name]].concat());
            self.protect(name);
        }
        for (name, mode) in [("open-to-all.key", 0o644), ("open-to-the-group.key", 0o640)] {
            self.write(name, &self.read("client.key"));
            fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
        }
        self.write("nonsense.crt", "this is no certificate\n");
        self.write("nonsense.key", "this is no key\n");
        self.protect("nonsense.key");
    }
}
