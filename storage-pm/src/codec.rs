//! Encoding and decoding of entry bodies.
//!
//! Decoding trusts nothing. It refuses any count or length that exceeds the input or that no writer would produce.
//!
//! ```text
//! staged                bytes
//!   token                0..24   shard u32, session epoch u32, session lsn u64, seq u64
//!   color               24..32
//!   digest              32..40
//!   n                   40..42   records, 1 to 4096
//!   condition_len       42..44   bytes of the condition, 0 for none
//!   tags_len            44..48   bytes of the tags, 0 for none
//!   condition                    kind u32 (1 tag, 2 tail, 3 decided: the tag is a token, 4 (version 6): it is an
//!                                `Extended`), zero u32, number u64 (all ones for none), tag; padded to 8
//!   tags                         of records that have any, each: which record u16, length u8, bytes; together padded
//!                                to 8
//!   table                        n times: end u32 (from the first record), full checksum u32
//!   records                      each: its `Attributes`, if it has any (version 7); its section of headers, if it
//!                                has any (version 9); number of tags u8 (above 8: version 9), for each tag its length
//!                                u8 and bytes; the payload
//! copied                         as staged; the token's shard and session are 0, its seq is the first number; no
//!                                condition
//! repaired                       as copied, one record
//! shard-log entry
//!   lsn                  0..8
//!   epoch                8..12
//!   variant             12..16   1 assign, 2 hole, 3 epoch end, 4 view, 5 open session, 6 close session, 7 trim,
//!                                8 decide, 9 resolve, 10 forget, 11 trim a tag, 12 the same and forget it,
//!                                13 command (version 8)
//!   assign                       each 48: token 24, color 8, first 8, tokens u32, records u32 (its highest bit: some
//!                                of the appends have marks, so their records may be removed without a trim)
//!   hole                         color 8, first 8, count u32
//!   epoch end                    color 8, end 8, next u32
//!   view                         number u32, then each member u32
//!   open session                 nonce 16
//!   close session                lsn 8, epoch u32
//!   trim                         color 8, upto 8
//!   decide                       decision 24, commit u32
//!   resolve                      color 8, decision 24, commit u32
//!   forget                       decision 24
//!   trim a tag                   color 8, upto 8, bytes of the tag u32, tag
//!   command                      bytes u32, then as in `transfer.proto`
//! fence                          uuid 16, position u32, epoch u32
//! truncate                       upto 8, last 8: cancels the earlier entries with an lsn above upto, up to last
//! committed                      lsn 8: the highest that is known to be committed
//! continue                       slot u32, generation of the segment before u32 (0 none), its end u32, zero u32
//! part of a checkpoint           address of its first part u64, index u32, number of parts u32, bytes
//! checkpoint                     upto 8, number of segments u32, of staged u32, flags u32, of trims u32, fence 24,
//!                                of truncates u64; each segment: generation u32, end u32; each staged: address u64;
//!                                each trim: color 8, upto 8; each truncate: address u64, upto 8; the tag journal, if
//!                                any; the replica's state. Flags: 1 has a fence, 2 has a journal (version 11)
//! tag journal                    number of files u64; each: id u64, bytes u64, CRC32C u32; bytes of the tail u64, tail
//! ```

use std::ops::Range;

use bytes::{Buf, Bytes};
use flexlog_protocol::peer::Staged;
use flexlog_protocol::record::{headers, stored_checksum};
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{
    Append, Assign, Attributes, Body, Color, Condition, Entry, Epoch, Extended, Guard, Incarnation, Lsn, Marks, Note,
    Position, Record, ReplicaId, SeqNum, SessionId, Tag, Token, View, ViewNumber, limits,
};
use uuid::Uuid;

use crate::layout::{ENTRY_HEADER, LogAddress, padded};

/// Bytes of a staged entry's body before the condition.
pub(crate) const STAGED_META: usize = 48;
/// Bytes of a condition before its tag.
pub(crate) const CONDITION: usize = 16;
/// Bytes of one record's row in the table.
pub(crate) const ROW: usize = 8;
/// Bytes of a shard-log entry's body before the variant's fields.
pub(crate) const LOG_META: usize = 16;
/// Bytes of one `Assign`.
pub(crate) const ASSIGN: usize = 48;
/// Bytes of the body of a `Continue` entry.
pub(crate) const CONTINUE: usize = 16;
/// Bytes of a checkpoint part's body before its piece of the checkpoint.
pub(crate) const PART_META: usize = 16;
/// Bytes of a checkpoint before its lists.
pub(crate) const CHECKPOINT_META: usize = 56;
/// Bytes of the body of a `Fence`.
pub(crate) const FENCE: usize = 24;
/// Bytes of the body of a `Truncate`.
pub(crate) const TRUNCATE: usize = 16;
/// Bytes of the body of a `Committed`.
pub(crate) const COMMITTED: usize = 8;

