//! Renders the named logins, and the configuration file of one.

use serde_json::json;

use super::grid::Column;
use super::pgherdctl::{self, StyledCell};
use super::{Format, TermStyle};
use crate::documents::{LoginEntry, LoginList};
use pgherd_cluster::access::AccessRole;
use pgherd_config::yaml;

/// Renders the list, without the final newline.
pub fn list(list: &LoginList, format: Format, style: TermStyle) -> String {
    let fields = |it: &LoginEntry| {
        [it.name.clone(), it.role.to_string(), it.issued_at.clone().unwrap_or_default(), it.issuer.clone()]
    };
    let rows = list.logins.iter().map(fields);
    match format {
        Format::Pretty if list.logins.is_empty() => format!("Cluster {} has no named login.", list.cluster),
        Format::Pretty => {
            let row = |[name, role, at, issuer]: [String; 4]| [name, role, format!("{at:.10}"), issuer];
            let rows: Vec<Vec<StyledCell>> = rows.map(|it| row(it).map(StyledCell::plain).into()).collect();
            pgherdctl::table(&["Name", "Role", "Issued", "By"].map(Column::left), &rows, style)
        }
        Format::Tsv => {
            let lines = rows.map(|row| row.map(|field| pgherdctl::field(&field)).join("\t"));
            std::iter::once("name\trole\tissued_at\tissuer".to_owned()).chain(lines).collect::<Vec<_>>().join("\n")
        }
        Format::Name => rows.map(|[name, ..]| pgherdctl::field(&name)).collect::<Vec<_>>().join("\n"),
        format => pgherdctl::document(list, format),
    }
}

/// The configuration of `pgherdctl` for a login, given by user and password. `authority`: the text of `ca.pem`.
pub fn file(cluster: &str, login: (&str, &str), role: AccessRole, members: &[&str], authority: Option<&str>) -> String {
    let authentication = json!({"username": login.0, "password": login.1});
    let settings = json!({"scope": cluster, "ctl": {"authentication": authentication, "members": members}});
    let mut text = format!("# For pgherdctl -c FILE: a login that may {role}. Keep this file secret.\n");
    text += &yaml::write(&settings, false);
    if let Some(authority) = authority {
        // The file of a server may hold its key beside the certificates.
        let certificates = authority.split_inclusive("-----END CERTIFICATE-----");
        let certificates =
            certificates.filter_map(|part| part.find("-----BEGIN CERTIFICATE-----").map(|at| &part[at..]));
        text += "  authority: |\n";
        text.extend(certificates.flat_map(str::lines).map(|line| format!("    {}\n", line.trim())));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgherd_config::OperatorConfig;

    #[test]
    fn the_file_is_read_back_and_has_only_the_certificates_of_the_authority() {
        let certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let key = "-----BEGIN PRIVATE KEY-----\nBBBB\n-----END PRIVATE KEY-----\n";
        let given = format!("{key}{certificate}{key}{}", certificate.replace('\n', "\r\n"));
        let text = file("017", ("no", "1e5"), AccessRole::Look, &["https://[fd00::1]:8008"], Some(&given));
        let files = [("a.yml".to_owned(), text)];
        let (config, findings) = OperatorConfig::build(&files, &[].into(), None, &mut |_| Ok(None)).unwrap();
        let (user, password) = config.ctl.authentication.unwrap();
        assert_eq!((config.scope.as_deref(), user.as_str(), password.reveal()), (Some("017"), "no", "1e5"));
        assert_eq!((config.ctl.members, findings), (vec!["https://[fd00::1]:8008".to_owned()], Vec::new()));
        assert_eq!(config.ctl.authority, Some(certificate.repeat(2)));
    }
}
