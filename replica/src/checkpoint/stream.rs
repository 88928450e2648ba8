//! Encodes and decodes a state in chunks, so that no step takes time in proportion to its idle colors or its tags.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use flexlog_planted::planted_bug;
use flexlog_protocol::holes::{PACKED_FIELD, PackedHoles};
use flexlog_protocol::table::Block;
use flexlog_protocol::{Lsn, limit, mark};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};

use super::pass::Pass;
use super::{
    FORGOTTEN_COLOR, HAS_TOTALS, IDLE_COLOR, IDLE_COLORS, IDLE_VERSION, JOURNALED_VERSION, Journal, LASTS, Listed,
    ONLY_CHANGES, PACKED_JOURNALED_VERSION, PAGE_INDEX, StateBytes, TOTALS_BLOCK, VERSION, encode_head, from_parts,
    put_field,
};
use crate::color::{ColorStates, Colors};
use crate::message::RestoreError;
use crate::state::State;
use crate::tags::{Committed, codec, split_key};

/// The most bytes of a chunk that has the head. It is decoded at the end.
const HEAD_CHUNK_BYTES: usize = 1 << 20;

/// Encodes the state as of one commit, while the replica continues.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// What is left of the changes that a learner lacks, and of the head.
    changes: VecDeque<Bytes>,
    head: Bytes,
    /// For a learner that gets the whole state.
    pass: Option<(Pass, ColorStates, Committed)>,
}

impl Encoder {
    /// Encodes only what has changed since `known`, if the journal still has that.
    pub(crate) fn new(state: &State, journal: &Journal, known: Option<Lsn>) -> Self {
        let leaders = state.log.committed_leaders().flat_map(|(epoch, leader)| [u64::from(epoch.0), leader]).collect();
        planted_bug!(ChangesBeginTooLate => let known = known.map(|_| state.log.commit()));
        let mut changes = known.and_then(|known| journal.changes_since(known, state));
        let has_blocks = journal.may_have_colors();
        let head = encode_head(state, if has_blocks { Listed::Active } else { Listed::AllColors }, leaders).into();
        let whole = || (Pass::new(has_blocks), state.colors.states().clone(), state.tags.committed().clone());
        let pass = changes.is_none().then(whole);
        if let Some(changes) = &mut changes {
            mark!("a donor sends only changes");
            let mut marker = Vec::new();
            put_field(&mut marker, ONLY_CHANGES, &[]);
            changes.push_front(marker.into());
        }
        Self { changes: changes.unwrap_or_default(), head, pass }
    }

    /// Whether it waits for a page that cannot be read.
    pub(crate) fn is_stuck(&self) -> bool {
        self.pass.as_ref().and_then(|(.., tags)| tags.lasts.base()).is_some_and(|base| base.pages().is_damaged())
    }

    /// The next chunk, which is empty while a page is read. It has about `bytes` at most besides the head. Also
    /// returns whether it is the last.
    pub(crate) fn next_chunk(&mut self, bytes: usize) -> (Bytes, bool) {
        let mut chunk = Vec::new();
        while let Some(changes) = self.changes.front_mut() {
            chunk.extend_from_slice(&changes.split_to(changes.len().min(bytes - chunk.len())));
            if self.changes.pop_front_if(|changes| changes.is_empty()).is_none() {
                return (chunk.into(), false);
            }
        }
        chunk.extend_from_slice(&self.head.split_to(self.head.len().min(limit!(HEAD_CHUNK_BYTES))));
        let is_last = self.head.is_empty()
            && self
                .pass
                .as_mut()
                .is_none_or(|(pass, colors, tags)| pass.encode(colors, tags, chunk.len() + bytes, &mut chunk));
        (chunk.into(), is_last)
    }
}

/// The colors and the committed tags of a state.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(super) colors: Colors,
    pub(super) tags: Committed,
}

impl Tables {
    /// A copy, which shares their memory.
    pub(crate) fn of(state: &State) -> Self {
        Self { colors: state.colors.clone(), tags: state.tags.committed().clone() }
    }
}

/// A decoded state.
#[derive(Debug)]
pub(crate) struct Decoded {
    pub(crate) state: State,
    /// If it was sent as changes to the decoder's base: those changes.
    pub(crate) changes: Option<Vec<u8>>,
    /// The length of the journal that it was read from, if any, and whether that has the idle colors.
    pub(super) journal: Option<(usize, bool)>,
    /// Whether it has a field that only [`IDLE_VERSION`] defines.
    pub(super) has_new_fields: bool,
}

/// Decodes a state from chunks that may end anywhere.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    /// The fields of [`StateBytes`].
    head: Vec<u8>,
    packed: PackedHoles,
    tables: Tables,
    replay: codec::Replay,
    /// The length of the fields that went into `tables`.
    tables_len: usize,
    has_new_fields: bool,
    /// What [`ONLY_CHANGES`] refers to.
    base: Option<Tables>,
    changes: Option<Vec<u8>>,
    /// The start of an incomplete field.
    rest: Bytes,
}

