//! The servers' background jobs, in a share of the runs: each replica's process runs the real ones in the real runner.
//!
//! Colors get bounds, key lifetimes and compaction policies of about a second, and their records get keys. Each request
//! of a job is checked before it is sent (I28). The jobs stop with the faults.

mod cleaning;
mod host;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use flexlog_engine::OWN;
use flexlog_engine::jobs::clock::{Clock, ProvisionalAges};
use flexlog_engine::jobs::keys::KeyExpiry;
use flexlog_engine::jobs::reaper::Reaper;
use flexlog_engine::jobs::retention::{self, Retention};
use flexlog_engine::jobs::{ColorSettings, JobRequest, Runner};
use flexlog_protocol::ages::{CLOCK_LEVEL, ClockReading};
use flexlog_protocol::api::{self, Answer, Request};
use flexlog_protocol::quota::KEY_PREFIX;
use flexlog_protocol::{Color, Compaction, Record, Tag, Time};
use futures::future::LocalBoxFuture;

use self::cleaning::Cleaning;
use self::host::{Sent, SimHost};
use crate::bug::Bug;
use crate::invariants::Checked;
use crate::invariants::i28_nothing_expires_early as i28;
use crate::probes;
use crate::schedule::Chooser;
use crate::world::World;

/// The most times that the jobs of a process get answers within one event.
const ROUNDS: usize = 40;

/// The jobs of one process.
pub(crate) struct RunningJobs {
    host: Rc<SimHost>,
    runner: LocalBoxFuture<'static, ()>,
}

impl RunningJobs {
    fn start() -> Self {
        let host = Rc::new(SimHost::new());
        let own = Rc::clone(&host);
        let runner = Box::pin(async move {
            let runner = Runner::new(&*own).with::<Clock>().with::<ProvisionalAges>().with::<Retention>();
            runner.with::<KeyExpiry>().with::<Cleaning>().with::<Reaper>().run().await;
        });
        Self { host, runner }
    }

    pub(crate) fn on_answer(&self, answer: Answer) {
        self.host.state.on_answer(answer);
    }
}

/// What the checks of the jobs know, beyond the history.
#[derive(Default)]
pub(crate) struct JobsTruth {
    pub(crate) settings: BTreeMap<Color, ColorSettings>,
    /// The first event at each time.
    times: Vec<(u64, Time)>,
    /// When a job first requested the removal of a record.
    pub(crate) removals: BTreeMap<(Color, flexlog_protocol::SeqNum), Time>,
}

impl JobsTruth {
    /// The time at which an event began.
    pub(crate) fn time_of(&self, event: u64) -> Time {
        let later = self.times.partition_point(|(first, _)| *first <= event);
        later.checked_sub(1).map_or(Time(0), |at| self.times[at].1)
    }
}

/// Shortens the jobs' intervals to the length of a run.
pub(crate) fn set_limits(mut chooser: Chooser) {
    for (name, values) in [
        ("TICK_MILLIS", [5, 100, 1000]),
        ("READ_EVERY_MILLIS", [100, 1000, 10_000]),
        ("ROUND_EVERY_MILLIS", [20, 100, 300]),
        ("PLAN_EVERY_MILLIS", [20, 100, 300]),
        ("SMALL_BYTES", [50, 300, u16::MAX]),
        ("QUIET", [50, 200, 2000]),
        ("MAX_KEYS", [2, 100, 100]),
    ] {
        probes::set_limit(name, chooser.pick(&values));
    }
}

fn draw_settings(chooser: &mut Chooser, color: Color) -> ColorSettings {
    let mut policy = Compaction::default();
    policy.min_lag = Duration::from_millis(chooser.pick(&[0, 0, 300]));
    policy.delete_retention = Duration::from_millis(chooser.pick(&[0, 500]));
    let [max_age_secs, max_bytes, key_lifetime] =
        [[0, 0, 1, 4], [0, 400, 800, 2000], [0, 1, 2, 3]].map(|values| NonZeroU64::new(chooser.pick(&values)));
    // The simulated cleaner reads one shard.
    let policy = (!color.is_wide() && chooser.one_in(2)).then(|| policy.to_string().into());
    ColorSettings { bounds: api::Retention { max_age_secs, max_bytes }, key_lifetime, policy }
}

/// Gives most short records one of a few keys, and some an idempotency key.
pub(crate) fn with_keys(record: Record, chooser: &mut Chooser) -> Option<Record> {
    if record.payload().len() >= 64 || chooser.one_in(12) {
        return Some(record);
    }
    let mut tags = record.tags().to_vec();
    if chooser.one_in(8) {
        tags.push(Tag::new(format!("{KEY_PREFIX}{}", chooser.below(20))).ok()?);
    }
    let value = Some(record.payload().clone()).filter(|payload| !payload.is_empty());
    let keyed = Compaction::default().record([chooser.below(4) as u8], value).ok()?;
    Record::with_tags(record.payload().clone(), tags).ok()?.with_headers(keyed.headers()).ok()
}

impl World {
    fn level(&self) -> u32 {
        if self.history.event >= self.kind.omits_idle_from { CLOCK_LEVEL } else { CLOCK_LEVEL - 1 }
    }

