//! Which crate may depend on which.
//!
//! ```text
//! protocol     <- all others
//! tree-config  <- sequencer, replica, client
//! sequencer, replica <- engine
//! all of these <- node, sim, bench
//! ```
//!
//! `model` shares nothing with what it is a model of.
//!
//! `sequencer`, `replica`, `client` and `storage-pm` never import one another. A runtime (tokio) belongs to those who own
//! sockets or threads; protocol and tree-config have it behind features. Only `bench` knows baselines. Development
//! dependencies keep the same rules, with one exception: protocol's and tree-config's own tests may run on a runtime.

use std::path::Path;
use std::{fs, io};

use toml::Value;

use crate::Finding;

struct Rule {
    /// The name of the crate without `flexlog-`.
    member: &'static str,
    /// Members that it may depend on.
    may_use: &'static [&'static str],
    /// Whether it may have a runtime.
    runtime: Runtime,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Runtime {
    Never,
    /// Only behind these features, and in its tests.
    Features(&'static [&'static str]),
    Yes,
}

/// A macro without dependencies, which any program may call.
const VERSION: &str = "flexlog-version";
/// Any crate may use the switch for planted bugs.
const PLANTED: &str = "flexlog-planted";
/// Every crate may use it in its tests.
const TESTKIT: &str = "flexlog-testkit";
const ALL: &[&str] = &[
    "protocol",
    "text",
    "tree-config",
    "storage-pm",
    "objects",
    "sequencer",
    "replica",
    "engine",
    "client",
    "admin",
    "console",
    "http",
    "kafka",
    "service",
    "server",
    "node",
    "functions",
    "cache",
    "history",
    "sim",
];

#[rustfmt::skip]
const RULES: &[Rule] = &[
    Rule { member: "protocol", may_use: &[], runtime: Runtime::Never },
    Rule { member: "net", may_use: &["protocol"], runtime: Runtime::Yes },
    Rule { member: "text", may_use: &["protocol"], runtime: Runtime::Never },
    Rule { member: "tree-config", may_use: &["protocol", "text"], runtime: Runtime::Features(&["embedded", "served", "raft", "etcd"]) },
    Rule { member: "storage-pm", may_use: &["protocol"], runtime: Runtime::Never },
    Rule { member: "objects", may_use: &["protocol"], runtime: Runtime::Yes },
    Rule { member: "sequencer", may_use: &["protocol", "tree-config"], runtime: Runtime::Never },
    Rule { member: "replica", may_use: &["protocol", "tree-config"], runtime: Runtime::Never },
    Rule { member: "engine", may_use: &["protocol", "tree-config", "sequencer", "replica"], runtime: Runtime::Never },
    Rule { member: "client", may_use: &["protocol", "tree-config"], runtime: Runtime::Yes },
    Rule { member: "c", may_use: &["client"], runtime: Runtime::Yes },
    Rule { member: "admin", may_use: &["protocol", "tree-config", "objects", "client"], runtime: Runtime::Yes },
    Rule { member: "service", may_use: &["protocol", "text", "client"], runtime: Runtime::Yes },
    Rule { member: "console", may_use: &["protocol", "text", "objects", "client", "admin", "service"], runtime: Runtime::Yes },
    Rule { member: "http", may_use: &["protocol", "tree-config", "client", "service"], runtime: Runtime::Yes },
    Rule { member: "kafka", may_use: &["protocol", "client", "admin", "service"], runtime: Runtime::Yes },
    Rule { member: "server", may_use: &["protocol", "text", "tree-config", "storage-pm", "objects", "sequencer", "replica", "engine", "client", "admin", "http", "kafka", "service"], runtime: Runtime::Yes },
    Rule { member: "node", may_use: ALL, runtime: Runtime::Yes },
    Rule { member: "functions", may_use: &["protocol", "text", "client", "server", "node", "service"], runtime: Runtime::Yes },
    Rule { member: "cache", may_use: &["cache-core", "protocol", "client", "server", "service"], runtime: Runtime::Yes },
    Rule { member: "cache-core", may_use: &[], runtime: Runtime::Never },
    Rule { member: "cache-sim", may_use: &["cache-core", "testkit"], runtime: Runtime::Never },
    Rule { member: "cache-web", may_use: &["cache-core"], runtime: Runtime::Never },
    Rule { member: "edge", may_use: &[], runtime: Runtime::Never },
    Rule { member: "edge-sim", may_use: &["edge", "history", "testkit"], runtime: Runtime::Never },
    Rule { member: "edge-fn", may_use: &[], runtime: Runtime::Never },
    Rule { member: "edge-node", may_use: &["edge", "protocol", "client", "server", "functions", "history", "service"], runtime: Runtime::Yes },
    Rule { member: "examples-hotel", may_use: &["edge-fn"], runtime: Runtime::Never },
    Rule { member: "bench-edge", may_use: &["edge-fn"], runtime: Runtime::Never },
    Rule { member: "sim", may_use: ALL, runtime: Runtime::Never },
    Rule { member: "fuzz", may_use: &["protocol", "storage-pm", "replica", "tree-config", "admin", "kafka", "cache-core"], runtime: Runtime::Yes },
    Rule { member: "version", may_use: &[], runtime: Runtime::Never },
    Rule { member: "history", may_use: &[], runtime: Runtime::Never },
    Rule { member: "planted", may_use: &[], runtime: Runtime::Never },
    Rule { member: "testkit", may_use: &["protocol", "storage-pm", "objects", "client", "history"], runtime: Runtime::Features(&["async", "cluster"]) },
    Rule { member: "model", may_use: &[], runtime: Runtime::Never },
    Rule { member: "bench", may_use: &["protocol", "storage-pm", "sequencer", "replica", "client", "server", "node", "functions", "cache", "testkit"], runtime: Runtime::Yes },
    Rule { member: "ci", may_use: &[], runtime: Runtime::Yes },
];

