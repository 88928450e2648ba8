//! Clients that wait for a command, and the snapshots that they read from.
//!
//! While a color has a snapshot, its [discards](crate::discards) are withheld, so the store keeps the image's records.
//! A restart loses the snapshots. A read that meets damage waits for its [repair](crate::repair).

mod image;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::transfer::{Ask, Command, Phase, SNAPSHOT_IDLE_MICROS, Scope};
use flexlog_protocol::{Color, SeqNum, Time, limit};

use crate::STEP_PAUSE_MICROS;
use crate::color::{ColorState, ColorStates};
use crate::io::{Caller, Io, Limit};
use crate::message::{ConnId, Damage, FetchId, Records};
use crate::phases::Phases;
use crate::state::State;
use crate::tags::Committed;
use image::{ImageRead, ImageReader};

/// The maximum number of snapshots, of waiting commands, and of snapshot reads in progress on a member.
const MAX_SNAPSHOTS: usize = 8;
const MAX_COMMANDS: usize = 1024;
const MAX_READS: usize = 16;
/// The number of hold ids that are remembered.
const RECENT_HOLDS: usize = 256;
const READ_LIMIT: Limit = (4096, 256 << 10);
/// How long a command may take, in microseconds.
const COMMAND_TIMEOUT_MICROS: u64 = 10_000_000;
/// How long a snapshot outlasts a read that sent its client to another member, in microseconds.
const ABANDONED_MICROS: u64 = 5_000_000;

/// A client's read of a snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotRead {
    pub(crate) caller: Caller,
    snapshot: u64,
    color: Color,
    numbers: Range<SeqNum>,
}

#[derive(Debug)]
struct Snapshot {
    scope: Scope,
    image: ImageReader,
    /// The read of the image that waits, its offset, and when it continues.
    waiting: Option<(Caller, u64, Time)>,
    /// The state as of the image. A record that was removed since then still belongs to the snapshot.
    colors: ColorStates,
    phases: Phases,
    tags: Committed,
    expires: Time,
}

/// The clients that wait for a transfer command, and the snapshots that they read.
#[derive(Debug, Default)]
pub(crate) struct Exports {
    /// Commands in progress, with their callers and deadlines, oldest first.
    waiting: Vec<(Command, Caller, Time)>,
    snapshots: BTreeMap<(ConnId, u64), Snapshot>,
    /// Reads that wait for the store.
    reads: Vec<(FetchId, SnapshotRead)>,
    /// The ids of the last holds that were committed, the newest last, each with the client that requested it here.
    holds: VecDeque<(u64, Option<ConnId>)>,
    /// The number of snapshots at the last [`Self::take_change`].
    known_snapshots: usize,
}

fn snapshot_expired(io: &Io) -> Failure {
    Failure::Unreadable(format!("replica {} does not have that snapshot any more: take another one", io.id))
}

impl Exports {
    pub(crate) fn on_request(&mut self, caller: Caller, ask: Ask, io: &mut Io) {
        let (conn, request) = caller;
        let id = match ask {
            Ask::Command(command) => return self.request_command(caller, command, io),
            Ask::Release(id) => {
                self.snapshots.remove(&(conn, id));
                return io.answer(conn, Answer::Noted { id: request, commit: true });
            }
            Ask::Image { id, .. } | Ask::Records { id, .. } => id,
        };
        let Some(snapshot) = self.snapshots.get_mut(&(conn, id)) else { return io.fail(caller, snapshot_expired(io)) };
        snapshot.expires = io.now.after(SNAPSHOT_IDLE_MICROS);
        match ask {
            Ask::Image { offset, .. } => {
                // Its client has given it up.
                if let Some((earlier, ..)) = snapshot.waiting.take() {
                    io.fail(earlier, Failure::NotReady("a later read has replaced this one".into()));
                }
                snapshot.read_image(caller, offset, io);
            }
            Ask::Records { color, from, upto, .. } if snapshot.covers(color) => {
                self.read(caller, id, color, from..upto, io)
            }
            _ => io.fail(caller, snapshot_expired(io)),
        }
    }

