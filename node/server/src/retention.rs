//! Decides which records of a color to trim under its [`Retention`].
//!
//! For each color with a limit, [`Planner`] keeps a few [`Sample`]s: a time, and the last settled number at that time.
//! A record at or below a sample's number was appended no later than the sample, so all such records can be trimmed
//! once the sample is too old. Nothing is stored per record, and nothing for a color without limits. A limit of bytes
//! applies to the bytes in the color's statistics, which [`counts`] gets from the replica. In a compacted color it
//! applies only to the records that a pass has seen.
//!
//! It is pure: time and numbers are inputs. It relies on nothing for safety, and promises to err on one side. A
//! record is trimmed late, by a little more than a 64th of the limit, and never early:
//! - losing a sample, or merging it into a later one, only keeps records longer;
//! - a downtime that the clock adds late ages only the samples from before it;
//! - time never goes back here: it is the highest seen. [`clock`] defines which time that is.
//!
//! Every member of a shard samples, and merges the others' samples into its own. Only the first one trims, and
//! those that are full.
//!
//! A trim is an entry of the shard log, so members agree on the trim point whatever is decided here (I5, I6, I11).
//! [`enforcer`] connects the planner to a server, and [`file`] persists it. Both do the same for [`times`], which maps
//! times to numbers for all colors.

mod clock;
mod counts;
pub(crate) mod enforcer;
pub(crate) mod file;
mod reaper;
mod schedule;
mod sweeper;
mod times;

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::api::Retention;
use flexlog_protocol::{Color, SeqNum};
use serde::{Deserialize, Serialize};

use self::clock::{Clock, Reading};

/// The most samples per color.
pub(crate) const MAX_SAMPLES: usize = 128;
/// The number of samples that span a limit.
const PARTS: u64 = 64;

/// A color's progress at one time. Stored as `[at, last, 0]`; releases up to 0.1.2 count bytes in the last.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "(u64, u64, u64)", into = "(u64, u64, u64)")]
pub(crate) struct Sample {
    /// Seconds since 1970.
    pub(crate) at: u64,
    /// The last settled number, or one a little below it.
    pub(crate) last: SeqNum,
}

impl From<(u64, u64, u64)> for Sample {
    fn from((at, last, _): (u64, u64, u64)) -> Self {
        Self { at, last: SeqNum::from_raw(last) }
    }
}

impl From<Sample> for (u64, u64, u64) {
    fn from(sample: Sample) -> Self {
        (sample.at, sample.last.to_raw(), 0)
    }
}

/// A [`Sample`] for another member, whose clock has another origin.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Age {
    /// The raw number of the last record.
    last: u64,
    /// The seconds that have followed it, at least.
    secs: u64,
    /// The same for bytes. Only releases up to 0.1.2 use it.
    bytes: u64,
}

/// The samples of one color that has a limit.
#[derive(Debug, Default)]
struct Track {
    bounds: Retention,
    /// Ascending in every field, and strictly in `last`. None is at or below `trimmed`.
    samples: VecDeque<Sample>,
    trimmed: Option<SeqNum>,
    /// The last record that is followed by the limit of bytes, as of the latest count.
    excess: Option<SeqNum>,
    inherited: Option<Inherited>,
}

/// A limit of bytes that a release up to 0.1.2 may have set. Those counted only from a color's first sample on, and so
/// kept any amount before it. The limit therefore waits until they would trim too: until appends push a sample beyond
/// it, a trim passes one, or storage is full.
///
/// A limit that covers all records is saved and copied with a first sample at [`SeqNum::MIN`].
#[derive(Clone, Copy, Debug, Default)]
struct Inherited {
    /// The number above the records that this process began with.
    end: Option<SeqNum>,
    /// The excess at its first count.
    excess: Option<SeqNum>,
}

