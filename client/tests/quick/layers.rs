//! What state layers build on: conditions, tags, several colors at once, cursors.

use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use flexlog_client::{
    AppendError, AtomicAppendError, AuxError, Client, ColorSpec, Condition, CursorError, Event, Failure, Log,
    NextOutcome, PrevOutcome, ReadOutcome, SaveError, SeqNum, Tag, TrimError,
};
use flexlog_protocol::api::AppendRefusal;
use flexlog_protocol::{Epoch, Lsn, SessionId, ShardId, Token};

use super::fake::{Node, State, number};
use super::{SHORT, is_pending, next_record, over_tcp, record, text, three_nodes, wide};

async fn client() -> (Node, Client) {
    let node = Node::new();
    let client = over_tcp(&node, Client::builder()).await;
    (node, client)
}

fn tag(name: &'static str) -> Tag {
    Tag::new(name).unwrap()
}

#[tokio::test]
async fn of_two_appends_with_the_same_condition_one_commits() {
    let (node, client) = client().await;
    let log = client.color("c").await.unwrap();
    let first = Condition::Tag { tag: tag("a"), last: None };
    let tagged = log.tag(tag("a")).record("one").unwrap();
    assert_eq!(log.append_if(tagged.clone(), first.clone()).await, Ok(number(0)));
    // The answer is lost, and the retry gets the same one.
    node.tell(|state| state.close_after = Some(1));
    let error = log.append_if(tagged, first).await.unwrap_err();
    assert_eq!(error, AppendError::ConditionFailed { color: "c".into(), last: Some(number(0)) });
    assert!(!error.is_outcome_unknown() && error.to_string().contains("1.0"), "{error}");
    assert_eq!(log.read(number(1)).await, Ok(ReadOutcome::Hole));

    let tail = log.tail().await.unwrap();
    let (one, two) = (vec![record("two"), record("three")], vec![record("four")]);
    let one = log.submit_if(one, Condition::Tail(tail)).await.unwrap();
    let two = log.submit_if(two, Condition::Tail(tail)).await.unwrap();
    assert_eq!(one.await, Ok(tail));
    assert!(matches!(two.await, Err(AppendError::ConditionFailed { last: Some(last), .. }) if last == number(5)));
    assert_eq!(node.payloads(), ["one", "two", "three"]);
}

#[tokio::test]
async fn a_backward_read_asks_again_until_the_numbers_have_settled() {
    let (node, client) = client().await;
    let log = client.color("c").await.unwrap();
    node.tell(|state| state.unsettled = 2);
    assert_eq!(log.read_prev(SeqNum::MAX).await, Ok(PrevOutcome::Nothing));
}

#[tokio::test]
async fn a_color_is_seen_through_one_tag() {
    let (_, client) = client().await;
    let log = client.color("c").await.unwrap();
    let (a, b) = (log.tag(tag("a")), log.tag(tag("b")));
    assert_eq!(a.last().await, Ok(None));
    assert_eq!(a.append_after(None, "0").await, Ok(number(0)));
    assert_eq!(b.append("1").await, Ok(number(1)));
    assert_eq!(a.append_after(Some(number(0)), "2").await, Ok(number(2)));
    assert!(matches!(a.append_after(Some(number(0)), "3").await, Err(AppendError::ConditionFailed { .. })));
    assert!(matches!(a.read_next(number(1)).await, Ok(NextOutcome::Record { number: n, .. }) if n == number(2)));
    assert!(matches!(a.read_prev(number(1)).await, Ok(PrevOutcome::Record { number: n, .. }) if n == number(0)));
    let (n, last) = b.last().await.unwrap().unwrap();
    assert_eq!((n, text(&last), last.tags()), (number(1), "1".into(), &[tag("b")][..]));
    a.trim(number(0)).await.unwrap();
    assert_eq!(a.read_prev(number(1)).await, Ok(PrevOutcome::Nothing));
    assert!(matches!(b.read_prev(number(1)).await, Ok(PrevOutcome::Record { .. })));
}

