//! Requests for numbers to the parent. The waiting parts of one color are merged into one request.
//!
//! A part is a token at a shard leader, and a child's request at a position. This module relies on the parent to answer
//! a color's requests in order. It splits a grant among the parts in their order of arrival, one contiguous range for
//! each. A color without requests has no state.

use std::collections::VecDeque;

use flexlog_protocol::Color;
use flexlog_protocol::peer::{Range, ToParent};
use rustc_hash::FxHashMap;

#[derive(Debug)]
pub(crate) struct Requests<P> {
    colors: FxHashMap<Color, Queue<P>>,
    /// The colors with waiting parts, in the order of their first parts.
    waiting: Vec<Color>,
    /// The number of the last request; 0 before the first.
    last_batch: u64,
}

/// One color's parts, each with its count of numbers.
#[derive(Debug)]
struct Queue<P> {
    waiting: Vec<(P, u32)>,
    /// Unanswered requests, oldest first.
    in_flight: VecDeque<Request<P>>,
}

#[derive(Debug)]
struct Request<P> {
    batch: u64,
    count: u32,
    parts: Vec<(P, u32)>,
}

impl<P> Requests<P> {
    pub(crate) fn new() -> Self {
        Self { colors: FxHashMap::default(), waiting: Vec::new(), last_batch: 0 }
    }

    /// Queues one part or more.
    pub(crate) fn push(&mut self, color: Color, parts: impl IntoIterator<Item = (P, u32)>) {
        let queue = self.colors.entry(color).or_insert(Queue { waiting: Vec::new(), in_flight: VecDeque::new() });
        if queue.waiting.is_empty() {
            self.waiting.push(color);
        }
        queue.waiting.extend(parts);
    }

    /// Merges the waiting parts and sends the requests: one for each color, or more if it would exceed `max_count`.
    pub(crate) fn merge(&mut self, max_count: u32, mut send: impl FnMut(ToParent)) {
        for color in self.waiting.drain(..) {
            let Some(Queue { waiting, in_flight }) = self.colors.get_mut(&color) else { continue };
            while let Some(&(_, mut count)) = waiting.first() {
                let mut taken = 1;
                while let Some((_, more)) = waiting.get(taken).filter(|part| count.saturating_add(part.1) <= max_count)
                {
                    count = count.saturating_add(*more);
                    taken += 1;
                }
                let rest = waiting.split_off(taken);
                self.last_batch += 1;
                in_flight.push_back(Request { batch: self.last_batch, count, parts: std::mem::replace(waiting, rest) });
                send(ToParent::Order { batch: self.last_batch, color, count });
            }
        }
    }

    /// If the grant matches the color's oldest request, removes that request and splits the numbers among its parts.
    pub(crate) fn split(
        &mut self,
        color: Color,
        batch: u64,
        granted: Range,
    ) -> Option<impl Iterator<Item = (P, Range)> + use<P>> {
        let queue = self.colors.get_mut(&color)?;
        let request = queue.in_flight.pop_front_if(|oldest| (oldest.batch, oldest.count) == (batch, granted.count))?;
        if queue.is_empty() {
            self.colors.remove(&color);
        }
        Some(request.parts.into_iter().scan(granted.first, |next, (part, count)| {
            let range = Range { first: *next, count };
            *next = range.end();
            Some((part, range))
        }))
    }

    /// The requests in flight, in the order in which they were sent.
    pub(crate) fn in_flight(&self) -> Vec<ToParent> {
        let mut all = Vec::new();
        for (color, queue) in &self.colors {
            all.extend(queue.in_flight.iter().map(|request| (request.batch, *color, request.count)));
        }
        all.sort_unstable();
        all.into_iter().map(|(batch, color, count)| ToParent::Order { batch, color, count }).collect()
    }

    /// Whether a request is in flight for one of these colors.
    pub(crate) fn is_any_in_flight(&self, is_selected: impl Fn(Color) -> bool) -> bool {
        self.colors.iter().any(|(color, queue)| is_selected(*color) && !queue.in_flight.is_empty())
    }

    /// The colors with parts that wait or are in flight.
    pub(crate) fn colors(&self) -> impl Iterator<Item = Color> {
        self.colors.keys().copied()
    }

    /// Whether a request was ever sent.
    pub(crate) fn has_sent(&self) -> bool {
        self.last_batch > 0
    }

    /// Removes and returns the parts that have not been sent yet.
    pub(crate) fn take_waiting(&mut self) -> Vec<P> {
        let mut parts = Vec::new();
        for color in self.waiting.drain(..) {
            parts.extend(self.colors.get_mut(&color).into_iter().flat_map(|q| q.waiting.drain(..)).map(|part| part.0));
        }
        self.colors.retain(|_, queue| !queue.is_empty());
        parts
    }
}

