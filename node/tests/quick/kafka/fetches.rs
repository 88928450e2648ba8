//! Consumers lose nothing, and all of them make progress.

use std::collections::BTreeSet;

use flexlog_testkit::until;

use super::*;

/// Uses up one number of `t` without a record.
fn void_a_number(up: &Up) {
    outcome(up.server.command(&["append", "t", "--tag", "a", "--if-none", "a"]), "void\n").unwrap_err();
}

#[test]
fn void_numbers_around_a_trim_leave_the_next_offset_in_range() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    up.server.run_with(&["append", "t", "--tag", "a"], b"old\n");
    assert_eq!(kafka.read_all("t"), dense(0, ["old"]));
    void_a_number(&up);
    up.server.run(&["color", "set", "t", "--max-age", "1s"]);
    until("the record has expired", || kafka.offset("t", EARLIEST) > 0);
    up.server.run(&["color", "set", "t", "--max-age", "none"]);
    void_a_number(&up);
    assert_eq!(kafka.produce("t", batch(NO_PRODUCER, ["new"])), Ok(3));

    let mut kafka = up.connect();
    assert_eq!((kafka.offset("t", EARLIEST), kafka.fetch("t", 0)), (1, Err(OFFSET_OUT_OF_RANGE)));
    assert_eq!(kafka.read_all("t"), dense(3, ["new"]));
    kafka.call(2, &delete_records_request("t", 2));
    assert_eq!((kafka.offset("t", EARLIEST), kafka.fetch("t", 1)), (2, Ok(dense(3, ["new"]))));
}

#[test]
fn an_offset_is_out_of_range_only_if_a_record_at_or_above_it_was_trimmed() {
    for width in ["1", "2"] {
        let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
        let options = ["--kafka", &address, "--http", "none", "--shards", "2", "--segment", "8MiB"];
        let start = || Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &options);
        let server = start();
        server.run(&["color", "create", "t", "--width", width]);
        assert_eq!(Kafka::connect(&address).produce("t", batch(NO_PRODUCER, ["old"])), Ok(0));
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            use flexlog_client::{Client, Condition, Record, SeqNum};

            let client = Client::connect(&server.address).await.unwrap();
            let log = client.existing_color("t").await.unwrap();
            for _ in 0..4 {
                let void = vec![Record::new("void").unwrap()];
                log.submit_if(void, Condition::Tail(SeqNum::MIN)).await.unwrap().await.unwrap_err();
            }
            let new = log.append("new").await.unwrap();
            log.trim(new.below().unwrap()).await.unwrap();
        });
        server.kill();
        let server = start();
        let request = |offset| fetch_request("t", offset).with_max_wait_ms(60_000);
        let fetch = |offset| records_of(&Kafka::connect(&address).call(12, &request(offset)));
        assert_eq!([0, 1].map(fetch), [Err(OFFSET_OUT_OF_RANGE), Ok(dense(5, ["new"]))], "width {width}");
        server.run(&["color", "move", "t", "--width", if width == "1" { "2" } else { "1" }]);
        assert_eq!(fetch(0), Err(OFFSET_OUT_OF_RANGE), "an import's holes hide no trimmed record");
    }
}

#[test]
fn partitions_take_turns_in_a_response_that_any_would_fill() {
    let up = Up::start();
    let mut kafka = up.connect();
    let mut request = FetchRequest::default().with_min_bytes(1).with_max_wait_ms(60_000).with_max_bytes(1);
    for topic in ["a", "b", "c"] {
        kafka.create(topic);
        kafka.produce(topic, batch(NO_PRODUCER, 0..20)).unwrap();
        // The other records arrive with the first, so every partition is ready from now on.
        let first = fetch_request(topic, 0).with_max_wait_ms(60_000).with_max_bytes(1);
        assert_eq!(records_of(&kafka.call(12, &first)), Ok(dense(0, [0])));
        request.topics.extend(fetch_request(topic, 1).topics);
    }
    for _ in 0..9 {
        let response = kafka.call(12, &request);
        for (wanted, fetched) in request.topics.iter_mut().zip(response.responses) {
            let has_record = !fetched.partitions[0].records.as_ref().unwrap().is_empty();
            wanted.partitions[0].fetch_offset += i64::from(has_record);
        }
    }
    assert_eq!(Vec::from_iter(request.topics.iter().map(|topic| topic.partitions[0].fetch_offset)), [4; 3]);
}

