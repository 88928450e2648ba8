//! Appends whose color is moved, and shards that are removed.

use flexlog_protocol::access::AppendNotice;
use flexlog_protocol::api::{ShardPlace, Status};
use flexlog_protocol::transfer::Placement;
use flexlog_protocol::{Condition, Extended, Note, Position};

use super::*;
use AppendRefusal::NoSuchColor;

const OLD: Color = Color(6);
const NEW: Color = Color(8);
const OTHER: ShardId = ShardId(5);
const ALL: &[u32] = &[1, 2, 3];

fn info(color: Color, shards: &[ShardId]) -> ColorInfo {
    let shards = shards.iter().map(|shard| ShardInfo { shard: *shard, ..shard_info(&[""; 3]) }).collect();
    ColorInfo { color, shards, ..color_info(&[""; 3]) }
}

fn following() -> Bench {
    let bench = Bench::new();
    Bench { core: bench.core.following_moves(), ..bench }
}

/// With one append sent for each guard: waiters and seqs from 1 up.
fn with_guards(guards: &[Option<Guard>]) -> Bench {
    let mut bench = following();
    (1..).zip(guards).for_each(|(waiter, guard)| bench.submit_at(SHARD, waiter, guard.clone()));
    bench.open();
    assert_eq!(bench.appends()[0].appends.len(), guards.len());
    bench
}

fn chained() -> Option<Guard> {
    Some(Guard::Extended(Extended::Chained(Tag::new("t").unwrap())))
}

fn behind(last: Option<SeqNum>) -> Option<Guard> {
    Some(Guard::One(Condition::Tag { tag: Tag::new("t").unwrap(), last }))
}

/// A status that has only this shard.
fn status_with(id: RequestId, shard: ShardId, stale: Option<&str>) -> Answer {
    let mut status = Status::default();
    let view = shard_info(&[""; 3]).view;
    status.tree.shards = vec![ShardPlace { shard, leaf: Position(1), view, min_view: 1, replicas: Vec::new() }];
    status.tree.stale = stale.map(str::to_owned);
    Answer::Status { id, status: Box::new(status) }
}

impl Bench {
    /// Its payload is its waiter.
    fn submit_at(&mut self, shard: ShardId, waiter: u32, guard: Option<Guard>) {
        let (records, deadline) = (vec![record(&waiter.to_string())], self.now.after(30_000_000));
        self.core.submit_guarded(shard, Job { color: OLD, records, condition: None, deadline, waiter }, guard);
    }

    fn tell(&mut self, answer: Answer) {
        self.core.answer(self.now, HOME, answer);
    }

    /// The one `Locate` that must be asked now.
    #[track_caller]
    fn locating(&mut self) -> RequestId {
        let sent = self.send();
        let [request @ Request::Locate { id, .. }] = sent.as_slice() else { panic!("{sent:?}") };
        assert_eq!(*request, Request::Locate { id: *id, color: OLD });
        *id
    }

    #[track_caller]
    fn moved_to(&mut self, shards: &[ShardId]) {
        let id = self.locating();
        self.tell(Answer::Color { id, info: info(NEW, shards) });
    }

    /// Opens the sessions that are asked for. Returns the appends that are sent under the new id then, by their
    /// waiters.
    fn sent_anew(&mut self) -> Vec<(u32, ShardId, Option<Guard>)> {
        let mut sent = self.send();
        for request in &sent {
            if let Request::OpenSession { id, .. } = request {
                self.tell(Answer::SessionOpened { id: *id, session: self.session });
            }
        }
        sent.extend(self.send());
        let requests = sent.iter().filter_map(|it| if let Request::Append(it) = it { Some(it) } else { None });
        let appends = requests.flat_map(|request| &request.appends).filter(|append| append.color() == NEW);
        let waiter = |append: &Record| str::from_utf8(append.payload()).unwrap().parse().unwrap();
        appends.map(|it| (waiter(&it.records()[0]), it.token().shard, it.guard().cloned())).collect()
    }

    fn waiters_anew(&mut self) -> Vec<u32> {
        self.sent_anew().into_iter().map(|(waiter, ..)| waiter).collect()
    }

    /// Disconnects the shard's only node, and answers with a status in which the shard is removed.
    fn remove_shard(&mut self, far: NodeId) {
        self.core.disconnected(far);
        self.pass(0);
        let sent = self.send();
        let [Request::Lookup { id, .. }] = sent.as_slice() else { panic!("{sent:?}") };
        self.tell(Answer::Color { id: *id, info: info(NEW, &[OTHER]) });
        self.pass(0);
        let sent = self.send();
        let [Request::Status { id }] = sent.as_slice() else { panic!("{sent:?}") };
        self.tell(status_with(*id, OTHER, None));
    }
}

