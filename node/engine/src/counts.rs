//! What the engine counts for monitoring: plain numbers, which the node reads and exports.

use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Body, ReplicaId, Time};
use flexlog_replica::Persist;

use crate::Engine;

/// A member's memory fences are timed no closer than this, in microseconds: in memory, the clock costs as much as one of them.
const TIME_EVERY_MICROS: u64 = 1_000;

/// What was appended to the shard since the start. One member counts for all of the process, and none while it catches up.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Written {
    /// Appends that were given numbers.
    pub appends: u64,
    /// Their records.
    pub records: u64,
    /// Bytes of payload that were staged.
    pub bytes: u64,
}

impl Written {
    pub(crate) fn add(&mut self, what: &Persist) {
        match what {
            Persist::Stage(append) => {
                self.bytes += append.records().iter().map(|record| record.payload().len() as u64).sum::<u64>();
            }
            Persist::Entry(entry) => {
                let Body::Assign(runs) = &entry.body else { return };
                for run in runs {
                    self.appends += u64::from(run.tokens);
                    self.records += u64::from(run.count());
                }
            }
            _ => {}
        }
    }
}

/// Times memory fences. It reads the clock, which the engine does not.
pub trait Stopwatch: Send {
    /// A fence is about to begin.
    fn start(&mut self);
    /// That fence is done. Not called for one that failed.
    fn stop(&mut self);
}

/// The memory fences of one member.
#[derive(Default)]
pub(crate) struct Fences {
    done: u64,
    /// When the last one began.
    began: Time,
    pub(crate) stopwatch: Option<Box<dyn Stopwatch>>,
    is_timed: bool,
    time_from: Time,
}

impl Fences {
    pub(crate) fn begin(&mut self, now: Time) {
        self.began = now;
        self.is_timed = now >= self.time_from;
        if self.is_timed
            && let Some(stopwatch) = &mut self.stopwatch
        {
            self.time_from = now.after(TIME_EVERY_MICROS);
            stopwatch.start();
        }
    }

    pub(crate) fn end(&mut self) {
        self.done += 1;
        if self.is_timed
            && let Some(stopwatch) = &mut self.stopwatch
        {
            stopwatch.stop();
        }
    }
}

/// How a member is, beyond its status.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct MemberState {
    /// Which one it is.
    pub replica: ReplicaId,
    /// It follows a leader.
    pub is_led: bool,
    /// It is in no view, as far as it knows.
    pub is_outside: bool,
    /// It copies what it lacks.
    pub is_learning: bool,
    /// Memory fences that are done.
    pub fences: u64,
    /// How long the one under way has taken, in microseconds; 0 without one.
    pub fence_micros: u64,
}

impl<S: LogStore> Engine<S> {
    /// What was appended since the start.
    #[must_use]
    pub fn written(&self) -> Written {
        self.written
    }

    /// Gives each member a stopwatch for a sample of its memory fences.
    pub fn time_fences(&mut self, mut stopwatch: impl FnMut(ReplicaId) -> Box<dyn Stopwatch>) {
        self.members.iter_mut().for_each(|member| member.fences.stopwatch = Some(stopwatch(member.id)));
    }

    /// How the members are.
    pub fn member_states(&self, now: Time) -> impl Iterator<Item = MemberState> {
        self.members.iter().map(move |member| MemberState {
            replica: member.id,
            is_led: member.replica.is_led(),
            is_outside: member.replica.is_outside(),
            is_learning: member.replica.is_learning(),
            fences: member.fences.done,
            fence_micros: member.fence.map_or(0, |_| now.0.saturating_sub(member.fences.began.0)),
        })
    }
}
