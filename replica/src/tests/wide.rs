//! Members of several shards of one wide color, with a simulated owner and leaders, checked against a model of the
//! whole log. Each member's answers, and the client's merged result, must agree with the model.

use std::collections::VecDeque;

use flexlog_protocol::api::RequestId;
use proptest::prelude::*;

use super::*;

const COLOR: Color = Color::new(Position(5), true, 9).unwrap();
const SUBSCRIPTION: RequestId = 1;
const TRIM: RequestId = 2;
const LONG: u64 = 1_000_000_000;

/// A bug of the members, planted in their inputs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// Numbers of this shard are treated as settled on all shards.
    OwnNumbersMoveStable,
    /// A forward search does not stop at the stable mark.
    ReadsBeyondStable,
}

/// Numbers in flight to a leader.
#[derive(Clone, Copy)]
struct Grant {
    first: SeqNum,
    count: u32,
    /// `None`: they become a hole.
    token: Option<Token>,
}

/// An assigned number.
struct AssignedNumber {
    shard: usize,
    /// `None` for a hole.
    record: Option<Record>,
    settled: bool,
}

/// The store reads either when it gets the fetch or when it answers.
enum Read {
    Asked(Fetch),
    Found(Input),
}

/// Shards are independent, so all use the ids of [`Harness`].
struct Shard {
    member: Harness,
    // Its leader.
    epoch: u32,
    log: Vec<Arc<Entry>>,
    queue: VecDeque<Grant>,
    ended: Epoch,
    trims: Vec<SeqNum>,
    report: Option<SealReport>,
    // Its client.
    session: SessionId,
    seq: u64,
    fetches: VecDeque<Read>,
    tails: Vec<u64>,
    delivered: SeqNum,
    received: Vec<SeqNum>,
}

#[derive(Clone, Copy, Debug)]
enum Question {
    Read(SeqNum),
    Next(SeqNum),
    Prev(SeqNum),
}

struct ReadRequest {
    question: Question,
    may_wait: bool,
    /// The tail at the time of the request.
    tail: SeqNum,
    answers: Vec<Option<Answer>>,
}

struct World {
    shards: Vec<Shard>,
    assigned: BTreeMap<SeqNum, AssignedNumber>,
    tail: SeqNum,
    /// Each epoch's end, and the next epoch.
    ends: Vec<(SeqNum, Epoch)>,
    /// The highest requested trim.
    trimmed: Option<SeqNum>,
    asked: BTreeMap<RequestId, ReadRequest>,
    draw: u64,
    bug: Option<Bug>,
}

impl Shard {
    fn new() -> Self {
        Self {
            member: Harness::fresh(),
            epoch: 0,
            log: vec![],
            queue: VecDeque::new(),
            ended: Epoch(1),
            trims: vec![],
            report: None,
            session: SessionId::default(),
            seq: 0,
            fetches: VecDeque::new(),
            tails: vec![],
            delivered: SeqNum::MIN,
            received: vec![],
        }
    }
}

impl World {
    fn new(shards: usize, draw: u64) -> Self {
        let mut world = Self {
            shards: (0..shards).map(|_| Shard::new()).collect(),
            assigned: BTreeMap::new(),
            tail: SeqNum::first_of(Epoch(1)),
            ends: vec![],
            trimmed: None,
            asked: BTreeMap::new(),
            draw,
            bug: None,
        };
        for at in 0..shards {
            world.take_over(at);
            let nonce = Uuid::from_u128(99);
            world.write(at, Body::OpenSession { nonce });
            let lsn = Lsn(world.shards[at].log.len() as u64);
            world.shards[at].session = SessionId { epoch: Epoch(1), lsn };
            world.commit(at);
            world.subscribe(at);
        }
        world
    }

    fn draw(&mut self) -> u64 {
        self.draw = self.draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.draw >> 33
    }

    /// The stable mark: all numbers below it are settled on all shards.
    fn stable(&self) -> SeqNum {
        self.assigned.iter().find(|(_, assigned)| !assigned.settled).map_or(self.tail, |(n, _)| *n)
    }

