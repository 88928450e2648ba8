//! Pins the bytes of every kind of message, since old and new processes share a cluster during an upgrade.
//!
//! The files in `golden/` have one hexadecimal line for each message below. A line never changes; a new kind of message
//! adds one. The fields of a message have distinct values, so that swapping two of them is detected.

use std::fmt::Debug;
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use uuid::Uuid;

use crate::access::{AccessRefusal, AccessRequest, AppendNotice};
use crate::api::FailureCode;
use crate::api::*;
use crate::fast_path::{Notice, Offer, Reporting};
use crate::labels::{LabelReply, LabelRequest};
use crate::peer::*;
use crate::quota::QuotaRequest;
use crate::transaction::Stable;
use crate::transfer::{Ask, ShardRequest};
use crate::wire::convert::Wire as _;
use crate::wire::{LinkFrame, Message, Parcel, decode_runs, encode_run, split_frame};
use crate::*;

const COLOR: Color = Color(1 << 40 | 11);
const NONCE: Uuid = Uuid::from_u128(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f);
const SESSION: SessionId = SessionId { epoch: Epoch(12), lsn: Lsn(13) };
const SHARD: ShardId = ShardId(14);
const TOKEN: Token = Token { shard: SHARD, session: SESSION, seq: 300 };
const LOW: SeqNum = SeqNum::new(Epoch(15), 16);
const HIGH: SeqNum = SeqNum::new(Epoch(17), 18);
const ASSIGN: Assign = Assign { token: TOKEN, tokens: 2, records: 3, color: COLOR, first: LOW };
const STAGED: Staged = Staged { token: TOKEN, color: COLOR, records: 3, digest: u64::MAX };

fn incarnation(n: u32) -> Incarnation {
    Incarnation { position: Position(n), epoch: Epoch(n + 1), uuid: Uuid::from_u64_pair(u64::from(n) + 2, 7) }
}

fn tag() -> Tag {
    Tag::new("tag").unwrap()
}

fn record() -> Record {
    Record::with_tags("payload", vec![tag(), Tag::new("").unwrap()]).unwrap()
}

fn view() -> View {
    View { number: ViewNumber(19), members: vec![ReplicaId(1), ReplicaId(200)] }
}

fn notes() -> [Note; 4] {
    [
        Note::Decide { decision: TOKEN, commit: true },
        Note::Resolve { color: COLOR, decision: TOKEN, commit: true },
        Note::Forget { decision: TOKEN },
        Note::TrimTag { color: COLOR, tag: tag(), upto: LOW, forget: true },
    ]
}

/// One for each kind of guard.
fn appends() -> Vec<Arc<Append>> {
    let guards = [
        None,
        Some(Guard::One(Condition::Tag { tag: tag(), last: None })),
        Some(Guard::One(Condition::Tag { tag: tag(), last: Some(SeqNum::MIN) })),
        Some(Guard::One(Condition::Tail(LOW))),
        Some(Guard::One(Condition::Decided(TOKEN))),
        Guard::all(vec![Condition::Tail(LOW), Condition::Tag { tag: tag(), last: Some(HIGH) }]),
        Some(Guard::Extended(Extended::Chained(tag()))),
    ];
    let append = |(n, guard)| Arc::new(Append::guarded(TOKEN.plus(n), COLOR, guard, vec![record()]).unwrap());
    (0..).zip(guards).map(append).collect()
}

/// One for each kind of body.
fn entries() -> Vec<Arc<Entry>> {
    let bodies = [
        Body::Assign(vec![ASSIGN, Assign { first: HIGH, ..ASSIGN }]),
        Body::Hole { color: COLOR, first: LOW, count: 4 },
        Body::EpochEnd { color: COLOR, end: LOW, next: Epoch(20) },
        Body::NewView(view()),
        Body::OpenSession { nonce: NONCE },
        Body::CloseSession(SESSION),
        Body::Trim { color: COLOR, upto: LOW },
    ];
    let entry = |(lsn, body)| Arc::new(Entry { lsn: Lsn(lsn), epoch: Epoch(21), body });
    (100..).zip(bodies.into_iter().chain(notes().map(Body::Note))).map(entry).collect()
}