#[test]
fn appends_go_to_the_new_location_in_order_once_none_can_commit_at_the_old() {
    for shard in [OTHER, SHARD] {
        let mut bench = with_guards(&[None, None, behind(None)]);
        bench.refuse(&[2], 3, NoSuchColor);
        bench.moved_to(&[shard]);
        bench.submit_at(SHARD, 4, None);
        assert_eq!((bench.done(), bench.send()), (vec![], vec![]), "the first two may count");
        bench.refuse(&[1], 2, NoSuchColor);
        assert_eq!((bench.done(), bench.send()), (vec![], vec![]));
        bench.say(&[1], 1, true, 1, 1, 50);
        assert_eq!(bench.done(), [(1, Ok(number(50)))]);
        assert_eq!(bench.sent_anew(), [(2, shard, None), (3, shard, behind(None)), (4, shard, None)]);
        assert_eq!(bench.core.open_appends(), 3);
        assert_eq!(bench.core.moves().forward(OLD).map(|location| location.color), Some(NEW));
    }
}

#[test]
fn an_append_after_a_refused_one_keeps_its_token_until_it_is_answered_itself() {
    let mut bench = with_guards(&[None, None]);
    bench.core.disconnected(HOME);
    bench.core.connected(HOME);
    assert_eq!(bench.appends()[0].appends.len(), 2);
    bench.refuse(ALL, 1, NoSuchColor);
    bench.moved_to(&[OTHER]);
    assert_eq!((bench.done(), bench.waiters_anew()), (vec![], vec![]));
    bench.say(&[1], 1, true, 2, 1, 50);
    assert_eq!((bench.done(), bench.waiters_anew()), (vec![(2, Ok(number(50)))], vec![1]));
}

#[test]
fn the_end_of_a_closed_color_is_noticed_without_a_backoff() {
    let mut bench = with_guards(&[None, None]);
    bench.refuse(ALL, 1, Busy);
    bench.refuse(ALL, 2, Busy);
    let sent = bench.send();
    let [Request::Tail { id, color: OLD }] = sent.as_slice() else { panic!("{sent:?}") };
    bench.tell(Answer::failed(*id, Failure::deleted(OLD)));
    bench.moved_to(&[OTHER]);
    assert_eq!((bench.done(), bench.waiters_anew()), (vec![], vec![1, 2]));
}

#[test]
fn the_appends_of_several_shards_are_handed_over_as_they_were_submitted() {
    let mut bench = following();
    bench.core.learn(HOME, &info(OLD, &[SHARD, OTHER]));
    (1..=4).for_each(|waiter| bench.submit_at([SHARD, OTHER][waiter as usize % 2], waiter, None));
    assert_eq!(bench.sent_anew(), []);
    for (shard, seq) in [(SHARD, 1), (SHARD, 2), (OTHER, 2), (OTHER, 1)] {
        let token = Token { shard, ..bench.token(seq) };
        bench.tell(Answer::AppendRefused { token, member: ReplicaId(1), why: NoSuchColor });
    }
    bench.moved_to(&[SHARD]);
    assert_eq!((bench.done(), bench.waiters_anew()), (vec![], vec![1, 2, 3, 4]));
}

#[test]
fn the_first_link_of_a_chain_names_the_number_before_it_or_the_rest_fails() {
    for is_void in [false, true] {
        let mut bench = with_guards(&[behind(None), chained(), chained()]);
        bench.say_with(ALL, 1, false, (1, 1, 50), &[(1, None)][..usize::from(is_void)]);
        assert_eq!(bench.done().len(), 1);
        (2..=3).for_each(|seq| bench.refuse(&[1], seq, NoSuchColor));
        bench.moved_to(&[OTHER]);
        let expected = match is_void {
            false => (vec![], vec![(2, OTHER, behind(Some(number(50)))), (3, OTHER, chained())]),
            true => (vec![(2, Err(AppendFailure::NotSent)), (3, Err(AppendFailure::NotSent))], vec![]),
        };
        assert_eq!((bench.done(), bench.sent_anew()), expected);
    }
}

#[test]
fn a_link_that_is_submitted_after_the_move_is_known_names_it_too() {
    let mut bench = with_guards(&[behind(None)]);
    bench.core.locate(NEVER, OLD, Some(9));
    bench.moved_to(&[OTHER]);
    bench.say(ALL, 1, false, 1, 1, 50);
    assert_eq!((bench.done().len(), bench.core.moves().forward(OLD)), (1, None));
    bench.submit_at(SHARD, 2, chained());
    assert_eq!(bench.sent_anew(), [(2, OTHER, behind(Some(number(50))))]);
}

#[test]
fn imports_and_parts_of_atomic_appends_fail_and_are_not_sent_elsewhere() {
    let import = Placement { after: number(1), first: number(1) }.to_guard();
    let part = Guard::One(Condition::Decided(following().token(1)));
    let mut bench = with_guards(&[Some(import), Some(part), None]);
    (1..=3).for_each(|seq| bench.refuse(&[1], seq, NoSuchColor));
    bench.moved_to(&[OTHER]);
    let refused = Err(AppendFailure::Refused(NoSuchColor));
    assert_eq!((bench.done(), bench.waiters_anew()), (vec![(1, refused.clone()), (2, refused)], vec![3]));
}

