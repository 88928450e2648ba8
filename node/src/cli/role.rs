//! `flexlog role` and `flexlog limit`: what principals may do, and how much.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use clap::{Args, Subcommand};
use flexlog_server::access::audit::roles_text;
use flexlog_server::access::command::Command;
use flexlog_text::amount;
use flexlog_tree_config::access::{Change, Limit, Policy, Role, Scope, Subject};
use serde_json::json;

use super::amount::of_bytes;
use super::{Common, Stop, rights};

/// Commands of `flexlog role`.
#[derive(Subcommand)]
pub(crate) enum RoleCommand {
    /// Grant a principal roles on a color, or on the colors with a prefix.
    Grant(GrantArgs),
    /// Revoke roles that were granted on this name or prefix, and close the principal's connections.
    Revoke(GrantArgs),
    /// List the granted roles.
    #[command(alias = "ls")]
    List(Common),
}

/// Arguments of `flexlog role grant` and `revoke`.
#[derive(Args)]
pub(crate) struct GrantArgs {
    /// The principal of a token or certificate, or `anyone` for all clients, even without a token.
    principal: String,
    /// A comma-separated list of read, append, trim and admin.
    #[arg(value_parser = roles)]
    roles: BTreeSet<Role>,
    /// A color's name, or a prefix that ends in '/', '.' or '*', such as shop/; '*' for all colors.
    #[arg(value_parser = scope)]
    colors: Scope,
    #[command(flatten)]
    common: Common,
}

fn roles(text: &str) -> Result<BTreeSet<Role>, String> {
    let role = |word: &str| Role::ALL.into_iter().find(|role| role.to_string().eq_ignore_ascii_case(word.trim()));
    let unknown = |word: &str| format!("invalid role '{word}': expected read, append, trim or admin");
    text.split(',').map(|word| role(word).ok_or_else(|| unknown(word))).collect()
}

/// Parses a scope as users write it. By default clap would take `From<String>`, which decodes the stored form.
fn scope(text: &str) -> Result<Scope, &'static str> {
    text.parse()
}

/// The roles of a principal in one scope.
pub(super) struct Row {
    pub(super) scope: Scope,
    pub(super) roles: BTreeSet<Role>,
}

impl Row {
    pub(super) fn roles_text(&self) -> String {
        roles_text(&self.roles)
    }

    pub(super) fn json(&self) -> serde_json::Value {
        json!({ "roles": self.roles, "colors": self.scope.to_string(), "prefix": self.scope.text() })
    }
}

/// Groups roles by their scopes.
pub(super) fn rows(roles: Vec<(Scope, Role)>) -> Vec<Row> {
    let mut by_scope: BTreeMap<Scope, BTreeSet<Role>> = BTreeMap::new();
    for (scope, role) in roles {
        by_scope.entry(scope).or_default().insert(role);
    }
    by_scope.into_iter().map(|(scope, roles)| Row { scope, roles }).collect()
}

async fn change(common: &Common, change: Change, done: String) -> Result<(), Stop> {
    let version = rights::change(common, change).await?;
    common.output().result(&json!({ "version": version }), [done])
}

/// Removes what the policy has for a scope. For a name that includes `NAME*`, which would still cover the name, and is
/// what 0.1.3 stored for it. `removal` gives the change and its report.
async fn remove(common: &Common, scope: Scope, removal: impl Fn(Scope) -> (Change, String)) -> Result<(), Stop> {
    let mut removals = Vec::new();
    if scope.is_exact() {
        let policy: Policy = rights::ask(&common.connect().await?, &Command::Policy).await?;
        removals.extend([scope.clone(), Scope::prefix(scope.text())].map(&removal));
        removals.retain(|(change, _)| policy.changed(change, 0).is_ok());
        if removals.is_empty() {
            policy.changed(&removal(scope).0, 0)?;
        }
    } else {
        removals.push(removal(scope));
    }
    let mut version = 0;
    let mut lines = Vec::new();
    for (change, done) in removals {
        version = rights::change(common, change).await?;
        lines.push(done);
    }
    common.output().result(&json!({ "version": version }), lines)
}

pub(crate) async fn run(command: RoleCommand) -> Result<(), Stop> {
    match command {
        RoleCommand::Grant(GrantArgs { principal, roles, colors: scope, common }) => {
            let done = format!("granted {} on {scope} to '{principal}'", roles_text(&roles));
            change(&common, Change::Grant { principal, scope, roles }, done).await
        }
        RoleCommand::Revoke(GrantArgs { principal, roles, colors, common }) => {
            let revocation = |scope| {
                let done = format!("revoked {} on {scope} from '{principal}'", roles_text(&roles));
                (Change::Revoke { principal: principal.clone(), scope, roles: roles.clone() }, done)
            };
            remove(&common, colors, revocation).await
        }
        RoleCommand::List(common) => {
            let policy = rights::policy(&common).await?;
            let items = policy.grants.into_iter().flat_map(|(principal, grants)| {
                grants.into_iter().map(move |(scope, roles)| {
                    let row = Row { scope, roles };
                    let mut object = row.json();
                    object["principal"] = json!(principal);
                    (object, [principal.clone(), row.roles_text(), row.scope.to_string()])
                })
            });
            rights::list(&common, ["PRINCIPAL", "ROLES", "COLORS"], items)
        }
    }
}

