//! Moves and cuts, in a share of the runs: when a [`mover`] or a [`cutter`] starts and dies, and what the metadata
//! keeps of moves.

pub(crate) mod cutter;
pub(crate) mod mover;
mod recreator;
mod sweeper;
pub(crate) mod tool;

use flexlog_protocol::limits::SESSION_IDLE_MICROS;
use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::{Color, Epoch};

use crate::invariants::i17_positions_are_not_reused::Recreated;
use crate::invariants::{Checked, i15_moves_keep_everything as i15, liveness};
use crate::shape::position_of;
use crate::world::{Action, World};
use tool::Tool;

/// Movers have the slots below this one: an old one may go on beside a new one.
const CUTTER: usize = 2;
/// It takes its turns with the clients of atomic appends, in all runs.
const SWEEPER: usize = 3;
/// The serial of the first color that a move makes.
const FIRST_SERIAL: u64 = 1000;
/// The most colors that a run recreates.
const MAX_RECREATED: usize = 3;
/// Clients have the first events of a run for themselves.
const WARM_EVENTS: u64 = 700;
/// After so many refusals for want of room a move is cancelled: each try writes entries, and a full store has room for
/// few.
const MAX_REFUSALS: u32 = 8;
/// Turns in which a move ends once the faults are over, and after how many of them room is made.
const ROUNDS: usize = 1500;
const ROOM_ROUNDS: usize = 250;

/// How far a move is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    Copying,
    Switched,
    Cancelled,
    /// The color that is not needed any more is dropped.
    Over,
}

/// What the metadata keeps of a move.
#[derive(Clone, Debug)]
pub(crate) struct Move {
    pub(crate) source: Color,
    pub(crate) from: Vec<usize>,
    pub(crate) target: Color,
    pub(crate) onto: Vec<usize>,
    /// Higher than that of any earlier move, too: a color that came by one may leave by the next.
    attempt: u64,
    stage: Stage,
    /// Once the name is switched: the epoch that the target was to go on in.
    pub(crate) next: Option<Epoch>,
}

