//! Enforces the retention of a server's colors: feeds the engine's state to the [`Planner`], and requests the due trims
//! as a client would. It also samples the tails of all colors, for lookups by time.
//!
//! It relies on being called periodically ([`Enforcer::check_all`], [`Enforcer::sample`]), when a color reaches its
//! byte threshold ([`Enforcer::check_marked`]), and with every answer to the server's internal requests. It promises at
//! most [`MAX_IN_FLIGHT`] requests in flight, one per color, and at most [`MAX_CHECKS`] colors checked per call.
//!
//! Records age by elapsed time (see [`super::clock`]). Lookups by time use the wall clock, because users ask in its
//! terms.

use std::collections::{BTreeMap, hash_map};
use std::io;
use std::path::{Path, PathBuf};

use flexlog_engine::OWN;
use flexlog_protocol::api::Retention;
use flexlog_protocol::internal::{Answer, Request};
use flexlog_protocol::{ClusterId, Color, SeqNum};
use rustc_hash::FxHashMap;

use super::clock::{Anchor, Clock, Reading, Start};
use super::file::{self, ReadError, Snapshot};
use super::reaper::Reaper;
use super::sweeper::Sweeper;
use super::times::Times;
use super::{Planner, Sample};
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
    /// Shares the server's internal connection to the engine.
    pub(crate) reaper: Reaper,
    pub(crate) sweeper: Sweeper,
    path: PathBuf,
    cluster: ClusterId,
    clock: Clock,
    /// The latest reading of the clocks.
    last_reading: Reading,
    /// Colors with a request in flight, and their stable numbers when it was sent.
    in_flight: FxHashMap<Color, SeqNum>,
    /// For colors whose stable number is the first of an epoch: that number, and the last record before it.
    ends: FxHashMap<Color, (SeqNum, Option<SeqNum>)>,
    /// The color after which the next round of checks continues.
    cursor: Option<Color>,
    times: Times,
    /// Colors still to be sampled for the next point of `times`.
    moved: hash_map::IntoIter<Color, SeqNum>,
    changed: bool,
    /// The time of the oldest unwritten point.
    unwritten: Option<u64>,
}

