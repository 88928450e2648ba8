//! Reserves the names that a restore will fill, so that no client creates one of them first.
//!
//! Each operation is safe to repeat after a commit in doubt.

use flexlog_protocol::Epoch;
use flexlog_protocol::checksum::crc32c;
use serde::{Deserialize, Serialize};

use super::tree::mix;
use super::{OperationError, update};
use crate::access::composed;
use crate::key::Key;
use crate::metadata::Metadata;
use crate::record::ClusterRecord;

/// The size of a filter: one 64-bit word for each name, within these bounds. The largest fits into a request.
const MIN_WORDS: usize = 16;
const MAX_WORDS: usize = 1024;
/// The most reservations.
const MAX_RESERVATIONS: usize = 64;
/// The bits that each name sets.
const HASHES: u64 = 6;

/// A set of color names, as a Bloom filter, because it must fit into the cluster's record. A false positive only delays
/// the creation of another color.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reservation {
    name: String,
    words: Vec<u64>,
}

impl Reservation {
    /// The set of these names; `None` if there are none.
    #[must_use]
    pub fn of(names: &[&str]) -> Option<Self> {
        let mut words = vec![0; names.len().clamp(MIN_WORDS, MAX_WORDS)];
        for name in names {
            for (index, mask) in bits(name, words.len()) {
                words[index] |= mask;
            }
        }
        Some(Self { name: (*names.last()?).to_owned(), words })
    }

    /// The last of its names, by which an operator refers to it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether all its names are among these.
    #[must_use]
    pub fn is_within<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> bool {
        let mut rest = self.words.clone();
        for (index, mask) in names.into_iter().flat_map(|name| bits(name, self.words.len())) {
            rest.get_mut(index).into_iter().for_each(|word| *word &= !mask);
        }
        rest.iter().all(|word| *word == 0)
    }

    /// Whether it has this name, in any Unicode normalization form.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        let is_set = |(index, mask): (usize, u64)| self.words.get(index).is_some_and(|word| word & mask != 0);
        self.name == name || bits(name, self.words.len()).all(is_set)
    }
}

/// A name's bits in a filter of `words` words, each as an index and a mask.
fn bits(name: &str, words: usize) -> impl Iterator<Item = (usize, u64)> + use<> {
    let seed = u64::from(crc32c(composed(name).as_bytes())) * HASHES;
    (seed..seed + HASHES).map(mix).map(move |hash| ((hash >> 32) as usize % words.max(1), 1 << (hash % 64)))
}

/// Reserves names, and makes every color that is created from now on continue above the epoch `above`.
///
/// # Errors
/// [`OperationError::Transfer`] if there are too many reservations; read and commit errors.
pub async fn reserve_names(store: &dyn Metadata, names: &Reservation, above: Epoch) -> Result<(), OperationError> {
    let reserved = |cluster: ClusterRecord| {
        let mut all = cluster.reservations();
        all.retain(|known| known != names);
        all.push(names.clone());
        if all.len() > MAX_RESERVATIONS || all.iter().map(|known| known.words.len()).sum::<usize>() > 4 * MAX_WORDS {
            let why = "too many restores are unfinished: wait for them, or cancel those that `flexlog status` names";
            return Err(OperationError::Transfer { name: names.name.clone(), why: why.to_owned() });
        }
        let epoch = cluster.restored_epoch().max(above);
        Ok(cluster.with_reservations(all).with_restored_epoch(epoch))
    };
    update(store, Key::Cluster, reserved).await.map(drop)
}

/// Removes a reservation.
///
/// # Errors
/// A read or the commit failed.
pub async fn release_names(store: &dyn Metadata, names: &Reservation) -> Result<(), OperationError> {
    let released = |cluster: ClusterRecord| {
        let mut all = cluster.reservations();
        all.retain(|known| known != names);
        Ok(cluster.with_reservations(all))
    };
    update(store, Key::Cluster, released).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_of_some_names_does_not_own_the_reservation_of_all() {
        let all = Reservation::of(&["a", "z"]).unwrap();
        assert!(all.is_within(["a", "b", "z"]) && !all.is_within(["z"]));
    }

    #[test]
    fn a_reservation_has_all_its_names_and_few_others() {
        for (count, most_false) in [(1, 0), (1000, 0), (10_000, 550)] {
            let names = Vec::from_iter((0..count).map(|nth| format!("caf\u{e9}/{nth}")));
            let reservation = Reservation::of(&Vec::from_iter(names.iter().map(String::as_str))).unwrap();
            let has = |nth: &u32| reservation.contains(&format!("cafe\u{301}/{nth}"));
            assert_eq!((0..count).filter(has).count(), names.len());
            assert!((count..count + 10_000).filter(has).count() <= most_false, "{count}");
        }
    }
}
