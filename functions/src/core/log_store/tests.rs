//! Workers that lag, commit late and lose their caches, against a store that knows nothing of copies and trims.

use std::collections::BTreeMap;

use bytes::Bytes;
use flexlog_planted::{is_planted, plant};
use flexlog_protocol::SeqNum;
use flexlog_testkit::{Seeded, rounds};

use super::{Cached, Cells, Changes, Commit, Entry, Failed, Head, Mark, Sizes, State, Value, full_key};
use crate::planted::Bug;

const SIZES: Sizes = Sizes { slack: 64, step: 100 };

impl Cells for BTreeMap<String, Cached> {
    fn find(&self, key: &str) -> Result<Option<Cached>, Failed> {
        Ok(self.get(key).cloned())
    }

    fn replace(&mut self, key: &str, before: Option<&Cached>, after: Option<&Cached>) -> Result<(), Failed> {
        assert_eq!(self.remove(key).as_ref(), before);
        self.extend(after.map(|after| (key.to_owned(), after.clone())));
        Ok(())
    }
}

#[derive(Default)]
struct Worker {
    state: State,
    cells: BTreeMap<String, Cached>,
    planned: Option<Commit>,
}

impl Worker {
    fn compaction(&self, sizes: Sizes) -> Commit {
        let mut oldest: Vec<_> = self.cells.iter().collect();
        oldest.sort_by_key(|(_, cached)| cached.home.offset);
        self.state.compaction(oldest.into_iter().map(|(key, cached)| Ok((key.clone(), cached.clone()))), sizes).unwrap()
    }

    fn apply(&mut self, payload: &Bytes) -> Option<Vec<bool>> {
        let entry = Entry::decode(self.state.next(), payload).unwrap();
        self.state.apply(&mut self.cells, &entry).unwrap()
    }
}

fn head_of(commit: &Commit) -> Head {
    Head::Commit { floor: commit.floor, start: commit.start, parts: Vec::new() }
}

fn record(head: &Head, changes: &Changes) -> Bytes {
    head.encode(1, &changes.encode().unwrap()).unwrap()
}

#[derive(Clone, Default)]
struct Model {
    floor: u64,
    cells: BTreeMap<String, Value>,
}

impl Model {
    fn put(&mut self, (key, value): (String, Value)) -> bool {
        let is_newer = self.cells.get(&key).is_none_or(|before| before.version < value.version);
        if is_newer {
            self.cells.insert(key, value);
        }
        is_newer
    }
}

#[derive(Default)]
struct Log {
    /// Each record, the model after it, and the outcomes of its puts.
    records: Vec<(Bytes, Model, Vec<bool>)>,
    model: Model,
    last_commit: Option<u64>,
    start: Mark,
}

impl Log {
    fn append(&mut self, head: &Head, changes: Changes) {
        let payload = record(head, &changes);
        let model = &mut self.model;
        let outcomes = changes.puts.into_iter().map(|put| put.1.version.0 >= model.floor && model.put(put)).collect();
        for cell in changes.advanced {
            model.put(cell);
        }
        model.cells.retain(|key, value| !changes.removals.contains(&(key.clone(), value.version)));
        if let Head::Commit { floor, start, .. } = *head {
            model.floor = floor;
            self.start = start;
            self.last_commit = Some(self.records.len() as u64);
        }
        self.records.push((payload, self.model.clone(), outcomes));
    }

    fn wipe(&self, worker: &mut Worker) {
        worker.cells.clear();
        worker.state = self.last_commit.map_or_else(State::default, |commit| State::replaying(commit, self.start));
    }

    fn deliver(&self, worker: &mut Worker, count: u64) -> Result<(), String> {
        if Some(worker.state.next().to_raw()) <= self.start.commit {
            self.wipe(worker);
        }
        let next = worker.state.next().to_raw() as usize;
        for (payload, model, expected) in self.records[next..].iter().take(count as usize) {
            if worker.apply(payload).is_some_and(|outcomes| outcomes != *expected) {
                return Err(format!("wrong outcomes at {:?}", worker.state));
            }
            let cells = worker.cells.iter().map(|(key, cached)| (key, &cached.value));
            if worker.state.is_whole() && !(cells.eq(&model.cells) && worker.state.generation.floor == model.floor) {
                return Err(format!("{:?} instead of {:?}", worker.cells, model.cells));
            }
        }
        Ok(())
    }
}

/// Cells with few versions around the floor, so that many are late or tie.
fn draw_cells(seeded: &mut Seeded, floor: u64) -> Vec<(String, Value)> {
    let mut draw = || {
        let json = (seeded.below(3) > 0).then(|| seeded.below(1000).to_string());
        let version = ((floor + seeded.below(3)).saturating_sub(1), 0);
        (seeded.below(8).to_string(), Value { json, version, expires: 0 })
    };
    vec![draw(), draw()]
}

