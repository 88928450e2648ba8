//! Idempotent producers.

use super::*;

#[test]
fn a_repeated_batch_gets_its_first_offset_also_after_a_restart() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    // The second needs three appends.
    let batches =
        [(0, 0..2), (2, 2..10_000), (10_000, 10_000..10_001)].map(|(first, values)| batch((9, 0, first), values));
    let send_all = |kafka: &mut Kafka| {
        batches.iter().for_each(|batch| kafka.send(9, &produce_request("t", batch.clone())));
        [(); 3].map(|()| kafka.produced())
    };
    assert_eq!(send_all(&mut kafka), [Ok(0), Ok(2), Ok(10_000)]);
    assert_eq!(send_all(&mut kafka), [Ok(0), Ok(2), Ok(10_000)]);

    let up = up.restart();
    let mut kafka = up.connect();
    assert_eq!(send_all(&mut kafka), [Ok(0), Ok(2), Ok(10_000)]);
    assert_eq!(kafka.produce("t", batch((9, 0, 10_002), [0])), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
    assert_eq!(kafka.produce("t", batch((9, 1, 0), [10_001])), Ok(10_001));
    let invalid_producer_epoch = Err(47);
    assert_eq!(kafka.produce("t", batch((9, 0, 10_001), [0])), invalid_producer_epoch);
    assert_eq!(kafka.read_all("t"), dense(0, 0..10_002));
}

#[test]
fn a_batch_that_is_stored_in_part_is_resumed() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    // What a gateway leaves behind if it dies after the first append of a batch of three records.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        use flexlog_client::{Client, Record, Tag};
        let record = Record::with_tags("0", vec![Tag::new("idempotency-key:kafka:9").unwrap()]).unwrap();
        let record = record.with_headers([("kafka.producer", Some("9 0 0 3 1"))]).unwrap();
        Client::connect(&up.server.address)
            .await
            .unwrap()
            .color("t")
            .await
            .unwrap()
            .append_record(record)
            .await
            .unwrap();
    });
    assert_eq!(kafka.produce("t", batch((9, 0, 3), [3])), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
    assert_eq!(kafka.produce("t", batch((9, 0, 0), 0..3)), Ok(0));
    assert_eq!(kafka.read_all("t"), dense(0, 0..3));
}

#[test]
fn a_batch_does_not_overtake_a_failed_first_one() {
    let up = Up::start();
    let mut kafka = up.connect();
    let unknown_topic = Err(3);
    assert_eq!(kafka.produce("t", batch((9, 0, 0), [0])), unknown_topic);
    kafka.create("t");
    assert_eq!(kafka.produce("t", batch((9, 0, 1), [1])), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
    assert_eq!([0, 1].map(|n| kafka.produce("t", batch((9, 0, n), [n]))), [Ok(0), Ok(1)]);
}

#[test]
fn a_retry_after_a_trim_is_stored_once() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    // The last needs two appends.
    let batches = [batch((9, 0, 0), 0..2), batch((9, 0, 2), 2..4), batch((8, 0, 0), 4..5000)];
    assert_eq!(batches.clone().map(|batch| kafka.produce("t", batch)), [Ok(0), Ok(2), Ok(4)]);
    kafka.call(2, &delete_records_request("t", LATEST));
    let (duplicate, no_offset) = (Err(46), Ok(-1));
    assert_eq!(batches.clone().map(|batch| kafka.produce("t", batch)), [duplicate, Ok(2), no_offset]);

    up.back_up_and_restore();
    let up = up.restart();
    let mut kafka = up.connect();
    assert_eq!(batches.map(|batch| kafka.produce("t", batch)), [duplicate, Ok(2), no_offset]);
    assert_eq!(kafka.produce("t", batch((9, 0, 4), ["next"])), Ok(5000));
    assert_eq!(kafka.read_all("t"), dense(5000, ["next"]));
}

#[test]
fn a_producers_last_record_is_compacted_and_its_retry_does_not_revive_it() {
    let up = Up::start();
    let mut kafka = up.with_settings(&[("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")]);
    let put = |producer, value: &str| keyed_batch((producer, 0, 0), &[("key".to_owned(), Some(value.to_owned()))]);
    assert_eq!([put(8, "old"), put(9, "new")].map(|batch| kafka.produce("t", batch)), [Ok(0), Ok(1)]);
    flexlog_testkit::until("the old value is gone", || kafka.read_all("t").len() == 1);
    assert_eq!((kafka.produce("t", put(8, "old")), kafka.read_all("t")), (Ok(0), dense(1, ["new"])));
}

#[test]
fn timestamps_are_limited_on_both_sides() {
    let up = Up::start();
    let mut kafka = up.with_settings(&[
        ("message.timestamp.after.max.ms", "3600000"),
        ("message.timestamp.difference.max.ms", "36000000"),
    ]);
    let hours = |hours: i64| std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64 + hours * 3_600_000;
    let mut send = |timestamp| kafka.produce("t", timed_batch(NO_PRODUCER, [(String::new(), timestamp)]));
    assert_eq!([hours(0), hours(-9), -1].map(&mut send), [Ok(0), Ok(1), Ok(2)]);
    let invalid_timestamp = Err(32);
    assert_eq!([hours(2), hours(-11), i64::MAX].map(send), [invalid_timestamp; 3]);
}

