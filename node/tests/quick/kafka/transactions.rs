//! Transactions, and how they meet restarts, trims, compaction, restores, rights and operators.

use flexlog_client::{Client, Event, Log, NextOutcome, ReadOutcome, SeqNum};
use flexlog_testkit::{json_lines, until};
use kafka_protocol::records::RecordBatchDecoder;

use super::*;

const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const INVALID_PRODUCER_EPOCH: i16 = 47;
const INVALID_TXN_STATE: i16 = 48;
const ID_AUTHORIZATION_FAILED: i16 = 53;
const PRODUCER_FENCED: i16 = 90;
const HOUR_MS: i32 = 3_600_000;

/// A transactional producer of the first partition of `t`.
struct Producer {
    kafka: Kafka,
    own: Transactional<'static>,
    sequence: i32,
}

impl Producer {
    fn init(mut kafka: Kafka, id: &'static str, timeout_ms: i32) -> Result<Self, i16> {
        let it = kafka.call(4, &init_request(id, timeout_ms));
        or_code(it.error_code, Self { kafka, own: (id, it.producer_id.0, it.producer_epoch), sequence: 0 })
    }

    fn new(up: &Up) -> Self {
        Self::init(up.with_topic(), "id", HOUR_MS).unwrap()
    }

    fn add(&mut self, topic: &str) -> Result<(), i16> {
        let added = self.kafka.call(3, &add_partitions_request(self.own, topic, &[0]));
        or_code(added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code, ())
    }

    /// All records have the key `k`.
    fn produce(&mut self, values: impl IntoIterator<Item: ToString>) -> Result<i64, i16> {
        let records = Vec::from_iter(values.into_iter().map(|value| ("k".to_owned(), Some(value.to_string()))));
        let batch = transactional_batch((self.own.1, self.own.2, self.sequence), &records);
        self.kafka.send(9, &produce_request("t", batch).with_transactional_id(Some(s(self.own.0))));
        self.kafka.produced().inspect(|_| self.sequence += records.len() as i32)
    }

    fn send(&mut self, values: impl IntoIterator<Item: ToString>) -> i64 {
        self.add("t").and_then(|()| self.produce(values)).unwrap()
    }

    fn send_offset(&mut self, offset: i64) {
        assert_eq!(self.kafka.call(3, &add_offsets_request(self.own, "g")).error_code, 0);
        let sent = self.kafka.call(3, &transactional_commit_request(self.own, "g", "t", offset));
        assert_eq!(sent.topics[0].partitions[0].error_code, 0);
    }

    fn end(&mut self, is_committed: bool) -> Result<(), i16> {
        or_code(self.kafka.call(3, &end_request(self.own, is_committed)).error_code, ())
    }
}

fn stable_offset(kafka: &mut Kafka) -> i64 {
    until("the offset is found", || {
        let request = list_offsets_request("t", LATEST).with_isolation_level(1);
        let partition = &kafka.call(7, &request).topics[0].partitions[0];
        or_code(partition.error_code, partition.offset)
    })
}

/// The values that a consumer gets up to its end, which it must reach.
fn consume(up: &Up, is_committed: bool) -> Vec<String> {
    let mut kafka = up.connect();
    let end = if is_committed { stable_offset(&mut kafka) } else { kafka.offset("t", LATEST) };
    let (mut next, mut values) = (kafka.offset("t", EARLIEST), Vec::new());
    until("the consumer reaches its end", || {
        let response = kafka.call(12, &fetch_request("t", next).with_isolation_level(is_committed.into()));
        let mut bytes = response.responses[0].partitions[0].records.clone().unwrap_or_default();
        for record in RecordBatchDecoder::decode_all(&mut bytes).unwrap().into_iter().flat_map(|it| it.records) {
            next = record.offset + 1;
            if !record.control {
                assert!(record.headers.is_empty(), "{record:?}");
                values.push(String::from_utf8(record.value.unwrap().into()).unwrap());
            }
        }
        next >= end
    });
    values
}

fn with_log<T>(up: &Up, step: impl AsyncFnOnce(Log) -> T) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { step(Client::connect(&up.server.address).await.unwrap().color("t").await.unwrap()).await })
}

