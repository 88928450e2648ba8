//! A hand-written codec for appends. They are most of a node's input, and building the generated types would double the
//! cost. Bounds are enforced during decoding, so a small frame cannot cause a large allocation.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::convert::ensure;
use super::packed::{self, Packed};
use super::scan::{self, Fields};
use super::{Capabilities, MAX_MEMBERS, MAX_SEQ, WireError};
use crate::api::AppendRequest;
use crate::conditions::{Extended, Guard};
use crate::ids::{Color, Epoch, Lsn, ReplicaId, SeqNum, SessionId, ShardId, Token};
use crate::limits::{MAX_RECORDS_PER_TOKEN, MAX_TAGS, TOKEN_WINDOW};
use crate::record::{Append, AppendHints, Attributes, Condition, Record, RecordError, Tag, TraceContext, UnixNanos};

/// Smaller appends gain nothing from being packed.
const MIN_PACKED_RECORDS: usize = 8;

/// The encoded length of a `Session`'s fields.
fn session_len(session: SessionId) -> usize {
    scan::field_varint_len(u64::from(session.epoch.0)) + scan::field_varint_len(session.lsn.0)
}

pub(super) fn record_len(record: &Record) -> usize {
    let tags: usize = record.tags().iter().map(|tag| scan::field_bytes_len(tag.as_bytes().len())).sum();
    let payload = if record.payload().is_empty() { 0 } else { scan::field_bytes_len(record.payload().len()) };
    let crc = if record.crc() == 0 { 0 } else { 5 };
    let Attributes { time, trace } = record.attributes();
    let time = if time.is_some() { 9 } else { 0 };
    let trace = if trace.is_some() { scan::field_bytes_len(TraceContext::BYTES) } else { 0 };
    let headers = Some(record.encoded_headers().len()).filter(|len| *len > 0).map_or(0, scan::field_bytes_len);
    payload + tags + headers + crc + time + trace + if full_crc(record) == 0 { 0 } else { 5 }
}

/// The field `full_crc`: it is left out where there are no attributes.
#[inline]
pub(super) fn full_crc(record: &Record) -> u32 {
    if record.attributes().is_empty() { 0 } else { record.full_crc() }
}

/// Adds the attributes from these fields to a record, and verifies the full checksum.
#[inline]
pub(super) fn with_attributes(record: Record, time: u64, trace: &[u8], full_crc: u32) -> Result<Record, WireError> {
    if time == 0 && trace.is_empty() && full_crc == 0 {
        return Ok(record);
    }
    let context = TraceContext::from_bytes(trace);
    ensure(
        trace.is_empty() || context.is_some(),
        "a trace context must have 25 bytes, and ids that are not all zeros",
    )?;
    let attributes = Attributes { time: UnixNanos::from_raw(time), trace: context.map(Box::new) };
    Ok(record.with_checked_attributes(attributes, full_crc)?)
}

pub(super) fn put_record(record: &Record, out: &mut BytesMut) {
    if !record.payload().is_empty() {
        scan::put_field_bytes(out, 1, record.payload());
    }
    for tag in record.tags() {
        scan::put_field_bytes(out, 2, tag.as_bytes());
    }
    if record.crc() != 0 {
        out.put_u8(scan::key_fixed32(3));
        out.put_u32_le(record.crc());
    }
    let Attributes { time, trace } = record.attributes();
    if let Some(time) = time {
        out.put_u8(scan::key_fixed64(4));
        out.put_u64_le(time.0.get());
    }
    if let Some(trace) = trace {
        scan::put_field_bytes(out, 5, &trace.to_bytes());
    }
    if full_crc(record) != 0 {
        out.put_u8(scan::key_fixed32(6));
        out.put_u32_le(record.full_crc());
    }
    if !record.encoded_headers().is_empty() {
        scan::put_field_bytes(out, 7, record.encoded_headers());
    }
}

const NO_DECISION: WireError = WireError::Malformed("a condition names no decision");

/// Returns the wire fields of a condition: kind, number and tag.
pub(super) fn condition_parts(condition: &Guard) -> (u64, Option<SeqNum>, Cow<'_, [u8]>) {
    match condition {
        Guard::One(Condition::Tag { tag, last }) => (0, *last, Cow::Borrowed(tag.as_bytes())),
        Guard::One(Condition::Tail(number)) => (1, Some(*number), Cow::Borrowed(&[])),
        Guard::One(Condition::Decided(decision)) => (2, None, Cow::Owned(decision.to_bytes().to_vec())),
        Guard::Extended(guard) => (3, None, Cow::Owned(guard.to_vec())),
    }
}

