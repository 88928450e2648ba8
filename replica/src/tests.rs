//! Each test checks one rule against a replica's outputs. The tests simulate the leader and the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Appended, Failure, Request};
use flexlog_protocol::limits::{MAX_STAGED_BYTES, TOKEN_WINDOW};
use flexlog_protocol::media::{Query, Recovered};
use flexlog_protocol::peer::{LeaderEnvelope, PeerMessage, SealReport, Staged, ToLeader, ToMember};
use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::{
    Append, Assign, Body, Color, Condition, Entry, Epoch, Incarnation, Lsn, Position, Record, ReplicaId, SeqNum,
    SessionId, ShardId, Tag, Time, Token, View, ViewNumber,
};
use uuid::Uuid;

use crate::{ConnId, Damage, Fetch, Input, Output, Persist, Replica};

mod arbitrary;
mod backpressure;
mod clones;
mod conditions;
mod decisions;
mod fast_path;
mod forgetting;
mod joining;
mod learning;
mod missing_records;
mod order;
mod removed_records;
mod repair;
mod restart;
mod stats;
mod subscriptions;
mod transfers;
mod wide;

const ME: ReplicaId = ReplicaId(2);
const SHARD: ShardId = ShardId(1);
const COLOR: Color = Color(1);
const CLIENT: ConnId = ConnId(7);
const SECOND: u64 = 1_000_000;

fn leader(epoch: u32) -> Incarnation {
    Incarnation { position: Position(0), epoch: Epoch(epoch), uuid: Uuid::from_u128(epoch.into()) }
}

fn view(number: u32) -> View {
    View { number: ViewNumber(number), members: vec![ReplicaId(1), ME] }
}

fn n(epoch: u32, counter: u32) -> SeqNum {
    SeqNum::new(Epoch(epoch), counter)
}

/// A member, its store, and the leader that it follows.
struct Harness {
    replica: Replica,
    now: Time,
    /// Requested writes that are not durable yet.
    written: Vec<Persist>,
    durable: u64,
    staged: BTreeMap<Token, Arc<Append>>,
    records: BTreeMap<(Color, SeqNum), Record>,
    /// The records that cannot be read.
    damaged: BTreeSet<(Color, SeqNum)>,
    fetches: Vec<Fetch>,
    /// Whether the store keeps removed records, or discards them at once. Readers must not see a difference.
    keeps_removed: bool,
    tag_trims: BTreeMap<(Color, Tag), SeqNum>,
    /// Every append that was ever staged.
    appends: BTreeMap<Token, Arc<Append>>,
    entries: Vec<Arc<Entry>>,
    checkpoint: Option<(Lsn, Bytes)>,
    /// The commit that the store has persisted.
    committed: Lsn,
    fence: Option<Incarnation>,
    epoch: u32,
    lsn: u64,
}

impl Harness {
    /// A fresh member without a leader.
    fn fresh() -> Self {
        Self::from_recovered(Recovered::default())
    }

    fn from_recovered(recovered: Recovered) -> Self {
        let entries: Vec<Arc<Entry>> = recovered.entries.iter().cloned().map(Arc::new).collect();
        let fence = recovered.fence;
        let committed = recovered.committed;
        let checkpoint = recovered.checkpoint.clone();
        let lsn = entries.last().map_or(checkpoint.as_ref().map_or(0, |(lsn, _)| lsn.0), |entry| entry.lsn.0);
        let (replica, outputs) = Replica::restore(ME, SHARD, recovered).unwrap();
        let tag_trims = outputs.into_iter().filter_map(|output| match output {
            Output::TrimTag { color, tag, upto } => Some(((color, tag), upto)),
            _ => None,
        });
        Self {
            keeps_removed: false,
            tag_trims: tag_trims.collect(),
            replica,
            now: Time(0),
            written: vec![],
            durable: 0,
            staged: BTreeMap::new(),
            records: BTreeMap::new(),
            damaged: BTreeSet::new(),
            fetches: vec![],
            appends: BTreeMap::new(),
            entries,
            checkpoint,
            committed,
            fence,
            epoch: 0,
            lsn,
        }
    }

    /// A member that follows the leader of epoch 1, in a committed view, with a session opened by `CLIENT`.
    fn serving() -> (Self, SessionId) {
        let mut harness = Self::fresh();
        harness.seal(1);
        harness.commit(Body::NewView(view(1)));
        let session = harness.open_session(1);
        (harness, session)
    }

