//! Sending a cache's queue: in order, each transaction once it is on the disk, and within a window.

use std::collections::VecDeque;

use super::state::{Counts, Entry};
use super::{CacheCore, Ticket};
use crate::limits::WINDOW_BYTES;
use crate::message::ToSite;
use crate::{Millis, RunId};

/// The pause before resending to a site that accepts no writes.
const RESEND_DELAY: Millis = 2000;
const MIN_WINDOW_BYTES: usize = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// The highest count of each run at the current site, or at the last one.
    taken: Counts,
    /// Transactions sent but not acknowledged, each with its cost.
    in_flight: VecDeque<(Ticket, usize)>,
    in_flight_bytes: usize,
    /// The bytes by which the window is reduced. The window closes when a transaction is not accepted, so that the
    /// next refusal does not cost a whole window again, and doubles with each acknowledgement.
    window_reduction: usize,
    /// The run that was last announced to the site.
    run: Option<RunId>,
    /// The time at which sending resumes.
    paused_until: Option<Millis>,
    problem: Option<String>,
}

impl Outbox {
    pub(super) fn has(&self, entry: &Entry) -> bool {
        self.taken.has(entry)
    }

    /// The length of the prefix of the queue that the site has.
    pub(super) fn taken(&self, queue: &VecDeque<Entry>) -> usize {
        queue.partition_point(|entry| self.has(entry))
    }

    pub(super) fn begin(&mut self, taken: &[(RunId, u64)], queue: &VecDeque<Entry>) {
        *self = Self::default();
        taken.iter().for_each(|(run, count)| self.taken.set(*run, *count));
        // Adopted transactions may be at the site before earlier ones of the queue. They are sent again in their turn.
        let first_unsent = queue.iter().position(|entry| !self.has(entry)).unwrap_or(queue.len());
        for entry in queue.range(first_unsent..) {
            if self.has(entry) {
                self.taken.set(entry.run.id, entry.count.saturating_sub(1));
            }
        }
    }

    pub(super) fn disconnect(&mut self) {
        *self = Self { taken: std::mem::take(&mut self.taken), ..Self::default() };
    }

    pub(super) fn acknowledge(&mut self, run: RunId, count: u64) {
        self.taken.add(run, count);
        self.window_reduction =
            self.window_reduction.saturating_sub((WINDOW_BYTES - self.window_reduction).max(MIN_WINDOW_BYTES));
        if self.paused_until.is_none() {
            self.problem = None;
        }
    }

    pub(super) fn pause(&mut self, now: Millis, why: String) {
        self.paused_until = Some(now + RESEND_DELAY);
        self.problem = Some(why);
    }

    pub(super) fn retry_at(&self) -> Option<Millis> {
        self.paused_until
    }

    pub(super) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }
}

impl CacheCore {
    /// Resends the queue from the first unacknowledged transaction.
    pub(super) fn resend(&mut self, now: Millis) {
        self.outbox.in_flight.clear();
        self.outbox.in_flight_bytes = 0;
        self.outbox.paused_until = None;
        self.outbox.window_reduction = WINDOW_BYTES;
        self.send(now, &ToSite::Again);
    }

    pub(super) fn send_transactions(&mut self, now: Millis) {
        match self.outbox.paused_until {
            _ if self.links.site().is_none() => return,
            Some(until) if now < until => return,
            Some(_) => self.resend(now),
            None => {}
        }
        let outbox = &mut self.outbox;
        let queue = &self.state.queue;
        let mut next = outbox.taken(queue);
        let first = queue.get(next).map_or(Ticket(u64::MAX), |entry| entry.ticket);
        while let Some((_, cost)) = outbox.in_flight.pop_front_if(|(ticket, _)| *ticket < first) {
            outbox.in_flight_bytes -= cost;
        }
        if let Some((last, _)) = outbox.in_flight.back() {
            next = queue.partition_point(|entry| entry.ticket <= *last);
        }
        let sendable = self.journal.sendable(&self.state);
        let mut messages = Vec::new();
        for entry in queue.range(next..).take_while(|entry| entry.ticket <= sendable) {
            let cost = entry.body.cost();
            let fits =
                outbox.in_flight.is_empty() || outbox.in_flight_bytes + cost <= WINDOW_BYTES - outbox.window_reduction;
            let Some(day) = entry.run.day.filter(|_| fits) else { break };
            if outbox.run.replace(entry.run.id) != Some(entry.run.id) {
                messages.push(ToSite::Run { secret: entry.run.secret, day });
            }
            messages.push(ToSite::Submit { count: entry.count, time: entry.time, body: entry.body.clone() });
            outbox.in_flight.push_back((entry.ticket, cost));
            outbox.in_flight_bytes += cost;
        }
        messages.iter().for_each(|message| self.send(now, message));
    }
}
