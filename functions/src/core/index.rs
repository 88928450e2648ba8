//! The state that all workers share: the unfinished calls, their queues, the live workers, modes and settings.
//!
//! It follows from the records with the index tag alone, in their order. So all workers agree, each as of the record
//! that it has read up to.

mod deadlock;
mod gates;
mod workers;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;

pub(super) use self::gates::Admission;
use self::gates::Gates;
use self::workers::Workers;
use super::limits::{self, Gate, Numbered, Pass};
use super::modes::Modes;
use super::record::{Beat, Entry, Event, Id, Init, Parked, Pin, Waiting, WorkerId, queue_of};
use super::settings::Space;
use super::triggers::dead_letter::{DEAD_LETTER, Policy, SEEDS_VERSION};

/// An unfinished call.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// The number and the time of its first record.
    pub number: SeqNum,
    pub at: u64,
    /// With its current owner and version, and without its input.
    pub init: Init,
    queue: Option<u128>,
    /// See [`Pin::entered`].
    entered: Vec<SeqNum>,
    /// As its owner last reported.
    pub waits: Option<Waiting>,
    /// The time of its anchor.
    pub pinned_at: u64,
    /// An older call with its key ended after its anchor.
    pub was_queued: bool,
    /// Why it is stuck.
    pub stuck: Option<String>,
    /// Its last [`Event::Pin`], and the first record of its journal after that.
    pub pin: Option<(SeqNum, Option<SeqNum>)>,
    /// See [`Pin::snapshot`].
    snapshot: u64,
    /// See [`Pin::has_messages`].
    has_messages: bool,
    /// See [`Parked::until`]. Any record after the pin resets it.
    pub parked_until: Option<u64>,
}

impl Call {
    /// Its last pin, if it is parked.
    pub fn parked_pin(&self) -> Option<Pin> {
        Some(Pin {
            parked: Some(Parked { until: self.parked_until?, waiting: self.waits.clone()? }),
            number: self.number.to_raw(),
            at: self.at,
            init: self.init.clone(),
            stuck: None,
            stack: None,
            has_messages: self.has_messages,
            snapshot: self.snapshot,
            entered: self.entered.iter().map(|number| number.to_raw()).collect(),
        })
    }

    /// Its last pin, or else its first record. Its journal is read from there on.
    pub fn anchor(&self) -> SeqNum {
        self.pin.map_or(self.number, |(pin, _)| pin)
    }

    /// The gates in whose queues it is, and the numbers at which it joined them.
    fn memberships(&self) -> impl Iterator<Item = (&Gate, SeqNum)> {
        let joined = self.init.options.gates.iter().zip(self.entered.iter().copied());
        joined.filter(|(gate, _)| !(gate.is_rate && self.is_admitted()))
    }

    /// Whether it has passed all of its gates.
    fn is_admitted(&self) -> bool {
        self.entered.len() > self.init.options.gates.len()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The last record that was applied.
    pub upto: Option<SeqNum>,
    /// A call may have lost its owner since this was last reset.
    pub may_have_orphans: bool,
    /// Boxed, because a third of the tree's slots are empty.
    calls: BTreeMap<Id, Box<Call>>,
    /// The parked calls that [`Index::take_due`] has not returned, by [`Call::parked_until`].
    timers: BTreeSet<(u64, Id)>,
    /// The calls that were parked until the last record.
    unparked: Vec<Id>,
    /// The queue of each key. The first call holds it.
    turns: HashMap<u128, BTreeMap<SeqNum, Id>>,
    /// The calls that each call waits for.
    callees: HashMap<Id, HashSet<Id>>,
    gates: Gates,
    workers: Workers,
    /// The modes before its first record, and the record that set them.
    first_modes: (Option<SeqNum>, Arc<Modes>),
    /// Each change since.
    mode_changes: Vec<(SeqNum, Arc<Modes>)>,
    /// Since this number no call has had older modes than the last.
    quiet: Option<SeqNum>,
    /// Each setting, and the record that set it.
    settings: BTreeMap<String, (SeqNum, String)>,
    limits: HashMap<String, Vec<Numbered>>,
    /// By the name of the consumer's setting.
    dead_letters: BTreeMap<String, Policy>,
    /// The reads and writes of the tables in the mode `auto`.
    usage: HashMap<String, (u64, u64)>,
}

impl Index {
    /// An index that begins after a trim, with the modes from the store. If those are newer, it will meet the record
    /// that has the earlier ones.
    pub fn after_trim(number: Option<SeqNum>, modes: Modes) -> Self {
        Self { first_modes: (number, Arc::new(modes)), ..Self::default() }
    }

