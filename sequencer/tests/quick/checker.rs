//! Checks the invariants on settled entries, on the numbers that owners grant and leaders receive, and on stable marks.

use std::collections::BTreeMap;

use flexlog_protocol::peer::Range;
use flexlog_protocol::{Body, Color, Entry, Epoch, SeqNum, SessionId, Token};

use crate::member::{Sessions, apply_session_entry};

#[derive(Default)]
pub struct Checker {
    pub tokens: BTreeMap<Token, SeqNum>,
    pub holes: usize,
    pub ends: usize,
    /// For each token, the end of its color's acknowledged numbers when it was sent.
    pub floors: BTreeMap<Token, SeqNum>,
    /// The exclusive end of each color's acknowledged numbers.
    pub acknowledged: BTreeMap<Color, SeqNum>,
    /// The highest tail and stable mark announced for each color.
    pub tails: BTreeMap<Color, SeqNum>,
    pub stable: BTreeMap<Color, SeqNum>,
    /// The numbers in the logs, each with its token, or `None` for a hole.
    numbers: BTreeMap<(Color, SeqNum), Option<Token>>,
    /// By shard and color: the end of the numbers, and whether an epoch end has closed them.
    logs: BTreeMap<(usize, Color), (SeqNum, bool)>,
    sessions: BTreeMap<usize, Sessions>,
    epochs: BTreeMap<(Color, Epoch), SeqNum>,
    /// The ranges that owners granted and that leaders received, as exclusive ends by first number.
    owned: BTreeMap<Color, BTreeMap<SeqNum, SeqNum>>,
    received: BTreeMap<Color, BTreeMap<SeqNum, SeqNum>>,
}

/// Raises a color's value in `map` to at least `to`.
pub fn raise(map: &mut BTreeMap<Color, SeqNum>, color: Color, to: SeqNum) {
    let value = map.entry(color).or_default();
    *value = to.max(*value);
}

fn overlaps(ranges: &BTreeMap<SeqNum, SeqNum>, range: Range) -> bool {
    ranges.range(..range.end()).next_back().is_some_and(|(_, end)| *end > range.first)
}

impl Checker {
    /// Records a range that an owner grants to a child.
    pub fn granted(&mut self, color: Color, range: Range) -> Result<(), String> {
        let owned = self.owned.entry(color).or_default();
        if overlaps(owned, range) {
            return Err(format!("I1: the owner of {color} grants {range:?} twice"));
        }
        owned.insert(range.first, range.end());
        Ok(())
    }

    /// Records a range that a leader receives.
    pub fn received(&mut self, color: Color, range: Range) -> Result<(), String> {
        let received = self.received.entry(color).or_default();
        if overlaps(received, range) {
            return Err(format!("a split grants {range:?} of {color} twice"));
        }
        received.insert(range.first, range.end());
        let owned = self.owned.entry(color).or_default();
        match owned.range(..=range.first).next_back() {
            Some((_, end)) if *end >= range.end() => Ok(()),
            _ => Err(format!("a split grants {range:?} of {color}, which the owner never granted as one range")),
        }
    }

    /// Records a stable mark that a leader sends to its members.
    pub fn announce_stable(&mut self, color: Color, upto: SeqNum) {
        raise(&mut self.stable, color, upto);
    }

