//! Writes checkpoints, and decides what goes into the store's journal.
//!
//! Few tags and idle colors are part of each checkpoint. Once they exceed a chunk they are in the journal instead, which
//! gets their committed changes. A *rewrite* starts the journal, and replaces it when it has grown by half. It passes
//! over the live tables in chunks, and gets all changes from its start on, so the last value of each entry is current.
//!
//! If the last numbers are many, a rewrite puts them into page files, and they leave the memory. The journal then has the
//! index of the pages, and the changes since.
//!
//! The latest changes also stay in memory. They are all that a replica needs after a short absence.

use std::collections::VecDeque;

use bytes::Bytes;
use flexlog_planted::planted_bug;
use flexlog_protocol::journal::{JOURNAL_CHUNK_BYTES, JournalReady, JournalWrite};
use flexlog_protocol::table::Garbage;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Lsn, limit, mark};

use super::pass::Pass;
use super::{Decoded, Decoder, FORGOTTEN_COLOR, IDLE_COLOR, Listed, encode_head, put_field};
use crate::Output;
use crate::io::Io;
use crate::message::{Persist, RestoreError};
use crate::state::State;
use crate::tags::PageWriter;

/// The length of the changes that stay in memory, in chunks. A learner's checkpoint may have to hold them all.
const RECENT_CHUNKS: usize = 6;
/// Listing an idle color in a checkpoint takes about as long as encoding this many bytes of tags.
const COLOR_WEIGHT: usize = 256;
/// What one step of a rewrite encodes, unless more has changed since the previous one.
const STEP_BYTES: usize = 64 << 10;
/// The length from which the last numbers go into pages, and that of a page file, in chunks.
const UNPAGED_CHUNKS: usize = 8;
const FILE_CHUNKS: usize = 4;
/// A rewrite is due when the changes exceed the pages' length divided by this. Changes of up to `SMALL_DELTA_CHUNKS`
/// may reach half of that length.
const PAGES_PER_DELTA: usize = 16;
const SMALL_DELTA_CHUNKS: usize = 32;
/// The most pages that return to the memory, so that a rewrite can end on a full disk.
const MAX_RELOADED_BYTES: usize = 16 << 20;
/// The most nodes of replaced tables that one step frees.
const FREED_NODES: usize = 4096;

/// The journal of one [`State`].
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// `None` if no journal may be written.
    chunk_bytes: Option<usize>,
    /// Whether the cluster's level allows idle colors and blocks in it.
    may_have_colors: bool,
    /// The journal, once it has the tags.
    written: Option<Written>,
    rewrite: Option<Rewrite>,
    garbage: Garbage,
}

#[derive(Debug)]
struct Written {
    len: usize,
    /// Its length after the last rewrite, without the changes that came meanwhile.
    rewritten_len: usize,
    /// `None` unless it has the idle colors.
    recent: Option<Recent>,
}

/// All changes above the commit `after`, in chunks. Each has the commit that it reaches.
#[derive(Debug, Default)]
struct Recent {
    after: Lsn,
    chunks: VecDeque<(Lsn, Bytes)>,
    len: usize,
}

#[derive(Debug)]
struct Rewrite {
    pass: Pass,
    len: usize,
    /// The part of `len` that is table entries, and not changes that came during the rewrite.
    passed_len: usize,
    /// The same as `len` after its last step, with the changes that waited then.
    stepped_len: usize,
}

impl Written {
    fn new(len: usize, rewritten_len: usize, has_colors: bool, state: &State) -> Self {
        let recent = has_colors.then(|| Recent { after: state.log.commit(), ..Recent::default() });
        Self { len, rewritten_len, recent }
    }
}

/// The length of a rewrite, or a little more.
fn live_bytes(state: &State, has_blocks: bool) -> usize {
    state.tags.committed().encoded_bytes(has_blocks) + if has_blocks { state.colors.states().idle().bytes() } else { 0 }
}

