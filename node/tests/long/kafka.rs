//! Kafka ports on several nodes, and what their topics and groups survive.

#[path = "../common/kafka.rs"]
pub(crate) mod client;
mod gateways;
mod model;
mod seeded;
mod slow_log;

use std::time::Duration;

use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::wait::until_within;
use flexlog_testkit::{Server, free_addresses, json_lines, memory_folder, turn, until};

use self::client::*;

const NOT_LEADER: i16 = 6;
const FENCED_LEADER_EPOCH: i16 = 74;
const NOT_COORDINATOR: i16 = 16;

/// A cluster, and the addresses of its Kafka ports.
fn cluster(count: usize) -> (Nodes, Vec<String>) {
    let (nodes, addresses) = (Plan::new(count).prepare(), free_addresses(count));
    let secret = nodes.secret_file().display().to_string();
    for (node, address) in addresses.iter().enumerate() {
        nodes.add_options(node, &["--kafka", address, "--secret-file", &secret]);
        nodes.restart(node);
    }
    nodes.all().for_each(|node| nodes.wait_until_listening(node));
    nodes.run(&["cluster", "init", "--timeout", "5m", "--token-file", &secret]);
    nodes.wait_until_settled();
    for address in &addresses {
        until("all brokers are known", || {
            Kafka::connect(address).call(9, &metadata_request("")).brokers.len() == count
        });
    }
    (nodes, addresses)
}

/// The index of a group's coordinator, as the port at `address` sees it.
fn coordinator(addresses: &[String], address: &str, group: &str) -> usize {
    let found = Kafka::connect(address).call(3, &FindCoordinatorRequest::default().with_key(s(group)));
    addresses.iter().position(|address| *address == format!("{}:{}", found.host, found.port)).unwrap()
}

#[test]
fn a_topic_is_completed_after_its_creator_is_killed() {
    let _turn = turn();
    let (nodes, addresses) = cluster(3);
    let topic = create_topics_request::CreatableTopic::default().with_name(s("t")).with_num_partitions(1000);
    let mut creator = Kafka::connect(&addresses[0]);
    creator.send(7, &CreateTopicsRequest::default().with_topics(vec![topic.with_replication_factor(3)]));
    let further = || nodes.run(&["colors", "--json"]).matches("\"t/").count();
    until("the creation has begun", || further() > 0);
    nodes.kill(0);
    nodes.restart(0);
    nodes.wait_until_settled();

    let mut kafka = Kafka::connect(&addresses[1]);
    until("the creation is finished", || {
        let topic = kafka.call(12, &metadata_request("t")).topics.remove(0);
        assert!(topic.error_code != 0 || topic.partitions.len() == 1000, "{} partitions", topic.partitions.len());
        further() == 999
    });
    let deletion = DeleteTopicsRequest::default().with_topic_names(vec![s("t")]);
    until("the topic is gone", || matches!(kafka.call(5, &deletion).responses[0].error_code, 0 | 3));
    assert_eq!(further(), 0);
}

#[test]
fn one_batch_at_three_gateways_at_once_is_stored_once() {
    let _turn = turn();
    let (_nodes, addresses) = cluster(3);
    let mut gateways = Vec::from_iter(addresses.iter().map(|address| Kafka::connect(address)));
    gateways[0].create("t");
    let mut next = 0;
    let mut told = Vec::new();
    for count in [1, 5000, 3, 9000].repeat(3) {
        let request = produce_request("t", batch((9, 0, next), next..next + count));
        gateways.iter_mut().for_each(|kafka| kafka.send(9, &request));
        for kafka in &mut gateways {
            let offset = kafka.produced().or_else(|_| {
                until("a retry succeeds", || {
                    Some(kafka.produce("t", batch((9, 0, next), next..next + count))).filter(Result::is_ok)
                })
            });
            // Void numbers between the parts of a batch leave it without a base offset.
            told.extend(offset.ok().filter(|offset| *offset >= 0).map(|offset| (offset, next.to_string())));
        }
        next += count;
    }
    let stored = gateways[0].read_all("t");
    assert!(stored.iter().map(|(_, value)| value.clone()).eq((0..next).map(|n| n.to_string())));
    assert!(told.len() >= 18 && told.iter().all(|record| stored.binary_search(record).is_ok()), "{told:?}");
    assert!(gateways[1].read_all("t") == stored);
}