/// Builds a condition from its wire fields.
pub(super) fn condition_of(kind: u64, number: Option<SeqNum>, tag: Bytes) -> Result<Guard, WireError> {
    match (kind, number) {
        (0, last) => Ok(Guard::One(Condition::Tag { tag: Tag::new(tag)?, last })),
        (1, Some(number)) => Ok(Guard::One(Condition::Tail(number))),
        (2, _) => Ok(Guard::One(Condition::Decided(Token::from_bytes(&tag).ok_or(NO_DECISION)?))),
        (3, _) => {
            Extended::decode(&tag).map(Guard::Extended).ok_or(WireError::Malformed("a list of conditions is damaged"))
        }
        _ => Err(WireError::Malformed("unknown condition type")),
    }
}

fn condition_len(condition: &Guard) -> usize {
    if let Guard::Extended(guard) = condition {
        return scan::field_bytes_len(guard.encoded_len()) + scan::field_varint_len(3);
    }
    let (kind, number, tag) = condition_parts(condition);
    let tag = if tag.is_empty() { 0 } else { scan::field_bytes_len(tag.len()) };
    tag + if number.is_some() { 9 } else { 0 } + scan::field_varint_len(kind)
}

/// The form in which an append's leading records are sent.
enum Leading<'a> {
    Separate,
    Packed(Packed<'a>),
    Compressed(&'a [u8]),
}

/// An append as it is sent on one connection.
struct Encoding<'a> {
    append: &'a Append,
    leading: Leading<'a>,
    /// The records that get a field each.
    separate: &'a [Record],
}

impl<'a> Encoding<'a> {
    #[inline]
    fn of(append: &'a Append, agreed: Capabilities) -> Self {
        let records = append.records();
        if let Some(compressed) = append.hints().and_then(|hints| hints.compressed.as_ref())
            && agreed.has(Capabilities::COMPRESSED_APPENDS)
            && let Some(separate) = records.get(compressed.count..)
        {
            return Self { append, leading: Leading::Compressed(&compressed.field), separate };
        }
        if records.len() >= MIN_PACKED_RECORDS {
            let packed = Packed::leading(records);
            if packed.records.len() >= MIN_PACKED_RECORDS {
                return Self { append, separate: &records[packed.records.len()..], leading: Leading::Packed(packed) };
            }
        }
        Self { append, leading: Leading::Separate, separate: records }
    }
}

/// Bytes of a `OneAppend`.
fn append_len(Encoding { append, leading, separate }: &Encoding<'_>) -> usize {
    let leading = match leading {
        Leading::Separate => 0,
        Leading::Packed(packed) => scan::field_bytes_len(packed.bytes),
        Leading::Compressed(field) => scan::field_bytes_len(field.len()),
    };
    let records: usize = separate.iter().map(|record| scan::field_bytes_len(record_len(record))).sum();
    let condition = append.guard().map_or(0, |condition| scan::field_bytes_len(condition_len(condition)));
    let numbers = [append.token().seq, append.color().0, append.merged().into(), append.batch()];
    numbers.map(scan::field_varint_len).iter().sum::<usize>() + leading + records + condition
}

fn put_append(Encoding { append, leading, separate }: Encoding<'_>, out: &mut BytesMut) {
    scan::put_field_varint(out, 1, append.token().seq);
    scan::put_field_varint(out, 2, append.color().0);
    for record in separate {
        scan::put_field_head(out, 3, record_len(record));
        put_record(record, out);
    }
    if let Some(condition) = append.guard() {
        scan::put_field_head(out, 4, condition_len(condition));
        let (kind, number, tag) = condition_parts(condition);
        if !tag.is_empty() {
            scan::put_field_bytes(out, 1, &tag);
        }
        if let Some(number) = number {
            out.put_u8(scan::key_fixed64(2));
            out.put_u64_le(number.to_raw());
        }
        scan::put_field_varint(out, 3, kind);
    }
    scan::put_field_varint(out, 5, append.merged().into());
    match leading {
        Leading::Separate => {}
        Leading::Packed(packed) => {
            scan::put_field_head(out, 6, packed.bytes);
            packed.put(out);
        }
        Leading::Compressed(field) => scan::put_field_bytes(out, 7, field),
    }
    scan::put_field_varint(out, 8, append.batch());
}

