//! The replicated state: the shard log and everything derived from it. A checkpoint is this state as of the commit.
//!
//! An entry takes effect in two steps. When it is appended, it numbers appends and opens sessions, since clients are
//! answered as soon as it is persisted; truncation undoes that. When it commits, it settles its numbers permanently.

use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_protocol::ages::{Age, ShardClock};
use flexlog_protocol::api::SpentTags;
use flexlog_protocol::block::Block;
use flexlog_protocol::holes::Presence;
use flexlog_protocol::peer::{Staged, ToLeader};
use flexlog_protocol::quota::{INLINE_DIGEST_PREFIX, producer_of_state};
use flexlog_protocol::transfer::{Command, Phase, PhaseChange, Placement, TagState};
use flexlog_protocol::{Assign, Body, Color, Entry, Epoch, Lsn, Marks, Note, Record, SeqNum, SessionId, Tag, Token};

use crate::Output;
use crate::color::codec::has_discards;
use crate::color::{ColorState, Colors, OutOfOrder};
use crate::decisions::{Decisions, Undecided};
use crate::io::Io;
use crate::log::{ShardLog, tag_key};
use crate::message::{Persist, Records};
use crate::phases::Phases;
use crate::session::{Identity, LatestAppend, Session, Slot, SlotState};
use crate::session_table::SessionTable;
use crate::tags::{self, GuardCheck, Hidden, Miss, Tags};
use crate::writes::Write;

/// The marks of the appends that a store has recovered, sorted by token.
pub(crate) type RecoveredMarks = [(Token, Marks)];

fn take_marks(recovered: &mut RecoveredMarks, token: Token) -> Marks {
    let found = recovered.binary_search_by_key(&token, |(token, _)| *token);
    found.map(|at| std::mem::take(&mut recovered[at].1)).unwrap_or_default()
}

fn unloaded(_: Miss) -> String {
    "an entry needs a page of tags that was not read; please report this bug".into()
}

/// The source of an entry. The leader may only number appends that are staged here; a recovered entry has already been
/// applied by the store.
pub(crate) enum Origin<'a> {
    Leader,
    Store(&'a mut RecoveredMarks),
}

/// The replicated state: the shard log and everything derived from it.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) log: ShardLog,
    pub(crate) sessions: SessionTable,
    pub(crate) colors: Colors,
    pub(crate) tags: Tags,
    pub(crate) undecided: Undecided,
    pub(crate) decisions: Decisions,
    pub(crate) phases: Phases,
    pub(crate) clock: ShardClock,
    /// By color: the commit of a snapshot that a copy began from, and the color's end there. An interrupted copy
    /// leaves records that no local entry numbers.
    pub(crate) copied: BTreeMap<Color, (Lsn, SeqNum)>,
}

impl State {
    /// The trim point of `color`, including trims that are not known to be committed. After a restart, the store may
    /// have applied a trim whose commit the replica has not learned yet.
    pub(crate) fn trim_horizon(&self, color: Color) -> Option<SeqNum> {
        self.colors.trim_point(color).max(self.log.uncommitted_trim(color))
    }

    /// Whether a number must have a record here. After a restart the store may have applied entries that are not known
    /// to be committed. Their commit wakes the color's readers.
    pub(crate) fn presence(&self, color: Color, number: SeqNum) -> Presence {
        let Some(known) = self.colors.get(color) else { return Presence::Unsettled };
        match known.presence(number, self.tags.may_lack_upto(color)) {
            Presence::Required | Presence::Optional if self.log.will_trim(color, number) => Presence::Unsettled,
            Presence::Required if self.log.may_remove(color, number) => Presence::Unsettled,
            presence => presence,
        }
    }

    /// Whether a tag is known to have no record at or above `from`, so that its reader loses nothing by a trim.
    pub(crate) fn tag_ends_below(&self, color: Color, tag: Option<&Tag>, from: SeqNum) -> Result<bool, Miss> {
        let Some(tag) = tag.filter(|_| !color.is_wide()) else { return Ok(false) };
        Ok(self.tags.last(color, tag)?.is_some_and(|last| last < from))
    }

    /// Some wanted tags of a color whose records are all trimmed, and its trim point.
    pub(crate) fn spent_tags(&self, color: Color, is_wanted: fn(&[u8]) -> bool) -> Result<SpentTags, Miss> {
        let point = self.colors.trim_point(color);
        let tags = point.map_or(Ok(Vec::new()), |point| self.tags.spent(color, point, is_wanted))?;
        Ok(SpentTags { point: point.unwrap_or(SeqNum::MIN), tags })
    }

