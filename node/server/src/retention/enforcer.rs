//! Enforces the retentions of a node's colors: tells the [`Planner`] what the engine knows, and has the engine trim what
//! is due, as a client would. It also samples the progress of all colors, to find records by their time.
//!
//! It relies on being called once in a while ([`Enforcer::check_all`], [`Enforcer::sample`]), when a color reached its mark
//! ([`Enforcer::check_marked`]), and with every answer to the node's own requests. It promises at most
//! [`MAX_ASKED`] requests under way, one of each color, and at most [`MAX_CHECKS`] colors checked in one call.
//!
//! Records age by the time that passes, see [`super::clock`]; since when what was appended goes by the wall clock, which is what
//! users ask by.

use std::collections::{BTreeMap, hash_map};
use std::io;
use std::path::{Path, PathBuf};

use flexlog_engine::OWN;
use flexlog_protocol::api::{Answer, Request, Retention};
use flexlog_protocol::{ClusterId, Color, SeqNum};
use rustc_hash::FxHashMap;

use super::clock::{Anchor, Clock, Reading, Start};
use super::file::{self, ReadError, Snapshot};
use super::reaper::Reaper;
use super::times::Times;
use super::{Planner, Sample};
use crate::engine::Engine;
use crate::logging;

/// The most requests under way at once.
const MAX_ASKED: usize = 1024;
/// The most colors that are checked in one call.
const MAX_CHECKS: usize = 8192;
/// How long it may take until how far colors have come is written, in seconds: each time costs a disk some work.
const UNWRITTEN_SECS: u64 = 60;

/// The retentions of a node's colors.
pub(crate) struct Enforcer {
    planner: Planner,
    /// It shares the node's own connection to the engine.
    pub(crate) reaper: Reaper,
    path: PathBuf,
    cluster: ClusterId,
    clock: Clock,
    /// The clocks when they were looked at last.
    seen: Reading,
    /// Colors with a request under way, and their stable numbers when it was sent.
    asked: FxHashMap<Color, SeqNum>,
    /// The last record of colors whose stable number is the first of an epoch, which is what it is kept with.
    ends: FxHashMap<Color, (SeqNum, Option<SeqNum>)>,
    /// Where the next round of checks goes on.
    turn: Option<Color>,
    times: Times,
    /// Colors that are yet to be looked at for the next point of `times`.
    moved: hash_map::IntoIter<Color, SeqNum>,
    changed: bool,
    /// The second of the first point that is not written.
    unwritten: Option<u64>,
}

impl Enforcer {
    /// Takes up the colors with bounds and what the file at `path` says of them, and has `engine` count their bytes.
    ///
    /// # Errors
    /// The file is there and cannot be used.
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
        let seen = Reading::now();
        let Start { clock, shift, warning } =
            Clock::start(snapshot.time, Anchor::read(&anchor_file(path)), seen.clone());
        if let Some(warning) = warning {
            logging::warn!("{warning}");
        }
        for (color, samples) in snapshot.colors {
            let samples = samples.into_iter().map(|sample| Sample { at: sample.at + shift, ..sample });
            planner.restore(snapshot.time + shift, color, samples);
        }
        let times = Times::restore(snapshot.points, seen.wall);
        let mut enforcer = Self {
            planner,
            reaper: Reaper::default(),
            path: path.to_owned(),
            cluster,
            clock,
            seen,
            asked: FxHashMap::default(),
            ends: FxHashMap::default(),
            turn: None,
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

    /// Has the engine say when so many bytes came that it is time to look again.
    fn mark(&self, engine: &mut Engine, color: Color) {
        if let Some(bytes) = self.planner.next_mark(color) {
            engine.growth_mut().mark(color, bytes);
        }
    }

    /// A color's bounds are these from now on.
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

    /// What bounds a color has.
    pub(crate) fn bounds(&self, color: Color) -> Retention {
        self.planner.bounds(color)
    }

    /// These are the colors with bounds from now on, and no others are.
    pub(crate) fn set_all(&mut self, engine: &mut Engine, bounds: Vec<(Color, Retention)>) {
        let mut all: BTreeMap<_, _> = self.planner.colors(None).map(|color| (color, Retention::default())).collect();
        all.extend(bounds);
        for (color, bounds) in all {
            if self.bounds(color) != bounds {
                self.set(engine, color, bounds);
            }
        }
    }

    /// Whether no color has a bound, so that there is nothing to do.
    pub(crate) fn is_idle(&self) -> bool {
        self.planner.colors(None).next().is_none()
    }

    /// Checks the colors with bounds, some of them where they are many.
    pub(crate) fn check_all(&mut self, engine: &mut Engine) {
        let colors: Vec<Color> = self.planner.colors(self.turn).take(MAX_CHECKS).collect();
        self.turn = colors.last().copied().filter(|_| colors.len() == MAX_CHECKS);
        colors.into_iter().for_each(|color| self.check(engine, color));
    }

    /// Checks the colors to which much was appended.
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
        // Nothing at or above stable is settled, and only what is may be trimmed.
        if let Some(upto) = self.planner.due(now, color).filter(|upto| *upto < stable) {
            self.ask(engine, color, stable, Request::Trim { id: color.0, color, upto });
        }
    }