/// The number of the first field, the length of its key, and its whole length. `None` if it is incomplete.
fn next_field(bytes: &[u8]) -> Option<(u32, usize, usize)> {
    let mut unread = bytes;
    let (field, wire_type) = decode_key(&mut unread).ok()?;
    let start = bytes.len() - unread.len();
    skip_field(wire_type, field, &mut unread, DecodeContext::default()).ok()?;
    Some((field, start, bytes.len() - unread.len()))
}

/// The bytes that follow their length.
fn content(mut value: &[u8]) -> Result<&[u8], RestoreError> {
    let len = decode_varint(&mut value).ok().filter(|len| *len == value.len() as u64);
    len.map(|_| value).ok_or_else(|| RestoreError("a field has the wrong type".into()))
}

impl Decoder {
    /// A decoder that also accepts the changes to `base`.
    pub(crate) fn with_base(base: Option<Tables>) -> Self {
        Self { base, ..Self::default() }
    }

    /// Adds the blocks of a chunk before its changes. In a journal they alternate, and a change may precede its block.
    pub(crate) fn add(&mut self, chunk: &Bytes) -> Result<(), RestoreError> {
        self.rest = if self.rest.is_empty() { chunk.clone() } else { [&self.rest[..], chunk].concat().into() };
        let mut unread = &self.rest[..];
        while let Some((field, start, end)) = next_field(unread) {
            if matches!(field, IDLE_COLORS | LASTS | TOTALS_BLOCK | PAGE_INDEX) {
                let damaged = || RestoreError("a block of its colors or tags is damaged".into());
                let block = Block::from_bytes(content(&unread[start..end])?).ok_or_else(damaged)?;
                let Tables { colors, tags } = &mut self.tables;
                let is_valid = match field {
                    IDLE_COLORS => colors.restore_block(block).map(|()| true)?,
                    TOTALS_BLOCK => tags.restore_totals_block(block),
                    _ => tags.lasts.restore_block(block, field == PAGE_INDEX),
                };
                is_valid.ok_or_else(damaged)?;
            }
            unread = &unread[end..];
        }
        while let Some((field, start, end)) = next_field(&self.rest) {
            let bytes = self.rest.slice(..end);
            self.rest.advance(end);
            self.add_field(field, &bytes, start)?;
        }
        self.replay.flush(&mut self.tables.tags);
        Ok(())
    }

    fn add_field(&mut self, field: u32, bytes: &Bytes, start: usize) -> Result<(), RestoreError> {
        let error = |what: &str| RestoreError(what.into());
        match field {
            _ if codec::is_change(field) => self.replay.add(field, bytes.slice(start..), &mut self.tables.tags)?,
            IDLE_COLOR | FORGOTTEN_COLOR | codec::TOTALS => match split_key(content(&bytes[start..])?) {
                Some((color, state)) if field == IDLE_COLOR => self.tables.colors.restore_idle(color, state)?,
                Some((color, _)) if field == FORGOTTEN_COLOR => self.tables.colors.forget(color),
                Some((color, totals)) if self.replay.has_totals => self.tables.tags.restore_totals(color, totals),
                Some(_) => {}
                None => return Err(error("a change names no color")),
            },
            IDLE_COLORS | LASTS | TOTALS_BLOCK | PAGE_INDEX => {}
            HAS_TOTALS => self.replay.has_totals = true,
            ONLY_CHANGES => {
                self.tables = self.base.take().ok_or_else(|| error("it has only changes, which were not asked for"))?;
                self.changes = Some(Vec::new());
                self.replay.has_totals = true;
                return Ok(());
            }
            PACKED_FIELD => return self.packed.add(bytes).ok_or_else(|| error("its packed holes are damaged")),
            _ => {
                self.head.extend_from_slice(bytes);
                return Ok(());
            }
        }
        self.has_new_fields |= !codec::is_change(field);
        self.tables_len += bytes.len();
        self.changes.iter_mut().for_each(|changes| changes.extend_from_slice(bytes));
        Ok(())
    }

    /// The state as of `upto`.
    pub(crate) fn finish(self, upto: Lsn) -> Result<Decoded, RestoreError> {
        let head =
            StateBytes::decode((&self.head[..]).chain(self.rest)).map_err(|error| RestoreError(error.to_string()))?;
        let version = head.version;
        if !(VERSION..=IDLE_VERSION).contains(&version) {
            return Err(RestoreError(format!(
                "its checkpoint has version {version}, this program reads {VERSION} to {IDLE_VERSION}"
            )));
        }
        let is_journaled = matches!(version, JOURNALED_VERSION | PACKED_JOURNALED_VERSION | IDLE_VERSION);
        Ok(Decoded {
            state: from_parts(upto, head, self.tables, self.packed)?,
            changes: self.changes,
            journal: is_journaled.then_some((self.tables_len, version == IDLE_VERSION)),
            has_new_fields: self.has_new_fields || version == IDLE_VERSION,
        })
    }
}
