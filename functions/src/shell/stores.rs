//! Limits and messages that the state stores share.

#[cfg(test)]
pub(super) mod full_disk;
#[cfg(any(feature = "postgres", feature = "valkey"))]
mod servers;

#[cfg(any(feature = "postgres", feature = "valkey"))]
pub(super) use self::servers::*;

/// The most deleted cells, and the most expired ones, that an advance removes after it has written `written` cells.
///
/// The bound keeps an advance short after a long downtime. It grows with the writes, so removal keeps up with them.
pub(super) fn removal_limit(written: usize) -> usize {
    10_000 + written
}

/// The message for a store that another release has written.
pub(super) fn other_format(found: impl std::fmt::Display, known: impl std::fmt::Display) -> String {
    format!("it has format {found}, and this program knows {known}: use a release as new as the one that wrote it")
}