impl Move {
    pub(crate) fn new(source: Color, from: Vec<usize>, target: Color, onto: Vec<usize>) -> Self {
        Self { source, from, target, onto, attempt: 0, stage: Stage::Copying, next: None }
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Transfers {
    /// All but the last are over.
    pub(crate) moves: Vec<Move>,
    pub(crate) recreated: Vec<Recreated>,
    /// The colors whose tombstones were removed.
    pub(crate) forgotten: Vec<Color>,
    pub(crate) tools: [Option<Tool>; SWEEPER + 1],
    /// Attempts, and names of requests and snapshots.
    last_id: u64,
    /// How often appends of the last move were refused for want of room.
    refusals: u32,
}

impl Transfers {
    fn fresh_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn running(&mut self) -> Option<&mut Move> {
        self.moves.last_mut().filter(|it| it.stage != Stage::Over)
    }

    /// Whether no client can address a color yet. It may already be open, and give void numbers to late imports.
    pub(crate) fn is_unnamed(&self, color: Color) -> bool {
        self.moves.last().is_some_and(|it| it.target == color && it.stage == Stage::Copying)
    }
}

impl World {
    /// Adds the tools' turns. While one is at work the other users mostly stand back: amid all their requests a round
    /// trip takes so many events that no move would get far before the faults end.
    pub(crate) fn tool_options(&mut self, options: &mut Vec<(Action, u64)>) {
        use Action::{Application, Client, Initiator, PassTime, Reader};
        if self.transfers.tools[..SWEEPER].iter().any(Option::is_some) && !self.chooser.one_in(6) {
            options.retain(|(it, _)| !matches!(it, Application(_) | Client(_) | Initiator(_) | Reader(_) | PassTime));
        }
        let weight = |tool: &Option<Tool>| if tool.as_ref().is_none_or(Tool::waits) { 1 } else { 12 };
        options.extend(
            self.transfers.tools[..SWEEPER].iter().enumerate().map(|(at, tool)| (Action::Tool(at), weight(tool))),
        );
    }

    /// The tool in a slot goes on, or dies; or one starts there.
    pub(crate) fn tool_acts(&mut self, at: usize) -> Checked {
        if self.transfers.tools[at].is_some() {
            if self.chooser.one_in(400) {
                self.end_tool(at);
            }
            return self.run_tool(at);
        }
        if self.history.event < WARM_EVENTS {
            return Ok(());
        }
        if at == CUTTER {
            if self.chooser.one_in(20) {
                self.start_tool(at, cutter::run);
            } else if self.transfers.recreated.len() < MAX_RECREATED && self.chooser.one_in(20) {
                self.start_tool(at, recreator::run);
            }
        } else if self.transfers.running().is_none() {
            if self.chooser.one_in(4) {
                self.plan_move();
            }
        } else if self.transfers.tools[1 - at].is_none() || self.chooser.one_in(80) {
            let cancels = self.chooser.one_in(25);
            self.start_mover(at, cancels);
        }
        Ok(())
    }

    /// All shards below a position, or one of them.
    pub(crate) fn any_shards_below(&mut self, owner: usize) -> Vec<usize> {
        let mut onto: Vec<usize> = (0..self.shape.shards.len()).filter(|at| self.shape.is_below(*at, owner)).collect();
        if self.chooser.one_in(2) {
            onto = vec![self.chooser.pick(&onto)];
        }
        onto
    }

    /// Any color is to go to any owner, and any shards below that.
    fn plan_move(&mut self) {
        let (source, from) = self.shape.colors[self.chooser.index(self.shape.colors.len())].clone();
        let owner = self.any_place();
        let onto = self.any_shards_below(owner);
        let serial = FIRST_SERIAL + self.transfers.fresh_id();
        let Some(target) = Color::new(position_of(owner), onto.len() > 1, serial) else { return };
        self.transfers.refusals = 0;
        self.history.color(target).source = Some(source);
        self.transfers.moves.push(Move::new(source, from, target, onto));
    }

    pub(crate) fn start_mover(&mut self, at: usize, cancels: bool) {
        let cancels = cancels || self.transfers.refusals >= MAX_REFUSALS;
        let attempt = self.transfers.fresh_id();
        let Some(running) = self.transfers.running() else { return };
        running.attempt = attempt;
        if cancels && running.stage == Stage::Copying {
            running.stage = Stage::Cancelled;
            self.counts.cancelled += 1;
        }
        let plan = running.clone();
        self.start_tool(at, |port| mover::run(port, plan));
    }

    /// The compare-and-set that gives the name to the target. Returns whether it held.
    fn switch(&mut self, attempt: u64, next: Epoch) -> Checked<bool> {
        let is_due = |it: &&mut Move| (it.attempt, it.stage) == (attempt, Stage::Copying);
        let Some(running) = self.transfers.running().filter(is_due) else { return Ok(false) };
        (running.stage, running.next) = (Stage::Switched, Some(next));
        let done = running.clone();
        i15::switched(&self.history, &done)?;
        self.counts.switched += 1;
        self.counts.switched_early += u64::from(self.history.event <= self.kind.events);
        self.shape.put_color(done.target, done.onto);
        self.applications_learn(done.target);
        Ok(true)
    }

    /// A mover has dropped what its move left over. Until now clients went on using a source.
    fn end_move(&mut self, target: Color) {
        let Some(running) = self.transfers.running().filter(|it| it.target == target) else { return };
        let source = running.source;
        if std::mem::replace(&mut running.stage, Stage::Over) == Stage::Switched {
            let serial = FIRST_SERIAL + self.transfers.fresh_id();
            self.shape.retire(source, serial).into_iter().for_each(|color| self.applications_learn(color));
        }
    }

    /// With the faults over, a mover brings the move that is under way to its end. Only want of room is a reason to
    /// cancel it.
    pub(crate) fn finish_transfers(&mut self) -> Checked {
        (0..=SWEEPER).for_each(|at| self.end_tool(at));
        if self.transfers.running().is_some() {
            self.rest().and_then(|()| self.join())?;
        }
        let mut room_round = ROOM_ROUNDS;
        for round in 1..=ROUNDS {
            if self.transfers.running().is_none() {
                // What a leader refuses to import stays staged, and takes room, until its session is over.
                let is_tight = !self.transfers.moves.is_empty() && self.machines[0].staged_limit < u64::MAX;
                return if is_tight { self.wait(SESSION_IDLE_MICROS) } else { Ok(()) };
            }
            // A move needs space for both copies of its color, and neither can be trimmed. Between its attempts the
            // areas have some.
            for at in (0..self.machines.len()).filter(|_| round >= ROUNDS / 2) {
                if self.member(at).is_some_and(|member| member.store().room() == Room::None) {
                    self.enlarge(at)?;
                }
            }
            if self.transfers.tools[0].is_none() {
                // Only between attempts, since snapshots expire during this wait.
                if round >= room_round {
                    room_round = round + ROOM_ROUNDS;
                    self.trim_everything();
                    self.wait(SESSION_IDLE_MICROS)?;
                }
                self.start_mover(0, false);
            }
            self.run_tool(0)?;
            self.rest()?;
            if self.transfers.tools[0].as_ref().is_none_or(Tool::waits) {
                self.wait(self.kind.replica_timeout / 2)?;
            }
        }
        Err(liveness::stuck(format!("a move has no end: {:?}", self.transfers.running())))
    }
}