    /// A number above all visible records that have `tag`, committed or not, if one is known.
    pub(crate) fn tag_end(&self, color: Color, tag: &Tag) -> Option<SeqNum> {
        let is_digest = tag.as_bytes().starts_with(INLINE_DIGEST_PREFIX.as_bytes());
        let is_state = producer_of_state(tag.as_bytes()).is_some();
        if color.is_wide() || is_digest || is_state || self.phases.committed(color) == Phase::Importing {
            return None;
        }
        let last = match self.tags.peek(color, tag)? {
            None if self.log.has_uncommitted_release(color) => return None,
            // A released tag keeps its records, and those of a forgotten one stay visible until that entry commits.
            None => self.tags.released_upto(color).max(self.log.uncommitted_tag_trim(color)),
            last => last,
        };
        Some(last.map_or(SeqNum::MIN, SeqNum::above))
    }

    /// A number above all of this log's records of `color`, committed or not.
    pub(crate) fn numbered_end(&self, color: Color) -> SeqNum {
        let committed = self.colors.end(color);
        let runs = self.log.uncommitted().flat_map(|entry| runs_of(entry)).filter(|run| run.color == color);
        runs.map(|run| run.end()).chain(committed).max().unwrap_or(SeqNum::MIN)
    }

    /// The number that no reader passes: stable, or the first one that waits for a decision.
    pub(crate) fn readable_end(&self, color: Color) -> SeqNum {
        let stable = self.colors.stable(color);
        self.undecided.first(color).map_or(stable, |(first, ..)| stable.min(first))
    }

    /// The records that readers may see: they are not void, have the tag, and are trimmed neither under it nor under
    /// all of their tags.
    pub(crate) fn visible(&self, color: Color, tag: Option<&Tag>, mut records: Records) -> Records {
        let known = self.colors.get_or_new(color);
        let mut holes = known.settled().holes.probe();
        let trim = tag.and_then(|tag| self.tags.trim_point(color, tag));
        let is_visible = |(number, record): &(SeqNum, Record)| {
            let is_void = holes.contains(*number);
            let has_tag = tag.is_none_or(|tag| record.has_tag(tag) && Some(*number) > trim);
            !is_void && has_tag && !self.tags.is_removed(color, *number, record)
        };
        records.retain(is_visible);
        records
    }

    /// Like [`State::visible`], for records that are settled and above the color's trim point.
    pub(crate) fn visible_block(&self, color: Color, tag: Option<&Tag>, mut records: Block) -> Block {
        let Some((first, last)) = records.first().zip(records.last()) else { return records };
        let known = self.colors.get_or_new(color);
        let mut holes = known.settled().holes.probe();
        if holes.next_run(first).is_some_and(|hole| hole.start <= last) {
            records.retain(|number, _| !holes.contains(number));
        }
        if let Some(tag) = tag {
            let trim = self.tags.trim_point(color, tag);
            records.retain(|number, record| Some(number) > trim && record.tags().any(|own| own == &tag.as_bytes()[..]));
        } else if Some(first) <= self.tags.may_lack_upto(color) {
            records.retain(|number, record| {
                !record.has_tags() || !self.tags.is_removed(color, number, &record.to_record())
            });
        }
        records
    }

    /// Loads the tags that an entry names, and returns the misses. `recovered` has the marks that its sessions lack.
    pub(crate) fn load_tags(&mut self, entry: &Entry, recovered: &RecoveredMarks) -> Vec<Miss> {
        let marks_of = |token: Token| {
            let marked = self.sessions.open.get(&token.session).and_then(|session| session.marked(token.seq));
            let at = || recovered.binary_search_by_key(&token, |(token, _)| *token).ok();
            marked.map(|marked| &marked.marks).or_else(|| Some(&recovered[at()?].1))
        };
        let mut misses = Vec::new();
        match &entry.body {
            _ if self.tags.base().is_none() => {}
            Body::Assign(runs) => {
                for run in runs {
                    for marks in run.each().filter_map(|(token, _)| marks_of(token)) {
                        self.tags.load_all(run.color, marks, &mut misses);
                    }
                }
            }
            Body::Note(Note::TrimTag { color, tag, .. }) => misses.extend(self.tags.load(*color, tag)),
            Body::Command(Command::SetTags { color, tags, .. }) => {
                misses.extend(tags.iter().filter_map(|state| self.tags.load(*color, &state.tag)));
            }
            _ => {}
        }
        misses
    }

