//! The committed last numbers of all colors: a *delta* in memory, over a [`Base`] on disk once they are many.
//!
//! A key is a color's id in big-endian order, followed by the tag. So a color with one tag costs little more than that.

mod scan;

use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::journal::Page;
use flexlog_protocol::limits::MAX_TAG_BYTES;
use flexlog_protocol::quota::PRODUCER_PREFIX;
use flexlog_protocol::table::{Block, Garbage};
use flexlog_protocol::transaction::HOLD_PREFIX;
use flexlog_protocol::{Color, SeqNum, limit};
use imbl::OrdSet;

use super::base::{Base, Miss, Pages};
use super::numbers::{Numbers, number_of};
pub(crate) use scan::Scan;

/// The most last numbers of dropped colors that one step frees.
pub(super) const FREED_PER_STEP: usize = 2048;
/// The most pages that one listing passes without a result.
const MAX_SKIPPED_PAGES: usize = 256;
/// The length of a color's id in a key.
const ID: usize = size_of::<u64>();

#[inline]
fn with_key<T>(color: Color, tag: &[u8], with: impl FnOnce(&[u8]) -> T) -> T {
    let mut key = [0; ID + MAX_TAG_BYTES];
    key[..ID].copy_from_slice(&color.0.to_be_bytes());
    key[ID..][..tag.len()].copy_from_slice(tag);
    with(&key[..ID + tag.len()])
}

/// The color that a key begins with, and the rest.
pub(crate) fn split_key(key: &[u8]) -> Option<(Color, &[u8])> {
    key.split_first_chunk().map(|(id, rest)| (Color(u64::from_be_bytes(*id)), rest))
}

/// Whether a tag is never in a page. Appends and reads look these up by prefix, which a filter cannot answer.
pub(crate) fn stays_in_memory(tag: &[u8]) -> bool {
    tag.starts_with(PRODUCER_PREFIX.as_bytes()) || tag.starts_with(HOLD_PREFIX.as_bytes())
}

fn last_of(value: &[u8]) -> Option<SeqNum> {
    (!value.is_empty()).then(|| number_of(value))
}

fn has(colors: &OrdSet<Color>, color: Color) -> bool {
    !colors.is_empty() && colors.contains(&color)
}

/// The changes since a base was begun.
#[derive(Clone, Debug, Default)]
struct Delta {
    /// An empty value hides the base's entry.
    numbers: Numbers,
    /// The colors whose entries in `numbers` no longer count.
    dropped: OrdSet<Color>,
    /// The colors whose entries in the base no longer count.
    masked: OrdSet<Color>,
}

impl Delta {
    /// `None` if the base has the answer.
    fn get(&self, color: Color, key: &[u8]) -> Option<Option<SeqNum>> {
        match self.numbers.0.get(key).filter(|_| !has(&self.dropped, color)) {
            Some(value) => Some(last_of(value)),
            None => has(&self.masked, color).then_some(None),
        }
    }

    /// Returns whether it had an entry for the key.
    fn put(&mut self, color: Color, key: &[u8], last: Option<SeqNum>, has_base: bool) -> bool {
        while has(&self.dropped, color) {
            self.free(color, FREED_PER_STEP);
        }
        planted_bug!(ForgottenTagStaysInPage => let has_base = false);
        match last {
            None if has_base && !stays_in_memory(&key[ID..]) => self.numbers.0.insert(key, &[]),
            last => self.numbers.put(key, last).is_some(),
        }
    }

    fn drop_color(&mut self, color: Color, has_base: bool) {
        self.dropped.insert(color);
        self.masked.extend(has_base.then_some(color));
    }

    /// Removes up to `most` entries of a dropped color. Returns how many.
    fn free(&mut self, color: Color, most: usize) -> usize {
        let id = color.0.to_be_bytes();
        let keys = self.numbers.0.iter_from(&id).within(&id).map_while(|key, _| Some(key.to_vec()));
        let keys = Vec::from_iter(keys.take(most));
        for key in &keys {
            self.numbers.0.remove(key);
        }
        if keys.len() < most {
            self.dropped.remove(&color);
        }
        keys.len()
    }
}

/// A clone takes constant time, and shares their memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lasts {
    delta: Delta,
    base: Option<Arc<Base>>,
    /// The delta of the base that is being written.
    next: Option<Delta>,
}

impl Lasts {
    pub(crate) fn base(&self) -> Option<&Arc<Base>> {
        self.base.as_ref()
    }

    /// The length of the delta's blocks.
    pub(crate) fn delta_bytes(&self) -> usize {
        self.delta.numbers.0.bytes()
    }

    pub(super) fn get(&self, color: Color, tag: &[u8]) -> Result<Option<SeqNum>, Miss> {
        self.find(color, tag, |pages, page| pages.miss(page, Some(color)))
    }

    /// `None` if the tag's page is not in memory.
    pub(super) fn peek(&self, color: Color, tag: &[u8]) -> Option<Option<SeqNum>> {
        self.find(color, tag, |_, _| ()).ok()
    }

