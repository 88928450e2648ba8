//! Reading records, by number or by tag: from the area, from the cache, and, on another thread, from the SSD files.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use flexlog_protocol::media::{Device, LaterRead, Query, ReadError, Reading};
use flexlog_protocol::{Append, Color, Record, SeqNum, Tag, Token, limit};

use super::ReplicaStore;
use crate::codec::{self, STAGED_META, StagedMeta, decode_record};
use crate::device::prefetch;
use crate::index::{ColorIndex, Loc};
use crate::layout::{self, ENTRY_HEADER, Header, Kind};
use crate::offload::Offload;

/// Bytes of an entry that are fetched before its header is parsed: enough for the head and a small record.
const READ_BYTES: usize = 1024;

/// The most records of an append, and of their bytes, that are read at once. They share one allocation.
const BATCH_RECORDS: usize = 256;
const BATCH_BYTES: usize = 64 << 10;

/// The purpose of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Reader,
    /// Bypasses the cache and the archive.
    Scrub,
    /// Skips the SSD files.
    ScrubArea,
}

/// Yields the range and the checksum of each record in the bytes that were loaded from an entry.
pub(super) struct Places<'a> {
    /// The remaining rows of the entry's table.
    table: &'a [u8],
    /// The offset of the loaded bytes among the entry's records, and their unvisited part.
    offset: usize,
    rest: Range<usize>,
}

impl Iterator for Places<'_> {
    type Item = (Range<usize>, u32);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (end, crc) = codec::row(self.table.split_off(..codec::ROW)?, 0)?;
        let end =
            (end as usize).checked_sub(self.offset).filter(|end| (self.rest.start..=self.rest.end).contains(end))?;
        Some((std::mem::replace(&mut self.rest.start, end)..end, crc))
    }
}

impl<D: Device> ReplicaStore<D> {
    fn read_files(&self, offload: &Offload, query: Query<'_>, purpose: Purpose) -> LaterRead {
        match purpose {
            Purpose::Reader => offload.read(query, self.cache.clone().filter(|_| query.tag.is_none())),
            Purpose::Scrub | Purpose::ScrubArea => offload.scrub(query),
        }
    }

    /// The SSD tier and its highest number of `color`, if it has any records of that color.
    pub(super) fn files_of(&self, color: Color) -> Option<(&Offload, SeqNum)> {
        self.offload.as_ref().and_then(|offload| Some((offload, offload.tier.highest(color)?)))
    }

