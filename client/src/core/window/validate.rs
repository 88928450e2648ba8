//! Checks a window's bookkeeping against its slots.

use super::{AppendState, Window};
use crate::core::{Validity, ensure};

impl<A> Window<A> {
    /// The bytes of the open appends.
    pub(in crate::core) fn count_bytes(&self) -> u64 {
        self.slots.iter().flatten().map(|open| open.append.encoded_len() as u64).sum()
    }

    pub(in crate::core) fn validate(&self, lanes: usize) -> Validity {
        let appends = || self.slots.iter().flatten();
        ensure(self.open == appends().count(), "`open` counts the open appends")?;
        ensure(self.open_by_color.values().sum::<usize>() == self.open, "each append counts for one color")?;
        for (color, count) in &self.open_by_color {
            let actual = appends().filter(|open| open.append.color() == *color).count();
            ensure(*count == actual && actual > 0, "`open_by_color` counts the appends of each color")?;
        }
        ensure(self.slots.front().is_none_or(Option::is_some), "the low mark is the first open seq")?;
        for (seq, slot) in (self.base..).zip(&self.slots) {
            let Some(open) = slot else { continue };
            ensure(open.append.token() == self.token(seq), "an append is in the slot of its token")?;
            ensure(self.earliest <= open.deadline, "no deadline precedes the timer")?;
            let is_not_stored = open.state == AppendState::NotStored;
            ensure(!is_not_stored || self.is_ending(), "only an ending session proves an append not stored")?;
        }
        ensure(self.unsent.len() == lanes, "each lane has a position")?;
        ensure(self.reach() <= self.next_seq(), "only issued tokens were sent")?;
        ensure(
            !self.is_expired() || !(0..lanes).any(|lane| self.has_unsent(lane)),
            "an expired session sends nothing new",
        )
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Color, Time};

    use super::super::SessionState;
    use super::*;
    use crate::core::tests::busy_session;

    #[test]
    fn wrong_bookkeeping_is_caught() {
        let assert_caught = |words: &str, plant: fn(&mut Window<u32>)| {
            let mut window = busy_session().windows().next().unwrap().clone();
            assert_eq!(window.validate(1), Ok(()));
            plant(&mut window);
            assert!(window.validate(1).is_err_and(|rule| rule.contains(words)), "{words}: {:?}", window.validate(1));
        };
        assert_caught("`open` counts", |window| window.open += 1);
        assert_caught("one color", |window| window.open_by_color.clear());
        assert_caught("each color", |window| _ = window.open_by_color.insert(Color(99), 0));
        assert_caught("low mark", |window| _ = window.take(0));
        assert_caught("slot of its token", |window| window.slots.swap(0, 1));
        assert_caught("timer", |window| window.earliest = Time(u64::MAX));
        assert_caught("not stored", |window| window.open_mut(1).unwrap().state = AppendState::NotStored);
        assert_caught("each lane", |window| window.unsent.push(1));
        assert_caught("issued", |window| window.unsent[0] += 1);
        assert_caught("expired", |window| (window.state, window.unsent[0]) = (SessionState::Expired(Time(0)), 1));
    }
}
