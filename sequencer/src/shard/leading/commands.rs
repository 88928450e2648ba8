//! The commands of [`flexlog_protocol::transfer`]. The leader alone validates them, and numbers imported appends
//! itself.
//!
//! It guarantees that an imported append gets the numbers of its placement or none; that a color is closed only once
//! every staged append has its numbers, and gets none afterwards; and that no number or note requested after a hold is
//! written before the hold's snapshot.

use std::collections::BTreeMap;

use flexlog_planted::planted_bug;
use flexlog_protocol::peer::{Range, Staged, ToMember};
use flexlog_protocol::transfer::{Command, Finish, HOLD_MICROS, Phase, PhaseChange, Placement};
use flexlog_protocol::{Body, Color, Lsn, Note, Time, Token, mark};
use rustc_hash::FxHashMap;

use super::Leading;
use crate::shard::context::Context;

/// The most commands that wait. More are dropped: their senders retry.
const MAX_COMMANDS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Commands {
    /// Each loaded color's phase as of the last entry, with the LSN of the change (0 if it was recovered). A forgotten color
    /// stays dropped until the next leader, which follows each batch of forgotten colors: members report its appends
    /// until they learn of the commit.
    phases: BTreeMap<Color, (PhaseChange, Lsn)>,
    /// Unwritten commands, oldest first, each with the slot of its sender.
    waiting: Vec<(usize, Command)>,
    /// Complete appends to colors that are being imported, in the order of their release.
    imports: Vec<Staged>,
    /// Complete appends to closed colors, which may reopen, and to colors that a release delays or that are not loaded.
    parked: Vec<Staged>,
    placements: FxHashMap<Token, (Color, Placement)>,
    /// The id of the snapshot that the shard is held for, and the hold's deadline.
    hold: Option<(u64, Time)>,
}

enum Verdict {
    Write,
    Wait,
    Refuse,
}

impl Commands {
    pub(super) fn new(recovered: Vec<PhaseChange>) -> Self {
        let mut commands = Self::default();
        recovered.into_iter().for_each(|change| commands.load(change));
        commands
    }

    pub(super) fn has(&self, color: Color) -> bool {
        self.phases.contains_key(&color)
    }

    pub(super) fn load(&mut self, change: PhaseChange) {
        self.phases.insert(change.color, (change, Lsn(0)));
    }

    pub(super) fn evict(&mut self, color: Color) {
        self.phases.remove(&color);
    }

    /// The colors of the unwritten commands.
    pub(super) fn colors_in_use(&self) -> impl Iterator<Item = Color> {
        self.waiting.iter().filter_map(|(_, command)| command.color())
    }

    pub(super) fn phase(&self, color: Color) -> Phase {
        self.phases.get(&color).map_or(Phase::Open, |(change, _)| change.phase)
    }

    pub(super) fn attempt(&self, color: Color) -> u64 {
        self.phases.get(&color).map_or(0, |(change, _)| change.attempt)
    }

    pub(super) fn is_forgotten(&self, color: Color) -> bool {
        self.phases.get(&color).is_some_and(|(change, _)| change.is_forget())
    }

    /// Whether the color's numbers, trims and tags may change as usual.
    pub(super) fn is_live(&self, color: Color) -> bool {
        matches!(self.phase(color), Phase::Open | Phase::Closing)
    }

    pub(super) fn allows(&self, note: &Note) -> bool {
        !matches!(note, Note::TrimTag { color, .. } if !self.is_live(*color))
    }

    pub(super) fn push(&mut self, slot: usize, command: Command) {
        if self.waiting.len() < MAX_COMMANDS {
            self.waiting.push((slot, command));
        }
    }