    fn own(&self, at: usize) -> impl DoubleEndedIterator<Item = SeqNum> {
        let own = self.assigned.iter().filter(move |(_, assigned)| assigned.shard == at && assigned.record.is_some());
        own.map(|(n, _)| *n)
    }

    fn send_input(&mut self, at: usize, input: Input) {
        let outputs = self.shards[at].member.step(input);
        self.apply_outputs(at, outputs);
    }

    fn apply_outputs(&mut self, at: usize, outputs: Vec<Output>) {
        for mut fetch in std::mem::take(&mut self.shards[at].member.fetches) {
            if !fetch.is_backward {
                fetch.query.max_records = fetch.query.max_records.min(3);
                if self.bug == Some(Bug::ReadsBeyondStable) && fetch.query.upto > fetch.query.from.above() {
                    fetch.query.upto = SeqNum::MAX;
                }
            }
            let at_once = self.draw().is_multiple_of(2);
            let shard = &mut self.shards[at];
            shard.fetches.push_back(if at_once {
                Read::Found(shard.member.read_store(&fetch))
            } else {
                Read::Asked(fetch)
            });
        }
        for output in outputs {
            let shard = &mut self.shards[at];
            match output {
                Output::Trim { upto, .. } => shard.member.records.retain(|(_, n), _| *n > upto),
                Output::ToLeader(LeaderEnvelope { message, .. }) => match message {
                    ToLeader::TailAsk { ask, .. } => shard.tails.push(ask),
                    ToLeader::Trim { upto, .. } => shard.trims.push(upto),
                    ToLeader::Sealed(report) => shard.report = Some(*report),
                    _ => {}
                },
                Output::Answer { answer, .. } => self.check_answer(at, answer),
                other => panic!("{other:?}"),
            }
        }
    }

    fn leader(&mut self, at: usize, message: ToMember) {
        self.send_input(at, Input::Leader(LeaderEnvelope { leader: leader(self.shards[at].epoch), message }));
    }

    /// Makes a member's writes durable.
    fn sync(&mut self, at: usize) {
        let member = &mut self.shards[at].member;
        let is_recovery_write =
            |it: &Persist| matches!(it, Persist::Copy { .. } | Persist::Repair { .. } | Persist::Truncate { .. });
        assert!(!member.written.iter().any(is_recovery_write), "no member catches up in this test");
        let outputs = member.sync();
        self.apply_outputs(at, outputs);
    }

    fn write(&mut self, at: usize, body: Body) {
        let shard = &mut self.shards[at];
        let entry = Entry { lsn: Lsn(shard.log.len() as u64 + 1), epoch: Epoch(shard.epoch), body };
        let entry = Arc::new(entry);
        shard.log.push(Arc::clone(&entry));
        self.leader(at, ToMember::Entries { entries: vec![entry], commit: Lsn(0) });
    }

    /// The leader writes a requested trim, or else its next grant.
    fn write_one(&mut self, at: usize) {
        if let Some(upto) = self.shards[at].trims.pop() {
            return self.write(at, Body::Trim { color: COLOR, upto });
        }
        let Some(Grant { first, count, token }) = self.shards[at].queue.pop_front() else { return };
        if self.shards[at].ended < first.epoch() {
            self.shards[at].ended = first.epoch();
            let (end, next) = *self.ends.iter().find(|(_, next)| *next == first.epoch()).unwrap();
            self.write(at, Body::EpochEnd { color: COLOR, end, next });
        }
        self.write(
            at,
            match token {
                Some(token) => Body::Assign(vec![Assign::one(token, COLOR, first, count)]),
                None => Body::Hole { color: COLOR, first, count },
            },
        );
    }