/// The crates that must not use randomness.
const WITHOUT_CHANCE: &[&str] = &["sequencer", "replica", "engine", "cache-core", "edge"];
/// What runs futures or owns sockets, and everything whose name begins so. Only a crate's runtime restricts these.
const RUNTIMES: &[&str] = &[
    "flexlog-net",
    "tokio",
    "async-std",
    "async-io",
    "smol",
    "mio",
    "quinn",
    "socket2",
    "hyper",
    "tonic",
    "etcd-client",
];
/// Where chance comes from.
const CHANCE: &[&str] = &["rand", "rand_core", "fastrand", "getrandom", "oorandom"];
/// What others keep records with: for comparison alone, and for the state that functions and caches have besides the log.
const BASELINES: &[&str] = &[
    "rocksdb",
    "librocksdb-sys",
    "rust-rocksdb",
    "sled",
    "redb",
    "fjall",
    "heed",
    "lmdb",
    "rusqlite",
    "raft",
    "raft-engine",
    "rdkafka",
    "async-nats",
    "redis",
    "tokio-postgres",
    "deadpool-postgres",
    "s2-sdk",
];

/// A dependency as a manifest states it.
struct Dependency<'a> {
    /// The crate, whatever it is called where it is used.
    package: &'a str,
    /// What it is called there.
    name: &'a str,
    section: String,
    optional: bool,
}

/// The full name of a crate.
fn package_of(member: &str) -> String {
    if member == "bench" { member.to_owned() } else { format!("flexlog-{member}") }
}

fn is_one_of(package: &str, list: &[&str]) -> bool {
    list.iter().any(|item| package == *item || package.starts_with(&format!("{item}-")))
}

fn read(path: &Path) -> io::Result<Value> {
    let text = fs::read_to_string(path).map_err(|e| io::Error::other(format!("{}: {e}", path.display())))?;
    text.parse().map(Value::Table).map_err(|e| io::Error::other(format!("{}: {e}", path.display())))
}

/// The keys and values of a table; none of anything else.
fn entries(table: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    table.and_then(Value::as_table).into_iter().flatten()
}

/// The strings of an array; none of anything else.
fn strings(array: Option<&Value>) -> impl Iterator<Item = &str> {
    array.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str)
}