/// A part of an `Append` message: a subset of the appends, under the same header fields.
pub(super) struct Part<'a> {
    head: &'a AppendRequest,
    appends: &'a [Arc<Append>],
    bytes: usize,
    agreed: Capabilities,
}

/// Cuts a request into parts of about `target` bytes, at least one append each.
pub(super) fn parts(request: &AppendRequest, target: usize, agreed: Capabilities) -> impl Iterator<Item = Part<'_>> {
    let mut rest = request.appends.as_slice();
    let mut first = true;
    std::iter::from_fn(move || {
        // A request without appends still carries the low mark.
        if rest.is_empty() && !first {
            return None;
        }
        first = false;
        let (mut count, mut bytes, mut plain_bytes) = (0, 0, 0);
        for append in rest {
            plain_bytes += append.stored_len();
            if count > 0 && plain_bytes > target {
                break;
            }
            let len = scan::field_bytes_len(append_len(&Encoding::of(append, agreed)));
            if count > 0 && bytes + len > target {
                break;
            }
            count += 1;
            bytes += len;
        }
        let (appends, remainder) = rest.split_at(count);
        rest = remainder;
        Some(Part { head: request, appends, bytes, agreed })
    })
}

impl Part<'_> {
    fn members_len(&self) -> usize {
        self.head.members.iter().map(|member| scan::varint_len(u64::from(member.0))).sum()
    }

    /// Bytes of the `Append` message.
    pub(super) fn len(&self) -> usize {
        let members = if self.head.members.is_empty() { 0 } else { scan::field_bytes_len(self.members_len()) };
        scan::field_varint_len(u64::from(self.head.shard.0))
            + scan::field_bytes_len(session_len(self.head.session))
            + scan::field_varint_len(self.head.low)
            + members
            + self.bytes
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        let session = self.head.session;
        scan::put_field_varint(out, 1, u64::from(self.head.shard.0));
        scan::put_field_head(out, 2, session_len(session));
        scan::put_field_varint(out, 1, u64::from(session.epoch.0));
        scan::put_field_varint(out, 2, session.lsn.0);
        scan::put_field_varint(out, 3, self.head.low);
        if !self.head.members.is_empty() {
            scan::put_field_head(out, 4, self.members_len());
            for member in &self.head.members {
                scan::put_varint(out, u64::from(member.0));
            }
        }
        for append in self.appends {
            let encoding = Encoding::of(append, self.agreed);
            scan::put_field_head(out, 5, append_len(&encoding));
            put_append(encoding, out);
        }
    }
}

pub(super) fn record(frame: &Bytes, message: &[u8]) -> Result<Record, WireError> {
    let mut fields = Fields::new(message);
    let (mut payload, mut tags, mut crc): (&[u8], _, _) = (&[], Vec::new(), 0);
    let (mut time, mut trace, mut full_crc): (_, &[u8], _) = (0, &[], 0);
    let mut headers = Bytes::new();
    while let Some((field, value)) = fields.next()? {
        match field {
            1 => payload = value.bytes()?,
            2 => {
                if tags.len() >= MAX_TAGS {
                    return Err(RecordError::TooManyTags { tags: tags.len() + 1 }.into());
                }
                tags.push(Tag::new(scan::share(frame, value.bytes()?))?);
            }
            3 => crc = value.fixed32()?,
            4 => time = value.fixed64()?,
            5 => trace = value.bytes()?,
            6 => full_crc = value.fixed32()?,
            7 => headers = scan::share(frame, value.bytes()?),
            _ => {}
        }
    }
    let record = Record::from_parts(scan::share(frame, payload), tags, headers)?;
    with_attributes(record.verified(crc)?, time, trace, full_crc)
}

fn condition(frame: &Bytes, message: &[u8]) -> Result<Guard, WireError> {
    let mut fields = Fields::new(message);
    let (mut tag, mut number, mut kind): (&[u8], _, _) = (&[], None, 0);
    while let Some((field, value)) = fields.next()? {
        match field {
            1 => tag = value.bytes()?,
            2 => number = Some(SeqNum::from_raw(value.fixed64()?)),
            3 => kind = value.varint()?,
            _ => {}
        }
    }
    condition_of(kind, number, scan::share(frame, tag))
}

