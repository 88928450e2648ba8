//! The state that all workers share: the invocations, the queue of each key, and the live workers.
//!
//! It follows from the index's records alone, in their order. So all workers agree, each as of the place that it has read up to.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;

use super::calling::AFTER;
use super::modes::Modes;
use super::record::{Beat, Entry, Event, Id, Init, Waiting, WorkerId, hash};

/// Beats of another worker behind the last of one's own that make one count as gone.
const GONE_AFTER: u32 = 5;

/// An invocation that has not ended.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// Its first record.
    pub number: SeqNum,
    /// When that was.
    pub at: u64,
    /// With its owner and version of now, and without its input.
    pub init: Init,
    queue: Option<u128>,
    /// As its owner said last.
    pub waits: Option<Waiting>,
    /// The time of its last pin, or of its first record.
    pub pinned_at: u64,
    /// An older one with its key ended behind that record.
    pub queued: bool,
    /// Why it does not go on.
    pub stuck: Option<String>,
    /// Its last [`Event::Pin`], and the first record of its journal behind that.
    pub pin: Option<(SeqNum, Option<SeqNum>)>,
}

impl Call {
    /// Its last pin, or its first record: its journal is read from there on.
    pub fn anchor(&self) -> SeqNum {
        self.pin.map_or(self.number, |(pin, _)| pin)
    }
}

/// One that is present.
#[derive(Clone, Debug)]
struct Worker {
    serves: Vec<(String, u32)>,
    /// How many beats the others had since its last one.
    others: HashMap<WorkerId, u32>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The last record that was taken in.
    pub upto: Option<SeqNum>,
    calls: BTreeMap<Id, Call>,
    /// The invocations that wait for each key; the first one holds it.
    turns: HashMap<u128, BTreeMap<SeqNum, Id>>,
    /// The calls that one waits for.
    callees: HashMap<Id, HashSet<Id>>,
    workers: BTreeMap<WorkerId, Worker>,
    /// The modes before its first record, and the record that set them.
    first_modes: (Option<SeqNum>, Arc<Modes>),
    /// Each change since.
    changes: Vec<(SeqNum, Arc<Modes>)>,
    /// No invocation has had older modes than the last since this number.
    quiet: Option<SeqNum>,
}

impl Worker {
    fn serves(&self, function: &str, version: u32) -> bool {
        function == AFTER || self.serves.iter().any(|served| (&*served.0, served.1) == (function, version))
    }
}

impl Index {
    /// One that begins behind a trim, with the modes that the store has. Should those be newer, it meets the record that says what
    /// was before.
    pub fn behind_trim(number: Option<SeqNum>, modes: Modes) -> Self {
        Self { first_modes: (number, Arc::new(modes)), ..Self::default() }
    }

    /// Takes in the next record. Returns whose turn it is now.
    pub fn take(&mut self, number: SeqNum, entry: &Entry) -> Option<Id> {
        self.upto = Some(number);
        let id = entry.id;
        let caller = match &entry.event {
            Event::Init(init) => init.caller.as_ref().map(|caller| caller.id),
            Event::End { caller, .. } => caller.map(|(caller, _)| caller),
            _ => None,
        };
        for id in [Some(id), caller].into_iter().flatten() {
            if let Some(Call { pin: Some((_, behind)), .. }) = self.calls.get_mut(&id) {
                behind.get_or_insert(number);
            }
        }
        match (&entry.event, self.calls.get_mut(&id)) {
            (Event::Init(init), _) => _ = self.add(id, number, entry.at, init),
            (Event::Pin(pin), _) => {
                let call = self.add(id, SeqNum::from_raw(pin.number), pin.at, &pin.init);
                if call.stuck.is_none() && pin.stuck.is_some() {
                    call.waits = Some(Waiting { what: String::new(), since: entry.at });
                }
                (call.init.owner, call.stuck, call.queued) = (pin.init.owner, pin.stuck.clone(), false);
                (call.pin, call.pinned_at) = (Some((number, None)), entry.at);
            }
            (Event::End { queue, .. }, _) => return self.end(id, *queue),
            (Event::Take { owner }, Some(call)) => call.init.owner = *owner,
            (Event::Retry { version, .. }, Some(call)) => {
                (call.init.owner, call.init.version, call.stuck, call.waits) = (WorkerId::NOBODY, *version, None, None);
            }
            (Event::Beat(beat), _) => self.beat(beat),
            (Event::Mode { before, after }, _) => {
                if self.changes.is_empty() {
                    self.first_modes.1 = Arc::new(before.clone());
                }
                self.changes.push((number, Arc::new(after.clone())));
                self.quiet = None;
            }
            _ => {}
        }
        None
    }