    fn step(&mut self, input: Input) -> Vec<Output> {
        let mut all = Vec::new();
        self.replica.handle(self.now, input, &mut all);
        let mut rest = Vec::new();
        for output in all {
            match output {
                Output::Persist(write) => self.written.push(write),
                Output::Fetch(fetch) | Output::Scan(fetch) => self.fetches.push(fetch),
                // This store has no summaries, no journal and no files.
                Output::Summarize { fallback, .. } => self.fetches.push(*fallback),
                Output::Journal(_) | Output::Remove { .. } | Output::Refill { .. } => {}
                Output::StartRefill { copy, ranges, .. } => {
                    rest.extend(self.step(Input::Refilled { copy, missing: ranges }));
                }
                Output::TrimTag { color, tag, upto } => {
                    self.tag_trims.insert((color, tag), upto);
                    self.discard_removed();
                }
                Output::Void { color, first, count } if !self.keeps_removed => {
                    let end = first.plus(count).unwrap();
                    self.records.retain(|(of, number), _| *of != color || *number < first || *number >= end);
                }
                Output::Void { .. } => {}
                other => rest.push(other),
            }
        }
        rest
    }

    /// Discards the records that are trimmed under all of their tags.
    fn discard_removed(&mut self) {
        let trims = &self.tag_trims;
        let is_trimmed =
            |color, number, tag: &Tag| trims.get(&(color, tag.clone())).is_some_and(|upto| number <= *upto);
        if !self.keeps_removed {
            self.records.retain(|(color, number), record| {
                record.tags().is_empty() || !record.tags().iter().all(|tag| is_trimmed(*color, *number, tag))
            });
        }
    }

    /// Makes all requested writes durable.
    fn sync(&mut self) -> Vec<Output> {
        for write in std::mem::take(&mut self.written) {
            self.durable += 1;
            match write {
                Persist::Stage(append) => {
                    self.appends.insert(append.token(), Arc::clone(&append));
                    self.staged.insert(append.token(), append);
                }
                Persist::Entry(entry) => {
                    if let Body::Assign(assigns) = &entry.body {
                        for (assign, (token, first)) in assigns.iter().flat_map(|a| a.each().map(move |e| (a, e))) {
                            let append = self.staged.remove(&token).unwrap();
                            for (i, record) in append.records().iter().enumerate() {
                                let number = first.plus(i as u32).unwrap();
                                self.records.insert((assign.color, number), record.clone());
                            }
                        }
                    }
                    self.entries.push(entry);
                }
                Persist::Fence(incarnation) => self.fence = Some(incarnation),
                Persist::Copy { color, first, records } => {
                    for (i, record) in records.into_iter().enumerate() {
                        self.records.insert((color, first.plus(i as u32).unwrap()), record);
                    }
                }
                Persist::Repair { color, number, record } => {
                    self.damaged.remove(&(color, number));
                    self.records.insert((color, number), record);
                }
                Persist::Truncate { upto, entries } => {
                    self.entries.retain(|entry| entry.lsn <= upto);
                    let assigns = entries.iter().flat_map(|entry| match &entry.body {
                        Body::Assign(assigns) => assigns.clone(),
                        _ => vec![],
                    });
                    for assign in assigns {
                        for (token, first) in assign.each() {
                            let numbers = (0..assign.records).map(|i| first.plus(i).unwrap());
                            let records = numbers.map(|n| self.records.remove(&(assign.color, n)).unwrap()).collect();
                            let condition = self.appends.get(&token).and_then(|append| append.condition().cloned());
                            let append = Append::new(token, assign.color, condition, records).unwrap();
                            self.staged.insert(token, Arc::new(append));
                        }
                    }
                }
                Persist::Commit(upto) => self.committed = upto,
                Persist::Checkpoint { upto, state } => self.checkpoint = Some((upto, state)),
            }
        }
        let upto = self.durable;
        self.step(Input::Durable { upto })
    }

    /// The store's current result for a fetch.
    fn read_store(&self, Fetch { id, query, tag, is_backward }: &Fetch) -> Input {
        let Query { color, from, upto, max_records, max_bytes, .. } = *query;
        let mut bytes = 0;
        let in_range = self.records.range((color, from)..(color, upto.max(from)));
        let in_range =
            in_range.filter(|(_, record)| tag.as_ref().is_none_or(|tag| record.has_tag(tag))).take(max_records);
        let first_damaged = in_range.clone().next().map(|(at, _)| *at).filter(|at| self.damaged.contains(at));
        let in_range = in_range.take_while(|(at, _)| !self.damaged.contains(at));
        let found = in_range.take_while(|(_, record)| {
            let fits = bytes == 0 || bytes < max_bytes;
            bytes += record.payload().len().max(1);
            fits
        });
        let mut found: Vec<_> = found.map(|((_, number), record)| (*number, record.clone())).collect();
        if *is_backward {
            found.drain(..found.len().saturating_sub(1));
        }
        Input::Fetched { fetch: *id, result: first_damaged.map_or(Ok(found), |at| Err(damage(at))) }
    }

    /// Answers all fetches, including those that the answers trigger.
    fn fetch(&mut self) -> Vec<Output> {
        let mut all = Vec::new();
        while let Some(fetch) = self.fetches.pop() {
            all.extend(self.step(self.read_store(&fetch)));
        }
        all
    }

    fn leader(&mut self, message: ToMember) -> Vec<Output> {
        self.step(Input::Leader(LeaderEnvelope { leader: leader(self.epoch), message }))
    }