    /// Applies the next record. Returns the call that gets its key by it.
    pub fn apply(&mut self, number: SeqNum, entry: &Entry) -> Option<Id> {
        self.upto = Some(number);
        let id = entry.id;
        let caller = match &entry.event {
            Event::Init(init) => init.caller.as_ref().map(|caller| caller.id),
            Event::End { caller, .. } => caller.map(|(caller, _)| caller),
            _ => None,
        };
        self.unparked.clear();
        for id in [Some(id), caller].into_iter().flatten() {
            let Some(call) = self.calls.get_mut(&id) else { continue };
            if let Some((_, after_pin)) = &mut call.pin {
                after_pin.get_or_insert(number);
            }
            planted_bug!(StaysParked => continue);
            if let Some(until) = call.parked_until.take() {
                self.timers.remove(&(until, id));
                self.unparked.push(id);
            }
        }
        match (&entry.event, self.calls.get_mut(&id)) {
            (Event::Init(init), _) => {
                let init = Init { input: String::new(), ..init.clone() };
                self.add(id, Pin::first(number, entry.at, init));
            }
            (Event::Pin(pin), _) => self.on_pin(id, pin, number, entry.at),
            (Event::End { queue, .. }, _) => return self.end(id, *queue),
            (Event::Take { owner, version }, Some(call)) => {
                call.init.assign(*owner, *version);
                self.may_have_orphans |= !self.workers.has_owner(&call.init);
            }
            (Event::Retry { version, .. }, Some(call)) => {
                call.init.assign(WorkerId::NOBODY, Some(*version));
                call.stuck = None;
                call.waits = None;
                self.may_have_orphans = true;
            }
            (Event::Admitted { gate, passes }, _) => self.on_admitted(id, (*gate).into(), passes, number, entry.at),
            (Event::Beat(beat), _) => self.on_beat(beat, entry.at),
            (Event::Mode { before, after }, _) => {
                if self.mode_changes.is_empty() {
                    self.first_modes.1 = Arc::new(before.clone());
                }
                self.mode_changes.push((number, Arc::new(after.clone())));
                self.quiet = None;
            }
            (Event::Set { space: Space::Settings, name, value }, _) => self.set(name, number, value.clone()),
            _ => {}
        }
        None
    }

    fn add(&mut self, id: Id, Pin { number, at, init, entered, snapshot, parked, .. }: Pin) -> &mut Call {
        self.may_have_orphans |= parked.is_none() && !self.workers.has_owner(&init);
        self.calls.entry(id).or_insert_with(|| {
            let number = SeqNum::from_raw(number);
            let queue = init.queue();
            if let Some(queue) = queue {
                self.turns.entry(queue).or_default().insert(number, id);
            }
            if let Some(caller) = init.caller.as_ref().filter(|caller| caller.waits) {
                self.callees.entry(caller.id).or_default().insert(id);
            }
            let entered = entered.into_iter().map(SeqNum::from_raw).collect();
            let (waits, stuck, pin, parked_until) = Default::default();
            let call = Call {
                number,
                at,
                init,
                queue,
                entered,
                waits,
                pinned_at: at,
                was_queued: false,
                stuck,
                pin,
                snapshot,
                has_messages: false,
                parked_until,
            };
            call.memberships().for_each(|(gate, number)| self.gates.join(gate, number, id));
            Box::new(call)
        })
    }

