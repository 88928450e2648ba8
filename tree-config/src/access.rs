//! The access control [`Policy`], and the [`Change`]s to it.
//!
//! The policy is one record, so every process sees a change atomically. It stores only the hashes of tokens. A cluster
//! has no policy until rights are first turned on; from then on its metadata has a format version that programs without
//! access control refuse.

mod change;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU64;

pub use flexlog_protocol::access::Scope;
use serde::{Deserialize, Serialize};
use unicode_normalization::UnicodeNormalization as _;

pub use self::change::{Change, ChangeError};
pub use self::store::{change, policy};

/// The principal whose roles apply to every client, with or without a token.
pub const ANYONE: &str = "anyone";
/// The principal of the cluster's own processes, and of the node key. It may do everything.
pub const NODE: &str = "node";
/// The principal that is made an admin when rights are turned on.
pub const ADMIN: &str = "admin";
/// The maximum number of tokens. With the next two limits it keeps the policy below etcd's limit of 1.5 MiB.
pub const MAX_TOKENS: usize = 2048;
/// The maximum number of principal and scope pairs with roles.
pub const MAX_GRANTS: usize = 1024;
/// The maximum number of principals and scopes with limits.
pub const MAX_LIMITS: usize = 256;

/// What a principal may do with the colors of a scope.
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
    /// All roles.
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

/// Roles by the colors that they apply to.
pub type Grants = BTreeMap<Scope, BTreeSet<Role>>;

/// The stored attributes of an access token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRecord {
    /// The principal that it authenticates.
    pub principal: String,
    /// Creation time, in seconds since 1970.
    pub created: u64,
    /// Expiry time, in seconds since 1970.
    pub expires: Option<u64>,
}

/// The limits of a principal, or of all users of a scope together, at each process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limit {
    /// Appended records and other requests per second.
    pub rate: Option<NonZeroU64>,
    /// Appended bytes per second.
    pub bytes: Option<NonZeroU64>,
    /// Concurrent connections. For principals only.
    pub connections: Option<NonZeroU64>,
    /// Sessions per shard. For principals only.
    pub sessions: Option<NonZeroU64>,
}

/// What a limit applies to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// One principal, across all colors.
    Principal(String),
    /// The colors of a scope, across all principals.
    #[serde(rename = "prefix")]
    Colors(Scope),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Principal(name) => write!(f, "principal '{name}'"),
            Self::Colors(scope) => f.write_str(&flexlog_protocol::quota::scope_subject_text(scope)),
        }
    }
}

/// A cluster's tokens, roles and limits. Unknown fields are refused, because they may be restrictions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// Incremented by each change.
    pub version: u64,
    /// Whether rights are checked.
    pub is_on: bool,
    /// The version in which rights were last turned on or off.
    pub since: u64,
    /// Tokens by their SHA-256, in hexadecimal.
    pub tokens: BTreeMap<String, TokenRecord>,
    /// Roles by principal.
    pub grants: BTreeMap<String, Grants>,
    /// The configured limits. Each has at least one field set.
    pub limits: Vec<(Subject, Limit)>,
}

/// The access mode that a cluster is started with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessMode {
    /// Rights are turned on, if they are off.
    Rights,
    /// While rights are off, anyone who can reach an address has full access, even beyond loopback.
    Open,
}

/// The short id of the token with this hash.
#[must_use]
pub fn token_id(hash: &str) -> &str {
    hash.get(..12).unwrap_or(hash)
}

/// Normalizes a prefix or color name to Unicode NFC for comparison, since every form of a name finds its color.
#[must_use]
pub fn composed(text: &str) -> String {
    text.nfc().collect()
}
