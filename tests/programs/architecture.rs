//! The rules for the source that Cargo does not check: files do not import each other, the layers that decide are pure,
//! and some external crates are used in one place only. The links of the documentation are checked, too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use regex_lite::Regex;

/// Directories of the CLI, with the paths of their own crate that each may import. Other files of the CLI may import
/// everything except the commands, which only `patronictl` uses.
const CTL: &[(&str, &[&str])] = &[
    ("answers/view", &["view", "fixtures"]),
    ("answers/conditions", &["view", "answers", "conditions", "documents"]),
    ("answers/answers", &["view", "answers", "conditions", "documents"]),
    ("answers/render", &["view", "conditions", "render", "documents"]),
    ("ctl/plan", &["view", "plan", "error", "args::features::Completion"]),
    (
        "ctl/gather",
        &[
            "view",
            "answers::forecast",
            "conditions",
            "gather",
            "through_members",
            "Context",
            "CtlError",
            "ErrorKind",
            "Exit",
        ],
    ),
];

/// Names that must not appear in the layers that decide.
const IMPURE: &[&str] = &[
    "tokio",
    "tracing",
    "rand::",
    "std::fs",
    "std::net",
    "std::process",
    "std::env",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "println!",
];

/// External crates, with the paths that may use them.
const CRATE_USERS: &[(&str, &[&str])] = &[
    ("etcd_client", &["dcs/etcd3", "etcd/client", "store"]),
    ("reqwest", &["api/client", "dcs/http", "dcs/consul", "dcs/etcd2", "dcs/zookeeper/exhibitor", "io/repository"]),
    ("object_store::", &["io/repository"]),
    ("zookeeper_client", &["dcs/zookeeper"]),
    ("kube::", &["dcs/kubernetes"]),
    ("hickory_proto", &["dcs/etcd3/srv"]),
    ("comfy_table", &["answers/render"]),
    ("indicatif", &["ctl/ui", "demo", "setup/services"]),
    ("ratatui", &["ctl/top"]),
    ("crossterm", &["ctl/top"]),
    ("console::", &["ctl/ui", "ctl/output/pager", "answers/render", "demo"]),
];

/// The code of every source file, by its path in `src`. Paths in it are written as if all layers were one crate.
pub(crate) fn sources() -> BTreeMap<String, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut found = BTreeMap::new();
    let mut queue: Vec<PathBuf> = vec![root.clone()];
    while let Some(dir) = queue.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                queue.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                let name = path.strip_prefix(&root).unwrap().to_string_lossy().into_owned();
                let mut text = code(&fs::read_to_string(&path).unwrap());
                if let Some(layer) = layer(&name).filter(|layer| root.join(layer).join("Cargo.toml").exists()) {
                    text = text.replace("crate::", &format!("crate::{layer}::"));
                }
                found.insert(name, text.replace(" pgherd_", " crate::"));
            }
        }
    }
    assert!(found.len() > 50, "the sources were not found");
    found
}

/// Whether a source file contains only tests, or what only tests use.
pub(crate) fn is_test(file: &str) -> bool {
    ["cluster/builder.rs", "testing/"].iter().any(|path| file.starts_with(path))
        || file.ends_with("/fixtures.rs")
        || file.ends_with("/fake.rs")
        || file.ends_with("tests.rs")
        || file.contains("/tests/")
}

/// The code without comments, and without the unit tests at its end.
fn code(text: &str) -> String {
    let text = text.split("mod tests {").next().unwrap();
    text.lines().map(|line| line.split("//").next().unwrap()).collect::<Vec<_>>().join("\n")
}

fn layer(file: &str) -> Option<&str> {
    file.split_once('/').map(|(layer, _)| layer).filter(|layer| *layer != "bin")
}