/// Commands of `flexlog limit`.
#[derive(Subcommand)]
pub(crate) enum LimitCommand {
    /// Set per-process limits for a principal, or for all users of some colors together. Omitted limits are unchanged.
    Set {
        #[command(flatten)]
        of: SubjectArgs,
        #[command(flatten)]
        bounds: Bounds,
        #[command(flatten)]
        common: Common,
    },
    /// Remove all limits of a principal, a name or a prefix.
    Remove {
        #[command(flatten)]
        of: SubjectArgs,
        #[command(flatten)]
        common: Common,
    },
    /// List the limits.
    #[command(alias = "ls")]
    List(Common),
}

/// What a limit is of.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub(crate) struct SubjectArgs {
    /// The principal, across all its connections.
    #[arg(long, value_name = "NAME")]
    principal: Option<String>,
    /// A prefix that ends in '/', '.' or '*', or one color's name; '*' for all colors.
    #[arg(long, value_parser = scope)]
    prefix: Option<Scope>,
}

impl SubjectArgs {
    fn subject(self) -> Subject {
        self.principal.map_or_else(|| Subject::Colors(self.prefix.unwrap_or(Scope::ALL)), Subject::Principal)
    }
}

/// The bounds of a limit.
#[derive(Args)]
#[group(required = true)]
pub(crate) struct Bounds {
    /// The maximum number of appended records and other requests per second.
    #[arg(long, value_name = "N", value_parser = |text: &str| positive(amount::count(text)))]
    rate: Option<NonZeroU64>,
    /// The maximum bytes appended per second, such as 10MiB.
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| positive(amount::bytes(text)))]
    bytes: Option<NonZeroU64>,
    /// A principal's maximum concurrent connections [default: half of those that others leave free at a node].
    #[arg(long, value_name = "N", value_parser = |text: &str| positive(amount::count(text)))]
    connections: Option<NonZeroU64>,
    /// A principal's maximum sessions per shard; each appending client uses one [default: 32768].
    #[arg(long, value_name = "N", value_parser = |text: &str| positive(amount::count(text)))]
    sessions: Option<NonZeroU64>,
}

fn positive(amount: Result<u64, String>) -> Result<NonZeroU64, String> {
    NonZeroU64::new(amount?)
        .ok_or_else(|| "0 would allow nothing: revoke the role, or use `flexlog limit remove`".into())
}

pub(crate) async fn run_limit(command: LimitCommand) -> Result<(), Stop> {
    match command {
        LimitCommand::Set { of, bounds: Bounds { rate, bytes, connections, sessions }, common } => {
            let (of, limit) = (of.subject(), Limit { rate, bytes, connections, sessions });
            change(&common, Change::SetLimit(of.clone(), limit), format!("set the limit of {of}")).await
        }
        LimitCommand::Remove { of, common } => {
            let removal = |of: Subject| (Change::RemoveLimit(of.clone()), format!("removed the limit of {of}"));
            match of.subject() {
                Subject::Colors(scope) => remove(&common, scope, |scope| removal(Subject::Colors(scope))).await,
                principal @ Subject::Principal(_) => {
                    let (removal, done) = removal(principal);
                    change(&common, removal, done).await
                }
            }
        }
        LimitCommand::List(common) => {
            let items = rights::policy(&common).await?.limits.into_iter().map(|(of, limit)| {
                let mut object = json!(limit);
                (object["principal"], object["colors"], object["prefix"]) = match &of {
                    Subject::Principal(name) => (json!(name), json!(null), json!(null)),
                    Subject::Colors(scope) => (json!(null), json!(scope.to_string()), json!(scope.text())),
                };
                let count = |bound: Option<NonZeroU64>| bound.map_or_else(|| "-".to_owned(), |bound| bound.to_string());
                let bytes = limit.bytes.map_or_else(|| "-".to_owned(), of_bytes);
                (object, [of.to_string(), count(limit.rate), bytes, count(limit.connections), count(limit.sessions)])
            });
            rights::list(&common, ["OF", "RATE/S", "BYTES/S", "CONNECTIONS", "SESSIONS"], items)
        }
    }
}
