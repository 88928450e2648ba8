//! A client workload for tests with faults, and the check of its history. Writers record the outcome of every append
//! (acknowledged, not appended, or unknown), subscribers follow the colors, and readers fetch acknowledged records.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_client::{AppendError, Client, Event, Pending, ReadOutcome, Record};
use flexlog_history::Operation;
use flexlog_protocol::SeqNum;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::history::{Done, check, missing, read_all};

/// The timeout of a client that gives up during a fault, and so leaves appends with unknown outcomes.
pub const HASTY: Duration = Duration::from_millis(700);

/// The clients of [`Load::spawn`].
pub struct Clients {
    /// A writer whose timeout outlasts any fault.
    pub patient: Client,
    /// The subscriber.
    pub subscriber: Client,
    /// The reader of single records and tails.
    pub reader: Client,
    /// A writer with a [short timeout](HASTY).
    pub hasty: Option<Client>,
    /// A writer that pipelines its appends. It needs its own client, since one failure also fails the later appends.
    pub pipelining: Option<Client>,
}

/// The history of one color so far.
#[derive(Default)]
struct History {
    done: Vec<Done>,
    /// The payloads of each append with an unknown outcome, and the tick at which it was sent.
    unknown: Vec<(Vec<String>, u64)>,
    /// The records delivered to each subscriber.
    delivered: Vec<Vec<(SeqNum, String)>>,
    highest: SeqNum,
    /// All operations with their times, for the linearizability check.
    seen: flexlog_history::History<String>,
}

/// A workload on a set of colors. Its tasks run on one thread.
pub struct Load {
    colors: BTreeMap<&'static str, RefCell<History>>,
    clock: Cell<u64>,
    is_stopped: Cell<bool>,
    /// The number of appends that failed with the promise that nothing was appended.
    pub not_appended: Cell<u64>,
}