    fn request_command(&mut self, caller: Caller, command: Command, io: &mut Io) {
        let is_snapshot = |command: &Command| matches!(command, Command::Snapshot { .. });
        let requested_snapshots = self.waiting.iter().filter(|(command, ..)| is_snapshot(command)).count();
        if is_snapshot(&command) && self.snapshots.len() + requested_snapshots >= MAX_SNAPSHOTS {
            return io.fail(caller, Failure::TooMany("snapshots: wait for other backups and moves to end".into()));
        }
        if self.waiting.len() >= MAX_COMMANDS {
            return io.fail(caller, Failure::TooMany("commands that wait".into()));
        }
        io.send_leader(ToLeader::Command(command.clone()));
        self.waiting.push((command, caller, io.now.after(COMMAND_TIMEOUT_MICROS)));
    }

    fn read(&mut self, caller: Caller, id: u64, color: Color, numbers: Range<SeqNum>, io: &mut Io) {
        if self.reads.len() >= MAX_READS {
            return io.fail(caller, Failure::TooMany("reads of snapshots".into()));
        }
        let numbers = numbers.start.min(numbers.end)..numbers.end;
        let limit = (limit!(READ_LIMIT.0), READ_LIMIT.1);
        let fetch = io.fetch(color, None, numbers.clone(), limit);
        self.reads.push((fetch, SnapshotRead { caller, snapshot: id, color, numbers }));
    }

    /// Whether this read was for a snapshot.
    pub(crate) fn has_read(&self, fetch: FetchId) -> bool {
        self.reads.iter().any(|(known, ..)| *known == fetch)
    }

    /// Answers a read, or returns it with the damage that must be repaired first.
    pub(crate) fn on_fetched(
        &mut self,
        fetch: FetchId,
        result: Result<Records, Damage>,
        io: &mut Io,
    ) -> Option<(SnapshotRead, Damage)> {
        let (_, read) = self.reads.extract_if(.., |(known, _)| *known == fetch).next()?;
        let Some(snapshot) = self.snapshots.get(&read.key()) else {
            // It was released during the read, so the store may have applied its deferred trims.
            io.fail(read.caller, snapshot_expired(io));
            return None;
        };
        let color = read.color;
        let Range { start, end } = read.numbers;
        match result {
            Ok(mut records) => {
                let upto = records.last().map_or(end, |(last, _)| last.above());
                let found = records.iter().map(|(number, _)| *number);
                let tag_trim = snapshot.tags.trims(color).map(|trims| trims.highest);
                let missing = snapshot.color(color).and_then(|it| it.first_missing(start..upto, found, tag_trim));
                if let Some(number) = missing {
                    records.retain(|(found, _)| *found < number);
                    if records.is_empty() {
                        let why = format!("replica {} does not find the record {color}/{number}", io.id);
                        return Some((read, Damage { color, number, end: number.above(), why }));
                    }
                }
                read.deliver(records, missing.unwrap_or(upto), io);
            }
            Err(damage) => {
                let number = damage.number.max(start);
                match snapshot.gap_end(color, &(number..end)) {
                    // The store has kept a void or removed record, which no repair rewrites.
                    Some(upto) => read.deliver(Records::new(), upto, io),
                    None => {
                        let damage = Damage { number, end: damage.end.min(end).max(number), ..damage };
                        return Some((SnapshotRead { numbers: number..end, ..read }, damage));
                    }
                }
            }
        }
        None
    }

    /// Answers a read with the records below `upto` that a repair has found. Other members keep nothing for a snapshot, so
    /// it fails if one may have been deleted since.
    pub(crate) fn on_repaired(
        &self,
        read: &SnapshotRead,
        mut records: Records,
        upto: SeqNum,
        state: &State,
        io: &mut Io,
    ) {
        let numbers = read.numbers.start..upto.min(read.numbers.end);
        records.retain(|(number, _)| numbers.contains(number));
        if self.is_complete(read, numbers.clone(), &records, state) {
            read.deliver(records, numbers.end, io);
        } else {
            read.fail_as_outdated(io);
        }
    }