    /// Appends an entry whose [tags are loaded](Self::load_tags) to the log. Returns false for a duplicate.
    pub(crate) fn append(&mut self, entry: &Arc<Entry>, mut origin: Origin<'_>) -> Result<bool, String> {
        if !self.log.append(entry).map_err(|error| error.to_string())? {
            return Ok(false);
        }
        match &entry.body {
            Body::Assign(runs) => runs.iter().try_for_each(|run| self.assign(run, entry.lsn, &mut origin))?,
            // A repeated nonce names the first session.
            Body::OpenSession { nonce } if self.sessions.by_nonce(*nonce).is_some() => {}
            Body::OpenSession { nonce } => self.sessions.insert(session_of(entry), Session::new(*nonce)),
            Body::CloseSession(id) => self.sessions.on_closing(*id),
            Body::Note(Note::TrimTag { color, tag, upto, forget }) => {
                self.tags.begin_trim(entry.lsn, *color, tag, forget.then_some(*upto)).map_err(unloaded)?;
            }
            Body::Command(Command::SetTags { color, tags, .. }) => {
                let set = |TagState { tag, last, .. }: &_| self.tags.set_last(entry.lsn, *color, tag, *last);
                tags.iter().try_for_each(set).map_err(unloaded)?;
            }
            Body::Command(command) => {
                command.phase_change().into_iter().for_each(|it| self.phases.append(entry.lsn, it))
            }
            Body::Hole { .. } | Body::EpochEnd { .. } | Body::NewView(_) | Body::Trim { .. } | Body::Note(_) => {}
        }
        Ok(true)
    }

    fn assign(&mut self, run: &Assign, lsn: Lsn, origin: &mut Origin<'_>) -> Result<(), String> {
        let Assign { color, records, .. } = *run;
        let Some(session) = self.sessions.open.get_mut(&run.token.session) else {
            return Err(format!("entry {lsn} numbers {}, whose session is not open here", run.token));
        };
        let mut latest = session.latest(lsn);
        let is_imported = self.phases.newest(color) == Phase::Importing;
        for (token, first) in run.each() {
            let seq = token.seq;
            let last = first.plus(records.saturating_sub(1)).unwrap_or(first);
            let previous = latest.replace(LatestAppend { seq, color, last });
            let previous_last = previous.filter(|it| it.seq + 1 == seq && it.color == color).map(|it| it.last);
            let staged = session.get(seq).filter(|slot| !slot.is_numbered());
            if staged.is_some_and(|slot| slot.color != color || slot.records != records) {
                return Err(format!("entry {lsn} numbers {token} for other records than those staged here"));
            }
            match origin {
                Origin::Leader if staged.is_none() => {
                    return Err(format!("entry {lsn} numbers {token}, which is not staged here"));
                }
                Origin::Store(marks) if session.marked(seq).is_none() => session.mark(seq, take_marks(marks, token)),
                _ => {}
            }
            let marked = session.marked(seq);
            if let (Origin::Leader, Some(marked)) = (&*origin, marked) {
                let keys = marked.marks.tags.iter().map(|(_, tag)| (tag_key(color, tag), last.above()));
                self.log.numbered_tags.extend(keys);
            }
            let outcome = marked.map(|it| {
                let guard_check = if is_imported { GuardCheck::Placed } else { GuardCheck::After(previous_last) };
                self.tags.number(lsn, color, first, &it.marks, guard_check)
            });
            let outcome = outcome.transpose().map_err(unloaded)?;
            let state = SlotState::Assigned(first, lsn);
            let recovered = Slot::recovered(color, records, Identity::default(), state);
            session.put(seq, Slot { state, ..staged.unwrap_or(recovered) });
            if outcome.is_some() {
                session.set_outcome(seq, outcome);
            }
            if let Some(slot) = staged {
                self.sessions.usage.remove(slot);
            }
        }
        if let Some(latest) = latest {
            session.set_latest(lsn, latest, self.log.commit());
        }
        Ok(())
    }