    fn add(&mut self, id: Id, number: SeqNum, at: u64, init: &Init) -> &mut Call {
        self.calls.entry(id).or_insert_with(|| {
            let queue = init.queue();
            if let Some(queue) = queue {
                self.turns.entry(queue).or_default().insert(number, id);
            }
            if let Some(caller) = init.caller.as_ref().filter(|caller| caller.waits) {
                self.callees.entry(caller.id).or_default().insert(id);
            }
            let init = Init { input: String::new(), ..init.clone() };
            Call { number, at, init, queue, waits: None, pinned_at: at, queued: false, stuck: None, pin: None }
        })
    }

    /// The modes of now, and the record that set them.
    pub fn modes(&self) -> (Option<SeqNum>, Arc<Modes>) {
        self.changes.last().map_or_else(|| self.first_modes.clone(), |(at, modes)| (Some(*at), Arc::clone(modes)))
    }

    /// The modes as of a record that it has met.
    pub fn modes_at(&self, number: SeqNum) -> Arc<Modes> {
        Arc::clone(self.changes.iter().rfind(|(at, _)| *at < number).map_or(&self.first_modes.1, |(_, modes)| modes))
    }

    /// The record that began the switches under way.
    pub fn switch(&self) -> Option<SeqNum> {
        let (number, modes) = self.modes();
        number.filter(|_| modes.is_switching())
    }

    /// A number below which all is that was written under the modes before the switch, once no more will be.
    pub fn quiet_since(&mut self) -> Option<SeqNum> {
        let switch = self.switch()?;
        if self.quiet.is_none() && self.calls.values().all(|call| call.anchor() > switch) {
            self.quiet = self.upto;
        }
        self.quiet
    }

    /// The number below which nothing is needed of the log but by [`Index::oldest`]: all that is there can go into the store.
    pub fn settled(&self) -> Option<SeqNum> {
        planted_bug!(FoldsAll => return self.upto);
        let needed = |call: &Call| match call.pin {
            Some((_, behind)) => behind,
            None => Some(call.number),
        };
        self.calls.values().filter_map(needed).min().into_iter().chain(self.upto).min()
    }

    /// The first record that a worker which starts now must find.
    pub fn oldest(&self) -> Option<SeqNum> {
        planted_bug!(TrimsPins => {
            return self.calls.values().filter(|call| call.pin.is_none()).map(Call::anchor).chain(self.upto).min()
        });
        planted_bug!(TrimsToFloor => return self.calls.values().map(Call::anchor).chain([SeqNum::MAX]).min());
        self.calls.values().map(Call::anchor).chain(self.upto).min()
    }

    /// The one before it that has its key, or waits for it.
    pub fn before(&self, call: &Call) -> Option<Id> {
        let turns = self.turns.get(&call.queue?)?;
        turns.range(..call.number).next_back().map(|(_, id)| *id)
    }