    fn find<E>(&self, color: Color, tag: &[u8], miss: impl FnOnce(&mut Pages, Page) -> E) -> Result<Option<SeqNum>, E> {
        with_key(color, tag, |key| match (self.delta.get(color, key), &self.base) {
            (None, Some(base)) if !stays_in_memory(tag) => {
                let mut pages = base.pages();
                pages.get(key).map_err(|page| miss(&mut pages, page))
            }
            (last, _) => Ok(last.flatten()),
        })
    }

    /// Without a base, returns whether the tag had a last number.
    pub(super) fn put(&mut self, color: Color, tag: &[u8], last: Option<SeqNum>) -> bool {
        with_key(color, tag, |key| {
            if let Some(next) = &mut self.next {
                planted_bug!(RewriteLosesChanges => return self.delta.put(color, key, last, self.base.is_some()));
                next.put(color, key, last, true);
            }
            self.delta.put(color, key, last, self.base.is_some())
        })
    }

    pub(super) fn drop_color(&mut self, color: Color) {
        if let Some(next) = &mut self.next {
            next.drop_color(color, true);
        }
        self.delta.drop_color(color, self.base.is_some());
    }

    /// Adds a block of last numbers above all others, or one of the index of pages. Returns whether it is valid.
    pub(crate) fn restore_block(&mut self, block: Block, is_index: bool) -> bool {
        let mut is_valid = self.delta.dropped.is_empty();
        block.for_each(|key, _| is_valid &= (ID..=ID + MAX_TAG_BYTES).contains(&key.len()));
        match is_index {
            true => is_valid && self.base.get_or_insert_default().pages().add_index(block),
            false => is_valid && self.delta.numbers.0.push(block),
        }
    }

    /// From now on, also collects the changes for a new base.
    pub(crate) fn begin_base(&mut self) {
        self.next = Some(Delta::default());
    }

    /// Keeps a current entry that the new base lacks.
    pub(crate) fn keep(&mut self, color: Color, tag: &[u8], last: SeqNum) {
        if let Some(next) = &mut self.next {
            with_key(color, tag, |key| next.put(color, key, Some(last), true));
        }
    }

    /// Changes to the new base, which has all other entries as of some time since it was begun, or abandons it.
    pub(crate) fn end_base(&mut self, base: Option<Base>, garbage: &mut Garbage) {
        let Some(mut unused) = self.next.take() else { return };
        if let Some(base) = base {
            std::mem::swap(&mut self.delta, &mut unused);
            let has_pages = base.pages().files.is_some();
            self.base = has_pages.then(|| base.into());
        }
        garbage.add(unused.numbers.0);
    }

    pub(super) fn needs_cleanup(&self) -> bool {
        !self.delta.dropped.is_empty()
    }

    /// Frees a bounded number of the entries of dropped colors.
    pub(super) fn clean_up(&mut self) {
        let mut left = limit!(FREED_PER_STEP);
        while let Some(&color) = self.delta.dropped.get_min().filter(|_| left > 0) {
            left -= self.delta.free(color, left).max(1);
        }
    }

    /// All entries from a key on.
    pub(crate) fn scan_all(&self, from: &[u8]) -> Scan {
        Scan::new(self, None, from, SeqNum::MAX)
    }

    /// All entries of a color.
    pub(crate) fn scan_color(&self, color: Color) -> Scan {
        Scan::new(self, Some(color), &color.0.to_be_bytes(), SeqNum::MAX)
    }

    /// The tags of a color from `from` on whose last numbers are at most `upto`, ascending. After a [`Miss`], another
    /// listing gets further.
    pub(super) fn list(
        &self,
        color: Color,
        from: &[u8],
        upto: SeqNum,
    ) -> impl Iterator<Item = Result<(Vec<u8>, SeqNum), Miss>> + use<'_> {
        let upto = upto.min(SeqNum::from_raw(u64::MAX - 1));
        let (mut scan, mut skipped) = (Scan::new(self, Some(color), &[&color.0.to_be_bytes(), from].concat(), upto), 0);
        std::iter::from_fn(move || {
            while skipped < MAX_SKIPPED_PAGES {
                match scan.next_entry().transpose()? {
                    Ok((key, Some(last))) => return Some(Ok((key[ID..].to_vec(), last))),
                    Ok((_, None)) => skipped += 1,
                    Err(miss) => return Some(Err(miss)),
                }
            }
            Some(Err(self.base.as_ref()?.pages().pause(color)))
        })
    }

    /// The tags of a color with a prefix that [stays in memory](stays_in_memory), ascending.
    pub(super) fn with_prefix(&self, color: Color, prefix: &[u8]) -> impl Iterator<Item = (Vec<u8>, SeqNum)> + use<> {
        let (key, counts) = ([&color.0.to_be_bytes(), prefix].concat(), !has(&self.delta.dropped, color));
        let scan = self.delta.numbers.0.iter_from(&key).within(&key);
        scan.map_while(move |key, last| counts.then(|| (key[ID..].to_vec(), number_of(last))))
    }
}
