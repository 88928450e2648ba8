//! Writes checkpoints, and decides what goes into the store's tag journal.
//!
//! Few tags are part of each checkpoint. Once they exceed a chunk they are in the journal instead, which gets their
//! committed changes. A *rewrite* starts the journal, and replaces it when it is twice as large as the tags. It passes
//! over the live table in chunks, and gets all changes from its start on, so the last value of each tag is current.

use bytes::Bytes;
use flexlog_protocol::Lsn;
use flexlog_protocol::journal::{JOURNAL_CHUNK_BYTES, JournalWrite};

use super::{Decoder, without_tags};
use crate::Output;
use crate::io::Io;
use crate::message::{Persist, RestoreError};
use crate::state::State;
use crate::tags::Tags;
use crate::tags::codec::Cursor;

/// The journal of one [`State`].
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// `None` if no journal may be written.
    chunk_bytes: Option<usize>,
    /// The journal's length, if it has the tags.
    len: Option<usize>,
    rewrite: Option<Rewrite>,
}

#[derive(Debug, Default)]
struct Rewrite {
    cursor: Cursor,
    len: usize,
}

impl Journal {
    /// Decodes the checkpoint that was written at `upto`, which starts with its journal if it has one.
    pub(crate) fn recover(upto: Lsn, bytes: &Bytes) -> Result<(Self, State), RestoreError> {
        let mut decoder = Decoder::default();
        decoder.add(bytes)?;
        let len = bytes.len() - decoder.head_len();
        let (mut state, is_journaled) = decoder.finish(upto)?;
        if !is_journaled {
            return Ok((Self::default(), state));
        }
        state.tags.changes.get_or_insert_default();
        Ok((Self { chunk_bytes: Some(JOURNAL_CHUNK_BYTES), len: Some(len), rewrite: None }, state))
    }

    pub(crate) fn enable(&mut self, chunk_bytes: usize) {
        self.chunk_bytes = Some(chunk_bytes);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.chunk_bytes.is_some()
    }

    pub(crate) fn chunk_bytes(&self) -> usize {
        self.chunk_bytes.unwrap_or(JOURNAL_CHUNK_BYTES)
    }

    /// The journal for a state that is to replace this one's. A store has one rewrite, so this one's is abandoned.
    pub(crate) fn successor(&mut self) -> Self {
        self.rewrite = None;
        Self { chunk_bytes: self.chunk_bytes, ..Self::default() }
    }

    /// Whether a rewrite is due or unfinished.
    pub(crate) fn wants_rewrite(&self, tags: &Tags) -> bool {
        let live = tags.committed().encoded_bytes;
        let excess = self.len.map_or(live, |len| len.saturating_sub(2 * live));
        self.rewrite.is_some() || self.chunk_bytes.is_some_and(|chunk| excess > chunk)
    }

    /// Writes the next chunk of a rewrite. Returns whether it was the last; the journal has then been replaced.
    pub(crate) fn advance_rewrite(&mut self, tags: &mut Tags, io: &mut Io) -> bool {
        let mut rewrite = self.rewrite.take().unwrap_or_else(|| {
            self.flush(tags, io);
            tags.changes.get_or_insert_default();
            io.out.push(Output::Journal(JournalWrite::BeginRewrite));
            Rewrite::default()
        });
        let mut chunk = Vec::new();
        let is_last = rewrite.cursor.encode(&tags.committed().colors, self.chunk_bytes(), &mut chunk);
        rewrite.len += chunk.len();
        io.out.push(Output::Journal(JournalWrite::AppendToRewrite(chunk.into())));
        if is_last {
            io.out.push(Output::Journal(JournalWrite::FinishRewrite));
            self.len = Some(rewrite.len);
        } else {
            self.rewrite = Some(rewrite);
        }
        is_last
    }

    /// Passes the changes to the store once they fill a chunk.
    pub(crate) fn flush_if_full(&mut self, tags: &mut Tags, io: &mut Io) {
        if tags.changes.as_ref().is_some_and(|changes| changes.bytes.len() >= self.chunk_bytes()) {
            self.flush(tags, io);
        }
    }

    fn flush(&mut self, tags: &mut Tags, io: &mut Io) {
        let Some(changes) = tags.changes.as_mut().filter(|changes| !changes.bytes.is_empty()) else { return };
        let bytes = Bytes::from(std::mem::take(changes).bytes);
        if let Some(len) = &mut self.len {
            *len += bytes.len();
            io.out.push(Output::Journal(JournalWrite::Append(bytes.clone())));
        }
        if let Some(rewrite) = &mut self.rewrite {
            rewrite.len += bytes.len();
            io.out.push(Output::Journal(JournalWrite::AppendToRewrite(bytes)));
        }
    }

