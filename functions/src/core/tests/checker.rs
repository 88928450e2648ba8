//! The invariants of every run. Each write has one place in the order, its number or its version. Applied to a map in
//! that order, the writes explain all unlogged reads. All attempts of a call see the same answers.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};

use flexlog_protocol::SeqNum;

use crate::core::journal::BARRIER;
use crate::core::leftovers::{HELD, UNREAD};
use crate::core::record::{Entry, Event, Id};
use crate::core::sim::World;

type WriteOrder = (SeqNum, u32);

#[derive(Default)]
struct Trace {
    reads: Vec<((String, String), SeqNum, Option<String>)>,
    writes: Vec<((Id, u32), WriteOrder)>,
    seen: Vec<((Id, String), String)>,
}

thread_local!(static TRACE: RefCell<Trace> = RefCell::default());

pub fn read(table: &str, key: &str, cursor: SeqNum, value: Option<&str>) {
    TRACE.with_borrow_mut(|trace| {
        trace.reads.push(((table.to_owned(), key.to_owned()), cursor, value.map(str::to_owned)))
    });
}

pub fn write(id: Id, position: u32, version: WriteOrder) {
    TRACE.with_borrow_mut(|trace| trace.writes.push(((id, position), version)));
}

/// Records what an attempt observed at a place in its program.
pub fn observe(id: Id, place: &str, what: impl std::fmt::Debug) {
    TRACE.with_borrow_mut(|trace| trace.seen.push(((id, place.to_owned()), format!("{what:?}"))));
}

/// Checks the trace since the last check. A call that was `repaired` may repeat operations, with other answers.
pub fn check(world: &World, repaired: &[Id]) -> Result<(), String> {
    let Trace { reads, mut writes, seen } = TRACE.take();
    world.violation().map_or(Ok(()), Err)?;
    let mut appended = HashSet::new();
    if let Some(twice) = world.foreign().0.into_iter().find(|payload| !appended.insert(payload.clone())) {
        return Err(format!("H10: {twice:?} was appended twice"));
    }
    let mut values: HashMap<_, BTreeMap<WriteOrder, _>> = HashMap::new();
    for (table, key, cell) in world.puts() {
        values.entry((table, key)).or_default().insert(cell.version, cell.value);
    }
    let (mut ends, mut answered) = (Vec::new(), HashSet::new());
    for (number, payload) in world.log() {
        let Entry { id, event, .. } = Entry::of(&payload)?;
        let position = match event {
            Event::Write { position, table, key, value, .. } => {
                // The cells of leftovers are no operation of a function. The scripts check each message instead.
                if table != HELD && table != UNREAD {
                    writes.push(((id, position), (number, 0)));
                }
                values.entry((table, key)).or_default().insert((number, 0), value);
                None
            }
            Event::Step { position, .. } => (position != BARRIER).then_some((id, position)),
            Event::Init(init) => init.caller.map(|caller| (caller.id, caller.position)),
            Event::End { answer, .. } => {
                ends.push(((id, ()), answer));
                None
            }
            Event::Pin(pin) if pin.stuck.is_some() && !repaired.contains(&id) => {
                return Err(format!("{id} is stuck: {:?}", pin.stuck));
            }
            _ => None,
        };
        if position.is_some_and(|at| !repaired.contains(&at.0) && !answered.insert(at)) {
            return Err(format!("H2: {position:?} is in the log again at {number}"));
        }
    }
    for (key, cursor, value) in reads {
        let newest = values.get(&key).and_then(|values| values.range(..=(cursor, 0)).next_back()?.1.clone());
        if newest != value {
            return Err(format!("H4: {key:?} was read as {value:?} at {cursor}, and was {newest:?}"));
        }
    }
    check_unique("H3: seen", seen, repaired).and(check_unique("H9: written", writes, repaired)).and(check_unique(
        "H9: ended",
        ends,
        repaired,
    ))
}

fn check_unique<K: Ord + std::fmt::Debug, V: PartialEq + std::fmt::Debug>(
    what: &str,
    all: Vec<((Id, K), V)>,
    repaired: &[Id],
) -> Result<(), String> {
    let mut first = BTreeMap::new();
    let differs =
        all.iter().find(|(key, value)| !repaired.contains(&key.0) && *first.entry(key).or_insert(value) != value);
    differs.map_or(Ok(()), |(key, value)| Err(format!("{what}: {key:?} as {:?} and as {value:?}", first[key])))
}
