//! Decides which connections a process keeps, within its [budget of open files](open_files).
//!
//! A handshake does not tell an operator from any other client. So a connection that finds no free slot is accepted
//! too, as a *guest*: it may do anything but append and read, and takes a slot once one is free. Guests make way for
//! newer ones, so that the listener waits only briefly. Nodes need no slot, and are not guests.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use flexlog_net::open_files::{self, Slot};
use flexlog_protocol::access::{AccessRefusal, AppendNotice};
use flexlog_protocol::api::{Answer, AppendRefusal, Failure, Request};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

use crate::access::caller::Action;
use crate::access::refusal::Refusal;
use crate::access::requirement::Requirement;
use crate::transport::Incoming;

/// Guests are evicted this many at a time, with a pause in which they close.
const EVICTION_BATCH: usize = 4;
const EVICTION_PAUSE: Duration = Duration::from_millis(1);
/// A guest that was not refused stays this long, while new connections wait in the listener's backlog. Evicted clients
/// reconnect at once, and would otherwise push it out before its first request.
const MIN_GUEST_AGE: Duration = Duration::from_millis(50);
const ADVICE: &str = "close idle clients, or raise the node's limit on open files (`ulimit -n`, LimitNOFILE)";

static GUESTS: Mutex<Guests> = Mutex::new(Guests::new());
/// Permits for clients' connections by shared memory, each of which has two rings and a second file.
static RINGS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new((open_files::limit() / 64).min(256)));

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Refused,
    Ordinary,
    Operator,
}

/// A guest's position in [`Guests`].
#[derive(Clone, Copy)]
struct GuestKey {
    kind: Kind,
    serial: u64,
}

struct Eviction {
    signal: Arc<Notify>,
    /// Requests do not postpone this, so busy guests cannot block the listener.
    not_before: Instant,
}

impl Eviction {
    fn new(now: Instant) -> Self {
        Self { signal: Arc::default(), not_before: now + MIN_GUEST_AGE }
    }
}

/// The eviction signals of each [`Kind`] of guest, the least recently used first.
struct Guests {
    queues: [BTreeMap<u64, Eviction>; 3],
    last_serial: u64,
}

impl Guests {
    const fn new() -> Self {
        Self { queues: [BTreeMap::new(), BTreeMap::new(), BTreeMap::new()], last_serial: 0 }
    }

    fn insert(&mut self, kind: Kind, eviction: Eviction) -> GuestKey {
        self.last_serial += 1;
        self.queues[kind as usize].insert(self.last_serial, eviction);
        GuestKey { kind, serial: self.last_serial }
    }

    fn remove(&mut self, key: GuestKey) -> Option<Eviction> {
        self.queues[key.kind as usize].remove(&key.serial)
    }

    /// Evicts refused guests, which have had their answer. Without any, it evicts from the longer queue, so that neither
    /// kind can push out the other. Returns whether it was full, in which case the caller pauses and calls again.
    fn make_space(&mut self, limit: usize, now: Instant) -> bool {
        let [refused, ordinary, operators] = &mut self.queues;
        if refused.len() + ordinary.len() + operators.len() < limit {
            return false;
        }
        let longer = if operators.len() > ordinary.len() { operators } else { ordinary };
        let has_refused = !refused.is_empty();
        let queue = if has_refused { refused } else { longer };
        let due = queue.iter().filter(|(_, eviction)| has_refused || eviction.not_before <= now);
        let serials = Vec::from_iter(due.map(|(serial, _)| *serial).take(EVICTION_BATCH));
        for eviction in serials.iter().filter_map(|serial| queue.remove(serial)) {
            eviction.signal.notify_one();
        }
        true
    }
}

struct Guest {
    key: GuestKey,
    eviction: Arc<Notify>,
}

impl Drop for Guest {
    fn drop(&mut self) {
        GUESTS.lock().remove(self.key);
    }
}

enum Standing {
    Exempt,
    Client { _slot: Slot },
    Guest(Guest),
}

/// What a connection holds while it is open.
pub(crate) struct Ticket {
    standing: Standing,
    _rings: Option<SemaphorePermit<'static>>,
}

impl Ticket {
    /// For a node, or a client in this process.
    pub(crate) fn exempt() -> Self {
        Self { standing: Standing::Exempt, _rings: None }
    }

    /// Admits a new connection. Returns `None` if it asks for shared memory and none is left; its peer then uses TCP.
    pub(crate) async fn issue(incoming: &Incoming) -> Option<Self> {
        let rings = if let Incoming::SharedMemory(_) = incoming { Some(RINGS.try_acquire().ok()?) } else { None };
        if let Some(slot) = Slot::take() {
            return Some(Self { standing: Standing::Client { _slot: slot }, _rings: rings });
        }
        while GUESTS.lock().make_space(open_files::guest_limit(), Instant::now()) {
            tokio::time::sleep(EVICTION_PAUSE).await;
        }
        let entry = Eviction::new(Instant::now());
        let eviction = Arc::clone(&entry.signal);
        let key = GUESTS.lock().insert(Kind::Ordinary, entry);
        Some(Self { standing: Standing::Guest(Guest { key, eviction }), _rings: rings })
    }

    pub(crate) fn is_exempt(&self) -> bool {
        matches!(self.standing, Standing::Exempt)
    }

