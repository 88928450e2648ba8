//! How a replica that is no member catches up, and how a member helps it.
//!
//! A learner asks a member how far both logs are the same, takes back what differs, and copies what the member has
//! settled beyond that: its state as of a committed place, and the records whose numbers that place covers. All of it is
//! settled, so a copy that is broken off leaves nothing wrong behind. Once it is durable the learner tells its leaf, which
//! sends the entries from there on. A learner answers no client until a view that it is in has committed.
//!
//! Records that an entry numbers and that are not here are pulled from another member before the entry is persisted: an
//! entry counts as persisted only together with its records.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::media::LogEnd;
use flexlog_protocol::peer::{PeerMessage, Staged, ToLeaf};
use flexlog_protocol::{
    Append, Assign, Body, Color, Condition, Entry, Guard, Lsn, Record, ReplicaId, SeqNum, SessionId, Time, Token,
    limits,
};

use crate::checkpoint::{self, State};
use crate::color::ColorState;
use crate::deciding::{Decisions, Waiting};
use crate::following::Origin;
use crate::log::ShardLog;
use crate::message::{Damage, FetchId, Output, Persist};
use crate::repair::is_repair;
use crate::replica::{FetchFor, Pending, Replica};
use crate::session::{Session, Slot, SlotState};
use crate::tags::Tags;
use crate::turns::Turn;

/// Bytes of state in one message.
const PIECE_BYTES: usize = 1 << 20;
/// Bytes of records in one message.
pub(crate) const COPY_BYTES: usize = 1 << 20;

/// Microseconds after which one who was asked for the records of an entry is taken to have lost the question, or the answer
/// to be lost: the next member is asked.
const PULL_MICROS: u64 = 200_000;

/// The most appends that are asked for again at once: a member that is slow to answer must not get more to do each time.
const MAX_PULLED_AGAIN: usize = 1024;

/// Microseconds after which a learner asks again for what its store had no room for: records move on to SSD files meanwhile.
const ROOM_MICROS: u64 = 100_000;

/// Not a copy: the records of an append that an entry waits for are read by their numbers. (Copies count from 1.)
const BY_NUMBER: u64 = 0;

/// A learner's copy under way.
#[derive(Debug)]
pub(crate) struct Learning {
    from: ReplicaId,
    copy: u64,
    step: Step,
    /// The numbers that were written and may not be durable yet, or be refused.
    written: Vec<(Color, SeqNum, SeqNum)>,
    /// The store had no room: nothing is asked for before that.
    waits: Option<Time>,
    /// Records that came, until it is known which of them are here already.
    came: Option<Came>,
}

/// Records of a color that a learner was sent, in order: all that there are below `covered`.
#[derive(Debug)]
struct Came {
    color: Color,
    covered: SeqNum,
    /// Those that may be here already, the read that says so, and those that are not.
    records: VecDeque<(SeqNum, Record)>,
    fetch: FetchId,
    lacking: Vec<(SeqNum, Record)>,
}

#[derive(Debug)]
enum Step {
    /// The member's state comes in pieces.
    State(BytesMut),
    /// Records of these colors come, of the first one now; then the state is taken over.
    Records { left: VecDeque<(Color, SeqNum, SeqNum)>, upto: Lsn, bytes: Bytes, state: Box<State> },
    /// All of it is written, and will be durable.
    Written(Lsn),
}

/// What a learner asked for before the member knew enough.
#[derive(Debug)]
pub(crate) struct CopyAsk {
    from: ReplicaId,
    copy: u64,
    behind: Lsn,
    runs: Vec<LogEnd>,
}

/// The records of an append, found by their numbers.
struct ByNumber {
    records: Vec<(SeqNum, Record)>,
    covered: SeqNum,
    condition: Option<Guard>,
}

/// A piece of a member's state.
struct Piece {
    copy: u64,
    same: Lsn,
    upto: Lsn,
    bytes: Bytes,
    whole: bool,
}

impl Replica {
    // ---- the learner ----

    /// The leaf has this replica catch up with a member.
    pub(crate) fn on_learn(&mut self, from: ReplicaId, behind: Lsn, out: &mut Vec<Output>) {
        if self.stopped.is_some() || from == self.id {
            return;
        }
        self.not_in_view = true;
        self.blocked.clear();
        self.turn_away(out);
        let commit = self.log.commit();
        if self.learning.is_none()
            && commit >= behind
            && self.log.durable_end().1 == commit
            && self.log.last().1 == commit
        {
            // It lacks nothing. When it is told to learn twice, the leaf may take it in by what it said the first time, and it
            // would drop what it is sent while it copies for nothing.
            self.to_leaf(ToLeaf::Learned { upto: commit }, out);
            return;
        }
        self.next_copy += 1;
        let copy = self.next_copy;
        let step = Step::State(BytesMut::new());
        self.learning = Some(Learning { from, copy, step, written: Vec::new(), waits: None, came: None });
        let runs = self.log.runs().to_vec();
        out.push(Output::ToPeer { to: from, message: PeerMessage::CopyFrom { copy, behind, runs } });
    }