    fn seal(&mut self, epoch: u32) -> SealReport {
        self.epoch = epoch;
        assert_eq!(self.leader(ToMember::Seal), []);
        let outputs = self.sync();
        let report = outputs.into_iter().find_map(|output| match output {
            Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(report), .. }) => Some(*report),
            _ => None,
        });
        report.expect("a sealed member sends a report")
    }

    /// The leader writes an entry; it is not persisted yet.
    fn write(&mut self, body: Body) -> Vec<Output> {
        self.lsn += 1;
        let entry = Arc::new(Entry { lsn: Lsn(self.lsn), epoch: Epoch(self.epoch), body });
        self.leader(ToMember::Entries { entries: vec![entry], commit: Lsn(0) })
    }

    fn commit_all(&mut self) -> Vec<Output> {
        let commit = Lsn(self.lsn);
        self.leader(ToMember::Entries { entries: vec![], commit })
    }

    /// The leader writes an entry and commits it.
    fn commit(&mut self, body: Body) -> Vec<Output> {
        self.write(body);
        self.sync();
        self.commit_all()
    }

    /// Commits an entry of `COLOR`, so that a learner does not take the color for a forgotten one.
    fn know_color(&mut self) {
        self.commit(Body::Command(Command::Enter(PhaseChange { color: COLOR, attempt: 1, phase: Phase::Open })));
    }

    fn open_session(&mut self, nonce: u128) -> SessionId {
        let nonce = Uuid::from_u128(nonce);
        let request = Request::OpenSession { id: 1, shard: SHARD, nonce, early: false };
        self.step(Input::Request { from: CLIENT, request });
        self.commit(Body::OpenSession { nonce });
        SessionId { epoch: Epoch(self.epoch), lsn: Lsn(self.lsn) }
    }

    fn append(&mut self, session: SessionId, seq: u64, payload: &str) -> Vec<Output> {
        self.append_with(session, seq, 1, &[payload])
    }

    fn append_with(&mut self, session: SessionId, seq: u64, low: u64, payloads: &[&str]) -> Vec<Output> {
        let append = Arc::new(new_append(session, seq, payloads));
        let request = AppendRequest { shard: SHARD, session, low, members: vec![ME], appends: vec![append] };
        self.step(Input::Append { from: CLIENT, request: Arc::new(request) })
    }

    /// Appends one record that is settled when this returns.
    fn settle(&mut self, session: SessionId, seq: u64, payload: &str, number: SeqNum) {
        self.append(session, seq, payload);
        self.sync();
        self.commit(assign(session, seq, number));
    }

    fn ask(&mut self, request: Request) -> Vec<Output> {
        self.step(Input::Request { from: CLIENT, request })
    }

    fn read(&mut self, number: SeqNum) -> Vec<Output> {
        let mut outputs = self.ask(Request::Read { id: 9, color: COLOR, number, wait_micros: SECOND });
        outputs.extend(self.fetch());
        outputs
    }

    /// Answers the only tail query in `outputs` as the leader.
    fn tail(&mut self, outputs: &[Output], tail: SeqNum) -> Vec<Output> {
        let ask = outputs.iter().find_map(|output| match output {
            Output::ToLeader(LeaderEnvelope { message: ToLeader::TailAsk { ask, .. }, .. }) => Some(*ask),
            _ => None,
        });
        let ask = ask.unwrap_or_else(|| panic!("no tail query in {outputs:?}"));
        let mut outputs = self.leader(ToMember::Tail { ask, tail, after: Lsn(0) });
        outputs.extend(self.fetch());
        outputs
    }

    /// Restarts the member from its durable state, as after a crash.
    fn restart(self) -> Self {
        let upto = self.checkpoint.as_ref().map_or(Lsn(0), |(lsn, _)| *lsn);
        let entries = self.entries.iter().filter(|entry| entry.lsn > upto).map(|entry| (**entry).clone()).collect();
        let staged = self.staged.values().map(|append| staged_of(append)).collect();
        let marks = self.appends.iter().map(|(token, append)| (*token, append.marks()));
        let marks = marks.filter(|(_, marks)| !marks.is_empty()).collect();
        let recovered = Recovered {
            fence: self.fence,
            checkpoint: self.checkpoint,
            entries,
            committed: self.committed,
            staged,
            marks,
            pages: None,
        };
        let mut next = Self::from_recovered(recovered);
        for append in self.staged.values() {
            next.replica.count_recovered(append);
        }
        let staged = self.staged;
        let appends = self.appends;
        Self {
            keeps_removed: self.keeps_removed,
            staged,
            appends,
            records: self.records,
            entries: self.entries,
            ..next
        }
    }
}

fn damage((color, number): (Color, SeqNum)) -> Damage {
    let why = format!("store: the record {color}/{number} is damaged");
    Damage { color, number, end: number.plus(1).unwrap(), why }
}

fn new_append(session: SessionId, seq: u64, payloads: &[&str]) -> Append {
    let token = Token { shard: SHARD, session, seq };
    let records = payloads.iter().map(|p| Record::new(p.to_string()).unwrap()).collect();
    Append::new(token, COLOR, None, records).unwrap()
}