/// Checks the manifests of the workspace at `root`.
///
/// # Errors
/// A manifest that cannot be read.
pub fn check(root: &Path) -> io::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let top = read(&root.join("Cargo.toml"))?;
    let workspace = |key| top.get("workspace")?.get(key);
    let members: Vec<&str> = strings(workspace("members")).collect();
    if members.is_empty() {
        findings.push(Finding::new("Cargo.toml", 0, "the workspace has no members: there is nothing to check"));
    }
    for member in &members {
        let file = format!("{member}/Cargo.toml");
        let manifest = read(&root.join(&file))?;
        let package = manifest.get("package").and_then(|package| package.get("name")?.as_str());
        match RULES.iter().find(|rule| package == Some(&package_of(rule.member))) {
            Some(rule) => check_member(rule, &file, &manifest, workspace("dependencies"), &mut findings),
            None => findings.push(Finding::new(&file, 0, format!("no rule says what '{member}' may use: add one"))),
        }
    }
    Ok(findings)
}

fn check_member(rule: &Rule, file: &str, manifest: &Value, shared: Option<&Value>, findings: &mut Vec<Finding>) {
    let mut wrong = |what: String| findings.push(Finding::new(file, 0, what));
    let own = package_of(rule.member);
    for Dependency { package, name, section, optional } in dependencies(manifest, shared) {
        let of_tests = section.ends_with("dev-dependencies");
        let internal = RULES.iter().find(|other| package_of(other.member) == package);
        let is_allowed =
            [VERSION, PLANTED].contains(&package) || RUNTIMES.contains(&package) || (of_tests && package == TESTKIT);
        if !is_allowed && internal.is_some_and(|other| !rule.may_use.contains(&other.member)) {
            wrong(format!("[{section}] '{own}' must not use '{package}'"));
        }
        if is_one_of(package, BASELINES) && !matches!(rule.member, "bench" | "functions" | "cache") {
            wrong(format!("[{section}] '{package}' is a baseline: only 'bench' may use it"));
        }
        if is_one_of(package, CHANCE) && WITHOUT_CHANCE.contains(&rule.member) {
            wrong(format!("[{section}] '{own}' must not use '{package}': chance comes in as an input"));
        }
        if is_one_of(package, RUNTIMES) {
            match rule.runtime {
                Runtime::Yes => {}
                Runtime::Features(_) if of_tests => {}
                Runtime::Features(allowed) => {
                    let those = allowed.join("' or '");
                    if !optional {
                        wrong(format!("[{section}] '{package}' must be optional, behind the feature '{those}'"));
                    }
                    let turns_on = |item: &str| item == format!("dep:{name}") || item.starts_with(&format!("{name}/"));
                    for other in features_with(manifest, turns_on).filter(|other| !allowed.contains(other)) {
                        wrong(format!("the feature '{other}' turns on '{package}': only '{those}' may"));
                    }
                }
                Runtime::Never => wrong(format!("[{section}] '{own}' must not use '{package}'")),
            }
        }
    }
}

/// All dependencies of a manifest, of every section and platform. `shared` are those of the workspace.
fn dependencies<'a>(manifest: &'a Value, shared: Option<&'a Value>) -> Vec<Dependency<'a>> {
    let platforms = entries(manifest.get("target")).map(|(name, table)| (format!("target.{name}."), table));
    let mut all = Vec::new();
    for (prefix, table) in [(String::new(), manifest)].into_iter().chain(platforms) {
        for section in ["dependencies", "dev-dependencies", "build-dependencies"] {
            for (name, value) in entries(table.get(section)) {
                let is_set = |key| value.get(key).and_then(Value::as_bool) == Some(true);
                let inherited = |key| shared.filter(|_| is_set("workspace"))?.get(name)?.get(key);
                all.push(Dependency {
                    package: value.get("package").or(inherited("package")).and_then(Value::as_str).unwrap_or(name),
                    name,
                    section: format!("{prefix}{section}"),
                    optional: is_set("optional"),
                });
            }
        }
    }
    all
}

/// The features that have an item that is `wanted`, by themselves.
fn features_with(manifest: &Value, wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = &str> {
    let with = entries(manifest.get("features")).filter(move |(_, items)| strings(Some(*items)).any(&wanted));
    with.map(|(feature, _)| feature.as_str())
}