fn color_ends() -> Vec<ColorEnd> {
    let own = vec![Range { first: LOW, count: 2 }, Range { first: HIGH, count: 3 }];
    vec![ColorEnd { color: COLOR, end: HIGH, closed: true, stable: LOW, own }, ColorEnd::narrow(Color(2), LOW, false)]
}

fn stables() -> Vec<(Color, SeqNum)> {
    vec![(COLOR, LOW), (Color(2), HIGH)]
}

fn to_members() -> Vec<ToMember> {
    vec![
        ToMember::Seal,
        ToMember::Entries { entries: entries(), commit: Lsn(99) },
        ToMember::Entries { entries: vec![], commit: Lsn(0) },
        ToMember::Complete { token: TOKEN, from: ReplicaId(4) },
        ToMember::Confirm { round: 5 },
        ToMember::Confirm { round: 0 },
        ToMember::Tail { ask: 6, tail: LOW, after: Lsn(7) },
        ToMember::Conflict { token: TOKEN },
        ToMember::Learn { from: ReplicaId(4), behind: Lsn(8) },
        ToMember::SessionRefused { nonce: NONCE },
        ToMember::Stable { upto: stables(), commit: Lsn(9) },
    ]
}

fn to_leaders() -> Vec<ToLeader> {
    let report = SealReport {
        last: (Epoch(4), Lsn(5)),
        commit: Lsn(6),
        view: Some(view()),
        entries: entries(),
        staged: vec![STAGED],
        colors: color_ends(),
        sessions: vec![SESSION, SessionId::default()],
        phases: Vec::new(),
    };
    let early = SealReport { view: None, entries: vec![], staged: vec![], colors: vec![], ..report.clone() };
    vec![
        ToLeader::Sealed(Box::new(report)),
        ToLeader::Sealed(Box::new(early)),
        ToLeader::Persisted(vec![STAGED, Staged { digest: 0, ..STAGED }]),
        ToLeader::Acked(Lsn(7)),
        ToLeader::OpenSession { nonce: NONCE },
        ToLeader::CloseSession { session: SESSION },
        ToLeader::Trim { color: COLOR, upto: LOW },
        ToLeader::Note(Note::Forget { decision: TOKEN }),
        ToLeader::TailAsk { ask: 8, color: COLOR },
        ToLeader::Confirmed { round: 9 },
        ToLeader::Learning,
        ToLeader::Learned { upto: Lsn(10) },
    ]
}

fn between_members() -> Vec<PeerMessage> {
    let records = vec![(SeqNum::MIN, Record::new("").unwrap()), (LOW, record())];
    let condition = Some(Guard::One(Condition::Tail(LOW)));
    let mut messages = vec![
        PeerMessage::Pull { token: TOKEN },
        PeerMessage::NotHere { token: TOKEN },
        PeerMessage::CopyFrom { copy: 4, behind: Lsn(5), runs: vec![(Epoch(6), Lsn(7)), (Epoch(8), Lsn(9))] },
        PeerMessage::CopyState { copy: 4, same: Lsn(5), upto: Lsn(6), piece: "piece".into(), whole: true },
        PeerMessage::CopyRead { copy: 4, color: COLOR, from: LOW, upto: HIGH },
        PeerMessage::Copied { copy: 4, color: COLOR, records, covered: HIGH, condition },
        PeerMessage::Copied { copy: 4, color: COLOR, records: vec![], covered: HIGH, condition: None },
        PeerMessage::CannotCopy { copy: 4, why: "why".into(), damaged: true },
    ];
    messages.extend(appends().into_iter().map(PeerMessage::Pulled));
    messages
}