    /// Whether a client may wait for this appended entry to commit. Otherwise it is synced with the next append.
    pub(crate) fn is_urgent(&self, entry: &Entry) -> bool {
        match &entry.body {
            Body::OpenSession { nonce } => self.sessions.by_nonce(*nonce) != Some(session_of(entry)),
            Body::CloseSession(_) | Body::Command(Command::Clock(_)) => false,
            _ => true,
        }
    }

    /// Registers an append that the store has recovered as staged. Returns false for an orphan: its number was copied
    /// from another member, and the crash came before it was dropped.
    pub(crate) fn recover_staged(&mut self, staged: Staged, marks: &mut RecoveredMarks) -> bool {
        let Staged { token, color, records, digest } = staged;
        let session = self.sessions.open.get_mut(&token.session);
        let Some(session) = session.filter(|session| session.get(token.seq).is_none()) else { return false };
        // Its size and its stamp are unknown until `Replica::count_recovered` is called.
        let slot = Slot::recovered(color, records, Identity { digest, stamp: 0 }, SlotState::Staged);
        session.stage(token.seq, slot, take_marks(marks, token));
        self.sessions.usage.add(slot);
        true
    }

    /// Undoes every entry above `upto`, which is not below the commit, and drops the appends that they number.
    pub(crate) fn truncate(&mut self, upto: Lsn, io: &mut Io) {
        let entries = self.log.truncate(upto);
        if entries.is_empty() {
            return;
        }
        self.tags.truncate(upto);
        self.phases.truncate(upto);
        self.sessions.open.values_mut().for_each(|session| session.truncate(upto));
        let mut dropped = Vec::new();
        for entry in &entries {
            for (token, _) in runs_of(entry).iter().flat_map(Assign::each) {
                if let Some(session) = self.sessions.open.get_mut(&token.session) {
                    session.clear(token.seq);
                }
                dropped.push(token);
            }
            match &entry.body {
                Body::OpenSession { .. } => _ = self.sessions.remove(session_of(entry)),
                Body::CloseSession(id) => self.sessions.reclaim_nonce(*id),
                _ => {}
            }
        }
        // The truncated entries and their appends must not be reported when they become durable.
        io.writes.ignore(|write| matches!(write, Write::Entry(lsn) if lsn > upto) || matches!(write, Write::Stage(_)));
        io.persist(Persist::Truncate { upto, entries });
        io.drop_staged(dropped);
    }

    /// Settles the numbers of a committed run. `hidden_appends` is from [`Tags::commit`].
    pub(crate) fn commit_run(
        &mut self,
        run: &Assign,
        hidden_appends: &BTreeMap<tags::Start, Hidden>,
        io: &mut Io,
    ) -> Result<(), OutOfOrder> {
        if hidden_appends.is_empty() {
            let color = self.colors.entry(run.color);
            color.assign(run.first, run.count())?;
            if let ColorState::Wide(wide) = color
                && self.phases.committed(run.color) == Phase::Importing
            {
                // No owner waits for imported numbers to settle.
                wide.own.clear();
            }
            return Ok(());
        }
        let parts = tags::parts(run, hidden_appends);
        for &(first, count, hidden) in &parts {
            if hidden == Some(Hidden::Void) {
                self.colors.update(run.color, |color| color.hole(first, count))?;
                io.out.push(Output::Void { color: run.color, first, count });
            } else {
                self.colors.entry(run.color).assign(first, count)?;
            }
        }
        for (first, count, hidden) in parts {
            if let Some(Hidden::Pending(decision)) = hidden {
                self.undecided.add(run.color, first, count, decision);
            }
        }
        Ok(())
    }

    /// Applies a committed trim. Returns whether the trim point moved.
    pub(crate) fn commit_trim(&mut self, color: Color, upto: SeqNum) -> bool {
        // An import makes holes of the records that its source has trimmed.
        if self.phases.committed(color) != Phase::Importing {
            self.colors.entry(color).note_trimmed_holes(upto);
        }
        let has_moved = self.colors.update(color, |state| state.trim(upto));
        if has_moved {
            self.undecided.trim(color, upto);
            self.tags.on_color_trimmed(color, upto);
        }
        has_moved
    }

    /// Whether the session that names a decision is open.
    pub(crate) fn is_session_open(&self, decision: Token) -> bool {
        self.sessions.open.contains_key(&decision.session)
    }

