//! Enforces the retention of a server's colors: feeds the engine's state to the [`Planner`], and requests the due trims
//! as a client would. It also samples the tails of all colors, for lookups by time.
//!
//! It relies on being called periodically ([`Enforcer::check_active`], [`Enforcer::sample`]), when a color reaches its
//! byte threshold ([`Enforcer::check_marked`]), and with every answer to the server's internal requests. It promises at
//! most [`MAX_IN_FLIGHT`] requests in flight, one per color, and at most [`MAX_CHECKS`] colors checked per call.
//!
//! Records age by elapsed time (see [`super::clock`]). Lookups by time use the wall clock, because users ask in its
//! terms.

use std::collections::{BTreeMap, BTreeSet, hash_map};
use std::path::{Path, PathBuf};
use std::{io, mem};

use flexlog_engine::OWN;
use flexlog_engine::cleaner::Compacted;
use flexlog_protocol::api::{Answer, Request, Retention};
use flexlog_protocol::media::{LogStore as _, Room};
use flexlog_protocol::{ClusterId, Color, SeqNum};
use rustc_hash::FxHashMap;

use super::clock::{Anchor, Clock, Reading, Start};
use super::counts::{Count, Counts, Question, slack};
use super::file::{self, Journal, ReadError, Snapshot};
use super::reaper::Reaper;
use super::schedule::Schedule;
use super::sweeper::Sweeper;
use super::times::{Point, Times};
use super::{Age, Planner, Sample};
use crate::engine::Engine;
use crate::logging;

/// The most requests in flight.
const MAX_IN_FLIGHT: usize = 1024;
/// The most colors checked in one call.
const MAX_CHECKS: usize = 8192;
/// How long new time index points may stay unwritten, in seconds. Each write costs disk I/O.
const UNWRITTEN_SECS: u64 = 60;

/// The retention state of a server's colors.
pub(crate) struct Enforcer {
    planner: Planner,
    /// Whether this server trims for its shard. The other members only sample.
    pub(crate) may_trim: bool,
    /// Shares the server's internal connection to the engine.
    pub(crate) reaper: Reaper,
    pub(crate) sweeper: Sweeper,
    /// Whether a local store was full at the last check. The server then trims too, since the first member may not be.
    is_full: bool,
    /// The value of `may_trim` at that check.
    was_trimming: bool,
    counts: Counts,
    /// Whether the compacted colors are known. No limit of bytes applies before that.
    knows_policies: bool,
    /// The records of each compacted color that its limit of bytes applies to.
    compacted: FxHashMap<Color, Compacted>,
    /// A limit of bytes was set since the last write. Until the next, a restart would take it for an inherited one.
    pub(crate) has_new_limit: bool,
    path: PathBuf,
    cluster: ClusterId,
    clock: Clock,
    /// The latest reading of the clocks.
    last_reading: Reading,
    /// Colors with a request in flight, and their stable numbers when it was sent.
    in_flight: FxHashMap<Color, SeqNum>,
    /// For wide colors whose stable number is the first of an epoch: that number, and the last record before it.
    ends: FxHashMap<Color, (SeqNum, Option<SeqNum>)>,
    schedule: Schedule,
    times: Times,
    /// Colors still to be sampled for the next point of `times`.
    moved: hash_map::IntoIter<Color, SeqNum>,
    /// The colors whose samples are unwritten, and the unwritten points.
    changed: BTreeSet<Color>,
    new_points: Vec<Point>,
    journal: Journal,
    /// The time of the oldest unwritten point.
    unwritten: Option<u64>,
}