fn staged_of(append: &Append) -> Staged {
    let token = append.token();
    let color = append.color();
    let records = append.count();
    let digest = append.digest();
    Staged { token, color, records, digest }
}

fn assign(session: SessionId, seq: u64, first: SeqNum) -> Body {
    Body::Assign(vec![Assign::one(Token { shard: SHARD, session, seq }, COLOR, first, 1)])
}

fn answer(answer: Answer) -> Output {
    Output::Answer { to: CLIENT, answer }
}

fn to_leader(epoch: u32, message: ToLeader) -> Output {
    Output::ToLeader(LeaderEnvelope { leader: leader(epoch), message })
}

fn appended(session: SessionId, seq: u64, first: SeqNum, settled: bool) -> Output {
    let run = Assign::one(Token { shard: SHARD, session, seq }, COLOR, first, 1);
    answer(Answer::Appended(Appended { members: vec![ME], view: view(1), settled, runs: vec![run], voids: vec![] }))
}

fn shared(session: SessionId, seq: u64, why: AppendRefusal) -> Output {
    answer(Answer::SessionShared { token: Token { shard: SHARD, session, seq }, member: ME, why })
}

fn not_stored(session: SessionId, seq: u64) -> Output {
    answer(Answer::NotStored { token: Token { shard: SHARD, session, seq }, member: ME })
}

fn refused(session: SessionId, seq: u64, why: AppendRefusal) -> Output {
    let token = Token { shard: SHARD, session, seq };
    answer(Answer::AppendRefused { token, member: ME, why })
}

fn record(number: SeqNum, payload: &str) -> Output {
    answer(Answer::Record { id: 9, number, record: Record::new(payload.to_owned()).unwrap(), is_committed: true })
}

#[test]
fn a_record_is_reported_once_it_is_durable() {
    let (mut harness, session) = Harness::serving();
    assert_eq!(harness.append(session, 1, "a"), []);
    let staged = staged_of(&new_append(session, 1, &["a"]));
    assert_eq!(harness.sync(), [to_leader(1, ToLeader::Persisted(vec![staged]))]);
}

#[test]
fn a_number_is_acknowledged_when_durable_and_readable_when_committed() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    assert_eq!(harness.write(assign(session, 1, n(1, 0))), []);
    let lsn = Lsn(harness.lsn);
    assert_eq!(harness.sync(), [to_leader(1, ToLeader::Acked(lsn)), appended(session, 1, n(1, 0), false)]);
    let asked = harness.read(n(1, 0));
    assert!(!asked.contains(&record(n(1, 0), "a")), "not settled");
    assert_eq!(harness.tail(&asked, n(1, 1)), [], "assigned, so the reader waits");
    harness.commit_all();
    assert_eq!(harness.fetch(), [record(n(1, 0), "a")]);
    assert_eq!(harness.read(n(1, 0)), [record(n(1, 0), "a")]);
}

#[test]
fn a_delayed_commit_triggers_a_tail_query_if_a_subscriber_waits() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    harness.write(assign(session, 1, n(1, 0)));
    harness.sync();
    let subscribe = |id, color| Request::Subscribe { id, color, tag: None, from: n(1, 0), credit: 1 << 20 };
    harness.ask(subscribe(1, Color(COLOR.0 + 1)));
    assert_eq!(harness.step(Input::CommitsDelayed), [], "the subscriber waits on another color");
    harness.ask(subscribe(2, COLOR));
    assert_eq!(harness.step(Input::CommitsDelayed), [to_leader(1, ToLeader::TailAsk { ask: 0, color: COLOR })]);
    harness.commit_all();
    assert_eq!(harness.step(Input::CommitsDelayed), []);
}

#[test]
fn a_retry_is_answered_with_the_number_it_has() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    assert_eq!(harness.append(session, 1, "a"), [], "in flight");
    harness.sync();
    assert_eq!(harness.append(session, 1, "a"), [], "staged");
    harness.write(assign(session, 1, n(1, 0)));
    assert_eq!(harness.append(session, 1, "a"), [], "numbered, and not durable");
    harness.sync();
    assert_eq!(harness.append(session, 1, "a"), [appended(session, 1, n(1, 0), false)]);
    harness.commit_all();
    assert_eq!(harness.append(session, 1, "a"), [appended(session, 1, n(1, 0), true)]);
    assert!(harness.written.is_empty(), "nothing was staged twice");
}

#[test]
fn reusing_a_token_for_different_records_is_a_conflict() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    let close = LeaderEnvelope { leader: leader(1), message: ToLeader::CloseSession { session } };
    let expected = [shared(session, 1, AppendRefusal::Conflict), Output::ToLeader(close)];
    assert_eq!(harness.append(session, 1, "b"), expected);
    harness.sync();
    harness.commit(assign(session, 1, n(1, 0)));
    assert_eq!(harness.append(session, 1, "b"), expected);
}

