//! What every append goes through, part by part and without sockets: `cargo bench --bench hot`.
//!
//! Each part is driven by the messages of an append of one record that goes well, and fails where it does not answer so.

#![allow(clippy::unwrap_used, reason = "a benchmark that cannot do its work must not give a figure")]

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use criterion::Criterion;
use flexlog_protocol::api::{Answer, AppendRequest, Request};
use flexlog_protocol::checksum::crc32c;
use flexlog_protocol::media::{LogStore, Query, Recovered};
use flexlog_protocol::peer::{Child, LeaderEnvelope, NodeMessage, SealReport, Staged, ToLeader, ToMember};
use flexlog_protocol::wire::{self, Message};
use flexlog_protocol::{
    Append, Assign, Body, ClusterId, Color, Entry, Epoch, Incarnation, Lsn, Position, Record, ReplicaId, SeqNum,
    SessionId, ShardId, StoreId, Time, Token, View, ViewNumber, limits,
};
use flexlog_replica::{self as replica, ConnId, Replica};
use flexlog_sequencer::{self as leader, Sequencer, ShardLeader, position as tree};
use flexlog_storage_pm::device::{AnyDevice, SplitMix};
use flexlog_storage_pm::{Closed, Options, Owner, ReplicaStore};
use tempfile::TempDir;
use uuid::Uuid;

const SHARD: ShardId = ShardId(1);
const COLOR: Color = Color(1);
const MEMBERS: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];
const LEADER: Incarnation = Incarnation { position: Position(0), epoch: Epoch(1), uuid: Uuid::from_u128(1) };
/// The log begins with its view and this session.
const SESSION: SessionId = SessionId { epoch: Epoch(1), lsn: Lsn(2) };
const NOW: Time = Time(0);
/// Records that one store takes before the next is opened.
const STORE_RECORDS: u64 = 40_000;

static PAYLOAD: [u8; 1024] = [7; 1024];

fn view() -> View {
    View { number: ViewNumber(1), members: MEMBERS.to_vec() }
}

fn token(nth: u64) -> Token {
    Token { shard: SHARD, session: SESSION, seq: nth + 1 }
}

fn number(nth: u64) -> SeqNum {
    SeqNum::new(LEADER.epoch, nth as u32)
}

fn append(nth: u64, record: &Record) -> Append {
    Append::new(token(nth), COLOR, None, vec![record.clone()]).unwrap()
}

fn record(size: usize) -> Record {
    Record::new(Bytes::from_static(&PAYLOAD[..size])).unwrap()
}

fn request(nth: u64, record: &Record) -> Arc<AppendRequest> {
    let (members, appends) = (vec![MEMBERS[0]], vec![Arc::new(append(nth, record))]);
    Arc::new(AppendRequest { shard: SHARD, session: SESSION, low: token(nth).seq, members, appends })
}

fn persisted(nth: u64) -> ToLeader {
    ToLeader::Persisted(vec![Staged { token: token(nth), color: COLOR, records: 1, digest: nth }])
}

fn assignment(nth: u64) -> Entry {
    let body = Body::Assign(vec![Assign::one(token(nth), COLOR, number(nth), 1)]);
    Entry { lsn: Lsn(SESSION.lsn.0 + 1 + nth), epoch: LEADER.epoch, body }
}

/// One entry, and that all before it are committed.
fn entries(entry: Entry) -> ToMember {
    ToMember::Entries { commit: Lsn(entry.lsn.0 - 1), entries: vec![Arc::new(entry)] }
}

fn envelope<M>(message: M) -> LeaderEnvelope<M> {
    LeaderEnvelope { leader: LEADER, message }
}

fn checksum(criterion: &mut Criterion) {
    for size in [64, 1024] {
        criterion.bench_function(&format!("checksum/{size}"), |b| b.iter(|| crc32c(black_box(&PAYLOAD[..size]))));
    }
}