/// The index of the leader of the topic `t`, and its partition, as the port of `node` sees them.
fn leader(addresses: &[String], node: usize) -> (usize, metadata_response::MetadataResponsePartition) {
    until("the topic is described", || {
        let described = Kafka::connect(&addresses[node]).call(12, &metadata_request("t"));
        let partition = described.topics[0].partitions.first()?.clone();
        let broker = described.brokers.iter().find(|broker| broker.node_id == partition.leader_id)?;
        Some((addresses.iter().position(|it| *it == format!("{}:{}", broker.host, broker.port))?, partition))
    })
}

fn settled_leader(addresses: &[String]) -> (usize, metadata_response::MetadataResponsePartition) {
    until("all gateways name the same preferred leader and epoch", || {
        let [a, b, c] = [0, 1, 2].map(|node| leader(addresses, node));
        (a == b && b == c && a.1.isr_nodes.len() == 3 && a.1.leader_id == a.1.replica_nodes[0]).then_some(a)
    })
}

#[test]
fn the_status_and_a_metric_show_an_old_transaction_until_it_is_aborted() {
    let _turn = turn();
    let (nodes, addresses) = cluster(3);
    Kafka::connect(&addresses[0]).create("t");
    let mut kafka = Kafka::connect(&addresses[coordinator(&addresses, &addresses[0], "forgotten")]);
    let own = until("the producer has its id", || {
        let it = kafka.call(4, &init_request("forgotten", 3_600_000));
        (it.error_code == 0).then_some(("forgotten", it.producer_id.0, it.producer_epoch))
    });
    let added = kafka.call(3, &add_partitions_request(own, "t", &[0]));
    assert_eq!(added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code, 0);
    let batch = transactional_batch((own.1, own.2, 0), &[("k".to_owned(), Some("v".to_owned()))]);
    let mut kafka = Kafka::connect(&addresses[leader(&addresses, 0).0]);
    kafka.send(9, &produce_request("t", batch).with_transactional_id(Some(s(own.0))));
    kafka.produced().unwrap();

    let is_named = || nodes.run(&["status", "--check"]).contains("the Kafka transaction \"forgotten\" has been open");
    let oldest = || {
        let metrics = String::from_iter(nodes.all().map(|node| nodes.metrics_text(node)));
        let ages = metrics.lines().filter(|line| line.starts_with("flexlog_oldest_transaction_seconds"));
        ages.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).max().unwrap()
    };
    until_within(Duration::from_secs(180), "the status names the transaction", is_named);
    assert!(oldest() >= 60);
    nodes.run(&["transaction", "abort", "forgotten"]);
    until("neither shows it", || !is_named() && oldest() == 0);
}

#[test]
fn the_log_refuses_a_leader_that_has_not_heard_of_its_successor() {
    let _turn = turn();
    let (nodes, addresses) = cluster(3);
    // Another leader, or another epoch, would rightly claim the partition anew.
    settled_leader(&addresses);
    let produce =
        |value: u32| Kafka::connect(&addresses[leader(&addresses, 0).0]).produce("t", batch(NO_PRODUCER, [value]));
    until("the leader claims the partition", || produce(1));
    let folder = memory_folder();
    let claim = folder.path().join("claim");
    std::fs::write(&claim, "2\n").unwrap();
    nodes.run(&["append", "t", "--file", claim.to_str().unwrap(), "--tag", "kafka.leader"]);
    assert_eq!(produce(9), Err(NOT_LEADER));
    until("the leader claims it again", || produce(3));
    let stored = Kafka::connect(&addresses[0]).read_all("t");
    assert_eq!(Vec::from_iter(stored.iter().map(|(_, value)| value.as_str())), ["1", "2", "3"]);
}