/// Runs of messages between nodes; most have one message.
fn node_runs() -> Vec<Vec<NodeMessage>> {
    let (shard, leader, from, to) = (ShardId(1), incarnation(30), ReplicaId(2), ReplicaId(3));
    let to_member = |message| NodeMessage::ToMember { shard, to, message: LeaderEnvelope { leader, message } };
    let to_leader = |message| NodeMessage::ToLeader { shard, from, message: LeaderEnvelope { leader, message } };
    let peer = |message| NodeMessage::Peer { shard, from, to, message };
    let up = |to, message| NodeMessage::Up { to: Position(1), message: PositionEnvelope { from: leader, to, message } };
    let down =
        |to, message| NodeMessage::Down { to: Position(2), message: PositionEnvelope { from: leader, to, message } };
    let (to, by) = (Some(incarnation(40)), incarnation(50));
    let order = |batch| up(to, ToParent::Order { batch, color: COLOR, count: 3 });
    let grant = |batch, ends| down(to, FromParent::Grant { batch, color: COLOR, first: HIGH, count: 3, ends });

    let mut messages: Vec<_> = to_members().into_iter().map(to_member).collect();
    messages.extend(to_leaders().into_iter().map(to_leader));
    messages.extend(between_members().into_iter().map(peer));
    messages.extend([
        up(None, ToParent::RequestSeal),
        up(to, ToParent::Sealed { by, nth: 4, colors: color_ends(), missing: [].into() }),
        up(to, ToParent::Tails { round: 5, colors: vec![COLOR, Color(2)] }),
        up(to, ToParent::Settle(stables())),
        down(None, FromParent::Seal { by, nth: 4 }),
        down(to, FromParent::Tails { round: 5, tails: vec![(COLOR, HIGH, Some(LOW)), (Color(2), LOW, None)] }),
        down(to, FromParent::Stable(stables())),
    ]);
    let runs = [vec![order(6), order(7)], vec![grant(6, None), grant(7, Some(LOW)), grant(8, None)]];
    messages.into_iter().map(|message| vec![message]).chain(runs).collect()
}

fn link_frames() -> Vec<LinkFrame> {
    let open = |first| LinkFrame::Open { process: NONCE, stream: Uuid::nil(), to: "replica 3".into(), first };
    vec![
        open(None),
        open(Some(0)),
        LinkFrame::Welcome { process: NONCE, next: None },
        LinkFrame::Welcome { process: NONCE, next: Some(4) },
        LinkFrame::Data(Parcel { seq: 5, more: true, content: "content".into() }),
        LinkFrame::Ack { upto: 6 },
        LinkFrame::Refused { reason: "reason".into() },
    ]
}

fn requests() -> Vec<Request> {
    let (id, color, wait_micros) = (1, COLOR, 2);
    let lookup = |create, max_age_secs, max_bytes| {
        let retention = RetentionChange { max_age_secs, max_bytes };
        Request::Lookup { id, name: "name".into(), create, retention }
    };
    let placement = Placement { owner: Some("owner".into()), width: 3 };
    let append = AppendRequest { shard: SHARD, session: SESSION, low: 4, members: view().members, appends: appends() };
    let mut requests = vec![
        lookup(None, BoundChange::Keep, BoundChange::Keep),
        lookup(Some(Placement::default()), BoundChange::Keep, BoundChange::Remove),
        lookup(Some(placement), BoundChange::Set(NonZeroU64::MAX), BoundChange::Keep),
        Request::Colors { id, after: Some("after".into()) },
        Request::Status { id },
        Request::Ping { id },
        Request::OpenSession { id, shard: SHARD, nonce: NONCE, early: false },
        Request::CloseSession { shard: SHARD, session: SESSION },
        Request::Append(Arc::new(append)),
        Request::Read { id, color, number: LOW, wait_micros },
        Request::ReadNext { id, color, tag: Some(tag()), from: LOW, wait_micros },
        Request::ReadPrev { id, color, tag: Some(tag()), upto: LOW, wait_micros },
        Request::Tail { id, color },
        Request::Trim { id, color, upto: LOW },
        Request::Aux { id, color, number: LOW, set: Some(Bytes::new()) },
        Request::Since { id, color, unix_secs: 5 },
        Request::Subscribe { id, color, tag: Some(tag()), from: LOW, credit: 6 },
        Request::Subscribe { id, color, tag: None, from: SeqNum::MIN, credit: 0 },
        Request::Credit { id, bytes: 7 },
        Request::Unsubscribe { id },
        Request::PayloadFilter { color, subscription: 8, tags: vec![tag()] },
    ];
    requests.extend(notes().map(|note| Request::Note { id, shard: ShardId(9), note }));
    requests
}