/// The parts of a list in braces, which begins after the opening one.
fn parts(list: &str) -> Vec<&str> {
    let (mut found, mut depth, mut start) = (Vec::new(), 0, 0);
    for (index, c) in list.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            '}' => {
                found.push(&list[start..index]);
                break;
            }
            ',' if depth == 0 => {
                found.push(&list[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    found
}

/// The names that follow a path such as `crate::` in the text. Names in braces are returned one by one.
fn names_below<'a>(text: &'a str, path: &str) -> Vec<&'a str> {
    let mut found = Vec::new();
    for (at, _) in text.match_indices(path) {
        let rest = &text[at + path.len()..];
        match rest.strip_prefix('{') {
            Some(list) => found.extend(parts(list)),
            None => found.push(rest),
        }
    }
    let is_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let paths = found.into_iter().map(|name| name.trim().split(|c| !is_path(c)).next().unwrap().trim_end_matches(':'));
    paths.filter(|path| !path.is_empty()).collect()
}

/// The text with every `super::` replaced by the path from the root of the crate.
fn absolute(file: &str, text: &str) -> String {
    let module = file.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib");
    let module: Vec<&str> = module.split('/').collect();
    let (mut written, mut up) = (String::new(), 0);
    for (index, piece) in text.split("super::").enumerate() {
        up += usize::from(index > 0);
        if up > 0 && !piece.is_empty() {
            let parents = module[..module.len().saturating_sub(up)].iter().map(|name| format!("{name}::"));
            written += &format!("crate::{}", parents.collect::<String>());
            up = 0;
        }
        written += piece;
    }
    written
}

/// By module: the names that it imports, with their paths.
type Imports = BTreeMap<String, BTreeMap<String, String>>;

/// The names that a text without `super::` imports, with their paths.
fn imported_names(text: &str) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for (at, keyword) in text.match_indices("use ") {
        let before = text[..at].rsplit('\n').next().unwrap().trim();
        if before.is_empty() || before.starts_with("pub") {
            add_imports("", text[at + keyword.len()..].split(';').next().unwrap(), &mut found);
        }
    }
    found
}

fn add_imports(prefix: &str, tree: &str, found: &mut BTreeMap<String, String>) {
    let tree = tree.trim();
    if let Some((path, list)) = tree.split_once('{') {
        let prefix = format!("{prefix}{path}");
        parts(list).into_iter().for_each(|part| add_imports(&prefix, part, found));
    } else if !tree.is_empty() {
        let (path, alias) = tree.split_once(" as ").map_or((tree, None), |(path, alias)| (path, Some(alias)));
        let path = format!("{prefix}{path}");
        let path = path.trim_end_matches("::self");
        let name = alias.unwrap_or_else(|| path.rsplit("::").next().unwrap());
        found.insert(name.to_owned(), path.to_owned());
    }
}

/// The module that defines what `path` means in `module`. For an item of another crate this is the module that uses it.
/// `None`: the path is that of a module.
fn defining_module(module: &str, path: &str, imports: &Imports) -> Option<String> {
    let (mut at, path) = match path.strip_prefix("crate::") {
        Some(path) => (String::new(), path),
        None => (module.to_owned(), path.trim_start_matches("self::")),
    };
    let mut names = path.split("::");
    while let Some(name) = names.next() {
        let below = if at.is_empty() { name.to_owned() } else { format!("{at}::{name}") };
        if imports.contains_key(&below) {
            at = below;
            continue;
        }
        // `use tempfile::tempfile` imports a name from the crate of the same name.
        let import = imports[&at].get(name).filter(|import| import.split("::").next() != Some(name));
        return match import {
            Some(import) => {
                let rest: String = names.map(|name| format!("::{name}")).collect();
                defining_module(&at, &format!("{import}{rest}"), imports)
            }
            None => Some(at),
        };
    }
    None
}

/// The modules whose items this module uses. The modules above it do not count: it is a part of them.
fn used_modules(module: &str, text: &str, imports: &Imports) -> BTreeSet<String> {
    let is_path = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
    let written = text.split(|c| !is_path(c)).filter(|word| word.contains("::")).map(|word| word.trim_matches(':'));
    let paths = imports[module].values().map(String::as_str).chain(written).filter(|path| !path.is_empty());
    let used = paths.filter_map(|path| defining_module(module, path, imports));
    used.filter(|other| !contains(other, module)).collect()
}