const NO_NUMBER: u64 = u64::MAX;
/// Bytes that precede each tag in the tag list.
const TAG_HEAD: usize = 3;
/// The bit of an `Assign`'s record count that is set if any of its appends has marks.
const MARKED: u32 = 1 << 31;

/// The maximum size of an append's tag list.
const MAX_TAGS: u32 = (limits::MAX_RECORDS_PER_TOKEN * limits::MAX_TAGS * (TAG_HEAD + limits::MAX_TAG_BYTES)) as u32;

const _: () = assert!(CONDITION + Extended::MAX_BYTES < 1 << 16);
const _: () = assert!(STAGED_META.is_multiple_of(8) && ASSIGN.is_multiple_of(8) && ROW == 8);
const _: () = assert!(limits::MAX_TAGS < 256 && limits::MAX_TAG_BYTES < 256);
const _: () = assert!(limits::MAX_RECORDS_PER_TOKEN <= 4096);

/// A forward reader over bytes. Its methods return `None` at the end of the input.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    #[inline]
    fn take(&mut self, n: usize) -> Option<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(n)?;
        self.0 = rest;
        Some(head)
    }

    #[inline]
    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_le_bytes(self.take(4)?.try_into().ok()?))
    }

    fn u64(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(self.take(8)?.try_into().ok()?))
    }

    fn uuid(&mut self) -> Option<Uuid> {
        Uuid::from_slice(self.take(16)?).ok()
    }

    fn token(&mut self) -> Option<Token> {
        Token::from_bytes(self.take(24)?)
    }

    fn color(&mut self) -> Option<Color> {
        self.u64().map(Color)
    }

    fn number(&mut self) -> Option<SeqNum> {
        self.u64().map(SeqNum::from_raw)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.u32()? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }

    fn end(&self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

/// Bytes of the body of an append, records included.
#[inline]
pub(crate) fn staged_len(append: &Append) -> usize {
    staged_head_len(append) + append.stored_len()
}

/// Bytes of an append's body before its records, which is the part that the entry's checksum covers.
#[inline]
pub(crate) fn staged_head_len(append: &Append) -> usize {
    let marks = if has_marks(append) { padded(condition_len(append)) + padded(tags_len(append)) } else { 0 };
    STAGED_META + marks + ROW * append.records().len()
}

/// Whether an append has a condition, or a record with a tag.
#[inline]
pub(crate) fn has_marks(append: &Append) -> bool {
    append.guard().is_some() || !append.tagged_records().is_empty()
}

/// Bytes of the tags of an append's records before padding.
fn tags_len(append: &Append) -> usize {
    let of = |record: &Record| record.tags().iter().map(|tag| TAG_HEAD + tag.as_bytes().len()).sum::<usize>();
    append.tagged_records().iter().map(of).sum()
}

/// Bytes of an append's condition before padding.
fn condition_len(append: &Append) -> usize {
    match append.guard() {
        None => 0,
        Some(Guard::One(Condition::Tag { tag, .. })) => CONDITION + tag.as_bytes().len(),
        Some(Guard::One(Condition::Decided(_))) => CONDITION + size_of::<[u8; 24]>(),
        Some(Guard::One(Condition::Tail(_))) => CONDITION,
        Some(Guard::Extended(guard)) => CONDITION + guard.encoded_len(),
    }
}

/// Appends the body of an append up to its records.
#[inline]
pub(crate) fn put_staged_head(into: &mut Vec<u8>, append: &Append) {
    let mut meta = [0; STAGED_META];
    meta[..24].copy_from_slice(&append.token().to_bytes());
    meta[24..32].copy_from_slice(&append.color().0.to_le_bytes());
    meta[32..40].copy_from_slice(&append.digest().to_le_bytes());
    meta[40..].copy_from_slice(&u64::from(append.count()).to_le_bytes());
    into.extend_from_slice(&meta);
    if has_marks(append) {
        put_marks(into, append);
    }
    let mut end = 0;
    for record in append.records() {
        end += record.stored_len() as u32;
        into.extend_from_slice(&(u64::from(record.full_crc()) << 32 | u64::from(end)).to_le_bytes());
    }
}

/// Appends an append's condition and tags, and fills in their lengths at the current end of `into`.
fn put_marks(into: &mut Vec<u8>, append: &Append) {
    let condition_len = condition_len(append);
    let tags_len = tags_len(append);
    into.truncate(into.len() - 6);
    into.extend_from_slice(&(condition_len as u16).to_le_bytes());
    into.extend_from_slice(&(tags_len as u32).to_le_bytes());
    if let Some(condition) = append.guard() {
        let decision;
        let (kind, number, tag): (u64, _, &[u8]) = match condition {
            Guard::One(Condition::Decided(token)) => {
                decision = token.to_bytes();
                (3, None, &decision)
            }
            Guard::One(Condition::Tag { tag, last }) => (1, *last, tag.as_bytes()),
            Guard::One(Condition::Tail(number)) => (2, Some(*number), &[]),
            Guard::Extended(_) => (4, None, &[]),
        };
        into.extend_from_slice(&kind.to_le_bytes());
        into.extend_from_slice(&number.map_or(NO_NUMBER, SeqNum::to_raw).to_le_bytes());
        into.extend_from_slice(tag);
        if let Guard::Extended(guard) = condition {
            guard.put(into);
        }
        into.resize(into.len() + padded(condition_len) - condition_len, 0);
    }
    if tags_len > 0 {
        for (at, record) in (0_u16..).zip(append.records()) {
            for tag in record.tags() {
                into.extend_from_slice(&at.to_le_bytes());
                into.push(tag.as_bytes().len() as u8);
                into.extend_from_slice(tag.as_bytes());
            }
        }
        into.resize(into.len() + padded(tags_len) - tags_len, 0);
    }
}

/// Appends the attributes, headers and tags that precede a record's payload.
#[inline]
pub(crate) fn put_record_head(into: &mut Vec<u8>, record: &Record) {
    record.encode_head(into);
}

/// The fixed-size metadata at the start of a staged entry's body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StagedMeta {
    pub(crate) staged: Staged,
    condition_len: u16,
    tags_len: u32,
}

