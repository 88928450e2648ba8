//! The operations of Kafka's ACLs that a caller's roles amount to, as bits.

use crate::Right;
use crate::session::Session;

/// What a response has if its request did not ask.
pub(super) const NOT_ASKED: i32 = i32::MIN;

const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;
const CREATE: i32 = 1 << 5;
const DELETE: i32 = 1 << 6;
const ALTER: i32 = 1 << 7;
const DESCRIBE: i32 = 1 << 8;
const CLUSTER_ACTION: i32 = 1 << 9;
const DESCRIBE_CONFIGS: i32 = 1 << 10;
const ALTER_CONFIGS: i32 = 1 << 11;
const IDEMPOTENT_WRITE: i32 = 1 << 12;

fn granted(session: &Session, color: Option<&str>, table: &[(Right, i32)]) -> i32 {
    let principal = session.principal();
    let allowed = table.iter().filter(|(right, _)| principal.as_ref().is_none_or(|it| it.may(*right, color)));
    allowed.fold(0, |all, (_, operations)| all | operations)
}

pub(super) fn on_topic(session: &Session, topic: &str) -> i32 {
    let table = [
        (Right::Describe, DESCRIBE | DESCRIBE_CONFIGS),
        (Right::Read, READ),
        (Right::Append, WRITE | CREATE),
        (Right::Manage, DELETE | ALTER | ALTER_CONFIGS),
    ];
    granted(session, Some(topic), &table)
}

pub(super) fn on_cluster(session: &Session) -> i32 {
    let anywhere = [(Right::Describe, DESCRIBE | DESCRIBE_CONFIGS), (Right::Append, IDEMPOTENT_WRITE)];
    let everywhere = [(Right::Append, CREATE), (Right::Manage, ALTER | ALTER_CONFIGS | CLUSTER_ACTION)];
    // Only a role on all colors covers the empty name.
    granted(session, None, &anywhere) | granted(session, Some(""), &everywhere)
}

/// For a group that the caller may describe.
pub(super) fn on_group(may_use: bool) -> i32 {
    if may_use { DESCRIBE | READ | DELETE } else { DESCRIBE }
}
