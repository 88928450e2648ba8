//! Offsets stay dense, and stay the same.

use super::*;

#[test]
fn offsets_survive_more_restarts_than_the_label_has_rows() {
    let mut up = Up::start();
    up.with_topic();
    for round in 0..14 {
        // Every other epoch passes without a request of a Kafka client.
        if round % 2 == 0 {
            assert_eq!(up.connect().produce("t", batch(NO_PRODUCER, [2 * round, 2 * round + 1])), Ok(2 * round));
        } else {
            up.server.run_with(&["append", "t"], format!("{}\n{}\n", 2 * round, 2 * round + 1).as_bytes());
        }
        up = up.restart();
    }
    let mut kafka = up.connect();
    assert_eq!(kafka.read_all("t"), dense(0, 0..28));
    assert_eq!(kafka.fetch("t", 3).unwrap()[0], (3, "3".to_owned()));

    assert_eq!(kafka.call(2, &delete_records_request("t", 3)).topics[0].partitions[0].low_watermark, 3);
    let up = up.restart();
    let mut kafka = up.connect();
    assert_eq!((kafka.fetch("t", 2), kafka.read_all("t")), (Err(OFFSET_OUT_OF_RANGE), dense(3, 3..28)));
    kafka.call(2, &delete_records_request("t", LATEST));
    assert_eq!([EARLIEST, LATEST].map(|which| kafka.offset("t", which)), [28, 28]);
    assert_eq!((kafka.fetch("t", 28), kafka.produce("t", batch(NO_PRODUCER, [28]))), (Ok(Vec::new()), Ok(28)));
}

/// Appends records and trims them by their tag.
fn append_and_trim(up: &Up) {
    let printed = up.server.run_with(&["append", "t", "--tag", "a"], b"x\ny\n").stdout;
    up.server.run(&["trim", "t", str::from_utf8(&printed).unwrap().lines().last().unwrap(), "--tag", "a"]);
}

#[test]
fn a_trim_by_tag_changes_no_offset() {
    let mut up = Up::start();
    // It leaves space for only a few rows, so the others are derived.
    up.server.run(&["color", "create", "t", "--label", &format!("l={}", "v".repeat(990))]);
    let mut stored = Vec::new();
    for offset in [Some(2), None, Some(11)] {
        append_and_trim(&up);
        if let Some(offset) = offset {
            assert_eq!(up.connect().produce("t", batch(NO_PRODUCER, [offset])), Ok(offset));
            stored.extend(dense(offset, [offset]));
        }
        append_and_trim(&up);
        up = up.restart();
    }
    let with_marker = [stored.clone(), dense(13, ["\0".repeat(6)])].concat();
    assert_eq!(up.connect().read_all("t"), with_marker);
    up.back_up_and_restore();
    let up = up.restart();
    assert_eq!(up.connect().produce("t", batch(NO_PRODUCER, [14])), Ok(14));
    assert_eq!(up.connect().read_all("t"), [stored, dense(14, [14])].concat());
}

#[test]
fn offsets_that_an_earlier_release_gave_after_a_trim_by_tag_stay() {
    let up = Up::start();
    up.server.run_with(&["append", "t"], b"0\n");
    append_and_trim(&up);
    let up = up.restart();
    let first = String::from_utf8(up.server.run_with(&["append", "t"], b"1\n").stdout).unwrap();
    up.server.run(&["color", "labels", "t", "--set", &format!("kafka.offsets={}=1", first.trim())]);
    assert_eq!(up.connect().read_all("t"), dense(0, 0..2));
}

#[test]
fn a_trimmed_epoch_without_a_row_does_not_lower_the_end() {
    let up = Up::start();
    assert_eq!(up.with_topic().produce("t", batch(NO_PRODUCER, 0..3)), Ok(0));
    let up = up.restart();
    let last = up.server.run_with(&["append", "t"], b"unseen\n");
    up.server.run(&["trim", "t", str::from_utf8(&last.stdout).unwrap().trim()]);
    assert_eq!(up.connect().offset("t", LATEST), 1 << 32);
}

#[test]
fn a_recreated_color_starts_at_zero() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    assert_eq!(kafka.produce("t", batch((9, 0, 0), 0..3)), Ok(0));
    assert_eq!(kafka.read_all("t").len(), 3);
    up.server.run(&["color", "delete", "t", "--yes"]);
    up.server.run_with(&["append", "t"], b"new\n");
    assert_eq!(kafka.read_all("t"), dense(0, ["new"]));
    assert_eq!(kafka.produce("t", batch(NO_PRODUCER, ["next"])), Ok(1));
}