    /// Encodes the state as of the log's commit. The caller must persist the result in the same step.
    pub(crate) fn checkpoint(&mut self, state: &mut State, io: &mut Io) -> Persist {
        let mut bytes = without_tags(state, self.len.is_some(), Vec::new());
        if self.len.is_some() {
            self.flush(&mut state.tags, io);
            io.out.push(Output::Journal(JournalWrite::Attach));
        } else {
            let tags = state.tags.committed();
            bytes.reserve_exact(tags.encoded_bytes);
            Cursor::default().encode(&tags.colors, usize::MAX, &mut bytes);
        }
        Persist::Checkpoint { upto: state.log.commit(), state: bytes.into() }
    }
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Color, SeqNum, Tag};
    use proptest::prelude::*;

    use super::*;
    use crate::checkpoint::Encoder;
    use crate::tags::VISITED;

    /// A state with its journal, over a model of the store.
    #[derive(Default)]
    struct Member {
        state: State,
        journal: Journal,
        io: Io,
        stored: Vec<u8>,
        rewritten: Vec<u8>,
        written: usize,
    }

    fn tag(name: u64) -> Tag {
        Tag::new(format!("{name:05}")).unwrap()
    }

    fn tags_of(state: &State) -> Vec<u8> {
        let mut bytes = Vec::new();
        Cursor::default().encode(&state.tags.committed().colors, usize::MAX, &mut bytes);
        bytes
    }

    impl Member {
        fn set(&mut self, color: Color, name: u64, last: Option<u64>) {
            self.state.tags.set_last(Lsn(0), color, &tag(name), last.map(SeqNum::from_raw));
            self.state.tags.commit(Lsn(0));
            self.journal.flush_if_full(&mut self.state.tags, &mut self.io);
        }

        fn work(&mut self) {
            if self.journal.wants_rewrite(&self.state.tags) {
                self.journal.advance_rewrite(&mut self.state.tags, &mut self.io);
            }
        }

        /// Writes a checkpoint, and returns what a store would recover.
        fn checkpoint(&mut self) -> Bytes {
            let Persist::Checkpoint { state, .. } = self.journal.checkpoint(&mut self.state, &mut self.io) else {
                panic!("expected a checkpoint")
            };
            self.written += state.len();
            for output in self.io.out.drain(..) {
                let Output::Journal(write) = output else { panic!("unexpected {output:?}") };
                if let JournalWrite::Append(bytes) | JournalWrite::AppendToRewrite(bytes) = &write {
                    self.written += bytes.len();
                }
                write.apply_to(&mut self.stored, &mut self.rewritten);
            }
            [&self.stored[..], &state].concat().into()
        }
    }

    #[test]
    fn writes_follow_the_changed_tags_and_steps_are_bounded() {
        let written = [1000, 10_000].map(|count| {
            let mut member = Member::default();
            member.journal.enable(2000);
            for step in 0..4 * count {
                VISITED.set(0);
                member.set(Color(1), step % count, Some(step));
                member.work();
                if step.is_multiple_of(500) {
                    assert!(member.checkpoint().len() as u64 <= 2 * 20 * count + 8000);
                }
                assert!(VISITED.get() < 120);
            }
            assert!(member.written as u64 <= 2 * 20 * 4 * count, "{}", member.written);
            while !member.journal.advance_rewrite(&mut member.state.tags, &mut member.io) {}
            member.checkpoint();
            member.written = 0;
            for step in 0..1000 {
                member.set(Color(1), step % 10, Some(step));
                member.work();
            }
            member.checkpoint();
            member.written
        });
        assert_eq!(written, [10 * 20 + 2; 2]);
    }

    #[test]
    fn a_snapshot_is_of_one_moment_and_its_steps_are_bounded() {
        for count in [1000, 10_000] {
            let mut member = Member::default();
            for name in 0..count {
                member.set(Color(name % 2), name, Some(name));
                member.state.tags.raise_trim(Color(1), &tag(name / 4), SeqNum::from_raw(1));
            }
            let expected = tags_of(&member.state);
            VISITED.set(0);
            let (mut encoder, mut decoder) = (Encoder::new(&member.state), Decoder::default());
            for step in 1.. {
                let (mut chunk, is_last) = encoder.next_chunk(2000);
                assert!(VISITED.replace(0) < 120);
                member.set(Color(1), count - step, None);
                decoder.add(&chunk.split_to(step as usize % chunk.len())).unwrap();
                decoder.add(&chunk).unwrap();
                if is_last {
                    break;
                }
            }
            assert_eq!(tags_of(&decoder.finish(Lsn(0)).unwrap().0), expected);
        }
    }

    proptest! {
        #[test]
        fn every_checkpoint_restores_the_tags(steps in proptest::collection::vec((0..20, 0..2_u64, 0..6_u64), 0..150)) {
            let mut member = Member::default();
            for (now, (action, color, name)) in (10..).zip(steps) {
                member.journal.enable(50);
                let (tags, color) = (&mut member.state.tags, Color(color));
                match action {
                    0 => tags.drop_color(color),
                    1 => tags.on_color_trimmed(color, SeqNum::from_raw(now - 10)),
                    2 => tags.raise_released(color, SeqNum::from_raw(now)),
                    3..6 => _ = tags.raise_trim(color, &tag(name), SeqNum::from_raw(now)),
                    6..8 => member.set(color, name, None),
                    8..14 => member.set(color, name, Some(now)),
                    14..18 => member.work(),
                    _ => {
                        let recovered = Journal::recover(Lsn(0), &member.checkpoint()).unwrap();
                        prop_assert_eq!(tags_of(&recovered.1), tags_of(&member.state));
                        if name == 0 {
                            (member.journal, member.state) = recovered;
                        }
                    }
                }
            }
        }
    }
}
