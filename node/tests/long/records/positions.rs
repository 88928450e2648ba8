//! A reader that resumes at a saved position gets all later records or an error, whatever happened to the name.

use flexlog_admin::Cluster;
use flexlog_admin::control::Control;
use flexlog_admin::import::Import;
use flexlog_admin::operation::{Target, Transfer};
use flexlog_client::{NextOutcome, ReadError, SubscribeError};
use flexlog_protocol::transfer::ColorImage;
use flexlog_testkit::process::Process;
use flexlog_testkit::wait::soon;
use flexlog_testkit::{On, folder, free_addresses, text};

use super::*;

/// Appends a record, and checks that a reader at `saved` gets it first. Returns the reader's new position.
pub(super) async fn resume(log: &Log, saved: SeqNum) -> SeqNum {
    let mut feed = log.feed(saved).await.unwrap();
    let tail = log.tail().await.unwrap();
    let appended = log.append("next").await.unwrap();
    assert!(saved <= tail && tail <= appended, "saved {saved}, tail {tail}, appended {appended}");
    loop {
        match soon("the record", feed.next()).await.unwrap() {
            Event::Record { number, .. } if number == appended => return number.above(),
            Event::Progress { .. } => {}
            other => panic!("{other:?} precedes {appended}"),
        }
    }
}

#[tokio::test]
async fn a_recreated_color_continues_above_its_name() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let client = connect(&server.address).await;
    let mut saved = SeqNum::MIN;
    for _ in 0..3 {
        saved = resume(&client.color("caf\u{e9}").await.unwrap(), saved).await;
        assert_eq!(client.delete_color("cafe\u{301}").await, Ok(true));
    }
    let other = client.color("other").await.unwrap().append("first").await.unwrap();
    assert_eq!(other.to_string(), "1.0", "other names and the epoch are not affected");
}

#[tokio::test]
async fn so_does_one_with_another_owner_or_width() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "2");
    let client = connect(&server.address).await;
    let under = |nth: usize| ColorSpec::new("c").owner(["root", "shard-2"][nth]);
    let mut saved = SeqNum::MIN;
    for spec in [under(1), under(1), under(0), wide("c"), wide("c"), under(1), wide("c"), under(0)] {
        saved = resume(&create(&client, spec).await, saved).await;
        assert_eq!(client.delete_color("c").await, Ok(true));
    }
}

#[tokio::test]
async fn every_restore_of_a_backup_continues_above_the_last() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let backups = folder.path().join("backups");
    let backups = backups.to_str().unwrap();
    let servers = ["one", "two"].map(|name| start(&folder.path().join(name), "2"));
    servers[0].run_with(&["append", "c"], b"backed up\n");
    servers[0].run(&["backup", backups]);
    let mut saved = [SeqNum::MIN; 3];
    saved[0] = connect(&servers[0].address).await.color("c").await.unwrap().append("lost").await.unwrap().above();
    for server in [&servers[0], &servers[1], &servers[0]] {
        let client = connect(&server.address).await;
        client.delete_color("c").await.unwrap();
        server.run(&["restore", backups]);
        // The backup lacks the last two, which are on different shards.
        for (name, saved) in ["c", "d", "e"].into_iter().zip(&mut saved) {
            *saved = resume(&client.color(name).await.unwrap(), *saved).await;
            assert_eq!(client.delete_color(name).await, Ok(true));
        }
    }
}

#[tokio::test]
async fn a_position_that_the_color_cannot_have_issued_is_reported() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let log = connect(&server.address).await.color("c").await.unwrap();
    let tail = log.append("one").await.unwrap().above();
    let foreign: SeqNum = "4.1".parse().unwrap();
    assert_eq!((log.check_position(tail).await, log.check_start(tail.above()).await), (Ok(()), Ok(())));
    for error in [log.feed(foreign).await.unwrap_err(), log.check_position(tail.above()).await.unwrap_err()] {
        assert!(matches!(&error, ReadError::Failed { why, .. } if why.is_unknown_position()), "{error}");
    }
    let mut cursor = log.cursor("reader").await.unwrap();
    cursor.save(tail.above()).await.unwrap();
    for mut events in [log.subscribe(foreign), cursor.subscribe()] {
        let error = soon("the error", events.next()).await.unwrap().unwrap_err();
        assert!(matches!(&error, SubscribeError::Failed { why, .. } if why.is_unknown_position()), "{error}");
    }
    for words in [["tail", "c", "--after", "4.0"], ["read", "c", "--from", "4.0"], ["tail", "c", "--cursor", "reader"]]
    {
        assert!(server.fails(&words, b"", 1).contains("unknown position"), "{words:?}");
    }
    assert!(text(&server.run_with(&["read", "c", "--after", "1.7"], b"").stderr).contains("are skipped"));
}

