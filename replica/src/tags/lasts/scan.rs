//! Merges the entries of the delta with those of the base, in the order of their keys.

use std::cmp::Ordering;
use std::sync::Arc;

use flexlog_protocol::table::{self, Rank};
use flexlog_protocol::{Color, SeqNum, visit};

use super::{Delta, Lasts, has, last_of, split_key};
use crate::tags::base::{Base, Loaded, Miss};
use crate::tags::numbers::{ByNumber, number_of};

/// A key, and its last number if it has one.
type Entry<'a> = (&'a [u8], Option<SeqNum>);

/// The next entry of the delta or of the base.
#[derive(Debug, Default)]
struct Head {
    key: Vec<u8>,
    last: Option<SeqNum>,
    is_unread: bool,
}

/// A position in a base.
#[derive(Debug)]
struct Older {
    base: Arc<Base>,
    /// The current page, and the offset of its next entry.
    page: Option<(Loaded, usize)>,
    /// Where the next page is sought.
    from: Vec<u8>,
}

/// A pass over the last numbers as they were when it began. It can continue after a [`Miss`].
#[derive(Debug)]
pub(crate) struct Scan {
    delta: Delta,
    color: Option<Color>,
    upto: SeqNum,
    /// Each is `None` after its end.
    newer: Option<table::Scan<ByNumber>>,
    older: Option<Older>,
    heads: [Head; 2],
}

impl Scan {
    /// The entries of one color or of all, from the key `from` on. Below [`SeqNum::MAX`], only those up to `upto`.
    pub(super) fn new(lasts: &Lasts, color: Option<Color>, from: &[u8], upto: SeqNum) -> Self {
        let counts = |ignored| color.is_none_or(|color| !has(ignored, color));
        let prefix = color.map(|color| color.0.to_be_bytes());
        let newer = counts(&lasts.delta.dropped).then(|| lasts.delta.numbers.scan(from, upto));
        let base = lasts.base.clone().filter(|_| counts(&lasts.delta.masked));
        Self {
            delta: lasts.delta.clone(),
            color,
            upto,
            newer: newer.map(|scan| if let Some(prefix) = &prefix { scan.within(prefix) } else { scan }),
            older: base.map(|base| Older { base, page: None, from: from.to_vec() }),
            heads: Default::default(),
        }
    }

    /// The next entry. Those without a last number let the caller bound its work.
    pub(crate) fn next_entry(&mut self) -> Result<Option<Entry<'_>>, Miss> {
        if !self.heads[0].is_unread {
            self.advance_newer();
        }
        if !self.heads[1].is_unread {
            self.advance_older()?;
        }
        let [newer, older] = &mut self.heads;
        let head = match (newer.is_unread, older.is_unread) {
            (false, false) => return Ok(None),
            (true, false) => newer,
            (false, true) => older,
            (true, true) => match newer.key.cmp(&older.key) {
                Ordering::Greater => older,
                order => {
                    older.is_unread = order.is_lt();
                    newer
                }
            },
        };
        head.is_unread = false;
        Ok(Some((&head.key, head.last)))
    }

    fn advance_newer(&mut self) {
        let Some((key, value)) = self.newer.as_mut().and_then(table::Scan::next_entry) else {
            return self.newer = None;
        };
        let head = &mut self.heads[0];
        key.clone_into(&mut head.key);
        head.last = last_of(value).filter(|_| split_key(key).is_some_and(|(of, _)| !has(&self.delta.dropped, of)));
        head.is_unread = true;
    }

    fn advance_older(&mut self) -> Result<(), Miss> {
        let (head, delta, upto) = (&mut self.heads[1], &self.delta, self.upto);
        let is_within = |key: &[u8]| self.color.is_none_or(|color| key.starts_with(&color.0.to_be_bytes()));
        let is_current = |key: &[u8]| split_key(key).is_some_and(|(color, _)| delta.get(color, key).is_none());
        while let Some(Older { base, page, from }) = &mut self.older {
            if let Some((loaded, at)) = page
                && let Some(block) = loaded.block()
                && let Some(value) = block.step(at, &mut head.key)
            {
                visit!(1);
                let last = number_of(&block.as_bytes()[value]);
                if !is_within(&head.key) {
                    break;
                }
                // A scan of all numbers meets the delta's entry for the same key.
                if upto == SeqNum::MAX {
                    head.last = split_key(&head.key).filter(|(color, _)| !has(&delta.masked, *color)).map(|_| last);
                } else if last <= upto && is_current(&head.key) {
                    head.last = Some(last);
                } else {
                    continue;
                }
                head.is_unread = true;
                return Ok(());
            }
            *page = None;
            let next = if is_within(from) { base.pages().next(from, upto, self.color)? } else { None };
            let Some(loaded) = next else { break };
            let Some(block) = loaded.block() else { break };
            let mut lowest = u64::MAX;
            if upto < SeqNum::MAX {
                block.for_each(|key, value| {
                    let rank = ByNumber::rank(value);
                    if rank < lowest && lowest > upto.to_raw() && (rank > upto.to_raw() || is_current(key)) {
                        lowest = rank;
                    }
                });
            }
            let at = block.offset_of(from);
            head.key = std::mem::replace(from, [&loaded.last_key[..], &[0]].concat());
            if lowest > upto.to_raw() {
                base.pages().raise(&loaded, lowest);
                *head = Head { key: loaded.last_key, last: None, is_unread: true };
                return Ok(());
            }
            *page = Some((loaded, at));
        }
        self.older = None;
        Ok(())
    }
}