impl Enforcer {
    /// Loads the samples of the colors in `bounds` from the file at `path`, and makes `engine` count their bytes.
    ///
    /// # Errors
    /// The file cannot be read, or is of a newer program or another cluster.
    pub(crate) fn open(
        path: &Path,
        cluster: ClusterId,
        bounds: Vec<(Color, Retention)>,
        engine: &mut Engine,
    ) -> Result<Self, ReadError> {
        let (snapshot, is_damaged) = match file::read(path, cluster) {
            Err(ReadError::Damaged { why, .. }) => {
                logging::warn!(why, "{} is damaged, and will be replaced: records may be kept longer", path.display());
                (Snapshot::default(), true)
            }
            read => (read?.unwrap_or_default(), false),
        };
        let mut planner = Planner::default();
        let colors: Vec<Color> = bounds.iter().map(|(color, _)| *color).collect();
        for (color, bounds) in bounds {
            planner.inherit(color, bounds);
        }
        let last_reading = Reading::now();
        let Start { clock, shift, warning } =
            Clock::start(snapshot.time, Anchor::read(&anchor_file(path)), last_reading.clone());
        if let Some(warning) = warning {
            logging::warn!("{warning}");
        }
        for (color, samples) in snapshot.colors {
            let samples = samples.into_iter().map(|sample| Sample { at: sample.at + shift, ..sample });
            planner.restore(snapshot.time + shift, color, samples);
        }
        planner.resume(&clock, snapshot.time + shift);
        let times = Times::restore(snapshot.points, last_reading.wall);
        let mut enforcer = Self {
            planner,
            reaper: Reaper::default(),
            sweeper: Sweeper::default(),
            is_full: false,
            was_trimming: false,
            counts: Counts::default(),
            knows_policies: false,
            compacted: FxHashMap::default(),
            has_new_limit: false,
            path: path.to_owned(),
            cluster,
            clock,
            last_reading,
            in_flight: FxHashMap::default(),
            ends: FxHashMap::default(),
            may_trim: false,
            schedule: Schedule::default(),
            times,
            moved: hash_map::IntoIter::default(),
            changed: BTreeSet::new(),
            new_points: Vec::new(),
            journal: Journal::default(),
            unwritten: is_damaged.then_some(0),
        };
        colors.into_iter().for_each(|color| enforcer.watch(engine, color));
        Ok(enforcer)
    }

    /// The time by which records age.
    pub(crate) fn now(&mut self) -> u64 {
        let was_held = self.is_held();
        let now = self.planner.advance(&mut self.clock, &Reading::of_clocks());
        if was_held && !self.is_held() {
            // Any color's samples may have moved, so the whole state is written next.
            self.journal = Journal::default();
            self.unwritten = Some(0);
        }
        now
    }

    /// Whether the downtime of a reboot is yet to be counted. Until then, no samples can be adopted.
    pub(crate) fn is_held(&self) -> bool {
        self.planner.held_since.is_some()
    }

    fn watch(&mut self, engine: &mut Engine, color: Color) {
        engine.growth_mut().start_counting(color, 0);
        self.wake(engine, color);
    }

    /// Includes a color in the next rounds of checks. Returns whether it was asleep.
    fn wake(&mut self, engine: &mut Engine, color: Color) -> bool {
        self.mark(engine, color);
        self.schedule.wake(color)
    }

    /// Sets the byte threshold at which the engine triggers the color's next check.
    fn mark(&self, engine: &mut Engine, color: Color) {
        let next = engine.growth().bytes(color).zip(self.limit(color)).map(|(staged, limit)| staged + slack(limit));
        engine.growth_mut().mark(color, next.unwrap_or(u64::MAX));
    }

    fn limit(&self, color: Color) -> Option<u64> {
        self.bounds(color).max_bytes.map(u64::from)
    }

    /// The bytes that a color may have below a number; `None` if nothing may be trimmed for its size now. A compacted
    /// color's newer records are not counted, since a pass may make space for them.
    fn size_limit(&self, color: Color) -> Option<(u64, SeqNum)> {
        let limit = self.limit(color)?;
        if !self.sweeper.compacted.contains(&color) {
            return Some((limit, SeqNum::MAX));
        }
        let compacted = self.compacted.get(&color).filter(|compacted| compacted.max_bytes == limit)?;
        Some((limit.saturating_add(compacted.deferred_bytes), compacted.end))
    }

    /// Takes the result of the cleaner's turn.
    pub(crate) fn set_compacted(&mut self, color: Color, compacted: Option<Compacted>) {
        match compacted {
            Some(compacted) if self.compacted.insert(color, compacted) != Some(compacted) => {
                self.schedule.wake(color);
            }
            Some(_) => {}
            None => _ = self.compacted.remove(&color),
        }
    }

