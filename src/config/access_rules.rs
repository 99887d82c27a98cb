//! The access rules of PostgreSQL (`pg_hba.conf`): their file, and whom they refuse, as far as the rules alone say it.

use core::net::IpAddr;

use super::places::HEADER;

/// The text of `pg_hba.conf`, `pg_ident.conf` or `pg_hosts.conf` with these lines.
pub fn render(lines: &[String]) -> String {
    lines.iter().fold(format!("{HEADER}\n"), |text, line| text + line + "\n")
}

/// A login that a server has to accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NeededLogin<'a> {
    /// The role. `None`: its name is not known.
    pub user: Option<&'a str>,
    /// The database. `None`: a connection for replication.
    pub database: Option<&'a str>,
    /// The client's address. `None`: the Unix socket.
    pub from: Option<IpAddr>,
}

/// Whether a rule fits a login. In this order, the common result of several fields is the least one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    No,
    /// That depends on roles, names of hosts, other files or encryption.
    Perhaps,
    Yes,
}

impl Fit {
    fn of(is_it: bool) -> Self {
        if is_it { Self::Yes } else { Self::No }
    }
}

/// Whether the rules certainly refuse a login: none of them fits it, or the first one that does rejects it.
pub fn refuse(rules: &[String], login: NeededLogin<'_>) -> bool {
    for rule in rules {
        let fields: Vec<&str> = rule.split('#').next().unwrap_or_default().split_whitespace().collect();
        let Some((kind, fields)) = fields.split_first() else { continue };
        let rejects = fields.iter().skip(2).any(|field| *field == "reject");
        match fit(kind, fields, login) {
            Fit::Yes => return rejects,
            Fit::Perhaps if !rejects => return false,
            Fit::No | Fit::Perhaps => {}
        }
    }
    true
}

/// The rules that certainly never apply, each with an earlier one that fits all of its logins.
pub fn shadowed<'a>(rules: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let fields = |rule: &&'a str| Vec::from_iter(rule.split('#').next().unwrap_or_default().split_whitespace());
    let fields = Vec::from_iter(rules.iter().map(fields));
    let covers = |earlier: &[&str], later: &[&str]| {
        let ([kind, database, user, address, ..], [own_kind, own_database, own_user, own_address, ..]) =
            (earlier, later)
        else {
            return false;
        };
        // `all` does not mean replication, and a file with names may contain it.
        let is_database = !own_database.contains("replication") && !own_database.contains('@');
        (kind == own_kind || (*kind == "host" && own_kind.starts_with("host")))
            && (database == own_database || (*database == "all" && is_database))
            && (user == own_user || *user == "all")
            && (*kind == "local" || *address == "all" || (address == own_address && address.contains('/')))
    };
    let earlier = |index: usize| fields[..index].iter().position(|earlier| covers(earlier, &fields[index]));
    (0..rules.len()).filter_map(|index| Some((rules[index], rules[earlier(index)?]))).collect()
}

fn fit(kind: &str, fields: &[&str], login: NeededLogin<'_>) -> Fit {
    let kind = match (kind, login.from) {
        ("local", from) => Fit::of(from.is_none()),
        ("host", from) => Fit::of(from.is_some()),
        (kind, from) if kind.starts_with("host") => Fit::of(from.is_some()).min(Fit::Perhaps),
        // Another file with rules.
        _ => return Fit::Perhaps,
    };
    let [databases, users, rest @ ..] = fields else { return Fit::Perhaps };
    let any = |list: &str, fit: &dyn Fn(&str) -> Fit| {
        list.split(',').map(|word| fit(word.trim_matches('"'))).max().unwrap_or(Fit::No)
    };
    let address = login.from.map_or(Fit::Yes, |from| address_fits(rest, from));
    let database = any(databases, &|word| database_fits(word, login));
    kind.min(address).min(database).min(any(users, &|word| user_fits(word, login.user)))
}

fn database_fits(word: &str, login: NeededLogin<'_>) -> Fit {
    match (word, login.database) {
        (word, _) if word.starts_with('@') => Fit::Perhaps,
        (word, None) => Fit::of(word == "replication"),
        ("replication", Some(_)) => Fit::No,
        ("all", Some(_)) => Fit::Yes,
        ("sameuser" | "samerole" | "samegroup", Some(_)) => Fit::Perhaps,
        (word, Some(_)) if word.starts_with('/') => Fit::Perhaps,
        (word, Some(name)) => Fit::of(word == name),
    }
}

fn user_fits(word: &str, user: Option<&str>) -> Fit {
    match user {
        _ if word == "all" => Fit::Yes,
        Some(name) if !word.starts_with(['+', '/', '@']) => Fit::of(word == name),
        Some(_) | None => Fit::Perhaps,
    }
}

