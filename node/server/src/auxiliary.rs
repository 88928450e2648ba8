//! An in-memory cache of auxiliary data: small values that clients attach to records, such as the state of a
//! materialized view as of that record.
//!
//! No guarantee depends on the presence of a value. Values are evicted under memory pressure, lost with the process and
//! unknown to other processes; a client that finds none recomputes it from the log. Trims therefore need no special
//! handling: the value of a trimmed record is no longer returned, and is evicted eventually.

use bytes::Bytes;
use flexlog_protocol::{Color, SeqNum};
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

/// Bytes charged for each value in addition to its length.
const OVERHEAD: u64 = 96;

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<(Color, SeqNum), Bytes> for Weight {
    fn weight(&self, _: &(Color, SeqNum), value: &Bytes) -> u64 {
        OVERHEAD + value.len() as u64
    }
}

/// A bounded cache of auxiliary values, by color and number.
pub(crate) struct Auxiliary(Option<Cache<(Color, SeqNum), Bytes, Weight>>);

impl Auxiliary {
    /// A cache of `bytes` bytes, including overhead; 0 turns it off.
    pub(crate) fn new(bytes: u64) -> Self {
        Self((bytes > 0).then(|| Cache::with_weighter(bytes, Weight)))
    }

    /// Stores `set` for a record, if it is given, and returns the record's current value.
    ///
    /// `trimmed` is the color's trim point: nothing is kept for trimmed records.
    pub(crate) fn get_or_set(
        &mut self,
        color: Color,
        number: SeqNum,
        set: Option<Bytes>,
        trimmed: Option<SeqNum>,
    ) -> Option<Bytes> {
        let cache = self.0.as_mut()?;
        if Some(number) <= trimmed {
            cache.remove(&(color, number));
            return None;
        }
        if let Some(value) = set {
            // Copy, because the value is a slice of the request's buffer and would keep all of it alive.
            cache.insert((color, number), Bytes::copy_from_slice(&value));
        }
        cache.get(&(color, number)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Epoch;

    const RED: Color = Color(1);

    fn n(counter: u32) -> SeqNum {
        SeqNum::new(Epoch(1), counter)
    }

    fn value(byte: u8) -> Option<Bytes> {
        Some(Bytes::from(vec![byte; 1000]))
    }

    #[test]
    fn each_record_has_its_own_latest_value() {
        let mut cache = Auxiliary::new(1 << 20);
        assert_eq!(cache.get_or_set(RED, n(1), None, None), None);
        assert_eq!(cache.get_or_set(RED, n(1), value(1), None), value(1));
        assert_eq!(cache.get_or_set(RED, n(1), value(2), None), value(2));
        assert_eq!(cache.get_or_set(RED, n(1), None, None), value(2));
        assert_eq!(
            (cache.get_or_set(RED, n(2), None, None), cache.get_or_set(Color(2), n(1), None, None)),
            (None, None)
        );
        assert_eq!(cache.get_or_set(RED, n(1), Some(Bytes::new()), None), Some(Bytes::new()), "empty is a value");
    }

    #[test]
    fn trimmed_records_have_no_value() {
        let mut cache = Auxiliary::new(1 << 20);
        cache.get_or_set(RED, n(1), value(1), None);
        cache.get_or_set(RED, n(2), value(2), None);
        assert_eq!(cache.get_or_set(RED, n(1), None, Some(n(1))), None);
        assert_eq!(cache.get_or_set(RED, n(1), value(1), Some(n(1))), None);
        assert_eq!(cache.get_or_set(RED, n(2), None, Some(n(1))), value(2));
    }

    #[test]
    fn the_cache_stays_within_its_capacity() {
        let capacity = 64 << 10;
        let mut cache = Auxiliary::new(capacity);
        (0..1000).for_each(|at| _ = cache.get_or_set(RED, n(at), value(1), None));
        let left = (0..1000).filter(|at| cache.get_or_set(RED, n(*at), None, None).is_some()).count() as u64;
        assert!(left > 0 && left * (1000 + OVERHEAD) <= capacity, "{left}");
        assert_eq!(Auxiliary::new(0).get_or_set(RED, n(1), value(1), None), None);
    }
}