#[test]
fn appends_outside_the_window_or_the_session_are_refused() {
    let (mut harness, session) = Harness::serving();
    let full = harness.append(session, TOKEN_WINDOW + 1, "a");
    assert_eq!(full, [refused(session, TOKEN_WINDOW + 1, AppendRefusal::WindowFull)]);
    harness.append_with(session, 5, 5, &["a"]);
    assert_eq!(harness.append(session, 4, "a"), [shared(session, 4, AppendRefusal::TooOld)]);
    let other = SessionId { epoch: Epoch(1), lsn: Lsn(1) };
    assert_eq!(harness.append(other, 1, "a"), [refused(other, 1, AppendRefusal::SessionExpired)]);
}

#[test]
fn a_stale_replica_does_not_report_a_newer_session_as_expired() {
    let (mut harness, _) = Harness::serving();
    let [next, lost, later] =
        [(1, 3), (1, 99), (3, 9)].map(|(epoch, lsn)| SessionId { epoch: Epoch(epoch), lsn: Lsn(lsn) });
    for session in [next, lost, later] {
        assert_eq!(harness.append(session, 1, "a"), [refused(session, 1, AppendRefusal::NotReady)]);
    }
    assert_eq!(harness.open_session(2), next);
    assert_eq!(harness.append(next, 2, "b"), [refused(next, 2, AppendRefusal::NotReady)], "the order is kept");
    assert_eq!(harness.append(next, 1, "a"), []);
    harness.sync();
    harness.seal(2);
    harness.commit(Body::NewView(view(1)));
    assert_eq!(harness.append(lost, 1, "a"), [not_stored(lost, 1)], "its epoch has ended");
}

#[test]
fn staged_bytes_are_bounded_and_freed_by_numbering() {
    let (mut harness, _) = Harness::serving();
    let large = "x".repeat(1 << 20);
    let filled = fill_by_sessions(&mut harness, &large);
    assert_eq!(Vec::from_iter(filled.iter().map(|(_, count)| *count)), [43, 14, 5, 1, 0]);
    assert_eq!(filled.iter().map(|(_, count)| count).sum::<u64>(), MAX_STAGED_BYTES / (large.len() as u64 + 1));
    harness.sync();
    harness.commit(assign(filled[0].0, 1, n(1, 0)));
    assert_eq!(harness.append(filled[4].0, 1, &large), []);
}

/// Lets each of five sessions append until it is refused. Returns them, each with the number of its appends.
fn fill_by_sessions(harness: &mut Harness, payload: &str) -> Vec<(SessionId, u64)> {
    let sessions = Vec::from_iter((2..7).map(|nonce| harness.open_session(nonce)));
    let fill = |session| {
        let mut seq = 1;
        loop {
            let outputs = harness.append(session, seq, payload);
            if !outputs.is_empty() {
                assert_eq!(outputs, [refused(session, seq, AppendRefusal::Busy)]);
                return (session, seq - 1);
            }
            seq += 1;
        }
    };
    sessions.into_iter().map(fill).collect()
}

#[test]
fn an_append_refused_by_a_full_store_leaves_no_state() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    let Some(Persist::Stage(append)) = harness.written.pop() else { panic!("expected a staged append") };
    let outputs = harness.step(Input::StageRefused(append.token()));
    assert_eq!(outputs, [refused(session, 1, AppendRefusal::Full)]);
    harness.durable += 1;
    assert_eq!(harness.sync(), [], "there is nothing to report");
    assert_eq!(harness.append(session, 1, "a"), []);
    let staged = staged_of(&new_append(session, 1, &["a"]));
    assert_eq!(harness.sync(), [to_leader(1, ToLeader::Persisted(vec![staged]))]);
}

#[test]
fn an_append_in_flight_is_refused_after_the_store_fails() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.step(Input::StoreFailed("no disk".into()));
    assert_eq!(harness.append(session, 1, "a"), [refused(session, 1, AppendRefusal::StorageFailed)]);
}

#[test]
fn staged_bytes_stay_below_the_share_of_a_small_store() {
    let (mut harness, session) = Harness::serving();
    harness.replica = harness.replica.with_staged_limit(10);
    assert_eq!(harness.append(session, 1, "12345"), []);
    assert_eq!(harness.append(session, 2, "12345"), [refused(session, 2, AppendRefusal::Busy)]);
}

#[test]
fn a_small_store_stages_few_empty_appends() {
    let (mut harness, session) = Harness::serving();
    harness.replica = harness.replica.with_staged_limit(40 * 256);
    assert_eq!(fill_by_sessions(&mut harness, "").iter().map(|(_, count)| count).sum::<u64>(), 40);
    assert_eq!(crate::session::Slot::bytes_of(&new_append(session, 1, &[""; 101])), 101 + 800);
}