#[test]
fn a_transaction_holds_readers_until_its_end_also_across_a_restart() {
    let up = Up::start();
    let mut producer = Producer::new(&up);
    assert_eq!(producer.produce(["not added"]), Err(INVALID_TXN_STATE));
    assert_eq!(up.connect().produce("t", batch(NO_PRODUCER, ["before"])), Ok(0));
    assert_eq!(producer.send(["kept"]), 1);
    assert_eq!(up.connect().produce("t", batch(NO_PRODUCER, ["behind"])), Ok(2));

    let up = up.restart();
    producer.kafka = up.connect();
    assert_eq!((consume(&up, true), consume(&up, false).len()), (vec!["before".to_owned()], 3));
    let read = up.server.run_with(&["read", "t"], b"");
    assert!(String::from_utf8_lossy(&read.stderr).contains("open Kafka transaction from 1.1"), "{read:?}");
    let load_in_progress = Err(14);
    assert_eq!([true; 3].map(|commit| producer.end(commit)), [load_in_progress, Ok(()), Ok(())]);
    assert_eq!(producer.end(false), Err(INVALID_TXN_STATE));

    // The first batch takes three appends, and the plain record lies between two batches.
    producer.send(0..10_000);
    up.connect().produce("t", batch(NO_PRODUCER, ["between"])).unwrap();
    producer.send(["aborted"]);
    producer.end(false).unwrap();
    for is_committed in [true, false] {
        assert_eq!(consume(&up, is_committed), ["before", "kept", "behind", "between"]);
    }
    let read = up.server.run_with(&["read", "t", "--to", "2.20"], b"");
    assert_eq!((read.status.success(), &read.stderr[..]), (true, &b""[..]), "an abort is no compaction");
    assert_eq!(producer.send(["next"]), 10_006, "only the marker takes a further offset");
    producer.end(true).unwrap();
    assert_eq!(consume(&up, true).last().unwrap(), "next");
}

#[test]
fn a_committed_subscriber_drops_what_it_has_read_ahead() {
    let up = Up::start();
    let mut producer = Producer::new(&up);
    producer.send(["a", "b", "c"]);
    with_log(&up, async |log| {
        let NextOutcome::Record { number: first, record } = log.uncommitted().read_next(SeqNum::MIN).await.unwrap()
        else {
            panic!()
        };
        let last = log.append("plain").await.unwrap();
        assert_eq!(log.read(last).await.unwrap(), ReadOutcome::NotYet { tail: first });
        // The second starts within an append, at a record without a note.
        let mut readers = [first, first.above()].map(|from| (from, log.subscribe(from)));
        for (from, events) in &mut readers {
            assert_eq!(events.next().await.unwrap().unwrap(), Event::Progress { upto: *from });
        }
        producer.end(false).unwrap();
        let copy = log.append_record(record).await.unwrap();
        for (_, events) in &mut readers {
            let mut numbers = Vec::new();
            while numbers.last() != Some(&copy) {
                if let Event::Record { number, .. } = events.next().await.unwrap().unwrap() {
                    numbers.push(number);
                }
            }
            assert_eq!(numbers, [last, copy], "a copy of a first record opens no transaction");
        }
    });
}

#[test]
fn offsets_are_unstable_until_the_end_and_a_later_commit_wins() {
    let up = Up::start();
    let (mut producer, mut kafka) = (Producer::new(&up), up.connect());
    let stable = |kafka: &mut Kafka| {
        let partition = &kafka.call(7, &committed_request("g", "t").with_require_stable(true)).topics[0].partitions[0];
        or_code(partition.error_code, partition.committed_offset)
    };
    for (offset, is_committed, before) in [(5, true, -1), (6, false, 5)] {
        producer.send_offset(offset);
        let (unstable, non_empty_group) = (Err(88), 68);
        assert_eq!((stable(&mut kafka), kafka.committed("g", "t")), (unstable, Ok(before)));
        let deleted = kafka.call(2, &DeleteGroupsRequest::default().with_groups_names(vec![s("g")]));
        assert_eq!(deleted.results[0].error_code, non_empty_group);
        producer.end(is_committed).unwrap();
        assert_eq!(stable(&mut kafka), Ok(5));
    }
    producer.send_offset(7);
    kafka.commit(&commit_request("g", "t", 2, "")).unwrap();
    producer.end(true).unwrap();
    assert_eq!(stable(&mut up.restart().connect()), Ok(2));
}

#[test]
fn the_offset_that_was_sent_last_wins_in_either_order_of_commits() {
    let up = Up::start();
    let mut producers = ["z", "a"].map(|id| Producer::init(up.with_topic(), id, HOUR_MS).unwrap());
    for (first, order, commits_last, expected) in
        [(10, [1, 0], true, 11), (20, [0, 1], true, 21), (30, [1, 0], false, 30)]
    {
        producers[0].send_offset(first);
        producers[1].send_offset(first + 1);
        for index in order {
            producers[index].end(index == 0 || commits_last).unwrap();
        }
        assert_eq!(up.connect().committed("g", "t"), Ok(expected));
    }
}