    pub(super) fn place(&mut self, token: Token, color: Color, placement: Placement) {
        if self.phase(color) == Phase::Importing {
            self.placements.insert(token, (color, placement));
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.hold.is_some()
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.hold.map(|(_, until)| until)
    }

    pub(super) fn on_tick(&mut self, now: Time) {
        self.hold.take_if(|(_, until)| *until <= now);
    }

    /// Removes and returns the complete appends that wait here, since they need every member of a new view too.
    pub(super) fn take_complete(&mut self) -> impl Iterator<Item = Token> {
        self.imports.drain(..).chain(self.parked.drain(..)).map(|staged| staged.token)
    }
}

impl Leading {
    /// Queues complete tokens for numbering, by their owner or by their placements.
    pub(super) fn enqueue(&mut self, complete: &[Staged]) {
        for run in complete.chunk_by(|one, next| one.color == next.color) {
            let is_loaded = self.need(run[0].color);
            match self.commands.phase(run[0].color) {
                Phase::Open if !is_loaded || self.releases.delays(run[0].color) => self.commands.parked.extend(run),
                Phase::Open | Phase::Closing => self.numbering.enqueue(run),
                Phase::Importing => self.commands.imports.extend(run),
                // Appends to a closed color can only come from a replica that was outside the view.
                Phase::Closed => self.commands.parked.extend(run),
                Phase::Dropped => run.iter().for_each(|staged| self.tokens.abandon(staged.token)),
            }
        }
    }

    pub(super) fn enqueue_parked(&mut self) {
        let parked = std::mem::take(&mut self.commands.parked);
        self.enqueue(&parked);
    }

    /// Writes the waiting imports and commands. Call it only while writes are not paused, and after trims and notes.
    pub(super) fn write_commands(&mut self, cx: &mut Context) {
        if !self.serves() || self.log.is_full() {
            return;
        }
        self.write_imports(cx);
        for (slot, command) in std::mem::take(&mut self.commands.waiting) {
            match self.check_command(&command) {
                Verdict::Write => self.write(cx.now, command),
                Verdict::Wait => self.commands.waiting.push((slot, command)),
                Verdict::Refuse => cx.send(slot, ToMember::Refused(command)),
            }
        }
    }

    fn write_imports(&mut self, cx: &mut Context) {
        let mut imports = std::mem::take(&mut self.commands.imports).into_iter().peekable();
        // A member sends an append's placement after reporting the append, so the placement may be missing.
        while let Some(Staged { token, color, records, .. }) = imports.next_if(|staged| {
            self.commands.placements.contains_key(&staged.token)
                || self.commands.phase(staged.color) != Phase::Importing
        }) {
            let placement = self.commands.placements.remove(&token).map(|(_, placement)| placement);
            let numbers = placement
                .filter(|placement| self.numbering.may_import(color, *placement))
                .filter(|placement| placement.first.plus(records).is_some() && self.tokens.is_open(token.session))
                .map(|placement| Range { first: placement.first, count: records });
            if let Some(numbers) = numbers {
                self.numbering.import(&mut self.log, token, color, numbers);
            } else {
                mark!("an import is out of place");
                self.tokens.abandon(token);
                cx.broadcast(&ToMember::Conflict { token });
            }
        }
        self.commands.imports = imports.collect();
    }

    fn check_command(&mut self, command: &Command) -> Verdict {
        let known = |color| self.commands.phases.get(color).map(|(change, _)| (change.phase, change.attempt));
        let is_allowed = match command {
            Command::Enter(change) => return self.check_phase_change(*change),
            Command::SetTags { color, attempt, .. } => {
                known(color) == Some((Phase::Importing, *attempt)) && !color.is_wide()
            }
            Command::Finish(Finish { color, attempt, own_end, end, .. }) => match known(color) {
                Some((Phase::Importing, known)) => {
                    // An earlier leader may have left the first entry of this command, which moves the end.
                    let expected_end = if self.numbering.is_ended(*color) { end } else { own_end };
                    (known, *expected_end) == (*attempt, self.numbering.end(*color))
                        && (color.is_wide() || own_end == end)
                }
                known => known == Some((Phase::Open, *attempt)),
            },
            Command::Hold(id) => self.commands.hold.is_none_or(|(held, _)| held == *id),
            Command::Snapshot { is_held: false, .. } => true,
            Command::Snapshot { id, .. } if self.commands.hold.is_none_or(|(held, _)| held != *id) => false,
            // Another shard may already have a later number of a wide color whose request is in flight.
            Command::Snapshot { .. } if self.numbering.requests.is_any_in_flight(Color::is_wide) => {
                mark!("a snapshot waits for a wide color");
                return Verdict::Wait;
            }
            Command::Snapshot { .. } => true,
            Command::Clock(_) => false,
            Command::ReadClock(_) | Command::SetAges { .. } => self.log.clock.is_some(),
        };
        if is_allowed { Verdict::Write } else { Verdict::Refuse }
    }