    /// Others serve its readers.
    pub(crate) fn leave(&mut self, out: &mut Vec<Output>) {
        self.not_in_view = true;
        self.turn_away(out);
    }

    /// It serves nobody from now on: what is known here may be of another history, and who waits may ask another member.
    pub(crate) fn turn_away(&mut self, out: &mut Vec<Output>) {
        self.drop_repairs(out);
        let me = self.id;
        let why = || Failure::NotReady(format!("replica {me} catches up with its shard"));
        for name in self.readers.all() {
            if let Some(ask) = self.readers.finish(name) {
                out.push(Output::Answer { to: ask.from, answer: Answer::Failed { id: ask.id, why: why() } });
            }
        }
        // What was to be read for an answer is not waited for. For other members it is.
        for name in self.fetched_asks() {
            if let Some(FetchFor::Ask { ask, .. } | FetchFor::Search { ask, .. }) = self.forget_fetch(name) {
                out.push(Output::Answer { to: ask.from, answer: Answer::Failed { id: ask.id, why: why() } });
            }
        }
        for (to, turn) in self.turns.take_all() {
            if let Turn::Ask(ask) = turn {
                out.push(Output::Answer { to, answer: Answer::Failed { id: ask.id, why: why() } });
            }
        }
        let noting = self.noting.take_all();
        // What opens a session commits without this replica, which hears nothing of it.
        let mut opening: Vec<_> = self.opening.drain().flat_map(|(_, waiting)| waiting).collect();
        opening.sort_unstable();
        for (to, id) in self.readers.take_subscriptions().into_iter().chain(noting).chain(opening) {
            out.push(Output::Answer { to, answer: Answer::Failed { id, why: why() } });
        }
    }

    /// What the member says, if it belongs to the copy under way.
    fn copy_of(&mut self, from: ReplicaId, copy: u64) -> Option<&mut Learning> {
        self.learning.as_mut().filter(|learning| learning.from == from && learning.copy == copy)
    }

    fn on_copy_state(&mut self, from: ReplicaId, piece: &Piece, out: &mut Vec<Output>) {
        let Piece { copy, same, upto, ref bytes, whole } = *piece;
        let piece = bytes;
        let Some(Learning { step: Step::State(bytes), .. }) = self.copy_of(from, copy) else { return };
        bytes.extend_from_slice(piece);
        if !whole {
            return;
        }
        let bytes = std::mem::take(bytes).freeze();
        let same = same.min(upto).min(self.log.persisted());
        if same < self.log.commit() {
            let why = format!(
                "its shard log is committed up to {}, but only up to {same} it is that of replica {from}: its store is not \
                 of this history; replace the replica",
                self.log.commit()
            );
            return self.stop(why, out);
        }
        let state = match checkpoint::decode(upto, &bytes) {
            Ok(state) => Box::new(state),
            Err(error) => return self.stop(format!("the state of replica {from}: {error}"), out),
        };
        self.truncate(same, out);
        // What stays is the member's history too, which has it committed.
        self.commit_upto(same, out);
        let mut left: Vec<(Color, SeqNum, SeqNum)> =
            state.colors.iter().filter_map(|(color, theirs)| self.lacks(*color, theirs)).collect();
        left.sort_unstable();
        if let Some(learning) = &mut self.learning {
            learning.step = Step::Records { left: left.into(), upto, bytes, state };
        }
        self.to_leaf(ToLeaf::Learning, out);
        self.copy_on(out);
    }

    /// The numbers of a color that the member's state covers and this store may lack.
    fn lacks(&self, color: Color, theirs: &ColorState) -> Option<(Color, SeqNum, SeqNum)> {
        let (upto, _) = theirs.end()?;
        let mine = self.colors.get(&color).and_then(ColorState::end).map_or(SeqNum::MIN, |(end, _)| end);
        let from = theirs.trim_point().map_or(mine, |trim| mine.max(trim.above()));
        (from < upto).then_some((color, from, upto))
    }

