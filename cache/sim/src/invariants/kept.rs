//! Kept: a transaction that was reported as saved is visible after each start, unless the user was told that it was
//! refused or lost. From there on Forward keeps it, and Live brings it to every site.

use super::Check;
use super::Invariant::Kept;
use crate::commits::CommitSet;

pub(crate) fn check(client: usize, promised: CommitSet, shown: CommitSet) -> Check {
    Kept.require((promised - shown).is_empty(), || format!("cache {client} starts without {:?}", promised - shown))
}