    fn commit(&mut self, at: usize) {
        self.sync(at);
        for entry in &self.shards[at].log {
            let numbers = match &entry.body {
                Body::Assign(assigns) => assigns.iter().map(|a| (a.first, a.count())).collect(),
                Body::Hole { first, count, .. } => vec![(*first, *count)],
                _ => vec![],
            };
            for n in numbers.iter().flat_map(|(first, count)| (0..*count).map(|i| first.plus(i).unwrap())) {
                self.assigned.get_mut(&n).unwrap().settled = true;
            }
        }
        let commit = Lsn(self.shards[at].log.len() as u64);
        self.leader(at, ToMember::Entries { entries: vec![], commit });
        assert_eq!(self.shards[at].member.replica.commit(), commit);
        if self.bug == Some(Bug::OwnNumbersMoveStable) {
            let last = self.own(at).rfind(|n| self.assigned[n].settled);
            let upto = last.map(|last| (COLOR, last.above())).into_iter().collect();
            self.leader(at, ToMember::Stable { upto, commit: Lsn(0) });
        }
    }

    fn grant(&mut self, at: usize, token: Option<Token>, records: Vec<Option<Record>>) {
        let first = self.tail;
        let count = records.len() as u32;
        for (i, record) in records.into_iter().enumerate() {
            self.assigned.insert(first.plus(i as u32).unwrap(), AssignedNumber { shard: at, record, settled: false });
        }
        self.tail = first.plus(count).unwrap();
        self.shards[at].queue.push_back(Grant { first, count, token });
    }

    fn append(&mut self, at: usize, count: u32) {
        let shard = &mut self.shards[at];
        shard.seq += 1;
        let session = shard.session;
        let seq = shard.seq;
        let token = Token { shard: SHARD, session, seq };
        let records: Vec<_> = (0..count).map(|i| Record::new(format!("{at}/{seq}/{i}")).unwrap()).collect();
        let append = Arc::new(Append::new(token, COLOR, None, records.clone()).unwrap());
        let request = AppendRequest { shard: token.shard, session, low: 1, members: vec![ME], appends: vec![append] };
        self.send_input(at, Input::Append { from: CLIENT, request: Arc::new(request) });
        self.sync(at);
        self.grant(at, Some(token), records.into_iter().map(Some).collect());
    }

    fn settle(&mut self, at: usize) {
        let upto = self.stable();
        self.leader(at, ToMember::Stable { upto: vec![(COLOR, upto)], commit: Lsn(0) });
    }

    fn new_epoch(&mut self, skip: u32) {
        let next = Epoch(self.tail.epoch().0 + skip);
        self.ends.push((self.tail, next));
        self.tail = SeqNum::first_of(next);
    }

    fn answer_tails(&mut self, at: usize) {
        let after = Lsn(self.shards[at].log.len() as u64);
        for ask in std::mem::take(&mut self.shards[at].tails) {
            let tail = self.tail;
            self.leader(at, ToMember::Tail { ask, tail, after });
        }
    }

    fn fetch(&mut self, at: usize) {
        match self.shards[at].fetches.pop_front() {
            Some(Read::Asked(fetch)) => self.send_input(at, self.shards[at].member.read_store(&fetch)),
            Some(Read::Found(input)) => self.send_input(at, input),
            None => {}
        }
    }

    fn subscribe(&mut self, at: usize) {
        let from = self.shards[at].delivered;
        let request = Request::Subscribe { id: SUBSCRIPTION, color: COLOR, tag: None, from, credit: 1 << 22 };
        self.send_input(at, Input::Request { from: CLIENT, request });
    }

    /// A number near an assigned one.
    fn near(&mut self) -> SeqNum {
        let draw = self.draw() as usize;
        let assigned = self.assigned.keys().nth(draw % (self.assigned.len() + 1)).copied().unwrap_or(self.tail);
        SeqNum::from_raw(assigned.to_raw() + self.draw() % 3)
    }

    fn ask(&mut self, kind: u32) {
        let n = self.near();
        let may_wait = !self.draw().is_multiple_of(3);
        self.ask_for(kind, n, may_wait);
    }

