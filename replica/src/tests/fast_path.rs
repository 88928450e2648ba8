//! On the fast path one sync covers an append and its entry, and a member checks records that it has not reported.

use flexlog_protocol::fast_path::{Notice, Offer, Reporting, entry_digest};
use flexlog_protocol::media::Room;

use super::*;

const ANCHOR: ReplicaId = ReplicaId(1);
const QUIET: Reporting = Reporting::Quiet { anchor: ANCHOR };

impl Harness {
    /// A serving member on the fast path. Without `reporting`, the leader has sent no notice yet.
    fn fast(reporting: Option<Reporting>) -> (Self, SessionId) {
        let (mut harness, session) = Self::serving();
        harness.replica = harness.replica.with_fast_path(1 << 20);
        harness.sync();
        assert_eq!(harness.flush(Room::Enough), [to_leader(1, ToLeader::Offer(Offer::Open))]);
        reporting.into_iter().for_each(|it| _ = harness.leader(ToMember::Notice(Notice::Report(it))));
        (harness, session)
    }

    fn flush(&mut self, room: Room) -> Vec<Output> {
        let mut outputs = Vec::new();
        self.replica.flush(self.now, room, &mut outputs);
        let writes = outputs.extract_if(.., |output| matches!(output, Output::Persist(_)));
        self.written.extend(writes.filter_map(|it| if let Output::Persist(write) = it { Some(write) } else { None }));
        outputs
    }

    fn needs_sync(&self) -> bool {
        self.replica.urgent_writes() > self.durable
    }

    /// The leader numbers the append that has this payload.
    fn number(&mut self, session: SessionId, seq: u64, payload: &str) -> Vec<Output> {
        let digest = entry_digest([Some(new_append(session, seq, &[payload]).digest())].into_iter()).unwrap();
        self.leader(ToMember::Notice(Notice::Digests(vec![(Lsn(self.lsn + 1), digest)])));
        self.write(assign(session, seq, n(1, seq as u32 - 1)))
    }

    fn tick_at_deadline(&mut self) -> Vec<Output> {
        self.now = self.replica.next_deadline().unwrap();
        self.step(Input::Tick)
    }
}

fn persisted(session: SessionId, seq: u64, payload: &str) -> Output {
    to_leader(1, ToLeader::Persisted(vec![staged_of(&new_append(session, seq, &[payload]))]))
}

fn peer_messages(outputs: Vec<Output>) -> Vec<(ReplicaId, PeerMessage)> {
    let of_peer = |output| if let Output::ToPeer { to, message } = output { Some((to, message)) } else { None };
    outputs.into_iter().filter_map(of_peer).collect()
}

#[test]
fn one_sync_covers_an_append_and_its_entry() {
    for reporting in [Reporting::Eager, QUIET] {
        let (mut harness, session) = Harness::fast(Some(reporting));
        assert_eq!(harness.append(session, 1, "a"), []);
        let reports = Vec::from_iter((reporting == Reporting::Eager).then(|| persisted(session, 1, "a")));
        assert_eq!((harness.flush(Room::Enough), harness.needs_sync()), (reports, false));
        assert_eq!((harness.number(session, 1, "a"), harness.needs_sync()), (vec![], true));
        let acked = to_leader(1, ToLeader::Acked(Lsn(harness.lsn)));
        assert_eq!(harness.sync(), [acked, appended(session, 1, n(1, 0), false)]);
    }
}

#[test]
fn an_append_without_an_entry_is_synced_and_reported_after_5_ms() {
    let (mut harness, session) = Harness::fast(Some(QUIET));
    harness.append(session, 1, "a");
    harness.flush(Room::Enough);
    harness.tick_at_deadline();
    assert_eq!((harness.now, harness.needs_sync()), (Time(5_000), true));
    assert_eq!(harness.sync(), [persisted(session, 1, "a")]);
}

#[test]
fn a_leader_that_has_sent_no_notice_is_told_of_durable_appends_only() {
    let (mut harness, session) = Harness::fast(None);
    harness.append(session, 1, "a");
    assert_eq!((harness.flush(Room::Enough), harness.needs_sync()), (vec![], true));
    assert_eq!(harness.sync(), [persisted(session, 1, "a")]);
}

