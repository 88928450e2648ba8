//! The JSON requests and replies of the commands that administer rights.

use flexlog_tree_config::access::{Change, Role, Scope};
use serde::{Deserialize, Serialize};

use super::audit::Query;

/// An administrative command. Each variant describes its reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Command {
    /// Replies with the caller's [`CallerInfo`]. Needs no role.
    Show,
    /// Waits briefly until the process enforces this policy version, and replies with the version that it enforces.
    /// Needs no role.
    Await(u64),
    /// Creates the node key if necessary, and replies with [`Prepared`].
    Prepare,
    /// Replies with the policy stored in the metadata.
    Policy,
    /// Changes the policy, and replies with its new version.
    Change(Change),
    /// Replies with entries of the process's audit log, oldest first.
    Audit(Query),
    /// Replies with `true`. A node of 0.1.3 asks this before its HTTP port stores digests of idempotency keys.
    KnowsDigests,
}

/// The caller's principal and roles.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CallerInfo {
    pub is_on: bool,
    pub principal: String,
    /// Each role with the colors that it applies to.
    pub roles: Vec<(Scope, Role)>,
}

/// The reply of a process that is ready for rights to be turned on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Prepared {
    /// The path of its node key.
    pub key_file: String,
    /// The key's fingerprint, if the processes authenticate each other with it.
    pub fingerprint: Option<u64>,
}