fn contains(outer: &str, inner: &str) -> bool {
    outer.is_empty() || format!("{inner}::").starts_with(&format!("{outer}::"))
}

/// The modules that a module uses, directly or through others.
fn reached_modules<'a>(module: &'a str, uses: &'a BTreeMap<String, BTreeSet<String>>) -> BTreeSet<&'a str> {
    let (mut found, mut queue) = (BTreeSet::new(), vec![module]);
    while let Some(next) = queue.pop() {
        queue.extend(uses[next].iter().map(String::as_str).filter(|used| found.insert(*used)));
    }
    found
}

/// By module: the modules that it uses, without those below it, which belong to it.
fn module_uses() -> BTreeMap<String, BTreeSet<String>> {
    let mut uses = uses_with_children();
    uses.iter_mut().for_each(|(module, used)| used.retain(|other| !contains(module, other)));
    uses
}

/// By module: the modules that it uses. Without tests.
fn uses_with_children() -> BTreeMap<String, BTreeSet<String>> {
    let mut modules = BTreeMap::new();
    for (file, text) in sources().iter().filter(|(file, _)| !file.starts_with("bin/") && !is_test(file)) {
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib").replace('/', "::");
        modules.insert(if module == "lib" { String::new() } else { module }, absolute(file, text));
    }
    let imports: Imports = modules.iter().map(|(module, text)| (module.clone(), imported_names(text))).collect();
    let uses: BTreeMap<String, BTreeSet<String>> =
        modules.iter().map(|(module, text)| (module.clone(), used_modules(module, text, &imports))).collect();
    assert!(uses["ha::slots"].contains("ha::context"), "the imports were not found");
    uses
}

/// What differs as patronictl is in `ctl/patronictl`. No command of pgherdctl asks which program it is, and only the
/// entry of the CLI uses that directory.
#[test]
fn patronictl_has_its_own_directory() {
    let asking: Vec<String> = sources()
        .into_iter()
        .filter(|(file, text)| !is_test(file) && text.to_lowercase().contains("personality"))
        .filter_map(|(file, _)| {
            let is_topic = |name: &&str| ["args", "change", "output"].contains(name);
            Some(file.strip_prefix("ctl/")?.split(['/', '.']).find(|name| !is_topic(name))?.to_owned())
        })
        .collect();
    let allowed = "cluster_session complete context lib log patronictl personality report settings ui usage watch";
    assert_eq!(Vec::from_iter(BTreeSet::from_iter(asking)).join(" "), allowed);
    let is_inside = |module: &str| contains("ctl::patronictl", module);
    let mut users = module_uses();
    users.retain(|module, used| !is_inside(module) && used.iter().any(|other| is_inside(other)));
    assert!(users.is_empty(), "{:?}", users.keys());
}

#[test]
fn files_do_not_import_each_other() {
    let uses = uses_with_children();
    let reached: BTreeMap<&str, BTreeSet<&str>> =
        uses.keys().map(|module| (module.as_str(), reached_modules(module, &uses))).collect();
    let mut circles = BTreeSet::new();
    for (module, others) in reached.iter().filter(|(module, others)| others.contains(*module)) {
        circles.insert(others.iter().filter(|other| reached[*other].contains(module)).collect::<Vec<_>>());
    }
    assert!(circles.is_empty(), "files that import each other, directly or through others: {circles:#?}");
}