#[test]
fn leaders_change_with_rising_epochs_and_a_thawed_one_appends_nothing() {
    let _turn = turn();
    let (nodes, addresses) = cluster(3);
    let agreed = || settled_leader(&addresses);
    let produce = |node: usize, value: u32| Kafka::connect(&addresses[node]).produce("t", batch(NO_PRODUCER, [value]));
    let (first, before) = agreed();
    let other = (first + 1) % 3;
    let mut old = Kafka::connect(&addresses[first]);
    assert_eq!((old.produce("t", batch(NO_PRODUCER, [1])), produce(other, 9)), (Ok(0), Err(NOT_LEADER)));

    nodes.freeze(first);
    old.send(9, &produce_request("t", batch(NO_PRODUCER, [9])));
    let (second, during) = until("another node leads, and the replica is offline", || {
        Some(leader(&addresses, other)).filter(|(_, partition)| partition.offline_replicas == [before.leader_id])
    });
    until("the successor appends", || produce(second, 2));
    nodes.thaw(first);
    assert_eq!(old.produced(), Err(NOT_LEADER));
    let (third, after) = agreed();
    assert!(third == first && before.leader_epoch < during.leader_epoch && during.leader_epoch < after.leader_epoch);

    let mut fetch = fetch_request("t", 0);
    fetch.topics[0].partitions[0].current_leader_epoch = during.leader_epoch;
    assert_eq!(records_of(&Kafka::connect(&addresses[second]).call(12, &fetch)), Err(FENCED_LEADER_EPOCH));
    assert_eq!(Kafka::connect(&addresses[first]).read_all("t"), dense(0, [1, 2]));

    // Silence drops a broker without such a record.
    nodes.kill(first);
    until("the successor leads again", || leader(&addresses, other).0 == second);
    assert!(nodes.run(&["read", "kafka.brokers"]).contains(&format!("down {}", addresses[first].replace(':', " "))));
}

#[test]
fn a_group_survives_its_coordinators_without_a_rebalance() {
    let _turn = turn();
    let (nodes, addresses) = cluster(3);
    let first = coordinator(&addresses, &addresses[0], "g");
    let mut kafka = Kafka::connect(&addresses[first]);
    kafka.create("t");
    let member = kafka.call(3, &join_request("g", "")).member_id.to_string();
    assert_eq!(kafka.call(3, &sync_request("g", &member, 1)).error_code, 0);
    let commit =
        |offset| commit_request("g", "t", offset, "").with_member_id(s(&member)).with_generation_id_or_member_epoch(1);
    assert_eq!(kafka.commit(&commit(1)), Ok(()));
    let other = &addresses[(first + 1) % 3];
    assert_eq!(Kafka::connect(other).commit(&commit(9)), Err(NOT_COORDINATOR));

    nodes.freeze(first);
    let second =
        until("another node coordinates", || Some(coordinator(&addresses, other, "g")).filter(|it| *it != first));
    let mut successor = Kafka::connect(&addresses[second]);
    assert_eq!(until("it has the offset", || successor.committed("g", "t")), 1);
    until("the member commits there", || successor.commit(&commit(2)));
    // A rebalance that the frozen coordinator does not know of.
    assert_eq!(successor.call(3, &join_request("g", &member)).generation_id, 2);
    assert_eq!(successor.call(3, &sync_request("g", &member, 2)).error_code, 0);
    kafka.send(8, &commit(3));
    nodes.thaw(first);
    assert!(kafka.read_frame().is_err(), "a stale commit is executed");
    let mut kafka = Kafka::connect(&addresses[first]);
    until("the successor knows that the first node is back", || {
        coordinator(&addresses, &addresses[second], "g") == first
    });
    assert_eq!(until("the first node coordinates again", || kafka.committed("g", "t")), 2);

    nodes.stop(&[first]);
    assert_eq!(until("the successor takes over", || successor.committed("g", "t")), 2);
    let heartbeat = HeartbeatRequest::default().with_group_id(s("g")).with_member_id(s(&member)).with_generation_id(2);
    assert_eq!(successor.call(4, &heartbeat).error_code, 0);
}

