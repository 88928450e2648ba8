//! What the commands for rights ask of a node, and what it replies, as JSON.

use flexlog_tree_config::access::{Change, Role};
use serde::{Deserialize, Serialize};

use super::audit::Query;

/// A command. Each says what its reply is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Command {
    /// [`Standing`]. For everybody.
    Show,
    /// The version of the policy that the process goes by, once that is this one or after a while. For everybody.
    Await(u64),
    /// [`Prepared`], once the process has a node key.
    Prepare,
    /// The policy, as the metadata has it.
    Policy,
    /// The version of the policy after the change.
    Change(Change),
    /// Entries of the process's audit log, the oldest first.
    Audit(Query),
}

/// Who the caller is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Standing {
    pub is_on: bool,
    pub principal: String,
    /// Each with its prefix.
    pub roles: Vec<(String, Role)>,
}

/// A process that is ready for rights.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Prepared {
    /// The file of its node key.
    pub key_file: String,
    /// Of that key, where the processes know each other by it.
    pub fingerprint: Option<u64>,
}