/// `fields`: the address, its mask if that is a field of its own, and the method.
fn address_fits(fields: &[&str], from: IpAddr) -> Fit {
    let [address, rest @ ..] = fields else { return Fit::Perhaps };
    let (address, bits) =
        address.trim_matches('"').split_once('/').map_or((*address, None), |(ip, bits)| (ip, Some(bits)));
    match (address, address.parse::<IpAddr>()) {
        ("all", _) => Fit::Yes,
        ("samehost" | "samenet" | "localhost", _) if from.is_loopback() => Fit::Yes,
        (_, Err(_)) => Fit::Perhaps,
        (_, Ok(network)) => {
            let mask = rest.first().and_then(|mask| mask.parse::<IpAddr>().ok());
            let bits = bits.map(|bits| bits.parse().ok());
            match bits.unwrap_or_else(|| mask.map(|mask| number(mask).0.leading_ones())) {
                Some(bits) => Fit::of(is_in(from, network, bits)),
                None => Fit::Perhaps,
            }
        }
    }
}

/// The address in the highest bits of a number, and how many bits it has.
fn number(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (u128::from(u32::from(address)) << 96, 32),
        IpAddr::V6(address) => (address.into(), 128),
    }
}

fn is_in(address: IpAddr, network: IpAddr, bits: u32) -> bool {
    let ((address, size), (network, network_size)) = (number(address), number(network));
    size == network_size && (address ^ network).leading_zeros() >= bits.min(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_certainly_refused_is_reported() {
        let replication = |from: &str| NeededLogin { user: Some("rep"), database: None, from: from.parse().ok() };
        let is_refused = |rules: &[&str], login: NeededLogin<'_>| {
            refuse(&rules.iter().map(|rule| (*rule).to_owned()).collect::<Vec<_>>(), login)
        };
        for rules in [
            &["host all all all scram-sha-256"][..],
            &["host replication other 10.0.0.0/8 scram-sha-256", "local replication all trust"],
            &["host replication rep 10.0.1.0/24 md5"],
            &["host replication rep 10.0.0.2 255.255.255.255 md5"],
            &["host replication all ::/0 md5"],
            &["host replication rep 10.0.0.3/32 reject", "host replication all all md5 # too late"],
            &["# host replication all all md5", ""],
        ] {
            assert!(is_refused(rules, replication("10.0.0.3")), "{rules:?}");
        }
        for rules in [
            &["host replication rep 10.0.0.0/8 scram-sha-256"][..],
            &["host app,\"replication\" app,rep 10.0.0.0 255.0.0.0 md5"],
            &["hostssl replication all 0.0.0.0/0 cert"],
            &["hostssl replication all all reject", "host replication all all md5"],
            &["host replication +replicators .example.org md5"],
            &["include more.conf"],
        ] {
            assert!(!is_refused(rules, replication("10.0.0.3")), "{rules:?}");
        }
        let unknown = NeededLogin { user: None, ..replication("10.0.0.3") };
        assert!(!is_refused(&["host replication other 10.0.0.0/8 md5"], unknown));
        let agent = NeededLogin { user: Some("postgres"), database: Some("postgres"), from: None };
        assert!(is_refused(&["local app all peer", "host all all all md5"], agent));
        assert!(!is_refused(&["local all postgres peer"], agent));
    }

    #[test]
    fn a_rule_after_a_wider_one_never_applies() {
        for (earlier, later, is_shadowed) in [
            ("hostssl all all all md5", "hostssl all app 10.0.0.4/32 reject", true),
            ("host all all 10.0.0.0/8 md5", "hostssl shop app 10.0.0.0/8 cert", true),
            ("local all all md5", "local all postgres peer", true),
            ("hostssl all all all md5", "hostssl replication rep all md5", false),
            ("hostssl all all all md5", "host all app all md5", false),
            ("host all all 10.0.0.0 255.255.0.0 md5", "host all all 10.0.0.0 255.0.0.0 md5", false),
            ("local all postgres peer", "local all all md5", false),
            ("# host all all all md5", "# host all all all md5", false),
        ] {
            assert_eq!(shadowed(&[earlier, later]) == [(later, earlier)], is_shadowed, "{earlier}; {later}");
        }
    }

    #[test]
    fn lines_follow_the_header() {
        let text = render(&["local all all peer".to_owned(), "host all all all md5".to_owned()]);
        assert!(text.starts_with("# "));
        assert!(text.ends_with("\nlocal all all peer\nhost all all all md5\n"), "{text}");
    }
}
