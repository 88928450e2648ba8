//! Clients that wait for records to be removed.
//!
//! The member waits until their numbers are settled here, asks the leader to turn them into holes, and answers once its
//! committed state has none of the records.

use std::collections::VecDeque;
use std::ops::Range;

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::holes::{MAX_REMOVED_RANGES, are_runs};
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, SeqNum, Time};

use crate::io::{Caller, Io};
use crate::message::ConnId;
use crate::state::State;

/// The maximum number of waiting requests on one member, and of those from one connection.
const MAX_WAITING: usize = 32;
const MAX_WAITING_PER_CONNECTION: usize = 8;
/// How long a removal may take, in microseconds.
const TIMEOUT_MICROS: u64 = 10_000_000;

#[derive(Debug)]
struct Waiting {
    caller: Caller,
    color: Color,
    /// The ranges that may still have records.
    ranges: VecDeque<Range<SeqNum>>,
    /// They are settled, and cut to this log's records.
    is_checked: bool,
    /// The current leader has them.
    is_sent: bool,
    deadline: Time,
}

/// The removals in progress, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Removals(Vec<Waiting>);

impl Removals {
    pub(crate) fn request(&mut self, caller: Caller, color: Color, ranges: Vec<Range<SeqNum>>, io: &mut Io) {
        if ranges.len() > MAX_REMOVED_RANGES || !are_runs(&ranges) {
            let what = format!("this removal: send up to {MAX_REMOVED_RANGES} ascending ranges, each within one epoch");
            return io.fail(caller, Failure::Unsupported(what));
        }
        let own = self.0.iter().filter(|other| other.caller.0 == caller.0).count();
        if self.0.len() >= MAX_WAITING || own >= MAX_WAITING_PER_CONNECTION {
            return io.fail(caller, Failure::NotReady("other removals of records are in progress: try again".into()));
        }
        let deadline = io.now.after(TIMEOUT_MICROS);
        self.0.push(Waiting { caller, color, ranges: ranges.into(), is_checked: false, is_sent: false, deadline });
    }

    /// Has all requests sent again, since a leader may have lost or ignored them.
    pub(crate) fn resend(&mut self) {
        for waiting in &mut self.0 {
            waiting.is_sent = false;
        }
    }

    /// Takes the steps that the state allows. Call it after every input.
    pub(crate) fn advance(&mut self, state: &State, io: &mut Io) {
        self.0.retain_mut(|waiting| {
            let (conn, id) = waiting.caller;
            match waiting.advance(state, io) {
                Ok(false) => return true,
                Ok(true) => io.answer(conn, Answer::Noted { id, commit: true }),
                Err(why) => io.fail(waiting.caller, why),
            }
            false
        });
    }

    /// Fails the requests whose deadlines have passed.
    pub(crate) fn expire(&mut self, io: &mut Io) {
        let now = io.now;
        for waiting in self.0.extract_if(.., |waiting| waiting.deadline <= now) {
            io.fail(
                waiting.caller,
                Failure::NotReady("the shard did not remove the records in time: try again".into()),
            );
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.first().map(|waiting| waiting.deadline)
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.0.retain(|waiting| waiting.caller.0 != conn);
    }

    /// Forgets all requests, and returns their clients.
    pub(crate) fn take_all(&mut self) -> Vec<Caller> {
        self.0.drain(..).map(|waiting| waiting.caller).collect()
    }
}

impl Waiting {
    /// Returns whether the records are gone.
    fn advance(&mut self, state: &State, io: &mut Io) -> Result<bool, Failure> {
        let color = self.color;
        let phase = state.phases.committed(color);
        match phase {
            Phase::Dropped => return Err(Failure::deleted(color)),
            Phase::Closing | Phase::Closed => {
                return Err(Failure::NotReady("the color is being moved: try again".into()));
            }
            Phase::Open => io.watch(&state.colors, color),
            Phase::Importing => {}
        }
        let Some(known) = state.colors.get(color) else { return Ok(self.ranges.is_empty()) };
        if !self.is_checked {
            // No owner settles imported numbers.
            let imported = known.end().map_or(SeqNum::MIN, |(end, _)| end);
            let settled = if phase == Phase::Importing { imported } else { state.readable_end(color) };
            if self.ranges.back().is_some_and(|last| last.end > settled) {
                return Ok(false);
            }
            self.ranges = self.ranges.iter().filter_map(|numbers| known.removable(numbers)).collect();
            self.is_checked = true;
            if !state.colors.has_space_to_remove(color, self.ranges.make_contiguous()) {
                let what =
                    "gaps between the records of this shard: trim a compacted color, or move it to another shard";
                return Err(Failure::TooMany(what.into()));
            }
        }
        while self.ranges.pop_front_if(|numbers| known.removable(numbers).is_none()).is_some() {}
        if !self.is_sent && !self.ranges.is_empty() {
            self.is_sent = io.send_leader(ToLeader::Remove { color, ranges: self.ranges.clone().into() });
        }
        Ok(self.ranges.is_empty())
    }
}
