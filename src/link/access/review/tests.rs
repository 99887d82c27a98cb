use super::*;

type Change = fn(&mut BTreeMap<String, RoleAccess>);

const PLAIN: Membership = Membership { is_admin: false, inherits: true, may_set: true };

fn role(name: &str) -> (String, RoleAccess) {
    let role = RoleAccess {
        name: name.to_owned(),
        quoted: name.to_owned(),
        has_rights: true,
        has_login: true,
        may_connect: true,
        can_log_in: true,
        verifier: Some("SCRAM$first$keys".to_owned()),
        attributes: vec!["LOGIN".to_owned()],
        ..RoleAccess::default()
    };
    (name.to_owned(), role)
}

/// Returns a role that has privileges, but has neither `LOGIN` nor a member with it.
fn idle() -> RoleAccess {
    RoleAccess { can_log_in: false, has_login: false, ..role("idle").1 }
}

fn app(roles: &mut BTreeMap<String, RoleAccess>) -> &mut RoleAccess {
    roles.get_mut("app").unwrap()
}

/// All that is found if the link has copied `app` and `team`, and the sides have changed since.
fn reviewed(writer: LinkSide, changes: [Change; 2], has_passwords: bool) -> String {
    let sides = LinkSide::BOTH.map(|side| {
        let mut roles = BTreeMap::from([role("app"), role("team")]);
        changes[side](&mut roles);
        let (label, has_passwords) = (["old", "demo"][side].to_owned(), has_passwords || side == Target);
        ServerRoles { label, version: 150_000, has_passwords, roles }
    });
    let copied = BTreeMap::from(["app", "team"].map(|name| (name.to_owned(), "first".to_owned())));
    let found = RolePair { sides: &sides, writer, copied: &copied, refresh: "refresh", lock: WriteLock::Off }.review();
    let obstacles = found.obstacles.iter().map(|it| format!("{:?} {} -> {}", it.risk.unwrap(), it.text, it.next));
    let passwords = found.passwords.iter().map(|(name, verifier)| format!("carry {name} {verifier:?}"));
    Vec::from_iter(obstacles.chain(passwords).chain(found.warnings)).join("\n")
}

const SAME: Change = |_| {};
const SECOND: Change = |it| app(it).verifier = Some("SCRAM$second$keys".to_owned());
const THIRD: Change = |it| app(it).verifier = Some("SCRAM$third$keys".to_owned());
const NO_PASSWORD: Change = |it| app(it).verifier = None;
const MEMBER: Change = |it| app(it).memberships.extend([("team".to_owned(), PLAIN)]);
const SPECIAL: Change = |it| app(it).special_rights.extend(["CREATEROLE".to_owned()]);

#[test]
fn only_a_password_that_the_link_has_copied_is_replaced() {
    for (writer, changes, has_passwords, expected) in [
        (Source, [SECOND, SAME], true, "carry app Some(\"SCRAM$second$keys\")"),
        (Target, [SAME, SECOND], true, "carry app Some(\"SCRAM$second$keys\")"),
        (Source, [SAME, SECOND], true, "role app keeps the password that it got on demo"),
        (Source, [SECOND, THIRD], true, "Logins demo: role app may have another password than on old"),
        (Target, [SPECIAL, SECOND], true, "Logins old: role app may have another password than on demo"),
        (Source, [NO_PASSWORD, SAME], true, "Logins demo: role app uses the database, and has no password for SCRAM"),
        (Source, [NO_PASSWORD, NO_PASSWORD], false, "Logins demo: role app uses the database, and has no password"),
        (Source, [NO_PASSWORD, SAME], false, "only a superuser of old could see whether both sides have the same"),
    ] {
        let found = reviewed(writer, changes, has_passwords);
        assert!(found.starts_with(expected), "{expected}: {found}");
    }
}

#[test]
fn each_other_difference_is_named() {
    let shared: Change = |it| it.get_mut("team").unwrap().reaches_further = true;
    let owner: Change = |it| app(it).is_owner = true;
    let rows: [(LinkSide, [Change; 2], &str); 16] = [
        (Source, [SAME, SAME], ""),
        (Source, [MEMBER, SAME], "role app is no member of team, unlike on old -> GRANT team TO app"),
        (
            Source,
            [MEMBER, shared],
            "-> if that may also apply to the rights of team elsewhere on demo: GRANT team TO app",
        ),
        (Source, [SAME, MEMBER], "role app is a member of team, unlike on old -> REVOKE team FROM app"),
        (Target, [MEMBER, SAME], "role app is a member of team, unlike on demo -> REVOKE team FROM app"),
        (Source, [|it| app(it).attributes[0] = "NOLOGIN".to_owned(), SAME], "-> ALTER ROLE app NOLOGIN"),
        (Source, [|it| app(it).settings.extend(["app.tenant=a".to_owned()]), SAME], "than on old: app.tenant"),
        (
            Source,
            [|it| it.extend([role("new")]), SAME],
            "Access demo lacks role new, which uses the database -> refresh",
        ),
        (Source, [|it| drop(it.remove("app")), SAME], "role app can use the database, and old has no such role"),
        (Source, [SPECIAL, SAME], "role app will lack its special rights on demo: CREATEROLE"),
        (
            Source,
            [|it| app(it).memberships.extend([("pg_read_all_data".to_owned(), PLAIN)]), SAME],
            "-> if that may apply to all databases of demo: GRANT pg_read_all_data TO app",
        ),
        (Source, [SAME, SPECIAL], "Access demo: role app has special rights that it lacks on old: CREATEROLE"),
        (Source, [owner, SPECIAL], "Code old: the code of role app would get its special rights in demo: CREATEROLE"),
        (Target, [SPECIAL, SAME], "old: role app has special rights that it lacks on demo: CREATEROLE"),
        (Target, [SAME, SPECIAL], "role app will lack its special rights on old: CREATEROLE"),
        (Target, [SAME, |it| it.extend([("idle".to_owned(), idle())])], ""),
    ];
    for (writer, changes, expected) in rows {
        let found = reviewed(writer, changes, true);
        assert!(found.contains(expected) && found.lines().count() == expected.lines().count(), "{expected}: {found}");
    }
}
