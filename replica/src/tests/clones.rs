//! Clones of a client share its session. Each is told only the numbers of its own records.

use super::*;

const CLONE: ConnId = ConnId(8);

impl Harness {
    /// Sends appends as the clone, and returns its answers once the store has been read.
    fn clone_sends(&mut self, appends: Vec<Append>) -> Vec<Answer> {
        let Token { shard, session, seq: low } = appends[0].token();
        let appends = appends.into_iter().map(Arc::new).collect();
        let request = Arc::new(AppendRequest { shard, session, low, members: vec![ME], appends });
        let mut inputs = vec![Input::Append { from: CLONE, request }];
        let mut answers = Vec::new();
        while let Some(input) = inputs.pop() {
            let mut outputs = Vec::new();
            self.replica.handle(self.now, input, &mut outputs);
            for output in outputs {
                match output {
                    Output::Fetch(fetch) => inputs.push(self.read_store(&fetch)),
                    Output::Answer { to: CLONE, answer } => answers.push(answer),
                    other => assert!(matches!(other, Output::ToLeader(_)), "{other:?}"),
                }
            }
        }
        answers
    }

    fn restart_and_follow(self) -> Self {
        let mut harness = self.restart();
        harness.seal(2);
        harness.commit(Body::NewView(view(1)));
        harness
    }
}

fn token(session: SessionId, seq: u64) -> Token {
    Token { shard: SHARD, session, seq }
}

#[test]
fn other_records_are_no_retry_after_a_restart() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "ann", n(1, 0));
    let mut harness = harness.restart_and_follow();
    let appends = || vec![new_append(session, 1, &["bob"]), new_append(session, 2, &["next"])];
    let refusals = [
        Answer::AppendRefused { token: token(session, 2), member: ME, why: AppendRefusal::NotReady },
        Answer::SessionShared { token: token(session, 1), member: ME, why: AppendRefusal::Conflict },
    ];
    assert_eq!(harness.clone_sends(appends()), refusals);
    harness.commit(Body::CloseSession(session));
    assert_eq!(
        harness.clone_sends(appends()),
        [1, 2].map(|seq| Answer::NotStored { token: token(session, seq), member: ME })
    );
    let retry = harness.clone_sends(vec![new_append(session, 1, &["ann"])]);
    assert!(matches!(&retry[..], [Answer::Appended(it)] if it.runs[0].first == n(1, 0)), "{retry:?}");
}

#[test]
fn a_retry_of_records_that_are_gone_is_not_acknowledged() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "ann", n(1, 0));
    harness.records.clear();
    let mut harness = harness.restart_and_follow();
    let answers = harness.clone_sends(vec![new_append(session, 1, &["bob"])]);
    assert_eq!(answers, [Answer::SessionShared { token: token(session, 1), member: ME, why: AppendRefusal::TooOld }]);
}

/// An append whose condition fails in an empty color, and holds after that failure.
fn conditional(session: SessionId, text: &'static str) -> Append {
    let condition = Some(Condition::Tail(n(1, 1)));
    Append::new(token(session, 1), COLOR, condition, vec![Record::new(text).unwrap()]).unwrap()
}

fn restarted_after_a_void_append() -> (Harness, SessionId) {
    let (mut harness, session) = Harness::serving();
    conditions::send(&mut harness, &conditional(session, "ann"));
    harness.sync();
    harness.commit(assign(session, 1, n(1, 0)));
    (harness.restart_and_follow(), session)
}

#[test]
fn a_retry_does_not_wait_for_the_repair_of_a_void_record() {
    let (mut harness, session) = restarted_after_a_void_append();
    harness.records.insert((COLOR, n(1, 0)), Record::new("ann").unwrap());
    harness.damaged.extend([(COLOR, n(1, 0))]);
    let shared = Answer::SessionShared { token: token(session, 1), member: ME, why: AppendRefusal::TooOld };
    assert_eq!(harness.clone_sends(vec![conditional(session, "ann")]), [shared]);
}

#[test]
fn a_clone_is_not_told_the_outcome_of_a_void_append_with_its_condition() {
    let (mut harness, session) = restarted_after_a_void_append();
    let token = token(session, 1);
    let shared = Answer::SessionShared { token, member: ME, why: AppendRefusal::TooOld };
    assert_eq!(harness.clone_sends(vec![conditional(session, "bob")]), [shared]);
    harness.commit(Body::CloseSession(session));
    assert_eq!(harness.clone_sends(vec![conditional(session, "bob")]), [Answer::NotStored { token, member: ME }]);
}

#[test]
fn equal_bytes_of_another_time_are_no_retry() {
    let (mut harness, session) = Harness::serving();
    let at = |nanos| {
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_nanos(nanos);
        Append::new(token(session, 1), COLOR, None, vec![Record::new("view").unwrap().with_time(time)]).unwrap()
    };
    let request = AppendRequest { shard: SHARD, session, low: 1, members: vec![ME], appends: vec![Arc::new(at(1))] };
    harness.step(Input::Append { from: CLIENT, request: Arc::new(request) });
    harness.sync();
    assert!(matches!(harness.clone_sends(vec![at(2)])[..], [Answer::SessionShared { .. }]));
    harness.write(assign(session, 1, n(1, 0)));
    let told = |output| if let Output::Answer { to, .. } = output { Some(to) } else { None };
    assert_eq!(harness.sync().into_iter().filter_map(told).collect::<Vec<_>>(), [CLIENT]);
}

#[test]
fn a_forgotten_token_is_final_only_if_its_sender_knew_the_outcome() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "before the restart", n(1, 0));
    let mut harness = harness.restart_and_follow();
    harness.settle(session, 2, "after it", n(1, 1));
    harness.append_with(session, 3, 3, &["raises the low mark"]);
    harness.sync();
    harness.commit(Body::CloseSession(session));
    let expected = [
        Answer::AppendRefused { token: token(session, 1), member: ME, why: AppendRefusal::SessionExpired },
        Answer::NotStored { token: token(session, 2), member: ME },
    ];
    assert_eq!(harness.clone_sends(vec![new_append(session, 1, &["x"]), new_append(session, 2, &["y"])]), expected);
}

#[test]
fn a_session_that_is_known_to_be_shared_forgets_no_append() {
    let (mut harness, session) = Harness::serving();
    harness.settle(session, 1, "its sender is unknown after the restart", n(1, 0));
    let mut harness = harness.restart_and_follow();
    let other = || vec![new_append(session, 1, &["x"])];
    assert!(matches!(harness.clone_sends(other())[..], [Answer::SessionShared { .. }]));
    let far = 2 + TOKEN_WINDOW;
    let answers = harness.append_with(session, far, far, &["would raise the low mark"]);
    assert!(answers.contains(&refused(session, far, AppendRefusal::NotReady)), "{answers:?}");
    harness.sync();
    harness.commit(Body::CloseSession(session));
    assert_eq!(harness.clone_sends(other()), [Answer::NotStored { token: token(session, 1), member: ME }]);
}

#[test]
fn nothing_is_stored_in_a_session_whose_opening_was_lost() {
    let (harness, open) = Harness::serving();
    let lost = SessionId { lsn: Lsn(open.lsn.0 + 5), ..open };
    let answers = harness.restart_and_follow().clone_sends(vec![new_append(lost, 1, &["a"])]);
    assert_eq!(answers, [Answer::NotStored { token: token(lost, 1), member: ME }]);
}
