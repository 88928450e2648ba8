//! The embedded cluster, driven by raw protocol messages over an in-process connection.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flexlog_net::{ClientConnection, Connect};
use flexlog_protocol::api::{
    Answer, AppendRequest, ColorInfo, Failure, Hello, NewColor, Placement, Request, Retention, RetentionChange, Role,
};
use flexlog_protocol::transfer::{Ask, Command, Finish};
use flexlog_protocol::{
    Append, Assign, ClusterId, Color, Condition, Epoch, Note, Record, SeqNum, SessionId, ShardId, Tag, Token, limits,
    wire,
};
use flexlog_server::embedded::{Embedded, up};
use flexlog_server::options::Options;
use uuid::Uuid;

struct Talk {
    connection: ClientConnection,
    waiting: Vec<Answer>,
}

impl Talk {
    async fn to(cluster: &Embedded) -> Self {
        let hello = Hello { version: wire::VERSION, cluster: ClusterId(Uuid::nil()), role: Role::Client };
        let connection = cluster.ready().connector.connect(&hello).await.unwrap();
        Self { connection, waiting: vec![] }
    }

    async fn say(&mut self, request: Request) {
        self.connection.sender.send(&mut vec![request]).await.unwrap();
    }

    async fn hear(&mut self) -> Answer {
        while self.waiting.is_empty() {
            assert!(self.connection.receiver.recv(&mut self.waiting).await.unwrap(), "the node has closed");
        }
        self.waiting.remove(0)
    }

    async fn ask(&mut self, request: Request) -> Answer {
        self.say(request).await;
        self.hear().await
    }

    async fn color(&mut self, name: &str) -> ColorInfo {
        match self
            .ask(Request::Lookup {
                id: 1,
                name: name.into(),
                create: Some(Placement::default()),
                retention: RetentionChange::default(),
            })
            .await
        {
            Answer::Color { info, .. } => info,
            other => panic!("{other:?}"),
        }
    }

    async fn session(&mut self, shard: ShardId, nonce: u128) -> SessionId {
        match self.ask(Request::OpenSession { id: 2, shard, nonce: Uuid::from_u128(nonce), early: false }).await {
            Answer::SessionOpened { session, .. } => session,
            other => panic!("{other:?}"),
        }
    }

    /// Appends one record under each seq, and returns the numbers as they come: seq and number.
    async fn append(&mut self, info: &ColorInfo, session: SessionId, seqs: std::ops::Range<u64>) -> Vec<(u64, SeqNum)> {
        self.append_if(info, session, seqs, None).await
    }

    async fn append_if(
        &mut self,
        info: &ColorInfo,
        session: SessionId,
        seqs: std::ops::Range<u64>,
        condition: Option<Condition>,
    ) -> Vec<(u64, SeqNum)> {
        let shard = &info.shards[0];
        let appends = seqs.clone().map(|seq| {
            let token = Token { shard: shard.shard, session, seq };
            let parity = if seq % 2 == 0 { "even" } else { "odd" };
            let record = Record::with_tags(format!("record {seq}"), vec![Tag::new(parity).unwrap()]).unwrap();
            Arc::new(Append::new(token, info.color, condition.clone(), vec![record]).unwrap())
        });
        let request = AppendRequest {
            shard: shard.shard,
            session,
            low: seqs.start,
            members: shard.view.members.clone(),
            appends: appends.collect(),
        };
        self.say(Request::Append(Arc::new(request))).await;
        let mut numbers = Vec::new();
        // Each member's word counts once for each append.
        let mut words = 0;
        while words < (seqs.end - seqs.start) * shard.view.members.len() as u64 {
            match self.hear().await {
                Answer::Appended(appended) => {
                    let each = appended.runs.iter().flat_map(Assign::each);
                    let each: Vec<_> = each.map(|(token, n)| (token.seq, n)).collect();
                    words += (each.len() * appended.members.len()) as u64;
                    numbers.extend(each);
                }
                other => panic!("{other:?}"),
            }
        }
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    }