    /// Takes back every entry above `upto`.
    fn truncate(&mut self, upto: Lsn, out: &mut Vec<Output>) {
        let entries = self.log.truncate(upto);
        if entries.is_empty() {
            return;
        }
        self.tags.take_back(upto);
        self.sessions.values_mut().for_each(|session| session.take_back(upto));
        let mut dropped = Vec::new();
        for entry in &entries {
            match &entry.body {
                Body::Assign(runs) => {
                    for (assign, token) in runs.iter().flat_map(|run| run.each().map(move |(token, _)| (run, token))) {
                        let session = self.sessions.get_mut(&token.session);
                        match session.map(|session| (session.get(token.seq), session)) {
                            Some((Some(slot), session)) if slot.digest != 0 => {
                                // Its records may have been staged right before, and not be durable yet.
                                let waits = |p: &Pending| matches!(p, Pending::Stage(staged) if *staged == token);
                                let waits = self.pending.iter().any(waits);
                                let state = if waits { SlotState::Staging } else { SlotState::Staged };
                                let slot = Slot { state, records: assign.records, ..slot };
                                session.put(token.seq, slot);
                                session.came_to(token.seq, None);
                                self.staged_tokens += 1;
                            }
                            // Whose digest is not known after a restart cannot be reported; whose client has given it up is
                            // not known at all. A member that has it will give it.
                            Some((_, session)) => {
                                session.clear(token.seq);
                                dropped.push(token);
                            }
                            None => dropped.push(token),
                        }
                    }
                }
                Body::OpenSession { nonce } => {
                    let id = SessionId { epoch: entry.epoch, lsn: entry.lsn };
                    if self.nonces.get(nonce) == Some(&id) {
                        self.nonces.remove(nonce);
                    }
                    // What waited in it for numbers has none to wait for; what had some is met in its entry.
                    let session = self.sessions.remove(&id);
                    for (seq, slot) in session.iter().flat_map(Session::slots) {
                        if !matches!(slot.state, SlotState::Assigned(..)) {
                            dropped.push(Token { shard: self.shard, session: id, seq });
                            self.unstage(slot);
                        }
                    }
                }
                Body::CloseSession(id) => {
                    if let Some(session) = self.sessions.get(id) {
                        self.nonces.entry(session.nonce).or_insert(*id);
                    }
                }
                Body::Hole { .. } | Body::EpochEnd { .. } | Body::NewView(_) | Body::Trim { .. } | Body::Note(_) => {}
            }
        }
        // Nobody is to be told that they are durable.
        for pending in &mut self.pending {
            if matches!(pending, Pending::Entry(lsn) if *lsn > upto) {
                *pending = Pending::Other;
            }
        }
        self.persist(Persist::Truncate { upto, entries }, out);
        if !dropped.is_empty() {
            out.push(Output::DropStaged(dropped));
        }
    }

    /// Asks for the next records, or takes the state over when there are none.
    fn copy_on(&mut self, out: &mut Vec<Output>) {
        let Some(Learning { from, copy, step: Step::Records { left, .. }, .. }) = &self.learning else { return };
        if let Some((color, first, upto)) = left.front().copied() {
            let message = PeerMessage::CopyRead { copy: *copy, color, from: first, upto };
            return out.push(Output::ToPeer { to: *from, message });
        }
        // The store may still refuse some of them, and what this state covers is not copied again.
        if self.pending.iter().any(|pending| matches!(pending, Pending::Copy)) {
            return;
        }
        let Some(learning) = &mut self.learning else { return };
        let step = std::mem::replace(&mut learning.step, Step::State(BytesMut::new()));
        let Step::Records { upto, bytes, state, .. } = step else { return };
        learning.step = Step::Written(upto);
        let trims = self.take_over(*state, out);
        // No entry here says so, only the store's part of this checkpoint: without it the records would seem to be damaged, once
        // their space was given back.
        out.extend(trims.into_iter().map(|(color, upto)| Output::Trim { color, upto }));
        self.persist(Persist::Checkpoint { upto, state: bytes }, out);
    }

    /// The member's state is this one's from here on; what is staged here stays where it may still be numbered. Returns what
    /// is trimmed there and was not here.
    fn take_over(&mut self, state: State, out: &mut Vec<Output>) -> Vec<(Color, SeqNum)> {
        let State { last, view, sessions, colors, runs, tags, tag_trims, waiting, decisions } = state;
        let before = std::mem::replace(&mut self.sessions, sessions);
        let old_colors = std::mem::replace(&mut self.colors, colors);
        self.tags = Tags::restore(tags, tag_trims);
        self.waiting = Waiting::restore(waiting);
        self.decisions = Decisions::restore(decisions);
        self.view_before = view.as_ref().map(|view| view.number);
        self.log = ShardLog::restore(last, view, runs);
        self.nonces = self.sessions.iter().map(|(id, session)| (session.nonce, *id)).collect();
        (self.staged_tokens, self.staged_bytes) = (0, 0);
        let mut dropped = Vec::new();
        for (id, mut session) in before {
            if let Some(now) = self.sessions.get_mut(&id) {
                now.refused_before(session.take_refused());
            }
            let numbered = self.sessions.get(&id).map(Session::numbered).unwrap_or_default();
            // What a later one has passed will not be numbered.
            let is_passed = |seq: u64, color: Color| numbered.get(&color).is_some_and(|last| *last > seq);
            for (seq, slot) in session.slots().filter(|(_, slot)| !matches!(slot.state, SlotState::Assigned(..))) {
                let now = self.sessions.get_mut(&id).filter(|now| now.get(seq).is_none() && seq >= now.base());
                match now.filter(|_| !is_passed(seq, slot.color)) {
                    Some(now) => {
                        now.put(seq, slot);
                        if let Some(marked) = session.marked(seq) {
                            now.mark(seq, marked.marks.clone());
                        }
                        self.staged_tokens += 1;
                        self.staged_bytes += u64::from(slot.bytes);
                    }
                    None => dropped.push(Token { shard: self.shard, session: id, seq }),
                }
            }
        }
        if !dropped.is_empty() {
            dropped.sort_unstable();
            out.push(Output::DropStaged(dropped));
        }
        let mut trims: Vec<(Color, SeqNum)> = self
            .colors
            .iter()
            .filter_map(|(color, state)| Some((*color, state.trim_point()?)))
            .filter(|(color, upto)| old_colors.get(color).and_then(ColorState::trim_point) != Some(*upto))
            .collect();
        trims.sort_unstable();
        self.tell_gone(out);
        self.pulling.clear();
        // Of those that are numbered by now it tells as a member of the next view.
        let sessions = &self.sessions;
        self.pulled_by_peers.retain(|token| {
            let slot = sessions.get(&token.session).and_then(|session| session.get(token.seq));
            slot.is_some_and(|slot| !matches!(slot.state, SlotState::Assigned(..)))
        });
        self.holes = limits::MAX_HOLES;
        self.pending_stable.clear();
        self.asked.clear();
        self.commit_told = self.log.commit();
        trims
    }