fn decode_append(frame: &Bytes, message: &[u8], shard: ShardId, session: SessionId) -> Result<Append, WireError> {
    let mut fields = Fields::new(message);
    let (mut seq, mut color, mut guard, mut merged) = (0, 0, None, 0);
    let (mut records, mut leading, mut batch) = (Vec::new(), None, 0);
    while let Some((field, value)) = fields.next()? {
        match field {
            1 => seq = value.varint()?,
            2 => color = value.varint()?,
            3 => {
                if records.len() >= MAX_RECORDS_PER_TOKEN {
                    return Err(RecordError::RecordCount { records: records.len() + 1 }.into());
                }
                if records.is_empty() {
                    // Most appends have exactly one record.
                    records.reserve_exact(1);
                }
                records.push(record(frame, value.bytes()?)?);
            }
            4 => guard = Some(condition(frame, value.bytes()?)?),
            5 => merged = value.u32()?,
            6 if leading.is_none() => leading = Some(scan::share(frame, value.bytes()?)),
            #[cfg(feature = "zstd")]
            7 if leading.is_none() => leading = Some(packed::compression::decompress(value.bytes()?)?),
            6 | 7 => return Err(WireError::Malformed("an append's records are packed twice, or without agreement")),
            8 => batch = value.varint()?,
            _ => {}
        }
    }
    if let Some(leading) = leading {
        let mut all = packed::decode(&leading, records.len())?;
        all.append(&mut records);
        records = all;
    }
    ensure((1..=MAX_SEQ).contains(&seq), "an append's seq must be from 1 to 2^63 - 1")?;
    let append = Append::guarded(Token { shard, session, seq }, Color(color), guard, records)?;
    Ok(append.with_merged(merged).with_hints(AppendHints { batch, compressed: None }.shared()))
}

fn session(message: &[u8]) -> Result<SessionId, WireError> {
    let mut fields = Fields::new(message);
    let mut session = SessionId::default();
    while let Some((field, value)) = fields.next()? {
        match field {
            1 => session.epoch = Epoch(value.u32()?),
            2 => session.lsn = Lsn(value.varint()?),
            _ => {}
        }
    }
    Ok(session)
}

/// Decodes the `Append` in `message`, which is a slice of `frame`.
pub(super) fn decode(frame: &Bytes, message: &[u8]) -> Result<AppendRequest, WireError> {
    // The header fields may come after the appends: protobuf leaves the order of fields to the sender.
    let mut fields = Fields::new(message);
    let (mut shard, mut session_id, mut low) = (ShardId(0), None, 0);
    let (mut members, mut count) = (Vec::new(), 0);
    while let Some((field, value)) = fields.next()? {
        match field {
            1 => shard = ShardId(value.u32()?),
            2 => session_id = Some(session(value.bytes()?)?),
            3 => low = value.varint()?,
            4 => match value {
                scan::Value::Bytes(numbers) => Fields::packed(numbers, &mut members)?,
                value => members.push(value.varint()?),
            },
            5 => count += 1,
            _ => {}
        }
    }
    let session = session_id.ok_or(WireError::Malformed("an append names no session"))?;
    ensure(low <= MAX_SEQ, "a low mark must be at most 2^63 - 1")?;
    ensure(count <= TOKEN_WINDOW, "a message has more appends than a session may have open")?;
    let members = replicas(members)?;
    let mut appends: Vec<Arc<Append>> = Vec::with_capacity(count as usize);
    let mut fields = Fields::new(message);
    while let Some((field, value)) = fields.next()? {
        if field == 5 {
            let append = decode_append(frame, value.bytes()?, shard, session)?;
            if appends.last().is_some_and(|last| last.token().seq >= append.token().seq) {
                return Err(WireError::Malformed("the appends of a message are not in ascending order of their seqs"));
            }
            appends.push(Arc::new(append));
        }
    }
    Ok(AppendRequest { shard, session, low, members, appends })
}

fn replicas(raw: Vec<u64>) -> Result<Vec<ReplicaId>, WireError> {
    ensure(raw.len() <= MAX_MEMBERS, "a message names more replicas than a view may have")?;
    raw.into_iter()
        .map(|id| {
            u32::try_from(id).map(ReplicaId).map_err(|_| WireError::Malformed("a replica id must fit into 32 bits"))
        })
        .collect()
}