#[test]
fn a_color_that_is_nowhere_else_fails_its_appends() {
    let down = Failure::Metadata("no quorum".into());
    let cases: [(&dyn Fn(RequestId) -> Answer, _); 4] = [
        (&|id| Answer::failed(id, Failure::deleted(OLD)), AppendFailure::Refused(NoSuchColor)),
        (&|id| Answer::Aux { id, value: None }, AppendFailure::Refused(NoSuchColor)),
        (&|id| Answer::Color { id, info: info(OLD, &[SHARD]) }, AppendFailure::Refused(NoSuchColor)),
        (&|id| Answer::failed(id, down.clone()), AppendFailure::NoSession(down.clone())),
    ];
    for (answer, failure) in cases {
        let mut bench = with_guards(&[None]);
        bench.refuse(ALL, 1, NoSuchColor);
        assert_eq!(bench.done(), []);
        let id = bench.locating();
        bench.tell(answer(id));
        assert_eq!((bench.done(), bench.send()), (vec![(1, Err(failure))], vec![]));
    }
}

#[test]
fn a_refusal_for_lack_of_rights_is_not_taken_for_a_move() {
    let mut bench = with_guards(&[None]);
    bench.tell(Answer::AppendNotice(AppendNotice { color: OLD, why: "denied".into() }));
    bench.refuse(ALL, 1, NoSuchColor);
    assert_eq!((bench.done(), bench.send()), (vec![(1, Err(AppendFailure::Refused(NoSuchColor)))], vec![]));
}

#[test]
fn appends_for_a_removed_shard_continue_unless_they_were_sent_there() {
    for is_sent in [false, true] {
        let (mut bench, far) = (following(), NodeId(1));
        bench.core.learn(HOME, &color_info(&["far"; 3]));
        bench.core.connected(far);
        bench.submit_at(SHARD, 1, None);
        bench.core.take_requests(bench.now, far, &mut bench.sent);
        let Some(Request::OpenSession { id, .. }) = bench.sent.pop() else { panic!("no opening") };
        bench.core.answer(bench.now, far, Answer::SessionOpened { id, session: bench.session });
        if is_sent {
            bench.core.take_requests(bench.now, far, &mut Vec::new());
        }
        bench.submit_at(SHARD, 2, None);
        bench.core.call(NEVER, AT_SHARD, 7, |id| Request::Tail { id, color: OLD });
        bench.core.subscribe(&Wanted::all(OLD, number(0)), &[SHARD], 4 << 20, 8);
        bench.remove_shard(far);

        let Outcomes { appends, calls, deliveries } = bench.outcomes();
        assert!(matches!(calls[..], [(7, Err(CallFailure::Failed(Failure::NoSuchColor(_))))]), "{calls:?}");
        assert!(matches!(deliveries[..], [(8, Delivery::Failed(Failure::NoSuchColor(_)))]), "{deliveries:?}");
        if is_sent {
            assert_eq!(appends, [(1, Err(AppendFailure::SessionExpired)), (2, Err(AppendFailure::NotSent))]);
        } else {
            bench.moved_to(&[OTHER]);
            assert_eq!((appends, bench.done(), bench.waiters_anew()), (vec![], vec![], vec![1, 2]));
        }
        // Later ones need not find that out again.
        bench.core.call(NEVER, AT_SHARD, 9, |id| Request::Tail { id, color: OLD });
        assert_eq!(bench.core.next_deadline(), Some(Time(0)));
        bench.pass(0);
        assert!(matches!(bench.outcomes().calls[..], [(9, Err(_))]));
        assert!(bench.core.next_deadline() > Some(bench.now), "nothing is left to do");
    }
}

#[test]
fn a_decision_of_a_removed_shard_is_an_abort_unless_the_status_is_stale() {
    for stale in [None, Some("no quorum")] {
        let mut bench = following();
        let decision = Token { shard: OTHER, ..bench.token(1) };
        let id = bench.core.subscribe(&Wanted::all(OLD, number(0)), &[SHARD], 4 << 20, 1);
        assert_eq!(bench.send().len(), 1);
        bench.tell(Answer::Pending { id, number: number(3), decision });
        let sent = bench.send();
        let [Request::Status { id }] = sent.as_slice() else { panic!("{sent:?}") };
        bench.tell(status_with(*id, SHARD, stale));
        let abort = Note::Resolve { color: OLD, decision, commit: false };
        let is_aborted = bench.send().iter().any(|it| matches!(it, Request::Note { note, .. } if *note == abort));
        assert_eq!(is_aborted, stale.is_none());
    }
}