fn status() -> Status {
    let replica = ReplicaStatus {
        replica: ReplicaId(1),
        state: "state".into(),
        path: "path".into(),
        device: "device".into(),
        used_bytes: 2,
        limit_bytes: 3,
        records: 4,
        staged: 5,
        index_bytes: 6,
        opened: 7,
        ssd_files: 8,
        ssd_bytes: 9,
        ssd_records: 10,
        damaged: 11,
        repaired: 12,
        lost: 13,
        scrubbed_bytes: 14,
        scrub_passes: 15,
        scrub_ended_secs: 16,
        left_bytes: 17,
        full: true,
        shortage: "shortage".into(),
    };
    let shard = ShardStatus {
        shard: SHARD,
        epoch: Epoch(1),
        view: 2,
        state: "state".into(),
        last: Lsn(3),
        commit: Lsn(4),
        sessions: 5,
        tags: 6,
        replicas: vec![replica],
    };
    let position = PositionStatus {
        position: Position(1),
        name: "name".into(),
        epoch: Epoch(2),
        serving: true,
        awaited: vec![Child::Position(Position(3)), Child::Shard(SHARD)],
        parent_epoch: Some(Epoch(4)),
        colors: 5,
        granted: 6,
        under_way: 7,
        ignored: 8,
        standby: false,
    };
    let link = |peer, down| LinkStatus { peer, address: "address".into(), down, queued_bytes: 9 };
    let info = PositionInfo {
        position: Position(1),
        name: "name".into(),
        parent: Some(Position(0)),
        address: "address".into(),
        epoch: Epoch(2),
        holder: "holder".into(),
        standbys: vec!["standby".into()],
    };
    let replicas = vec![ReplicaInfo { replica: ReplicaId(3), address: "address".into() }];
    let place = ShardPlace { shard: SHARD, leaf: Position(1), view: view(), min_view: 2, replicas };
    Status {
        cluster: ClusterId(NONCE),
        version: "version".into(),
        directory: "directory".into(),
        uptime_micros: 1,
        connections: 2,
        colors: 3,
        appends: 4,
        shards: vec![shard],
        process: "process".into(),
        position: Some(position),
        links: vec![link(Peer::Position(Position(0)), None), link(Peer::Replica(ReplicaId(2)), Some("down".into()))],
        tree: TreeInfo { stale: Some("stale".into()), positions: vec![info], shards: vec![place] },
        warnings: vec!["warning".into()],
        jobs: Vec::new(),
    }
}

fn answers() -> Vec<Answer> {
    use AppendRefusal::*;
    let id = 1;
    let shards = vec![ShardInfo { shard: SHARD, view: view(), addresses: vec![String::new(), "address".into()] }];
    let retention = Retention { max_age_secs: NonZeroU64::new(2), max_bytes: NonZeroU64::new(3) };
    let info = ColorInfo { color: COLOR, name: "name".into(), shards, owner: "owner".into(), retention };
    let voids = vec![(TOKEN, None), (TOKEN.plus(1), Some(LOW))];
    let appended = Appended { members: vec![ReplicaId(4)], view: view(), settled: true, runs: vec![ASSIGN], voids };
    let spent = SpentTags { point: LOW, tags: vec![tag()] };
    let mut answers = vec![
        Answer::Appended(appended),
        Answer::Color { id, info: info.clone() },
        Answer::Colors { id, colors: vec![ColorInfo { retention: Retention::default(), ..info }] },
        Answer::Status { id, status: Box::new(status()) },
        Answer::Status { id, status: Box::default() },
        Answer::Pong { id, holder: true },
        Answer::SessionOpened { id, session: SESSION },
        Answer::Record { id, number: LOW, record: record(), is_committed: false },
        Answer::Hole { id },
        Answer::Trimmed { id, point: LOW },
        Answer::NotYet { id, tail: LOW },
        Answer::NothingBefore { id },
        Answer::Elsewhere { id },
        Answer::Tail { id, tail: LOW, is_committed: false },
        Answer::TrimDone { id, point: LOW },
        Answer::Noted { id, commit: true },
        Answer::Aux { id, value: Some(spent.to_wire().encode_to_vec().into()) },
        Answer::Since { id, number: LOW },
        Answer::Pending { id, number: LOW, decision: TOKEN },
        Answer::Delivered { id, records: [(LOW, record())].into_iter().collect(), upto: HIGH, is_committed: false },
        Answer::Closing { reason: "reason".into() },
    ];
    let refusals = [Full, Busy, SessionExpired, TooOld, WindowFull, Conflict, Unsupported, StorageFailed, NotReady];
    let refusals = refusals.into_iter().chain([NoSuchColor, TagsFull, HolesFull]);
    answers.extend(refusals.map(|why| Answer::AppendRefused { token: TOKEN, member: ReplicaId(4), why }));
    let failures = [
        Failure::NoSuchColor("a".into()),
        Failure::BadName { name: "name".into(), why: "why".into() },
        Failure::Placement("b".into()),
        Failure::TooManyColors(5),
        Failure::TooManySessions,
        Failure::TrimBeyondTail { upto: HIGH, tail: LOW },
        Failure::TooMany("c".into()),
        Failure::NoSuchShard(SHARD),
        Failure::Unsupported("d".into()),
        Failure::Unreadable("e".into()),
        Failure::StorageFailed("f".into()),
        Failure::Metadata("g".into()),
        Failure::NotReady("h".into()),
    ];
    answers.extend(failures.map(|why| Answer::failed(id, why)));
    answers
}

