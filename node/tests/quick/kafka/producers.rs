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
fn a_producer_continues_after_its_records_are_trimmed() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    assert_eq!(kafka.produce("t", batch((9, 0, 0), 0..2)), Ok(0));
    kafka.call(2, &delete_records_request("t", LATEST));
    let up = up.restart();
    let mut kafka = up.connect();
    let offset = kafka.produce("t", batch((9, 0, 2), [2])).unwrap();
    assert_eq!((offset, kafka.read_all("t")), (2, dense(2, [2])));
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