impl StagedMeta {
    /// Decodes the metadata from the start of a body.
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut cursor = Cursor(body.get(..STAGED_META)?);
        let token = cursor.token()?;
        let color = cursor.color()?;
        let digest = cursor.u64()?;
        let counts = cursor.u32()?;
        let records = counts & 0xffff;
        let condition_len = (counts >> 16) as u16;
        let tags_len = cursor.u32()?;
        let is_valid = (1..=limits::MAX_RECORDS_PER_TOKEN as u32).contains(&records)
            && (condition_len == 0
                || (CONDITION..=CONDITION + Extended::MAX_BYTES).contains(&usize::from(condition_len)))
            && tags_len <= MAX_TAGS;
        is_valid.then_some(Self { staged: Staged { token, color, records, digest }, condition_len, tags_len })
    }

    /// The offset of the record table in the body.
    pub(crate) fn table_at(&self) -> usize {
        self.tags_at() + padded(self.tags_len as usize)
    }

    fn tags_at(&self) -> usize {
        STAGED_META + padded(usize::from(self.condition_len))
    }

    /// Whether the append has a condition, or a record with a tag.
    pub(crate) fn is_marked(&self) -> bool {
        self.condition_len > 0 || self.tags_len > 0
    }

    /// The condition and tags, which are evaluated when the append is numbered. The entry's own checksum covers them,
    /// so they survive damage to the records.
    pub(crate) fn marks(&self, body: &[u8]) -> Option<Marks> {
        let condition = self.condition(body)?;
        let mut cursor = Cursor(body.get(self.tags_at()..self.tags_at() + self.tags_len as usize)?);
        let mut tags: Vec<(u32, Tag)> = Vec::new();
        while !cursor.0.is_empty() {
            let head = cursor.take(TAG_HEAD)?;
            let at = u32::from(u16::from_le_bytes([head[0], head[1]]));
            let len = usize::from(head[2]);
            let tag = Tag::new(Bytes::copy_from_slice(cursor.take(len)?)).ok()?;
            if at >= self.staged.records || tags.last().is_some_and(|(last, _)| *last > at) {
                return None;
            }
            tags.push((at, tag));
        }
        Some(Marks { condition, tags })
    }

    /// The offset of the first record in the body.
    pub(crate) fn records_at(&self) -> usize {
        self.table_at() + ROW * self.staged.records as usize
    }

    /// The byte range and checksum of the record `index`. `None` if it is not in the table or lies outside the body.
    pub(crate) fn record(&self, body: &[u8], index: u32) -> Option<(Range<usize>, u32)> {
        let table = body.get(self.table_at()..self.records_at())?;
        let start = self.records_at();
        let from = if index == 0 { 0 } else { row(table, index as usize - 1)?.0 };
        let (to, crc) = row(table, index as usize)?;
        let range = start.checked_add(from as usize)?..start.checked_add(to as usize)?;
        body.get(range.clone()).map(|_| (range, crc))
    }

    /// The byte range and checksum of each record, in order.
    pub(crate) fn records(self, body: &[u8]) -> impl Iterator<Item = Option<(Range<usize>, u32)>> {
        (0..self.staged.records).map(move |index| self.record(body, index))
    }

    fn condition(&self, body: &[u8]) -> Option<Option<Guard>> {
        if self.condition_len == 0 {
            return Some(None);
        }
        let mut cursor = Cursor(body.get(STAGED_META..STAGED_META + usize::from(self.condition_len))?);
        let kind = cursor.u64()?;
        let number = Some(cursor.u64()?).filter(|raw| *raw != NO_NUMBER).map(SeqNum::from_raw);
        let tag = cursor.0;
        Some(Some(match kind {
            1 => Guard::One(Condition::Tag { tag: Tag::new(Bytes::copy_from_slice(tag)).ok()?, last: number }),
            2 if tag.is_empty() => Guard::One(Condition::Tail(number?)),
            3 => Guard::One(Condition::Decided(Token::from_bytes(tag)?)),
            4 => Guard::Extended(Extended::decode(tag)?),
            _ => return None,
        }))
    }
}