    fn on_copied(
        &mut self,
        from: ReplicaId,
        copy: u64,
        color: Color,
        records: Vec<(SeqNum, Record)>,
        covered: SeqNum,
        out: &mut Vec<Output>,
    ) {
        let Some(Learning { step: Step::Records { left, .. }, came, .. }) = self.copy_of(from, copy) else { return };
        let Some((asked, first, upto)) = left.front().filter(|(asked, ..)| *asked == color) else { return };
        let fits = records.first().is_none_or(|(number, _)| *number >= *first)
            && records.last().is_none_or(|(number, _)| *number < *upto)
            && covered > *first;
        if !fits {
            let why = format!("replica {from} sent records of color {asked} that it was not asked for");
            return self.stop(why, out);
        }
        // A copy that was broken off, or that there was no room for, may have left some here.
        let (records, fetch) = (records.into(), FetchId::default());
        *came = Some(Came { color, covered, records, fetch, lacking: Vec::new() });
        self.look_what_came(out);
    }

    /// Looks which of the records that came are here already, from the first on that this is not known of; writes the others.
    fn look_what_came(&mut self, out: &mut Vec<Output>) {
        let Some(Learning { came: Some(came), .. }) = &mut self.learning else { return };
        let Some((from, _)) = came.records.front() else { return self.take_what_came(out) };
        self.next_fetch += 1;
        came.fetch = FetchId(self.next_fetch);
        let (fetch, color, from, upto) = (came.fetch, came.color, *from, came.covered);
        let (max_records, max_bytes) = (limits::MAX_RECORDS_PER_TOKEN, COPY_BYTES);
        out.push(Output::Fetch { fetch, color, tag: None, from, upto, max_records, max_bytes });
    }

    /// The next that are here of the numbers that came, if any.
    pub(crate) fn on_came_fetched(
        &mut self,
        fetch: FetchId,
        here: Result<Vec<(SeqNum, Record)>, Damage>,
        out: &mut Vec<Output>,
    ) {
        let Some(Learning { came: Some(came), .. }) = &mut self.learning else { return };
        if came.fetch != fetch {
            return;
        }
        // What cannot be read is written behind: a number that is there stays as it is, and is mended.
        let here = here.unwrap_or_default();
        let last = here.last().map_or(SeqNum::MAX, |(last, _)| *last);
        let is_here = |number: &SeqNum| here.binary_search_by_key(number, |(number, _)| *number).is_ok();
        let comes_on = came.records.front().is_some_and(|(first, _)| is_here(first));
        while let Some((number, record)) = came.records.pop_front_if(|(number, _)| *number <= last) {
            if !is_here(&number) {
                came.lacking.push((number, record));
            }
        }
        if comes_on {
            // The leaf hears so, though there is nothing to write.
            self.to_leaf(ToLeaf::Learning, out);
        }
        self.look_what_came(out);
    }

    /// Writes what came and was not here.
    fn take_what_came(&mut self, out: &mut Vec<Output>) {
        let Some(Learning { step: Step::Records { left, .. }, written, came, .. }) = &mut self.learning else { return };
        let Some(Came { color, lacking: records, covered, .. }) = came.take() else { return };
        let Some((_, first, upto)) = left.front_mut().filter(|(asked, ..)| *asked == color) else { return };
        written.extend(records.first().map(|(first, _)| (color, *first, *upto)));
        *first = covered;
        if covered >= *upto {
            left.pop_front();
        }
        // What follows one another goes in one write.
        let mut records = records.into_iter().peekable();
        while let Some((first, record)) = records.next() {
            let mut run = vec![record];
            let next = |run: &Vec<Record>| first.plus(run.len() as u32);
            while run.len() < limits::MAX_RECORDS_PER_TOKEN
                && let Some((_, record)) = records.next_if(|(number, _)| next(&run) == Some(*number))
            {
                run.push(record);
            }
            self.persist(Persist::Copy { color, first, records: run }, out);
        }
        self.copy_on(out);
    }