impl Journal {
    /// Decodes the checkpoint that was written at `upto`, which starts with its journal if it has one.
    pub(crate) fn recover(upto: Lsn, bytes: &Bytes) -> Result<(Self, State), RestoreError> {
        let mut decoder = Decoder::default();
        decoder.add(bytes)?;
        let Decoded { mut state, journal, has_new_fields, .. } = decoder.finish(upto)?;
        let Some((len, has_colors)) = journal else { return Ok((Self::default(), state)) };
        state.tags.changes.get_or_insert_default();
        let written = Some(Written::new(len, live_bytes(&state, has_colors), has_colors, &state));
        let chunk_bytes = Some(JOURNAL_CHUNK_BYTES);
        Ok((Self { chunk_bytes, may_have_colors: has_new_fields, written, ..Self::default() }, state))
    }

    pub(crate) fn enable(&mut self, chunk_bytes: usize) {
        self.chunk_bytes = Some(chunk_bytes);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.chunk_bytes.is_some()
    }

    pub(crate) fn allow_colors(&mut self) {
        self.may_have_colors = true;
        self.rewrite.take_if(|rewrite| !rewrite.pass.has_blocks);
    }

    pub(crate) fn may_have_colors(&self) -> bool {
        self.may_have_colors
    }

    pub(crate) fn has_colors(&self) -> bool {
        self.written.as_ref().is_some_and(|written| written.recent.is_some())
    }

    pub(crate) fn chunk_bytes(&self) -> usize {
        self.chunk_bytes.unwrap_or(JOURNAL_CHUNK_BYTES)
    }

    /// The journal for a state that is to replace this one's. A store has one rewrite, so this one's is abandoned.
    pub(crate) fn successor(&mut self) -> Self {
        self.rewrite = None;
        Self { chunk_bytes: self.chunk_bytes, may_have_colors: self.may_have_colors, ..Self::default() }
    }

    /// Whether a rewrite is due or unfinished.
    pub(crate) fn wants_rewrite(&self, state: &State) -> bool {
        let Some(chunk_bytes) = self.chunk_bytes else { return false };
        let live = live_bytes(state, self.may_have_colors);
        self.rewrite.is_some()
            || match &self.written {
                // Without a journal, each checkpoint encodes them one by one.
                None if self.may_have_colors && state.colors.states().idle().len() > chunk_bytes / COLOR_WEIGHT => true,
                None => live.max(live_bytes(state, false)) > chunk_bytes,
                Some(_) if self.may_have_colors && !self.has_colors() => true,
                Some(written) if let Some(base) = state.tags.base() => {
                    let (paged, tags) = (base.pages().bytes, state.tags.committed());
                    let delta = (paged / 2).min(SMALL_DELTA_CHUNKS * chunk_bytes).max(paged / PAGES_PER_DELTA);
                    let rewritten = written.rewritten_len.min(2 * (live + tags.last_bytes));
                    written.len > chunk_bytes + rewritten * 3 / 2 + delta || paged > chunk_bytes + 2 * tags.last_bytes
                }
                Some(written) => written.len > chunk_bytes + written.rewritten_len.min(2 * live) * 3 / 2,
            }
    }