/// Appends under two alternating tags while connections break, and checks that a subscription to one gets each record
/// once.
async fn follow(node: &Node, log: &Log, total: u32) {
    let mut even = log.tag(tag("even")).subscribe(SeqNum::MIN);
    for i in 0..total {
        let which = if i % 2 == 0 { "even" } else { "odd" };
        log.tag(tag(which)).append(i.to_string()).await.unwrap();
        if i % 2 == 0 {
            assert_eq!(text(&next_record(&mut even).await.1), i.to_string());
        }
        if i % 10 == 4 {
            let before = node.state.lock().connections;
            node.tell(|state| state.close_after = Some(1));
            log.tag(tag("odd")).append("lost").await.unwrap();
            node.until(|state| state.connections > before).await;
        }
    }
}

#[tokio::test]
async fn a_subscription_by_tag_outlives_connections() {
    let (node, client) = client().await;
    follow(&node, &client.color("c").await.unwrap(), 60).await;
}

#[tokio::test]
async fn a_wide_color_has_tags_and_no_conditions_on_them() {
    let (node, client) = three_nodes(3).await;
    let log = wide(&client).await;
    follow(&node, &log, 30).await;
    let even = log.tag(tag("even"));
    assert_eq!(even.last().await.unwrap().map(|(_, last)| text(&last)).as_deref(), Some("28"));
    assert!(matches!(
        even.append_after(None, "x").await,
        Err(AppendError::Refused { why: AppendRefusal::Unsupported, .. })
    ));
    let error = even.trim(number(0)).await.unwrap_err();
    assert!(matches!(error, TrimError::Failed { .. }) && error.to_string().contains("several shards"), "{error}");
}

#[tokio::test]
async fn a_subscription_begins_now_or_at_a_time() {
    let (_node, client) = client().await;
    let log = client.color("c").await.unwrap();
    let at = |secs| SystemTime::UNIX_EPOCH + Duration::from_secs(secs);
    for secs in [100, 109, 110, 120] {
        log.append_record(flexlog_client::Record::new("timed").unwrap().with_time(at(secs))).await.unwrap();
    }
    assert_eq!(log.since(at(121)).await, Ok(number(4)));
    assert_eq!(log.since(at(109)).await, Ok(number(1)));
    assert_eq!(log.since(SystemTime::UNIX_EPOCH - Duration::from_secs(1)).await, Ok(number(0)));
    let (mut since, mut now) = (log.subscribe_since(at(110)).await.unwrap(), log.subscribe_from_now().await.unwrap());
    log.append("4").await.unwrap();
    assert_eq!(next_record(&mut since).await.0, number(2));
    assert_eq!(next_record(&mut now).await.0, number(4));
}

async fn two_colors(client: &Client) -> (Log, Log) {
    (client.color("a").await.unwrap(), client.color("b").await.unwrap())
}

#[tokio::test]
async fn two_colors_have_their_records_or_neither_has() {
    let (node, client) = client().await;
    let (a, b) = two_colors(&client).await;
    b.append("before").await.unwrap();
    let both = || [(&a, vec![record("x")]), (&b, vec![record("y")])];
    let numbers = client.append_atomic(both()).await.unwrap();
    assert_eq!(numbers, [number(0)..number(1), number(1)..number(2)]);
    node.until(|state| state.notes == [1, 0, 1, 0] && state.decisions.is_empty()).await;
    assert_eq!(a.read(number(0)).await, Ok(ReadOutcome::Record(record("x"))));

    // A reader aborts the append.
    node.tell(|state| state.impatient = true);
    let error = client.append_atomic(both()).await.unwrap_err();
    assert!(matches!(error, AtomicAppendError::Aborted { .. }) && !error.is_outcome_unknown(), "{error}");
    node.tell(|state| state.impatient = false);

    // One of them refuses its part.
    node.tell(|state| state.addresses = vec![client.address(); 3]);
    client.ensure_color(ColorSpec::new("wide").width(NonZeroU32::new(2))).await.unwrap();
    let wide = client.color("wide").await.unwrap();
    let error = client.append_atomic([(&a, vec![record("x")]), (&wide, vec![record("z")])]).await.unwrap_err();
    assert!(matches!(&error, AtomicAppendError::Refused { color, .. } if color == "wide"), "{error}");

    assert_eq!(client.append_atomic([]).await, Err(AtomicAppendError::Nothing));
    let none = client.append_atomic([(&a, vec![])]).await;
    assert!(matches!(none, Err(AtomicAppendError::Invalid { .. })), "{none:?}");
    let other = over_tcp(&node, Client::builder()).await;
    assert!(matches!(other.append_atomic(both()).await, Err(AtomicAppendError::OtherClient { .. })));
    client.close().await;
    assert_eq!(node.payloads(), ["x", "before", "y"]);
    assert!(node.state.lock().logs.values().all(|log| log.waiting.is_empty()));
}