    /// What was copied last is durable here.
    pub(crate) fn on_copy_durable(&mut self, out: &mut Vec<Output>) {
        self.to_leaf(ToLeaf::Learning, out);
        if !self.pending.iter().any(|pending| matches!(pending, Pending::Copy))
            && let Some(Learning { step: Step::Records { left, .. }, written, .. }) = &mut self.learning
        {
            written.clear();
            if left.is_empty() {
                self.copy_on(out);
            }
        }
    }

    /// A checkpoint is durable: if it is the copied one, the leaf may send what follows.
    pub(crate) fn on_checkpoint_durable(&mut self, of: Lsn, out: &mut Vec<Output>) {
        let Some(Learning { step: Step::Written(upto), .. }) = self.learning else { return };
        if of != upto {
            return;
        }
        self.donor = self.learning.take().map(|learning| learning.from);
        self.synced_since_report = false;
        self.to_leaf(ToLeaf::Learned { upto }, out);
        self.answer_copies(out);
    }

    /// Whether it learns and has all, but for what says so being durable.
    pub(crate) fn has_copied_all(&self) -> bool {
        matches!(self.learning, Some(Learning { step: Step::Written(_), .. }))
    }

    /// What is staged here is for the leaf to know from now on: it is not numbered by anything that has committed.
    pub(crate) fn report_staged(&self, out: &mut Vec<Output>) {
        let mut staged = Vec::new();
        for (id, session) in &self.sessions {
            for (seq, slot) in session.slots().filter(|(_, slot)| slot.state == SlotState::Staged) {
                let token = Token { shard: self.shard, session: *id, seq };
                staged.push(Staged { token, color: slot.color, records: slot.records, digest: slot.digest });
            }
        }
        staged.sort_unstable_by_key(|staged| staged.token);
        if !staged.is_empty() {
            self.to_leaf(ToLeaf::Persisted(staged), out);
        }
    }

    /// The store had no room for some of what was copied: that is asked for again after a moment, and what is under way does
    /// not count. If there is never room the leaf will see that nothing comes of it.
    pub(crate) fn on_copy_refused(&mut self, now: Time) {
        let Some(Learning { step: Step::Records { left, .. }, copy, written, waits, came, .. }) = &mut self.learning
        else {
            return;
        };
        for (color, from, upto) in written.drain(..).rev() {
            match left.front_mut() {
                Some((next, first, _)) if *next == color => *first = from,
                _ => left.push_front((color, from, upto)),
            }
        }
        self.next_copy += 1;
        (*copy, *waits, *came) = (self.next_copy, Some(now.after(ROOM_MICROS)), None);
    }

    /// When to ask for records again that there was no room for.
    pub(crate) fn copies_at(&self) -> Option<Time> {
        self.learning.as_ref()?.waits
    }

    pub(crate) fn copy_again(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.learning.as_mut().is_some_and(|learning| learning.waits.take_if(|at| *at <= now).is_some()) {
            self.copy_on(out);
        }
    }

    /// The store had no room for a checkpoint. One that ends a copy must be there: the log goes on behind it.
    pub(crate) fn on_checkpoint_refused(&mut self, out: &mut Vec<Output>) {
        if matches!(self.learning, Some(Learning { step: Step::Written(_), .. })) {
            let why = "its store has no room for the state that it copied: give the replica a larger area, and start it again";
            self.stop(why.to_owned(), out);
        }
    }

    // ---- the member ----

    pub(crate) fn on_copying(&mut self, now: Time, from: ReplicaId, message: PeerMessage, out: &mut Vec<Output>) {
        match message {
            PeerMessage::CopyFrom { copy, behind, runs } => {
                self.copy_asks.retain(|ask| ask.from != from);
                self.copy_asks.push(CopyAsk { from, copy, behind, runs });
                self.answer_copies(out);
            }
            PeerMessage::CopyRead { copy, color, from: first, upto } => {
                if is_repair(copy) && !self.can_repair(color, first, upto) {
                    self.follow(color, out);
                    let why = format!("replica {} does not know what is settled of {color}/{first}", self.id);
                    let message = PeerMessage::CannotCopy { copy, why, damaged: false };
                    return out.push(Output::ToPeer { to: from, message });
                }
                let fetch = self.remember(FetchFor::Copy { to: from, copy, color, from: first, upto });
                let max_records = limits::MAX_RECORDS_PER_TOKEN;
                let max_bytes = if copy == BY_NUMBER { usize::MAX } else { COPY_BYTES };
                out.push(Output::Fetch { fetch, color, tag: None, from: first, upto, max_records, max_bytes });
            }
            PeerMessage::CopyState { copy, same, upto, piece, whole } => {
                self.on_copy_state(from, &Piece { copy, same, upto, bytes: piece, whole }, out);
            }
            PeerMessage::Copied { copy: BY_NUMBER, color, records, covered, condition } => {
                self.on_read_by_number(now, from, color, ByNumber { records, covered, condition }, out);
            }
            PeerMessage::Copied { copy, records, .. } if is_repair(copy) => {
                self.on_repaired(now, from, copy, records, out);
            }
            PeerMessage::Copied { copy, color, records, covered, .. } => {
                self.on_copied(from, copy, color, records, covered, out);
            }
            // The leaf will see that nothing comes of it.
            PeerMessage::CannotCopy { copy, damaged, .. } if is_repair(copy) => {
                self.on_not_repaired(now, from, copy, damaged, out);
            }
            PeerMessage::CannotCopy { copy, .. } => {
                if self.copy_of(from, copy).is_some() {
                    self.learning = None;
                }
            }
            PeerMessage::Pull { .. } | PeerMessage::Pulled(_) | PeerMessage::NotHere { .. } => {}
        }
    }