    /// Checks an entry that is on all members of a shard. Returns the session that it opens, if any.
    pub fn settled(&mut self, shard: usize, entry: &Entry) -> Result<Option<SessionId>, String> {
        match &entry.body {
            Body::Assign(runs) => {
                for run in runs {
                    self.range(shard, run.color, Range { first: run.first, count: run.count() })?;
                    for (token, number) in run.each() {
                        if let Some(other) = self.tokens.insert(token, number) {
                            return Err(format!("I1: {token} has the numbers {other} and {number}"));
                        }
                        if self.floors.get(&token).is_some_and(|floor| number < *floor) {
                            return Err(format!("I4: {token} got {number}, below one acknowledged before it was sent"));
                        }
                        for i in 0..run.records {
                            self.number(run.color, number.plus(i), Some(token))?;
                        }
                    }
                }
            }
            Body::Hole { color, first, count } => {
                self.holes += 1;
                self.range(shard, *color, Range { first: *first, count: *count })?;
                (0..*count).try_for_each(|i| self.number(*color, first.plus(i), None))?;
            }
            Body::EpochEnd { color, end, next } => self.epoch_end(shard, *color, *end, *next)?,
            Body::OpenSession { .. } | Body::CloseSession(_) => {
                return Ok(apply_session_entry(self.sessions.entry(shard).or_default(), entry));
            }
            Body::NewView(_) | Body::Trim { .. } | Body::Note(_) | Body::Command(_) => {}
        }
        Ok(None)
    }

    fn number(&mut self, color: Color, number: Option<SeqNum>, token: Option<Token>) -> Result<(), String> {
        let number = number.ok_or("a number beyond its epoch")?;
        if let Some(other) = self.numbers.insert((color, number), token) {
            return Err(format!("I1: {number} of {color} names {other:?} and {token:?}"));
        }
        if self.epochs.get(&(color, number.epoch())).is_some_and(|end| number >= *end) {
            return Err(format!("I6: {number} of {color} lies beyond the end of its epoch"));
        }
        if self.stable.get(&color).is_some_and(|stable| number < *stable) {
            return Err(format!("I6: {number} of {color} settles below an announced stable mark"));
        }
        Ok(())
    }

    /// Narrow: numbers are contiguous within an epoch, and an epoch with numbers ends before the next one begins. Wide:
    /// they ascend.
    fn range(&mut self, shard: usize, color: Color, range: Range) -> Result<(), String> {
        let first = range.first;
        let known = self.logs.get(&(shard, color)).copied();
        let (end, closed) = known.unwrap_or((SeqNum::first_of(Epoch(0)), true));
        let fits = if color.is_wide() {
            first >= end && (!closed || first.epoch() > end.epoch())
        } else if closed {
            first.counter() == 0 && first.epoch() > end.epoch()
        } else {
            first == end
        };
        if !fits {
            return Err(format!("I6: color {color} continues at {first} after {end} (closed: {closed})"));
        }
        self.logs.insert((shard, color), (range.end(), false));
        Ok(())
    }

    fn epoch_end(&mut self, shard: usize, color: Color, end: SeqNum, next: Epoch) -> Result<(), String> {
        self.ends += 1;
        let known = self.logs.insert((shard, color), (end, true));
        let fits = if color.is_wide() {
            known.is_none_or(|(known, _)| known <= end)
        } else {
            known.is_some_and(|(known, _)| known == end)
        };
        if !fits || next <= end.epoch() {
            return Err(format!("I6: {color} ends at {end}, but its numbers at {known:?}"));
        }
        if self.epochs.insert((color, end.epoch()), end).is_some_and(|other| other != end) {
            return Err(format!("I6: an epoch of {color} ends at {end} and elsewhere"));
        }
        let epoch = (color, end)..=(color, SeqNum::new(end.epoch(), u32::MAX));
        match self.numbers.range(epoch).next() {
            Some(((_, number), _)) => Err(format!("I6: {color} ends at {end}, and has {number}")),
            None => Ok(()),
        }
    }

    /// The count of numbers that owners granted and no log has.
    pub fn lost(&self) -> u64 {
        let numbers = |ranges: &BTreeMap<SeqNum, SeqNum>| -> u64 {
            ranges.iter().map(|(first, end)| u64::from(end.counter() - first.counter())).sum()
        };
        self.owned.values().map(numbers).sum::<u64>() - self.numbers.len() as u64
    }

    /// The count of wide colors' numbers in the logs.
    pub fn wide(&self) -> usize {
        self.numbers.keys().filter(|(color, _)| color.is_wide()).count()
    }
}
