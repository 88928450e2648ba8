//! The queue of future events.

use std::collections::BTreeMap;

/// Events in the order of their simulated times. Those of one time keep the order in which they were scheduled.
pub struct Scheduler<E> {
    events: BTreeMap<(u64, u64), E>,
    scheduled: u64,
}

/// An event whose time has come.
pub struct Due<E> {
    /// Its time.
    pub at: u64,
    /// Its position among all events that were scheduled, from 1.
    pub order: u64,
    /// The event.
    pub event: E,
}

impl<E> Default for Scheduler<E> {
    fn default() -> Self {
        Self { events: BTreeMap::new(), scheduled: 0 }
    }
}

impl<E> Scheduler<E> {
    /// Adds an event.
    pub fn schedule(&mut self, at: u64, event: E) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    /// The time of the next event.
    pub fn next_time(&self) -> Option<u64> {
        self.events.keys().next().map(|(at, _)| *at)
    }

    /// Removes the next event, unless it is later than `end`.
    pub fn pop_until(&mut self, end: u64) -> Option<Due<E>> {
        let ((at, order), event) = self.events.first_entry().filter(|next| next.key().0 <= end)?.remove_entry();
        Some(Due { at, order, event })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_in_the_order_of_scheduling() {
        let mut scheduler = Scheduler::default();
        for (at, event) in [(5, 'c'), (9, 'd'), (5, 'a'), (1, 'b')] {
            scheduler.schedule(at, event);
        }
        let due: String = std::iter::from_fn(|| scheduler.pop_until(5)).map(|due| due.event).collect();
        assert_eq!(due, "bca");
        assert_eq!(scheduler.next_time(), Some(9));
    }
}
