//! The Kafka port of a `flexlog up`, request by request. `ci/kafka` tests it with whole clients.

#[path = "../common/kafka.rs"]
mod client;
mod committed;
mod fetches;
mod hostile;
mod offsets;
mod producers;
mod topics;
mod transactions;
mod versions;

use std::process::Command;

use flexlog_testkit::{Server, binary, free_addresses, memory_folder, outcome};
use tempfile::TempDir;

use self::client::*;

struct Up {
    server: Server,
    address: String,
    folder: TempDir,
}

impl Up {
    fn start() -> Self {
        Self::start_in(memory_folder(), free_addresses(1).remove(0))
    }

    fn start_in(folder: TempDir, address: String) -> Self {
        let options = ["--kafka", &address, "--http", "none", "--segment", "8MiB", "--area-limit", "64MiB"];
        Self { server: Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &options), address, folder }
    }

    /// After `kill -9`.
    fn restart(self) -> Self {
        self.server.kill();
        Self::start_in(self.folder, self.address)
    }

    fn connect(&self) -> Kafka {
        Kafka::connect(&self.address)
    }

    /// Connects, and creates the topic `t` with two partitions.
    fn with_settings(&self, settings: &[(&str, &str)]) -> Kafka {
        use create_topics_request::{CreatableTopic, CreatableTopicConfig};

        let mut topic = CreatableTopic::default().with_name(s("t")).with_num_partitions(2).with_replication_factor(-1);
        for (name, value) in settings {
            topic.configs.push(CreatableTopicConfig::default().with_name(s(name)).with_value(Some(s(value))));
        }
        let mut kafka = self.connect();
        assert_eq!(kafka.call(5, &CreateTopicsRequest::default().with_topics(vec![topic])).topics[0].error_code, 0);
        kafka
    }

    /// Replaces the topic `t` with a copy from a backup.
    fn back_up_and_restore(&self) {
        let backups = self.folder.path().join("backups").display().to_string();
        self.server.run(&["backup", &backups, "--color", "t"]);
        self.server.run(&["color", "delete", "t", "--yes"]);
        self.server.run(&["restore", &backups, "--color", "t"]);
    }

    /// Connects, and creates the topic `t`.
    fn with_topic(&self) -> Kafka {
        let mut kafka = self.connect();
        kafka.create("t");
        kafka
    }
}

#[test]
fn a_fetch_waits_for_a_record_of_any_client() {
    let up = Up::start();
    up.server.run_with(&["append", "a color"], b"first\n");
    let mut kafka = up.connect();
    kafka.send(12, &fetch_request("a color", 1).with_max_wait_ms(60_000));
    up.server.run_with(&["append", "a color"], b"second\n");
    let response = kafka.receive::<FetchRequest>(12);
    assert_eq!(
        (records_of(&response), response.responses[0].partitions[0].high_watermark),
        (Ok(dense(1, ["second"])), 2)
    );
    assert_eq!(kafka.fetch("a color", 3), Err(OFFSET_OUT_OF_RANGE));

    assert_eq!(kafka.produce("a color", batch(NO_PRODUCER, ["third"])), Ok(2));
    assert_eq!(up.server.run(&["tail", "a color"]), "first\nsecond\nthird\n");
    // One record always fits, and no more than that.
    assert_eq!(records_of(&kafka.call(12, &fetch_request("a color", 0).with_max_bytes(1))), Ok(dense(0, ["first"])));
}

#[test]
fn a_group_continues_after_a_restart_without_a_rebalance() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    let joined = kafka.call(3, &join_request("g", ""));
    let (member, generation) = (joined.member_id.to_string(), joined.generation_id);
    assert_eq!(kafka.call(3, &sync_request("g", &member, generation)).assignment, "a");
    let commit = |offset, generation| {
        commit_request("g", "t", offset, "").with_member_id(s(&member)).with_generation_id_or_member_epoch(generation)
    };
    assert_eq!(kafka.commit(&commit(5, generation)), Ok(()));

    let up = up.restart();
    let mut kafka = up.connect();
    assert_eq!(kafka.committed("g", "t"), Ok(5));
    assert_eq!(kafka.commit(&commit(6, generation)), Ok(()));
    let (illegal_generation, unknown_member) = (Err(22), Err(25));
    assert_eq!(kafka.commit(&commit(7, generation - 1)), illegal_generation);
    assert_eq!(kafka.commit(&commit_request("g", "t", 7, "")), unknown_member);
    assert_eq!(kafka.committed("g", "t"), Ok(6));

    kafka.call(5, &DeleteTopicsRequest::default().with_topic_names(vec![s("t")]));
    assert_eq!(kafka.committed("g", "t"), Ok(-1), "a new topic of that name would be read from the middle");
}

