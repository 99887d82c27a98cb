//! The combinations that are compared. `DIFFERENCES` refers to the names of the cases.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::postgres_libpq::certificates::{Certificates, KEY_PASSWORD, OF_SERVERS, of_clients};
use crate::postgres_libpq::server::{PASSWORD, USER};

/// A connection that `psql` and each of our connections try.
pub(crate) struct ConnectionCase {
    /// `GROUP: what distinguishes it`.
    pub(crate) name: String,
    /// The name of the server's certificate. `None`: the server has no TLS.
    pub(crate) certificate: Option<&'static str>,
    /// Additional lines for `postgresql.auto.conf`.
    pub(crate) settings: &'static str,
    /// The rules of `pg_hba.conf`.
    pub(crate) rules: &'static str,
    /// The host to connect to.
    pub(crate) host: &'static str,
    /// The connection keywords of libpq with their values.
    pub(crate) keywords: Vec<(&'static str, String)>,
    /// The environment variables of the client.
    pub(crate) environment: BTreeMap<String, String>,
}

impl ConnectionCase {
    /// The configuration that the server needs: certificate, settings, rules.
    pub(crate) fn server(&self) -> (Option<&'static str>, &'static str, &'static str) {
        (self.certificate, self.settings, self.rules)
    }
}

const MODES: [&str; 6] = ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"];

const TRUST: &str = "host all,replication all all trust";
const CERT: &str = "hostssl all,replication all all cert";

/// The environment variable for a keyword. `None`: there is none.
pub(crate) fn variable(keyword: &str) -> Option<&'static str> {
    Some(match keyword {
        "user" => "PGUSER",
        "password" => "PGPASSWORD",
        "sslmode" => "PGSSLMODE",
        "sslrootcert" => "PGSSLROOTCERT",
        "sslcert" => "PGSSLCERT",
        "sslkey" => "PGSSLKEY",
        "sslcrl" => "PGSSLCRL",
        "channel_binding" => "PGCHANNELBINDING",
        "gssencmode" => "PGGSSENCMODE",
        "ssl_min_protocol_version" => "PGSSLMINPROTOCOLVERSION",
        "ssl_max_protocol_version" => "PGSSLMAXPROTOCOLVERSION",
        _ => return None,
    })
}

/// Collects the cases, and fills in what most of them have in common.
struct CaseBuilder<'a> {
    certificates: &'a Certificates,
    /// An empty home directory.
    home: String,
    cases: Vec<ConnectionCase>,
}

