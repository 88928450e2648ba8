//! Counters for monitoring: plain numbers that the server reads and exports.

use flexlog_protocol::media::LogStore;
use flexlog_protocol::{Body, Color, ReplicaId, Time};
use flexlog_replica::{Persist, Replica};
use rustc_hash::FxHashMap;

use crate::Engine;

/// Minimum interval between timed memory fences of a member, in microseconds. They are sampled because, on a memory
/// device, reading the clock costs as much as a fence.
const SAMPLE_INTERVAL_MICROS: u64 = 1_000;

/// The most colors whose traffic is counted between two calls of [`Engine::take_traffic`]. A busy one is among the first.
const MAX_COUNTED_COLORS: usize = 4096;

/// Totals appended to the shard since the process started. One member counts for the whole process, except while it is
/// catching up.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Written {
    /// Appends that were numbered.
    pub appends: u64,
    /// Records in those appends.
    pub records: u64,
    /// Payload bytes that were staged.
    pub bytes: u64,
}

#[derive(Default)]
pub(crate) struct Counts {
    written: Written,
    /// What was staged for each color.
    traffic: FxHashMap<Color, Written>,
    /// The appends that the first member has acknowledged.
    pub(crate) answered: u64,
}

impl Counts {
    pub(crate) fn add(&mut self, write: &Persist, replica: &Replica) {
        match write {
            Persist::Stage(append) => {
                let bytes = append.records().iter().map(|record| record.payload().len() as u64).sum::<u64>();
                self.written.bytes += bytes;
                if self.traffic.len() < MAX_COUNTED_COLORS || self.traffic.contains_key(&append.color()) {
                    let written = self.traffic.entry(append.color()).or_default();
                    written.appends += 1;
                    written.records += u64::from(append.count());
                    written.bytes += bytes;
                }
            }
            Persist::Entry(entry) => {
                let Body::Assign(runs) = &entry.body else { return };
                for run in runs {
                    self.written.appends += replica.appends_in(run);
                    self.written.records += u64::from(run.count());
                }
            }
            _ => {}
        }
    }
}

/// Times memory fences on behalf of the engine, which never reads a clock.
pub trait Stopwatch: Send {
    /// Called just before a fence starts.
    fn start(&mut self);
    /// Called when that fence completes; not called if it fails.
    fn stop(&mut self);
}

/// Count and timing of one member's memory fences.
#[derive(Default)]
pub(crate) struct Fences {
    done: u64,
    /// Start of the latest fence.
    began: Time,
    pub(crate) stopwatch: Option<Box<dyn Stopwatch>>,
    is_timed: bool,
    next_sample: Time,
}

impl Fences {
    pub(crate) fn begin(&mut self, now: Time) {
        self.began = now;
        self.is_timed = now >= self.next_sample;
        if self.is_timed
            && let Some(stopwatch) = &mut self.stopwatch
        {
            self.next_sample = now.after(SAMPLE_INTERVAL_MICROS);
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

/// A member's state for monitoring, in addition to its `ReplicaStatus`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct MemberState {
    /// The member's id.
    pub replica: ReplicaId,
    /// Whether it follows a leader.
    pub is_led: bool,
    /// Whether it is outside the view, as far as it knows.
    pub is_outside: bool,
    /// Whether it is a learner, copying the records that it lacks.
    pub is_learning: bool,
    /// Completed memory fences.
    pub fences: u64,
    /// Age of the fence in flight, in microseconds; 0 if there is none.
    pub fence_micros: u64,
}

impl<S: LogStore> Engine<S> {
    /// Totals appended since the process started.
    #[must_use]
    pub fn written(&self) -> Written {
        self.counts.written
    }

    /// Number of appends that were numbered since the process started.
    #[must_use]
    pub fn appends(&self) -> u64 {
        self.counts.answered
    }

    /// Takes what was staged for each color since the last call.
    pub fn take_traffic(&mut self) -> FxHashMap<Color, Written> {
        std::mem::take(&mut self.counts.traffic)
    }

    /// Gives each member a stopwatch, which times at most one of its memory fences per millisecond.
    pub fn time_fences(&mut self, mut stopwatch: impl FnMut(ReplicaId) -> Box<dyn Stopwatch>) {
        self.members.iter_mut().for_each(|member| member.fences.stopwatch = Some(stopwatch(member.id)));
    }

    /// The state of each member.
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
