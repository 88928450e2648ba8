//! A session is replaced when it was idle, or when a clone uses it too.

use super::*;

impl Bench {
    fn not_stored(&mut self, seq: u64) {
        self.core.answer(self.now, HOME, Answer::NotStored { token: self.token(seq), member: ReplicaId(1) });
    }

    /// With one finished append, and a second that is submitted half a minute later by the wall clock.
    fn thawed() -> Self {
        let mut bench = Self::with_appends(1);
        bench.say(&[1], 1, true, 1, 1, 0);
        bench.core.set_wall_time(Time(30_000_000));
        bench.submit(2);
        bench
    }
}

#[test]
fn an_idle_session_is_closed_once_the_next_is_open() {
    let mut bench = Bench::thawed();
    let old = bench.session;
    bench.session.lsn = Lsn(20);
    bench.open();
    let sent = bench.send();
    let [Request::CloseSession { session, .. }, Request::Append(request)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!((*session, request.appends[0].token()), (old, bench.token(1)));
}

#[test]
fn an_idle_session_continues_if_the_next_is_refused() {
    let mut bench = Bench::thawed();
    let [Request::OpenSession { id, .. }] = bench.send()[..] else { panic!("no session is requested") };
    bench.core.answer(bench.now, HOME, Answer::failed(id, Failure::TooManySessions));
    assert_eq!(bench.appends()[0].appends[0].token(), bench.token(2));
}

#[test]
fn a_clone_closes_the_shared_session_and_resends_in_order() {
    let mut bench = Bench::with_appends(2);
    bench.core.disconnected(HOME);
    bench.core.connected(HOME);
    bench.appends();
    let shared = Answer::SessionShared { token: bench.token(1), member: ReplicaId(1), why: TooOld };
    bench.core.answer(bench.now, HOME, shared);
    bench.submit(3);
    bench.pass(10_000);
    let sent = bench.send();
    assert!(matches!(&sent[..], [Request::CloseSession { .. }, Request::Append(it)] if it.appends.len() == 1));

    bench.refuse(&[2], 1, SessionExpired);
    bench.not_stored(2);
    assert_eq!((bench.done(), bench.send()), (vec![], vec![]), "another member may know the first one's outcome");
    bench.not_stored(1);
    bench.session.lsn = Lsn(20);
    bench.open();
    bench.appends();
    bench.say(&[1], 1, true, 1, 3, 7);
    assert_eq!(bench.done(), [(1, Ok(number(7))), (2, Ok(number(8))), (3, Ok(number(9)))]);
}

#[test]
fn an_append_whose_answer_a_clone_has_got_ends_soon_after_its_session() {
    let mut bench = Bench::with_appends(2);
    bench.refuse(&[1, 2, 3], 2, SessionExpired);
    bench.pass(4_000_000);
    assert_eq!(bench.done(), []);
    bench.pass(1_000_000);
    assert_eq!(bench.done()[0], (1, Err(AppendFailure::SessionExpired)));
}

#[test]
fn a_clones_number_is_not_reported_once_an_earlier_append_is_to_be_resent() {
    let mut bench = Bench::with_appends(2);
    bench.refuse(&[1, 2, 3], 1, SessionExpired);
    bench.say(&[1], 1, true, 2, 1, 5);
    assert_eq!(bench.done(), [(2, Err(AppendFailure::SessionExpired))]);
}

#[test]
fn an_append_is_not_resent_behind_a_later_one() {
    let mut bench = Bench::with_appends(2);
    bench.say(&[1], 1, true, 2, 1, 5);
    bench.not_stored(1);
    assert_eq!(bench.done(), [(2, Ok(number(5))), (1, Err(AppendFailure::Refused(Conflict)))]);
}

#[test]
fn a_stopped_append_whose_answer_went_to_a_clone_does_not_block_the_next_session() {
    let mut bench = Bench::with_appends(3);
    bench.refuse(&[1, 2, 3], 1, Full);
    bench.not_stored(3);
    assert_eq!(bench.done().len(), 1);
    bench.pass(5_000_000);
    let done = bench.done();
    assert!(
        matches!(&done[..], [(2, Err(AppendFailure::Deadline)), (3, Err(why))] if !why.is_outcome_unknown()),
        "{done:?}"
    );
}