    fn ask_for(&mut self, kind: u32, n: SeqNum, may_wait: bool) -> RequestId {
        let id = 10 + self.asked.len() as u64;
        let color = COLOR;
        let tag = None;
        let wait_micros = if may_wait { LONG } else { 0 };
        let (question, request) = match kind % 3 {
            0 => (Question::Read(n), Request::Read { id, color, number: n, wait_micros }),
            1 => (Question::Next(n), Request::ReadNext { id, color, tag, from: n, wait_micros }),
            _ => (Question::Prev(n), Request::ReadPrev { id, color, tag, upto: n, wait_micros }),
        };
        let answers = vec![None; self.shards.len()];
        self.asked.insert(id, ReadRequest { question, may_wait, tail: self.tail, answers });
        for at in 0..self.shards.len() {
            self.send_input(at, Input::Request { from: CLIENT, request: request.clone() });
        }
        id
    }

    fn trim(&mut self) {
        let upto = self.near();
        if upto < self.stable() {
            self.trimmed = self.trimmed.max(Some(upto));
            for at in 0..self.shards.len() {
                let request = Request::Trim { id: TRIM, color: COLOR, upto };
                self.send_input(at, Input::Request { from: CLIENT, request });
            }
        }
    }

    /// Crashes the member, which loses all writes that are not durable, and restarts it under a new leader.
    fn restart(&mut self, at: usize) {
        let shard = &mut self.shards[at];
        shard.member = std::mem::replace(&mut shard.member, Harness::fresh()).restart();
        shard.fetches.clear();
        shard.tails.clear();
        let lost = shard.log.split_off(shard.member.entries.len());
        self.take_over(at);
        // No log loses durable entries here, so reads may also run before the new leader's first commit.
        self.shards[at].member.replica.readers.is_confirmed = true;
        for entry in lost {
            self.write(at, entry.body.clone());
        }
        self.subscribe(at);
    }

    /// A new leader seals the member, and continues from its report.
    fn take_over(&mut self, at: usize) {
        self.shards[at].epoch += 1;
        self.leader(at, ToMember::Seal);
        self.sync(at);
        let report = self.shards[at].report.take().expect("a sealed member sends a report");
        let shard = &mut self.shards[at];
        shard.tails.retain(|ask| *ask == 0);
        shard.log.truncate(report.last.1.0 as usize);
        if let Some(end) = report.colors.iter().find(|end| end.color == COLOR) {
            assert!(end.stable <= self.stable());
            let committed = self.shards[at].log.iter().filter(|entry| entry.lsn <= report.commit);
            let mut numbers: Vec<SeqNum> = committed
                .flat_map(|entry| match &entry.body {
                    Body::Assign(assigns) => assigns.iter().map(|a| (a.first, a.count())).collect(),
                    Body::Hole { first, count, .. } => vec![(*first, *count)],
                    _ => vec![],
                })
                .flat_map(|(first, count)| (0..count).map(move |i| first.plus(i).unwrap()))
                .filter(|n| *n >= end.stable)
                .collect();
            numbers.sort_unstable();
            let own = end.own.iter().flat_map(|range| (0..range.count).map(|i| range.first.plus(i).unwrap()));
            assert_eq!(own.collect::<Vec<_>>(), numbers);
        }
        let members = vec![ME];
        self.write(at, Body::NewView(View { number: ViewNumber(1), members }));
    }

    fn step(&mut self, op: u8, shard: u8, x: u32) {
        let at = usize::from(shard) % self.shards.len();
        match op {
            0..=19 => self.append(at, 1 + x % 3),
            20..=24 => self.grant(at, None, (0..=x % 3).map(|_| None).collect()),
            25..=39 => self.write_one(at),
            40..=49 => self.commit(at),
            50..=59 => self.settle(at),
            60..=61 => self.new_epoch(1 + x % 2),
            62..=67 => self.answer_tails(at),
            68..=79 => self.fetch(at),
            80..=91 => self.ask(x),
            92..=93 => self.trim(),
            94..=95 => {
                self.send_input(at, Input::CheckpointWanted);
                self.sync(at);
            }
            96 => self.take_over(at),
            _ => self.restart(at),
        }
    }