#[test]
fn staged_bytes_still_count_after_a_restart() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "12345");
    harness.sync();
    let is_full = |limit| {
        harness = std::mem::replace(&mut harness, Harness::fresh()).restart();
        let replica = std::mem::replace(&mut harness.replica, Harness::fresh().replica);
        replica.with_staged_limit(flexlog_protocol::limits::MAX_RECORD_BYTES as u64 + limit).is_at_staged_limit()
    };
    assert_eq!([5, 6].map(is_full), [true, false]);
}

#[test]
fn an_old_leader_changes_nothing() {
    let (mut harness, session) = Harness::serving();
    harness.append(session, 1, "a");
    harness.sync();
    harness.seal(2);
    harness.epoch = 1;
    assert_eq!(harness.write(assign(session, 1, n(1, 0))), []);
    assert_eq!(harness.leader(ToMember::Confirm { round: 1 }), []);
    // The old leader is told that there is a newer one.
    match harness.leader(ToMember::Seal).as_slice() {
        [Output::ToLeader(LeaderEnvelope { leader, message: ToLeader::Sealed(report) })] => {
            assert_eq!((leader.epoch, report.last.0), (Epoch(1), Epoch(2)));
        }
        other => panic!("{other:?}"),
    }
    assert!(harness.written.is_empty());
    harness.epoch = 2;
    assert_eq!(harness.leader(ToMember::Confirm { round: 1 }), [to_leader(2, ToLeader::Confirmed { round: 1 })]);
}

#[test]
fn both_leaders_are_ignored_between_a_seal_and_its_fence() {
    let (mut harness, _) = Harness::serving();
    harness.epoch = 2;
    harness.leader(ToMember::Seal);
    for epoch in [1, 2] {
        harness.epoch = epoch;
        assert_eq!(harness.leader(ToMember::Confirm { round: 1 }), []);
    }
}

#[test]
fn the_seal_report_covers_all_that_came_before_it() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.append(session, 2, "b");
    harness.append(session, 3, "c");
    harness.sync();
    harness.write(assign(session, 2, n(1, 1)));
    let commit = Lsn(harness.lsn - 1);
    let last = Lsn(harness.lsn);
    let report = harness.seal(2);
    assert_eq!((report.last, report.commit), ((Epoch(1), last), commit));
    assert_eq!(report.entries.iter().map(|entry| entry.lsn).collect::<Vec<_>>(), [last]);
    assert_eq!(report.staged, [staged_of(&new_append(session, 3, &["c"]))]);
    assert_eq!(report.colors.iter().map(|end| (end.end, end.closed)).collect::<Vec<_>>(), [(n(1, 1), false)]);
    assert_eq!((report.sessions, report.view), (vec![session], Some(view(1))));
}

#[test]
fn a_missing_record_is_pulled_from_a_member_that_has_it() {
    let (mut harness, session) = Harness::serving();
    let token = Token { shard: SHARD, session, seq: 1 };
    let from = ReplicaId(1);
    let pull = Output::ToPeer { to: from, message: PeerMessage::Pull { token } };
    assert_eq!(harness.leader(ToMember::Complete { token, from }), [pull]);
    let append = Arc::new(new_append(session, 1, &["a"]));
    harness.step(Input::Peer { from, message: PeerMessage::Pulled(Arc::clone(&append)) });
    let report = to_leader(1, ToLeader::Persisted(vec![staged_of(&append)]));
    assert_eq!(harness.sync(), std::slice::from_ref(&report));
    assert_eq!(
        harness.leader(ToMember::Complete { token, from }),
        [report],
        "a repeated request gets a repeated report"
    );
    let outputs = harness.step(Input::Peer { from, message: PeerMessage::Pull { token } });
    assert_eq!(outputs, [Output::FetchStaged { token, to: from }]);
    let unknown = Token { seq: 2, ..token };
    let outputs = harness.step(Input::Peer { from, message: PeerMessage::Pull { token: unknown } });
    let message = PeerMessage::NotHere { token: unknown };
    assert_eq!(outputs, [Output::ToPeer { to: from, message }]);
}

#[test]
fn a_pulled_append_is_complete_even_if_it_takes_two_reads() {
    let (mut harness, session) = Harness::serving();
    let append = new_append(session, 1, &["a", "b"]);
    harness.append_with(session, 1, 1, &["a", "b"]);
    harness.sync();
    harness.commit(Body::Assign(vec![Assign::one(append.token(), COLOR, n(1, 0), 2)]));
    let from = ReplicaId(1);
    harness.step(Input::Peer { from, message: PeerMessage::Pull { token: append.token() } });
    let fetch = harness.fetches.pop().unwrap().id;
    harness.step(Input::Fetched { fetch, result: Ok(vec![(n(1, 0), append.records()[0].clone())]) });
    assert_eq!(harness.fetch(), [Output::ToPeer { to: from, message: PeerMessage::Pulled(Arc::new(append)) }]);
}