/// The token of copied records that start at `first`. No client has it, because there is no session 0.
pub(crate) fn copied_token(first: SeqNum) -> Token {
    Token { seq: first.to_raw(), ..Token::default() }
}

/// Decodes the metadata and first number of a copied entry.
pub(crate) fn decode_copied(body: &[u8]) -> Option<(StagedMeta, SeqNum)> {
    let meta = StagedMeta::decode(body)?;
    let first = SeqNum::from_raw(meta.staged.token.seq);
    let is_valid = meta.staged.token == copied_token(first)
        && meta.condition_len == 0
        && first.plus(meta.staged.records).is_some();
    is_valid.then_some((meta, first))
}

/// A row of the record table: the record's end offset and checksum.
#[inline]
pub(crate) fn row(bytes: &[u8], index: usize) -> Option<(u32, u32)> {
    let mut cursor = Cursor(bytes.get(ROW * index..ROW * (index + 1))?);
    Some((cursor.u32()?, cursor.u32()?))
}

/// The indexes of the damaged records in an entry's body.
pub(crate) fn damaged_records(body: &[u8]) -> Vec<u32> {
    let Some(meta) = StagedMeta::decode(body) else { return Vec::new() };
    let is_damaged =
        |index: &u32| meta.record(body, *index).is_none_or(|(range, crc)| stored_checksum(&body[range]) != crc);
    (0..meta.staged.records).filter(is_damaged).collect()
}

/// Decodes a stored record. `None` if it is malformed or fails its full checksum.
#[inline]
pub(crate) fn decode_record(encoded: Bytes, crc: u32) -> Option<Record> {
    let mut payload = encoded;
    let attributes = Attributes::decode(Attributes::split(&payload).0)?;
    payload.advance(attributes.encoded_len());
    let (headers, rest) = headers::split_section(&payload)?;
    let (headers, section_len) = (payload.slice_ref(headers), payload.len() - rest.len());
    payload.advance(section_len);
    let count = payload.try_get_u8().ok()?;
    let mut tags = Vec::new();
    for _ in 0..count {
        let len = usize::from(payload.try_get_u8().ok()?);
        if len > payload.len() {
            return None;
        }
        tags.push(Tag::new(payload.split_to(len)).ok()?);
    }
    Record::from_parts(payload, tags, headers).ok()?.with_checked_attributes(attributes, crc).ok()
}

/// Decodes an append from its entry's body. `None` if it is malformed or fails a checksum.
pub(crate) fn decode_append(body: Bytes) -> Option<Append> {
    let meta = StagedMeta::decode(&body)?;
    let marks = meta.marks(&body)?;
    let mut records = Vec::with_capacity(meta.staged.records as usize);
    let mut end = 0;
    for record in meta.records(&body) {
        let (range, crc) = record?;
        end = range.end;
        records.push(decode_record(body.slice(range), crc)?);
    }
    let append = Append::guarded(meta.staged.token, meta.staged.color, marks.condition.clone(), records).ok()?;
    let is_consistent = append.digest() == meta.staged.digest && append.marks() == marks;
    (end == body.len() && is_consistent).then_some(append)
}