    /// Whether a note may repeat a commit that a server has forgotten. A pending part proves that there was none.
    pub(crate) fn may_repeat_forgotten_commit(&self, note: &Note) -> bool {
        let Note::Decide { decision, commit: true } = *note else { return false };
        !self.is_session_open(decision)
            && self.decisions.may_be_forgotten(decision)
            && self.undecided.colors_of(decision).is_empty()
    }

    /// Applies a committed note. Returns the outcome for its clients, and the affected colors.
    pub(crate) fn commit_note(&mut self, note: &Note, io: &mut Io) -> (bool, Vec<Color>) {
        match note {
            Note::Decide { decision, commit } => {
                let commit = self.decisions.decide(*decision, *commit, self.is_session_open(*decision));
                // The colors of this shard need no note of their own.
                let colors = self.undecided.colors_of(*decision);
                colors.iter().for_each(|color| self.resolve(*color, *decision, commit, io));
                (commit, colors)
            }
            Note::Resolve { color, decision, commit } => {
                self.resolve(*color, *decision, *commit, io);
                (true, vec![*color])
            }
            Note::Forget { decision } => {
                self.decisions.forget(*decision, self.is_session_open(*decision));
                (true, Vec::new())
            }
            Note::TrimTag { color, tag, upto, .. } => {
                if self.tags.trim(*color, self.colors.trim_point(*color), tag, *upto) {
                    io.out.push(Output::TrimTag { color: *color, tag: tag.clone(), upto: *upto });
                }
                (true, vec![*color])
            }
        }
    }

    /// Applies a committed [`Command::SetAges`] of this epoch. A late one must not recreate a forgotten color.
    pub(crate) fn commit_ages(&mut self, epoch: Epoch, color: Color, ages: &[Age]) {
        if let Some(latest) = self.clock.stamp(epoch)
            && self.colors.states().contains(color)
        {
            self.colors.entry(color).ages_mut().merge(latest, ages);
        }
    }

    /// Applies a committed command of a backup, a restore or a move.
    pub(crate) fn commit_command(&mut self, lsn: Lsn, command: &Command, io: &mut Io) {
        if let Command::SetTags { color, tags, .. } = command {
            self.note_released(*color, tags);
        }
        self.tags.commit(lsn);
        // For snapshots, and for the search of keys below the released ones.
        self.tags.merge_all();
        self.phases.commit(lsn);
        if let Command::SetTags { color, tags, .. } = command {
            for TagState { tag, trim, .. } in tags {
                if let Some(upto) = trim.filter(|upto| self.tags.raise_trim(*color, tag, *upto)) {
                    io.out.push(Output::TrimTag { color: *color, tag: tag.clone(), upto });
                }
            }
        }
        let Some(PhaseChange { color, attempt, phase }) = command.phase_change() else { return };
        let known = self.colors.entry(color);
        if phase == Phase::Open {
            known.set_attempt(attempt);
        }
        // The leader has ignored requests for the color's stable mark.
        io.watched.remove(&color);
        if phase == Phase::Dropped {
            self.tags.drop_color(color);
        }
    }

    /// Records how far the visible records of tags reach that lose their slots. Call it before the entry commits.
    fn note_released(&mut self, color: Color, tags: &[TagState]) {
        for TagState { tag, trim, .. } in tags.iter().filter(|state| state.last.is_none()) {
            let trimmed = self.colors.trim_point(color).max(self.tags.trim_point(color, tag)).max(*trim);
            if let Some(last) = self.tags.last_before_commit(color, tag).filter(|last| Some(*last) > trimmed) {
                self.tags.raise_released(color, last);
            }
        }
    }

    /// Whether a trim of a tag that may have been released needs a slot for its trim point, and none is free.
    pub(crate) fn lacks_slot_to_trim(&self, color: Color, tag: &Tag, upto: SeqNum) -> Result<bool, Miss> {
        Ok(self.tags.released_upto(color).min(Some(upto)) > self.colors.trim_point(color)
            && self.tags.trim_point(color, tag).is_none()
            && !self.tags.has_slots_for(color, &Marks { condition: None, tags: vec![(0, tag.clone())] })?)
    }