/// Encodes a message, and decodes it again.
fn encoding(criterion: &mut Criterion) {
    let (mut bytes, mut decoded) = (BytesMut::new(), Vec::new());
    let requests = [Request::Append(request(0, &record(1024)))];
    criterion.bench_function("wire/append", |b| {
        b.iter(|| {
            Request::encode(&requests, &mut bytes).unwrap();
            Request::decode(wire::split_frame(&mut bytes, usize::MAX).unwrap().unwrap(), &mut decoded).unwrap();
            decoded.pop().unwrap()
        });
    });
    let to_leader = |message| NodeMessage::ToLeader { shard: SHARD, from: MEMBERS[0], message: envelope(message) };
    let to_member = NodeMessage::ToMember { shard: SHARD, to: MEMBERS[0], message: envelope(entries(assignment(0))) };
    let acked = to_leader(ToLeader::Acked(Lsn(3)));
    for (name, message) in [("persisted", to_leader(persisted(0))), ("entries", to_member), ("acked", acked)] {
        let (messages, mut decoded) = ([message], Vec::new());
        criterion.bench_function(&format!("wire/{name}"), |b| {
            b.iter(|| {
                wire::encode_run(&messages, &mut bytes);
                wire::decode_runs(&bytes.split().freeze(), &mut decoded).unwrap();
                decoded.pop().unwrap()
            });
        });
    }
}

/// A replica whose writes are durable at once.
struct Member {
    replica: Replica,
    written: u64,
    out: Vec<replica::Output>,
}

impl Member {
    /// Returns whether a client is told its number.
    fn step(&mut self, input: replica::Input) -> bool {
        use replica::Output;
        self.out.clear();
        self.replica.handle(NOW, input, &mut self.out);
        self.written += self.out.iter().filter(|output| matches!(output, Output::Persist(_))).count() as u64;
        self.replica.handle(NOW, replica::Input::Durable { upto: self.written }, &mut self.out);
        self.out.iter().any(|output| matches!(output, Output::Answer { answer: Answer::Appended(_), .. }))
    }

    fn hears(&mut self, message: ToMember) -> bool {
        self.step(replica::Input::Leader(envelope(message)))
    }
}

/// A member stages a record, reports it, takes its entry and answers.
fn member(criterion: &mut Criterion) {
    let replica = Replica::restore(MEMBERS[0], SHARD, Recovered::default()).unwrap().0;
    let mut member = Member { replica, written: 0, out: Vec::new() };
    member.hears(ToMember::Seal);
    for (lsn, body) in [(Lsn(1), Body::NewView(view())), (SESSION.lsn, Body::OpenSession { nonce: Uuid::nil() })] {
        member.hears(entries(Entry { lsn, epoch: LEADER.epoch, body }));
    }
    member.hears(ToMember::Entries { entries: Vec::new(), commit: SESSION.lsn });
    let (record, mut nth) = (record(1024), 0);
    criterion.bench_function("core/replica", |b| {
        b.iter(|| {
            member.step(replica::Input::Append { from: ConnId(1), request: request(nth, &record) });
            assert!(member.hears(entries(assignment(nth))));
            nth += 1;
        });
    });
}

/// The leader of a shard, and the sequencer that owns its color.
struct Root {
    leader: ShardLeader,
    sequencer: Sequencer,
    from_leader: Vec<leader::Output>,
    from_sequencer: Vec<tree::Output>,
}

impl Root {
    /// Every member says this. Returns the last entry that they are sent, if any.
    fn hears(&mut self, message: &ToLeader) -> Option<Lsn> {
        for from in MEMBERS {
            let input = leader::Input::Member { from, message: envelope(message.clone()) };
            self.leader.handle(NOW, input, &mut self.from_leader);
        }
        let mut last = None;
        loop {
            for output in self.from_sequencer.drain(..) {
                if let tree::Output::Shard { message, .. } = output {
                    self.leader.handle(NOW, leader::Input::Parent(message), &mut self.from_leader);
                }
            }
            self.leader.flush(&mut self.from_leader);
            for output in self.from_leader.drain(..) {
                match output {
                    leader::Output::Parent(message) => {
                        self.sequencer.handle(tree::Input::Shard { from: SHARD, message }, &mut self.from_sequencer);
                    }
                    leader::Output::Member { message: LeaderEnvelope { message, .. }, .. } => {
                        let ToMember::Entries { entries, .. } = message else { continue };
                        last = entries.last().map(|entry| entry.lsn).or(last);
                    }
                    _ => {}
                }
            }
            self.sequencer.flush(&mut self.from_sequencer);
            if self.from_sequencer.is_empty() {
                return last;
            }
        }
    }