    /// Tells a read that no member has its next records.
    pub(crate) fn on_lost(&self, read: &SnapshotRead, lost: &Damage, state: &State, io: &mut Io) {
        let numbers = lost.number..lost.end.min(read.numbers.end);
        if numbers.is_empty() || !self.is_complete(read, read.numbers.start..numbers.start, &Records::new(), state) {
            return read.fail_as_outdated(io);
        }
        io.answer(read.caller.0, Answer::Lost { id: read.caller.1, numbers, why: lost.why.clone() });
    }

    /// Whether the snapshot has no other records in `numbers` than these, which are the current ones.
    fn is_complete(&self, read: &SnapshotRead, numbers: Range<SeqNum>, records: &Records, state: &State) -> bool {
        let color = read.color;
        let Some(frozen) = self.snapshots.get(&read.key()).and_then(|it| it.color(color)) else { return false };
        if !color.is_wide() {
            return frozen.first_missing(numbers, records.iter().map(|(number, _)| *number), None).is_none();
        }
        let holes = frozen.settled().holes.count_in(numbers.clone());
        state.colors.trim_point(color) < Some(numbers.start)
            && state.colors.with_holes(color, |now| now.count_in(numbers)) == holes
    }

    /// Fails a read that the archive did not serve.
    pub(crate) fn on_unavailable(&mut self, fetch: FetchId, why: String, io: &mut Io) {
        let Some((_, read)) = self.reads.extract_if(.., |(known, _)| *known == fetch).next() else { return };
        let Some(snapshot) = self.snapshots.get_mut(&read.key()) else {
            return io.fail(read.caller, snapshot_expired(io));
        };
        snapshot.expires = io.now.after(ABANDONED_MICROS);
        io.fail(read.caller, Failure::NotReady(why));
    }

    /// Resends the commands that an earlier leader did not write.
    pub(crate) fn resend(&self, io: &mut Io) {
        self.waiting.iter().for_each(|(command, ..)| _ = io.send_leader(ToLeader::Command(command.clone())));
    }

    /// Answers the callers of a command. `state` is the state as of its committed entry, or `None` if the leader
    /// refused it.
    pub(crate) fn on_outcome(&mut self, command: &Command, mut state: Option<&State>, io: &mut Io) {
        let requester = self.waiting.iter().rfind(|(known, ..)| known == command).map(|(_, (conn, _), _)| *conn);
        match *command {
            Command::Hold(id) if state.is_some() => {
                self.holds.drain(..self.holds.len().saturating_sub(RECENT_HOLDS - 1));
                self.holds.push_back((id, requester));
            }
            // A late duplicate holds the shard again, and the shard may have advanced between the two holds. A
            // restart forgets the first, but also ends the connection that requested it.
            Command::Snapshot { id, is_held: true, .. } => {
                state = state.filter(|_| self.holds.iter().filter(|(held, _)| *held == id).eq([&(id, requester)]));
            }
            _ => {}
        }
        for (_, (conn, request), _) in self.waiting.extract_if(.., |(known, ..)| known == command) {
            if let (&Command::Snapshot { id, scope, .. }, Some(state)) = (command, state) {
                // A duplicate must not replace a partly read image.
                let expires = io.now.after(SNAPSHOT_IDLE_MICROS);
                self.snapshots.entry((conn, id)).or_insert_with(|| Snapshot::new(state, scope, expires));
            }
            io.answer(conn, Answer::Noted { id: request, commit: state.is_some() });
        }
    }

    pub(crate) fn has_snapshots(&self) -> bool {
        !self.snapshots.is_empty()
    }

    pub(crate) fn keeps(&self, color: Color) -> bool {
        self.snapshots.values().any(|snapshot| snapshot.covers(color))
    }

