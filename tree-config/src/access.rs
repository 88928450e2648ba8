//! Who may do what: the [`Policy`], and the [`Change`]s to it.
//!
//! The policy is one record, so every process sees a change as a whole. It holds the hashes of tokens, never a token. A cluster has
//! none until rights are first turned on; from then on its record names a format that programs without rights refuse.

mod change;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization as _;

pub use self::change::{Change, ChangeError};
pub use self::store::{change, policy};

/// The principal whose roles everybody has, with a token or without.
pub const ANYONE: &str = "anyone";
/// The principal of the cluster's own processes, and of the node key. It may do everything.
pub const NODE: &str = "node";
/// The principal that is made an admin when rights are turned on.
pub const ADMIN: &str = "admin";
/// The most tokens. With the next two bounds it keeps the policy below the 1.5 MiB that etcd takes.
pub const MAX_TOKENS: usize = 2048;
/// The most pairs of a principal and a prefix that have roles.
pub const MAX_GRANTS: usize = 1024;
/// The most principals and prefixes that have limits.
pub const MAX_LIMITS: usize = 256;

/// What a principal may do with the colors of a prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Read and follow records.
    Read,
    /// Append records, and create colors.
    Append,
    /// Trim records and tags.
    Trim,
    /// All of these, set retention and delete colors. On all colors: also manage rights, and read the audit log.
    Admin,
}

impl Role {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Read, Self::Append, Self::Trim, Self::Admin];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Append => "append",
            Self::Trim => "trim",
            Self::Admin => "admin",
        })
    }
}

/// Roles by prefix of color names. The empty prefix is that of all colors.
pub type Grants = BTreeMap<String, BTreeSet<Role>>;

/// What is known of a token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRecord {
    /// Whose it is.
    pub principal: String,
    /// When it was made, in seconds since 1970.
    pub created: u64,
    /// From when on it is refused, in seconds since 1970.
    pub expires: Option<u64>,
}

/// How much a principal, or all who use a prefix together, may take of each process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    /// Records appended, and other requests, a second.
    pub rate: Option<NonZeroU64>,
    /// Bytes appended a second.
    pub bytes: Option<NonZeroU64>,
    /// Connections at once. Not of a prefix.
    pub connections: Option<NonZeroU64>,
    /// Sessions at a shard. Not of a prefix.
    pub sessions: Option<NonZeroU64>,
}

/// What a limit is of.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// A principal, with all colors.
    Principal(String),
    /// The colors of a prefix, with all principals.
    Prefix(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Principal(name) => write!(f, "principal '{name}'"),
            Self::Prefix(prefix) => write!(f, "colors '{prefix}*'"),
        }
    }
}

/// The rights of a cluster. A field that this program does not know may restrict something, so it is refused.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Counts its changes.
    pub version: u64,
    /// Whether rights are checked.
    pub is_on: bool,
    /// The version in which they were last turned on or off.
    pub since: u64,
    /// By the SHA-256 of each, in hex.
    pub tokens: BTreeMap<String, TokenRecord>,
    /// By principal.
    pub grants: BTreeMap<String, Grants>,
    /// None is without a bound.
    pub limits: Vec<(Subject, Limit)>,
}

/// What the operator says of a cluster at its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessMode {
    /// Rights are turned on, if they are off.
    Rights,
    /// While rights are off, everybody who reaches an address may do everything, beyond loopback too.
    Open,
}

/// The short name of the token with this hash.
#[must_use]
pub fn token_id(hash: &str) -> &str {
    hash.get(..12).unwrap_or(hash)
}

/// A prefix or a color's name in the form in which they are compared: a color is found by each form of its name.
#[must_use]
pub fn composed(text: &str) -> String {
    text.nfc().collect()
}