    /// Whether an invocation waits for its key, and the one that has it waits, by some way, for the invocation.
    pub fn is_circle(&self, id: Id) -> bool {
        let waiter = |id: &Id| {
            let caller = self.calls.get(id)?.init.caller.as_ref();
            caller.filter(|caller| caller.waits).map(|caller| caller.id)
        };
        let (Some(first), Some(before)) = (waiter(&id), self.calls.get(&id).and_then(|call| self.before(call))) else {
            return false;
        };
        // Another than its callers can wait for one only where it, or one above it, has a key.
        let mut above = std::iter::successors(Some(first), waiter);
        planted_bug!(OnlyCallers => return above.any(|id| id == before));
        if !above.any(|id| self.calls.get(&id).is_some_and(|call| call.init.key.is_some())) {
            return false;
        }
        let (mut seen, mut open) = (HashSet::new(), vec![before]);
        while let Some(next) = open.pop() {
            if next == id {
                return true;
            }
            if seen.insert(next) {
                open.extend(self.callees.get(&next).into_iter().flatten());
                open.extend(self.calls.get(&next).and_then(|call| self.before(call)));
            }
        }
        false
    }

    fn end(&mut self, id: Id, queue: Option<(u128, u64)>) -> Option<Id> {
        let call = self.calls.remove(&id);
        self.callees.remove(&id);
        if let Some(caller) = call.as_ref().and_then(|call| call.init.caller.as_ref())
            && let Some(callees) = self.callees.get_mut(&caller.id)
        {
            callees.remove(&id);
        }
        // Its first record may be trimmed.
        let named = queue.map(|(queue, number)| (queue, SeqNum::from_raw(number)));
        let (queue, number) = call.and_then(|call| Some((call.queue?, call.number))).or(named)?;
        let turns = self.turns.get_mut(&queue)?;
        turns.remove(&number);
        let next = turns.range(number..).next().map(|(_, id)| *id);
        if turns.is_empty() {
            self.turns.remove(&queue);
        }
        self.calls.get_mut(&next?)?.queued = true;
        // One that waited, too, may have ended before its turn.
        next.filter(|next| self.has_turn(*next))
    }

    fn beat(&mut self, beat: &Beat) {
        self.workers.retain(|_, worker| {
            let beats = worker.others.entry(beat.worker).or_default();
            *beats += 1;
            *beats < GONE_AFTER && !beat.alone
        });
        self.workers.insert(beat.worker, Worker { serves: beat.serves.clone(), others: HashMap::new() });
        for (id, waits) in &beat.waits {
            if let Some(call) = self.calls.get_mut(id).filter(|call| call.stuck.is_none()) {
                call.waits = Some(waits.clone());
            }
        }
    }

    pub fn call(&self, id: Id) -> Option<&Call> {
        self.calls.get(&id)
    }

    pub fn calls(&self) -> impl ExactSizeIterator<Item = (&Id, &Call)> {
        self.calls.iter()
    }

    pub fn workers(&self) -> usize {
        self.workers.len()
    }

    /// Whether an invocation has its key, or needs none.
    pub fn has_turn(&self, id: Id) -> bool {
        self.calls.get(&id).is_some_and(|call| self.before(call).is_none())
    }

    /// Whether a worker is the one that collects garbage.
    pub fn is_first(&self, worker: WorkerId) -> bool {
        self.workers.keys().next() == Some(&worker)
    }

    /// The worker that is to run an invocation: its current one, as long as that is alive; else one that serves the
    /// function. All workers choose the same.
    pub fn owner(&self, id: Id, call: &Call) -> Option<WorkerId> {
        let Init { function, version, owner, .. } = &call.init;
        if self.workers.get(owner).is_some_and(|owner| owner.serves(function, *version)) {
            return Some(*owner);
        }
        self.server(id, function, *version)
    }

    /// One that serves a function.
    pub fn server(&self, id: Id, function: &str, version: u32) -> Option<WorkerId> {
        let servers = self.workers.iter().filter(|(_, worker)| worker.serves(function, version)).map(|(id, _)| *id);
        servers.max_by_key(|worker| hash(&[&id.to_string(), &worker.0.to_string()]))
    }

    /// The newest version of a function that some worker serves.
    pub fn newest(&self, function: &str) -> Option<u32> {
        let served = self.workers.values().flat_map(|worker| &worker.serves);
        served.filter(|(name, _)| name == function).map(|(_, version)| *version).max()
    }
}
