//! Counts the bytes of a color by reading it, when storage is full.
//!
//! A limit of bytes normally acts on the bytes that are appended after it was set. Full storage takes none, so a new
//! limit would never free it. Only bytes that were read count, so a record is still never trimmed early.

use std::collections::VecDeque;
use std::mem;

use flexlog_protocol::api::{RequestId, Tally, delivered_cost};
use flexlog_protocol::internal::{Answer, Request};
use flexlog_protocol::{Color, SeqNum};

use super::{Age, step};

/// The most bytes that are read between two polls.
const CREDIT_BYTES: u64 = 8 << 20;
/// After this many polls without progress it subscribes again, and after the second number it gives up.
const RETRY_POLLS: u32 = 100;
const MAX_IDLE_POLLS: u32 = 1200;

/// One pass over a color, as a subscription.
#[derive(Debug)]
pub(super) struct Recount {
    pub(super) color: Color,
    limit: u64,
    /// The numbers from `next` to `end` are still to be read.
    next: SeqNum,
    end: SeqNum,
    bytes: u64,
    /// A step apart. At most the first is followed by `limit` bytes.
    marks: VecDeque<Mark>,
    used_credit: u64,
    idle_polls: u32,
}

/// A record, and the bytes up to and including it.
#[derive(Debug)]
struct Mark {
    number: SeqNum,
    bytes: u64,
}

impl Recount {
    pub(super) fn new(color: Color, limit: u64, end: SeqNum) -> Self {
        Self { color, limit, next: SeqNum::MIN, end, bytes: 0, marks: VecDeque::new(), used_credit: 0, idle_polls: 0 }
    }

    /// It differs between colors, and from the ids of the server's other requests.
    fn id(&self) -> RequestId {
        !self.color.0
    }

    pub(super) fn is_complete(&self) -> bool {
        self.next >= self.end
    }

    pub(super) fn has_given_up(&self) -> bool {
        self.idle_polls >= MAX_IDLE_POLLS
    }

    /// The request that starts, continues or ends the subscription.
    pub(super) fn poll(&mut self) -> Request {
        let id = self.id();
        self.idle_polls += 1;
        let bytes = mem::take(&mut self.used_credit);
        if self.is_complete() || self.has_given_up() {
            Request::Unsubscribe { id }
        } else if self.idle_polls % RETRY_POLLS == 1 {
            Request::Subscribe { id, color: self.color, tag: None, from: self.next, credit: CREDIT_BYTES }
        } else {
            Request::Credit { id, bytes }
        }
    }

    /// Takes an answer, and returns whether it belongs to this subscription.
    pub(super) fn answered(&mut self, answer: &Answer) -> bool {
        match answer {
            Answer::Delivered { id, records, upto } if *id == self.id() => {
                for (number, record) in &records.to_records() {
                    self.used_credit += delivered_cost(record);
                    self.add(*number, Tally::of(*number, record).bytes);
                }
                self.advance(*upto);
            }
            Answer::Trimmed { id, point } if *id == self.id() => self.advance(point.above()),
            Answer::Failed { id, .. } if *id == self.id() => {}
            _ => return false,
        }
        true
    }

    fn advance(&mut self, next: SeqNum) {
        if next > self.next {
            self.next = next;
            self.idle_polls = 1;
        }
    }

    fn add(&mut self, number: SeqNum, bytes: u64) {
        // A repeated subscription may deliver a record again.
        if number < self.next {
            return;
        }
        self.advance(number.above());
        self.bytes += bytes;
        if self.marks.back().is_none_or(|mark| self.bytes - mark.bytes >= step(self.limit)) {
            self.marks.push_back(Mark { number, bytes: self.bytes });
        }
        while self.marks.get(1).is_some_and(|mark| self.bytes - mark.bytes >= self.limit) {
            self.marks.pop_front();
        }
    }

    /// What it has found so far, in the form of another member's samples.
    pub(super) fn ages(&self) -> Vec<Age> {
        self.marks
            .iter()
            .map(|mark| Age { last: mark.number.to_raw(), secs: 0, bytes: self.bytes - mark.bytes })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_sample_is_just_beyond_the_limit_for_any_number_of_records() {
        for count in [1000, 10_000] {
            let mut recount = Recount::new(Color(1), 6400, SeqNum::from_raw(count));
            for number in (0..count).flat_map(|number| [number, number]) {
                recount.add(SeqNum::from_raw(number), 10);
            }
            let ages = recount.ages();
            assert!(recount.is_complete());
            assert_eq!(ages.len(), 65);
            assert_eq!(ages[0], Age { last: count - 650, secs: 0, bytes: 6490 });
        }
    }
}