    /// Notes whether a color has a compaction policy.
    pub(crate) fn set_has_policy(&mut self, color: Color, has_policy: bool) {
        if has_policy {
            self.sweeper.compacted.insert(color);
            self.planner.forget_excess(color);
        } else {
            self.sweeper.compacted.remove(&color);
            self.compacted.remove(&color);
        }
        self.counts.forget(color);
        self.schedule.wake(color);
    }

    /// Notes that the policies of all colors were just set.
    pub(crate) fn on_policies_loaded(&mut self) {
        self.knows_policies = true;
        // The next round then checks every color.
        self.was_trimming = false;
    }

    /// The samples of the colors above `after`, for another member.
    pub(crate) fn ages(&mut self, after: Option<Color>) -> impl Iterator<Item = (Color, Vec<Age>)> {
        let now = self.now();
        let planner = &self.planner;
        planner.colors(after).map(move |color| (color, planner.ages(now, color)))
    }

    /// Merges another member's samples of a color, which arrived at time `received`.
    pub(crate) fn adopt(&mut self, engine: &mut Engine, received: u64, color: Color, ages: &[Age]) {
        self.planner.adopt(received, color, ages);
        self.changed.insert(color);
        self.wake(engine, color);
    }

    /// Sets a color's limits.
    pub(crate) fn set(&mut self, engine: &mut Engine, color: Color, bounds: Retention) {
        self.changed.insert(color);
        self.has_new_limit |= bounds.max_bytes.is_some();
        self.counts.forget(color);
        if self.planner.set(color, bounds) {
            self.watch(engine, color);
            self.check(engine, color);
        } else {
            engine.growth_mut().stop_counting(color);
            self.ends.remove(&color);
            // The next round drops it.
            self.schedule.wake(color);
        }
    }

    /// A color's limits.
    pub(crate) fn bounds(&self, color: Color) -> Retention {
        self.planner.bounds(color)
    }

    /// Replaces the limits of all colors. Colors that are not listed have none.
    pub(crate) fn set_all(&mut self, engine: &mut Engine, bounds: Vec<(Color, Retention)>) {
        let mut all: BTreeMap<_, _> = self.planner.colors(None).map(|color| (color, Retention::default())).collect();
        all.extend(bounds);
        for (color, bounds) in all {
            if self.bounds(color) != bounds {
                self.set(engine, color, bounds);
            }
        }
    }

    /// Whether no color has a limit, so that there is nothing to check.
    pub(crate) fn is_idle(&self) -> bool {
        self.planner.colors(None).next().is_none()
    }

    /// Checks the next [`MAX_CHECKS`] active colors, and lets those sleep that have nothing to do.
    pub(crate) fn check_active(&mut self, engine: &mut Engine) {
        let is_full = engine.members().iter().any(|member| member.store().room() == Room::None);
        if (is_full && !self.is_full) || (self.may_trim && !self.was_trimming) {
            // Sleeping colors may never have been counted here.
            for color in self.planner.colors(None) {
                self.schedule.wake(color);
            }
        }
        self.is_full = is_full;
        self.was_trimming = self.may_trim;
        if engine.current_member().is_none() {
            return;
        }
        let now = self.now();
        for color in self.schedule.round(now, MAX_CHECKS) {
            let Some(bytes) = engine.growth().bytes(color) else {
                self.schedule.park(color, None);
                continue;
            };
            let last = self.check(engine, color);
            let is_waiting = self.in_flight.contains_key(&color)
                || self.in_flight.len() >= MAX_IN_FLIGHT
                || self.planner.due(now, color).is_some();
            if !self.schedule.has_changed(color, (bytes, engine.stable(color))) && !is_waiting {
                self.schedule.park(color, self.planner.deadline(color, last));
                // The next append reaches this threshold.
                engine.growth_mut().mark(color, bytes);
            }
        }
    }

    /// Whether [`Enforcer::count`] has work.
    pub(crate) fn is_counting(&self) -> bool {
        !self.counts.is_idle()
    }