/// Computes trim points for all colors that have a limit.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    /// The highest time seen so far.
    now: u64,
    /// While the clock is held after a reboot: the time at which the downtime is missing.
    held_since: Option<u64>,
    colors: BTreeMap<Color, Track>,
}

impl Planner {
    /// Sets a color's limits. Returns whether it has any.
    pub(crate) fn set(&mut self, color: Color, bounds: Retention) -> bool {
        if bounds.is_unlimited() {
            self.colors.remove(&color);
            return false;
        }
        let track = self.colors.entry(color).or_default();
        if track.bounds.max_bytes != bounds.max_bytes {
            track.excess = None;
            track.inherited = None;
        }
        track.bounds = bounds;
        true
    }

    /// Sets the limits that a color had before this process started.
    pub(crate) fn inherit(&mut self, color: Color, bounds: Retention) {
        let inherited = bounds.max_bytes.map(|_| Inherited::default());
        self.colors.insert(color, Track { bounds, inherited, ..Track::default() });
    }

    /// If the color's limit is [`Inherited`], the number that a count must reach. The first call gets it from `end`.
    pub(crate) fn inherited_end(&mut self, color: Color, end: impl FnOnce() -> SeqNum) -> Option<SeqNum> {
        Some(*self.colors.get_mut(&color)?.inherited.as_mut()?.end.get_or_insert_with(end))
    }

    /// Lets a limit of bytes cover all records. Returns whether the state to persist has changed.
    pub(crate) fn cover_all(&mut self, color: Color) -> bool {
        self.colors.get_mut(&color).is_some_and(|track| track.inherited.take().is_some())
    }

    /// Takes the result of a count, and returns whether the state to persist has changed.
    pub(crate) fn counted(&mut self, color: Color, excess: Option<SeqNum>) -> bool {
        let Some(track) = self.colors.get_mut(&color) else { return false };
        if let Some(inherited) = &mut track.inherited {
            let upto = excess.unwrap_or(SeqNum::MIN);
            let before = *inherited.excess.get_or_insert(upto);
            let has_passed_sample = track.samples.iter().any(|sample| before < sample.last && sample.last <= upto);
            if !has_passed_sample && inherited.end.is_none_or(|end| upto.above() < end) {
                return false;
            }
        }
        track.excess = excess;
        self.cover_all(color)
    }

    /// Drops the result of a count, which would become stale while another member trims.
    pub(crate) fn forget_excess(&mut self, color: Color) {
        self.colors.entry(color).and_modify(|track| track.excess = None);
    }

    /// A color's limits.
    pub(crate) fn bounds(&self, color: Color) -> Retention {
        self.colors.get(&color).map(|track| track.bounds).unwrap_or_default()
    }

    /// Restores the time and a color's samples that an earlier process saved. The color's limits must be set first.
    ///
    /// [`Planner::samples`] returns ascending samples, so the first one out of order and all after it are dropped.
    pub(crate) fn restore(&mut self, time: u64, color: Color, samples: impl IntoIterator<Item = Sample>) {
        self.now = self.now.max(time);
        let Some(track) = self.colors.get_mut(&color) else { return };
        for sample in samples.into_iter().take(MAX_SAMPLES + 1) {
            if sample.last == SeqNum::MIN {
                track.inherited = None;
                continue;
            }
            let follows = track.samples.back().is_none_or(|before| before.at <= sample.at && before.last < sample.last);
            if !follows || sample.at > self.now {
                return;
            }
            track.samples.push_back(sample);
        }
    }

    /// Continues after a start. `saved` is the time of the restored samples.
    fn resume(&mut self, clock: &Clock, saved: u64) {
        self.held_since = clock.is_held().then_some(saved);
        if let Some(since) = self.held_since {
            // No new sample may share its second with one from before the reboot.
            self.now = self.now.max(since.saturating_add(1));
        }
    }

