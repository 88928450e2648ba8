//! The tag index of format 2: sorted pairs of a tag's hash and a place that has the tag. In an SSD file the place is the
//! ordinal of a block, and in a tag file the id of an SSD file.
//!
//! ```text
//! page          512 bytes
//!   crc         0..4     over the page's ordinal (u64) and the rest of the page, from the file's seed
//!   count       4..5     of pairs, at least 1
//!   pairs                each as a difference from the previous one in the page; see [`super::rows`]. Then zeros
//! ```
//!
//! Hashes are evenly spread, so interpolation finds one in about three reads, with no directory or filter in memory.
//! Readers compare the records' tags, so a collision costs only a read.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use flexlog_protocol::Color;
use flexlog_protocol::checksum::crc32c_append;
use siphasher::sip::SipHasher13;

use super::folder::Reading;
use super::rows::{put_pair, take_pair};
use crate::layout::u32_at;

/// Bytes of a page.
pub(crate) const PAGE: usize = 512;
const PAGE_HEAD: usize = 5;
/// The pages in one read of [`Postings::read_on`].
const CHUNK_PAGES: u64 = 64;
/// Tags have hashes from 1 to this.
pub(crate) const MAX_HASH: u64 = 1 << 44;

/// A hash and a place.
pub(crate) type Posting = (u64, u64);

/// The top 44 bits of SipHash-1-3 with the color and 0 as its keys, plus 1.
pub(crate) fn tag_hash(color: Color, tag: &[u8]) -> u64 {
    1 + (SipHasher13::new_with_keys(color.0, 0).hash(tag) >> 20)
}

fn page_crc(seed: u32, ordinal: u64, page: &[u8]) -> u32 {
    crc32c_append(crc32c_append(seed, &ordinal.to_le_bytes()), &page[4..])
}

/// Encodes ascending postings into pages.
#[derive(Debug)]
pub(crate) struct PostingsBuilder {
    seed: u32,
    ordinal: u64,
    page: Vec<u8>,
    previous: Posting,
}

impl PostingsBuilder {
    pub(crate) fn new(seed: u32) -> Self {
        Self { seed, ordinal: 0, page: vec![0; PAGE_HEAD], previous: (0, 0) }
    }

    pub(crate) fn push(&mut self, posting: Posting, into: &mut Vec<u8>) {
        let len = self.page.len();
        put_pair(&mut self.page, self.previous, posting);
        if self.page.len() > PAGE {
            self.page.truncate(len);
            self.end_page(into);
            put_pair(&mut self.page, self.previous, posting);
        }
        // A pair has two bytes or more, so the count fits.
        self.page[4] += 1;
        self.previous = posting;
    }

    pub(crate) fn end_page(&mut self, into: &mut Vec<u8>) {
        if self.page.len() > PAGE_HEAD {
            self.page.resize(PAGE, 0);
            into.extend_from_slice(&page_crc(self.seed, self.ordinal, &self.page).to_le_bytes());
            into.extend_from_slice(&self.page[4..]);
            *self = Self { ordinal: self.ordinal + 1, ..Self::new(self.seed) };
        }
    }
}

/// Searches the postings in a range of a file. Damage is an error of the kind `InvalidData`.
#[derive(Debug)]
pub(crate) struct Postings {
    file: Arc<dyn Reading>,
    seed: u32,
    offset: u64,
    pages: u64,
    /// The page that was searched last.
    cached: Option<(u64, Vec<Posting>)>,
    /// The next page of `read_on`.
    unread: u64,
}

impl Postings {
    pub(crate) fn new(file: Arc<dyn Reading>, seed: u32, bytes: Range<u64>) -> Self {
        let pages = bytes.end.saturating_sub(bytes.start) / PAGE as u64;
        Self { file, seed, offset: bytes.start, pages, cached: None, unread: 0 }
    }