#[test]
fn offsets_producers_and_groups_survive_a_move_and_a_restore() {
    let _turn = turn();
    let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
    let options = ["--kafka", &address, "--shards", "2", "--segment", "8MiB", "--area-limit", "64MiB"];
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &options);
    let mut kafka = Kafka::connect(&address);
    kafka.create("t");
    for (round, shard) in [(0, "1"), (1, "2"), (2, "1")] {
        assert_eq!(kafka.produce("t", batch((9, 0, 2 * round), [2 * round, 2 * round + 1])), Ok((2 * round).into()));
        server.run(&["color", "move", "t", "--shard", shard]);
    }
    kafka.call(2, &delete_records_request("t", 3));
    kafka.commit(&commit_request("g", "t", 5, "")).unwrap();
    let backups = folder.path().join("backups").display().to_string();
    server.run(&["backup", &backups]);

    // Its gateways have their own color already, and so has a backup of it.
    let (nodes, _) = cluster(1);
    nodes.run(&["restore", &backups]);
    nodes.run(&["backup", &backups]);
    drop(nodes);
    let (nodes, addresses) = cluster(1);
    nodes.run(&["restore", &backups, "--id", "2"]);
    let mut kafka = Kafka::connect(&addresses[0]);
    assert_eq!((kafka.read_all("t"), kafka.committed("g", "t")), (dense(3, 3..6), Ok(5)));
    assert_eq!([4, 6].map(|first| kafka.produce("t", batch((9, 0, first), [first, first + 1]))), [Ok(4), Ok(6)]);
}

#[test]
fn the_color_of_the_groups_is_trimmed_and_keeps_idle_ones() {
    let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
    let start = || {
        Server::start_at(
            folder.path(),
            "127.0.0.1:0",
            &["--kafka", &address, "--area-limit", "64MiB", "--segment", "8MiB"],
        )
    };
    let server = start();
    let mut kafka = Kafka::connect(&address);
    kafka.create("t");
    kafka.commit(&commit_request("idle", "t", 7, "")).unwrap();
    for offset in 0..400 {
        kafka.commit(&commit_request("busy", "t", offset, &"m".repeat(4000))).unwrap();
    }
    let records = || json_lines(&server.run(&["read", "kafka.groups", "--json"])).len();
    until("the first commits are trimmed", || records() < 200);
    server.kill();
    let _server = start();
    assert_eq!(["idle", "busy"].map(|group| Kafka::connect(&address).committed(group, "t")), [Ok(7), Ok(399)]);
}

#[test]
fn a_rate_limit_delays_a_producer() {
    let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
    let server = Server::start_at(
        folder.path(),
        "127.0.0.1:0",
        &["--kafka", &address, "--area-limit", "64MiB", "--segment", "8MiB"],
    );
    let admin = server.run(&["rights", "enable"]);
    let run = |words: &str| server.run(&[&Vec::from_iter(words.split(' '))[..], &["--token", admin.trim()]].concat());
    run("role grant shop append t");
    run("limit set --principal shop --rate 100");
    let login = SaslAuthenticateRequest::default().with_auth_bytes(format!("\0\0{}", run("token create shop")).into());
    let mut kafka = Kafka::connect(&address);
    kafka.call(1, &SaslHandshakeRequest::default().with_mechanism(s("PLAIN")));
    assert_eq!(kafka.call(2, &login).error_code, 0);
    kafka.create("t");
    let started = std::time::Instant::now();
    // The role `append` suffices for an idempotent producer, and does not allow it to read.
    assert_eq!(
        [0, 100, 200, 300].map(|first| kafka.produce("t", batch((9, 0, first), 0..100))),
        [0, 100, 200, 300].map(Ok)
    );
    assert!(started.elapsed().as_secs_f64() > 1.5, "{:?}", started.elapsed());
    let topic_authorization_failed = Err(29);
    assert_eq!(kafka.fetch("t", 0), topic_authorization_failed);
}