    /// The same where that brings an entry, which they acknowledge.
    fn commits(&mut self, message: &ToLeader) {
        let lsn = self.hears(message).unwrap();
        self.hears(&ToLeader::Acked(lsn));
    }
}

/// Three members report a record; it gets its number, and its entry commits.
fn root(criterion: &mut Criterion) {
    let mut root = Root {
        leader: ShardLeader::new(LEADER, SHARD, view()),
        sequencer: Sequencer::new(LEADER, true, &[Child::Shard(SHARD)]),
        from_leader: Vec::new(),
        from_sequencer: Vec::new(),
    };
    root.sequencer.start(&mut root.from_sequencer);
    root.leader.start(NOW, &mut root.from_leader);
    root.commits(&ToLeader::Sealed(Box::new(SealReport {
        phases: Vec::new(),
        last: (Epoch(0), Lsn(0)),
        commit: Lsn(0),
        view: None,
        entries: Vec::new(),
        staged: Vec::new(),
        colors: Vec::new(),
        sessions: Vec::new(),
    })));
    root.commits(&ToLeader::OpenSession { nonce: Uuid::nil() });
    let mut nth = 0;
    criterion.bench_function("core/leader and sequencer", |b| {
        b.iter(|| {
            root.commits(&persisted(nth));
            nth += 1;
        });
    });
}

/// A store on tmpfs that has staged and numbered so many records, with a fence each; and the time that this took.
fn filled(records: u64, record: &Record) -> (ReplicaStore<AnyDevice>, TempDir, Duration) {
    let folder = tempfile::tempdir_in("/dev/shm").unwrap();
    let owner = Owner { cluster: ClusterId(Uuid::from_u128(1)), replica: MEMBERS[0] };
    let options = Options { limit_bytes: 16 * limits::SEGMENT_BYTES, prefault: true, ..Options::default() };
    let closed = Closed::open_folder(folder.path(), None, owner, StoreId(Uuid::from_u128(2)), options).unwrap();
    let mut store = closed.open_alone(Uuid::from_u128(3)).unwrap().0;
    let began = Instant::now();
    for nth in 0..records {
        store.stage(&append(nth, record)).unwrap();
        store.append(&assignment(nth)).unwrap();
        store.fence().unwrap();
    }
    let took = began.elapsed();
    (store, folder, took)
}

fn store(criterion: &mut Criterion) {
    for size in [64, 1024] {
        let record = record(size);
        criterion.bench_function(&format!("store/stage and number/{size}"), |b| {
            b.iter_custom(|records| {
                let firsts = (0..records).step_by(STORE_RECORDS as usize);
                firsts.map(|first| filled((records - first).min(STORE_RECORDS), &record).2).sum()
            });
        });
    }
    // Records are small, so that finding one is most of the work.
    let (store, _folder, _) = filled(STORE_RECORDS, &record(8));
    let (mut draw, mut found) = (SplitMix(1), Vec::new());
    criterion.bench_function("store/index", |b| {
        b.iter(|| {
            let nth = draw.draw() % STORE_RECORDS;
            store.read_through(Query::new(COLOR, number(nth)..number(nth + 1)), &mut found).unwrap();
            found.pop().unwrap()
        });
    });
}

fn main() {
    let second = Duration::from_secs(1);
    let brief = Criterion::default().warm_up_time(second / 2).measurement_time(2 * second).sample_size(20);
    let mut criterion = brief.configure_from_args();
    for part in [checksum, encoding, member, root, store] {
        part(&mut criterion);
    }
    criterion.final_summary();
}
