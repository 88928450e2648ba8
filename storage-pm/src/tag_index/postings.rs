//! The tags of each record, by number. They mostly arrive in ascending order and leave from the front.

use std::collections::VecDeque;

use flexlog_protocol::tag_map::TagId;
use flexlog_protocol::{SeqNum, limit};

/// The most postings in a chunk, and so about the most that a change copies.
const CHUNK_POSTINGS: usize = 512;

type Posting = (SeqNum, TagId);

/// Postings in the order of their numbers. No chunk is empty.
#[derive(Debug, Default)]
pub(super) struct Postings {
    chunks: VecDeque<VecDeque<Posting>>,
    len: usize,
}

impl Postings {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn first(&self) -> Option<Posting> {
        self.chunks.front()?.front().copied()
    }

    /// The chunk and the offset of the first posting at or above `number`.
    fn seek(&self, number: SeqNum) -> (usize, usize) {
        if self.first().is_none_or(|(first, _)| number <= first) {
            return (0, 0);
        }
        let nth = self.chunks.partition_point(|chunk| chunk.back().is_some_and(|(last, _)| *last < number));
        (nth, self.chunks.get(nth).map_or(0, |chunk| chunk.partition_point(|(other, _)| *other < number)))
    }

    /// The postings of one number, each with its chunk and offset.
    fn places_of(&self, number: SeqNum) -> impl Iterator<Item = (usize, usize, TagId)> {
        let (first, offset) = self.seek(number);
        let all = self.chunks.range(first..).zip(first..).flat_map(move |(chunk, nth)| {
            let offset = if nth == first { offset } else { 0 };
            chunk.range(offset..).zip(offset..).map(move |(posting, at)| (nth, at, *posting))
        });
        all.map_while(move |(nth, at, (other, id))| (other == number).then_some((nth, at, id)))
    }

    pub(super) fn ids_of(&self, number: SeqNum) -> impl Iterator<Item = TagId> {
        self.places_of(number).map(|(.., id)| id)
    }

    /// Adds a posting, which must be absent.
    pub(super) fn insert(&mut self, number: SeqNum, id: TagId) {
        self.len += 1;
        match self.chunks.back_mut() {
            Some(chunk) if chunk.back().is_some_and(|(last, _)| number < *last) => {
                let (nth, at) = self.seek(number);
                let chunk = &mut self.chunks[nth];
                chunk.insert(at, (number, id));
                if chunk.len() > limit!(CHUNK_POSTINGS) {
                    let upper = chunk.split_off(chunk.len() / 2);
                    chunk.shrink_to_fit();
                    self.chunks.insert(nth + 1, upper);
                }
            }
            Some(chunk) if chunk.len() < limit!(CHUNK_POSTINGS) => chunk.push_back((number, id)),
            Some(_) => self.chunks.push_back_mut(VecDeque::with_capacity(CHUNK_POSTINGS)).push_back((number, id)),
            // Most colors have few tags, and need no spare capacity.
            None => self.chunks = [[(number, id)].into()].into(),
        }
    }

    /// Removes the first posting of `number` whose tag is wanted, and returns that tag.
    pub(super) fn remove(&mut self, number: SeqNum, is_wanted: impl Fn(TagId) -> bool) -> Option<TagId> {
        let (nth, at, id) = match self.first()? {
            (first, _) if number < first => return None,
            (first, id) if number == first && is_wanted(id) => (0, 0, id),
            _ => self.places_of(number).find(|(.., id)| is_wanted(*id))?,
        };
        self.chunks[nth].remove(at);
        if self.chunks[nth].is_empty() {
            self.chunks.remove(nth);
        }
        self.len -= 1;
        Some(id)
    }
}