#[tokio::test]
async fn an_expired_session_is_invisible_to_the_caller() {
    let (node, client) = client().await;
    let (a, b) = two_colors(&client).await;
    a.append("before").await.unwrap();
    node.tell(|state| state.expire_sessions());
    let numbers = client.append_atomic([(&a, vec![record("x")]), (&b, vec![record("y")])]).await.unwrap();
    assert_eq!(a.read(numbers[0].start).await, Ok(ReadOutcome::Record(record("x"))));
    client.close().await;
    assert_eq!(node.payloads(), ["before", "x", "y"]);
}

#[tokio::test]
async fn answers_that_are_lost_change_nothing_and_a_client_that_closes_sees_it_through() {
    for lost in 1..=2 {
        let (node, client) = client().await;
        let (a, b) = two_colors(&client).await;
        node.tell(|state| state.close_after_notes = Some(lost));
        client.append_atomic([(&a, vec![record("x")]), (&b, vec![record("y")])]).await.unwrap();
        client.close().await;
        let state = node.state.lock();
        assert!(state.decisions.is_empty() && state.logs.values().all(|log| log.waiting.is_empty()), "note {lost}");
        assert_eq!(state.logs.values().map(|log| log.records.len()).sum::<usize>(), 2);
    }
}

#[tokio::test]
async fn readers_do_not_wait_for_a_client_that_is_gone() {
    for commit in [true, false] {
        let (node, client) = client().await;
        let log = client.color("c").await.unwrap();
        for i in 0..3 {
            log.append(i.to_string()).await.unwrap();
        }
        let session = SessionId { epoch: Epoch(1), lsn: Lsn(77) };
        let decision = Token { shard: ShardId(0), session, seq: 1 };
        let leave = |at: u32| {
            node.tell(|state| {
                state.logs.get_mut(&1).unwrap().waiting.insert(number(at), decision);
                state.decisions.extend(commit.then_some((decision, true)));
            });
        };
        leave(1);
        let mut events = log.subscribe(SeqNum::MIN);
        let (read, next) = tokio::join!(log.read(number(1)), log.read_next(number(1)));
        assert_eq!(read, Ok(if commit { ReadOutcome::Record(record("1")) } else { ReadOutcome::Hole }));
        let wanted = if commit { vec![0, 1, 2] } else { vec![0, 2] };
        assert!(matches!(next, Ok(NextOutcome::Record { number: n, .. }) if n == number(wanted[1])));
        for i in wanted {
            assert_eq!(next_record(&mut events).await.0, number(i));
        }
        assert_eq!(node.state.lock().decisions, [(decision, commit)].into());
        while !matches!(events.next().await, Some(Ok(Event::Progress { .. }))) {}
        log.append("3").await.unwrap();
        assert_eq!(next_record(&mut events).await.0, number(3));
    }
}