    fn on_pin(&mut self, id: Id, pin: &Pin, number: SeqNum, at: u64) {
        let call = self.add(id, pin.clone());
        if call.stuck.is_none() && pin.stuck.is_some() {
            call.waits = Some(Waiting::new("", at));
        }
        call.init.owner = pin.init.owner;
        call.stuck.clone_from(&pin.stuck);
        call.was_queued = false;
        call.pin = Some((number, None));
        call.pinned_at = at;
        call.snapshot = pin.snapshot;
        call.has_messages = pin.has_messages;
        if let Some(Parked { until, waiting }) = &pin.parked {
            call.parked_until = Some(*until);
            call.waits = Some(waiting.clone());
            self.timers.insert((*until, id));
        }
    }

    /// The calls that were parked until the last record. That may have ended them, or parked them again.
    pub fn take_unparked(&mut self) -> Vec<Id> {
        std::mem::take(&mut self.unparked)
    }

    /// The next parked call with a sleep that ends by this time.
    pub fn take_due(&mut self, time: u64) -> Option<Id> {
        if self.timers.first()?.0 > time {
            return None;
        }
        self.timers.pop_first().map(|(_, id)| id)
    }

    fn on_admitted(&mut self, id: Id, gate: usize, passes: &[Pass], number: SeqNum, at: u64) {
        for pass in passes {
            self.gates.add_pass(pass.queue, number, at..at + pass.period);
        }
        let Some(call) = self.calls.get_mut(&id).filter(|call| call.entered.len() == gate) else { return };
        match call.init.options.gates.get(gate) {
            Some(next) => self.gates.join(next, number, id),
            None => {
                let rates = call.memberships().filter(|(gate, _)| gate.is_rate);
                rates.for_each(|(rate, joined)| self.gates.leave(rate, joined));
            }
        }
        call.entered.push(number);
    }

    fn end(&mut self, id: Id, queue: Option<(u128, u64)>) -> Option<Id> {
        let call = self.calls.remove(&id);
        self.callees.remove(&id);
        if let Some(call) = &call {
            call.memberships().for_each(|(gate, number)| self.gates.leave(gate, number));
            if let Some(callees) = call.init.caller.as_ref().and_then(|caller| self.callees.get_mut(&caller.id)) {
                callees.remove(&id);
            }
        }
        // The record names the queue too, since the call's first record may be trimmed.
        let named = queue.map(|(queue, number)| (queue, SeqNum::from_raw(number)));
        let (queue, number) = call.and_then(|call| Some((call.queue?, call.number))).or(named)?;
        let turns = self.turns.get_mut(&queue)?;
        turns.remove(&number);
        let next = turns.range(number..).next().map(|(_, id)| *id);
        if turns.is_empty() {
            self.turns.remove(&queue);
        }
        self.calls.get_mut(&next?)?.was_queued = true;
        // The call may have ended before its own turn.
        next.filter(|next| self.has_turn(*next))
    }

    fn on_beat(&mut self, beat: &Beat, at: u64) {
        self.may_have_orphans |= self.workers.on_beat(beat);
        self.gates.expire(at);
        for (id, waits) in &beat.waits {
            if let Some(call) =
                self.calls.get_mut(id).filter(|call| call.stuck.is_none() && call.parked_until.is_none())
            {
                call.waits = Some(waits.clone());
            }
        }
        for (table, reads, writes) in &beat.usage {
            let usage = self.usage.entry(table.clone()).or_default();
            *usage = (usage.0 + reads, usage.1 + writes);
        }
    }

    /// Changes a setting, unless a later record already has.
    pub fn set(&mut self, name: &str, number: SeqNum, value: Option<String>) {
        if self.settings.get(name).is_some_and(|(known, _)| *known >= number) {
            return;
        }
        if let Some(function) = name.strip_prefix(limits::PREFIX) {
            match &value {
                Some(json) => self.limits.insert(function.to_owned(), limits::parse(json)),
                None => self.limits.remove(function),
            };
            let quotas = self.limits.iter().flat_map(|(function, list)| limits::quotas(list, function));
            self.gates.set_quotas(quotas.collect());
        }
        match value.as_deref().and_then(|json| Policy::parse(name, json)) {
            Some(policy) => self.dead_letters.insert(name.to_owned(), policy),
            None => self.dead_letters.remove(name),
        };
        match value {
            Some(value) => self.settings.insert(name.to_owned(), (number, value)),
            None => self.settings.remove(name),
        };
    }

