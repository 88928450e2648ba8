//! Writes the entries that free tag slots.
//!
//! Only members know tags, so a member checks which ones are idle. Its result holds as long as the color gets no
//! further numbers. If it has got some, the member checks again, and the color's new appends wait for that round trip.

use std::collections::{BTreeMap, VecDeque};

use flexlog_protocol::peer::ToMember;
use flexlog_protocol::quota::Release;
use flexlog_protocol::transfer::{Command, Phase, TagState};
use flexlog_protocol::{Body, Color, Tag, Time};

use super::Leading;
use crate::shard::context::Context;

/// The most releases that wait. More are dropped: their clients retry.
const MAX_WAITING: usize = 512;
/// The longest that a color's appends wait for a member's next check, in microseconds.
const MAX_DELAY_MICROS: u64 = 50_000;

#[derive(Debug, Default)]
pub(super) struct Releases {
    /// Unanswered releases, oldest first, each with the slot of its sender.
    waiting: VecDeque<(usize, Release)>,
    /// The colors whose appends wait, each with its deadline.
    delayed: BTreeMap<Color, Time>,
}

impl Releases {
    pub(super) fn push(&mut self, slot: usize, release: Release) {
        if self.waiting.len() < MAX_WAITING {
            self.waiting.push_back((slot, release));
        }
    }

    /// The colors of the unanswered releases.
    pub(super) fn colors_in_use(&self) -> impl Iterator<Item = Color> {
        self.waiting.iter().map(|(_, release)| release.color)
    }

    pub(super) fn delays(&self, color: Color) -> bool {
        self.delayed.contains_key(&color)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.delayed.values().copied().min()
    }
}

impl Leading {
    /// Answers the waiting releases. Call it only while writes are not paused.
    pub(super) fn write_releases(&mut self, cx: &mut Context) {
        while self.serves()
            && !self.log.is_full()
            && !self.commands.is_held()
            && let Some((slot, Release { ask, color, tags, checked_at })) = self.releases.waiting.pop_front()
        {
            // The member fails the request when it learns of the phase, or that it has left the view.
            if self.commands.phase(color) != Phase::Open || !cx.views.in_force().contains(slot) {
                continue;
            }
            let is_written = !self.log.may_number_after(checked_at, color);
            if is_written {
                self.write_release(color, &tags);
            } else {
                self.releases.delayed.entry(color).or_insert(cx.now.after(MAX_DELAY_MICROS));
            }
            cx.send(slot, ToMember::ReleaseOutcome { ask, is_written, last: self.log.last() });
        }
    }

    fn write_release(&mut self, color: Color, tags: &[Tag]) {
        for some in tags.chunks(Command::MAX_TAGS) {
            let tags = some.iter().map(|tag| TagState { tag: tag.clone(), last: None, trim: None }).collect();
            self.log.append(Body::Command(Command::SetTags { color, attempt: self.commands.attempt(color), tags }));
        }
        if self.releases.delayed.remove(&color).is_some() {
            self.enqueue_parked();
        }
    }

    /// Lets the appends continue whose member has not checked again in time.
    pub(super) fn end_overdue_delays(&mut self, now: Time) {
        if self.releases.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.releases.delayed.retain(|_, deadline| now < *deadline);
            self.enqueue_parked();
        }
    }
}
