//! Tells effects that have changed places from effects whose arguments have only changed.
//!
//! Another hash of arguments proves nothing: the code may have been corrected, or an SDK may hash otherwise. The proof
//! of another order is a hash that a replay takes from one position and gives to another.

use std::collections::BTreeSet;

/// The outcome of a comparison, with a text for operators.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Same,
    Changed(String),
    Swapped(String),
}

/// The differences between one replay and its record, as names and hashes of effects.
#[derive(Default)]
pub(crate) struct Order {
    /// The record has them where the replay has others.
    displaced: BTreeSet<(String, u32)>,
    /// The replay has them where the record has others, or none.
    unexpected: BTreeSet<(String, u32)>,
}

impl Order {
    /// Whether a later effect may still prove another order, so that none may begin before it is compared.
    pub fn is_in_doubt(&self) -> bool {
        !self.displaced.is_empty()
    }

    /// Compares an effect within the record. A hash of 0 is unknown.
    pub fn compare(&mut self, name: &str, recorded: u32, replayed: u32) -> Verdict {
        if replayed == 0 || replayed == recorded {
            return Verdict::Same;
        }
        self.unexpected.insert((name.to_owned(), replayed));
        if recorded == 0 {
            return self.check_new(name, replayed);
        }
        let recorded = (name.to_owned(), recorded);
        let has_moved = self.unexpected.contains(&recorded);
        self.displaced.insert(recorded);
        if has_moved || self.is_displaced(name, replayed) { swapped(name) } else { changed(name) }
    }

    /// Checks an effect beyond the record.
    pub fn check_new(&self, name: &str, hash: u32) -> Verdict {
        if self.is_displaced(name, hash) { swapped(name) } else { Verdict::Same }
    }

    fn is_displaced(&self, name: &str, hash: u32) -> bool {
        self.is_in_doubt() && self.displaced.contains(&(name.to_owned(), hash))
    }
}

fn changed(name: &str) -> Verdict {
    Verdict::Changed(format!(
        "its effect '{name:.200}' has other arguments than in its journal, and gets the recorded result: unless the \
         code was changed on purpose, make effects in a fixed order, and give inputs no generated defaults"
    ))
}

fn swapped(name: &str) -> Verdict {
    Verdict::Swapped(format!(
        "its effects '{name:.200}' come in another order in a replay, so one would get another effect's result: sort \
         what the function loops over, and make random choices in an effect"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The position at which a replay is stopped.
    fn proof(recorded: &[u32], replayed: &[u32]) -> Option<usize> {
        let mut order = Order::default();
        replayed.iter().enumerate().position(|(nth, hash)| {
            let verdict = match recorded.get(nth) {
                Some(recorded) => order.compare("fetch", *recorded, *hash),
                None => order.check_new("fetch", *hash),
            };
            matches!(verdict, Verdict::Swapped(_))
        })
    }

    #[test]
    fn only_a_hash_that_changes_places_is_proof() {
        assert_eq!(proof(&[1, 2], &[2, 1]), Some(1));
        assert_eq!(proof(&[1, 2], &[2, 3, 1]), Some(1));
        assert_eq!(proof(&[1], &[2, 3, 1]), Some(2));
        // The first effect was still running, and has no record.
        assert_eq!(proof(&[0, 2], &[2, 1]), Some(1));
        // The code was corrected after two rounds of a loop.
        assert_eq!(proof(&[1, 1, 2], &[2, 2, 2, 2]), None);
        assert_eq!(proof(&[1, 2], &[3, 4, 5]), None);
        assert_eq!(proof(&[1, 2], &[0, 0, 1]), None);
    }
}