    /// Delivers all messages, then checks that every request was answered and every record delivered.
    fn finish(&mut self) {
        for _ in 0..2 {
            for at in 0..self.shards.len() {
                while !self.shards[at].queue.is_empty() || !self.shards[at].trims.is_empty() {
                    self.write_one(at);
                }
                self.commit(at);
            }
            for at in 0..self.shards.len() {
                self.settle(at);
                while !self.shards[at].fetches.is_empty() || !self.shards[at].tails.is_empty() {
                    self.answer_tails(at);
                    self.fetch(at);
                }
            }
        }
        assert_eq!(self.stable(), self.tail);
        for (at, shard) in self.shards.iter().enumerate() {
            let last = shard.log.iter().rev().find_map(|entry| match &entry.body {
                Body::Trim { upto, .. } => Some(*upto),
                _ => None,
            });
            assert!(last <= self.trimmed);
            assert_eq!(shard.delivered, self.tail, "shard {at} delivers up to the stable mark");
            let missing = self.own(at).find(|n| Some(*n) > self.trimmed && !shard.received.contains(n));
            assert_eq!(missing, None, "shard {at} delivers all of its records");
        }
        for asked in self.asked.values() {
            self.check_merged(asked);
        }
    }

    /// Checks a member's answer against the model.
    fn check_answer(&mut self, at: usize, answer: Answer) {
        let stable = self.stable();
        let is_own = |n: SeqNum, record: &Record| {
            let assigned = &self.assigned[&n];
            assert!(n < stable && assigned.settled, "{n} was returned before it and all lower numbers were settled");
            assert_eq!((assigned.shard, assigned.record.as_ref()), (at, Some(record)));
        };
        let id = match &answer {
            Answer::Record { id, .. } | Answer::Trimmed { id, .. } | Answer::NotYet { id, .. } => *id,
            Answer::Hole { id } | Answer::NothingBefore { id } | Answer::Elsewhere { id } => *id,
            Answer::Delivered { id, records, upto, .. } => {
                assert_eq!(*id, SUBSCRIPTION);
                assert!(*upto <= stable, "{upto} is not settled");
                records.to_records().iter().for_each(|(n, record)| is_own(*n, record));
                let numbers: Vec<SeqNum> = records.to_records().iter().map(|(n, _)| *n).collect();
                let from = self.shards[at].delivered;
                let expected: Vec<SeqNum> = self.own(at).filter(|n| (from..*upto).contains(n)).collect();
                assert_eq!(numbers, expected, "from {from} up to {upto}");
                self.shards[at].delivered = *upto;
                self.shards[at].received.extend(numbers);
                return;
            }
            Answer::Appended(_) | Answer::SessionOpened { .. } | Answer::TrimDone { .. } => return,
            other => panic!("{other:?}"),
        };
        if let Answer::Trimmed { point, .. } = answer {
            assert!(Some(point) <= self.trimmed, "{point} was not trimmed");
            if id == SUBSCRIPTION {
                assert!(point >= self.shards[at].delivered);
                self.shards[at].delivered = point.above();
                return;
            }
        }
        let asked = &self.asked[&id];
        // This shard's records that the answer must not skip.
        let first = |from: SeqNum| self.own(at).find(|n| *n >= from);
        let last = |upto: SeqNum| self.own(at).rfind(|n| *n <= upto && *n < asked.tail);
        match (asked.question, &answer) {
            (Question::Read(n), Answer::Record { number, record, .. }) => {
                is_own(*number, record);
                assert_eq!(*number, n);
            }
            (Question::Read(n), Answer::Elsewhere { .. }) => {
                assert!(n < stable && first(n) != Some(n), "{n} is unsettled or on this shard");
            }
            (Question::Read(n), Answer::Hole { .. }) => {
                assert!(
                    n < stable && self.assigned.get(&n).is_none_or(|assigned| assigned.record.is_none()),
                    "{n} is not a hole"
                );
            }
            (Question::Read(n) | Question::Next(n), Answer::Trimmed { point, .. }) => assert!(n <= *point),
            (Question::Read(n), Answer::NotYet { tail, .. }) => {
                assert!(*tail >= asked.tail && (n >= *tail || !asked.may_wait), "{n} is below {tail}");
            }
            (Question::Next(from), Answer::Record { number, record, .. }) => {
                is_own(*number, record);
                assert_eq!(Some(*number), first(from), "wrong next record from {from}");
            }
            (Question::Next(from), Answer::NotYet { tail, .. }) => {
                assert!(*tail <= self.tail && (*tail >= asked.tail || !asked.may_wait));
                assert!(first(from).is_none_or(|n| n >= *tail), "a record in {from}..{tail} was skipped");
            }
            (Question::Prev(upto), Answer::Record { number, record, .. }) => {
                is_own(*number, record);
                assert!(*number <= upto && last(upto) <= Some(*number), "the last record up to {upto} is not {number}");
            }
            (Question::Prev(upto), Answer::NothingBefore { .. }) => assert_eq!(last(upto), None, "up to {upto}"),
            (Question::Prev(upto), Answer::Trimmed { point, .. }) => assert!(last(upto) <= Some(*point)),
            (Question::Prev(_), Answer::NotYet { .. }) => assert!(!asked.may_wait),
            (question, answer) => panic!("{question:?} is answered with {answer:?}"),
        }
        let answers = &mut self.asked.get_mut(&id).unwrap().answers[at];
        assert_eq!(answers.replace(answer), None, "a request is answered only once");
    }

