//! What state layers need of the client beyond single appends: ordered writers, several conditions, outcomes that are asked for
//! again, feeds, and many tags.

use std::time::Duration;

use flexlog_client::{
    AppendError, Client, Condition, Conditional, Event, FeedOptions, Log, Record, SeqNum, Tag, Tagged,
};
use flexlog_testkit::{On, Server, folder, free_addresses};

fn tag(name: &str) -> Tag {
    Tag::new(name.to_owned()).unwrap()
}

fn record(payload: &'static str, tags: &[&str]) -> Record {
    Record::with_tags(payload, tags.iter().map(|name| tag(name)).collect()).unwrap()
}

async fn log(server: &Server) -> Log {
    Client::connect(&server.address).await.unwrap().color("c").await.unwrap()
}

async fn payloads(tagged: &Tagged) -> Vec<String> {
    let all = tagged.read_all(SeqNum::MIN).await.unwrap().records;
    all.iter().map(|(_, record)| flexlog_testkit::text(record.payload())).collect()
}

#[tokio::test]
async fn a_writer_goes_through_a_crash_and_stops_where_it_is_taken_over() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let address = &free_addresses(1)[0];
    let mut server = Server::start_at(folder.path(), address, &[]);
    let log = log(&server).await;
    let journal = log.tag(tag("journal"));
    let mut writer = journal.writer(None).await.unwrap();
    let mut nth = 0;
    let stopped = loop {
        if let Err(stopped) = writer.submit(nth.to_string()).await {
            break stopped;
        }
        nth += 1;
        match nth {
            1000 => {
                writer.next().await.unwrap();
                server.kill();
                server = Server::start_at(folder.path(), address, &[]);
            }
            6000 => drop(log.submit(record("taken", &["journal"])).await.unwrap()),
            _ if nth % 300 == 0 => _ = log.append("in between").await.unwrap(),
            _ => {}
        }
    };
    assert!(matches!(stopped.source, AppendError::ConditionFailed { .. }) && stopped.counted > 1000, "{stopped}");
    assert_eq!(writer.submit("more").await, Err(stopped.clone()));
    let expected: Vec<_> = (0..stopped.counted).map(|nth| nth.to_string()).chain(["taken".to_owned()]).collect();
    assert_eq!(payloads(&journal).await, expected);
}

#[tokio::test]
async fn a_writer_stops_at_a_record_that_is_too_large() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let journal = log(&server).await.tag(tag("journal"));
    let mut writer = journal.writer(None).await.unwrap();
    writer.submit_record(record("one", &["other"])).await.unwrap();
    let stopped = writer.submit(vec![0; 2 << 20]).await.unwrap_err();
    assert!(matches!((stopped.counted, &stopped.source), (1, AppendError::Invalid { .. })), "{stopped}");
    assert_eq!(writer.submit("three").await, Err(stopped));
    assert_eq!(payloads(&journal).await, ["one"]);
}

#[tokio::test]
async fn all_conditions_must_hold_and_a_false_one_hands_back_its_record() {
    let Some(folder) = folder(On::Disk) else { return };
    let server = Server::start(folder.path());
    let log = log(&server).await;
    let on = |a, b| [Condition::Tag { tag: tag("a"), last: a }, Condition::Tag { tag: tag("b"), last: b }];
    let both = || vec![record("1", &["a"]), record("2", &["b"])];
    let numbers = log.append_batch_if(both(), &on(None, None)).await.unwrap();
    let (a, b) = (numbers.start, numbers.start.above());
    assert_eq!(numbers.end, b.above());
    let conflict = Conditional::Conflict { condition: 1, number: b, record: record("2", &["b"]) };
    assert_eq!(log.append_or_read(both(), &on(Some(a), None)).await.unwrap(), conflict);
    let error = log.append_batch_if(both(), &vec![Condition::Tail(a); 33]).await.unwrap_err();
    assert!(error.to_string().contains("give at most 32"), "{error}");
    server.kill();
    let server = Server::start(folder.path());
    let log = self::log(&server).await;
    assert!(matches!(log.append_or_read(both(), &on(Some(a), Some(b))).await, Ok(Conditional::Appended(_))));
    assert_eq!(payloads(&log.tag(tag("a"))).await, ["1", "1"]);
}

#[tokio::test]
async fn an_unknown_outcome_is_asked_for_again() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let client = Client::builder().append_timeout(Duration::from_millis(500)).connect(&server.address).await.unwrap();
    let hasty = client.color("c").await.unwrap();
    let pid = rustix::process::Pid::from_raw(server.pid() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::STOP).unwrap();
    rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::UNTRACED).unwrap();
    let mut tracked = hasty.submit_tracked(vec![record("once", &["a"])], &[]).await.unwrap();
    assert!(tracked.outcome().await.unwrap_err().is_outcome_unknown() && !tracked.is_final());
    rustix::process::kill_process(pid, rustix::process::Signal::CONT).unwrap();
    while tracked.outcome().await.is_err() && !tracked.is_final() {}
    let (number, log) = (tracked.outcome().await.unwrap().start, log(&server).await);
    assert_eq!(log.find(&record("once", &["a"]), SeqNum::MIN).await.unwrap(), Some(number));
    assert_eq!(log.find(&record("once", &["a"]), number.above()).await.unwrap(), None);
    assert_eq!(log.find(&record("never", &["a"]), SeqNum::MIN).await.unwrap(), None);
}

#[tokio::test]
async fn a_feed_says_that_it_has_caught_up_and_leaves_out_payloads() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let log = log(&server).await;
    let mut empty = log.feed(SeqNum::MIN).await.unwrap();
    assert_eq!(empty.next().await.unwrap(), Event::Progress { upto: SeqNum::MIN });
    let numbers = log.append_batch([record("large", &["blob"]), record("small", &["a"])]).await.unwrap();
    let mut at_the_end = log.feed(numbers.end).await.unwrap();
    assert_eq!(at_the_end.next().await.unwrap(), Event::Progress { upto: numbers.end });
    let mut feed = log.feed(FeedOptions::from(SeqNum::MIN).without_payloads([tag("blob")])).await.unwrap();
    let later = log.append("later").await.unwrap();
    for expected in [
        Event::Record { number: numbers.start, record: record("", &["blob"]) },
        Event::Record { number: numbers.start.above(), record: record("small", &["a"]) },
        Event::Progress { upto: later },
    ] {
        assert_eq!(feed.next().await.unwrap(), expected);
    }
    log.trim(later).await.unwrap();
    let all = log.tag(tag("a")).read_all(SeqNum::MIN).await.unwrap();
    assert_eq!((all.records, all.trimmed), (vec![], Some(later)));
}

#[tokio::test]
async fn a_shard_has_more_tags_than_the_first_release_took() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start_at(folder.path(), "127.0.0.1:0", &["--replicas", "1"]);
    let log = log(&server).await;
    let tags: Vec<_> = (0..280_000).map(|nth| tag(&nth.to_string())).collect();
    for some in tags.chunks(8 * 4096) {
        log.append_batch(some.chunks(8).map(|tags| Record::with_tags("", tags.to_vec()).unwrap())).await.unwrap();
    }
    assert_eq!(log.tags_in_use().await.unwrap(), 280_000);
    let last = log.trim(log.append("last").await.unwrap()).await.unwrap();
    log.forget_tags(tags[..3000].to_vec(), last).await.unwrap();
    assert_eq!(log.tags_in_use().await.unwrap(), 277_000);
}