/// Each value is written as its line of `golden`, and read back from it.
fn check<T: PartialEq + Debug>(
    golden: &str,
    values: &[T],
    encode: impl Fn(&T, &mut BytesMut),
    decode: impl Fn(BytesMut) -> T,
) {
    let mut lines = Vec::new();
    for value in values {
        let mut bytes = BytesMut::new();
        encode(value, &mut bytes);
        lines.push(format!("{bytes:x}"));
        assert_eq!(decode(bytes), *value);
    }
    for ((line, golden), value) in lines.iter().zip(golden.lines()).zip(values) {
        assert_eq!(line, golden, "{value:?}");
    }
    assert_eq!(golden.lines().count(), lines.len(), "the lines are:\n{}\n", lines.join("\n"));
}

fn check_frames<M: Message + PartialEq + Debug>(golden: &str, messages: &[M]) {
    let encode = |message: &M, out: &mut BytesMut| M::encode(std::slice::from_ref(message), out).unwrap();
    check(golden, messages, encode, only_message);
}

fn from_hex(line: &str) -> BytesMut {
    (0..line.len()).step_by(2).map(|at| u8::from_str_radix(&line[at..at + 2], 16).unwrap()).collect()
}

fn check_runs(golden: &str, messages: &[NodeMessage]) {
    let encode = |message: &_, out: &mut _| assert_eq!(encode_run(std::slice::from_ref(message), out), 1);
    check(golden, messages, encode, |bytes| {
        let mut run = Vec::new();
        decode_runs(&bytes.freeze(), &mut run).unwrap();
        run.remove(0)
    });
}

fn only_message<M: Message>(mut bytes: BytesMut) -> M {
    let mut messages = Vec::new();
    M::decode(split_frame(&mut bytes, limits::MAX_FRAME_BYTES).unwrap().unwrap(), &mut messages).unwrap();
    assert_eq!((messages.len(), bytes.len()), (1, 0));
    messages.remove(0)
}

#[test]
fn messages_between_nodes_keep_their_bytes() {
    let encode = |run: &Vec<NodeMessage>, out: &mut BytesMut| assert_eq!(encode_run(run, out), run.len());
    check(include_str!("golden/nodes.hex"), &node_runs(), encode, |bytes| {
        let mut run = Vec::new();
        decode_runs(&bytes.freeze(), &mut run).unwrap();
        run
    });
}

#[test]
fn frames_of_links_keep_their_bytes() {
    check_frames(include_str!("golden/links.hex"), &link_frames());
}

#[test]
fn requests_keep_their_bytes() {
    check_frames(include_str!("golden/requests.hex"), &requests());
}