    /// Gives the leaders the time. Each has its own clock with an arbitrary origin, which some crashes replace.
    pub(crate) fn set_clocks(&mut self) {
        let level = self.level();
        let Some(truth) = &mut self.jobs else { return };
        if truth.times.last().is_none_or(|(_, time)| *time < self.now) {
            truth.times.push((self.history.event + 1, self.now));
        }
        for at in 0..self.sequencers.len() {
            let clock = self.counts.crashes / 3 * 100 + at as u64;
            let millis = self.now.0 / 1000 + clock.wrapping_mul(0x9e37_79b9) % 100_000;
            let clock = if self.is_bug(Bug::ClocksLookAlike) { 0 } else { clock };
            self.engine_mut(at).set_clock(level, ClockReading { clock, millis });
        }
    }

    /// Whether jobs may be compacting a color.
    pub(crate) fn is_compacted(&self, color: Color) -> bool {
        self.jobs.as_ref().is_some_and(|truth| truth.settings.get(&color).is_some_and(|it| it.policy.is_some()))
    }

    /// The jobs of a replica's process continue, for as long as they get answers at once.
    pub(crate) fn run_jobs(&mut self, at: usize) -> Checked {
        self.update_settings(at);
        if let Some((truth, member)) = self.jobs.as_ref().zip(self.member(at)) {
            i28::stamps_are_late(&self.history, truth, self.now, at, member.replica())?;
            for other in (0..self.machines.len()).filter_map(|other| self.member(other)) {
                i28::stamps_are_shared(truth, member.replica(), other.replica())?;
            }
        }
        for _ in 0..ROUNDS {
            let sent = self.poll_jobs(at);
            if sent.is_empty() {
                break;
            }
            for request in &sent {
                self.check_job_request(at, request)?;
            }
            self.at_member(at, |engine| {
                for request in sent {
                    match request {
                        Sent::Job(id, request) => engine.job_request(id, request),
                        Sent::Client(request) => engine.request(OWN, request),
                    }
                }
            })?;
        }
        Ok(())
    }

    fn update_settings(&mut self, at: usize) {
        let Some((truth, member)) = self.jobs.as_mut().zip(self.machines[at].up_mut()) else { return };
        let shard = self.history.home(at);
        let mut own = Vec::new();
        for &(color, _) in self.shape.colors.iter().filter(|(_, shards)| shards.contains(&shard)) {
            let settings = truth.settings.entry(color).or_insert_with(|| draw_settings(&mut self.chooser, color));
            own.push((color, settings.clone()));
        }
        let state = &member.jobs.get_or_insert_with(RunningJobs::start).host.state;
        state.settings.borrow_mut().set_all(own);
        // A move leaves a tombstone.
        for moved in self.transfers.moves.iter().filter(|it| it.next.is_some() && it.from.contains(&shard)) {
            state.settings.borrow_mut().on_deleted(moved.source);
        }
        if member.engine.growth().has_marked() {
            state.wake(retention::NAME);
        }
    }

    fn poll_jobs(&mut self, at: usize) -> Vec<Sent> {
        let (level, random) = (self.level(), self.chooser.uuid().as_u128());
        let Some(member) = self.machines[at].up_mut() else { return Vec::new() };
        // A member that has missed a view change still takes itself for the first.
        let is_first =
            member.replica().view().and_then(|view| view.members.first()) == Some(&member.engine.members()[0].id());
        let Some(RunningJobs { host, runner }) = &mut member.jobs else { return Vec::new() };
        host.enter(self.now, level, is_first, random);
        std::mem::swap(&mut member.engine, &mut host.engine.borrow_mut());
        let _ = runner.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        std::mem::swap(&mut member.engine, &mut host.engine.borrow_mut());
        // A lookup may have missed a page.
        member.is_stirred = true;
        host.sent.take()
    }

    fn check_job_request(&mut self, at: usize, request: &Sent) -> Checked {
        let Some(truth) = &mut self.jobs else { return Ok(()) };
        let (shard, history, now) = (self.history.home(at), &mut self.history, self.now);
        let is_moved = |color| self.transfers.moves.iter().any(|it| it.next.is_some() && it.source == color);
        match request {
            Sent::Job(
                _,
                JobRequest::Trim { color, .. } | JobRequest::Note(flexlog_protocol::Note::TrimTag { color, .. }),
            ) if is_moved(*color) => {}
            Sent::Job(_, JobRequest::Trim { color, upto }) => {
                self.counts.job_trims += 1;
                i28::trims(history, truth, now, shard, *color, *upto)?;
            }
            Sent::Job(_, JobRequest::Note(note)) => i28::trims_tag(history, shard, note)?,
            Sent::Job(_, JobRequest::ReleaseTags { color, tags, upto }) => {
                self.counts.job_releases += 1;
                for tag in tags {
                    i28::releases(history, truth, now, *color, tag, *upto)?;
                    history.model.allow_release(*color, tag, *upto);
                }
            }
            Sent::Client(Request::Remove { color, ranges, .. }) => {
                self.counts.job_removals += 1;
                i28::removes(history, truth, now, shard, *color, ranges)?;
            }
            Sent::Job(..) | Sent::Client(_) => {}
        }
        Ok(())
    }
}