    /// Writes the next chunk of a rewrite. Returns whether it was the last; the journal has then been replaced.
    pub(crate) fn advance_rewrite(&mut self, store: JournalReady, state: &mut State, io: &mut Io) -> bool {
        // A checkpoint can hold the end of a journal, but no pages.
        let continued = self.rewrite.take().filter(|rewrite| !store.is_full || rewrite.pass.pages.is_none());
        let Some(mut rewrite) = continued.or_else(|| self.begin_rewrite(store, state, io)) else { return false };
        let mut chunk = Vec::new();
        let waiting = state.tags.changes.as_ref().map_or(0, |changes| changes.bytes.len());
        // It must outrun the tables' growth.
        let changed = (rewrite.len + waiting).saturating_sub(rewrite.stepped_len);
        let pace = if rewrite.pass.pages.is_some() { 4 * PAGES_PER_DELTA } else { 1 };
        let bytes = (pace * changed).max(STEP_BYTES).min(self.chunk_bytes());
        let mut is_last = rewrite.pass.encode(state.colors.states(), state.tags.committed(), bytes, &mut chunk);
        rewrite.len += chunk.len();
        rewrite.passed_len += chunk.len();
        rewrite.stepped_len = rewrite.len + waiting;
        io.out.extend((!chunk.is_empty()).then(|| Output::Journal(JournalWrite::AppendToRewrite(chunk.into()))));
        for (color, tag, last) in rewrite.pass.kept.drain(..) {
            state.tags.lasts_mut().keep(color, &tag, last);
        }
        if let Some(PageWriter { files, .. }) = &mut rewrite.pass.pages {
            planted_bug!(PagesAreNotAwaited => let store = JournalReady::default());
            is_last &= files.is_empty() && !store.is_writing_pages;
            io.out.extend(files.drain(..).map(|(id, bytes)| Output::Journal(JournalWrite::AddPageFile(id, bytes))));
        }
        if is_last {
            io.out.push(Output::Journal(JournalWrite::FinishRewrite));
            state
                .tags
                .lasts_mut()
                .end_base(Some(rewrite.pass.pages.take().unwrap_or_default().base), &mut self.garbage);
            let written = Written::new(rewrite.len, rewrite.passed_len, rewrite.pass.has_blocks, state);
            let recent = self.written.take().and_then(|before| before.recent).or(written.recent);
            self.written = Some(Written { recent, ..written });
        } else {
            self.rewrite = Some(rewrite);
        }
        is_last
    }

    /// `None` if the disk is full, and the pages are too many for a checkpoint.
    fn begin_rewrite(&mut self, store: JournalReady, state: &mut State, io: &mut Io) -> Option<Rewrite> {
        self.flush(state, io);
        state.tags.changes.get_or_insert_default();
        io.out.push(Output::Journal(JournalWrite::BeginRewrite));
        let (mut pass, lasts) = (Pass::new(self.may_have_colors), state.tags.lasts_mut());
        lasts.end_base(None, &mut self.garbage);
        let paged = lasts.base().map(|base| base.pages().bytes);
        let are_many = paged.unwrap_or(0) + lasts.delta_bytes() > limit!(UNPAGED_CHUNKS) * self.chunk_bytes();
        if self.may_have_colors && are_many && !store.is_full {
            mark!("last numbers go into pages");
            pass.pages = Some(PageWriter::new(store.unused_file, limit!(FILE_CHUNKS) * self.chunk_bytes()));
        } else if paged > Some(MAX_RELOADED_BYTES) {
            return None;
        }
        pass.replaces_base = pass.pages.is_some() || paged.is_some();
        if pass.replaces_base {
            lasts.begin_base();
        }
        Some(Rewrite { pass, len: 0, passed_len: 0, stepped_len: 0 })
    }

    pub(crate) fn is_rewriting(&self) -> bool {
        self.rewrite.is_some()
    }

    pub(crate) fn has_garbage(&self) -> bool {
        !self.garbage.is_empty()
    }

    /// Lets some colors become idle, and passes the changes to the store once they fill a chunk.
    pub(crate) fn maintain(&mut self, state: &mut State, io: &mut Io) {
        let State { colors, phases, tags, .. } = state;
        self.garbage.free(FREED_NODES);
        if self.rewrite.is_none() {
            tags.lasts_mut().end_base(None, &mut self.garbage);
        }
        if colors.has_too_many_active() {
            let mut changes = tags.changes.as_mut().filter(|_| self.may_have_colors);
            colors.idle_some(
                |color| phases.committed(color) == Phase::Open,
                |color, bytes| {
                    changes
                        .iter_mut()
                        .for_each(|it| put_field(&mut it.bytes, IDLE_COLOR, &[&color.0.to_be_bytes(), bytes]))
                },
            );
        }
        if tags.changes.as_ref().is_some_and(|changes| changes.weight() >= self.chunk_bytes()) {
            self.flush(state, io);
        }
    }