    /// The message that reports a staged append's placement to the leader, if its color is being imported.
    pub(crate) fn placement_report(&self, Staged { token, color, .. }: Staged) -> Option<ToLeader> {
        let is_imported = self.phases.newest(color) == Phase::Importing;
        let session = is_imported.then(|| self.sessions.open.get(&token.session))??;
        let guard = session.marked(token.seq).and_then(|marked| marked.marks.condition.as_ref());
        // An append without a placement is refused.
        let placement = guard.and_then(Placement::of).unwrap_or(Placement { after: SeqNum::MAX, first: SeqNum::MIN });
        Some(ToLeader::Placed { token, color, placement })
    }

    /// Reports staged appends to the leader.
    pub(crate) fn report_staged(&self, staged: Vec<Staged>, io: &mut Io) {
        if !staged.is_empty() {
            let placements = staged.iter().filter_map(|staged| self.placement_report(*staged));
            placements.for_each(|message| _ = io.send_leader(message));
            io.send_leader(ToLeader::Persisted(staged));
        }
    }

    /// Commits or voids the records of `color` that wait for this decision.
    fn resolve(&mut self, color: Color, decision: Token, commit: bool, io: &mut Io) {
        let numbers = self.undecided.resolve(color, decision);
        // A late note must not recreate a forgotten color.
        if numbers.is_empty() {
            return;
        }
        self.colors.update(color, |state| {
            if let (ColorState::Narrow(state), false) = (state, commit) {
                for (first, count) in numbers {
                    state.void(first, count);
                    io.out.push(Output::Void { color, first, count });
                }
            }
        });
    }

    /// The last committed change of phase of a color with this state.
    pub(crate) fn phase_of(&self, color: Color, known: &ColorState) -> Option<PhaseChange> {
        let opened = || Some(PhaseChange { color, attempt: known.settled().attempt?, phase: Phase::Open });
        self.phases.get(color).or_else(opened)
    }

    /// Those of all colors that are not open, and of these, sorted by color.
    pub(crate) fn phases_of(&self, colors: &[(Color, Arc<ColorState>)]) -> Vec<PhaseChange> {
        let mut phases = self.phases.list();
        let listed = colors.iter().filter_map(|(color, known)| self.phase_of(*color, known));
        phases.extend(listed.filter(|change| change.phase == Phase::Open));
        phases.sort_unstable();
        phases
    }

    /// Replaces this state with a donor's, and sends its holes and trims to the store.
    pub(crate) fn install(&mut self, mut snapshot: Self, io: &mut Io) {
        let trims = snapshot.trims_since(self);
        io.out.extend(snapshot.differing(self).into_iter().flat_map(|color| snapshot.voids_and_tag_trims(color)));
        snapshot.tags.budget = std::mem::take(&mut self.tags.budget);
        let old = std::mem::replace(self, snapshot);
        self.sessions.succeed(old.sessions);
        io.out.extend(trims);
    }

    /// The colors whose states or tag trims may differ in `old`, ascending. They are few if one state was derived from
    /// the other.
    pub(crate) fn differing(&self, old: &Self) -> Vec<Color> {
        let mut colors = self.colors.states().differing(old.colors.states());
        colors.extend(self.tags.committed().trimmed_since(old.tags.committed()));
        colors.sort();
        colors.dedup();
        colors
    }

    /// Notes that the store may get the records of a donor's state. Returns whether a checkpoint must precede them.
    pub(crate) fn begin_copy(&mut self, snapshot: &Self) -> bool {
        let mut has_grown = false;
        for color in snapshot.differing(self) {
            let known = self.colors.end(color).max(self.copied.get(&color).map(|(_, end)| *end));
            if let Some(end) = snapshot.colors.end(color).filter(|end| Some(*end) > known) {
                self.copied.insert(color, (snapshot.log.commit(), end));
                has_grown = true;
            }
        }
        has_grown
    }

    /// The part of [`Self::copied`] that the entries up to `commit` do not cover.
    pub(crate) fn copied_after(&self, commit: Lsn) -> impl Iterator<Item = (Color, (Lsn, SeqNum))> {
        self.copied.iter().map(|(color, end)| (*color, *end)).filter(move |(_, (lsn, _))| *lsn > commit)
    }