#[test]
fn a_nonce_opens_one_session_which_is_acknowledged_on_commit() {
    let mut harness = Harness::fresh();
    harness.seal(1);
    harness.commit(Body::NewView(view(1)));
    let nonce = Uuid::from_u128(5);
    let open = Request::OpenSession { id: 1, shard: SHARD, nonce, early: false };
    assert_eq!(harness.ask(open.clone()), [to_leader(1, ToLeader::OpenSession { nonce })]);
    harness.write(Body::OpenSession { nonce });
    harness.sync();
    let session = SessionId { epoch: Epoch(1), lsn: Lsn(harness.lsn) };
    let opened = answer(Answer::SessionOpened { id: 1, session });
    assert_eq!(harness.commit_all(), std::slice::from_ref(&opened));
    assert_eq!(harness.ask(open), [opened]);
    harness.commit(Body::OpenSession { nonce });
    assert_eq!(harness.replica.summary().sessions, 1);
}

#[test]
fn a_client_may_close_a_session_that_is_open_here() {
    let (mut harness, session) = Harness::serving();
    let close = |shard, session| Request::CloseSession { shard, session };
    assert_eq!(harness.ask(close(ShardId(9), session)), []);
    assert_eq!(harness.ask(close(SHARD, SessionId { lsn: Lsn(99), ..session })), []);
    assert_eq!(harness.ask(close(SHARD, session)), [to_leader(1, ToLeader::CloseSession { session })]);
    harness.commit(Body::CloseSession(session));
    assert_eq!(harness.ask(close(SHARD, session)), []);
}

#[test]
fn closing_a_session_drops_its_staged_appends() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.append(session, 2, "b");
    harness.sync();
    let dropped = Token { shard: SHARD, session, seq: 2 };
    let refusal = not_stored(session, 2);
    assert_eq!(harness.commit(Body::CloseSession(session)), [refusal, Output::DropStaged(vec![dropped])]);
    assert_eq!(harness.append(session, 3, "c"), [not_stored(session, 3)]);
    assert_eq!(harness.read(n(1, 0)), [record(n(1, 0), "a")]);
}

#[test]
fn a_read_beyond_the_tail_is_not_yet_and_a_wait_ends_with_its_deadline() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    let asked = harness.read(n(1, 1));
    assert_eq!(harness.tail(&asked, n(1, 1)), [answer(Answer::NotYet { id: 9, tail: n(1, 1) })]);
    let asked = harness.read(n(1, 1));
    assert_eq!(harness.tail(&asked, n(1, 2)), []);
    assert_eq!(harness.replica.next_deadline(), Some(Time(SECOND)));
    harness.now = Time(SECOND);
    assert_eq!(harness.step(Input::Tick), [answer(Answer::NotYet { id: 9, tail: n(1, 2) })]);
    assert_eq!(harness.replica.next_deadline(), None);
}

#[test]
fn a_color_that_was_only_queried_has_no_numbers() {
    let (mut harness, session) = Harness::serving();
    harness.commit(Body::EpochEnd { color: Color(9), end: n(1, 0), next: Epoch(2) });
    harness.settle(session, 1, "a", n(1, 0));
    assert_eq!(harness.replica.numbered_colors(|_| true).collect::<Vec<_>>(), [COLOR]);
}

#[test]
fn numbers_without_a_record_are_holes() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.commit(Body::Hole { color: COLOR, first: n(1, 1), count: 2 });
    harness.commit(Body::EpochEnd { color: COLOR, end: n(1, 3), next: Epoch(3) });
    for number in [n(0, 0), n(1, 1), n(1, 2), n(1, 3), n(2, 0)] {
        assert_eq!(harness.read(number), [answer(Answer::Hole { id: 9 })], "{number}");
    }
    let next = Request::ReadNext { id: 9, color: COLOR, tag: None, from: n(1, 1), wait_micros: 0 };
    let asked = harness.ask(next);
    assert_eq!(harness.tail(&asked, n(3, 0)), [answer(Answer::NotYet { id: 9, tail: n(3, 0) })]);
    harness.ask(Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: n(2, 7), wait_micros: 0 });
    assert_eq!(harness.fetch(), [record(n(1, 0), "a")]);
}

#[test]
fn a_backward_read_searches_below_the_tail() {
    let (mut harness, session) = Harness::serving();
    let last = Request::ReadPrev { id: 9, color: COLOR, tag: None, upto: SeqNum::MAX, wait_micros: SECOND };
    let asked = harness.ask(last.clone());
    assert_eq!(harness.tail(&asked, n(1, 0)), [answer(Answer::NothingBefore { id: 9 })]);
    harness.settle(session, 1, "a", n(1, 0));
    let asked = harness.ask(last);
    assert_eq!(harness.tail(&asked, n(1, 2)), [], "1.1 is assigned and may still settle");
    harness.settle(session, 2, "b", n(1, 1));
    assert_eq!(harness.fetch(), [record(n(1, 1), "b")]);
}