#[test]
fn answers_keep_their_bytes() {
    check_frames(include_str!("golden/answers_with_codes.hex"), &answers());
    // The same without codes, and with a delivery that is no block, as a large one is sent.
    let decode = |line| only_message::<Answer>(from_hex(line));
    assert_eq!(Vec::from_iter(include_str!("golden/answers.hex").lines().map(decode)), answers());
}

#[test]
fn a_request_for_more_state_keeps_its_bytes() {
    let message = PeerMessage::NextState { copy: 4 };
    let run = [NodeMessage::Peer { shard: ShardId(1), from: ReplicaId(2), to: ReplicaId(3), message }];
    let mut out = BytesMut::new();
    encode_run(&run, &mut out);
    assert!(out.windows(3).any(|field| field == [0x80, 0x01, 4]), "{out:?}");
    let mut decoded = Vec::new();
    decode_runs(&out.freeze(), &mut decoded).unwrap();
    assert_eq!(decoded, run);
}

#[test]
fn a_predecessor_keeps_its_bytes() {
    let token = Token { shard: ShardId(1), session: SessionId { epoch: Epoch(2), lsn: Lsn(3) }, seq: 4 };
    let message = PeerMessage::Predecessor { token };
    let run = [NodeMessage::Peer { shard: ShardId(1), from: ReplicaId(2), to: ReplicaId(3), message }];
    let mut out = BytesMut::new();
    encode_run(&run, &mut out);
    assert!(out.ends_with(&[0x8a, 0x01, 8, 8, 1, 16, 2, 24, 3, 32, 4]), "{out:?}");
    let mut decoded = Vec::new();
    decode_runs(&out.freeze(), &mut decoded).unwrap();
    assert_eq!(decoded, run);
}

#[test]
fn refills_keep_their_bytes() {
    use crate::refill::RefillMessage::{Chunk, End, Next, Offer, Start};
    let start = Start { upto: Lsn(5), ranges: vec![(Color(6), SeqNum::from_raw(7), SeqNum::from_raw(8))] };
    let messages = [Offer, start, Chunk("ab".into()), Next, End].map(|message| {
        let message = PeerMessage::Refill { copy: 4, message };
        NodeMessage::Peer { shard: ShardId(1), from: ReplicaId(2), to: ReplicaId(3), message }
    });
    check_runs(include_str!("golden/refill.hex"), &messages);
}

#[test]
fn offers_and_notices_keep_their_bytes() {
    let (shard, member, leader) = (SHARD, ReplicaId(4), incarnation(1));
    let mut messages = Vec::new();
    for message in [Offer::Open, Offer::Closed].map(ToLeader::Offer) {
        messages.push(NodeMessage::ToLeader { shard, from: member, message: LeaderEnvelope { leader, message } });
    }
    let quiet = Reporting::Quiet { anchor: ReplicaId(5) };
    let notices = [Notice::Report(Reporting::Eager), Notice::Report(quiet), Notice::Digests(vec![(Lsn(6), u64::MAX)])];
    for message in notices.map(ToMember::Notice) {
        messages.push(NodeMessage::ToMember { shard, to: member, message: LeaderEnvelope { leader, message } });
    }
    check_runs(include_str!("golden/fast_path.hex"), &messages);
}

#[test]
fn a_search_by_time_keeps_its_bytes() {
    let (time, upto) = (UnixNanos::from_raw(2), SeqNum::from_raw(4));
    let request = Request::SeekTime { id: 1, color: Color(3), time, upto };
    check_frames(include_str!("golden/seek_time.hex"), &[request]);
}

#[test]
fn releases_keep_their_bytes() {
    let requests = [
        Request::ReleaseTags { id: 1, color: COLOR, tags: vec![tag()], upto: LOW },
        Request::TagSlot { id: 2, color: COLOR, tag: tag() },
    ];
    let (shard, member, leader) = (SHARD, ReplicaId(4), incarnation(1));
    let release = quota::Release { ask: 5, color: COLOR, tags: vec![tag()], checked_at: Lsn(6) };
    let release = LeaderEnvelope { leader, message: ToLeader::Release(release) };
    let outcome = ToMember::ReleaseOutcome { ask: 5, is_written: true, last: Lsn(7) };
    let messages = [
        NodeMessage::ToLeader { shard, from: member, message: release },
        NodeMessage::ToMember { shard, to: member, message: LeaderEnvelope { leader, message: outcome } },
    ];
    check_runs(include_str!("golden/release.hex"), &messages);
    check_frames(include_str!("golden/release_requests.hex"), &requests);
}

