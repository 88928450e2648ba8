//! Clients that wait for the slots of tags to be released.
//!
//! The entry that frees a slot has no condition. So the member selects the idle tags as of its last entry, and the
//! leader writes only if the color has got no numbers since. Otherwise the member catches up, and selects again.

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::peer::ToLeader;
use flexlog_protocol::quota::Release;
use flexlog_protocol::transfer::Phase;
use flexlog_protocol::{Color, Lsn, SeqNum, Tag, Time};

use crate::io::{Caller, Io};
use crate::message::ConnId;
use crate::state::State;
use crate::tags::Misses;

/// The maximum number of waiting requests on one member, and of those from one connection.
const MAX_WAITING: usize = 64;
const MAX_WAITING_PER_CONNECTION: usize = 16;
/// How long a release may take, in microseconds.
const TIMEOUT_MICROS: u64 = 10_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// The tags are selected once the log has this entry.
    Select(Lsn),
    /// The leader has the request with this id.
    Asked(u64),
    /// The client is answered once this entry commits.
    Written(Lsn),
}

#[derive(Debug)]
struct Waiting {
    caller: Caller,
    color: Color,
    tags: Vec<Tag>,
    upto: SeqNum,
    step: Step,
    misses: Misses,
    deadline: Time,
}

/// The releases in progress, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    waiting: Vec<Waiting>,
    last_ask: u64,
}

impl Releases {
    pub(crate) fn start_ids_after(&mut self, id: u64) {
        self.last_ask = id;
    }

    pub(crate) fn request(&mut self, caller: Caller, color: Color, tags: Vec<Tag>, upto: SeqNum, io: &mut Io) {
        if color.is_wide() {
            let what = "releasing tags of a color that is on several shards: they occupy no slots";
            return io.fail(caller, Failure::Unsupported(what.into()));
        }
        let own = self.waiting.iter().filter(|other| other.caller.0 == caller.0).count();
        if self.waiting.len() >= MAX_WAITING || own >= MAX_WAITING_PER_CONNECTION {
            return io.fail(caller, Failure::NotReady("other releases of tags are in progress: try again".into()));
        }
        let deadline = io.now.after(TIMEOUT_MICROS);
        self.waiting.push(Waiting {
            caller,
            color,
            tags,
            upto,
            step: Step::Select(Lsn(0)),
            misses: Misses::default(),
            deadline,
        });
    }

    pub(crate) fn on_outcome(&mut self, ask: u64, is_written: bool, last: Lsn) {
        if let Some(waiting) = self.waiting.iter_mut().find(|waiting| waiting.step == Step::Asked(ask)) {
            waiting.step = if is_written { Step::Written(last) } else { Step::Select(last) };
        }
    }

    /// Starts all requests again, since a leader's answers and entries may be lost.
    pub(crate) fn restart(&mut self) {
        for waiting in &mut self.waiting {
            waiting.step = Step::Select(Lsn(0));
        }
    }

    /// Takes the steps that the state allows. Call it after every input.
    pub(crate) fn advance(&mut self, state: &State, io: &mut Io) {
        self.waiting.retain_mut(|waiting| {
            if let Some(answer) = waiting.answer(state) {
                io.answer(waiting.caller.0, answer);
                return false;
            }
            // Only a log that ends with an entry of the leader is known to be a prefix of the leader's.
            let (epoch, last) = state.log.last();
            if matches!(waiting.step, Step::Select(needed) if needed <= last)
                && io.seal.leader().is_some_and(|leader| leader.epoch == epoch)
                && let Waiting { color, tags, misses, .. } = waiting
                && misses.are_none(|| tags.iter().filter_map(|tag| state.tags.last(*color, tag).err()).collect())
            {
                self.last_ask += 1;
                io.send_leader(ToLeader::Release(waiting.select(self.last_ask, state)));
            }
            true
        });
    }

    /// Fails the requests whose deadlines have passed.
    pub(crate) fn expire(&mut self, io: &mut Io) {
        let now = io.now;
        for waiting in self.waiting.extract_if(.., |waiting| waiting.deadline <= now) {
            io.fail(waiting.caller, Failure::NotReady("the shard did not release the tags in time: try again".into()));
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.waiting.first().map(|waiting| waiting.deadline)
    }

    pub(crate) fn disconnect(&mut self, conn: ConnId) {
        self.waiting.retain(|waiting| waiting.caller.0 != conn);
    }

    /// Forgets all requests, and returns their clients.
    pub(crate) fn take_all(&mut self) -> Vec<Caller> {
        self.waiting.drain(..).map(|waiting| waiting.caller).collect()
    }
}

impl Waiting {
    /// The leader is asked even for no tags: its answer shows that the selection was up to date.
    fn select(&mut self, ask: u64, state: &State) -> Release {
        let color = self.color;
        self.step = Step::Asked(ask);
        let is_idle = |tag: &&Tag| matches!(state.tags.last(color, tag), Ok(Some(last)) if last <= self.upto);
        let tags = self.tags.iter().filter(is_idle).cloned().collect();
        Release { ask, color, tags, checked_at: state.log.last().1 }
    }

    /// The client's answer, if the request has ended.
    fn answer(&self, state: &State) -> Option<Answer> {
        let Self { caller: (_, id), color, .. } = *self;
        let why = match self.step {
            Step::Written(last) if last <= state.log.commit() => return Some(Answer::Noted { id, commit: true }),
            _ if state.phases.committed(color) == Phase::Dropped => Failure::deleted(color),
            _ if !state.phases.is_open(color) => Failure::NotReady("the color is being moved: try again".into()),
            _ => return None,
        };
        Some(Answer::failed(id, why))
    }
}
