//! Forward: a cache keeps showing what it has shown, unless it reports a refusal or a rewind.

use super::Check;
use super::Invariant::Forward;
use crate::commits::CommitSet;

pub(crate) fn check(client: usize, before: CommitSet, now: CommitSet) -> Check {
    Forward.require((before - now).is_empty(), || format!("cache {client} no longer shows {:?}", before - now))
}