/// A backup may take hours, and its engine may hang. The loop only reads the summary that the worker `agent::backups`
/// publishes in the shared state, so it cannot wait for either.
#[test]
fn the_loop_does_not_use_the_backup_worker() {
    let uses = module_uses();
    let reached = reached_modules("agent::cycle::run", &uses);
    assert!(reached.contains("agent::cycle::executor") && reached.contains("ha::rules"), "{reached:?}");
    for module in ["agent::backups", "operations::runner", "ha::backup", "postgres::backup::backup_engine"] {
        assert!(uses.contains_key(module), "{module} has another name now");
        assert!(!reached.contains(module), "agent::cycle::run uses {module}, directly or through others");
    }
}

#[test]
fn directories_of_the_cli_import_only_what_they_may() {
    let mut broken = Vec::new();
    for (file, text) in sources() {
        let Some((layer @ ("ctl" | "answers"), path_in_ctl)) = file.split_once('/') else { continue };
        let rule = CTL.iter().find(|(directory, _)| file.starts_with(&format!("{directory}/")) && !is_test(&file));
        // The command's own file, or the directory of the same name.
        let command = path_in_ctl.strip_prefix("commands/").and_then(|name| name.split(['/', '.']).next());
        for path in names_below(&absolute(&file, &text), &format!("crate::{layer}::")) {
            let is_allowed = match (rule, command, path.strip_prefix("commands")) {
                (Some((_, allowed)), _, _) => allowed.iter().any(|allowed| path.starts_with(allowed)),
                (None, Some(command), Some(other)) => other.starts_with(&format!("::{command}")),
                (None, None, Some(_)) => {
                    ["lib.rs", "each_group.rs"].contains(&path_in_ctl) || path_in_ctl.starts_with("patronictl/")
                }
                (None, _, None) => true,
            };
            if !is_allowed {
                broken.push(format!("{file}: {path}"));
            }
        }
    }
    assert!(broken.is_empty(), "imports that a directory of the CLI may not have:\n{}", broken.join("\n"));
}

#[test]
fn layers_that_decide_are_pure() {
    let mut broken = Vec::new();
    for (file, text) in sources() {
        if matches!(layer(&file), Some("cluster" | "config" | "ha")) && !file.ends_with("tests.rs") {
            broken.extend(IMPURE.iter().filter(|name| text.contains(**name)).map(|name| format!("{file}: {name}")));
        }
    }
    assert!(broken.is_empty(), "impure names:\n{}", broken.join("\n"));
}

#[test]
fn some_crates_are_used_in_one_place_only() {
    let mut broken = Vec::new();
    for (file, text) in sources() {
        for (name, users) in CRATE_USERS {
            if text.contains(name) && !users.iter().any(|path| file.starts_with(path)) {
                broken.push(format!("{file}: {name}"));
            }
        }
    }
    assert!(broken.is_empty(), "crates that are used elsewhere:\n{}", broken.join("\n"));
}

/// Left to itself, each library has its own rules for certificates.
#[test]
fn every_client_has_its_tls_from_one_module() {
    let own = r"ClientConfig::builder|\.dangerous\(|TlsOptions|ClientTlsConfig|\bClient(Builder)?::(try_from|try_default|connect)\(";
    let more =
        r"reqwest::(get|Client::(new|default))\(|rustls_(client_config|https_connector|native_certs)|with_\w+_roots";
    let forbidden = Regex::new(&format!("{own}|{more}")).unwrap();
    let pairs = [
        ("Client::builder()", ".tls_backend_preconfigured("),
        ("HttpsConnectorBuilder::new()", ".with_tls_config("),
        ("S3Builder::", ".with_http_connector("),
    ];
    for (file, text) in sources().iter().filter(|(file, _)| !is_test(file) && *file != "io/tls.rs") {
        assert_eq!(forbidden.find(text).map(|found| found.as_str()), None, "{file}: use tls::client_config");
        for (builder, call) in pairs {
            assert_eq!(text.matches(builder).count(), text.matches(call).count(), "{file}: {builder} needs {call}");
        }
    }
}

