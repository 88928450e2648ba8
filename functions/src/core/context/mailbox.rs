//! The state that a function and its attempt share: requests go one way, and answers the other.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::task::{Poll, Waker};

use crate::Error;
use crate::core::record::Answer;
use crate::core::request::Request;

/// An answer, as the function receives it.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Delivery {
    pub position: u32,
    pub answer: Answer,
    /// The function's time from now on, in milliseconds since 1970.
    pub now: u64,
    /// The function learns of its cancellation by receiving this error.
    pub is_cancellation: bool,
}

pub(in crate::core) struct Requested {
    pub position: u32,
    pub request: Request,
    pub is_shielded: bool,
}

/// An operation whose answer the function has yet to receive.
enum Slot {
    /// An [`Op`](super::Op) waits for it.
    Open(Option<Waker>),
    Answered(Delivery),
    /// Its answer goes to [`Mailbox::deliveries`].
    Submitted,
}

#[derive(Default)]
struct EffectCounts {
    created: u32,
    begun: u32,
    /// The number of the last one that was created while another had yet to begin.
    last_concurrent: u32,
    /// One's closure has captured values that no fingerprint covers.
    has_opaque: bool,
}

#[derive(Default)]
pub(in crate::core) struct Mailbox {
    next_position: u32,
    slots: HashMap<u32, Slot>,
    /// The requests and the drops since the attempt last took them.
    pub requested: Vec<Requested>,
    pub dropped: Vec<u32>,
    /// The operations that the function has dropped after their answer, without reading that.
    pub unread: BTreeSet<u32>,
    /// The [changes](Request::is_change) that have no answer, and that the function has not awaited.
    unawaited: HashSet<u32>,
    /// The errors of such changes, until the function receives them.
    refusals: BTreeMap<u32, Error>,
    /// The error of an invalid operation that the function has dropped without awaiting it.
    pub dropped_refusal: Option<Error>,
    /// The operations that the function was awaiting, and has dropped or no longer polls.
    pub losers: Vec<u32>,
    /// A handler's function has returned, and waits only for its effects.
    pub has_returned: bool,
    /// The parked call stays in memory unless its worker has more attempts than this.
    pub unload_above: usize,
    /// The effects of a Rust function, by name.
    effects: BTreeMap<String, EffectCounts>,
    /// Waits that are older than the cancellation's error, and that an unaware branch has stopped polling.
    pub set_aside: BTreeSet<u32>,
    /// If a handler decides whether it has seen a cancellation: the positions of the errors that were taken for it.
    pub forwarded_cancellations: Option<BTreeSet<u32>>,
    /// The function has received a [`Delivery`] with `is_cancellation`.
    pub saw_cancellation: bool,
    /// The requests of code that has not received the cancellation, although other code has.
    pub unaware: BTreeSet<u32>,
    /// The first memo of each of a handler's effects.
    pub memos: BTreeMap<u32, Box<str>>,
    pub now: u64,
    pub draws: u64,
    /// The answers to submitted operations, in order.
    pub deliveries: VecDeque<Delivery>,
    pub receiver: Option<Waker>,
    /// The number of [`Ctx::consult`](super::Ctx::consult)s in progress.
    pub consulting: u32,
    /// Why one of them, or a check of a test worker, has failed.
    pub failure: Option<String>,
    /// Whether the function waits for [`Mailbox::upcoming`].
    pub wants_upcoming: bool,
    pub upcoming: Option<Vec<Delivery>>,
    /// Nothing is left to replay.
    pub is_live: bool,
}

impl Mailbox {
    pub fn new(now: u64) -> Self {
        Self { now, ..Self::default() }
    }

    /// Requests an operation whose answer is taken with [`Mailbox::poll`]. Returns its position.
    pub fn request(&mut self, request: Request, is_shielded: bool) -> u32 {
        let position = self.next_position;
        self.next_position += 1;
        if request.is_change() {
            self.unawaited.insert(position);
        }
        self.requested.push(Requested { position, request, is_shielded });
        self.slots.insert(position, Slot::Open(None));
        position
    }

    /// As [`Mailbox::request`], for an answer in [`Mailbox::deliveries`].
    pub fn submit(&mut self, request: Request, is_shielded: bool) -> u32 {
        let position = self.request(request, is_shielded);
        self.slots.insert(position, Slot::Submitted);
        position
    }