#[test]
fn a_reader_beyond_the_limit_of_subscriptions_gets_its_records() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    kafka.create("quiet");
    kafka.produce("t", batch(NO_PRODUCER, ["x"])).unwrap();
    // Each mention of a partition is a reader, and these take all places before the last topic's is opened.
    let mut request = fetch_request("quiet", 0).with_max_wait_ms(60_000);
    request.topics[0].partitions = vec![request.topics[0].partitions[0].clone(); 4096];
    request.topics.extend(fetch_request("t", 0).topics);
    until("the last reader gets its record", || {
        let mut response = kafka.call(12, &request);
        let codes = BTreeSet::from_iter(response.responses.remove(0).partitions.iter().map(|it| it.error_code));
        codes == BTreeSet::from([0]) && records_of(&response) == Ok(dense(0, ["x"]))
    });
}

#[test]
fn responses_from_several_threads_keep_their_order() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    let values = || (0..3000).map(|n| format!("{n:01000}"));
    kafka.produce("t", batch(NO_PRODUCER, values())).unwrap();
    assert!(kafka.read_all("t") == dense(0, values()));
}

#[test]
fn only_versions_that_allow_zstd_get_it() {
    let up = Up::start();
    let mut kafka = up.with_settings(&[("compression.type", "zstd")]);
    kafka.produce("t", batch(NO_PRODUCER, ["x".repeat(10_000)])).unwrap();
    let codecs = [9, 10].map(|version| {
        let response = kafka.call(version, &fetch_request("t", 0).with_max_wait_ms(60_000));
        let bytes = response.responses[0].partitions[0].records.as_ref().unwrap();
        (bytes[22], bytes.len() / 1000)
    });
    assert_eq!(codecs, [(0, 10), (4, 0)]);
}

#[test]
fn only_records_that_were_sent_with_an_optional_codec_are_fetched_with_it() {
    let up = Up::start();
    let mut kafka = up.with_settings(&[("compression.type", "snappy")]);
    let plain = batch(NO_PRODUCER, ["x".repeat(10_000)]);
    let fetch = |kafka: &mut Kafka, topic, offset| {
        let request = fetch_request(topic, offset).with_max_wait_ms(60_000).with_max_bytes(1);
        kafka.call(12, &request).responses.remove(0).partitions.remove(0).records.unwrap()
    };
    kafka.produce("t", plain.clone()).unwrap();
    let snappy = fetch(&mut kafka, "t", 0);
    kafka.create("mixed");
    for batch in [plain.clone(), snappy, plain] {
        kafka.produce("mixed", batch).unwrap();
    }
    assert_eq!([0, 1, 2].map(|offset| fetch(&mut kafka, "mixed", offset)[22]), [0, 2, 0]);
}

/// Removes the records whose numbers a command has printed.
fn remove(up: &Up, numbers: &[&str]) {
    let numbers = numbers.iter().map(|text| text.parse::<flexlog_client::SeqNum>().unwrap());
    let ranges = Vec::from_iter(numbers.map(|number| number..number.above()));
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let client = flexlog_client::Client::builder().connect(up.server.address.as_str()).await.unwrap();
        client.existing_color("t").await.unwrap().remove_records(&ranges).await.unwrap();
    });
}

#[test]
fn removal_moves_no_offset_and_a_consumer_passes_the_holes() {
    let mut up = Up::start();
    for _ in 0..2 {
        let printed = String::from_utf8(up.server.run_with(&["append", "t"], b"a\nb\nc\n").stdout).unwrap();
        remove(&up, &Vec::from_iter(printed.lines().step_by(2)));
        up = up.restart();
    }
    let mut kafka = up.connect();
    assert_eq!([EARLIEST, LATEST].map(|which| kafka.offset("t", which)), [0, 6]);
    let marker = dense(5, ["\0".repeat(6)]);
    assert_eq!(kafka.read_all("t"), [dense(1, ["b"]), dense(4, ["b"]), marker].concat());
    assert_eq!(kafka.produce("t", batch(NO_PRODUCER, ["d"])), Ok(6));
}