impl<T> Requests<Option<T>> {
    /// Drops the matching parts that wait. Those in flight keep their share of the grant, and become `None`.
    pub(crate) fn cancel(&mut self, is_gone: impl Fn(&T) -> bool) {
        self.colors.retain(|_, queue| {
            queue.waiting.retain(|(part, _)| !part.as_ref().is_some_and(&is_gone));
            let sent = queue.in_flight.iter_mut().flat_map(|request| &mut request.parts);
            sent.for_each(|(part, _)| _ = part.take_if(|part| is_gone(part)));
            !queue.is_empty()
        });
        self.waiting.retain(|color| self.colors.get(color).is_some_and(|queue| !queue.waiting.is_empty()));
    }
}

impl<P> Queue<P> {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::{Epoch, SeqNum};

    const RED: Color = Color(1);
    const BLUE: Color = Color(2);
    const MAX_COUNT: u32 = 100;

    type Named = Requests<Option<char>>;

    fn order(batch: u64, color: Color, count: u32) -> ToParent {
        ToParent::Order { batch, color, count }
    }

    fn merge(requests: &mut Named) -> Vec<ToParent> {
        let mut sent = Vec::new();
        requests.merge(MAX_COUNT, |order| sent.push(order));
        sent
    }

    /// Splits a grant that begins at counter 10, and returns each part with its first counter and count.
    fn split(requests: &mut Named, color: Color, batch: u64, count: u32) -> Option<Vec<(Option<char>, u32, u32)>> {
        let parts = requests.split(color, batch, Range { first: SeqNum::new(Epoch(1), 10), count })?;
        Some(parts.map(|(part, range)| (part, range.first.counter(), range.count)).collect())
    }

    #[test]
    fn parts_of_one_color_are_requested_together_and_split_in_order() {
        let mut requests = Named::new();
        requests.push(RED, [(Some('a'), 3), (Some('b'), 2)]);
        requests.push(BLUE, [(Some('c'), 9)]);
        requests.push(RED, [(Some('d'), 1)]);
        assert_eq!(merge(&mut requests), [order(1, RED, 6), order(2, BLUE, 9)]);
        assert_eq!((merge(&mut requests), requests.in_flight().len()), (vec![], 2));
        requests.push(RED, [(Some('e'), 4)]);
        assert_eq!(merge(&mut requests), [order(3, RED, 4)]);
        assert_eq!(split(&mut requests, RED, 3, 4), None, "the older request must be granted first");
        assert_eq!(split(&mut requests, RED, 1, 5), None, "the count differs");
        let parts = vec![(Some('a'), 10, 3), (Some('b'), 13, 2), (Some('d'), 15, 1)];
        assert_eq!(split(&mut requests, RED, 1, 6), Some(parts));
        assert_eq!(split(&mut requests, RED, 1, 6), None, "a request is granted once");
        assert!(split(&mut requests, RED, 3, 4).is_some() && split(&mut requests, BLUE, 2, 9).is_some());
        assert!(requests.colors.is_empty(), "nothing is kept");
    }

    #[test]
    fn no_request_is_larger_than_an_epoch_can_serve() {
        let mut requests = Named::new();
        requests.push(RED, [(Some('a'), MAX_COUNT / 2); 4]);
        requests.push(RED, [(Some('b'), u32::MAX)]);
        let expected = [order(1, RED, MAX_COUNT), order(2, RED, MAX_COUNT), order(3, RED, u32::MAX)];
        assert_eq!(merge(&mut requests), expected);
    }

    #[test]
    fn a_new_parent_is_asked_again_in_order() {
        let mut requests = Named::new();
        for color in [RED, BLUE, RED] {
            requests.push(color, [(Some('a'), 1)]);
            merge(&mut requests);
        }
        requests.push(RED, [(Some('a'), 1)]);
        assert_eq!(requests.in_flight(), [order(1, RED, 1), order(2, BLUE, 1), order(3, RED, 1)]);
        split(&mut requests, RED, 1, 1);
        assert_eq!(requests.in_flight().len(), 2);
    }

    #[test]
    fn a_replaced_child_gets_nothing() {
        let mut requests = Named::new();
        requests.push(RED, [(Some('a'), 3), (Some('b'), 2)]);
        merge(&mut requests);
        requests.push(RED, [(Some('a'), 1)]);
        requests.push(BLUE, [(Some('a'), 1)]);
        requests.cancel(|part| *part == 'a');
        assert_eq!(merge(&mut requests), [], "no part waits any more");
        assert_eq!(split(&mut requests, RED, 1, 5), Some(vec![(None, 10, 3), (Some('b'), 13, 2)]));
        assert!(requests.colors.is_empty());
    }

    #[test]
    fn only_parts_that_were_not_sent_are_taken_back() {
        let mut requests = Named::new();
        requests.push(RED, [(Some('a'), 1)]);
        merge(&mut requests);
        requests.push(BLUE, [(Some('b'), 1)]);
        requests.push(RED, [(Some('c'), 1)]);
        assert_eq!(requests.take_waiting(), [Some('b'), Some('c')]);
        assert_eq!((merge(&mut requests), requests.colors.len()), (vec![], 1));
        assert_eq!(requests.in_flight(), [order(1, RED, 1)]);
    }
}