    /// Checks the merged answers of all shards, if all have answered.
    fn check_merged(&self, asked: &ReadRequest) {
        let Some(answers) = asked.answers.iter().cloned().collect::<Option<Vec<_>>>() else { return };
        if answers.iter().any(|answer| matches!(answer, Answer::Trimmed { .. })) {
            return;
        }
        let mut numbers: Vec<SeqNum> = answers
            .iter()
            .filter_map(|answer| match answer {
                Answer::Record { number, .. } => Some(*number),
                _ => None,
            })
            .collect();
        numbers.sort_unstable();
        let records = || self.assigned.iter().filter(|(_, assigned)| assigned.record.is_some()).map(|(n, _)| *n);
        let below = answers.iter().filter_map(|answer| match answer {
            Answer::NotYet { tail, .. } => Some(*tail),
            _ => None,
        });
        let not_yet_tail = below.min();
        match asked.question {
            Question::Read(n) => match numbers.as_slice() {
                [found] => assert_eq!(*found, n),
                [] => assert!(not_yet_tail.is_some() || !records().any(|other| other == n), "{n} is lost"),
                more => panic!("{n} is on {} shards", more.len()),
            },
            Question::Next(from) => {
                if let Some(first) = numbers.first().filter(|first| not_yet_tail.is_none_or(|tail| tail > **first)) {
                    assert_eq!(records().find(|n| *n >= from), Some(*first), "from {from}");
                }
            }
            Question::Prev(upto) if not_yet_tail.is_none() => {
                let last = records().rfind(|n| *n <= upto && *n < asked.tail);
                assert!(numbers.last().copied() >= last, "{last:?}, the last record up to {upto}, is lost");
            }
            Question::Prev(_) => {}
        }
    }
}

fn walk(shards: usize, seed: u64, steps: &[(u8, u8, u32)], bug: Option<Bug>) {
    let mut world = World { bug, ..World::new(shards, seed) };
    for (op, shard, x) in steps {
        world.step(*op, *shard, *x);
    }
    world.finish();
}

proptest! {
    #[test]
    fn the_answers_of_all_shards_match_the_model(
        shards in 2usize..4, seed: u64, steps in prop::collection::vec((0u8..100, any::<u8>(), any::<u32>()), 1..300),
    ) {
        walk(shards, seed, &steps, None);
    }
}