#[test]
fn a_time_finds_the_first_record_that_is_not_earlier() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    // Several ranges of the index, with an early record whose time is late.
    let time_of = |n: i64| if n == 5000 { 9500 } else { n };
    kafka.produce("t", timed_batch(NO_PRODUCER, (0..10_000).map(|n| (String::new(), time_of(n))))).unwrap();
    let largest = -3;
    let times = [0, 4999, 5001, 9501, 10_000, largest];
    assert_eq!(times.map(|time| kafka.offset("t", time)), [0, 4999, 5000, 9501, -1, 9999]);
    kafka.produce("t", timed_batch(NO_PRODUCER, [(String::new(), 20_000)])).unwrap();
    kafka.call(2, &delete_records_request("t", 5001));
    assert_eq!(times.map(|time| kafka.offset("t", time)), [5001, 5001, 5001, 9501, 10_000, 10_000]);
}

#[test]
fn timestamps_that_no_time_represents_are_found() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    let (future, huge, largest) = (1 << 43, 1 << 50, -3);
    for (timestamps, expected) in [([5, -1, 7], [2, -1, -1, 2]), ([huge, future, huge + 1], [2, 3, 5, 5])] {
        for timestamp in timestamps {
            kafka.produce("t", timed_batch(NO_PRODUCER, [(String::new(), timestamp)])).unwrap();
        }
        assert_eq!([6, future, huge + 1, largest].map(|time| kafka.offset("t", time)), expected);
    }
}

#[test]
fn huge_timestamps_are_found_as_an_earlier_release_stored_them() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    let (huge, largest) = (1_i64 << 50, -3);
    for timestamp in [huge, huge + 2, huge + 1] {
        up.server.run_with(&["append", "t", "--header", &format!("kafka.timestamp={timestamp}")], b"x\n");
    }
    assert_eq!([huge, huge + 1, huge + 3, largest].map(|time| kafka.offset("t", time)), [0, 1, -1, 1]);
}

#[test]
fn statistics_and_searches_by_time_read_little_after_a_restart() {
    let mut up = Up::start();
    let mut kafka = up.with_topic();
    // More than the area holds. The values compress only to a half.
    let noise: String =
        (0..4000_u64).map(|n| format!("{:016x}", n.pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect();
    for first in (0..4000).step_by(4) {
        let record = |n: i64| (noise[n as usize % 4 * 16_000..][..16_000].to_owned(), if n == 900 { 9000 } else { n });
        kafka.produce("t", timed_batch(NO_PRODUCER, (first..first + 4).map(record))).unwrap();
    }
    kafka.call(2, &delete_records_request("t", 101));
    up.server.kill();
    let options = ["--kafka", &up.address, "--http", "none", "--scrub-mib-s", "0"];
    up.server = Server::start_at(&up.folder.path().join("data"), "127.0.0.1:0", &options);
    let bytes_read = || {
        let io = std::fs::read_to_string(format!("/proc/{}/io", up.server.pid())).unwrap();
        io.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let mut kafka = up.connect();
    let before = bytes_read();
    assert_eq!([0, 500, 901, 9001, -3].map(|time| kafka.offset("t", time)), [101, 500, 900, -1, 900]);
    let info: serde_json::Value = serde_json::from_str(&up.server.run(&["info", "t", "--json"])).unwrap();
    assert_eq!([&info["count"], &info["bytes"]], [3899, 3899 * 16_000]);
    let read = bytes_read() - before;
    assert!(read < 500_000, "{read} bytes were read");
}

#[test]
fn a_trim_of_the_unsaved_rows_keeps_only_those_that_no_label_has() {
    use flexlog_client::{Client, ColorSpec, SeqNum, Tag};

    let up = Up::start();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let client = Client::connect(&up.server.address).await.unwrap();
        client.ensure_color(ColorSpec::new("kafka.unsaved-offsets").label("kafka.internal", "1")).await.unwrap();
        let rows = client.existing_color("kafka.unsaved-offsets").await.unwrap();
        let cases = [("unsaved", true), ("saved", false), ("deleted", false)];
        for (name, _) in cases {
            let color = client.color(name).await.unwrap().color();
            rows.tag(Tag::new(name).unwrap()).append(format!("{} 1.0 0", color.0)).await.unwrap();
        }
        up.server.run(&["color", "labels", "saved", "--set", "kafka.offsets=1.0=0"]);
        up.server.run(&["color", "delete", "deleted", "--yes"]);
        let tail = flexlog_kafka::trim_unsaved_offsets(&client, SeqNum::MAX).await.unwrap();
        for (name, is_kept) in cases {
            assert_eq!(rows.tag(Tag::new(name).unwrap()).last().await.unwrap().is_some(), is_kept, "{name}");
        }
        assert_eq!(flexlog_kafka::trim_unsaved_offsets(&client, tail).await, Ok(tail), "nothing is carried again");
    });
}
