//! `citus.trust_certificates`: the groups log in to each other with the certificates of their hosts.
//!
//! The agent derives rules and paths, because they differ between the groups and the hosts. So all groups can have the
//! same dynamic configuration.

use std::collections::BTreeMap;

/// The options of Citus's connections.
pub const CONNINFO: &str = "citus.node_conninfo";

/// The address at which a server with these `listen_addresses` reaches itself, and no other host does.
pub fn loopback(listen_addresses: &str) -> Option<&'static str> {
    match listen_addresses {
        "0.0.0.0" | "*" => Some("127.0.0.1"),
        "::" => Some("::1"),
        _ => None,
    }
}

/// Lets Citus present the server's certificate. The operator's options follow, and so have priority.
pub(crate) fn present_certificate(parameters: &mut BTreeMap<String, String>) {
    let spelling = parameters.keys().find(|known| known.eq_ignore_ascii_case(CONNINFO)).cloned();
    let given = spelling.and_then(|name| parameters.remove(&name));
    let files = [("sslrootcert", "ssl_ca_file"), ("sslcert", "ssl_cert_file"), ("sslkey", "ssl_key_file")];
    let files = files.into_iter().filter_map(|(option, parameter)| {
        Some(format!("{option}='{}'", parameters.get(parameter)?.replace('\\', r"\\").replace('\'', r"\'")))
    });
    let options = Vec::from_iter(std::iter::once("sslmode=verify-ca".to_owned()).chain(files).chain(given));
    parameters.insert(CONNINFO.to_owned(), options.join(" "));
}

/// Those of `names` that a field of a rule means, as such a field.
fn narrowed(field: &str, names: &[&str]) -> Option<String> {
    let is_meant = |name: &&&str| field.split(',').any(|word| word == "all" || word.trim_matches('"') == **name);
    let quoted = Vec::from_iter(names.iter().filter(is_meant).map(|name| format!("\"{}\"", name.replace('"', "\"\""))));
    (!quoted.is_empty()).then(|| quoted.join(","))
}

/// Puts the rule for certificates from this `address` before the operator's `rules`. It does not apply to the `roles`
/// of the agents, which get no more than these rules give them.
pub(crate) fn add_rules(rules: &mut Vec<String>, address: &str, databases: &[&str], roles: &[&str]) {
    let Some(all_databases) = narrowed("all", databases) else { return };
    let for_agents = |rule: &String| {
        let fields = Vec::from_iter(rule.split_whitespace());
        let ["host" | "hostssl" | "hostnogssenc", database, user, rest @ ..] = fields.as_slice() else { return None };
        Some(format!("hostssl {} {} {}", narrowed(database, databases)?, narrowed(user, roles)?, rest.join(" ")))
    };
    let mut first = Vec::from_iter(rules.iter().filter_map(for_agents));
    first.extend(narrowed("all", roles).map(|roles| format!("hostssl {all_databases} {roles} {address} reject")));
    first.push(format!("hostssl {all_databases} all {address} trust clientcert=verify-ca"));
    rules.splice(..0, first);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_roles_of_the_agents_keep_the_rules_of_the_operator() {
        let cases = [
            ("hostssl all all all md5", Some(r#"hostssl "app","shop" "postgres","rep" all md5"#)),
            ("host app,x \"postgres\",ann 10.0.0.0/8 reject", Some(r#"hostssl "app" "postgres" 10.0.0.0/8 reject"#)),
            ("hostssl all ann all md5", None),
            ("hostssl replication rep all md5", None),
            ("hostnossl all all all trust", None),
            ("local all all trust", None),
        ];
        for (rule, copy) in cases {
            let mut rules = vec![rule.to_owned()];
            add_rules(&mut rules, "all", &["app", "shop"], &["postgres", "rep"]);
            let rest = [
                r#"hostssl "app","shop" "postgres","rep" all reject"#,
                r#"hostssl "app","shop" all all trust clientcert=verify-ca"#,
                rule,
            ];
            assert_eq!(rules, Vec::from_iter(copy.into_iter().chain(rest)));
        }
    }

    #[test]
    fn the_options_of_the_operator_come_last() {
        let given = [("ssl_ca_file", "/ann's herd/ca"), ("Citus.Node_Conninfo", "sslmode=verify-full")];
        let mut parameters = BTreeMap::from(given.map(|(name, value)| (name.to_owned(), value.to_owned())));
        present_certificate(&mut parameters);
        assert_eq!(parameters[CONNINFO], r"sslmode=verify-ca sslrootcert='/ann\'s herd/ca' sslmode=verify-full");
        assert_eq!(parameters.len(), 2);
    }
}