    /// Trims what finished counts have found, and continues the others.
    pub(crate) fn count(&mut self, engine: &mut Engine) {
        let now = self.now();
        while let Some((Count { color, question, .. }, outcome)) = self.counts.next_outcome(now) {
            let applies =
                self.size_limit(color).is_some_and(|(limit, end)| limit <= question.limit && question.end <= end);
            match outcome {
                _ if !applies => self.counts.forget(color),
                Ok(excess) => {
                    if self.planner.counted(color, excess) {
                        self.changed.insert(color);
                    }
                }
                Err(why) => logging::warn!(%color, %why, "cannot count the color's bytes now; retention will retry"),
            }
            self.check(engine, color);
        }
        while let Some(count) = self.counts.next_request() {
            engine.find_excess(count.id(), count.color, count.question.end, count.question.limit);
        }
    }

    /// Has a color counted if that is due. Returns whether it has records that this server has yet to count.
    fn check_size(&mut self, engine: &Engine, now: u64, color: Color, staged: u64) -> bool {
        let Some(member) = engine.current_member().filter(|_| self.limit(color).is_some()) else { return false };
        if self.is_full && self.planner.cover_all(color) {
            self.changed.insert(color);
        }
        let inherited_end = self.planner.inherited_end(color, || member.numbered_end(color));
        if !self.may_trim && !self.is_full {
            self.counts.forget(color);
            self.planner.forget_excess(color);
            return false;
        }
        if !self.knows_policies {
            return true;
        }
        // The cleaner wakes the color after its next pass.
        let Some((limit, counted_end)) = self.size_limit(color) else { return false };
        let end = member.readable_end(color);
        let question = Question { limit, is_inherited: inherited_end.is_some(), end: end.min(counted_end) };
        Some(end) < inherited_end || self.counts.ask(now, color, question, staged) || end < member.stable(color)
    }

    /// Wakes or checks the colors that have reached their byte thresholds.
    pub(crate) fn check_marked(&mut self, engine: &mut Engine) {
        for color in engine.growth_mut().take_marked() {
            if !self.wake(engine, color) {
                self.check(engine, color);
            }
        }
    }

    /// Samples a color, and requests its trim if one is due. Returns its last settled number, if that is known.
    fn check(&mut self, engine: &mut Engine, color: Color) -> Option<SeqNum> {
        // A replica that is behind would take its samples for those of another log.
        engine.current_member()?;
        let bytes = engine.growth().bytes(color)?;
        let now = self.now();
        let stable = engine.stable(color);
        let mut last = self.last_below(engine, color, stable);
        if color.is_wide() {
            // A sample may name another shard's number, or a stable mark that this process has yet to learn.
            last = last.max(self.planner.samples_of(color).next_back().map(|newest| newest.last));
        }
        let is_trimmed = engine.trim_point(color).is_some_and(|point| self.planner.trimmed(color, point));
        if self.check_size(engine, now, color, bytes) {
            self.schedule.wake(color);
        }
        let is_sampled = last.is_some_and(|last| self.planner.observe(now, color, last));
        if is_trimmed || is_sampled {
            self.changed.insert(color);
        }
        self.mark(engine, color);
        // Only settled records may be trimmed, and those are below stable.
        if let Some(due) = self.planner.due(now, color).filter(|upto| *upto < stable) {
            // A trim of the holes after the last record would tell a reader who has all records that some are lost.
            let upto = engine.current_member()?.last_record_upto(color, due);
            match upto {
                Some(upto) if self.may_trim || self.is_full => {
                    self.send(engine, color, stable, Request::Trim { id: color.0, color, upto });
                }
                Some(_) => {}
                None => {
                    self.planner.trimmed(color, due);
                    self.changed.insert(color);
                }
            }
        }
        last
    }