#[test]
fn a_timeout_a_successor_and_an_operator_each_abort_and_fence() {
    let up = Up::start();
    let mut slow = Producer::init(up.with_topic(), "slow", 1).unwrap();
    slow.add("t").unwrap();
    until("the transaction has timed out", || up.server.run(&["transaction", "list", "--json"]).is_empty());
    assert_eq!((slow.produce(["late"]), slow.end(true)), (Err(INVALID_PRODUCER_EPOCH), Err(PRODUCER_FENCED)));

    let mut first = Producer::new(&up);
    first.send(["zombie"]);
    let mut second = Producer::new(&up);
    assert_eq!((first.add("t"), first.end(true)), (Err(PRODUCER_FENCED), Err(PRODUCER_FENCED)));
    second.send(["stuck"]);
    second.send_offset(1);
    let listed = json_lines(&up.server.run(&["transaction", "list", "--json"]));
    assert_eq!((listed.len(), &listed[0]["colors"][0], &listed[0]["groups"][0]), (1, &"t".into(), &"g".into()));
    assert!(second.own.1 < 1 << 53 && listed[0]["producer"] == second.own.1, "JavaScript would round it");
    assert_eq!(listed[0]["producer_id"], second.own.1.to_string());
    assert!(up.server.run(&["transaction", "describe", "id"]).contains("Ongoing"));
    up.server.run(&["transaction", "abort", "id"]);
    assert_eq!((consume(&up, false), second.end(true)), (vec![], Err(PRODUCER_FENCED)));
    assert!(up.server.fails(&["transaction", "abort", "id"], b"", 1).contains("has no open transaction"));
    assert_eq!(json_lines(&up.server.run(&["transaction", "list", "--all", "--json"])).len(), 2);
}

#[test]
fn a_transaction_stays_open_when_its_first_record_is_trimmed_and_tags_are_forgotten() {
    let up = Up::start();
    let mut producer = Producer::new(&up);
    producer.send(["a", "b", "c"]);
    assert_eq!(producer.kafka.call(2, &delete_records_request("t", 1)).topics[0].partitions[0].error_code, 0);
    with_log(&up, async |log| assert_eq!(log.spent_tags().await.unwrap().tags, []));
    assert_eq!((consume(&up, true), stable_offset(&mut producer.kafka)), (vec![], 1));
    producer.end(false).unwrap();
    assert_eq!(consume(&up, false), [""; 0]);
}

#[test]
fn compaction_ends_at_an_open_transaction_and_removes_markers() {
    let up = Up::start();
    up.with_settings(&[("cleanup.policy", "compact"), ("max.compaction.lag.ms", "1")]);
    let mut producer = Producer::new(&up);
    producer.send(["aborted"]);
    producer.end(false).unwrap();
    producer.send(["old", "new"]);
    producer.end(true).unwrap();
    producer.send(["open"]);
    until("the marker and the old value are gone", || with_log(&up, async |log| log.stats().await.unwrap().count) == 2);
    assert_eq!(up.server.run(&["read", "t", "--uncommitted"]), "new\nopen\n");
    producer.end(false).unwrap();
    assert_eq!(consume(&up, true), ["new"]);
}

#[test]
fn a_restore_continues_a_transaction_with_its_state_and_aborts_it_without() {
    let up = Up::start();
    let mut producer = Producer::new(&up);
    producer.send(["open"]);
    // One round must abort them all: the test's patience would not last for a round each.
    for number in 0..40 {
        let mut other = Producer::init(up.connect(), format!("other-{number}").leak(), HOUR_MS).unwrap();
        other.send(["other"]);
    }
    up.connect().produce("t", batch(NO_PRODUCER, ["behind"])).unwrap();
    let backups = up.folder.path().join("backups").display().to_string();
    up.server.run(&["backup", &backups]);

    let partial = Up::start();
    let restored = partial.server.run_with(&["restore", &backups, "--color", "t"], b"");
    assert!(String::from_utf8_lossy(&restored.stderr).contains("they are aborted"), "{restored:?}");
    let whole = Up::start();
    whole.server.run(&["restore", &backups]);
    until("the records without a transaction are aborted", || consume(&partial, true) == ["behind"]);
    assert_eq!(consume(&whole, true), [""; 0]);
    producer.kafka = whole.connect();
    assert_eq!(producer.kafka.committed("g", "t"), Ok(-1), "the gateway has read the restored transactions");
    producer.send(["more"]);
    producer.end(true).unwrap();
    for number in 0..40 {
        Producer::init(whole.connect(), format!("other-{number}").leak(), HOUR_MS).unwrap();
    }
    assert_eq!(consume(&whole, true), ["open", "behind", "more"]);
}

#[test]
fn a_commit_does_not_release_the_restored_records_of_an_aborted_transaction() {
    let up = Up::start();
    let mut producer = Producer::new(&up);
    producer.send(["aborted"]);
    let backups = up.folder.path().join("backups").display().to_string();
    up.server.run(&["backup", &backups, "--color", "t"]);
    producer.end(false).unwrap();
    producer.send(["deleted"]);
    up.server.run(&["color", "delete", "t", "--yes"]);
    up.server.run(&["restore", &backups, "--color", "t"]);
    producer.end(true).unwrap();
    assert_eq!(consume(&up, true), [""; 0]);
}