    /// Samples the progress of the colors to which something was appended since this was done last. Returns whether
    /// there are more, so that it is to be called again soon.
    pub(crate) fn sample(&mut self, engine: &mut Engine) -> bool {
        let now = Reading::of_clocks();
        let set = now.set_since(&self.seen);
        if set != 0 {
            logging::info!(seconds = set, "the clock was set");
            self.times.set(set);
        }
        self.seen = now;
        if self.moved.len() == 0 {
            self.moved = engine.growth_mut().take_moved().into_iter();
        }
        let mut next = Vec::with_capacity(self.moved.len().min(MAX_CHECKS));
        let some: Vec<(Color, SeqNum)> = self.moved.by_ref().take(MAX_CHECKS).collect();
        for (color, end) in some {
            let stable = engine.stable(color);
            self.reaper.has_moved(color);
            if stable < end {
                // What is not settled yet is so when the next point is taken.
                engine.growth_mut().has_moved(color, end);
            }
            if stable > SeqNum::MIN {
                next.push((color, stable));
            } else if color.is_wide() {
                // How far it is settled on all of its shards the leaf tells once it was asked.
                self.ask(engine, color, stable, Request::Tail { id: color.0, color });
            }
        }
        if !next.is_empty() {
            self.times.observe(self.seen.wall, next);
            let now = self.now();
            self.unwritten.get_or_insert(now);
        }
        self.moved.len() > 0
    }

    /// What was appended to a color after a time, in seconds since 1970, and is there has this number or a higher one.
    pub(crate) fn since(&self, engine: &Engine, color: Color, time: u64) -> SeqNum {
        let left = engine.trim_point(color).map_or(SeqNum::MIN, SeqNum::above);
        self.times.before(color, time, Reading::of_clocks().wall.max(time)).map_or(left, |number| number.max(left))
    }

    /// The last settled number below `stable`, as far as it is known.
    fn last_below(&mut self, engine: &mut Engine, color: Color, stable: SeqNum) -> Option<SeqNum> {
        if let Some(counter) = stable.counter().checked_sub(1) {
            return Some(SeqNum::new(stable.epoch(), counter));
        }
        // The number before the first of an epoch is where an earlier one ended, and the member knows where.
        match self.ends.get(&color) {
            Some((at, last)) if *at == stable => *last,
            _ => {
                let request = Request::ReadPrev { id: color.0, color, tag: None, upto: SeqNum::MAX, wait_micros: 0 };
                self.ask(engine, color, stable, request);
                None
            }
        }
    }

    /// Asks, unless there is a request of this color under way already, or too many: it is looked at again.
    fn ask(&mut self, engine: &mut Engine, color: Color, stable: SeqNum, request: Request) {
        if self.asked.len() < MAX_ASKED && !self.asked.contains_key(&color) {
            self.asked.insert(color, stable);
            engine.request(OWN, request);
        }
    }

    /// Takes an answer to one of the node's own requests.
    pub(crate) fn answered(&mut self, answer: Answer) {
        let Some(answer) = self.reaper.answered(answer) else { return };
        let (id, end) = match answer {
            Answer::TrimDone { id, point } => {
                logging::debug!(color = id, %point, "trimmed, as the color's retention says");
                self.changed |= self.planner.trimmed(Color(id), point);
                (id, None)
            }
            Answer::Record { id, number, .. } => (id, Some(Some(number))),
            Answer::NothingBefore { id } | Answer::Trimmed { id, .. } => (id, Some(None)),
            // It is asked again when the color is looked at again.
            Answer::Failed { id, why } => {
                logging::warn!(color = id, %why, "how far the color is cannot be told now: its retention waits");
                (id, None)
            }
            Answer::NotYet { id, .. }
            | Answer::Pending { id, .. }
            | Answer::Tail { id, .. }
            | Answer::Hole { id }
            | Answer::Elsewhere { id } => (id, None),
            _ => return,
        };
        if let Some(stable) = self.asked.remove(&Color(id))
            && let Some(end) = end
        {
            self.ends.insert(Color(id), (stable, end));
        }
    }

    /// What is to be written, if it is not what was written last.
    pub(crate) fn take_changed(&mut self) -> Option<PendingWrite> {
        let now = self.now();
        let late = self.unwritten.is_some_and(|first| now - first >= UNWRITTEN_SECS);
        if !std::mem::take(&mut self.changed) && !late {
            return None;
        }
        self.unwritten = None;
        let (colors, points) = (self.planner.samples().collect(), self.times.points().to_vec());
        let snapshot = Snapshot { time: now, colors, points };
        let anchor = self.clock.note(Reading::now());
        Some(PendingWrite { path: self.path.clone(), cluster: self.cluster, snapshot, anchor })
    }

    /// What was taken could not be written.
    pub(crate) fn write_failed(&mut self, error: &io::Error) {
        self.changed = true;
        let path = self.path.display();
        logging::warn!(%error, "cannot write {path}: if the node stops before it can, records live longer than they should");
    }

    /// What is to be written when the node stops: as of now.
    pub(crate) fn take_last(&mut self, engine: &mut Engine) -> Option<PendingWrite> {
        while self.sample(engine) {}
        if self.is_idle() && !self.changed && self.unwritten.is_none() {
            return None;
        }
        self.turn = None;
        self.check_all(engine);
        self.changed = true;
        self.take_changed()
    }
}

/// The content of the file, on its way there.
pub(crate) struct PendingWrite {
    path: PathBuf,
    cluster: ClusterId,
    snapshot: Snapshot,
    anchor: Anchor,
}

/// Where the clock's anchor goes when the file at `path` is written.
fn anchor_file(path: &Path) -> PathBuf {
    path.with_extension("clock")
}

impl PendingWrite {
    /// Writes it. Waits for the disk.
    ///
    /// # Errors
    /// Those of the file system.
    pub(crate) fn write(self) -> io::Result<()> {
        file::write(&self.path, self.cluster, self.snapshot)?;
        self.anchor.write(&anchor_file(&self.path))
    }
}
