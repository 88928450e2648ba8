//! Lists the archived blocks that a read would need, from the indexes alone.

use flexlog_protocol::SeqNum;
use flexlog_protocol::media::Query;

use super::Search;
use crate::ssd::archive::read_ahead::Needed;
use crate::ssd::read::{Cursor, Direction};
use crate::ssd::tier::Tier;

/// The most stretches that one iterator searches. The next match of a rare tag may be far away.
const MAX_STRETCHES: usize = 64;
/// The number of records in one lookup in a tag index of format 1.
const TAGGED_RECORDS: usize = 1024;

/// Yields the blocks in the order of the read. It may end early; another can continue at its frontier.
pub(in crate::ssd) struct Upcoming<'a> {
    search: Search<'a>,
    cursors: Vec<Cursor>,
    stretches: usize,
}

impl<'a> Upcoming<'a> {
    pub(in crate::ssd) fn new(tier: &'a Tier, query: Query<'a>) -> Self {
        Self { search: Search::new(tier, query, Direction::Forward, false), cursors: Vec::new(), stretches: 0 }
    }

    /// The number below which all blocks have been yielded.
    pub(in crate::ssd) fn frontier(&self) -> SeqNum {
        self.cursors.iter().filter_map(Cursor::bound).min().unwrap_or(self.search.numbers.start)
    }
}

impl Iterator for Upcoming<'_> {
    type Item = Needed<SeqNum>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.stretches < MAX_STRETCHES {
            self.cursors.retain(|cursor| cursor.is_archived() && cursor.bound().is_some());
            let Some(cursor) = self.cursors.iter_mut().min_by_key(|cursor| cursor.bound()) else {
                self.cursors = self.search.next_stretch(TAGGED_RECORDS)?;
                self.stretches += 1;
                continue;
            };
            if let Some(needed) = cursor.pass_block() {
                return Some(needed);
            }
        }
        None
    }
}