    fn read(&self, pages: Range<u64>) -> io::Result<Vec<Posting>> {
        let mut bytes = vec![0; (pages.end - pages.start) as usize * PAGE];
        self.file.read_at(self.offset + pages.start * PAGE as u64, &mut bytes)?;
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, "its tag index's checksum does not match");
        let mut postings = Vec::new();
        for (ordinal, page) in pages.zip(bytes.as_chunks::<PAGE>().0) {
            if page[4] == 0 || u32_at(page, 0) != page_crc(self.seed, ordinal, page) {
                return Err(damaged());
            }
            let mut rest = &page[PAGE_HEAD..];
            let mut posting = (0, 0);
            for _ in 0..page[4] {
                posting = take_pair(&mut rest, posting).ok_or_else(damaged)?;
                postings.push(posting);
            }
        }
        Ok(postings)
    }

    /// The next postings of a pass over all of them. Empty at the end.
    pub(crate) fn read_on(&mut self) -> io::Result<Vec<Posting>> {
        let start = self.unread;
        self.unread = self.pages.min(start + CHUNK_PAGES);
        self.read(start..self.unread)
    }

    /// Checks the next pages after the first `offset` bytes. Returns their bytes, which are 0 at the end.
    pub(crate) fn check(&self, offset: u64) -> io::Result<u64> {
        let start = self.pages.min(offset / PAGE as u64);
        let end = self.pages.min(start + CHUNK_PAGES);
        self.read(start..end).map(|_| (end - start) * PAGE as u64)
    }

    /// A page's postings. Empty only beyond the end.
    fn page(&mut self, ordinal: u64) -> io::Result<&[Posting]> {
        if ordinal >= self.pages {
            return Ok(&[]);
        }
        let page = match self.cached.take() {
            Some((cached, page)) if cached == ordinal => page,
            _ => self.read(ordinal..ordinal + 1)?,
        };
        Ok(&self.cached.insert((ordinal, page)).1)
    }

    /// The page and index of the first posting at or above `target`.
    fn locate(&mut self, target: Posting) -> io::Result<(u64, usize)> {
        let mut pages = 0..self.pages;
        let mut hashes = 0..MAX_HASH + 1;
        let mut cached = self.cached.as_ref().map(|(ordinal, _)| *ordinal);
        let mut step = 0;
        while !pages.is_empty() {
            let count = pages.end - pages.start;
            let share = u128::from(target.0 - hashes.start) * u128::from(count);
            let guess = share.checked_div(hashes.end.saturating_sub(hashes.start).into());
            // Frequent tags fill many pages with one hash. Halving now and then keeps the search logarithmic.
            let is_halving = step >= 3 && step % 2 == 1;
            let ahead = match guess {
                Some(guess) if !is_halving => (guess as u64).min(count - 1),
                _ => count / 2,
            };
            let ordinal = cached.take().unwrap_or(pages.start + ahead);
            match self.page(ordinal)? {
                [.., last] if *last < target => (pages.start, hashes.start) = (ordinal + 1, last.0),
                [first, ..] if *first > target => (pages.end, hashes.end) = (ordinal, first.0),
                page => return Ok((ordinal, page.partition_point(|posting| *posting < target))),
            }
            step += 1;
        }
        Ok((pages.start, 0))
    }

    /// The first place of `hash` at or above `from`.
    pub(crate) fn next(&mut self, hash: u64, from: u64) -> io::Result<Option<u64>> {
        let (ordinal, at) = self.locate((hash, from))?;
        Ok(self.page(ordinal)?.get(at).filter(|found| found.0 == hash && found.1 >= from).map(|found| found.1))
    }

    /// The last place of `hash` at or below `upto`.
    pub(crate) fn previous(&mut self, hash: u64, upto: u64) -> io::Result<Option<u64>> {
        let found = match self.locate((hash, upto + 1))? {
            (0, 0) => None,
            (ordinal, 0) => self.page(ordinal - 1)?.last(),
            (ordinal, at) => self.page(ordinal)?.get(at - 1),
        };
        Ok(found.filter(|found| found.0 == hash && found.1 <= upto).map(|found| found.1))
    }

    /// All places of `hash`, in ascending order.
    pub(crate) fn places(&mut self, hash: u64) -> io::Result<Vec<u64>> {
        let mut places = Vec::new();
        for ordinal in self.locate((hash, 0))?.0..self.pages {
            let page = self.page(ordinal)?;
            places.extend(page.iter().filter(|found| found.0 == hash).map(|found| found.1));
            if page.last().is_some_and(|last| last.0 > hash) {
                break;
            }
        }
        Ok(places)
    }
}