fn run(seed: u64) -> Result<(), String> {
    let mut seeded = Seeded::new(seed);
    let mut log = Log::default();
    let mut workers: [Worker; 3] = Default::default();
    for _ in 0..500 {
        let worker = &mut workers[seeded.below(3) as usize];
        let floor = worker.state.generation.floor;
        match seeded.below(16) {
            0 => log.wipe(worker),
            1 | 2 => log.append(&Head::Puts, Changes { puts: draw_cells(&mut seeded, floor), ..Changes::default() }),
            3 if worker.state.is_whole() => {
                let values = worker.cells.iter().map(|(key, cached)| (key, &cached.value));
                let obsolete = values.filter(|(_, value)| value.json.is_none() && value.version.0 <= floor);
                let removals = obsolete.map(|(key, value)| (key.clone(), value.version)).collect();
                let changes = Changes { advanced: draw_cells(&mut seeded, floor), removals, ..Changes::default() };
                worker.planned = Some(Commit { floor: floor + 1, ..worker.state.commit(changes) });
            }
            4..=6 if worker.state.is_whole() => {
                worker.planned = Some(worker.compaction(Sizes { slack: 0, ..SIZES }));
            }
            7..=10 => {
                if let Some(commit) = worker.planned.take()
                    && (commit.after == log.last_commit || is_planted(Bug::CommitsLate))
                {
                    log.append(&head_of(&commit), commit.changes);
                }
            }
            _ => log.deliver(worker, 1 + seeded.below(40))?,
        }
    }
    Ok(())
}

#[test]
fn every_whole_cache_equals_the_model() {
    for seed in 0..rounds(500) as u64 {
        assert_eq!(run(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn the_planted_bugs_are_found() {
    if flexlog_planted::check_build().is_err() {
        return;
    }
    for bug in [Bug::CommitsLate, Bug::CopyLosesTie, Bug::ReplayForgetsFloor] {
        plant(Some(bug));
        assert!((0..2000).any(|seed| run(seed).is_err()), "{bug:?}");
    }
    plant(None::<Bug>);
}

#[test]
fn the_log_and_the_copying_are_proportional_to_the_cells() {
    let sizes = Sizes { step: 2000, ..SIZES };
    for (keys, hot) in [(30, 1), (30, 30), (300, 1), (300, 300)] {
        let mut worker = Worker::default();
        let mut seeded = Seeded::new(keys);
        let mut written = 0;
        for nth in 0..6 * keys {
            let key = if nth < keys { nth } else { seeded.below(hot) };
            let puts = vec![(key.to_string(), Value { json: Some("7".repeat(200)), version: (nth, 0), expires: 0 })];
            let payload = record(&Head::Puts, &Changes { puts, ..Changes::default() });
            written += payload.len() as u64;
            worker.apply(&payload);
            while worker.state.needs_compaction(sizes) {
                let untrimmed = worker.state.start.offset;
                let commit = worker.compaction(sizes);
                worker.apply(&record(&head_of(&commit), &commit.changes));
                assert!(worker.state.offset - untrimmed <= 3 * worker.state.live, "{:?}", worker.state);
                assert!(worker.state.offset <= 5 * written, "{:?} after {written} bytes", worker.state);
            }
        }
        assert!(worker.state.start.offset > 0);
    }
}

#[test]
fn records_keep_their_bytes() {
    let value = Value { json: Some("7".to_owned()), version: (8, 9), expires: 10 };
    let changes = Changes {
        puts: vec![(full_key("t", "k"), value)],
        removals: vec![(full_key("", ""), (11, 12))],
        ..Changes::default()
    };
    let head = Head::Commit { floor: 2, start: Mark { commit: Some(3), floor: 4, offset: 5 }, parts: vec![6] };
    let golden = Bytes::from_static(
        b"\0fs\x01\x01\x02\x02\x01\x03\x04\x05\x01\x06\x00\x01\x041:tk\x01\x017\x08\x09\x0a\x00\x01\x020:\x0b\x0c",
    );
    assert_eq!(record(&head, &changes), golden);
    let decode = |bytes: &'static [u8]| Entry::decode(SeqNum::MIN, &Bytes::from_static(bytes));
    assert_eq!(decode(b"hello").unwrap().nonce, Entry::FOREIGN);
    assert!(decode(b"\0fs\x02").is_err_and(|why| why.0.contains("upgrade")));
    assert!(decode(b"\0fs\x01").is_err_and(|why| why.0.contains("damaged")));
}