    /// Samples the tails of the colors that were appended to since the last call. Returns whether colors remain, in
    /// which case it should be called again soon.
    pub(crate) fn sample(&mut self, engine: &mut Engine) -> bool {
        let now = Reading::of_clocks();
        let set = now.set_since(&self.last_reading);
        if set != 0 {
            logging::info!(seconds = set, "the clock was set");
            self.times.shift(set);
            self.journal = Journal::default();
            self.unwritten = Some(0);
        }
        self.last_reading = now;
        if self.moved.len() == 0 {
            self.moved = engine.growth_mut().take_moved().into_iter();
        }
        let mut next = Vec::with_capacity(self.moved.len().min(MAX_CHECKS));
        let batch: Vec<(Color, SeqNum)> = self.moved.by_ref().take(MAX_CHECKS).collect();
        for (color, end) in batch {
            let stable = engine.stable(color);
            self.reaper.has_moved(color);
            if engine.growth().bytes(color).is_some() {
                // Records may be copied, or settle long after they were staged.
                self.wake(engine, color);
            }
            if stable < end {
                // Not all settled yet, so sample the color again for the next point.
                engine.growth_mut().has_moved(color, end);
            }
            if stable > SeqNum::MIN {
                next.push((color, stable));
            } else if color.is_wide() {
                // The leaf reports how far a wide color is settled on all its shards only once it is asked for the
                // tail.
                self.send(engine, color, stable, Request::Tail { id: color.0, color });
            }
        }
        if !next.is_empty() {
            self.new_points.push(Point { at: self.last_reading.wall, next: next.clone() });
            self.times.observe(self.last_reading.wall, next);
            let now = self.now();
            self.unwritten.get_or_insert(now);
        }
        self.moved.len() > 0
    }

    /// Frees the next batch of tag slots.
    pub(crate) fn sweep(&mut self, engine: &mut Engine) {
        // A newer reading may include a step of the clock for which the index is not corrected yet.
        let now = self.last_reading.wall;
        let is_held = self.is_held();
        let mut aging = Vec::new();
        self.sweeper.sweep(engine, |color, age| {
            aging.push(color);
            if is_held { None } else { self.times.before(color, now.saturating_sub(age), now)?.below() }
        });
        // The index lacks records that were copied, or appended just before a crash. They age from now on.
        for color in aging {
            let stable = engine.stable(color);
            if self.times.before(color, u64::MAX, u64::MAX) < Some(stable) {
                engine.growth_mut().has_moved(color, stable);
            }
        }
    }

    /// A lower bound on the numbers of a color's untrimmed records that were appended after `time`, in seconds since
    /// 1970.
    pub(crate) fn since(&self, engine: &Engine, color: Color, time: u64) -> SeqNum {
        let first_untrimmed = engine.trim_point(color).map_or(SeqNum::MIN, SeqNum::above);
        self.times
            .before(color, time, Reading::of_clocks().wall.max(time))
            .map_or(first_untrimmed, |number| number.max(first_untrimmed))
    }

    /// The last settled number below `stable`, as far as it is known.
    fn last_below(&mut self, engine: &mut Engine, color: Color, stable: SeqNum) -> Option<SeqNum> {
        if let Some(counter) = stable.counter().checked_sub(1) {
            return Some(SeqNum::new(stable.epoch(), counter));
        }
        // The number before the first of an epoch is the end of an earlier epoch, which only the member knows.
        if !color.is_wide() {
            return engine.current_member()?.last_number(color);
        }
        match self.ends.get(&color) {
            Some((at, last)) if *at == stable => *last,
            _ => {
                let request = Request::ReadPrev { id: color.0, color, tag: None, upto: SeqNum::MAX, wait_micros: 0 };
                self.send(engine, color, stable, request);
                None
            }
        }
    }

    /// Sends a request, unless the color has one in flight or the limit is reached; a later check then repeats it.
    fn send(&mut self, engine: &mut Engine, color: Color, stable: SeqNum, request: Request) {
        if self.in_flight.len() < MAX_IN_FLIGHT && !self.in_flight.contains_key(&color) {
            self.in_flight.insert(color, stable);
            engine.request(OWN, request);
        }
    }