    /// Returns the number of a new effect among those of its name, from 1.
    pub fn create_effect(&mut self, name: &str) -> u32 {
        let counts = self.effects.entry(name.to_owned()).or_default();
        if counts.created > counts.begun {
            counts.last_concurrent = counts.created + 1;
        }
        counts.created += 1;
        counts.created
    }

    /// Returns whether another order of polling could give this effect's position to another of its name.
    pub fn begin_effect(&mut self, name: &str, number: u32) -> bool {
        let Some(counts) = self.effects.get_mut(name) else { return false };
        counts.begun += 1;
        number <= counts.last_concurrent
    }

    /// A replay could swap the results of two such effects with one name unnoticed, so their call is never unloaded.
    /// Returns whether there was one before.
    pub fn add_opaque_effect(&mut self, name: &str) -> bool {
        let Some(counts) = self.effects.get_mut(name) else { return false };
        let is_repeated = std::mem::replace(&mut counts.has_opaque, true);
        if is_repeated {
            self.unload_above = usize::MAX;
        }
        is_repeated
    }

    pub fn abandon(&mut self, position: u32) {
        let Some(slot) = self.slots.remove(&position) else { return };
        if matches!(slot, Slot::Answered(_)) {
            self.unread.insert(position);
        }
        self.dropped.push(position);
        if matches!(slot, Slot::Open(Some(_))) {
            self.losers.push(position);
        }
    }

    /// Describes a refused change whose error the function can no longer receive.
    pub fn unseen_refusal(&self, has_returned: bool) -> Option<String> {
        if let Some(error) = &self.dropped_refusal {
            return Some(format!(
                "an operation that it does not await is refused: {error}. Correct or await it, and retry the call on \
                 that version"
            ));
        }
        let (position, error) = self.refusals.iter().find(|(at, _)| has_returned || !self.slots.contains_key(*at))?;
        Some(format!(
            "its operation {position}, which it does not await, is refused: {error}. Retry the call with `--from \
             {position}`, and to go on without the operation add `--answer null`"
        ))
    }

    /// The next answer to a submitted operation.
    pub fn next_delivery(&mut self) -> Option<Delivery> {
        let delivery = self.deliveries.pop_front()?;
        self.refusals.remove(&delivery.position);
        Some(delivery)
    }

    /// Takes the waker of an awaited operation. It is [unpolled](Mailbox::is_unpolled) until the next poll.
    pub fn take_waker(&mut self, position: u32) -> Option<Waker> {
        if let Some(Slot::Open(waker)) = self.slots.get_mut(&position) { waker.take() } else { None }
    }

    pub fn is_unpolled(&self, position: u32) -> bool {
        matches!(self.slots.get(&position), Some(Slot::Open(None)))
    }

    /// Whether an answer for this position would reach the function, now or once it has made the operation.
    pub fn expects(&self, position: u32) -> bool {
        position >= self.next_position || matches!(self.slots.get(&position), Some(Slot::Open(_) | Slot::Submitted))
    }

    /// Hands an answer over, unless the operation was dropped or already has one. Returns the waker to call.
    pub fn deliver(&mut self, delivery: Delivery) -> Option<Waker> {
        self.now = delivery.now;
        if self.unawaited.remove(&delivery.position)
            && let Err(error) = &delivery.answer
        {
            self.refusals.insert(delivery.position, error.clone());
        }
        let slot = self.slots.get_mut(&delivery.position)?;
        match slot {
            Slot::Open(waker) => {
                let waker = waker.take();
                *slot = Slot::Answered(delivery);
                waker
            }
            Slot::Answered(_) => None,
            Slot::Submitted => {
                self.slots.remove(&delivery.position);
                self.deliveries.push_back(delivery);
                self.receiver.take()
            }
        }
    }

    pub fn poll(&mut self, position: u32, waker: &Waker) -> Poll<Answer> {
        self.set_aside.remove(&position);
        self.unawaited.remove(&position);
        self.refusals.remove(&position);
        if let Some(Slot::Answered(delivery)) = self.slots.remove(&position) {
            if delivery.is_cancellation {
                match &mut self.forwarded_cancellations {
                    Some(positions) => _ = positions.insert(position),
                    None => self.saw_cancellation = true,
                }
            }
            return Poll::Ready(delivery.answer);
        }
        self.slots.insert(position, Slot::Open(Some(waker.clone())));
        Poll::Pending
    }
}