#[test]
fn the_offer_closes_while_the_store_is_short_of_space() {
    let (mut harness, _) = Harness::fast(Some(QUIET));
    assert_eq!(harness.flush(Room::Soon), [to_leader(1, ToLeader::Offer(Offer::Closed))]);
    assert_eq!(harness.flush(Room::Enough), [to_leader(1, ToLeader::Offer(Offer::Open))]);
}

#[test]
fn a_numbered_append_is_pulled_from_the_anchor_if_its_client_is_late() {
    let (mut harness, session) = Harness::fast(Some(QUIET));
    let append = Arc::new(new_append(session, 1, &["a"]));
    assert_eq!((harness.number(session, 1, "a"), harness.needs_sync()), (vec![], false));
    assert_eq!(peer_messages(harness.tick_at_deadline()), [(ANCHOR, PeerMessage::Pull { token: append.token() })]);
    assert_eq!((harness.now, harness.replica.is_numbered(append.token())), (Time(1_000), true));
    harness.step(Input::Peer { from: ANCHOR, message: PeerMessage::Pulled(append) });
    harness.flush(Room::Enough);
    assert!(harness.sync().contains(&to_leader(1, ToLeader::Acked(Lsn(harness.lsn)))));
    assert_eq!(peer_messages(harness.number(session, 2, "b")).len(), 1, "the next pull does not wait");
}

#[test]
fn a_pulled_append_is_not_stored_before_an_earlier_one() {
    let (mut harness, session) = Harness::fast(Some(Reporting::Eager));
    (1..=2).for_each(|seq| _ = harness.number(session, seq, "a"));
    let message = PeerMessage::Pulled(Arc::new(new_append(session, 2, &["a"])));
    let token = Token { shard: SHARD, session, seq: 1 };
    assert_eq!(
        peer_messages(harness.step(Input::Peer { from: ANCHOR, message })),
        [(ANCHOR, PeerMessage::Pull { token })]
    );
    assert!(harness.written.is_empty());

    // One that the peer has forgotten is read by its number, which takes longer.
    harness.step(Input::Peer { from: ANCHOR, message: PeerMessage::NotHere { token } });
    harness.step(Input::Peer { from: ANCHOR, message: PeerMessage::Pulled(Arc::new(new_append(session, 2, &["a"]))) });
    assert!(matches!(harness.written[..], [Persist::Stage(_)]));
}

#[test]
fn other_records_under_a_numbered_token_are_replaced() {
    let (mut harness, session) = Harness::fast(Some(QUIET));
    harness.append(session, 1, "local");
    harness.flush(Room::Enough);
    let reads = peer_messages(harness.number(session, 1, "numbered"));
    let [(ANCHOR, PeerMessage::CopyRead { copy, .. })] = reads[..] else { panic!("{reads:?}") };
    assert!(!harness.written.iter().any(|write| matches!(write, Persist::Entry(_))));

    let records = vec![(n(1, 0), Record::new("numbered").unwrap())];
    let message = PeerMessage::Copied { copy, color: COLOR, records, covered: n(1, 1), condition: None };
    assert!(harness.step(Input::Peer { from: ANCHOR, message }).contains(&shared(session, 1, AppendRefusal::Conflict)));
    harness.flush(Room::Enough);
    harness.sync();
    harness.commit_all();
    assert_eq!(harness.read(n(1, 0)), [record(n(1, 0), "numbered")]);
}

#[test]
fn a_learner_asks_all_peers_before_it_takes_records_for_trimmed() {
    let (mut harness, session) = Harness::fast(Some(Reporting::Eager));
    let donor = ReplicaId(3);
    harness.commit(Body::NewView(View { members: vec![ANCHOR, donor], ..view(2) }));
    harness.leader(ToMember::Learn { from: donor, behind: Lsn(harness.lsn) });
    let pull = PeerMessage::Pull { token: Token { shard: SHARD, session, seq: 1 } };
    assert_eq!(peer_messages(harness.number(session, 1, "a")), [(donor, pull.clone())]);
    let mut lacks = |from| {
        let message = PeerMessage::Copied { copy: 0, color: COLOR, records: vec![], covered: n(1, 1), condition: None };
        harness.step(Input::Peer { from, message })
    };
    assert_eq!(lacks(donor), [Output::ToPeer { to: ANCHOR, message: pull }]);
    let outputs = lacks(ANCHOR);
    assert!(
        matches!(outputs[..], [.., Output::ToLeader(LeaderEnvelope { message: ToLeader::Sealed(_), .. })]),
        "{outputs:?}"
    );
}
