//! Forward: what a cache has shown it goes on to show, unless it says that it was refused or rewound.

use super::Check;
use super::Invariant::Forward;
use crate::acts::Acts;

pub(crate) fn check(client: usize, before: Acts, now: Acts) -> Check {
    Forward.require((before - now).is_empty(), || format!("cache {client} no longer shows {:?}", before - now))
}