    /// Implements [`LogStore::read`](flexlog_protocol::media::LogStore::read).
    pub(super) fn read_with(
        &self,
        mut query: Query<'_>,
        purpose: Purpose,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<Reading, ReadError> {
        let color_index = self.index.get(query.color);
        if let Some(trim) = self.index.trim_point(query.color) {
            query.from = query.from.max(trim.above());
        }
        if query.from >= query.upto || query.max_records == 0 {
            return Ok(Reading::Done { covered: query.from.min(query.upto) });
        }
        match query.tag {
            None => self.read_numbers(query, color_index, purpose, into),
            Some(tag) => {
                let in_area = color_index
                    .into_iter()
                    .flat_map(|color_index| color_index.range_tagged(tag, query.from, query.upto));
                self.read_tagged(query, in_area, purpose, into)
            }
        }
    }

    /// Reads by number for as long as the area or the cache has the next existing record.
    fn read_numbers(
        &self,
        query: Query<'_>,
        color_index: Option<&ColorIndex>,
        purpose: Purpose,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<Reading, ReadError> {
        let Query { color, from, upto, max_records, max_bytes, .. } = query;
        let mut next = from;
        let mut bytes = 0;
        let mut count = 0;
        let cache = self.cache.as_ref().filter(|_| purpose == Purpose::Reader);
        // Look up the files only if the area lacks a number, because that takes a lock.
        let files = LazyCell::new(|| if purpose == Purpose::ScrubArea { None } else { self.files_of(color) });
        while count < max_records && (count == 0 || bytes < max_bytes) && next < upto {
            let in_area = color_index.and_then(|color_index| color_index.first(next, upto));
            let first = in_area.map(|(number, _)| number);
            let files = if first == Some(next) { None } else { files.filter(|(_, highest)| next <= *highest) };
            let (number, record) = match files {
                Some((offload, highest)) => match cache.and_then(|cache| cache.get(color, next)) {
                    Some(record) => (next, record),
                    None if count > 0 => break,
                    None => {
                        let upto = first.unwrap_or(upto).min(highest.plus(1).unwrap_or(SeqNum::MAX));
                        return Ok(Reading::Later(self.read_files(offload, Query { upto, ..query }, purpose)));
                    }
                },
                None => {
                    let Some((number, loc)) = in_area else { return Ok(Reading::Done { covered: upto }) };
                    (number, self.read_at(color, number, loc)?)
                }
            };
            bytes += record.read_len();
            if count > 0 && bytes > max_bytes {
                break;
            }
            into.push((number, record));
            count += 1;
            next = number.above();
            if number.plus(1).is_none() {
                break;
            }
            // Most appends have one record, so only the second one starts a search for more.
            let Some((_, loc)) = in_area.filter(|(first, loc)| *first == number && loc.index() > 0) else { continue };
            let most = limit!(BATCH_RECORDS).min(max_records - count);
            let following = color_index.map_or(0, |index| index.count_following(loc, next, upto, most));
            if following > 0 && bytes < max_bytes {
                let limit = (following, BATCH_BYTES.min(max_bytes - bytes));
                // The next round reports the first record that is unreadable.
                let _ = self.load_each(color, Loc::new(loc.entry(), loc.index() + 1), limit, |record| {
                    let fits = bytes < max_bytes && bytes + record.read_len() <= max_bytes;
                    bytes += record.read_len();
                    if fits {
                        into.push((next, record));
                        count += 1;
                        next = next.above();
                    }
                });
            }
        }
        Ok(Reading::Done { covered: next })
    }

    /// Reads `in_area`, the area's records with the query's tag, until an SSD file may have a record in between.
    fn read_tagged(
        &self,
        query: Query<'_>,
        in_area: impl Iterator<Item = (SeqNum, Loc)>,
        purpose: Purpose,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<Reading, ReadError> {
        let Query { color, from, upto, max_records, max_bytes, .. } = query;
        let files = self.files_of(color);
        let mut in_area = in_area.peekable();
        if let Some((offload, highest)) = files {
            let upto = in_area.peek().map_or(upto, |(first, _)| *first).min(highest.above());
            if from < upto {
                return Ok(Reading::Later(self.read_files(offload, Query { upto, ..query }, purpose)));
            }
        }
        let may_be_on_ssd = |number| files.is_some_and(|(_, highest)| number <= highest);
        let mut next = from;
        let mut bytes = 0;
        let mut count = 0;
        for (number, loc) in in_area {
            if next < number && may_be_on_ssd(next) {
                return Ok(Reading::Done { covered: next });
            }
            let record = self.read_at(color, number, loc)?;
            bytes += record.read_len();
            if count > 0 && bytes > max_bytes {
                return Ok(Reading::Done { covered: number });
            }
            into.push((number, record));
            next = number.above();
            count += 1;
            if count == max_records || bytes >= max_bytes {
                return Ok(Reading::Done { covered: next });
            }
        }
        Ok(Reading::Done { covered: if may_be_on_ssd(next) { next.min(upto) } else { upto } })
    }

    /// Implements [`LogStore::prev`](flexlog_protocol::media::LogStore::prev).
    pub(super) fn read_last(
        &self,
        color: Color,
        tag: Option<&Tag>,
        upto: SeqNum,
        into: &mut Vec<(SeqNum, Record)>,
    ) -> Result<Reading, ReadError> {
        let color_index = self.index.get(color);
        let from = self.index.trim_point(color).map_or(SeqNum::MIN, SeqNum::above);
        let in_area =
            color_index.and_then(|color_index| color_index.prev(tag, upto)).filter(|(number, _)| *number >= from);
        let read = |(number, loc)| Ok((number, self.read_at(color, number, loc)?));
        let mut found = in_area.map(read);
        let from = in_area.map_or(from, |(number, _)| number.above());
        if from <= upto
            && let Some((offload, _)) = self.files_of(color).filter(|(_, highest)| *highest >= from)
        {
            // The cache is keyed by number only.
            let cache = self.cache.as_ref().filter(|_| tag.is_none());
            let Some(record) = cache.and_then(|cache| cache.get(color, upto)) else {
                // The area's candidate was read above, so it is not missed if it moves meanwhile.
                return Ok(Reading::Later(offload.last(color, tag.cloned(), from..=upto, found, cache.cloned())));
            };
            found = Some(Ok((upto, record)));
        }
        into.extend(found.transpose()?);
        Ok(Reading::Done { covered: SeqNum::MAX })
    }

    #[inline]
    pub(super) fn read_at(&self, color: Color, number: SeqNum, loc: Loc) -> Result<Record, ReadError> {
        let what = || self.log.what.clone();
        let end = number.above();
        match self.load(color, loc) {
            Ok(Some(record)) => Ok(record),
            Ok(None) => Err(ReadError::Damaged { what: what(), color, number, end, at: loc.entry() }),
            Err(source) => Err(ReadError::Io { what: what(), color, number, end, source }),
        }
    }

    /// Returns up to `len` bytes at the area offset `at`: as many as are cheap to get, but at least `min_len`. Only
    /// bytes within the entry at `at` are meaningful.
    #[inline]
    pub(super) fn bytes(&self, at: u64, min_len: usize, len: usize) -> io::Result<Cow<'_, [u8]>> {
        if let Some(bytes) = self.log.buffered(at) {
            return Ok(Cow::Borrowed(&bytes[..len.min(bytes.len())]));
        }
        if let Some(bytes) = self.log.device.slice(at, len) {
            return Ok(Cow::Borrowed(bytes));
        }
        let mut bytes = vec![0; min_len.max(len.min(READ_BYTES))];
        self.log.device.read(at, &mut bytes)?;
        Ok(Cow::Owned(bytes))
    }

    /// Reads one record. Returns `Ok(None)` if it is damaged.
    pub(super) fn load(&self, color: Color, loc: Loc) -> io::Result<Option<Record>> {
        let mut found = None;
        self.load_each(color, loc, (1, usize::MAX), |record| found = Some(record))?;
        Ok(found)
    }

    /// Reads records of an entry from `loc` on, while they are intact and within the `limit` of records and bytes.
    #[inline]
    fn load_each(&self, color: Color, loc: Loc, limit: (usize, usize), mut emit: impl FnMut(Record)) -> io::Result<()> {
        self.load_stored(color, loc, limit, |mut bytes, places| {
            for (range, crc) in places {
                let Some(record) = decode_record(bytes.split_to(range.len()), crc) else { break };
                emit(record);
            }
        })
    }

    /// Passes the unchecked bytes of up to `count` records from `loc` on to `take`, if any are within `max_bytes`.
    #[inline]
    pub(super) fn load_stored(
        &self,
        color: Color,
        loc: Loc,
        (count, max_bytes): (usize, usize),
        take: impl FnOnce(Bytes, Places<'_>),
    ) -> io::Result<()> {
        let at = loc.entry();
        let slot = self.log.slot_of(at);
        let end = layout::start_of(slot + 1, self.log.segment_bytes());
        let available = (end - at) as usize;
        let bytes = self.bytes(at, ENTRY_HEADER + STAGED_META, available)?;
        if let Cow::Borrowed(bytes) = bytes {
            // The record's position depends on the header. Without a prefetch, their cache misses would be sequential.
            prefetch(&bytes[..bytes.len().min(READ_BYTES)]);
        }
        // Skip the entry's checksum, which covers the whole table of a batch. The generation detects a stale entry, and
        // the record's checksum detects damage.
        let valid_meta = Header::peek(&bytes)
            .filter(|header| header.kind.has_records() && header.generation == self.log.segments.get(slot).generation)
            .and_then(|_| StagedMeta::decode(bytes.get(ENTRY_HEADER..)?))
            .filter(|meta| meta.staged.color == color && loc.index() + count as u32 <= meta.staged.records);
        let Some(meta) = valid_meta else { return Ok(()) };
        let index = loc.index() as usize;
        let table = ENTRY_HEADER + meta.table_at();
        let records = ENTRY_HEADER + meta.records_at();
        if records > available {
            return Ok(());
        }
        let fetch = |from: usize, len: usize| -> io::Result<Cow<'_, [u8]>> {
            match bytes.get(from..from + len) {
                Some(held) => Ok(Cow::Borrowed(held)),
                None => self.bytes(at + from as u64, len, len),
            }
        };
        let first_row = index.saturating_sub(1);
        let rows = fetch(table + codec::ROW * first_row, codec::ROW * (index + count - first_row))?;
        let row = |index: usize| codec::row(&rows, index - first_row).map(|(end, crc)| (end as usize, crc));
        let Some((from, _)) = (if index == 0 { Some((0, 0)) } else { row(first_row) }) else { return Ok(()) };
        let within = from..=from.saturating_add(max_bytes).min(available - records);
        let fitting = (index..index + count).map_while(row).take_while(|(end, _)| within.contains(end));
        let Some((to, _)) = fitting.last() else { return Ok(()) };
        let stored = Bytes::from(fetch(records + from, to - from)?.into_owned());
        let places = Places { table: &rows[codec::ROW * (index - first_row)..], offset: from, rest: 0..stored.len() };
        take(stored, places);
        Ok(())
    }

    pub(super) fn load_staged(&self, token: Token, at: u64) -> io::Result<Option<Append>> {
        let slot = self.log.slot_of(at);
        let end = layout::start_of(slot + 1, self.log.segment_bytes());
        let head = self.bytes(at, ENTRY_HEADER, ENTRY_HEADER)?;
        let header = Header::peek(&head).filter(|header| {
            header.kind == Kind::Staged
                && header.generation == self.log.segments.get(slot).generation
                && u64::from(header.body_len) <= end - at - ENTRY_HEADER as u64
        });
        let Some(header) = header else { return Ok(None) };
        let len = header.body_len as usize;
        let body = self.bytes(at + ENTRY_HEADER as u64, len, len)?.into_owned().into();
        Ok(codec::decode_append(body).filter(|append| append.token() == token))
    }
}
