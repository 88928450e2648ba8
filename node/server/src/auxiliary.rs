//! Small values that clients keep beside records, in this process's memory: the state of a view as of a record, for one.
//!
//! Nothing follows from a value's being there or not. What was kept goes when room is needed and with the process, and no
//! other process knows of it; a client that finds none makes it anew from the log. So it needs no care where a color is trimmed:
//! what is kept beside a number that was trimmed before is not given any more, and goes by itself once room is needed.

use bytes::Bytes;
use flexlog_protocol::{Color, SeqNum};
use quick_cache::Weighter;
use quick_cache::unsync::Cache;

/// What a value costs beside its bytes.
const OVERHEAD: u64 = 96;
/// The size of a value that the number of places is reckoned by.
const USUAL_BYTES: u64 = 256;

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<(Color, SeqNum), Bytes> for Weight {
    fn weight(&self, _: &(Color, SeqNum), value: &Bytes) -> u64 {
        OVERHEAD + value.len() as u64
    }
}

/// See the module.
pub(crate) struct Auxiliary(Option<Cache<(Color, SeqNum), Bytes, Weight>>);

impl Auxiliary {
    /// Room for so many bytes, what surrounds the values included; none is kept with 0.
    pub(crate) fn new(bytes: u64) -> Self {
        let places = (bytes / USUAL_BYTES).clamp(16, 1 << 20) as usize;
        Self((bytes > 0).then(|| Cache::with_weighter(places, bytes, Weight)))
    }

    /// Puts `set` beside a number, where there is something to put. Returns what is there from then on.
    ///
    /// `trimmed` is the color's trim point: beside what is gone nothing is kept.
    pub(crate) fn ask(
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
            // The bytes are a part of the message that brought them, and would keep all of that.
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
    fn the_last_value_is_there_beside_its_own_number_alone() {
        let mut kept = Auxiliary::new(1 << 20);
        assert_eq!(kept.ask(RED, n(1), None, None), None);
        assert_eq!(kept.ask(RED, n(1), value(1), None), value(1));
        assert_eq!(kept.ask(RED, n(1), value(2), None), value(2));
        assert_eq!(kept.ask(RED, n(1), None, None), value(2));
        assert_eq!((kept.ask(RED, n(2), None, None), kept.ask(Color(2), n(1), None, None)), (None, None));
        assert_eq!(kept.ask(RED, n(1), Some(Bytes::new()), None), Some(Bytes::new()), "empty is a value");
    }

    #[test]
    fn beside_what_is_trimmed_there_is_nothing() {
        let mut kept = Auxiliary::new(1 << 20);
        kept.ask(RED, n(1), value(1), None);
        kept.ask(RED, n(2), value(2), None);
        assert_eq!(kept.ask(RED, n(1), None, Some(n(1))), None);
        assert_eq!(kept.ask(RED, n(1), value(1), Some(n(1))), None);
        assert_eq!(kept.ask(RED, n(2), None, Some(n(1))), value(2));
    }

    #[test]
    fn it_holds_no_more_than_it_may() {
        let most = 64 << 10;
        let mut kept = Auxiliary::new(most);
        (0..1000).for_each(|at| _ = kept.ask(RED, n(at), value(1), None));
        let left = (0..1000).filter(|at| kept.ask(RED, n(*at), None, None).is_some()).count() as u64;
        assert!(left > 0 && left * (1000 + OVERHEAD) <= most, "{left}");
        assert_eq!(Auxiliary::new(0).ask(RED, n(1), value(1), None), None);
    }
}