/// Bytes of the body of a shard-log entry.
#[inline]
pub(crate) fn entry_len(entry: &Entry) -> usize {
    LOG_META
        + match &entry.body {
            Body::Assign(assigns) => ASSIGN * assigns.len(),
            Body::Hole { .. } | Body::EpochEnd { .. } => 20,
            Body::NewView(view) => 4 + 4 * view.members.len(),
            Body::OpenSession { .. } | Body::Trim { .. } => 16,
            Body::CloseSession(_) => 12,
            Body::Note(Note::Decide { .. }) => 28,
            Body::Note(Note::Resolve { .. }) => 36,
            Body::Note(Note::Forget { .. }) => 24,
            Body::Note(Note::TrimTag { tag, .. }) => 20 + tag.as_bytes().len(),
            Body::Command(command) => 4 + command.to_vec().len(),
        }
}

/// Appends the body of a shard-log entry.
pub(crate) fn put_entry(into: &mut Vec<u8>, entry: &Entry) {
    let variant: u32 = match &entry.body {
        Body::Assign(_) => 1,
        Body::Hole { .. } => 2,
        Body::EpochEnd { .. } => 3,
        Body::NewView(_) => 4,
        Body::OpenSession { .. } => 5,
        Body::CloseSession(_) => 6,
        Body::Trim { .. } => 7,
        Body::Note(Note::Decide { .. }) => 8,
        Body::Note(Note::Resolve { .. }) => 9,
        Body::Note(Note::Forget { .. }) => 10,
        Body::Note(Note::TrimTag { forget, .. }) => 11 + u32::from(*forget),
        Body::Command(_) => 13,
    };
    let mut meta = [0; LOG_META];
    meta[..8].copy_from_slice(&entry.lsn.0.to_le_bytes());
    meta[8..].copy_from_slice(&(u64::from(variant) << 32 | u64::from(entry.epoch.0)).to_le_bytes());
    into.extend_from_slice(&meta);
    let mut words = |words: &[u64]| words.iter().for_each(|word| into.extend_from_slice(&word.to_le_bytes()));
    match &entry.body {
        Body::Assign(assigns) => {
            for assign in assigns {
                let mut bytes = [0; ASSIGN];
                bytes[..24].copy_from_slice(&assign.token.to_bytes());
                bytes[24..32].copy_from_slice(&assign.color.0.to_le_bytes());
                bytes[32..40].copy_from_slice(&assign.first.to_raw().to_le_bytes());
                bytes[40..44].copy_from_slice(&assign.tokens.to_le_bytes());
                bytes[44..].copy_from_slice(&assign.records.to_le_bytes());
                into.extend_from_slice(&bytes);
            }
        }
        Body::Hole { color, first, count } => {
            words(&[color.0, first.to_raw()]);
            into.extend_from_slice(&count.to_le_bytes());
        }
        Body::EpochEnd { color, end, next } => {
            words(&[color.0, end.to_raw()]);
            into.extend_from_slice(&next.0.to_le_bytes());
        }
        Body::NewView(view) => {
            into.extend_from_slice(&view.number.0.to_le_bytes());
            view.members.iter().for_each(|member| into.extend_from_slice(&member.0.to_le_bytes()));
        }
        Body::OpenSession { nonce } => into.extend_from_slice(nonce.as_bytes()),
        Body::CloseSession(session) => {
            words(&[session.lsn.0]);
            into.extend_from_slice(&session.epoch.0.to_le_bytes());
        }
        Body::Trim { color, upto } => words(&[color.0, upto.to_raw()]),
        Body::Note(Note::Decide { decision, commit }) => {
            into.extend_from_slice(&decision.to_bytes());
            into.extend_from_slice(&u32::from(*commit).to_le_bytes());
        }
        Body::Note(Note::Resolve { color, decision, commit }) => {
            words(&[color.0]);
            into.extend_from_slice(&decision.to_bytes());
            into.extend_from_slice(&u32::from(*commit).to_le_bytes());
        }
        Body::Note(Note::Forget { decision }) => into.extend_from_slice(&decision.to_bytes()),
        Body::Note(Note::TrimTag { color, tag, upto, forget: _ }) => {
            words(&[color.0, upto.to_raw()]);
            into.extend_from_slice(&(tag.as_bytes().len() as u32).to_le_bytes());
            into.extend_from_slice(tag.as_bytes());
        }
        Body::Command(command) => {
            let bytes = command.to_vec();
            into.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
            into.extend_from_slice(&bytes);
        }
    }
}