    pub(crate) fn forget_color(&self, color: Color, state: &mut State) {
        state.colors.forget(color);
        if let Some(changes) = state.tags.changes.as_mut().filter(|_| self.may_have_colors) {
            put_field(&mut changes.bytes, FORGOTTEN_COLOR, &[&color.0.to_be_bytes()]);
        }
    }

    fn flush(&mut self, state: &mut State, io: &mut Io) {
        if let Some(changes) = state.tags.changes.as_mut().filter(|changes| !changes.bytes.is_empty()) {
            let changes = std::mem::take(changes);
            let totals = if self.may_have_colors { changes.totals(state.tags.committed()) } else { Vec::new() };
            let mut bytes = changes.bytes;
            bytes.extend(totals);
            bytes.shrink_to_fit();
            self.append(bytes.into(), state.log.commit(), io);
        }
    }

    fn append(&mut self, bytes: Bytes, commit: Lsn, io: &mut Io) {
        let most_recent = limit!(RECENT_CHUNKS) * self.chunk_bytes();
        if let Some(written) = &mut self.written {
            written.len += bytes.len();
            io.out.push(Output::Journal(JournalWrite::Append(bytes.clone())));
            if let Some(Recent { after, chunks, len }) = &mut written.recent {
                *len += bytes.len();
                chunks.push_back((commit, bytes.clone()));
                while let Some((reached, oldest)) = chunks.pop_front_if(|_| *len > most_recent) {
                    (*after, *len) = (reached, *len - oldest.len());
                }
            }
        }
        if let Some(rewrite) = &mut self.rewrite {
            rewrite.len += bytes.len();
            io.out.push(Output::Journal(JournalWrite::AppendToRewrite(bytes)));
        }
    }

    /// The changes that a state as of `known` lacks, and perhaps earlier ones. `None` if they are not in memory.
    pub(super) fn changes_since(&self, known: Lsn, state: &State) -> Option<VecDeque<Bytes>> {
        let recent = self.written.as_ref()?.recent.as_ref().filter(|recent| recent.after <= known)?;
        let written = recent.chunks.iter().filter(|(reached, _)| *reached > known).map(|(_, chunk)| chunk.clone());
        let waiting = state.tags.changes.iter().flat_map(|it| [it.bytes.clone(), it.totals(state.tags.committed())]);
        Some(written.chain(waiting.map(Bytes::from)).collect())
    }

    /// Continues this journal of `own` for `next`, which a donor has sent as these changes.
    pub(crate) fn continue_for(&mut self, own: &mut State, next: &mut State, changes: Vec<u8>, io: &mut Io) {
        self.flush(own, io);
        self.append(changes.into(), next.log.commit(), io);
        next.tags.changes.get_or_insert_default();
    }

    /// Encodes the state as of the log's commit. The caller must persist the result in the same step.
    pub(crate) fn checkpoint(&mut self, state: &mut State, io: &mut Io) -> Persist {
        state.tags.merge_all();
        let listed = match self.written {
            Some(_) if self.has_colors() => Listed::Active,
            Some(_) => Listed::AllColorsAfterJournal,
            None => Listed::AllColors,
        };
        let mut bytes = encode_head(state, listed, Vec::new());
        if self.written.is_some() {
            self.flush(state, io);
            io.out.push(Output::Journal(JournalWrite::Attach));
        } else {
            bytes.reserve_exact(live_bytes(state, false));
            Pass::new(false).encode(state.colors.states(), state.tags.committed(), usize::MAX, &mut bytes);
        }
        Persist::Checkpoint { upto: state.log.commit(), state: bytes.into() }
    }
}

#[cfg(test)]
mod tests;