    async fn payload(&mut self, info: &ColorInfo, number: SeqNum) -> String {
        match self.ask(Request::Read { id: 3, color: info.color, number, wait_micros: 1_000_000 }).await {
            Answer::Record { record, .. } => String::from_utf8(record.payload().to_vec()).unwrap(),
            other => panic!("{number}: {other:?}"),
        }
    }
}

fn on_tmpfs() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("flexlog-test-").tempdir_in("/dev/shm").unwrap()
}

fn on_disk() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("flexlog-test-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

#[tokio::test]
async fn an_invalid_command_from_within_the_process_does_not_reach_the_leader() {
    let folder = on_tmpfs();
    let cluster = Embedded::builder(folder.path()).start().unwrap();
    let client = flexlog_client::Client::builder().connect_with(cluster.ready().connector.clone()).await.unwrap();
    let shard = client.find_shards().await.unwrap()[0];
    // The color would continue in an epoch that it has used.
    let end = SeqNum::new(Epoch(2), 0);
    let finish = Finish { color: Color(1), attempt: 1, own_end: end, end, next: Epoch(2), trim: None };
    let error = client.ask_shard(shard, Ask::Command(Command::Finish(finish))).await.unwrap_err();
    assert!(error.to_string().contains("this request at a replica"), "{error}");
}

#[tokio::test]
async fn appends_are_numbered_in_order_and_read_back_after_a_restart() {
    for folder in [on_tmpfs(), on_disk()] {
        let options = Options::new(folder.path());
        let cluster = up::builder(options.clone()).start().unwrap();
        let mut talk = Talk::to(&cluster).await;
        let info = talk.color("orders").await;
        let session = talk.session(info.shards[0].shard, 1).await;
        let numbers = talk.append(&info, session, 1..101).await;
        let first = numbers[0].1;
        let expected: Vec<_> = (0..100u64).map(|i| (i + 1, first.plus(i as u32).unwrap())).collect();
        assert_eq!(numbers, expected);
        assert_eq!(talk.payload(&info, first.plus(41).unwrap()).await, "record 42");
        cluster.stop();

        let cluster = up::builder(options).start().unwrap();
        let mut talk = Talk::to(&cluster).await;
        let again = talk.color("orders").await;
        assert_eq!(again.color, info.color);
        assert_eq!(talk.payload(&again, first.plus(99).unwrap()).await, "record 100");
        assert_eq!(talk.session(info.shards[0].shard, 1).await, session, "the session is still open");
        let retried = talk.append(&again, session, 1..101).await;
        assert_eq!(retried, expected, "a retry is answered with the numbers it has");
        let more = talk.append(&again, session, 101..102).await;
        assert!(more[0].1.epoch() > first.epoch(), "numbers go on in a fresh epoch");
        assert_eq!(more[0].1.counter(), 0);
        let hole =
            talk.ask(Request::Read { id: 3, color: info.color, number: first.plus(100).unwrap(), wait_micros: 0 });
        assert_eq!(hole.await, Answer::Hole { id: 3 }, "the old epoch has ended");
    }
}

#[tokio::test]
async fn numbers_go_on_when_an_epoch_is_used_up() {
    let folder = on_tmpfs();
    let options = Options { numbers_per_epoch: 10, ..Options::new(folder.path()) };
    let cluster = up::builder(options).start().unwrap();
    let mut talk = Talk::to(&cluster).await;
    let info = talk.color("orders").await;
    let session = talk.session(info.shards[0].shard, 1).await;
    let mut all = Vec::new();
    for batch in 0..10 {
        all.extend(talk.append(&info, session, batch * 7 + 1..batch * 7 + 8).await);
    }
    assert!(all.windows(2).all(|pair| pair[0].1 < pair[1].1), "{all:?}");
    assert!(all.iter().all(|(_, number)| number.counter() < 10));
    assert!(all[69].1.epoch() > all[0].1.epoch());
    for (seq, number) in all {
        assert_eq!(talk.payload(&info, number).await, format!("record {seq}"));
    }
}

#[tokio::test]
async fn what_is_kept_beside_a_record_is_there_until_the_record_or_the_process_goes() {
    let folder = on_tmpfs();
    let cluster = Embedded::builder(folder.path()).start().unwrap();
    let mut talk = Talk::to(&cluster).await;
    let info = talk.color("views").await;
    let session = talk.session(info.shards[0].shard, 1).await;
    let number = talk.append(&info, session, 1..3).await[0].1;
    let (id, color) = (5, info.color);
    let ask = |set: Option<&'static str>| Request::Aux { id, color, number, set: set.map(Bytes::from) };
    let there = |value: Option<&'static str>| Answer::Aux { id, value: value.map(Bytes::from) };
    assert_eq!(talk.ask(ask(None)).await, there(None));
    assert_eq!(talk.ask(ask(Some("a view"))).await, there(Some("a view")));
    assert_eq!(Talk::to(&cluster).await.ask(ask(None)).await, there(Some("a view")), "for any client");
    let large = Bytes::from(vec![0; limits::MAX_AUX_BYTES + 1]);
    let refused = talk.ask(Request::Aux { id, color, number, set: Some(large) }).await;
    assert!(matches!(refused, Answer::Failed { why: Failure::Unsupported(_), .. }), "{refused:?}");
    assert_eq!(talk.ask(Request::Trim { id, color, upto: number }).await, Answer::TrimDone { id, point: number });
    assert_eq!(talk.ask(ask(Some("late"))).await, there(None));
}

/// Where it says that everything begins that was appended after a time.
async fn since(talk: &mut Talk, color: Color, unix_secs: u64) -> SeqNum {
    match talk.ask(Request::Since { id: 6, color, unix_secs }).await {
        Answer::Since { number, .. } => number,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn the_previous_release_is_told_the_first_record_since_a_time() {
    let folder = on_disk();
    let cluster = up::builder(Options::new(folder.path())).start().unwrap();
    let client = flexlog_client::Client::builder().connect_with(cluster.ready().connector.clone()).await.unwrap();
    let log = client.color("news").await.unwrap();
    let mut talk = Talk::to(&cluster).await;
    let mut numbers = Vec::new();
    for secs in [100, 200, 300] {
        let record = Record::new("x").unwrap().with_time(std::time::UNIX_EPOCH + Duration::from_secs(secs));
        numbers.push(log.append_record(record).await.unwrap());
    }
    for (secs, expected) in [(1, numbers[0]), (101, numbers[1]), (300, numbers[2]), (u64::MAX, numbers[2].above())] {
        assert_eq!(since(&mut talk, log.color(), secs).await, expected);
    }
    log.trim(numbers[0]).await.unwrap();
    assert_eq!(since(&mut talk, log.color(), 1).await, numbers[1]);
}

#[tokio::test]
async fn sub_streams_are_read_and_trimmed_and_colors_that_are_not_there_are_refused() {
    for folder in [on_tmpfs(), on_disk()] {
        let cluster = Embedded::builder(folder.path()).start().unwrap();
        let mut talk = Talk::to(&cluster).await;
        let info = talk.color("numbers").await;
        let (color, shard) = (info.color, info.shards[0].shard);
        let session = talk.session(shard, 1).await;
        let given = talk.append(&info, session, 1..501).await;
        let tag = |name: &'static str| Some(Tag::new(name).unwrap());
        let prev = |name, upto| Request::ReadPrev { id: 3, color, tag: tag(name), upto, wait_micros: 1_000_000 };
        let next = |name, from| Request::ReadNext { id: 3, color, tag: tag(name), from, wait_micros: 1_000_000 };
        let at = |answer: Answer| match answer {
            Answer::Record { number, .. } => Some(number),
            Answer::NothingBefore { .. } | Answer::NotYet { .. } => None,
            other => panic!("{other:?}"),
        };
        assert_eq!(at(talk.ask(prev("odd", SeqNum::MAX)).await), Some(given[498].1));
        assert_eq!(at(talk.ask(next("even", given[10].1)).await), Some(given[11].1));
        assert_eq!(
            (at(talk.ask(prev("prime", SeqNum::MAX)).await), at(talk.ask(next("prime", SeqNum::MIN)).await)),
            (None, None)
        );

        // More at once than are answered before others have their turn: none is forgotten.
        let mut burst: Vec<Request> = (0..300)
            .map(|id| Request::ReadPrev {
                id,
                color,
                tag: tag("odd"),
                upto: given[id as usize].1,
                wait_micros: 1_000_000,
            })
            .collect();
        talk.connection.sender.send(&mut burst).await.unwrap();
        let mut answers = Vec::new();
        while answers.len() < 300 {
            match talk.hear().await {
                Answer::Record { id, number, .. } => answers.push((id, number)),
                other => panic!("{other:?}"),
            }
        }
        answers.sort_unstable();
        let odd = |id: u64| given[id as usize / 2 * 2].1;
        assert_eq!(answers, (0..300).map(|id| (id, odd(id))).collect::<Vec<_>>());

        let trim = |color, upto| Note::TrimTag { color, tag: Tag::new("even").unwrap(), upto, forget: false };
        let noted = talk.ask(Request::Note { id: 4, shard, note: trim(color, given[99].1) }).await;
        assert_eq!(noted, Answer::Noted { id: 4, commit: true });
        assert_eq!(talk.ask(next("even", SeqNum::MIN)).await, Answer::Trimmed { id: 3, point: given[99].1 });
        assert_eq!(at(talk.ask(next("even", given[100].1)).await), Some(given[101].1));
        assert_eq!(at(talk.ask(next("odd", SeqNum::MIN)).await), Some(given[0].1));

        let missing = Color(color.0 + 1000);
        let token = Token { shard, session, seq: 1 };
        for request in [
            Request::Note { id: 9, shard, note: trim(missing, SeqNum::MIN) },
            Request::Note { id: 9, shard, note: Note::Resolve { color: missing, decision: token, commit: true } },
            Request::Aux { id: 9, color: missing, number: SeqNum::MIN, set: None },
            Request::Since { id: 9, color: missing, unix_secs: 1 },
        ] {
            let answer = talk.ask(request).await;
            assert!(matches!(answer, Answer::Failed { id: 9, why: Failure::NoSuchColor(_), .. }), "{answer:?}");
        }
    }
}

#[tokio::test]
async fn many_records_that_do_not_count_are_passed_by() {
    // More than are looked at before others have their turn.
    const VOID: u64 = 1000;
    for folder in [on_tmpfs(), on_disk()] {
        let cluster = Embedded::builder(folder.path()).start().unwrap();
        let mut talk = Talk::to(&cluster).await;
        let info = talk.color("locks").await;
        let session = talk.session(info.shards[0].shard, 1).await;
        let first = talk.append(&info, session, 1..2).await[0].1;
        let odd = Tag::new("odd").unwrap();
        let never = Condition::Tag { tag: odd.clone(), last: None };
        talk.append_if(&info, session, 2..2 + VOID, Some(never)).await;
        let last = talk.append(&info, session, 2 + VOID + 1..2 + VOID + 2).await[0].1;
        let color = info.color;
        let before = SeqNum::from_raw(last.to_raw() - 1);
        let prev = Request::ReadPrev { id: 3, color, tag: Some(odd.clone()), upto: before, wait_micros: 1_000_000 };
        assert!(matches!(talk.ask(prev).await, Answer::Record { number, .. } if number == first));
        let from = first.plus(1).unwrap();
        let next = Request::ReadNext { id: 3, color, tag: Some(odd), from, wait_micros: 1_000_000 };
        assert!(matches!(talk.ask(next).await, Answer::Record { number, .. } if number == last));
    }
}

#[tokio::test]
async fn a_resent_creation_is_recognized() {
    let folder = flexlog_testkit::memory_folder();
    let cluster = Embedded::builder(folder.path()).start().unwrap();
    for (creator, is_new) in [(7, true), (8, false), (7, true)] {
        let (placement, retention) = (Placement::default(), Retention::default());
        let color = Box::new(NewColor { name: "a".into(), placement, retention, labels: [].into(), creator });
        let answer = Talk::to(&cluster).await.ask(Request::CreateColor { id: 1, color }).await;
        assert_eq!(matches!(answer, Answer::Created { .. }), is_new, "{answer:?}");
    }
}