/// Flags the `Assign`s that number appends with marks, in the entry body at the end of `into`.
#[inline]
pub(crate) fn mark_assigns(into: &mut [u8], marked: &[bool]) {
    let start = into.len() - ASSIGN * marked.len();
    for (assign, _) in into[start..].as_chunks_mut::<ASSIGN>().0.iter_mut().zip(marked).filter(|(_, marked)| **marked) {
        assign[ASSIGN - 1] |= (MARKED >> 24) as u8;
    }
}

/// Whether the `nth` `Assign` in the body of an entry numbers appends with marks.
pub(crate) fn is_marked(body: &[u8], nth: usize) -> bool {
    let last = LOG_META + ASSIGN * (nth + 1) - 1;
    body.get(last).is_some_and(|byte| u32::from(*byte) << 24 & MARKED != 0)
}

/// Reads a shard-log entry from its body.
pub(crate) fn decode_entry(body: &[u8]) -> Option<Entry> {
    let mut cursor = Cursor(body);
    let lsn = Lsn(cursor.u64()?);
    let epoch = Epoch(cursor.u32()?);
    let variant = cursor.u32()?;
    let body = match variant {
        1 => {
            if cursor.0.is_empty() || cursor.0.len() % ASSIGN != 0 {
                return None;
            }
            let mut assigns = Vec::with_capacity(cursor.0.len() / ASSIGN);
            while !cursor.0.is_empty() {
                let token = cursor.token()?;
                let color = cursor.color()?;
                let first = cursor.number()?;
                let tokens = cursor.u32()?;
                let records = cursor.u32()? & !MARKED;
                let assign = Assign { token, tokens, records, color, first };
                if !assign.is_sound() {
                    return None;
                }
                assigns.push(assign);
            }
            Body::Assign(assigns)
        }
        2 => {
            let color = cursor.color()?;
            let first = cursor.number()?;
            let count = cursor.u32()?;
            if count == 0 || first.plus(count).is_none() {
                return None;
            }
            Body::Hole { color, first, count }
        }
        3 => Body::EpochEnd { color: cursor.color()?, end: cursor.number()?, next: Epoch(cursor.u32()?) },
        4 => {
            let number = ViewNumber(cursor.u32()?);
            let mut members = Vec::with_capacity(cursor.0.len() / 4);
            while !cursor.0.is_empty() {
                members.push(ReplicaId(cursor.u32()?));
            }
            if !members.is_sorted_by(|a, b| a < b) {
                return None;
            }
            Body::NewView(View { number, members })
        }
        5 => Body::OpenSession { nonce: cursor.uuid()? },
        6 => {
            let lsn = Lsn(cursor.u64()?);
            Body::CloseSession(SessionId { epoch: Epoch(cursor.u32()?), lsn })
        }
        7 => Body::Trim { color: cursor.color()?, upto: cursor.number()? },
        8 => Body::Note(Note::Decide { decision: cursor.token()?, commit: cursor.flag()? }),
        9 => {
            let color = cursor.color()?;
            let decision = cursor.token()?;
            Body::Note(Note::Resolve { color, decision, commit: cursor.flag()? })
        }
        10 => Body::Note(Note::Forget { decision: cursor.token()? }),
        11 | 12 => {
            let color = cursor.color()?;
            let upto = cursor.number()?;
            let len = cursor.u32()? as usize;
            let tag = Tag::new(Bytes::copy_from_slice(cursor.take(len)?)).ok()?;
            Body::Note(Note::TrimTag { color, tag, upto, forget: variant == 12 })
        }
        13 => {
            let len = cursor.u32()? as usize;
            Body::Command(Command::from_bytes(cursor.take(len)?).ok()?)
        }
        _ => return None,
    };
    cursor.end()?;
    Some(Entry { lsn, epoch, body })
}

/// Appends the body of a `Fence`.
pub(crate) fn put_fence(into: &mut Vec<u8>, fence: &Incarnation) {
    into.extend_from_slice(fence.uuid.as_bytes());
    into.extend_from_slice(&fence.position.0.to_le_bytes());
    into.extend_from_slice(&fence.epoch.0.to_le_bytes());
}

/// Reads the body of a `Fence`.
pub(crate) fn decode_fence(body: &[u8]) -> Option<Incarnation> {
    let mut cursor = Cursor(body);
    let uuid = cursor.uuid()?;
    let fence = Incarnation { uuid, position: Position(cursor.u32()?), epoch: Epoch(cursor.u32()?) };
    cursor.end()?;
    Some(fence)
}