#[test]
fn removals_keep_their_bytes() {
    let ranges: Vec<_> = std::iter::once(SeqNum::from_raw(5)..SeqNum::from_raw(7)).collect();
    let requests = [
        Request::Remove { id: 1, color: Color(3), ranges: ranges.clone() },
        Request::RemovedExtents { id: 2, color: Color(3) },
    ];
    check_frames(include_str!("golden/removal_requests.hex"), &requests);
    check_frames(
        include_str!("golden/removed_extents.hex"),
        &[Answer::RemovedExtents { id: 2, extents: ranges.clone(), trimmed_holes: vec![], tag_trimmed: vec![] }],
    );
    check_frames(
        include_str!("golden/tag_trimmed_extents.hex"),
        &[Answer::RemovedExtents { id: 2, extents: vec![], trimmed_holes: vec![], tag_trimmed: ranges }],
    );
}

#[test]
fn producer_states_keep_their_bytes() {
    let tag = Tag::new("a").unwrap();
    let request = Request::ProducerState { id: 1, color: Color(3), tag: tag.clone() };
    check_frames(include_str!("golden/producer_state_request.hex"), &[request]);
    let answers = [Some((tag, SeqNum::from_raw(5))), None].map(|state| Answer::ProducerState { id: 1, state });
    check_frames(include_str!("golden/producer_state.hex"), &answers);
}

#[test]
fn stable_points_keep_their_bytes() {
    let (tag, n) = (Tag::new("a").unwrap(), SeqNum::from_raw);
    let request = Request::Stable { id: 1, color: Color(3), from: n(2), tag: Some(tag.clone()), wait_micros: 4 };
    check_frames(include_str!("golden/stable_request.hex"), &[request]);
    let held =
        Stable { end: n(9), hold: Some((tag, n(8))), trim_point: Some(n(0)), holes: vec![n(2)..n(3), n(4)..n(6)] };
    let answers = [held, Stable::default()].map(|stable| Answer::Stable { id: 1, stable: Box::new(stable) });
    check_frames(include_str!("golden/stable.hex"), &answers);
}

#[test]
fn creations_keep_their_bytes_and_are_lookups_for_a_peer_without_the_capability() {
    let color = NewColor {
        name: "a".into(),
        placement: Placement { owner: None, width: 2 },
        retention: Retention { max_age_secs: NonZeroU64::new(3), max_bytes: None },
        labels: [("b".into(), "c".into())].into(),
        creator: 4,
    };
    let requests = [Request::CreateColor { id: 1, color: Box::new(color) }];
    let encode = |request: &Request, out: &mut BytesMut| {
        Request::encode_for(std::slice::from_ref(request), wire::Capabilities::ALL, out).unwrap();
    };
    check(include_str!("golden/create_color.hex"), &requests, encode, only_message);

    let mut older = BytesMut::new();
    Request::encode(&requests, &mut older).unwrap();
    let lookup = Request::Lookup { id: 1, name: "a".into(), create: None, retention: RetentionChange::default() };
    assert_eq!(only_message::<Request>(older), lookup);
}

#[test]
fn lost_records_keep_their_bytes() {
    let lost = [Answer::Lost { id: 2, numbers: SeqNum::from_raw(5)..SeqNum::from_raw(7), why: "a".into() }];
    check_frames(include_str!("golden/lost.hex"), &lost);
}