#[test]
fn a_trim_is_written_by_the_leader_and_takes_effect_when_committed() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.settle(session, 2, "b", n(1, 1));
    let trim = Request::Trim { id: 9, color: COLOR, upto: n(1, 0) };
    assert_eq!(harness.ask(trim.clone()), [to_leader(1, ToLeader::Trim { color: COLOR, upto: n(1, 0) })]);
    assert_eq!(harness.read(n(1, 0)), [record(n(1, 0), "a")]);
    let done = answer(Answer::TrimDone { id: 9, point: n(1, 0) });
    let outputs = harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    assert_eq!(outputs, [done.clone(), Output::Trim { color: COLOR, upto: n(1, 0) }]);
    assert_eq!(harness.ask(trim), [done]);
    assert_eq!(harness.read(n(1, 0)), [answer(Answer::Trimmed { id: 9, point: n(1, 0) })]);
    let next = Request::ReadNext { id: 9, color: COLOR, tag: None, from: n(1, 0), wait_micros: 0 };
    assert_eq!(harness.ask(next), [answer(Answer::Trimmed { id: 9, point: n(1, 0) })]);
    let beyond = harness.ask(Request::Trim { id: 9, color: COLOR, upto: n(1, 5) });
    let why = Failure::TrimBeyondTail { upto: n(1, 5), tail: n(1, 2) };
    assert_eq!(harness.tail(&beyond, n(1, 2)), [answer(Answer::failed(9, why))]);
}

fn subscribe(harness: &mut Harness, from: SeqNum, credit: u64) -> Vec<Output> {
    let mut outputs = harness.ask(Request::Subscribe { id: 9, color: COLOR, tag: None, from, credit });
    outputs.extend(harness.fetch());
    outputs
}

fn delivered(records: &[(SeqNum, &str)], upto: SeqNum) -> Output {
    let records = records.iter().map(|(n, p)| (*n, Record::new(p.to_string()).unwrap())).collect();
    answer(Answer::Delivered { id: 9, records, upto, is_committed: true })
}

#[test]
fn a_subscription_delivers_old_and_new_records_within_its_credit() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    let outputs = subscribe(&mut harness, SeqNum::MIN, 40);
    assert_eq!(outputs, [delivered(&[(n(1, 0), "a")], n(1, 1))]);
    harness.settle(session, 2, "b", n(1, 1));
    assert_eq!(
        harness.fetch(),
        [delivered(&[(n(1, 1), "b")], n(1, 2))],
        "7 bytes are left, and one record may go over"
    );
    harness.settle(session, 3, "c", n(1, 2));
    assert_eq!(harness.fetch(), [], "no credit is left");
    harness.ask(Request::Credit { id: 9, bytes: 20 });
    assert_eq!(harness.fetch(), [], "the credit is not positive yet");
    harness.ask(Request::Credit { id: 9, bytes: 20 });
    assert_eq!(harness.fetch(), [delivered(&[(n(1, 2), "c")], n(1, 3))]);
    harness.ask(Request::Unsubscribe { id: 9 });
    harness.settle(session, 4, "d", n(1, 3));
    assert_eq!(harness.fetch(), []);
}

#[test]
fn a_subscription_reports_a_trim_once_and_crosses_epoch_ends() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "a", n(1, 0));
    harness.settle(session, 2, "b", n(1, 1));
    harness.commit(Body::Trim { color: COLOR, upto: n(1, 0) });
    let trimmed = answer(Answer::Trimmed { id: 9, point: n(1, 0) });
    let outputs = subscribe(&mut harness, SeqNum::MIN, 1000);
    assert_eq!(outputs, [trimmed, delivered(&[(n(1, 1), "b")], n(1, 2))]);
    let end = Body::EpochEnd { color: COLOR, end: n(1, 2), next: Epoch(4) };
    assert_eq!(harness.commit(end), [delivered(&[], n(4, 0))]);
    harness.settle(session, 3, "c", n(4, 0));
    assert_eq!(harness.fetch(), [delivered(&[(n(4, 0), "c")], n(4, 1))]);
}

#[test]
fn a_disconnected_client_is_forgotten() {
    let (mut harness, session) = Harness::serving();
    subscribe(&mut harness, SeqNum::MIN, 1000);
    harness.read(n(1, 0));
    harness.append(session, 1, "a");
    harness.step(Input::Disconnected(CLIENT));
    assert_eq!(harness.replica.next_deadline(), None);
    harness.sync();
    harness.write(assign(session, 1, n(1, 0)));
    let acked = to_leader(1, ToLeader::Acked(Lsn(harness.lsn)));
    assert_eq!(harness.sync(), [acked], "its append continues without an answer");
    assert_eq!(harness.commit_all(), []);
}

#[test]
fn queries_are_resent_to_a_new_leader() {
    let (mut harness, _) = Harness::serving();
    let asked = harness.read(n(1, 0));
    assert!(matches!(asked[..], [Output::ToLeader(LeaderEnvelope { message: ToLeader::TailAsk { .. }, .. })]));
    harness.epoch = 2;
    harness.leader(ToMember::Seal);
    let outputs = harness.sync();
    let again = harness.tail(&outputs, n(2, 0));
    assert_eq!(again, [answer(Answer::Hole { id: 9 })], "epoch 1 assigned no number");
}