    /// Takes an answer to one of the server's internal requests.
    pub(crate) fn answered(&mut self, answer: Answer) {
        let Some(answer) = self.reaper.answered(answer) else { return };
        let Some(answer) = self.sweeper.answered(answer) else { return };
        let Some(answer) = self.counts.answered(answer) else { return };
        let (id, end) = match answer {
            Answer::TrimDone { id, point } => {
                logging::debug!(color = id, %point, "trimmed a color to its retention");
                if self.planner.trimmed(Color(id), point) {
                    self.changed.insert(Color(id));
                }
                (id, None)
            }
            Answer::Record { id, number, .. } => (id, Some(Some(number))),
            Answer::NothingBefore { id } | Answer::Trimmed { id, .. } => (id, Some(None)),
            // The color's next check repeats the request.
            Answer::Failed { id, why, .. } => {
                logging::warn!(color = id, %why, "cannot read or trim the color now; retention will retry");
                (id, None)
            }
            Answer::NotYet { id, .. }
            | Answer::Pending { id, .. }
            | Answer::Tail { id, .. }
            | Answer::Hole { id }
            | Answer::Elsewhere { id } => (id, None),
            _ => return,
        };
        if let Some(stable) = self.in_flight.remove(&Color(id))
            && let Some(end) = end
        {
            self.ends.insert(Color(id), (stable, end));
        }
    }

    /// The state to persist, if it has changed and a write is due.
    pub(crate) fn take_changed(&mut self) -> Option<PendingWrite> {
        let now = self.now();
        let late = self.unwritten.is_some_and(|first| now - first >= UNWRITTEN_SECS);
        (late || !self.changed.is_empty()).then(|| self.take_write())
    }

    /// The changes if the journal has space for them, and otherwise the whole state.
    fn take_write(&mut self) -> PendingWrite {
        let time = self.now();
        self.unwritten = None;
        self.has_new_limit = false;
        let changed = mem::take(&mut self.changed).into_iter();
        let colors = changed.map(|color| (color, self.planner.lasting_samples(color))).collect();
        let mut snapshot = Snapshot { time, colors, points: mem::take(&mut self.new_points) };
        let base = self.journal.reserve(&snapshot);
        if base.is_none() {
            snapshot.colors = self.planner.samples().collect();
            snapshot.points = self.times.points().to_vec();
            self.journal = Journal::after(&snapshot);
        }
        let anchor = self.clock.note(Reading::now());
        PendingWrite { path: self.path.clone(), cluster: self.cluster, snapshot, base, anchor }
    }

    /// Reports that the last [`PendingWrite`] failed, so that the whole state is written next.
    pub(crate) fn write_failed(&mut self, error: &io::Error) {
        self.journal = Journal::default();
        self.unwritten = Some(0);
        let path = self.path.display();
        logging::warn!(
            %error, "cannot write {path}: if the node stops before it can, records live longer than they should"
        );
    }

    /// Brings the state up to date and returns it for the final write at shutdown.
    pub(crate) fn take_last(&mut self, engine: &mut Engine) -> Option<PendingWrite> {
        while self.sample(engine) {}
        let journal = mem::take(&mut self.journal);
        if self.is_idle() && self.changed.is_empty() && self.unwritten.is_none() && journal.is_empty() {
            return None;
        }
        self.check_active(engine);
        Some(self.take_write())
    }
}

/// A snapshot that is ready to be written to the retention file.
pub(crate) struct PendingWrite {
    path: PathBuf,
    cluster: ClusterId,
    snapshot: Snapshot,
    /// If the snapshot has only changes: the time of the file that they apply to.
    base: Option<u64>,
    anchor: Anchor,
}

/// The path of the clock anchor that belongs to the retention file at `path`.
pub(crate) fn anchor_file(path: &Path) -> PathBuf {
    path.with_extension("clock")
}

impl PendingWrite {
    /// Writes the files. Blocks on the disk.
    ///
    /// # Errors
    /// A file cannot be written, synced or renamed.
    pub(crate) fn write(self) -> io::Result<()> {
        match self.base {
            Some(base) => file::append(&self.path, self.cluster, base, self.snapshot)?,
            None => file::write(&self.path, self.cluster, self.snapshot)?,
        }
        self.anchor.write(&anchor_file(&self.path))
    }
}