#[tokio::test]
async fn a_cursor_is_one_consumers_at_a_time() {
    let (node, client) = client().await;
    let log = client.color("c").await.unwrap();
    for i in 0..5 {
        log.append(i.to_string()).await.unwrap();
    }
    let mut one = log.cursor("billing").await.unwrap();
    assert_eq!((one.name(), one.position()), ("billing", None));
    assert_eq!(next_record(&mut one.subscribe()).await.0, number(0));
    one.save(number(2)).await.unwrap();
    assert_eq!(log.cursor("other").await.unwrap().position(), None);

    let mut two = log.cursor("billing").await.unwrap();
    assert_eq!(next_record(&mut two.subscribe()).await.0, number(2));
    two.save(number(4)).await.unwrap();
    let error = one.save(number(3)).await.unwrap_err();
    assert!(matches!(error, SaveError::Lost { .. }) && error.to_string().contains("'billing'"), "{error}");
    assert_eq!((one.position(), one.load().await), (Some(number(2)), Ok(Some(number(4)))));
    for i in 0..200 {
        one.save(number(i)).await.unwrap();
    }
    assert_eq!(log.cursor("billing").await.unwrap().position(), Some(number(199)));
    assert!(matches!(two.save(number(5)).await, Err(SaveError::Lost { .. })));
    let trims: Vec<_> = node.state.lock().logs[&2].tag_trims.values().copied().collect();
    assert!(trims[0] > number(100), "what was saved before is forgotten: {trims:?}");
    assert!(matches!(log.cursor(&"x".repeat(65)).await, Err(CursorError::Name { .. })));
}

#[tokio::test]
async fn a_save_in_doubt_does_not_lose_the_cursor() {
    let node = Node::new();
    let client = over_tcp(&node, Client::builder().append_timeout(SHORT)).await;
    let mut cursor = client.color("c").await.unwrap().cursor("x").await.unwrap();
    cursor.save(number(1)).await.unwrap();
    node.tell(|state| state.hold = true);
    assert!(matches!(cursor.save(number(2)).await, Err(SaveError::Append(error)) if error.is_outcome_unknown()));
    node.tell(|state| state.hold = false);
    cursor.save(number(3)).await.unwrap();
    // Nobody waits for the answer to this one.
    node.tell(|state| state.hold = true);
    let saved = |state: &State| state.logs[&2].records.last().unwrap().1.payload().starts_with(&[4]);
    {
        let mut saving = std::pin::pin!(cursor.save(number(4)));
        assert!(is_pending(saving.as_mut()).await);
        node.until(saved).await;
    }
    node.tell(|state| state.hold = false);
    cursor.save(number(5)).await.unwrap();
    assert_eq!(cursor.load().await, Ok(Some(number(5))));
}

#[tokio::test]
async fn an_auxiliary_value_is_found_by_the_client_that_set_it() {
    let (_, client) = three_nodes(3).await;
    for log in [client.color("c").await.unwrap(), wide(&client).await] {
        for i in 0..6 {
            let n = log.append(i.to_string()).await.unwrap();
            assert_eq!(log.aux(n).await, Ok(None));
            log.set_aux(n, format!("as of {i}")).await.unwrap();
            assert_eq!(log.aux(n).await.unwrap().unwrap(), format!("as of {i}"));
        }
        let error = log.set_aux(number(0), vec![0; 4097]).await.unwrap_err();
        assert!(matches!(error, AuxError::Failed { why: Failure::Unsupported(_), .. }), "{error}");
    }
}

#[tokio::test]
async fn what_is_submitted_while_nothing_can_be_sent_goes_in_one_message() {
    let (node, client) = client().await;
    let log = client.color("c").await.unwrap();
    log.append("the session is there").await.unwrap();
    let before = node.state.lock().messages;
    let mut open = Vec::new();
    // This loop never yields to the sending task.
    for i in 0..1000 {
        open.push(log.submit(record(i.to_string())).await.unwrap());
    }
    for pending in open {
        pending.await.unwrap();
    }
    assert_eq!(node.state.lock().messages - before, 1);
}