#[test]
fn a_released_producer_continues_without_a_loss_or_a_duplicate() {
    let mut up = Up::start();
    assert_eq!(up.with_topic().produce("t", batch((9, 0, 0), [0])), Ok(0));
    let mut stored = dense(0, [0]);
    // With the gateway's cached state, and without.
    for (next, is_restarted) in [(1, false), (2, true)] {
        up.server.run(&["forget", "t", "idempotency-key:kafka:9", "--keep-records"]);
        if is_restarted {
            up = up.restart();
        }
        let mut kafka = up.connect();
        assert_eq!(kafka.produce("t", batch((9, 0, next + 1), [9])), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
        assert_eq!(kafka.produce("t", batch((9, 0, next - 1), [next - 1])), Ok(stored.last().unwrap().0));
        let offset = kafka.produce("t", batch((9, 0, next), [next])).unwrap();
        stored.extend(dense(offset, [next]));
        assert_eq!(kafka.read_all("t"), stored);
    }
}

#[test]
fn a_released_producer_leaves_no_gap_in_the_offsets() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    assert_eq!(kafka.produce("t", batch((9, 0, 0), [0])), Ok(0));
    up.server.run(&["forget", "t", "idempotency-key:kafka:9", "--keep-records"]);
    // A refusal drops the cached state, without the wait for an idle time.
    assert_eq!(kafka.produce("t", batch((9, 0, 7), [7])), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
    assert_eq!(kafka.produce("t", batch((9, 0, 1), 1..100)), Ok(1));

    assert_eq!(kafka.produce("t", batch((9, 0, 700), [7])), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
    kafka.call(2, &delete_records_request("t", LATEST));
    // The first connection would take this batch for one that overtakes the refused one.
    assert_eq!(up.connect().produce("t", batch((9, 0, 100), 100..200)), Ok(100));
}

#[test]
fn a_rate_limit_admits_whole_batches_and_drops_those_of_closed_connections() {
    let up = Up::start();
    up.with_topic();
    let token = up.folder.path().join("token");
    let token = token.to_str().unwrap();
    up.server.run(&["rights", "enable", "--keep-open", "--out", token]);
    up.server.run(&["limit", "set", "--prefix", "t", "--bytes", "1KiB", "--token-file", token]);
    let [mut patient, mut leaving] = [up.connect(), up.connect()];
    // It needs three appends, and uses up the limit for a quarter of an hour.
    let large = || (0..9000).map(|n| format!("{n:0100}"));
    assert_eq!(patient.produce("t", batch(NO_PRODUCER, large())), Ok(0));

    patient.send(9, &produce_request("t", batch(NO_PRODUCER, ["kept"])));
    leaving.send(9, &produce_request("t", batch(NO_PRODUCER, ["dropped"])));
    leaving.0.shutdown(std::net::Shutdown::Write).unwrap();
    assert!(leaving.read_frame().is_err());
    up.server.run(&["limit", "remove", "--prefix", "t", "--token-file", token]);
    assert_eq!(patient.produced(), Ok(9000));
    assert!(patient.read_all("t") == dense(0, large().chain(["kept".to_owned()])));
}

fn with_compacted_topic(up: &Up) -> Kafka {
    up.with_settings(&[("cleanup.policy", "compact")])
}

#[test]
fn only_a_batch_whose_records_were_removed_is_a_duplicate_without_a_mark() {
    let duplicate = Err(46);
    for is_compacted in [true, false] {
        let up = Up::start();
        let mut kafka = if is_compacted { with_compacted_topic(&up) } else { up.with_topic() };
        let mut send = |n: i32| kafka.produce("t", keyed_batch((9, 0, n), &[(n.to_string(), Some(String::new()))]));
        assert_eq!([1, 2, 0].map(&mut send), [Ok(0), Ok(1), Err(OUT_OF_ORDER_SEQUENCE_NUMBER)]);
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let client = flexlog_client::Client::connect(&up.server.address).await.unwrap();
            let log = client.existing_color("t").await.unwrap();
            let last = log.tail().await.unwrap().below().unwrap();
            log.remove_records(std::slice::from_ref(&(last.below().unwrap()..last))).await.unwrap();
        });
        assert_eq!(send(1), duplicate);
        assert_eq!(send(0), Err(OUT_OF_ORDER_SEQUENCE_NUMBER));
        let trimmed = up.connect().call(2, &delete_records_request("t", 1));
        assert_eq!(trimmed.topics[0].partitions[0].low_watermark, 1);
        assert_eq!([1, 0].map(&mut send), [duplicate, Err(OUT_OF_ORDER_SEQUENCE_NUMBER)]);
    }
}

#[test]
fn a_compacted_topic_names_the_records_without_keys() {
    let up = Up::start();
    let mut kafka = with_compacted_topic(&up);
    let response = kafka.call(11, &produce_request("t", batch(NO_PRODUCER, 0..2)));
    let partition = &response.responses[0].partition_responses[0];
    let named = Vec::from_iter(partition.record_errors.iter().map(|error| error.batch_index));
    let invalid_record = 87;
    assert_eq!((partition.error_code, named, kafka.offset("t", LATEST)), (invalid_record, vec![0, 1], 0));
}
