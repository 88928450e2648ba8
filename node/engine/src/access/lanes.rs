//! The requests of one connection that wait for rate limits.
//!
//! Requests that share all their limits form a lane, which is first in, first out. Lanes do not wait for each other,
//! so a limit delays only its own colors. Only the head of a lane is charged, so a connection gets one turn at a time
//! however many requests it sends.
//!
//! Relies on [`Lanes::poll`] being called after [`Lanes::push`] and at the time that it returns. Promises that the
//! requests of one color keep their order, even if the limits change.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use flexlog_protocol::access::Scope;

use super::buckets::{Buckets, Delay, Demand, HORIZON, Kind, RateDecision};

/// The bytes of waiting requests that every connection may have.
const MAX_BYTES: u64 = 8 << 20;
/// Bytes counted for each waiting request in addition to its records.
const OVERHEAD: u64 = 256;

/// The end of a request's wait.
#[derive(Debug)]
pub enum Verdict<T> {
    Admitted(T),
    Refused(T, Delay),
}

#[derive(Clone, PartialEq, Eq)]
enum LaneId {
    Steps,
    /// By the limited scopes that the color is in.
    Scopes(Vec<Scope>),
}

struct Waiting<T> {
    request: T,
    demand: Demand,
    /// When it may pass, once it is charged.
    due: Option<Duration>,
    delay: Option<Delay>,
}

struct Lane<T> {
    id: LaneId,
    queue: VecDeque<Waiting<T>>,
    /// The number of waiting requests of each color.
    colors: BTreeMap<Option<Arc<str>>, usize>,
    bytes: u64,
    /// When it was created or last charged. Lanes that compete for their principal's limit take turns by this.
    served: Duration,
}

impl<T> Lane<T> {
    fn push(&mut self, waiting: Waiting<T>) {
        *self.colors.entry(waiting.demand.color.clone()).or_default() += 1;
        self.bytes += waiting.demand.cost.weight() + OVERHEAD;
        self.queue.push_back(waiting);
    }

    fn pop(&mut self) -> Option<T> {
        let Waiting { request, demand, .. } = self.queue.pop_front()?;
        self.bytes -= demand.cost.weight() + OVERHEAD;
        match self.colors.get_mut(&demand.color) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.colors.remove(&demand.color),
        }
        Some(request)
    }

    /// Moves a part that has credit to the front, with the requests of its color that it must not overtake.
    fn expedite(&mut self, buckets: &mut Buckets, now: Duration, part: &Demand) {
        let is_same_color = |waiting: &Waiting<T>| waiting.demand.color == part.color;
        let weight = self.queue.iter().filter(|it| is_same_color(it)).map(|it| it.demand.cost.weight()).sum();
        if !buckets.give_credit(part, weight) {
            return;
        }
        let (mut front, mut rest): (VecDeque<_>, _) = mem::take(&mut self.queue).into_iter().partition(is_same_color);
        for waiting in &mut front {
            if waiting.due.replace(now).is_none() {
                buckets.charge(now, &waiting.demand);
            }
        }
        front.append(&mut rest);
        self.queue = front;
    }

    /// Returns when to poll again; `None` if the lane is empty.
    fn poll(&mut self, buckets: &mut Buckets, now: Duration, verdicts: &mut Vec<Verdict<T>>) -> Option<Duration> {
        loop {
            let head = self.queue.front_mut()?;
            match head.due {
                Some(due) if now < due => return Some(due),
                Some(_) => verdicts.extend(self.pop().map(Verdict::Admitted)),
                None => match buckets.acquire(now, &head.demand) {
                    RateDecision::Now => {
                        head.due = Some(now);
                        self.served = now;
                    }
                    RateDecision::After(delay) => {
                        head.due = Some(now + delay.time);
                        head.delay = Some(delay);
                        self.served = now;
                    }
                    RateDecision::Later(delay) if head.demand.kind == Kind::Request => {
                        verdicts.extend(self.pop().map(|request| Verdict::Refused(request, delay)));
                    }
                    RateDecision::Later(delay) => {
                        head.delay = Some(delay);
                        // The limit may be raised meanwhile.
                        return Some(now + HORIZON);
                    }
                },
            }
        }
    }
}

/// The non-empty lanes of one connection.
pub struct Lanes<T>(Vec<Lane<T>>);

impl<T> Default for Lanes<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Lanes<T> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the connection has used up its own allowance of memory.
    pub fn is_full(&self) -> bool {
        self.bytes() > MAX_BYTES
    }

    /// The approximate memory of the waiting requests.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|lane| lane.bytes).sum()
    }

    /// Drops the requests that fail `keep`, which visits each lane from its end.
    pub fn retain_newest_first(&mut self, mut keep: impl FnMut(&T) -> bool) {
        for lane in &mut self.0 {
            let kept: Vec<_> = lane.queue.drain(..).rev().filter(|waiting| keep(&waiting.request)).collect();
            lane.colors.clear();
            lane.bytes = 0;
            kept.into_iter().rev().for_each(|waiting| lane.push(waiting));
        }
        self.0.retain(|lane| !lane.queue.is_empty());
    }

    /// The index of a request's lane, or the id that a new lane needs.
    fn find(&self, buckets: &Buckets, demand: &Demand) -> Result<usize, LaneId> {
        let has_color = |lane: &Lane<T>| lane.id != LaneId::Steps && lane.colors.contains_key(&demand.color);
        let id = if demand.kind == Kind::Step {
            LaneId::Steps
        } else if let Some(index) = self.0.iter().position(has_color) {
            return Ok(index);
        } else {
            LaneId::Scopes(buckets.scopes_of(demand))
        };
        self.0.iter().position(|lane| lane.id == id).ok_or(id)
    }

    /// Charges a request and returns true if it need not wait. Otherwise it must be [pushed](Lanes::push).
    pub fn try_pass(&self, buckets: &mut Buckets, now: Duration, demand: &Demand) -> bool {
        let is_first = self.is_empty() || self.find(buckets, demand).is_err();
        let passes = is_first && buckets.delay(now, demand).is_none();
        if passes {
            buckets.charge(now, demand);
        }
        passes
    }

    pub fn push(&mut self, buckets: &mut Buckets, now: Duration, demand: &Demand, request: T) {
        let index = self.find(buckets, demand).unwrap_or_else(|id| {
            self.0.push(Lane { id, queue: VecDeque::new(), colors: BTreeMap::new(), bytes: 0, served: now });
            self.0.len() - 1
        });
        let lane = &mut self.0[index];
        lane.push(Waiting { request, demand: demand.clone(), due: None, delay: None });
        if matches!(demand.kind, Kind::Part(_)) && buckets.give_credit(demand, 0) {
            lane.expedite(buckets, now, demand);
        }
    }

    /// Takes the requests whose wait is over. Returns when to poll again, if any request still waits.
    pub fn poll(&mut self, buckets: &mut Buckets, now: Duration, verdicts: &mut Vec<Verdict<T>>) -> Option<Duration> {
        self.0.sort_by_key(|lane| lane.served);
        let next = self.0.iter_mut().filter_map(|lane| lane.poll(buckets, now, verdicts)).min();
        self.0.retain(|lane| !lane.queue.is_empty());
        next
    }

    /// The first request of each lane, with its delay as of the last poll.
    pub fn heads(&self) -> impl Iterator<Item = (&T, &Delay)> {
        let heads = self.0.iter().filter_map(|lane| lane.queue.front());
        heads.filter_map(|head| Some((&head.request, head.delay.as_ref()?)))
    }
}