    /// Answers learners whose question this member knows enough for by now.
    pub(crate) fn answer_copies(&mut self, out: &mut Vec<Output>) {
        let commit = self.log.commit();
        // One that has learned is a member before it hears so, and may be the only one that has everything.
        if self.learning.is_some() || self.copy_asks.is_empty() {
            return;
        }
        let (now, later) = std::mem::take(&mut self.copy_asks).into_iter().partition(|ask| ask.behind <= commit);
        self.copy_asks = later;
        for CopyAsk { from: to, copy, runs, .. } in now {
            let same = self.log.same_upto(&runs);
            let state = checkpoint::encode(self);
            let mut rest = state;
            loop {
                let piece = rest.split_to(rest.len().min(PIECE_BYTES));
                let whole = rest.is_empty();
                let message = PeerMessage::CopyState { copy, same, upto: commit, piece, whole };
                out.push(Output::ToPeer { to, message });
                if whole {
                    break;
                }
            }
        }
    }

    /// What whoever gets an append by its numbers must know of its condition: that, or what it waits for still. `Err` where it
    /// is not known any more and makes a difference.
    fn condition_at(&self, color: Color, first: SeqNum) -> Result<Option<Guard>, ()> {
        if let Some(condition) = self.tags.condition_at((color, first)) {
            return Ok(Some(condition.clone()));
        }
        // Whether the condition did not hold, or it was decided so, matters to the last numbers of its tags.
        let is_void = self.colors.get(&color).is_some_and(|state| state.is_hole(first));
        if is_void {
            Err(())
        } else {
            Ok(self.waiting.decision_of(color, first).map(Condition::Decided).map(Guard::One))
        }
    }

    /// What a learner asked for was read.
    pub(crate) fn on_copy_fetched(
        &mut self,
        to: ReplicaId,
        copy: u64,
        color: Color,
        (from, upto): (SeqNum, SeqNum),
        records: Vec<(SeqNum, Record)>,
        out: &mut Vec<Output>,
    ) {
        let message = if is_repair(copy) && !self.can_repair(color, from, upto) {
            let why = format!("{color}/{from} was trimmed meanwhile");
            PeerMessage::CannotCopy { copy, why, damaged: false }
        } else {
            // More may follow where reading stopped for other reasons than the end.
            let covered = records.last().map_or(upto, |(number, _)| number.above().min(upto));
            let condition = if copy == BY_NUMBER { self.condition_at(color, from) } else { Ok(None) };
            // Without it the records are of no use: as if they were trimmed, the state of now is to be copied.
            let (condition, records) = condition.map_or((None, Vec::new()), |condition| (condition, records));
            PeerMessage::Copied { copy, color, records, covered, condition }
        };
        out.push(Output::ToPeer { to, message });
    }

    // ---- records that an entry numbers and that are not here ----

    /// Takes an entry from the leaf, or has it wait, with all behind it, until its records are here.
    pub(crate) fn take_or_wait(&mut self, entry: &Arc<Entry>, out: &mut Vec<Output>) {
        let is_new = entry.lsn > self.log.last().1;
        if self.blocked.is_empty() && (!is_new || self.is_ready_for(entry)) {
            return self.take_from_leaf(entry, out);
        }
        let lacking = if is_new { self.lacking(entry) } else { Vec::new() };
        for token in lacking {
            self.pull(token, None, out);
        }
        if self.blocked.back().is_none_or(|last| last.lsn < entry.lsn) {
            self.blocked.push_back(Arc::clone(entry));
            if matches!(entry.body, Body::NewView(_)) {
                // Whoever was asked may be gone for good, which is why there is another view: its members are asked.
                self.pull_all(None, out);
            }
        }
    }

    /// Asks for everything that entries wait for; others than `not`, where there are any.
    fn pull_all(&mut self, not: Option<ReplicaId>, out: &mut Vec<Output>) {
        let lacking: Vec<Token> = self.blocked.iter().flat_map(|entry| self.lacking(entry)).collect();
        for token in lacking {
            self.pull(token, not, out);
        }
    }