    /// Completes when the connection must close at once.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let eviction =
            if let Standing::Guest(guest) = &self.standing { Some(Arc::clone(&guest.eviction)) } else { None };
        async move {
            match eviction {
                Some(eviction) => eviction.notified().await,
                None => std::future::pending().await,
            }
        }
    }

    /// Runs `work`; returns `None` if the connection is evicted first.
    pub(crate) async fn until_evicted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.evicted() => None,
        }
    }

    /// Removes the requests that need a slot if there is none, and returns their refusals. An admin needs none.
    pub(crate) fn screen(&mut self, requests: &mut Vec<Request>, is_admin: impl FnOnce() -> bool) -> Vec<Answer> {
        let mut answers = Vec::new();
        let Standing::Guest(guest) = &mut self.standing else { return answers };
        if let Some(slot) = Slot::take() {
            self.standing = Standing::Client { _slot: slot };
            return answers;
        }
        let is_admin = is_admin();
        for request in requests.extract_if(.., |request| !is_admin && needs_slot(request)) {
            refuse(&request, &mut answers);
        }
        let kind = if !answers.is_empty() {
            Kind::Refused
        } else if is_admin || requests.iter().any(is_operation) {
            Kind::Operator
        } else {
            guest.key.kind
        };
        let mut guests = GUESTS.lock();
        if let Some(eviction) = guests.remove(guest.key) {
            guest.key = guests.insert(kind, eviction);
        }
        answers
    }
}

fn needs_slot(request: &Request) -> bool {
    match request {
        Request::Append(_) => true,
        // Statistics, and what accompanies an append or a read.
        Request::Stats { .. }
        | Request::Aux { .. }
        | Request::PayloadFilter { .. }
        | Request::CheckExtensions { .. } => false,
        _ => matches!(
            Requirement::of(request),
            Requirement::AnyColor(Action::Append, _) | Requirement::ById(Action::Read, _)
        ),
    }
}

/// Whether a request is more than every client sends before its first append or read.
fn is_operation(request: &Request) -> bool {
    matches!(
        request,
        Request::Status { .. }
            | Request::Colors { .. }
            | Request::Trim { .. }
            | Request::Aux { .. }
            | Request::Stats { .. }
            | Request::SpentTags { .. }
            | Request::Quota { .. }
            | Request::Locate { .. }
            | Request::CreateColor { .. }
            | Request::DeleteColor { .. }
            | Request::Labels { .. }
            | Request::Access { .. }
            | Request::Shard { .. }
            | Request::Operation { .. }
            | Request::CheckExtensions { .. }
    )
}

fn refuse(request: &Request, answers: &mut Vec<Answer>) {
    let Request::Append(request) = request else {
        // Any replica can serve a reader, which tries the next one. A writer needs them all.
        let is_read = matches!(Requirement::of(request), Requirement::ById(Action::Read, _));
        let why = if is_read { Failure::NotReady(refusal().to_string()) } else { refusal().into() };
        return answers.extend(request.awaited().map(|id| Answer::failed(id, why)));
    };
    for run in request.appends.chunk_by(|one, next| one.color() == next.color()) {
        answers.push(Answer::AppendNotice(AppendNotice { color: run[0].color(), why: refusal().to_string() }));
        // Other members may have stored them, so the client must retry.
        let why = AppendRefusal::Busy;
        for token in run.iter().map(|append| append.token()) {
            answers.extend(request.members.iter().map(|&member| Answer::AppendRefused { token, member, why }));
        }
    }
}

/// Why a guest is refused or evicted.
pub(crate) fn refusal() -> Refusal {
    let slots = open_files::slots();
    Refusal::new(AccessRefusal::OverLimit, format!("the node has {slots} connections, its limit: {ADVICE}"))
}

/// A warning for the status, if few slots are free.
pub(crate) fn warning() -> Option<String> {
    let slots = open_files::slots();
    (open_files::free_slots() < slots / 10).then(|| format!("over 90% of {slots} connections are in use: {ADVICE}"))
}

#[cfg(test)]
mod tests {
    use flexlog_protocol::{Color, SeqNum};

    use super::*;

    #[test]
    fn a_reader_is_sent_to_another_node() {
        let mut answers = Vec::new();
        refuse(&Request::Read { id: 1, color: Color(1), number: SeqNum::MIN, wait_micros: 0 }, &mut answers);
        assert!(matches!(&answers[..], [Answer::Failed { why: Failure::NotReady(why), .. }] if why.contains(ADVICE)));
    }

    #[test]
    fn a_new_guest_is_evicted_only_if_it_was_refused() {
        let (mut guests, now) = (Guests::new(), Instant::now());
        guests.insert(Kind::Ordinary, Eviction::new(now));
        guests.insert(Kind::Refused, Eviction::new(now));
        for (at, left) in [(now, 1), (now, 1), (now + MIN_GUEST_AGE, 0)] {
            assert!(guests.make_space(1, at));
            assert_eq!(guests.queues.iter().flatten().count(), left);
        }
    }

    #[test]
    fn a_waiting_guest_is_not_pushed_out_by_another_kind() {
        for (kind, other) in
            [(Kind::Ordinary, Kind::Operator), (Kind::Operator, Kind::Ordinary), (Kind::Ordinary, Kind::Refused)]
        {
            let mut guests = Guests::new();
            let now = Instant::now();
            let lone = guests.insert(kind, Eviction::new(now));
            for _ in 0..160 {
                guests.make_space(16, now + MIN_GUEST_AGE);
                guests.insert(other, Eviction::new(now));
                assert!(guests.queues.iter().flatten().count() <= 16);
            }
            assert!(guests.remove(lone).is_some());
        }
    }
}