/// A new variant must not fall into an arm that was written before it existed.
#[test]
fn rules_name_all_variants_of_an_enum() {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let names_variant = |arm: &str| {
        let pattern = arm.split("=>").next().unwrap().split(" if ").next().unwrap().trim_start_matches([' ', '|']);
        pattern.starts_with(char::is_uppercase) && pattern.contains("::")
    };
    let mut broken = Vec::new();
    for (file, text) in sources().iter().filter(|(file, _)| layer(file) == Some("ha") && !is_test(file)) {
        let lines: Vec<&str> = text.lines().collect();
        for (index, line) in lines.iter().enumerate().filter(|(_, line)| line.trim_start().starts_with("_ =>")) {
            let in_match = |other: &&&str| other.trim().is_empty() || indent(other) >= indent(line);
            let mut arms = lines[..index].iter().rev().take_while(in_match);
            if arms.any(|other| indent(other) == indent(line) && other.contains("=>") && names_variant(other)) {
                broken.push(format!("{file}:{}", index + 1));
            }
        }
    }
    assert!(broken.is_empty(), "`_` stands for variants of an enum; name them:\n{}", broken.join("\n"));
}

/// The macros evaluate their arguments only if the line is logged. Work in an argument would depend on the log level.
#[test]
fn log_lines_contain_no_work() {
    let macros = ["trace", "debug", "info", "warn", "error"];
    for (file, text) in sources() {
        for (at, opening) in
            text.match_indices("!(").filter(|(at, _)| macros.iter().any(|name| text[..*at].ends_with(name)))
        {
            let mut depth = 1_usize;
            let is_last = |letter: char| {
                depth = depth + usize::from(letter == '(') - usize::from(letter == ')');
                depth == 0
            };
            let arguments = text[at + opening.len()..].split(is_last).next().unwrap();
            assert!(!arguments.contains(".await"), "{file}: {arguments}");
        }
    }
}

/// A backup engine that hangs or fails must not change what the cluster does. Its state is only published.
#[test]
fn no_rule_depends_on_the_backups() {
    let field = Regex::new(r"\.backup\b").unwrap();
    let decides = |file: &str| layer(file) == Some("ha") && !is_test(file) && file != "ha/backup.rs";
    let users = sources().into_iter().filter(|(file, text)| decides(file) && field.is_match(text));
    assert_eq!(users.map(|(file, _)| file).collect::<Vec<_>>(), ["ha/publish.rs"]);
}

/// The name of the item that a line declares.
fn declared_name(line: &str) -> Option<&str> {
    let is_kind = |word: &str| ["fn", "struct", "enum", "trait", "type", "const", "static"].contains(&word);
    let is_modifier = |word: &&str| ["pub", "async"].contains(word) || word.starts_with("pub(") || word.ends_with(')');
    let mut words = line.split_whitespace().skip_while(is_modifier);
    words.next().filter(|word| is_kind(word))?;
    let name = words.find(|word| !is_kind(word))?.split(|c: char| !c.is_alphanumeric() && c != '_').next();
    name.filter(|name| !name.is_empty())
}

/// The compiler does not report unused public items. Items with the same name count as one.
#[test]
fn public_items_are_used() {
    let mut uses: BTreeMap<String, usize> = BTreeMap::new();
    let mut count = |text: &str| {
        for word in text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()) {
            *uses.entry(word.to_owned()).or_default() += 1;
        }
    };
    let sources = sources();
    sources.iter().filter(|(file, _)| !is_test(file)).for_each(|(_, text)| count(text));
    let mut queue = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("tests")];
    while let Some(path) = queue.pop() {
        if path.is_dir() {
            queue.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|e| e == "rs") {
            count(&fs::read_to_string(&path).unwrap());
        }
    }
    for (_, text) in sources.iter().filter(|(file, _)| !is_test(file)) {
        // A declaration is not a use.
        text.lines().filter_map(declared_name).for_each(|name| *uses.get_mut(name).unwrap() -= 1);
    }
    let mut unused = Vec::new();
    for (file, text) in sources.iter().filter(|(file, _)| !is_test(file)) {
        for (before, line) in text.lines().zip(text.lines().skip(1)) {
            // A hidden item stays because a released version has offered it.
            let is_public =
                line.trim_start().starts_with("pub") && !["#[cfg(test)]", "#[doc(hidden)]"].contains(&before.trim());
            let name = declared_name(line).filter(|name| is_public && uses[*name] == 0);
            unused.extend(name.map(|name| format!("{file}: {name}")));
        }
    }
    assert!(unused.is_empty(), "only unit tests use these, or nothing does:\n{}", unused.join("\n"));
}