#[test]
fn late_requests_of_a_static_member_neither_rewind_nor_displace_it() {
    let up = Up::start();
    let [mut late_join, mut late_commit, mut kafka] = [(); 3].map(|()| up.with_topic());
    let join = join_request("g", "").with_group_instance_id(Some(s("a")));
    let member = kafka.call(5, &join).member_id.to_string();
    assert_eq!(kafka.call(3, &sync_request("g", &member, 1)).error_code, 0);
    let commit =
        |offset| commit_request("g", "t", offset, "").with_member_id(s(&member)).with_generation_id_or_member_epoch(1);
    // A connection's own commits are no reason for doubt, although its client has not waited for their answers.
    for offset in [1, 3, 2] {
        kafka.send(8, &commit(offset));
    }
    assert_eq!([(); 3].map(|()| kafka.receive::<OffsetCommitRequest>(8).topics[0].partitions[0].error_code), [0; 3]);

    let load_in_progress = 14;
    assert_eq!(late_commit.commit(&commit(1)), Err(load_in_progress));
    assert_eq!(late_join.call(5, &join).error_code, load_in_progress);
    assert_eq!(kafka.committed("g", "t"), Ok(2));
    // A client that still waits repeats its request.
    assert_eq!((late_commit.commit(&commit(1)), late_join.call(5, &join).error_code), (Ok(()), 0));
}

#[test]
fn an_idle_group_is_kept_while_its_records_exist() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    kafka.produce("t", batch(NO_PRODUCER, 0..4)).unwrap();
    kafka.call(2, &delete_records_request("t", 2));
    kafka.commit(&commit_request("recent", "t", 0, "")).unwrap();
    // Commits from 1970, in the layout of `group/state.rs`. Groups are checked in the order of their names.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = flexlog_client::Client::connect(&up.server.address).await.unwrap();
        let groups = client.existing_color("kafka.groups").await.unwrap();
        for (name, offset) in [(b'a', 2), (b'b', 1)] {
            let record = [&[2, name, 1][..], &[0; 8], b"\x01\x01\x02\x02t\0\0\0\0\x01", &[0; 7], &[offset, 1, 0]];
            groups.append(record.concat()).await.unwrap();
        }
    });
    let up = up.restart();
    let mut kafka = up.connect();
    flexlog_testkit::until("the group without records is deleted", || kafka.committed("b", "t") == Ok(-1));
    assert_eq!(["a", "recent"].map(|group| kafka.committed(group, "t")), [Ok(2), Ok(0)]);
}

#[test]
fn a_color_with_the_name_of_an_internal_one_is_left_alone() {
    let up = Up::start();
    up.server.run_with(&["append", "kafka.groups"], b"mine\n");
    let coordinator_not_available = Err(15);
    assert_eq!(up.with_topic().commit(&commit_request("g", "t", 1, "")), coordinator_not_available);
    assert_eq!(up.server.run(&["read", "kafka.groups"]), "mine\n");
    assert!(up.server.terminate().1.contains("needs the name of the color 'kafka.groups'"));
}

#[cfg(feature = "quic")]
#[test]
fn a_cluster_that_requires_certificates_answers_nothing_while_rights_are_off() {
    let (folder, address) = (memory_folder(), free_addresses(1).remove(0));
    let certs = folder.path().join("certs");
    flexlog_testkit::cluster::make_certificates(&certs, &["root".to_owned()], &[]);
    let options =
        ["--kafka", &address, "--certs", certs.to_str().unwrap(), "--segment", "8MiB", "--area-limit", "64MiB"];
    let server = Server::start_at(&folder.path().join("data"), "127.0.0.1:0", &options);
    let mut kafka = Kafka::connect(&address);
    kafka.send(9, &MetadataRequest::default().with_topics(None));
    assert!(kafka.read_frame().is_err());
    assert!(server.terminate().1.contains("a certificate is required"));
}

#[test]
fn a_port_beyond_loopback_needs_a_choice_of_access() {
    let folder = memory_folder();
    let mut command = Command::new(binary());
    command.args(["up", "--listen", "127.0.0.1:0", "--kafka", "0.0.0.0:0", "--dir"]).arg(folder.path().join("data"));
    let refusal = outcome(command, "").unwrap_err();
    assert!(refusal.contains("0.0.0.0:0 is beyond loopback") && refusal.contains("--access rights"), "{refusal}");
}
