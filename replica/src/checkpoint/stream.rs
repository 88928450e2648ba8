//! Encodes and decodes a state in chunks, so that no step takes time in proportion to its tags.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use flexlog_protocol::holes::{PACKED_FIELD, PackedHoles};
use flexlog_protocol::{Color, Lsn, limit};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::{JOURNALED_VERSION, PACKED_JOURNALED_VERSION, StateBytes, VERSION, from_parts, without_tags};
use crate::message::RestoreError;
use crate::state::State;
use crate::tags::codec::{self, Cursor};
use crate::tags::{ColorTags, Committed, Tags};

/// The most bytes of a chunk besides its tags.
const HEAD_CHUNK_BYTES: usize = 1 << 20;

/// Encodes the state as of one commit, while the replica continues.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// What is left of everything but the tags.
    head: Bytes,
    tags: BTreeMap<Color, ColorTags>,
    cursor: Cursor,
}

impl Encoder {
    pub(crate) fn new(state: &State) -> Self {
        let leaders = state.log.committed_leaders().flat_map(|(epoch, leader)| [u64::from(epoch.0), leader]).collect();
        let head = without_tags(state, false, leaders).into();
        Self { head, tags: state.tags.committed().colors.clone(), cursor: Cursor::default() }
    }

    /// The next chunk, with about `tag_bytes` of tags at most, and whether it is the last.
    pub(crate) fn next_chunk(&mut self, tag_bytes: usize) -> (Bytes, bool) {
        if self.head.len() > limit!(HEAD_CHUNK_BYTES) {
            return (self.head.split_to(limit!(HEAD_CHUNK_BYTES)), false);
        }
        let mut chunk = Vec::from(std::mem::take(&mut self.head));
        let is_last = self.cursor.encode(&self.tags, chunk.len() + tag_bytes, &mut chunk);
        self.cursor.drop_passed(&mut self.tags);
        (chunk.into(), is_last)
    }
}

/// Decodes a state from chunks that may end anywhere.
#[derive(Debug, Default)]
pub(crate) struct Decoder {
    /// The fields other than tags and packed holes.
    head: Vec<u8>,
    packed: PackedHoles,
    packed_len: usize,
    tags: Committed,
    /// The start of an incomplete field.
    rest: Bytes,
}

impl Decoder {
    pub(crate) fn add(&mut self, chunk: &Bytes) -> Result<(), RestoreError> {
        self.rest = if self.rest.is_empty() { chunk.clone() } else { [&self.rest[..], chunk].concat().into() };
        let mut replay = codec::Replay::default();
        loop {
            let mut unread = &self.rest[..];
            let Ok((field, wire_type)) = decode_key(&mut unread) else { break };
            let start = self.rest.len() - unread.len();
            if skip_field(wire_type, field, &mut unread, DecodeContext::default()).is_err() {
                break;
            }
            let end = self.rest.len() - unread.len();
            if codec::is_change(field) {
                replay.add(field, self.rest.slice(start..end), &mut self.tags)?;
            } else if field == PACKED_FIELD {
                self.packed
                    .add(&self.rest[..end])
                    .ok_or_else(|| RestoreError("its packed holes are damaged".into()))?;
                self.packed_len += end;
            } else {
                self.head.extend_from_slice(&self.rest[..end]);
            }
            self.rest.advance(end);
        }
        replay.flush(&mut self.tags);
        Ok(())
    }

    /// The bytes so far that are not tags.
    pub(super) fn head_len(&self) -> usize {
        self.head.len() + self.packed_len
    }

    /// The state as of `upto`, and whether its tags came from a journal.
    pub(crate) fn finish(self, upto: Lsn) -> Result<(State, bool), RestoreError> {
        let head =
            StateBytes::decode((&self.head[..]).chain(self.rest)).map_err(|error| RestoreError(error.to_string()))?;
        let version = head.version;
        if !(VERSION..=PACKED_JOURNALED_VERSION).contains(&version) {
            return Err(RestoreError(format!(
                "its checkpoint has version {version}, this program reads {VERSION} to {PACKED_JOURNALED_VERSION}"
            )));
        }
        let is_journaled = matches!(version, JOURNALED_VERSION | PACKED_JOURNALED_VERSION);
        Ok((from_parts(upto, head, Tags::from(self.tags), self.packed)?, is_journaled))
    }
}
