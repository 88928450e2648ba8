//! A color is moved while it is in use, and those who hold it notice nothing but pauses.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_client::{AppendError, ReadOutcome};
use flexlog_testkit::{On, folder, run, text};

use super::*;

/// What was acknowledged.
type Written = Vec<(SeqNum, Record)>;

fn record(kind: &str, nth: usize) -> Record {
    Record::with_tags(format!("{kind} {nth}"), vec![tag(kind)]).unwrap()
}

async fn shift(server: &Server, name: &str, options: &str) {
    let words: Vec<_> = ["color", "move", name].into_iter().chain(options.split(' ')).collect();
    let command = server.command(&words);
    let output = tokio::task::spawn_blocking(|| run(command, &[])).await.unwrap();
    assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
}

/// Makes these moves, each once the color has grown, and then says so.
async fn shift_all(server: &Server, log: &Log, moves: &[&str], is_over: &AtomicBool) {
    for options in moves {
        let mut events = log.subscribe_from_now().await.unwrap();
        while !matches!(events.next().await.unwrap().unwrap(), Event::Record { .. }) {}
        shift(server, log.name(), options).await;
    }
    is_over.store(true, Ordering::Relaxed);
}

async fn pipelined(log: &Log, kind: &str, is_over: &AtomicBool) -> Written {
    let (mut open, mut written) = (VecDeque::new(), Written::new());
    loop {
        while open.len() < 64 && !is_over.load(Ordering::Relaxed) {
            open.push_back(log.submit(record(kind, written.len() + open.len())).await.unwrap());
        }
        let Some(mut oldest) = open.pop_front() else { return written };
        oldest.durable().await.unwrap();
        written.push((oldest.await.unwrap(), record(kind, written.len())));
    }
}

async fn chained(log: &Log, is_over: &AtomicBool) -> Written {
    let (mut writer, mut written) = (log.tag(tag("chained")).writer(None).await.unwrap(), Written::new());
    loop {
        while writer.outstanding() < 16 && !is_over.load(Ordering::Relaxed) {
            writer.submit_record(record("chained", written.len() + writer.outstanding())).await.unwrap();
        }
        let Some(number) = writer.next().await.unwrap() else { return written };
        written.push((number, record("chained", written.len())));
    }
}

/// Saves each number in a cursor, too.
async fn conditional(log: &Log, is_over: &AtomicBool) -> Written {
    let (tagged, mut written) = (log.tag(tag("conditional")), Written::new());
    let (mut cursor, mut last) = (log.cursor("reader").await.unwrap(), None);
    while last.is_none() || !is_over.load(Ordering::Relaxed) {
        let record = record("conditional", written.len());
        let number = tagged.append_after(last, record.payload().clone()).await.unwrap();
        let again = tagged.append_after(last, "void").await;
        last = Some(number);
        assert_eq!(again, Err(AppendError::ConditionFailed { color: log.name().to_owned(), last }));
        assert_eq!(log.read(number).await, Ok(ReadOutcome::Record(record.clone())));
        cursor.save(number).await.unwrap();
        written.push((number, record));
    }
    written
}

/// What each of the two colors got.
async fn atomic(client: &Client, logs: [&Log; 2], is_over: &AtomicBool) -> [Written; 2] {
    let mut written = [Written::new(), Written::new()];
    while !is_over.load(Ordering::Relaxed) {
        let nth = written[0].len();
        // The colors take turns at having the decision.
        let order = [nth % 2, 1 - nth % 2];
        let numbers = client.append_atomic(order.map(|at| (logs[at], vec![record("atomic", nth)]))).await.unwrap();
        for (at, numbers) in order.into_iter().zip(numbers) {
            written[at].push((numbers.start, record("atomic", nth)));
        }
    }
    written
}

/// The records up to the one that says `end`.
async fn subscribed(log: &Log) -> Written {
    let (mut events, mut seen) = (log.subscribe(SeqNum::MIN), Written::new());
    loop {
        match events.next().await.unwrap().unwrap() {
            Event::Record { record, .. } if record.payload() == "end" => return seen,
            Event::Record { number, record } => seen.push((number, record)),
            Event::Progress { .. } | Event::Trimmed { .. } => {}
        }
    }
}

#[tokio::test]
async fn its_holders_go_on() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = start(folder.path(), "3");
    let client = connect(&server.address).await;
    let (log, other) = (client.color("c").await.unwrap(), client.color("other").await.unwrap());
    let idle = connect(&server.address).await.existing_color("c").await.unwrap();
    // So that each of the moves below is one.
    let home = client.color_info("c").await.unwrap().shards[0].shard.0;
    let [there, back] = [home % 3 + 1, home].map(|shard| format!("--width 1 --shard {shard}"));

    let write = async {
        let (is_over, moves) = (AtomicBool::new(false), [&*there, &*back]);
        let ((), plain, chain, conditions, [parts, other_parts]) = tokio::join!(
            shift_all(&server, &log, &moves, &is_over),
            pipelined(&log, "narrow", &is_over),
            chained(&log, &is_over),
            conditional(&log, &is_over),
            atomic(&client, [&log, &other], &is_over),
        );
        for written in [&plain, &chain, &conditions, &parts] {
            assert!(written.is_sorted_by_key(|(number, _)| *number), "out of order: {:?}", written[0].1);
        }
        assert_eq!(read_all(&other).await, other_parts);
        let saved = conditions.last().map(|(number, _)| *number);
        assert_eq!(log.cursor("reader").await.unwrap().position(), saved);

        let (is_over, moves) = (AtomicBool::new(false), ["--width 2", &*there]);
        let ((), spread) = tokio::join!(shift_all(&server, &log, &moves, &is_over), pipelined(&log, "wide", &is_over));
        let end = log.tag(tag("conditional")).append_after(saved, "end").await.unwrap();
        (BTreeMap::from_iter([plain, chain, conditions, parts, spread].concat()), end)
    };
    let both = async { tokio::join!(write, subscribed(&log)) };
    let ((written, end), seen) = tokio::time::timeout(PATIENCE, both).await.unwrap();
    let mut written = Written::from_iter(written);
    assert!(seen == written, "the subscriber got {} records of {}", seen.len(), written.len());

    let (point, _) = written.drain(..written.len() / 2).next_back().unwrap();
    assert_eq!(idle.trim(point).await, Ok(point));
    assert_eq!(idle.color(), client.color_info("c").await.unwrap().color);
    shift(&server, "c", &back).await;
    assert_eq!(log.stats().await.unwrap().count, written.len() as u64 + 1);
    let mut left = read_all(&idle).await;
    assert_eq!(left.pop().map(|(number, _)| number), Some(end));
    assert!(left == written, "{} records are left of {}", left.len(), written.len());

    assert_eq!(client.delete_color("c").await, Ok(true));
    assert!(log.append("late").await.is_err());
}