    fn check_phase_change(&mut self, wanted: PhaseChange) -> Verdict {
        use Phase::{Closed, Closing, Dropped, Importing, Open};
        let color = wanted.color;
        let known = self.commands.phases.get(&color).copied();
        let (phase, order) =
            known.map_or((Open, None), |(last, _)| (last.phase, Some(wanted.attempt.cmp(&last.attempt))));
        let is_allowed = match (phase, wanted.phase) {
            _ if wanted.is_forget() => phase == Dropped,
            (Importing | Closed | Dropped, Dropped) => true,
            _ if wanted.phase != Dropped && order.is_some_and(|order| order.is_lt()) => false,
            (Open, Importing) => known.is_none() && self.numbering.is_untouched(color) && !self.tokens.has(color),
            (Importing, Importing) | (Open | Closing | Closed, Open) | (Closed, Closed) => true,
            (Open, Closed) if order.is_some_and(|order| order.is_eq()) => false,
            (Open, Closed) => {
                mark!("a color begins to close");
                self.write(Time::default(), Command::Enter(PhaseChange { phase: Closing, ..wanted }));
                return Verdict::Wait;
            }
            // A member reports its staged appends before it acknowledges a later entry.
            (Closing, Closed | Dropped) => {
                let is_committed = known.is_some_and(|(_, lsn)| lsn <= self.log.commit());
                let is_drained = is_committed && !self.commands.is_held() && !self.tokens.has(color);
                return if is_drained { Verdict::Write } else { Verdict::Wait };
            }
            _ => false,
        };
        if is_allowed { Verdict::Write } else { Verdict::Refuse }
    }

    fn write(&mut self, now: Time, command: Command) {
        match command {
            Command::Finish(finish) if self.commands.phase(finish.color) == Phase::Importing => {
                self.numbering.finish_import(&mut self.log, finish);
            }
            Command::Enter(PhaseChange { phase: Phase::Open, .. }) => self.numbering.resend_stable(),
            Command::Hold(id) => _ = self.commands.hold.get_or_insert((id, now.after(HOLD_MICROS))),
            Command::Snapshot { is_held: true, .. } => self.commands.hold = None,
            _ => {}
        }
        let change = command.phase_change();
        let lsn = self.log.append(Body::Command(command));
        if let Some(change) = change.filter(|change| change.is_forget()) {
            self.commands.phases.insert(change.color, (change, lsn));
            self.tokens.abandon_color(change.color);
            self.numbering.forget(change.color);
        } else if let Some(change) = change.filter(|change| self.commands.is_forgotten(change.color)) {
            mark!("a forgotten color is dropped again");
            planted_bug!(LateDropRevivesColor => self.commands.phases.insert(change.color, (change, lsn)));
            planted_bug!(LateDropRevivesColor => return);
            // A repeated drop must be answered, but brings the color's state back at the members.
            self.write(now, Command::Enter(PhaseChange::forget(change.color)));
        } else if let Some(change) = change {
            self.commands.phases.insert(change.color, (change, lsn));
            if change.phase != Phase::Importing {
                self.commands.placements.retain(|_, (color, _)| *color != change.color);
            }
            if change.phase == Phase::Dropped {
                self.tokens.abandon_color(change.color);
            }
            self.enqueue_parked();
            // The trim follows the phase change, so that no reader sees moved records as trimmed.
            if let Some(upto) = self.numbering.end(change.color).below().filter(|_| change.phase == Phase::Dropped) {
                self.log.append(Body::Trim { color: change.color, upto });
            }
        }
    }
}