/// The body of a `Truncate` entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Truncate {
    /// The last entry that is kept.
    pub(crate) upto: Lsn,
    /// The last entry that is cancelled.
    pub(crate) last: Lsn,
}

impl Truncate {
    pub(crate) fn put(&self, into: &mut Vec<u8>) {
        into.extend_from_slice(&self.upto.0.to_le_bytes());
        into.extend_from_slice(&self.last.0.to_le_bytes());
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut cursor = Cursor(body);
        let upto = Lsn(cursor.u64()?);
        let last = Lsn(cursor.u64()?);
        cursor.end()?;
        (upto < last).then_some(Self { upto, last })
    }
}

/// Reads the body of a `Committed`: the last committed LSN, little-endian.
pub(crate) fn decode_committed(body: &[u8]) -> Option<Lsn> {
    Some(Lsn(u64::from_le_bytes(body.try_into().ok()?)))
}

/// The first entry of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Continue {
    /// The segment's slot in the area, to detect misplaced writes.
    pub(crate) slot: u32,
    /// The end of the previous segment. Its generation is 0 if there is none.
    pub(crate) previous_end: LogAddress,
}

impl Continue {
    pub(crate) fn put(&self, into: &mut Vec<u8>) {
        let words = [self.slot, self.previous_end.generation, self.previous_end.offset, 0];
        words.iter().for_each(|word| into.extend_from_slice(&word.to_le_bytes()));
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut cursor = Cursor(body);
        let slot = cursor.u32()?;
        let previous_end = LogAddress::new(cursor.u32()?, cursor.u32()?);
        (cursor.u32()? == 0).then_some(())?;
        cursor.end()?;
        Some(Self { slot, previous_end })
    }
}

/// The header of one part of a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PartMeta {
    /// The address of the first part, which names the checkpoint.
    pub(crate) name: LogAddress,
    /// The index of this part, from 0.
    pub(crate) part: u32,
    /// The number of parts.
    pub(crate) parts: u32,
}

impl PartMeta {
    pub(crate) fn put(&self, into: &mut Vec<u8>) {
        into.extend_from_slice(&self.name.to_raw().to_le_bytes());
        into.extend_from_slice(&self.part.to_le_bytes());
        into.extend_from_slice(&self.parts.to_le_bytes());
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let mut cursor = Cursor(body);
        let name = LogAddress::from_raw(cursor.u64()?);
        let part = cursor.u32()?;
        let parts = cursor.u32()?;
        (part < parts).then_some(Self { name, part, parts })
    }
}

/// A truncation: cancels the entries that precede `address` in the log and have an lsn above `upto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Truncation {
    /// The address of the `Truncate` entry.
    pub(crate) address: LogAddress,
    pub(crate) upto: Lsn,
}

impl Truncation {
    /// Whether it cancels the entry `lsn` at `address`.
    pub(crate) fn covers(&self, address: LogAddress, lsn: Lsn) -> bool {
        address < self.address && lsn > self.upto
    }
}

/// A file of the tag journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct JournalFile {
    pub(crate) id: u64,
    pub(crate) len: u64,
    pub(crate) crc: u32,
}

/// The tag journal in a checkpoint: its files in order, and the bytes after them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct SavedJournal {
    pub(crate) files: Vec<JournalFile>,
    pub(crate) tail: Vec<u8>,
}

impl SavedJournal {
    pub(crate) fn encoded_len(&self) -> usize {
        16 + 20 * self.files.len() + self.tail.len()
    }

    fn put(&self, into: &mut Vec<u8>) {
        into.extend_from_slice(&(self.files.len() as u64).to_le_bytes());
        for file in &self.files {
            into.extend_from_slice(&file.id.to_le_bytes());
            into.extend_from_slice(&file.len.to_le_bytes());
            into.extend_from_slice(&file.crc.to_le_bytes());
        }
        into.extend_from_slice(&(self.tail.len() as u64).to_le_bytes());
        into.extend_from_slice(&self.tail);
    }

    fn decode(cursor: &mut Cursor<'_>) -> Option<Self> {
        let mut files = Vec::new();
        for _ in 0..cursor.u64()? {
            files.push(JournalFile { id: cursor.u64()?, len: cursor.u64()?, crc: cursor.u32()? });
        }
        let len = usize::try_from(cursor.u64()?).ok()?;
        Some(Self { files, tail: cursor.take(len)?.to_vec() })
    }
}