#[tokio::test]
async fn an_append_waits_for_the_restore_of_its_color() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let client = connect(&server.address).await;
    let cluster = Cluster::new(client.clone(), Client::builder());
    let restore = Control::Restore { name: "c".to_owned(), target: Target::default(), run: None };
    let transfer: Transfer = cluster.control(&restore).await.unwrap();
    let refused = server.fails(&["append", "c", "--timeout", "1s"], b"early\n", 1);
    assert!(refused.contains("being restored"), "{refused}");

    let mut import = Import::begin(&cluster, &transfer).await.unwrap();
    let restored: SeqNum = "1.0".parse().unwrap();
    import.push(vec![(restored, Record::new("restored").unwrap())]).await.unwrap();
    let next = cluster.renew(transfer.to.owner(), restored.epoch(), None).await.unwrap();
    import.open(&ColorImage::default(), next).await.unwrap();
    let finish = Control::Finish { to: transfer.to, attempt: transfer.attempt };
    let (log, finished) = tokio::join!(client.color("c"), cluster.control::<()>(&finish));
    finished.unwrap();
    let log = log.unwrap();
    resume(&log, restored.above()).await;
    assert_eq!(read_all(&log).await.len(), 2);
}

#[tokio::test]
async fn the_reader_of_a_tag_is_told_of_a_trim_only_if_it_missed_a_record() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "1");
    let log = connect(&server.address).await.color("c").await.unwrap();
    let quiet = log.tag(tag("quiet"));
    let last = quiet.append("seen").await.unwrap();
    let point = log.append("other").await.unwrap();
    log.trim(point).await.unwrap();
    assert_eq!(quiet.read_all(last.above()).await.unwrap().trimmed, None);
    assert_eq!(quiet.read_next(last.above()).await, Ok(NextOutcome::NotYet { tail: point.above() }));
    assert_eq!(quiet.read_all(last).await.unwrap().trimmed, Some(point));
    assert_eq!(quiet.read_next(last).await, Ok(NextOutcome::Trimmed { point }));
}

#[tokio::test]
async fn followers_fail_when_another_cluster_takes_the_address() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let address = &free_addresses(1)[0];
    let start = |name| Server::start_at(&folder.path().join(name), address, &["--http", "none"]);
    let server = start("one");
    let log = connect(address).await.color("c").await.unwrap();
    let mut feed = log.feed(log.append("old").await.unwrap().above()).await.unwrap();
    let mut tail = Process::launch(server.command(&["tail", "c", "--follow"]));
    assert!(tail.prints(|line| line.contains("old")));
    server.kill();
    let server = start("two");
    server.run_with(&["append", "c"], b"new\nnew\n");
    let error = loop {
        match soon("the error", feed.next()).await {
            Ok(event) => assert!(matches!(event, Event::Progress { .. }), "{event:?}"),
            Err(error) => break error,
        }
    };
    assert!(matches!(&error, ReadError::Failed { why, .. } if why.is_unknown_position()), "{error}");
    let (status, errors) = tail.wait();
    assert!(status.code() == Some(1) && errors.contains("another cluster now runs"), "{status}: {errors}");
}

#[tokio::test]
async fn ids_and_positions_are_checked_across_a_move() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "2");
    let stale = create(&connect(&server.address).await, ColorSpec::new("c").owner("root")).await;
    let saved = stale.color();
    server.run(&["color", "move", "c", "--owner", "shard-2"]);
    let mut events = stale.subscribe("999.0".parse().unwrap());
    let error = soon("the error", events.next()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("unknown position"), "{error}");
    let client = connect(&server.address).await;
    let is_same = async |name| client.color(name).await.unwrap().is_same_color(saved).await.unwrap();
    assert!(is_same("c").await && !is_same("other").await);
    client.delete_color("c").await.unwrap();
    assert!(!is_same("c").await);
}