impl Enforcer {
    /// Loads the samples of the colors in `bounds` from the file at `path`, and makes `engine` count their bytes.
    ///
    /// # Errors
    /// The file exists but is unusable.
    pub(crate) fn open(
        path: &Path,
        cluster: ClusterId,
        bounds: Vec<(Color, Retention)>,
        engine: &mut Engine,
    ) -> Result<Self, ReadError> {
        let snapshot = file::read(path, cluster)?.unwrap_or_default();
        let mut planner = Planner::default();
        let colors: Vec<Color> = bounds.iter().map(|(color, _)| *color).collect();
        for (color, bounds) in bounds {
            planner.set(color, bounds);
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
        let times = Times::restore(snapshot.points, last_reading.wall);
        let mut enforcer = Self {
            planner,
            reaper: Reaper::default(),
            sweeper: Sweeper::default(),
            path: path.to_owned(),
            cluster,
            clock,
            last_reading,
            in_flight: FxHashMap::default(),
            ends: FxHashMap::default(),
            cursor: None,
            times,
            moved: hash_map::IntoIter::default(),
            changed: false,
            unwritten: None,
        };
        colors.into_iter().for_each(|color| enforcer.count(engine, color));
        Ok(enforcer)
    }

    /// The time by which records age.
    fn now(&mut self) -> u64 {
        self.clock.time(&Reading::of_clocks())
    }

    fn count(&mut self, engine: &mut Engine, color: Color) {
        engine.growth_mut().start_counting(color, self.planner.bytes(color));
        self.mark(engine, color);
    }

    /// Sets the byte threshold at which the engine triggers the color's next check.
    fn mark(&self, engine: &mut Engine, color: Color) {
        if let Some(bytes) = self.planner.next_mark(color) {
            engine.growth_mut().mark(color, bytes);
        }
    }

    /// Sets a color's limits.
    pub(crate) fn set(&mut self, engine: &mut Engine, color: Color, bounds: Retention) {
        self.changed = true;
        if self.planner.set(color, bounds) {
            self.count(engine, color);
            self.check(engine, color);
        } else {
            engine.growth_mut().stop_counting(color);
            self.ends.remove(&color);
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

    /// Checks the next [`MAX_CHECKS`] colors that have a limit.
    pub(crate) fn check_all(&mut self, engine: &mut Engine) {
        let colors: Vec<Color> = self.planner.colors(self.cursor).take(MAX_CHECKS).collect();
        self.cursor = colors.last().copied().filter(|_| colors.len() == MAX_CHECKS);
        colors.into_iter().for_each(|color| self.check(engine, color));
    }

    /// Checks the colors that have reached their byte thresholds.
    pub(crate) fn check_marked(&mut self, engine: &mut Engine) {
        engine.growth_mut().take_marked().into_iter().for_each(|color| self.check(engine, color));
    }

    fn check(&mut self, engine: &mut Engine, color: Color) {
        let Some(bytes) = engine.growth().bytes(color) else { return };
        let now = self.now();
        let stable = engine.stable(color);
        if let Some(last) = self.last_below(engine, color, stable) {
            self.changed |= self.planner.observe(now, color, last, bytes);
        }
        self.mark(engine, color);
        // Only settled records may be trimmed, and those are below stable.
        if let Some(upto) = self.planner.due(now, color).filter(|upto| *upto < stable) {
            self.send(engine, color, stable, Request::Trim { id: color.0, color, upto });
        }
    }

    /// Samples the tails of the colors that were appended to since the last call. Returns whether colors remain, in
    /// which case it should be called again soon.
    pub(crate) fn sample(&mut self, engine: &mut Engine) -> bool {
        let now = Reading::of_clocks();
        let set = now.set_since(&self.last_reading);
        if set != 0 {
            logging::info!(seconds = set, "the clock was set");
            self.times.shift(set);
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
            self.times.observe(self.last_reading.wall, next);
            let now = self.now();
            self.unwritten.get_or_insert(now);
        }
        self.moved.len() > 0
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
            engine.decoded_request(OWN, request);
        }
    }

    /// Takes an answer to one of the server's internal requests.
    pub(crate) fn answered(&mut self, answer: Answer) {
        let Some(answer) = self.reaper.answered(answer) else { return };
        let Some(answer) = self.sweeper.answered(answer) else { return };
        let (id, end) = match answer {
            Answer::TrimDone { id, point } => {
                logging::debug!(color = id, %point, "trimmed a color to its retention");
                self.changed |= self.planner.trimmed(Color(id), point);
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
        if !std::mem::take(&mut self.changed) && !late {
            return None;
        }
        self.unwritten = None;
        let colors = self.planner.samples().collect();
        let points = self.times.points().to_vec();
        let snapshot = Snapshot { time: now, colors, points };
        let anchor = self.clock.note(Reading::now());
        Some(PendingWrite { path: self.path.clone(), cluster: self.cluster, snapshot, anchor })
    }

    /// Reports that the last [`PendingWrite`] failed, so that it is repeated.
    pub(crate) fn write_failed(&mut self, error: &io::Error) {
        self.changed = true;
        let path = self.path.display();
        logging::warn!(
            %error, "cannot write {path}: if the node stops before it can, records live longer than they should"
        );
    }

    /// Brings the state up to date and returns it for the final write at shutdown.
    pub(crate) fn take_last(&mut self, engine: &mut Engine) -> Option<PendingWrite> {
        while self.sample(engine) {}
        if self.is_idle() && !self.changed && self.unwritten.is_none() {
            return None;
        }
        self.cursor = None;
        self.check_all(engine);
        self.changed = true;
        self.take_changed()
    }
}

/// A snapshot that is ready to be written to the retention file.
pub(crate) struct PendingWrite {
    path: PathBuf,
    cluster: ClusterId,
    snapshot: Snapshot,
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
        file::write(&self.path, self.cluster, self.snapshot)?;
        self.anchor.write(&anchor_file(&self.path))
    }
}