/// The number of walks, out of 40, that detect a planted bug.
fn detections(bug: Bug) -> usize {
    let found = (0..40u64).filter(|seed| {
        let mut draw = *seed;
        let mut next = || {
            draw = draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(99);
            draw >> 33
        };
        let steps: Vec<_> = (0..300).map(|_| ((next() % 100) as u8, next() as u8, next() as u32)).collect();
        std::panic::catch_unwind(|| walk(3, *seed, &steps, Some(bug))).is_err()
    });
    found.count()
}

#[test]
fn planted_bugs_are_detected() {
    for bug in [Bug::OwnNumbersMoveStable, Bug::ReadsBeyondStable] {
        let found = detections(bug);
        assert!(found > 5, "{bug:?} is detected by {found} of 40 walks");
    }
}

#[test]
fn a_leader_is_asked_once_to_watch_a_color_in_use() {
    let mut world = World::new(1, 0);
    assert_eq!(std::mem::take(&mut world.shards[0].tails), [0]);
    world.append(0, 1);
    assert_eq!(world.shards[0].tails, [], "the leader was already asked");
    world.take_over(0);
    assert_eq!(std::mem::take(&mut world.shards[0].tails), [0], "the new leader is asked again");
    world.commit(0);
    world.settle(0);
    world.append(0, 1);
    world.take_over(0);
    assert_eq!(world.shards[0].tails, [], "the stable mark is already known");
}

#[test]
fn a_new_leader_is_asked_to_watch_the_color_of_a_read_that_has_its_tail() {
    let mut world = World::new(2, 0);
    world.send_input(0, Input::Request { from: CLIENT, request: Request::Unsubscribe { id: SUBSCRIPTION } });
    world.append(1, 1);
    world.write_one(1);
    let id = world.ask_for(0, n(1, 0), true);
    world.answer_tails(0);
    assert_eq!(world.asked[&id].answers[0], None, "the read waits for the stable mark");
    world.take_over(0);
    assert_eq!(world.shards[0].tails, [0]);
}

#[test]
fn a_watched_color_is_reported_even_without_numbers() {
    let mut world = World::new(2, 0);
    world.append(1, 2);
    world.write_one(1);
    world.commit(1);
    world.settle(0);
    world.leader(0, ToMember::Seal);
    let report = world.shards[0].report.take().unwrap();
    let end = &report.colors[0];
    assert_eq!((end.color, end.end, end.closed, end.stable), (COLOR, SeqNum::MIN, false, n(1, 2)));
    assert_eq!(end.own, []);
}

#[test]
fn stable_waits_for_the_announced_commit() {
    let mut world = World::new(1, 0);
    world.append(0, 1);
    world.write_one(0);
    let commit = Lsn(world.shards[0].log.len() as u64);
    world.assigned.values_mut().for_each(|assigned| assigned.settled = true);
    world.leader(0, ToMember::Entries { entries: vec![], commit });
    world.settle(0);
    assert_eq!(world.shards[0].member.replica.stable(COLOR), SeqNum::MIN, "the entry is not durable here");
    world.commit(0);
    assert_eq!(world.shards[0].member.replica.stable(COLOR), n(1, 1));
}

#[test]
fn a_read_without_a_wait_reports_how_far_the_shard_was_searched() {
    let mut world = World::new(2, 0);
    for at in 0..2 {
        world.append(at, 1);
        world.write_one(at);
    }
    world.commit(1);
    world.settle(1);
    let id = world.ask_for(1, n(1, 0), false);
    world.answer_tails(1);
    assert_eq!(world.asked[&id].answers[1], Some(Answer::NotYet { id, tail: n(1, 0) }));
    world.commit(0);
    world.settle(1);
    let id = world.ask_for(1, n(1, 0), false);
    world.fetch(1);
    world.fetch(1);
    let found = &world.asked[&id].answers[1];
    assert!(matches!(found, Some(Answer::Record { number, .. }) if *number == n(1, 1)), "{found:?}");
}