    fn take_from_leaf(&mut self, entry: &Arc<Entry>, out: &mut Vec<Output>) {
        match self.take_entry(entry, Origin::Leaf) {
            Ok(true) => self.persist(Persist::Entry(Arc::clone(entry)), out),
            Ok(false) => {}
            Err(why) => self.stop(why, out),
        }
    }

    /// The tokens that an entry numbers and whose records are not here.
    fn lacking(&self, entry: &Entry) -> Vec<Token> {
        let Body::Assign(runs) = &entry.body else { return Vec::new() };
        let mut lacking = Vec::new();
        for run in runs {
            // Without its session it is refused as it is.
            let Some(session) = self.sessions.get(&run.token.session) else { continue };
            let seqs = (0..u64::from(run.tokens)).map(|i| run.token.seq + i);
            lacking.extend(seqs.filter(|seq| session.get(*seq).is_none()).map(|seq| Token { seq, ..run.token }));
        }
        lacking
    }

    /// Whether all that an entry numbers is written here. What is on its way to the store may be refused yet, and then the entry
    /// would number what is not there.
    fn is_ready_for(&self, entry: &Entry) -> bool {
        let Body::Assign(runs) = &entry.body else { return true };
        runs.iter().all(|run| {
            // As in `lacking`.
            let Some(session) = self.sessions.get(&run.token.session) else { return true };
            let mut slots = (0..u64::from(run.tokens)).map(|i| session.get(run.token.seq + i));
            slots.all(|slot| slot.is_some_and(|slot| slot.state != SlotState::Staging))
        })
    }