impl CaseBuilder<'_> {
    fn add(&mut self, name: String, keywords: &[(&'static str, &str)]) -> &mut ConnectionCase {
        let mut keywords: Vec<(&'static str, String)> =
            keywords.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        if !keywords.iter().any(|(name, _)| *name == "user") {
            keywords.push(("user", USER.to_owned()));
        }
        self.cases.push(ConnectionCase {
            name,
            certificate: Some("name-and-address"),
            settings: "",
            rules: TRUST,
            host: "localhost",
            keywords,
            environment: BTreeMap::from([("HOME".to_owned(), self.home.clone())]),
        });
        self.cases.last_mut().unwrap()
    }
}

/// Every combination. `root` is a directory for their files.
pub(crate) fn all(root: &Path, certificates: &Certificates) -> Vec<ConnectionCase> {
    let home = root.join("home");
    fs::create_dir_all(&home).unwrap();
    let mut builder = CaseBuilder { certificates, home: home.display().to_string(), cases: Vec::new() };
    servers(&mut builder);
    rules(&mut builder);
    clients(&mut builder);
    keys(&mut builder);
    revoked(&mut builder);
    binding(&mut builder);
    versions(&mut builder);
    files(&mut builder, root);
    builder.cases
}

/// Every server certificate with every kind of trusted root certificate.
fn servers(builder: &mut CaseBuilder<'_>) {
    for certificate in OF_SERVERS {
        let issuer = match certificate {
            "itself" => "itself.crt",
            "itself-ed25519" => "itself-ed25519.crt",
            "of-an-expired-ca" => "old-ca.crt",
            _ => "ca.crt",
        };
        let roots: [(&str, Option<&str>, &[&str]); 5] = [
            ("nothing", None, &["prefer", "require", "verify-ca"]),
            ("its issuer", Some(issuer), &MODES[1..]),
            ("another", Some("other.crt"), &["prefer", "require"]),
            ("what is between", Some("below.crt"), &["verify-ca"]),
            ("no file", Some("none"), if certificate == "manual" { &MODES } else { &[] }),
        ];
        for (trusted, root, modes) in roots {
            for mode in modes.iter().copied() {
                for host in if mode == "verify-full" { &["localhost", "127.0.0.1"][..] } else { &["localhost"] } {
                    let root = root.map(|root| builder.certificates.path(root)).unwrap_or_default();
                    let mut keywords = vec![("sslmode", mode), ("sslrootcert", root.as_str())];
                    keywords.retain(|(_, value)| !value.is_empty());
                    let case =
                        builder.add(format!("server: {certificate}, trusts {trusted}, {mode}, {host}"), &keywords);
                    (case.certificate, case.host) = (Some(certificate), host);
                }
            }
        }
    }
}

/// Rules of `pg_hba.conf` that accept connections with encryption, without it, or not at all, on servers with and
/// without TLS.
fn rules(builder: &mut CaseBuilder<'_>) {
    let rules = [
        ("any", TRUST),
        ("encrypted", "hostssl all,replication all all trust"),
        ("plain", "hostnossl all,replication all all trust"),
        ("encrypted rejected", "hostssl all,replication all all reject\nhost all,replication all all trust"),
        ("plain rejected", "hostnossl all,replication all all reject\nhost all,replication all all trust"),
        ("rejected", "host all,replication all all reject"),
        ("password", "host all,replication all all scram-sha-256"),
        ("encrypted with password", "hostssl all,replication all all scram-sha-256"),
        ("plain with password", "hostnossl all,replication all all scram-sha-256"),
        ("password in clear", "host all,replication all all password"),
        ("password if plain", "hostssl all,replication all all trust\nhost all,replication all all scram-sha-256"),
    ];
    for (rule, rules) in rules {
        let passwords: &[(&str, &str)] = match rule.contains("password") {
            true => &[("right", PASSWORD), ("wrong", "wrong"), ("no", "")],
            false => &[("no", "")],
        };
        for (certificate, tls) in [(Some("name-and-address"), "with"), (None, "without")] {
            for (kind, password) in passwords {
                for mode in MODES.into_iter().filter(|mode| *mode != "verify-ca") {
                    let root = builder.certificates.path("ca.crt");
                    let mut keywords = vec![("sslmode", mode), ("password", *password)];
                    keywords.extend(mode.starts_with("verify").then_some(("sslrootcert", root.as_str())));
                    keywords.retain(|(_, value)| !value.is_empty());
                    let case = builder.add(format!("rule: {rule}, {kind} password, {tls} TLS, {mode}"), &keywords);
                    (case.certificate, case.rules) = (certificate, rules);
                }
            }
        }
    }
}

/// Every client certificate.
fn clients(builder: &mut CaseBuilder<'_>) {
    let rules = [
        ("cert", CERT),
        ("trust", TRUST),
        ("clientcert", "hostssl all,replication all all trust clientcert=verify-ca"),
        ("plain too", "hostssl all,replication all all cert\nhostnossl all,replication all all trust"),
    ];
    for (rule, rules) in rules {
        for client in of_clients() {
            for mode in ["allow", "prefer", "require"] {
                let [cert, key] = ["crt", "key"].map(|end| builder.certificates.path(&format!("{client}.{end}")));
                let keywords = [("sslmode", mode), ("sslcert", &cert), ("sslkey", &key)];
                builder.add(format!("client: {client}, {rule}, {mode}"), &keywords).rules = rules;
            }
        }
    }
}

/// Every format of keys, and certificates and keys that do not match or are invalid.
fn keys(builder: &mut CaseBuilder<'_>) {
    let pairs = [
        ("client.crt", "client.key"),
        ("client.crt", "pkcs8-locked.key"),
        ("client.crt", "pkcs1.key"),
        ("client.crt", "pkcs1-locked.key"),
        ("client-p256.crt", "sec1.key"),
        ("client-p256.crt", "sec1-locked.key"),
        ("client.crt", "binary.key"),
        ("client.crt", "open-to-all.key"),
        ("client.crt", "open-to-the-group.key"),
        ("client.crt", "client-p256.key"),
        ("client.crt", "nonsense.key"),
        ("client.crt", "none"),
        ("client.crt", ""),
        ("none", "client.key"),
        ("nonsense.crt", "client.key"),
        ("", "client.key"),
    ];
    for (cert, key) in pairs {
        let passwords = [("a wrong", "wrong"), ("no", ""), ("the right", KEY_PASSWORD)];
        for (kind, password) in passwords.into_iter().skip(if key.contains("locked") { 0 } else { 1 }) {
            for (rule, rules, modes) in [("cert", CERT, &["require"][..]), ("trust", TRUST, &["disable", "prefer"])] {
                for mode in modes.iter().copied() {
                    let path = |name: &str| {
                        Some(name).filter(|name| !name.is_empty()).map(|name| builder.certificates.path(name))
                    };
                    let (cert_path, key_path) = (path(cert).unwrap_or_default(), path(key).unwrap_or_default());
                    let keywords =
                        [("sslmode", mode), ("sslcert", &cert_path), ("sslkey", &key_path), ("sslpassword", password)];
                    let keywords: Vec<_> = keywords.into_iter().filter(|(_, value)| !value.is_empty()).collect();
                    let name = format!("key: '{cert}' with '{key}', {kind} password, {rule}, {mode}");
                    builder.add(name, &keywords).rules = rules;
                }
            }
        }
    }
}

/// Lists of revoked certificates.
fn revoked(builder: &mut CaseBuilder<'_>) {
    for certificate in ["name-and-address", "manual", "issued-below"] {
        for list in ["revoked.crl", "empty.crl", "none", "nonsense.crt"] {
            for root in ["ca.crt", ""] {
                for mode in ["prefer", "verify-full"] {
                    let (list_path, root_path) = (builder.certificates.path(list), builder.certificates.path(root));
                    let mut keywords = vec![("sslmode", mode), ("sslcrl", &list_path)];
                    keywords.extend((!root.is_empty()).then_some(("sslrootcert", root_path.as_str())));
                    let name = format!("revoked: {certificate} by {list}, trusts '{root}', {mode}");
                    builder.add(name, &keywords).certificate = Some(certificate);
                }
            }
        }
    }
}

/// Channel binding with each authentication method.
fn binding(builder: &mut CaseBuilder<'_>) {
    let rules = [
        ("trust", TRUST),
        ("scram", "host all,replication all all scram-sha-256"),
        ("clear", "host all,replication all all password"),
        ("md5", "host all,replication all all md5"),
        ("cert", CERT),
    ];
    for (rule, rules) in rules {
        for certificate in ["name-and-address", "itself-ed25519"] {
            for binding in ["disable", "prefer", "require", "perhaps"] {
                for mode in ["disable", "require"] {
                    let [cert, key] = ["crt", "key"].map(|end| builder.certificates.path(&format!("client.{end}")));
                    let user = if rule == "md5" { "old" } else { USER };
                    let mut keywords =
                        vec![("sslmode", mode), ("channel_binding", binding), ("user", user), ("password", PASSWORD)];
                    keywords.extend(
                        (rule == "cert")
                            .then_some([("sslcert", cert.as_str()), ("sslkey", &key)])
                            .into_iter()
                            .flatten(),
                    );
                    let case = builder.add(format!("binding: {binding}, {rule}, {certificate}, {mode}"), &keywords);
                    (case.certificate, case.rules) = (Some(certificate), rules);
                }
            }
        }
    }
}

/// Whether the servers on this machine support key exchange with finite fields (DHE). Some systems have an OpenSSL
/// without it.
pub(crate) fn has_finite_fields() -> bool {
    Command::new("openssl").args(["ciphers", "DHE-RSA-AES256-GCM-SHA384"]).output().unwrap().status.success()
}

/// Versions of TLS and cipher suites, and invalid values of keywords.
fn versions(builder: &mut CaseBuilder<'_>) {
    let servers = [
        ("any", ""),
        ("1.2", "ssl_max_protocol_version = 'TLSv1.2'"),
        ("1.3", "ssl_min_protocol_version = 'TLSv1.3'"),
        ("an old suite", "ssl_max_protocol_version = 'TLSv1.2'\nssl_ciphers = 'AES128-SHA'"),
        ("finite fields", "ssl_max_protocol_version = 'TLSv1.2'\nssl_ciphers = 'DHE-RSA-AES256-GCM-SHA384'"),
        ("P-521", "ssl_ecdh_curve = 'secp521r1'"),
    ];
    let clients: [&[(&'static str, &str)]; 3] =
        [&[], &[("ssl_min_protocol_version", "TLSv1.3")], &[("ssl_max_protocol_version", "TLSv1.2")]];
    let others: [&[(&'static str, &str)]; 5] = [
        &[("ssl_min_protocol_version", "TLSv1.3"), ("ssl_max_protocol_version", "TLSv1.2")],
        &[("ssl_min_protocol_version", "TLSv9")],
        &[("gssencmode", "disable")],
        &[("gssencmode", "require")],
        &[("gssencmode", "perhaps")],
    ];
    for (server, settings) in servers.into_iter().filter(|(name, _)| *name != "finite fields" || has_finite_fields()) {
        for keywords in clients.into_iter().chain(others.into_iter().filter(|_| server == "any")) {
            for mode in ["prefer", "require"] {
                let name = format!("version: server {server}, client {keywords:?}, {mode}");
                builder.add(name, &[keywords, &[("sslmode", mode)]].concat()).settings = settings;
            }
        }
    }
    for mode in ["", "sometimes", "Require"] {
        builder.add(format!("version: sslmode '{mode}'"), &[("sslmode", mode)]);
    }
}

/// Files in the home directory, and files and settings that environment variables name.
fn files(builder: &mut CaseBuilder<'_>, root: &Path) {
    let homes: [(&str, &[(&str, &str)]); 9] = [
        ("root", &[("root.crt", "ca.crt")]),
        ("another-root", &[("root.crt", "other.crt")]),
        ("revoked", &[("root.crt", "ca.crt"), ("root.crl", "revoked.crl")]),
        ("only-list", &[("root.crl", "revoked.crl")]),
        ("client", &[("postgresql.crt", "client.crt"), ("postgresql.key", "client.key")]),
        ("locked", &[("postgresql.crt", "client.crt"), ("postgresql.key", "pkcs8-locked.key")]),
        ("no-key", &[("postgresql.crt", "client.crt")]),
        ("only-key", &[("postgresql.key", "client.key")]),
        ("nonsense", &[("root.crt", "nonsense.crt")]),
    ];
    for (name, found) in homes {
        let home = root.join(format!("home-{name}"));
        fs::create_dir_all(home.join(".postgresql")).unwrap();
        for (to, from) in found {
            let to = home.join(".postgresql").join(to);
            fs::copy(builder.certificates.path(from), &to).unwrap();
            fs::set_permissions(&to, Permissions::from_mode(0o600)).unwrap();
        }
        for (rule, rules) in [("trust", TRUST), ("cert", CERT)] {
            for mode in MODES.into_iter().filter(|mode| rule == "trust" || ["prefer", "require"].contains(mode)) {
                let case = builder.add(format!("file: {name}, {rule}, {mode}"), &[("sslmode", mode)]);
                case.rules = rules;
                case.environment.insert("HOME".to_owned(), home.display().to_string());
            }
        }
    }
    passwords(builder, root);
}

/// Password files.
fn passwords(builder: &mut CaseBuilder<'_>, root: &Path) {
    let line = |host: &str| format!("{host}:*:*:{USER}:{PASSWORD}\n");
    let texts = [
        ("right", line("localhost"), 0o600),
        ("any-host", format!("# all\n{}", line("*")), 0o600),
        ("another-host", line("elsewhere"), 0o600),
        ("open", line("*"), 0o644),
        ("open-to-the-group", line("*"), 0o640),
        ("carriage-return", line("*").replace('\n', "\r\n"), 0o600),
    ];
    for (name, text, mode) in texts {
        let home = root.join(format!("home-password-{name}"));
        fs::create_dir_all(&home).unwrap();
        for file in [home.join(".pgpass"), home.join("another")] {
            fs::write(&file, &text).unwrap();
            fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
        }
        let sources: [(&str, &[(&str, String)]); 4] = [
            ("home", &[("HOME", home.display().to_string())]),
            ("PGPASSFILE", &[("PGPASSFILE", home.join("another").display().to_string())]),
            ("PGPASSWORD before", &[("HOME", home.display().to_string()), ("PGPASSWORD", "wrong".to_owned())]),
            ("no file", &[("HOME", home.display().to_string()), ("PGPASSFILE", "/nowhere".to_owned())]),
        ];
        for (source, variables) in sources {
            for host in ["localhost", "127.0.0.1"] {
                let case = builder.add(format!("password: {name}, {source}, {host}"), &[]);
                (case.rules, case.host) = ("host all,replication all all scram-sha-256", host);
                case.environment.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
            }
        }
    }
    for (variable, value) in [("PGSSLMODE", "require"), ("PGSSLMODE", "disable"), ("PGCHANNELBINDING", "require")] {
        let case = builder.add(format!("variable: {variable}={value}"), &[]);
        case.rules = "hostssl all,replication all all trust";
        case.environment.insert(variable.to_owned(), value.to_owned());
    }
}