impl Load {
    /// A workload on the colors with these names.
    pub fn new(names: impl Iterator<Item = &'static str>) -> Self {
        let colors = names.map(|name| (name, RefCell::default())).collect();
        Self { colors, clock: Cell::new(0), is_stopped: Cell::new(false), not_appended: Cell::new(0) }
    }

    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1)
    }

    /// Asks all tasks to finish.
    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// The number of acknowledged records of each color, in the order of their names.
    pub fn acknowledged(&self) -> Vec<usize> {
        self.colors.values().map(|history| history.borrow().done.len()).collect()
    }

    /// The acknowledged sequence numbers of a color.
    pub fn numbers(&self, name: &str) -> Vec<SeqNum> {
        self.colors[name].borrow().done.iter().map(|done| done.number).collect()
    }

    /// The number of appends with an unknown outcome.
    pub fn unknown(&self) -> usize {
        self.colors.values().map(|history| history.borrow().unknown.len()).sum()
    }

    /// Waits until every color has `by` more acknowledged records.
    pub async fn grow(&self, by: usize, patience: Duration) {
        let (before, begun) = (self.acknowledged(), Instant::now());
        while self.acknowledged().iter().zip(&before).any(|(now, before)| *now < before + by) {
            let now = self.acknowledged();
            assert!(
                begun.elapsed() < patience,
                "appends have stalled: {:?}",
                self.colors.keys().zip(now).collect::<Vec<_>>()
            );
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all subscribers have received the records that are acknowledged now.
    pub async fn until_read(&self, patience: Duration) {
        let begun = Instant::now();
        let wanted: Vec<_> = self.colors.iter().map(|(name, history)| (name, history.borrow().highest)).collect();
        for (name, highest) in wanted {
            let is_behind =
                |delivered: &Vec<(SeqNum, String)>| delivered.last().is_none_or(|(last, _)| *last < highest);
            while self.colors[name].borrow().delivered.iter().any(is_behind) {
                assert!(begun.elapsed() < patience, "a subscriber of {name} does not reach {highest}");
                sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Starts the tasks of all clients for a color of `width` shards, with `pace` between two appends of a writer.
    pub fn spawn(
        self: &Rc<Self>,
        tasks: &mut JoinSet<()>,
        clients: &Clients,
        name: &'static str,
        width: u32,
        pace: Duration,
    ) {
        // Pipelined appends keep their order only on one shard.
        if let Some(client) = &clients.pipelining
            && width == 1
        {
            tasks.spawn_local(Rc::clone(self).stream(client.clone(), name, 64, pace));
        }
        tasks.spawn_local(Rc::clone(self).write(clients.patient.clone(), name, 1, pace, true));
        if let Some(client) = &clients.hasty {
            tasks.spawn_local(Rc::clone(self).write(client.clone(), name, 3, 2 * pace, false));
        }
        tasks.spawn_local(Rc::clone(self).tail(clients.subscriber.clone(), name));
        tasks.spawn_local(Rc::clone(self).ask(clients.reader.clone(), name, 2 * pace));
    }

    /// Appends one record at a time with `append`, which returns `None` for an unknown outcome.
    pub async fn write_with(
        self: Rc<Self>,
        name: &'static str,
        pace: Duration,
        append: impl AsyncFn(&str) -> Option<SeqNum>,
    ) {
        while !self.is_stopped.get() {
            let sent = self.tick();
            let payload = format!("{name} external {sent}");
            let numbers = append(&payload).await.map(|number| number..number.plus(1).unwrap());
            self.record_outcome(name, vec![payload], sent, numbers);
            sleep(pace).await;
        }
    }

    /// Appends `batch` records at a time. With `is_patient`, an unknown outcome fails the test.
    pub async fn write(
        self: Rc<Self>,
        client: Client,
        name: &'static str,
        batch: usize,
        pace: Duration,
        is_patient: bool,
    ) {
        let log = loop {
            match client.existing_color(name).await {
                Ok(log) => break log,
                Err(error) => assert!(!is_patient, "{name}: {error}"),
            }
        };
        for i in 0.. {
            if self.is_stopped.get() {
                return;
            }
            let payloads: Vec<String> =
                (0..batch).map(|part| format!("{name} {batch} {is_patient} {i} {part}")).collect();
            let records: Vec<Record> = payloads.iter().map(|payload| Record::new(payload.clone()).unwrap()).collect();
            let sent = self.tick();
            let outcome = loop {
                match log.append_batch(records.clone()).await {
                    // The error promises that nothing was appended. If that is wrong, the retry shows as a duplicate.
                    Err(error) if !error.is_outcome_unknown() => {
                        assert!(!matches!(error, AppendError::Invalid { .. }), "{error}");
                        self.not_appended.set(self.not_appended.get() + 1);
                        if self.is_stopped.get() {
                            return;
                        }
                        sleep(Duration::from_millis(20)).await;
                    }
                    outcome => break outcome,
                }
            };
            if let Err(error) = &outcome {
                assert!(!is_patient, "{}: {error}", payloads[0]);
            }
            self.record_outcome(name, payloads, sent, outcome.ok());
            sleep(pace).await;
        }
    }

    /// Pipelines appends, with at most `ahead` in flight. After a failure, each later append still gets an outcome, and
    /// the stream continues.
    pub async fn stream(self: Rc<Self>, client: Client, name: &'static str, ahead: usize, pace: Duration) {
        let log = loop {
            if let Ok(log) = client.existing_color(name).await {
                break log;
            }
        };
        let mut open = VecDeque::new();
        for i in 0.. {
            while open.len() >= if self.is_stopped.get() { 1 } else { ahead } {
                let Some((payload, sent, pending)): Option<(String, u64, Pending)> = open.pop_front() else { break };
                match pending.await {
                    Err(error) if !error.is_outcome_unknown() => {
                        self.not_appended.set(self.not_appended.get() + 1);
                        let mut history = self.colors[name].borrow_mut();
                        history.seen.push(sent, self.tick(), Operation::Failed { records: vec![payload] });
                    }
                    outcome => {
                        let numbers = outcome.map(|number| number..number.plus(1).unwrap());
                        self.record_outcome(name, vec![payload], sent, numbers.ok());
                    }
                }
            }
            if self.is_stopped.get() {
                return;
            }
            let payload = format!("{name} stream {i}");
            self.colors[name].borrow_mut().seen.writes(0, payload.clone());
            let (sent, record) = (self.tick(), Record::new(payload.clone()).unwrap());
            match log.submit(record).await {
                Ok(pending) => open.push_back((payload, sent, pending)),
                Err(error) => assert!(!error.is_outcome_unknown(), "{error}"),
            }
            if i % 16 == 0 {
                sleep(pace).await;
            }
        }
    }

    /// Adds an append to the history, with its sequence numbers, or `None` for an unknown outcome.
    fn record_outcome(&self, name: &str, payloads: Vec<String>, sent: u64, outcome: Option<Range<SeqNum>>) {
        let mut history = self.colors[name].borrow_mut();
        match outcome {
            Some(numbers) => {
                let acknowledged = self.tick();
                let append = Operation::Append { first: numbers.start.to_raw(), records: payloads.clone() };
                history.seen.push(sent, acknowledged, append);
                for (payload, part) in payloads.into_iter().zip(0..) {
                    let number = numbers.start.plus(part).unwrap();
                    history.highest = history.highest.max(number);
                    history.done.push(Done { payload, number, sent, acknowledged });
                }
            }
            None => {
                history.seen.push_open(sent, Operation::Unanswered { records: payloads.clone() });
                history.unknown.push((payloads, sent));
            }
        }
    }

    /// Subscribes to a color from its beginning.
    pub async fn tail(self: Rc<Self>, client: Client, name: &'static str) {
        let log = loop {
            if let Ok(log) = client.existing_color(name).await {
                break log;
            }
        };
        let index = {
            let mut history = self.colors[name].borrow_mut();
            history.delivered.push(Vec::new());
            history.delivered.len() - 1
        };
        let mut from = SeqNum::MIN;
        while !self.is_stopped.get() {
            let mut events = log.subscribe(from);
            while !self.is_stopped.get() {
                // The timeout lets it notice that the load was stopped.
                let Ok(event) = timeout(Duration::from_millis(200), events.next()).await else { continue };
                match event {
                    Some(Ok(Event::Record { number, record })) => {
                        assert!(number >= from, "{name}: {number} is delivered though {from} was to be next");
                        from = number.plus(1).unwrap();
                        let payload = String::from_utf8(record.payload().to_vec()).unwrap();
                        let mut history = self.colors[name].borrow_mut();
                        let record = payload.clone();
                        history.seen.push(
                            self.tick(),
                            self.tick(),
                            Operation::Read { number: number.to_raw(), record },
                        );
                        history.delivered[index].push((number, payload));
                    }
                    Some(Ok(Event::Progress { upto })) => from = from.max(upto),
                    Some(Ok(Event::Trimmed { point })) => panic!("{name} is trimmed up to {point}"),
                    Some(Err(_)) | None => break,
                }
            }
        }
    }

    /// Repeatedly reads an acknowledged record and the tail.
    pub async fn ask(self: Rc<Self>, client: Client, name: &'static str, pace: Duration) {
        let log = loop {
            if let Ok(log) = client.existing_color(name).await {
                break log;
            }
        };
        let mut turn = 0_usize;
        while !self.is_stopped.get() {
            sleep(pace).await;
            turn = turn.wrapping_mul(31).wrapping_add(17);
            let (one, highest) = {
                let history = self.colors[name].borrow();
                // Every second read asks for the newest record.
                let index = if turn.is_multiple_of(2) {
                    history.done.len().wrapping_sub(1)
                } else {
                    turn % history.done.len().max(1)
                };
                (history.done.get(index).cloned(), history.highest)
            };
            let Some(one) = one else { continue };
            let (number, asked) = (one.number.to_raw(), self.tick());
            match log.read(one.number).await {
                Ok(ReadOutcome::Record(record)) => {
                    assert_eq!(record.payload().as_ref(), one.payload.as_bytes(), "{name}: {}", one.number);
                    let read = Operation::Read { number, record: one.payload };
                    self.colors[name].borrow_mut().seen.push(asked, self.tick(), read);
                }
                // The number is assigned but did not settle in time: another shard of the wide color is unreachable.
                Ok(ReadOutcome::NotYet { tail }) if tail > one.number && name.starts_with("wide") => {}
                Ok(other) => panic!("{name}: {one:?} was acknowledged, and a read says {other:?}"),
                Err(_) => {}
            }
            let asked = self.tick();
            if let Ok(tail) = log.tail().await {
                let tail_read = Operation::Tail { number: tail.to_raw() };
                self.colors[name].borrow_mut().seen.push(asked, self.tick(), tail_read);
                assert!(
                    tail > highest,
                    "{name}: {highest} was acknowledged before the tail was asked for, which is {tail}"
                );
            }
        }
    }

    /// Checks the whole history against the records that each of these clients reads now.
    pub async fn judge(&self, readers: &[Client]) {
        for (name, history) in &self.colors {
            let mut history = history.take();
            let read = read_all(&readers[0], name).await;
            for other in &readers[1..] {
                assert!(read_all(other, name).await.starts_with(&read), "{name}: two readers read different histories");
            }
            let mut numbers: BTreeMap<&str, Vec<SeqNum>> = BTreeMap::new();
            for (number, payload) in &read {
                numbers.entry(payload).or_default().push(*number);
            }
            if let Some((payload, numbers)) = numbers.iter().find(|(_, numbers)| numbers.len() > 1) {
                panic!("{name}: {payload} is there more than once: {numbers:?}");
            }
            // An append with an unknown outcome happened entirely or not at all, at any time after it was sent.
            for (payloads, sent) in std::mem::take(&mut history.unknown) {
                let found: Vec<SeqNum> =
                    payloads.iter().filter_map(|payload| Some(numbers.get(payload.as_str())?[0])).collect();
                assert!(
                    found.is_empty() || found.len() == payloads.len(),
                    "{name}: {payloads:?} is there in part: {found:?}"
                );
                for (payload, number) in payloads.into_iter().zip(found) {
                    history.done.push(Done { payload, number, sent, acknowledged: u64::MAX });
                }
            }
            let log = readers[0].existing_color(name).await.unwrap();
            let mut holes = Vec::new();
            for number in missing(&read) {
                if matches!(log.read(number).await.unwrap(), ReadOutcome::Hole) {
                    holes.push(number);
                }
            }
            if let Err(violation) = check(name, &history.done, &read, &holes) {
                panic!("{violation}");
            }
            for number in &holes {
                history.seen.push(self.tick(), self.tick(), Operation::Hole { number: number.to_raw() });
            }
            let all: Vec<(u64, String)> =
                read.iter().map(|(number, payload)| (number.to_raw(), payload.clone())).collect();
            let upto = all.last().map_or(0, |(number, _)| number + 1);
            history.seen.push(self.tick(), self.tick(), Operation::Range { from: 0, upto, records: all });
            if let Err(violation) = history.seen.check() {
                panic!("{name}: {violation}");
            }
            for delivered in &history.delivered {
                let same = delivered.iter().zip(&read).take_while(|(one, other)| one == other).count();
                assert!(
                    same == delivered.len(),
                    "{name}: a reader was delivered {:?} where {:?} is",
                    delivered.get(same),
                    read.get(same)
                );
            }
            let unique: BTreeSet<SeqNum> = read.iter().map(|(number, _)| *number).collect();
            assert_eq!(unique.len(), read.len());
        }
    }
}
