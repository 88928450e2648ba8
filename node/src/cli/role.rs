//! `flexlog role` and `flexlog limit`: what principals may do, and how much.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use clap::{Args, Subcommand};
use flexlog_server::access::audit::roles_text;
use flexlog_text::amount;
use flexlog_tree_config::access::{Change, Limit, Role, Subject};
use serde_json::json;

use super::amount::of_bytes;
use super::{Common, Stop, rights};

/// Commands of `flexlog role`.
#[derive(Subcommand)]
pub(crate) enum RoleCommand {
    /// Grant a principal roles on the colors with a prefix.
    Grant(GrantArgs),
    /// Revoke roles that were granted on this prefix, and close the principal's connections.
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
    /// The prefix of the color names, such as shop/; '*' for all colors.
    #[arg(value_parser = prefix)]
    prefix: String,
    #[command(flatten)]
    common: Common,
}

fn roles(text: &str) -> Result<BTreeSet<Role>, String> {
    let role = |word: &str| Role::ALL.into_iter().find(|role| role.to_string().eq_ignore_ascii_case(word.trim()));
    let unknown = |word: &str| format!("invalid role '{word}': expected read, append, trim or admin");
    text.split(',').map(|word| role(word).ok_or_else(|| unknown(word))).collect()
}

/// Parses a prefix. A trailing `*` is optional.
fn prefix(text: &str) -> Result<String, &'static str> {
    match text.strip_suffix('*').unwrap_or(text) {
        _ if text.trim().is_empty() => Err("it is empty: write '*' for all colors"),
        prefix if prefix.contains('*') => Err("'*' is allowed only at the end of a prefix"),
        prefix => Ok(prefix.to_owned()),
    }
}

/// The roles of a principal on one prefix.
pub(super) struct Row {
    pub(super) prefix: String,
    pub(super) roles: BTreeSet<Role>,
}

impl Row {
    pub(super) fn roles_text(&self) -> String {
        roles_text(&self.roles)
    }
}

/// Roles, each with its prefix, by prefix.
pub(super) fn rows(roles: Vec<(String, Role)>) -> Vec<Row> {
    let mut by_prefix: BTreeMap<String, BTreeSet<Role>> = BTreeMap::new();
    roles.into_iter().for_each(|(prefix, role)| _ = by_prefix.entry(prefix).or_default().insert(role));
    by_prefix.into_iter().map(|(prefix, roles)| Row { prefix, roles }).collect()
}

async fn change(common: &Common, change: Change, done: String) -> Result<(), Stop> {
    let version = rights::change(common, change).await?;
    common.output().result(&json!({ "version": version }), [done])
}

pub(crate) async fn run(command: RoleCommand) -> Result<(), Stop> {
    match command {
        RoleCommand::Grant(GrantArgs { principal, roles, prefix, common }) => {
            let done = format!("granted {} on {prefix}* to '{principal}'", roles_text(&roles));
            change(&common, Change::Grant { principal, prefix, roles }, done).await
        }
        RoleCommand::Revoke(GrantArgs { principal, roles, prefix, common }) => {
            let done = format!("revoked {} on {prefix}* from '{principal}'", roles_text(&roles));
            change(&common, Change::Revoke { principal, prefix, roles }, done).await
        }
        RoleCommand::List(common) => {
            let policy = rights::policy(&common).await?;
            let items = policy.grants.iter().flat_map(|(principal, grants)| {
                grants.iter().map(move |(prefix, roles)| {
                    let object = json!({ "principal": principal, "roles": roles, "prefix": prefix });
                    (object, [principal.clone(), roles_text(roles), format!("{prefix}*")])
                })
            });
            rights::list(&common, ["PRINCIPAL", "ROLES", "COLORS"], items)
        }
    }
}

/// Commands of `flexlog limit`.
#[derive(Subcommand)]
pub(crate) enum LimitCommand {
    /// Set per-process limits for a principal, or for all users of a prefix together. Omitted limits are unchanged.
    Set {
        #[command(flatten)]
        of: SubjectArgs,
        #[command(flatten)]
        bounds: Bounds,
        #[command(flatten)]
        common: Common,
    },
    /// Remove all limits of a principal or a prefix.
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
    /// The prefix of the color names; '*' for all colors.
    #[arg(long, value_parser = prefix)]
    prefix: Option<String>,
}

impl SubjectArgs {
    fn subject(self) -> Subject {
        self.principal.map_or_else(|| Subject::Prefix(self.prefix.unwrap_or_default()), Subject::Principal)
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
            let of = of.subject();
            change(&common, Change::RemoveLimit(of.clone()), format!("removed the limit of {of}")).await
        }
        LimitCommand::List(common) => {
            let items = rights::policy(&common).await?.limits.into_iter().map(|(of, limit)| {
                let mut object = json!(limit);
                (object["principal"], object["prefix"]) = match &of {
                    Subject::Principal(name) => (json!(name), json!(null)),
                    Subject::Prefix(prefix) => (json!(null), json!(prefix)),
                };
                let count = |bound: Option<NonZeroU64>| bound.map_or_else(|| "-".to_owned(), |bound| bound.to_string());
                let bytes = limit.bytes.map_or_else(|| "-".to_owned(), of_bytes);
                (object, [of.to_string(), count(limit.rate), bytes, count(limit.connections), count(limit.sessions)])
            });
            rights::list(&common, ["OF", "RATE/S", "BYTES/S", "CONNECTIONS", "SESSIONS"], items)
        }
    }
}