/// The formatter does not wrap comments. Tables may be longer.
#[test]
fn comments_have_at_most_120_columns() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut queue, mut long) = (vec![root.join("src"), root.join("tests")], Vec::new());
    while let Some(path) = queue.pop() {
        if path.is_dir() {
            queue.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|e| e == "rs") {
            for (index, line) in fs::read_to_string(&path).unwrap().lines().enumerate() {
                let text = line.trim_start().strip_prefix("//").map(|text| text.trim_start_matches(['/', '!', ' ']));
                if line.chars().count() > 120 && text.is_some_and(|text| !text.starts_with('|')) {
                    long.push(format!("{}:{}", path.display(), index + 1));
                }
            }
        }
    }
    assert!(long.is_empty(), "wrap these comments:\n{}", long.join("\n"));
}

/// The ids of a page's sections, which code hosts and mdBook make from the headings.
fn section_ids(page: &str) -> BTreeSet<String> {
    let outside_of_code = page.split("```").step_by(2).flat_map(str::lines);
    let headings = outside_of_code.filter(|line| line.starts_with('#')).map(|line| line.trim_matches(['#', ' ']));
    let id = |heading: &str| heading.to_lowercase().replace(' ', "-");
    headings.map(|heading| id(heading).replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")).collect()
}

#[test]
fn links_of_the_documentation_work_on_a_code_host() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let link = Regex::new(r"\]\(([^)#]*)#?([^)]*)\)").unwrap();
    let (mut followed, mut broken) = (0, Vec::new());
    for directory in ["", ".github", "docs", "docs/reference", "docs/runbooks"].map(|it| root.join(it)) {
        let files = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
        for page in files.filter(|path| path.extension().is_some_and(|e| e == "md")) {
            let text = fs::read_to_string(&page).unwrap();
            for found in link.captures_iter(&text).filter(|found| !found[1].contains("://")) {
                let target = if found[1].is_empty() { page.clone() } else { directory.join(&found[1]) };
                let exists = match &found[2] {
                    "" => target.exists(),
                    section => fs::read_to_string(&target).is_ok_and(|text| section_ids(&text).contains(section)),
                };
                if !exists {
                    broken.push(format!("{}: {}", page.display(), &found[0][1..]));
                }
                followed += 1;
            }
        }
    }
    assert!(followed > 50, "the links were not found");
    assert!(broken.is_empty(), "links that lead nowhere:\n{}", broken.join("\n"));
}

#[test]
fn every_test_file_is_run() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut queue = ["programs", "servers", "simulator", "support"].map(|name| root.join(name)).to_vec();
    let mut missing = Vec::new();
    while let Some(dir) = queue.pop() {
        let parents = [dir.join("main.rs"), dir.join("mod.rs"), dir.with_extension("rs")];
        let parent: String = parents.iter().filter_map(|file| fs::read_to_string(file).ok()).collect();
        for path in fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()) {
            let is_file = path.extension().is_some_and(|e| e == "rs") && !parents.contains(&path);
            let is_declared = parent.contains(&format!("mod {};", path.file_stem().unwrap().display()));
            if (is_file || path.join("mod.rs").exists()) && !is_declared {
                missing.push(path.display().to_string());
            }
            queue.extend(path.is_dir().then_some(path));
        }
    }
    assert!(missing.is_empty(), "test files that nothing includes:\n{}", missing.join("\n"));
}