    /// Whether entries wait for records. Where the store has no room for those, a checkpoint may make some.
    #[must_use]
    pub fn is_waiting_for_records(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Asks a member of the view for an append; another one than `not`, if there is one.
    fn pull(&mut self, token: Token, not: Option<ReplicaId>, out: &mut Vec<Output>) {
        let others = self.others();
        let next = not.and_then(|not| others.iter().position(|id| *id == not)).map_or(0, |at| at + 1);
        self.pull_from(&others, next, token, out);
    }

    fn pull_from(&mut self, others: &[ReplicaId], next: usize, token: Token, out: &mut Vec<Output>) {
        if let Some(to) = others.get(next % others.len().max(1)) {
            self.pulling.insert(token);
            out.push(Output::ToPeer { to: *to, message: PeerMessage::Pull { token } });
        }
    }

    /// The other members of the newest view that is known here; first the one that this one has copied from. Of the others
    /// some may lack the end of the log.
    fn others(&self) -> Vec<ReplicaId> {
        // Who joined later has it too, and who was there before may be gone.
        let later = self.blocked.iter().rev().find_map(|entry| match &entry.body {
            Body::NewView(view) => Some(view),
            _ => None,
        });
        let view = later.or(self.log.view_at(self.log.last().1));
        let others = view.iter().flat_map(|view| &view.members).copied().filter(|id| *id != self.id);
        let (mut first, rest): (Vec<_>, Vec<_>) = others.partition(|id| self.donor == Some(*id));
        first.extend(rest);
        first
    }

    /// Sees to it that what entries wait for is asked for again after a while.
    pub(crate) fn watch_pulls(&mut self, now: Time) {
        if self.blocked.is_empty() || self.stopped.is_some() {
            self.ask_again = None;
        } else {
            self.ask_again.get_or_insert((now.after(PULL_MICROS), 1));
        }
    }

    /// Asks again for what entries wait for, another member each time: whoever was asked may be gone for good, and an
    /// answer that is lost with its stream is noticed by its sender alone.
    pub(crate) fn pull_again(&mut self, now: Time, out: &mut Vec<Output>) {
        let Some((_, round)) = self.ask_again.filter(|(at, _)| *at <= now) else { return };
        self.ask_again = Some((now.after(PULL_MICROS), round + 1));
        let others = self.others();
        let lacking: Vec<Token> =
            self.blocked.iter().flat_map(|entry| self.lacking(entry)).take(MAX_PULLED_AGAIN).collect();
        for token in lacking {
            self.pull_from(&others, round, token, out);
        }
    }

    /// Something that was missing may be here now.
    pub(crate) fn unblock(&mut self, out: &mut Vec<Output>) {
        while let Some(entry) = self.blocked.front().cloned() {
            if self.stopped.is_some() || !self.is_ready_for(&entry) {
                return;
            }
            self.blocked.pop_front();
            self.take_from_leaf(&entry, out);
        }
    }

    /// An append that a waiting entry numbers and that is not here: with its color, its first number and the end of its numbers.
    /// `nth` says which of a run it would be.
    fn waited_for(&self, nth: impl Fn(&Assign) -> Option<u64>) -> Option<(Token, Color, SeqNum, SeqNum)> {
        let mut runs =
            self.blocked.iter().flat_map(|entry| if let Body::Assign(runs) = &entry.body { &runs[..] } else { &[] });
        runs.find_map(|run| {
            let nth = nth(run).filter(|nth| *nth < run.tokens.into())?;
            let token = Token { seq: run.token.seq + nth, ..run.token };
            let first = run.first.plus((nth as u32).checked_mul(run.records)?)?;
            let lacks = self.sessions.get(&token.session)?.get(token.seq).is_none();
            lacks.then_some((token, run.color, first, first.plus(run.records)?))
        })
    }

    /// One who was asked for an append does not know it any more, if its client has given it up. What an entry waits for
    /// it may still have under its numbers.
    pub(crate) fn on_not_here(&mut self, from: ReplicaId, token: Token, out: &mut Vec<Output>) {
        let nth = |run: &Assign| token.seq.checked_sub(run.token.seq).filter(|_| run.token.session == token.session);
        if let Some((_, color, first, upto)) = self.waited_for(nth) {
            let message = PeerMessage::CopyRead { copy: BY_NUMBER, color, from: first, upto };
            out.push(Output::ToPeer { to: from, message });
        }
    }

    /// The records of an append that an entry waits for, by their numbers; if they are not all there, the next member is
    /// asked.
    fn on_read_by_number(&mut self, now: Time, from: ReplicaId, color: Color, found: ByNumber, out: &mut Vec<Output>) {
        let ByNumber { records, covered, condition } = found;
        let nth = |run: &Assign| {
            let offset = covered.to_raw().checked_sub(run.first.above().to_raw()).filter(|_| run.color == color)?;
            offset.checked_div(run.records.into())
        };
        let Some((token, _, first, upto)) = self.waited_for(nth) else { return };
        let whole = records.len() as u64 == upto.to_raw() - first.to_raw();
        let records = records.into_iter().map(|(_, record)| record).collect();
        match Append::guarded(token, color, condition, records).ok().filter(|_| whole) {
            Some(append) => {
                self.pulling.insert(token);
                self.on_peer(now, from, PeerMessage::Pulled(Arc::new(append)), out);
            }
            // They were trimmed meanwhile: the state of now is to be copied instead.
            None if self.not_in_view && self.donor.is_none_or(|donor| donor == from) => {
                self.blocked.clear();
                if let Some(leaf) = self.leaf {
                    self.report(leaf, out);
                }
            }
            // The next member is asked after a while. At once, it would go round for ever where nobody has them any more, and
            // keep everybody busy until the leaf has this one copy the state of now.
            None => {}
        }
    }

    /// What was said to a peer is lost.
    pub(crate) fn on_peer_replaced(&mut self, peer: ReplicaId, out: &mut Vec<Output>) {
        // Once all is written nothing more is needed of the other.
        let copies = |learning: &Learning| learning.from == peer && !matches!(learning.step, Step::Written(_));
        if self.learning.as_ref().is_some_and(copies) {
            self.learning = None;
        }
        self.copy_asks.retain(|ask| ask.from != peer);
        self.pull_all(Some(peer), out);
    }

    /// One who lacks an append whose number is known here gets it with that. Its clients may not reach the one who asks,
    /// so they are told here when it is settled.
    pub(crate) fn on_pull(&mut self, from: ReplicaId, token: Token, out: &mut Vec<Output>) {
        let slot = self.sessions.get(&token.session).and_then(|session| session.get(token.seq));
        match slot {
            Some(Slot { state: SlotState::Staged, .. }) => {
                self.pulled_by_peers.insert(token);
                out.push(Output::FetchStaged { token, to: from });
            }
            Some(Slot { state: SlotState::Assigned(first, lsn), color, records, .. }) => {
                if lsn > self.log.commit() {
                    self.pulled_by_peers.insert(token);
                }
                // It may be forgotten before the records are read.
                let marked = self.sessions.get(&token.session).and_then(|session| session.marked(token.seq));
                let condition = marked.and_then(|marked| marked.marks.condition.clone());
                let fetch = self.remember(FetchFor::Pull { to: from, token, color, records, condition });
                let upto = first.plus(records).unwrap_or(SeqNum::MAX);
                let (max_records, max_bytes) = (records as usize, usize::MAX);
                out.push(Output::Fetch { fetch, color, tag: None, from: first, upto, max_records, max_bytes });
            }
            _ => out.push(Output::ToPeer { to: from, message: PeerMessage::NotHere { token } }),
        }
    }

    /// The numbered records of an append that another member lacks were read.
    pub(crate) fn on_pull_fetched(
        to: ReplicaId,
        (token, color, count): (Token, Color, u32),
        condition: Option<Guard>,
        records: Vec<(SeqNum, Record)>,
        out: &mut Vec<Output>,
    ) {
        let records: Vec<Record> = records.into_iter().map(|(_, record)| record).collect();
        let append = Some(records).filter(|records| records.len() == count as usize);
        let append = append.and_then(|records| Append::guarded(token, color, condition, records).ok());
        let message = match append {
            Some(append) => PeerMessage::Pulled(Arc::new(append)),
            None => PeerMessage::NotHere { token },
        };
        out.push(Output::ToPeer { to, message });
    }
}