#[test]
fn an_id_belongs_to_its_first_principal_and_its_transaction_ends_without_rights() {
    let up = Up::start();
    up.with_topic().create("other");
    let admin = up.server.run(&["rights", "enable"]).trim().to_owned();
    let run = |line: &str| up.server.run(&Vec::from_iter(line.split(' ').chain(["--token", admin.as_str()])));
    let login = |principal: &str, grant: &str| {
        run(&format!("role grant {principal} {grant}"));
        let token = run(&format!("token create {principal}"));
        let mut kafka = up.connect();
        kafka.call(1, &SaslHandshakeRequest::default().with_mechanism(s("PLAIN")));
        let login = SaslAuthenticateRequest::default().with_auth_bytes(format!("\0\0{}", token.trim()).into());
        assert_eq!(kafka.call(2, &login).error_code, 0);
        kafka
    };
    assert_eq!(Producer::init(login("reader", "read t"), "id", 1000).err(), Some(ID_AUTHORIZATION_FAILED));
    let mut owner = Producer::init(login("shop", "append t"), "id", HOUR_MS).unwrap();
    assert_eq!(owner.add("other"), Err(TOPIC_AUTHORIZATION_FAILED));
    owner.send(["open"]);

    let mut rival = Producer { kafka: login("rival", "append t"), ..owner };
    assert_eq!(
        (rival.produce(["forged"]), rival.end(true)),
        (Err(ID_AUTHORIZATION_FAILED), Err(ID_AUTHORIZATION_FAILED))
    );
    assert_eq!(rival.kafka.call(0, &ListTransactionsRequest::default()).transaction_states, []);
    assert_eq!(Producer::init(rival.kafka, "id", 1000).err(), Some(ID_AUTHORIZATION_FAILED));
    run("token revoke --principal shop");
    Producer::init(login("heir", "append id"), "id", 1000).unwrap();
    assert_eq!(run("read t --uncommitted"), "", "the open record is removed");
}

#[test]
fn transactions_are_refused_beyond_their_limits() {
    let up = Up::start_in(memory_folder(), free_addresses(1).remove(0));
    let invalid_timeout = Some(50);
    assert_eq!(Producer::init(up.connect(), "id", HOUR_MS + 1).err(), invalid_timeout);
    assert_eq!(up.server.run(&["transaction", "list", "--all", "--json"]), "");
    let (unknown_topic, mut producer) = (Err(3), Producer::new(&up));
    assert_eq!(producer.add("missing"), unknown_topic);
    assert_eq!(up.server.run(&["transaction", "list", "--json"]), "");
}

fn with_two_shards() -> Up {
    let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
    let options = ["--kafka", &address, "--shards", "2", "--segment", "8MiB", "--area-limit", "64MiB"];
    Up { server: Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &options), address, folder }
}

#[test]
fn a_transaction_stays_committed_when_its_wide_color_becomes_narrow() {
    let up = with_two_shards();
    let mut producer = Producer::new(&up);
    producer.send(["first"]);
    producer.end(true).unwrap();
    until("the commit has finished", || up.server.run(&["transaction", "list", "--json"]).is_empty());
    up.server.run(&["color", "move", "t", "--width", "2"]);
    let backups = up.folder.path().join("backups").display().to_string();
    up.server.run(&["backup", &backups, "--color", "t"]);

    let narrow = Up::start();
    narrow.server.run(&["restore", &backups]);
    up.server.run(&["color", "move", "t", "--width", "1"]);
    assert_eq!([&narrow, &up].map(|up| consume(up, true)), [["first"]; 2]);
    until("the gateway knows of the move", || producer.add("t"));
    producer.produce(["second"]).unwrap();
    producer.end(true).unwrap();
    assert_eq!(consume(&up, true), ["first", "second"]);
}

#[test]
fn a_wide_color_takes_no_transaction() {
    let up = with_two_shards();
    up.server.run(&["color", "create", "wide", "--width", "2"]);
    let (policy_violation, mut producer) = (Err(44), Producer::new(&up));
    assert_eq!((producer.add("wide"), producer.end(false)), (policy_violation, Ok(())));
    producer.send(["open"]);
    assert!(up.server.fails(&["color", "move", "t", "--width", "2"], b"", 1).contains("open Kafka transaction"));
    producer.end(true).unwrap();
    assert_eq!(consume(&up, true), ["open"]);

    producer.send(["deleted"]);
    up.server.run(&["color", "delete", "t", "--yes"]);
    up.server.run(&["color", "create", "t", "--width", "2"]);
    producer.end(false).unwrap();
    until("the abort has finished", || up.server.run(&["transaction", "list", "--json"]).is_empty());
}