    /// The trims that a donor's state has, and the local state `old` lacks. A checkpoint must follow them: no local
    /// entry has them, so the records would seem damaged once their space is reclaimed.
    pub(crate) fn trims_since(&self, old: &Self) -> Vec<Output> {
        let colors = self.differing(old);
        let points = colors.iter().filter_map(|&color| Some((color, self.colors.trim_point(color)?)));
        let mut trims = Vec::from_iter(points.filter(|(color, upto)| old.colors.trim_point(*color) != Some(*upto)));
        // Colors that the shard forgot while this replica was outside the view. A repeated deletion brings one back
        // for a while, but without numbers.
        let known = colors.iter().filter_map(|&color| Some((color, (old.log.commit(), old.colors.end(color)?))));
        let known = known.chain(old.copied_after(old.log.commit()));
        let forgotten = known.filter(|(color, (lsn, _))| *lsn < self.log.commit() && self.colors.end(*color).is_none());
        trims.extend(forgotten.filter_map(|(color, (_, end))| Some((color, end.below()?))));
        trims.sort_unstable();
        trims.into_iter().map(|(color, upto)| Output::Trim { color, upto }).collect()
    }

    /// The packed holes for the store, which does not persist them.
    pub(crate) fn packed_holes(&self) -> impl Iterator<Item = Output> {
        self.colors.packed(..).0.into_iter().map(|(color, packed)| Output::Remove { color, numbers: packed.holes })
    }

    /// A color's listed holes and tag trims for the store, which does not persist them.
    fn voids_and_tag_trims(&self, color: Color) -> Vec<Output> {
        let mut removals = Vec::from_iter(voids_of(color, &self.colors.get_or_new(color)));
        removals.extend(self.tag_trims_of(color));
        removals
    }

    fn tag_trims_of(&self, color: Color) -> impl Iterator<Item = Output> {
        self.tags.highest_trim_points(color).map(move |(tag, upto)| Output::TrimTag { color, tag, upto })
    }

    /// What the store may discard above the trim points of these colors, and of all compacted ones.
    pub(crate) fn removals(&self, colors: &[Color]) -> impl Iterator<Item = Output> {
        colors.iter().flat_map(|color| self.voids_and_tag_trims(*color)).chain(self.packed_holes())
    }

    /// Tells a store that has just opened all that it may discard.
    pub(crate) fn discard_all(&self, io: &mut Io) {
        for (color, known) in self.colors.states().select(|_, encoded| has_discards(encoded)) {
            io.out.extend(known.trim_point().map(|upto| Output::Trim { color, upto }));
            io.out.extend(voids_of(color, &known));
        }
        io.out.extend(self.tags.committed().trims_from(Color(0)).flat_map(|(color, _)| self.tag_trims_of(color)));
        io.out.extend(self.packed_holes());
    }
}

fn voids_of(color: Color, state: &ColorState) -> impl Iterator<Item = Output> {
    state.settled().listed_holes().map(move |it| Output::Void { color, first: it.first, count: it.count })
}

/// The session that an entry opens.
pub(crate) fn session_of(entry: &Entry) -> SessionId {
    SessionId { epoch: entry.epoch, lsn: entry.lsn }
}

/// The runs of appends that an entry numbers.
pub(crate) fn runs_of(entry: &Entry) -> &[Assign] {
    if let Body::Assign(runs) = &entry.body { runs } else { &[] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_of_an_interrupted_copy_are_trimmed_with_their_color() {
        let color = Color(1);
        let first = SeqNum::new(Epoch(1), 0);
        let at = |lsn| {
            let mut state = State::default();
            for lsn in 1..=lsn {
                let body = Body::OpenSession { nonce: uuid::Uuid::from_u128(lsn.into()) };
                state.append(&Arc::new(Entry { lsn: Lsn(lsn), epoch: Epoch(1), body }), Origin::Leader).unwrap();
            }
            while state.log.commit_next(Lsn(lsn)).is_some() {}
            state
        };
        let mut snapshot = at(2);
        assert!(snapshot.colors.entry(color).assign(first, 8).is_ok());
        let mut own = State::default();
        assert!(own.begin_copy(&snapshot) && !own.begin_copy(&snapshot));
        let own = crate::checkpoint::round_trip(&own);
        assert_eq!(at(1).trims_since(&own), [], "an older snapshot may precede the color");
        let mut later = at(3);
        let trim = [Output::Trim { color, upto: SeqNum::new(Epoch(1), 7) }];
        assert_eq!(later.trims_since(&own), trim);
        later.colors.entry(color);
        assert_eq!(later.trims_since(&own), trim, "a repeated deletion has brought the color back");
    }
}