#[test]
fn failure_codes_keep_their_bytes_and_override_the_text() {
    let why = Failure::NotReady("a".into());
    let failed = |code| Answer::Failed { id: 1, code, why: why.clone() };
    let answers = [
        failed(FailureCode::NotReady),
        failed(FailureCode::NoReplica),
        Answer::Closing { reason: "b".into() },
        Answer::AppendNotice(AppendNotice { color: COLOR, why: AccessRefusal::OverLimit.text("c") }),
    ];
    check_frames(include_str!("golden/failure_codes.hex"), &answers);

    let mut unknown_code = BytesMut::new();
    Answer::encode(&answers[1..2], &mut unknown_code).unwrap();
    *unknown_code.last_mut().unwrap() = 127;
    assert_eq!(only_message::<Answer>(unknown_code), answers[0]);
}

#[test]
fn the_messages_for_clones_keep_their_bytes() {
    let (shard, member) = (ShardId(1), ReplicaId(4));
    let request = Request::OpenSession { id: 1, shard, nonce: Uuid::nil(), early: true };
    check_frames(include_str!("golden/early_session.hex"), &[request]);

    let token = Token { shard, session: SESSION, seq: 3 };
    let shared = Answer::SessionShared { token, member, why: AppendRefusal::Conflict };
    check_frames(include_str!("golden/clones.hex"), &[shared, Answer::NotStored { token, member }]);

    let message = LeaderEnvelope { leader: incarnation(1), message: ToMember::CompareTimes };
    check_runs(include_str!("golden/compare_times.hex"), &[NodeMessage::ToMember { shard, to: member, message }]);
}

#[test]
fn a_partial_report_keeps_its_bytes() {
    let message = ToParent::Sealed { by: incarnation(50), nth: 4, colors: color_ends(), missing: [SHARD].into() };
    let message = PositionEnvelope { from: incarnation(30), to: Some(incarnation(40)), message };
    check_runs(include_str!("golden/partial_report.hex"), &[NodeMessage::Up { to: Position(1), message }]);
}

#[test]
fn embedded_requests_keep_their_bytes() {
    let (id, color) = (1, COLOR);
    let announce = QuotaRequest::Announce { records: 2, bytes: 3, is_forced: true };
    let requests = [
        Request::Bind { shard: SHARD },
        Request::SpentTags { id, color },
        Request::Stats { id, color, upto: LOW },
        Request::DeleteColor { id, color },
        Request::Shard { id, request: Box::new(ShardRequest { shard: SHARD, ask: Ask::Release(2) }) },
        Request::Locate { id, color },
        Request::Operation { id, json: "{}".into() },
        Request::Access { id, request: AccessRequest::Authenticate("a".into()) },
        Request::Access { id, request: AccessRequest::Administer("b".into()) },
        Request::Quota { id, color, request: announce },
        Request::Labels { id, request: Box::new(LabelRequest::Get(color)) },
        Request::CheckExtensions { id },
    ];
    check_frames(include_str!("golden/embedded_requests.hex"), &requests);
}

#[test]
fn embedded_replies_keep_their_bytes() {
    let (id, color) = (1, COLOR);
    let tally = Tally { records: 2, bytes: 3, first: Some((LOW, None)), last: Some((HIGH, UnixNanos::from_raw(5))) };
    let labels = LabelReply { is_replaced: true, next: None, colors: vec![(color, [("a".into(), "b".into())].into())] };
    let pairs = [
        (Request::Stats { id, color, upto: LOW }, Answer::Stats { id, report: StatsReport::Counted(tally) }),
        (Request::Stats { id, color, upto: LOW }, Answer::Stats { id, report: StatsReport::Counting(LOW) }),
        (
            Request::SpentTags { id, color },
            Answer::SpentTags { id, spent: SpentTags { point: LOW, tags: vec![tag()] } },
        ),
        (Request::Quota { id, color, request: QuotaRequest::Tags }, Answer::Quota { id, count: 4 }),
        (Request::Labels { id, request: Box::new(LabelRequest::Get(color)) }, Answer::Labels { id, reply: labels }),
    ];
    let golden = Vec::from_iter(include_str!("golden/embedded_replies.hex").lines());
    assert_eq!(golden.len(), pairs.len());
    for ((request, reply), line) in pairs.into_iter().zip(golden) {
        let encode = |reply: &_, out: &mut _| Answer::encode(std::slice::from_ref(reply), out).unwrap();
        check(line, &[reply], encode, |bytes| only_message::<Answer>(bytes).in_reply_to(&request));
    }
}