/// The decoded contents of a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Checkpoint {
    /// The LSN that it covers.
    pub(crate) upto: Lsn,
    /// The newest `Fence` before it.
    pub(crate) fence: Option<Incarnation>,
    /// The end addresses of the earlier segments that stay in use, in log order.
    pub(crate) live: Vec<LogAddress>,
    /// The addresses of the staged appends. Earlier appends that are not listed were numbered or dropped.
    pub(crate) staged: Vec<LogAddress>,
    /// The store's trim points, sorted by color.
    pub(crate) trims: Vec<(Color, SeqNum)>,
    /// The truncations that affect live segments, in log order.
    pub(crate) truncates: Vec<Truncation>,
    pub(crate) journal: Option<SavedJournal>,
    /// The replica's state, which is opaque to the store.
    pub(crate) state: Bytes,
}

impl Checkpoint {
    pub(crate) fn put(&self, into: &mut Vec<u8>) {
        into.extend_from_slice(&self.upto.0.to_le_bytes());
        let counts = [
            self.live.len() as u32,
            self.staged.len() as u32,
            u32::from(self.fence.is_some()) | u32::from(self.journal.is_some()) << 1,
            self.trims.len() as u32,
        ];
        counts.iter().for_each(|word| into.extend_from_slice(&word.to_le_bytes()));
        match &self.fence {
            Some(fence) => put_fence(into, fence),
            None => into.extend_from_slice(&[0; FENCE]),
        }
        into.extend_from_slice(&(self.truncates.len() as u64).to_le_bytes());
        for address in &self.live {
            into.extend_from_slice(&address.generation.to_le_bytes());
            into.extend_from_slice(&address.offset.to_le_bytes());
        }
        self.staged.iter().for_each(|address| into.extend_from_slice(&address.to_raw().to_le_bytes()));
        for (color, upto) in &self.trims {
            into.extend_from_slice(&color.0.to_le_bytes());
            into.extend_from_slice(&upto.to_raw().to_le_bytes());
        }
        for Truncation { address, upto } in &self.truncates {
            into.extend_from_slice(&address.to_raw().to_le_bytes());
            into.extend_from_slice(&upto.0.to_le_bytes());
        }
        if let Some(journal) = &self.journal {
            journal.put(into);
        }
        into.extend_from_slice(&self.state);
    }

    pub(crate) fn decode(bytes: Bytes) -> Option<Self> {
        let mut cursor = Cursor(&bytes);
        let upto = Lsn(cursor.u64()?);
        let live = cursor.u32()? as usize;
        let staged = cursor.u32()? as usize;
        let flags = cursor.u32()?;
        let trims = cursor.u32()? as usize;
        let fence = decode_fence(cursor.take(FENCE)?)?;
        let truncates = usize::try_from(cursor.u64()?).ok()?;
        let pairs = trims.checked_add(truncates)?.checked_mul(16)?;
        let lists = live.checked_mul(8)?.checked_add(staged.checked_mul(8)?)?.checked_add(pairs)?;
        if flags > 3 || lists > cursor.0.len() {
            return None;
        }
        let live: Vec<LogAddress> =
            (0..live).map(|_| Some(LogAddress::new(cursor.u32()?, cursor.u32()?))).collect::<Option<_>>()?;
        let staged = (0..staged).map(|_| cursor.u64().map(LogAddress::from_raw)).collect::<Option<_>>()?;
        let trims: Vec<_> = (0..trims).map(|_| Some((cursor.color()?, cursor.number()?))).collect::<Option<_>>()?;
        let truncation = |cursor: &mut Cursor<'_>| {
            Some(Truncation { address: LogAddress::from_raw(cursor.u64()?), upto: Lsn(cursor.u64()?) })
        };
        let truncates: Vec<_> = (0..truncates).map(|_| truncation(&mut cursor)).collect::<Option<_>>()?;
        let journal = if flags & 2 != 0 { Some(SavedJournal::decode(&mut cursor)?) } else { None };
        let state = bytes.slice(bytes.len() - cursor.0.len()..);
        let is_valid = live.is_sorted_by(|a, b| a.generation < b.generation)
            && trims.is_sorted_by(|a, b| a.0 < b.0)
            && truncates.is_sorted_by(|a, b| a.address < b.address);
        is_valid.then_some(Self {
            upto,
            fence: (flags & 1 != 0).then_some(fence),
            live,
            staged,
            trims,
            truncates,
            journal,
            state,
        })
    }
}

/// The size of a log entry that numbers a single token. Staging reserves this much for each append.
pub(crate) const ONE_ASSIGN_ENTRY: usize = padded(ENTRY_HEADER + LOG_META + ASSIGN);

#[cfg(test)]
#[path = "codec_tests.rs"]
mod tests;