    /// Returns the current time. When the clock's hold ends, the samples taken during it jump with the clock.
    fn advance(&mut self, clock: &mut Clock, reading: &Reading) -> u64 {
        let now = self.now.max(clock.time(reading));
        if !clock.is_held()
            && let Some(since) = self.held_since.take()
        {
            let samples = self.colors.values_mut().flat_map(|track| &mut track.samples);
            for sample in samples.filter(|sample| sample.at > since) {
                sample.at += now - self.now;
            }
        }
        self.now = now;
        now
    }

    /// The colors that have a limit, starting above `after`.
    pub(crate) fn colors(&self, after: Option<Color>) -> impl Iterator<Item = Color> + '_ {
        let above = after.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        self.colors.range((above, std::ops::Bound::Unbounded)).map(|(color, _)| *color)
    }

    /// Each color's samples, for persisting.
    pub(crate) fn samples(&self) -> impl Iterator<Item = (Color, Vec<Sample>)> + '_ {
        self.colors
            .keys()
            .map(|color| (*color, self.lasting_samples(*color)))
            .filter(|(_, samples)| !samples.is_empty())
    }

    /// One color's samples, for persisting. A restart could not tell those of a hold from those before the downtime.
    pub(crate) fn lasting_samples(&self, color: Color) -> Vec<Sample> {
        let lasting = self.samples_of(color).filter(|sample| self.held_since.is_none_or(|since| sample.at <= since));
        self.origin(color).into_iter().chain(lasting).collect()
    }

    /// The sample that precedes all records, if the color has a limit of bytes that is not [`Inherited`].
    fn origin(&self, color: Color) -> Option<Sample> {
        let track = self.colors.get(&color).filter(|it| it.bounds.max_bytes.is_some() && it.inherited.is_none())?;
        Some(Sample { at: track.samples.front().map_or(self.now, |first| first.at), last: SeqNum::MIN })
    }

    /// One color's samples.
    pub(crate) fn samples_of(&self, color: Color) -> impl DoubleEndedIterator<Item = Sample> + '_ {
        self.colors.get(&color).into_iter().flat_map(|track| track.samples.iter().copied())
    }

    /// A color's samples for another member.
    pub(crate) fn ages(&self, now: u64, color: Color) -> Vec<Age> {
        // The seconds of two clocks begin at different moments.
        let age = |it: Sample| Age { last: it.last.to_raw(), secs: now.saturating_sub(it.at + 1), bytes: 0 };
        self.origin(color).into_iter().chain(self.samples_of(color)).map(age).collect()
    }

    /// Merges another member's samples, which arrived at time `received`.
    ///
    /// Does nothing while the clock is held: the ages include the downtime, which its jump would add again.
    pub(crate) fn adopt(&mut self, received: u64, color: Color, ages: &[Age]) {
        if self.held_since.is_some() {
            return;
        }
        self.now = self.now.max(received);
        let Some(track) = self.colors.get_mut(&color) else { return };
        if ages.first().is_some_and(|age| age.last == SeqNum::MIN.to_raw()) {
            track.inherited = None;
        }
        let theirs = ages.iter().map(|it| Sample::from((received.saturating_sub(it.secs), it.last, 0)));
        let trimmed = track.trimmed.unwrap_or(SeqNum::MIN);
        let mut all: Vec<Sample> = track.samples.drain(..).chain(theirs).filter(|it| it.last > trimmed).collect();
        all.sort_unstable_by_key(|sample| sample.last);

        // Each sample holds for all lower numbers too.
        for mut sample in all.into_iter().rev() {
            if let Some(next) = track.samples.front() {
                sample.at = sample.at.min(next.at);
            }
            track.samples.pop_front_if(|next| next.last == sample.last);
            let is_close = track.samples.get(1).is_some_and(|later| !track.is_step_after(&sample, later.at));
            if is_close && track.inherited.is_none() {
                track.samples.pop_front();
            }
            track.samples.push_front(sample);
        }
        while track.samples.len() > MAX_SAMPLES {
            track.merge();
        }
    }

    /// When a color that stays at `last` needs its next sample or trim.
    pub(crate) fn deadline(&self, color: Color, last: Option<SeqNum>) -> Option<u64> {
        let track = self.colors.get(&color)?;
        let age = track.bounds.max_age_secs?.get();
        let expiry = track.samples.front()?.at.saturating_add(age).saturating_add(1);
        let outdated = track.samples.back().filter(|newest| Some(newest.last) < last);
        Some(outdated.map_or(expiry, |newest| expiry.min(newest.at.saturating_add(step(age)))))
    }

    /// Observes a color at time `now`: `last` is its last settled number or slightly below. Returns whether a sample
    /// was added or dropped.
    pub(crate) fn observe(&mut self, now: u64, color: Color, last: SeqNum) -> bool {
        self.now = self.now.max(now);
        let now = self.now;
        let Some(track) = self.colors.get_mut(&color) else { return false };
        let before = track.samples.len();
        // Drop samples of a log that was replaced or lost its end: their numbers are not settled.
        track.samples.retain(|sample| sample.last <= last);
        if track.needs_sample(now, last) {
            if track.samples.len() >= MAX_SAMPLES {
                track.merge();
            }
            track.samples.push_back(Sample { at: now, last });
            return true;
        }
        track.samples.len() != before
    }

    /// The number up to which (inclusive) a color should be trimmed according to the latest observation, if it is above
    /// the trim point.
    pub(crate) fn due(&mut self, now: u64, color: Color) -> Option<SeqNum> {
        self.now = self.now.max(now);
        let track = self.colors.get(&color)?;
        // Times are whole seconds, so the limit is certainly exceeded only if the difference is greater.
        let aged = |sample: &Sample| track.bounds.max_age_secs.is_some_and(|age| self.now - sample.at > age.get());
        let expired = track.samples.iter().rev().find(|sample| aged(sample)).map(|sample| sample.last);
        expired.max(track.excess).filter(|upto| Some(*upto) > track.trimmed)
    }

    /// Records that a color is trimmed up to `point` (inclusive). Returns whether the state to persist has changed.
    pub(crate) fn trimmed(&mut self, color: Color, point: SeqNum) -> bool {
        let Some(track) = self.colors.get_mut(&color) else { return false };
        track.trimmed = track.trimmed.max(Some(point));
        let before = track.samples.len();
        track.samples.retain(|sample| sample.last > point);
        let has_changed = track.samples.len() != before;
        // Restored samples may have been trimmed long ago.
        track.inherited.take_if(|inherited| has_changed && inherited.end.is_some());
        has_changed
    }
}

/// The seconds between samples, or the bytes between counts.
fn step(limit: u64) -> u64 {
    (limit / PARTS).max(1)
}

impl Track {
    /// Whether the color has advanced far enough since the newest sample to need another.
    fn needs_sample(&self, now: u64, last: SeqNum) -> bool {
        if self.trimmed.is_some_and(|point| last <= point) {
            return false;
        }
        let Some(newest) = self.samples.back() else { return true };
        let inherited_end = self.inherited.and_then(|inherited| inherited.end);
        let reaches_end = inherited_end.is_some_and(|end| newest.last.above() < end && end <= last.above());
        last > newest.last && (reaches_end || self.is_step_after(newest, now))
    }

    /// Whether a time is at least a step after `sample`.
    fn is_step_after(&self, sample: &Sample, at: u64) -> bool {
        self.bounds.max_age_secs.is_some_and(|age| at - sample.at >= step(age.get()))
    }

    /// Drops every second sample. Its records then count as being as new as those of the next sample.
    fn merge(&mut self) {
        // Count from the newest, which is kept, so that its records do not appear newer than they are.
        self.samples = self.samples.iter().rev().step_by(2).rev().copied().collect();
    }
}

#[cfg(test)]
mod tests;