    /// Whether a snapshot has begun or ended since the last call.
    pub(crate) fn take_change(&mut self) -> bool {
        std::mem::replace(&mut self.known_snapshots, self.snapshots.len()) != self.snapshots.len()
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let command = self.waiting.first().map(|(.., deadline)| *deadline);
        self.snapshots.values().map(|it| it.waiting.map_or(it.expires, |(.., due)| due)).chain(command).min()
    }

    pub(crate) fn tick(&mut self, io: &mut Io) {
        let now = io.now;
        for snapshot in self.snapshots.values_mut() {
            if let Some((caller, offset, _)) = snapshot.waiting.take_if(|(.., due)| *due <= now) {
                snapshot.read_image(caller, offset, io);
            }
        }
        self.snapshots.retain(|_, snapshot| snapshot.expires > now || snapshot.waiting.is_some());
        for (_, caller, _) in self.waiting.extract_if(.., |(.., deadline)| *deadline <= now) {
            io.fail(caller, Failure::NotReady("the shard did not carry out the command in time: try again".into()));
        }
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.waiting.retain(|(_, (from, _), _)| *from != conn);
        self.snapshots.retain(|(of, _), _| *of != conn);
    }

    /// Forgets all snapshots and commands, and returns the waiting clients.
    pub(crate) fn take_all(&mut self) -> Vec<Caller> {
        let readers = std::mem::take(&mut self.snapshots).into_values().filter_map(|it| Some(it.waiting?.0));
        self.waiting.drain(..).map(|(_, caller, _)| caller).chain(readers).collect()
    }
}

impl SnapshotRead {
    fn key(&self) -> (ConnId, u64) {
        (self.caller.0, self.snapshot)
    }

    fn deliver(&self, records: Records, upto: SeqNum, io: &mut Io) {
        io.answer(
            self.caller.0,
            Answer::Delivered { id: self.caller.1, records: records.into_iter().collect(), upto, is_committed: false },
        );
    }

    pub(crate) fn fail_as_outdated(&self, io: &mut Io) {
        let why = format!("replica {} cannot repair deleted records of that snapshot: take another one", io.id);
        io.fail(self.caller, Failure::Unreadable(why));
    }
}

impl Snapshot {
    /// Copies no color's state: with many colors, that would stall the member until it is dropped from its view.
    fn new(state: &State, scope: Scope, expires: Time) -> Self {
        let (colors, tags) = (state.colors.states().clone(), state.tags.committed().clone());
        Self {
            scope,
            image: ImageReader::of(state, scope),
            waiting: None,
            colors,
            phases: state.phases.freeze(),
            tags,
            expires,
        }
    }

    fn read_image(&mut self, caller: Caller, offset: u64, io: &mut Io) {
        match self.image.read(offset) {
            ImageRead::Bytes(bytes) => io.answer(caller.0, Answer::Aux { id: caller.1, value: Some(bytes) }),
            ImageRead::Later if let Some(why) = self.tags.lasts.base().and_then(|base| base.pages().damage()) => {
                io.fail(caller, Failure::Unreadable(format!("a page of tags is damaged: {why}. See `flexlog status`")));
            }
            ImageRead::Later => self.waiting = Some((caller, offset, io.now.after(STEP_PAUSE_MICROS))),
            ImageRead::Gone => io.fail(caller, snapshot_expired(io)),
        }
    }

    fn color(&self, color: Color) -> Option<Arc<ColorState>> {
        self.colors.get(color).filter(|_| self.scope != Scope::All || self.phases.committed(color) != Phase::Dropped)
    }

    fn covers(&self, color: Color) -> bool {
        self.scope == Scope::All || self.scope == Scope::Color(color)
    }

    /// The exclusive end of the prefix of `numbers` that has no records. `None` if the first number may have one.
    fn gap_end(&self, color: Color, numbers: &Range<SeqNum>) -> Option<SeqNum> {
        match self.color(color)?.removable(numbers) {
            Some(records) => (records.start > numbers.start).then_some(records.start),
            None => Some(numbers.end),
        }
    }
}