    /// The settings whose names begin with `prefix`.
    pub fn settings(&self, prefix: &str) -> Vec<(String, String)> {
        let from = self.settings.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix));
        from.map(|(name, (_, value))| (name.clone(), value.clone())).collect()
    }

    pub fn setting_count(&self) -> usize {
        self.settings.len()
    }

    pub fn limits(&self, function: &str) -> Option<Vec<Numbered>> {
        self.limits.get(function).cloned()
    }

    pub fn dead_letter_policy(&self, call: Id) -> Option<&Policy> {
        self.dead_letters.values().find(|policy| policy.ids.contains(&call))
    }

    pub fn usage(&self, table: &str) -> (u64, u64) {
        self.usage.get(table).copied().unwrap_or_default()
    }

    /// Counts a pass of a rate limit that the store has.
    pub fn restore_pass(&mut self, queue: u128, number: SeqNum, time: std::ops::Range<u64>) {
        self.gates.add_pass(queue, number, time);
    }

    /// The calls that have moved up at a gate since this was last called.
    pub fn take_moved_up(&mut self) -> Vec<Id> {
        std::mem::take(&mut self.gates.moved_up)
    }

    /// Whether a call may pass the gate whose queue it joined at `number`.
    pub(super) fn admission(&self, gate: &Gate, number: SeqNum, now: u64) -> Admission {
        self.gates.admission(gate, number, now)
    }

    /// The passes that a call with these gates uses up when it begins.
    pub(super) fn passes(&self, gates: &[Gate]) -> Vec<Pass> {
        gates.iter().filter_map(|gate| Some(Pass { queue: gate.queue, period: self.gates.period(gate)? })).collect()
    }

    /// The gate at which a call waits for a slot.
    fn queued_at<'a>(&self, call: &'a Call) -> Option<&'a Gate> {
        let (gate, number) = call.memberships().last().filter(|_| !call.is_admitted())?;
        (!self.gates.is_at_front(gate, number)).then_some(gate)
    }

    /// Whether a call can do nothing until it gets its key or moves up at a gate. One in a cycle of slots must fail.
    pub fn is_queued(&self, id: Id) -> bool {
        self.call(id)
            .is_some_and(|call| self.before(call).is_some() || self.queued_at(call).is_some() && !self.is_deadlock(id))
    }

    /// If a call is queued at a gate, the calls that hold its slots, oldest first.
    pub fn slot_holders(&self, call: &Call) -> impl Iterator<Item = Id> {
        self.queued_at(call).map(|gate| gate.queue).into_iter().flat_map(|queue| self.gates.holders(queue))
    }

    /// The current modes, and the record that set them.
    pub fn modes(&self) -> (Option<SeqNum>, Arc<Modes>) {
        let last = self.mode_changes.last();
        last.map_or_else(|| self.first_modes.clone(), |(at, modes)| (Some(*at), Arc::clone(modes)))
    }

    /// The modes as of a record that was applied.
    pub fn modes_at(&self, number: SeqNum) -> Arc<Modes> {
        let change = self.mode_changes.iter().rfind(|(at, _)| *at < number);
        Arc::clone(change.map_or(&self.first_modes.1, |(_, modes)| modes))
    }

    /// The record that began the switches in progress.
    pub fn switch(&self) -> Option<SeqNum> {
        let (number, modes) = self.modes();
        number.filter(|_| modes.is_switching())
    }

    /// Once no call has the modes from before the switch: a number above everything that was written under them.
    pub fn quiet_since(&mut self) -> Option<SeqNum> {
        let switch = self.switch()?;
        if self.quiet.is_none() && self.calls.values().all(|call| call.anchor() > switch) {
            self.quiet = self.upto;
        }
        self.quiet
    }

    /// A number at or below every read point, so that all writes below it can move into the store.
    pub fn settled(&self) -> Option<SeqNum> {
        planted_bug!(FoldsAll => return self.upto);
        let needed = |call: &Call| match call.pin {
            Some((_, after_pin)) => after_pin,
            None => Some(call.number),
        };
        self.calls().filter_map(|(_, call)| needed(call)).min().into_iter().chain(self.upto).min()
    }

    /// The first record that a new worker must find in the log.
    pub fn oldest(&self) -> Option<SeqNum> {
        planted_bug!(TrimsPins => {
            let unpinned = self.calls.values().filter(|call| call.pin.is_none());
            return unpinned.map(|call| call.anchor()).chain(self.upto).min()
        });
        planted_bug!(TrimsToFloor => return self.calls.values().map(|call| call.anchor()).chain([SeqNum::MAX]).min());
        self.calls.values().map(|call| call.anchor()).chain(self.upto).min()
    }

    /// The call directly ahead of this one in the queue of its key.
    pub fn before(&self, call: &Call) -> Option<Id> {
        let turns = self.turns.get(&call.queue?)?;
        turns.range(..call.number).next_back().map(|(_, id)| *id)
    }

    /// The call that holds this one's key, unless it does itself.
    pub fn key_holder(&self, call: &Call) -> Option<Id> {
        self.turns.get(&call.queue?)?.range(..call.number).next().map(|(_, id)| *id)
    }

    /// The oldest unfinished call of a function with this key.
    pub fn oldest_with_key(&self, function: &str, key: &str) -> Option<Id> {
        let mut queued = self.turns.get(&queue_of(function, key))?.values().copied();
        queued.find(|id| self.call(*id).is_some_and(|call| call.init.function == function))
    }

    /// The calls that a call waits for.
    pub fn callees(&self, id: Id) -> impl Iterator<Item = Id> {
        self.callees.get(&id).into_iter().flatten().copied()
    }

    pub fn call(&self, id: Id) -> Option<&Call> {
        self.calls.get(&id).map(|call| &**call)
    }

    pub fn calls(&self) -> impl ExactSizeIterator<Item = (&Id, &Call)> {
        self.calls.iter().map(|(id, call)| (id, &**call))
    }

    pub fn calls_in(&self, ids: std::ops::RangeInclusive<Id>) -> impl Iterator<Item = (&Id, &Call)> {
        self.calls.range(ids).map(|(id, call)| (id, &**call))
    }

    pub fn workers(&self) -> usize {
        self.workers.count()
    }

    /// Whether all live workers can read the records of [seeded](super::record::Options::is_seeded) calls.
    pub fn reads_seeded_calls(&self) -> bool {
        self.workers.all_serve(DEAD_LETTER, SEEDS_VERSION)
    }

    /// Whether a call holds its key, or has none.
    pub fn has_turn(&self, id: Id) -> bool {
        self.calls.get(&id).is_some_and(|call| self.before(call).is_none())
    }

    /// Whether a worker is the one that does the background work.
    pub fn is_first(&self, worker: WorkerId) -> bool {
        self.workers.first() == Some(worker)
    }

    /// Whether the worker that last ran a call is alive and serves it.
    pub fn has_live_owner(&self, init: &Init) -> bool {
        self.workers.has_owner(init)
    }

    /// The worker that is to run a call: its owner while that is alive, or else one that serves it. All workers choose
    /// the same.
    pub fn owner(&self, id: Id, call: &Call) -> Option<WorkerId> {
        let init = &call.init;
        if self.workers.has_owner(init) {
            return Some(init.owner);
        }
        let version = if init.options.is_unbound { self.newest(&init.function)? } else { init.version };
        self.server(id, &init.function, version)
    }

    /// Whether a call has an [owner](Index::owner), without the cost of choosing one.
    pub fn is_served(&self, call: &Call) -> bool {
        self.workers.has_owner(&call.init) || self.workers.has_server(&call.init)
    }

    /// A worker that serves a function, and is not draining.
    pub fn server(&self, id: Id, function: &str, version: u32) -> Option<WorkerId> {
        self.workers.server(id, function, version)
    }

    /// The newest version of a function that such a worker serves.
    pub fn newest(&self, function: &str) -> Option<u32> {
        self.workers.newest(function)
    }
}
