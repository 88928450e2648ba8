//! Topics with several partitions, which are several colors.

use super::*;

const UNKNOWN_TOPIC: i16 = 3;
const NOT_ENOUGH_REPLICAS: i16 = 19;
const TOPIC_ALREADY_EXISTS: i16 = 36;
const INVALID_REPLICATION_FACTOR: i16 = 38;
const INVALID_CONFIG: i16 = 40;
const POLICY_VIOLATION: i16 = 44;
const MIN_IN_SYNC: &str = "min.insync.replicas";

fn create(kafka: &mut Kafka, name: &str, partitions: i32) -> i16 {
    let topic = create_topics_request::CreatableTopic::default().with_name(s(name)).with_num_partitions(partitions);
    let request = CreateTopicsRequest::default().with_topics(vec![topic.with_replication_factor(1)]);
    kafka.call(6, &request).topics[0].error_code
}

#[test]
fn a_role_on_a_topic_reaches_its_partitions_and_no_color_that_is_named_like_one() {
    let up = Up::start();
    assert_eq!(create(&mut up.connect(), "t", 2), 0);
    up.server.run(&["color", "create", "t/7"]);
    let admin = up.server.run(&["rights", "enable"]);
    up.server.run(&["role", "grant", "app", "read,append", "t", "--token", admin.trim()]);
    let token = up.server.run(&["token", "create", "app", "--token", admin.trim()]);
    let as_app =
        |words: &[&str]| flexlog_testkit::run(up.server.command(&[words, &["--token", token.trim()]].concat()), b"x\n");
    assert!(as_app(&["append", "t/1"]).status.success());
    assert_eq!(as_app(&["tail", "t/1", "--cursor", "mine"]).stdout, b"x\n");
    for words in [["read", "t/7"], ["append", "t/7"], ["append", "t/8"]] {
        assert!(String::from_utf8_lossy(&as_app(&words).stderr).contains("permission denied"), "{words:?}");
    }
    let listed = String::from_utf8(as_app(&["colors"]).stdout).unwrap();
    assert!(listed.contains("t/1") && !listed.contains("t/7"), "{listed}");
}

#[test]
fn a_topic_neither_deletes_nor_takes_the_color_of_another_principal() {
    let up = Up::start();
    let mut kafka = up.connect();
    assert_eq!(create(&mut kafka, "t", 3), 0);
    up.server.run(&["color", "delete", "t/1", "--yes"]);
    up.server.run_with(&["append", "t/1"], b"mine\n");
    let deleted = kafka.call(5, &DeleteTopicsRequest::default().with_topic_names(vec![s("t")]));
    assert_eq!((deleted.responses[0].error_code, listed(&mut kafka)), (0, vec!["t/1 1".to_owned()]));
    assert_eq!(up.server.run(&["read", "t/1"]), "mine\n");

    let admin = up.server.run(&["rights", "enable", "--keep-open"]);
    for (principal, name) in [("directory", "users"), ("ann", "users/2")] {
        up.server.run(&["role", "grant", principal, "read,append", name, "--token", admin.trim()]);
    }
    let mut kafka = up.connect();
    assert_eq!((create(&mut kafka, "users", 3), create(&mut kafka, "users", 2)), (POLICY_VIOLATION, 0));
}

/// All topics with their numbers of partitions.
fn listed(kafka: &mut Kafka) -> Vec<String> {
    let topics = kafka.call(9, &MetadataRequest::default().with_topics(None)).topics;
    topics.iter().map(|it| format!("{} {}", it.name.as_ref().unwrap().as_str(), it.partitions.len())).collect()
}

#[test]
fn a_topic_whose_deletion_was_interrupted_is_gone_for_clients_until_it_is_deleted_again() {
    let up = Up::start();
    let mut kafka = up.connect();
    assert_eq!(create(&mut kafka, "shop/t", 3), 0);
    up.server.run(&["color", "labels", "shop/t", "--remove", "kafka.partitions", "--set", "kafka.deleting=3"]);
    up.server.run(&["color", "delete", "shop/t/1", "--yes"]);

    assert_eq!(kafka.call(9, &metadata_request("shop/t")).topics[0].error_code, UNKNOWN_TOPIC);
    assert_eq!(kafka.produce("shop/t", batch(NO_PRODUCER, ["lost"])), Err(UNKNOWN_TOPIC));
    assert_eq!((create(&mut kafka, "shop/t", 5), listed(&mut kafka)), (TOPIC_ALREADY_EXISTS, vec![]));

    let deleted = kafka.call(5, &DeleteTopicsRequest::default().with_topic_names(vec![s("shop/t")]));
    assert_eq!((deleted.responses[0].error_code, &*up.server.run(&["colors", "--json"])), (0, ""));
    assert_eq!((create(&mut kafka, "shop/t", 2), listed(&mut kafka)), (0, vec!["shop/t 2".to_owned()]));
}

fn id_of(kafka: &mut Kafka, name: &str) -> u128 {
    let topic = kafka.call(12, &metadata_request(name)).topics.remove(0);
    assert!(topic.error_code == 0 && !topic.topic_id.is_nil(), "{topic:?}");
    topic.topic_id.as_u128()
}

fn retention(kafka: &mut Kafka, name: &str) -> String {
    setting(kafka, name, "retention.ms").unwrap()
}

fn setting(kafka: &mut Kafka, name: &str, key: &str) -> Option<String> {
    let resource = describe_configs_request::DescribeConfigsResource::default().with_resource_type(2);
    let resource = resource.with_resource_name(s(name)).with_configuration_keys(Some(vec![s(key)]));
    let described = kafka.call(4, &DescribeConfigsRequest::default().with_resources(vec![resource]));
    described.results[0].configs.first().map(|config| config.value.as_ref().unwrap().to_string())
}

#[test]
fn of_concurrent_creators_one_gets_its_whole_topic() {
    let up = Up::start();
    let creators = [70, 130].map(|count| {
        let mut kafka = up.connect();
        std::thread::spawn(move || (create(&mut kafka, "t", count), count))
    });
    let mut outcomes = creators.map(|creator| creator.join().unwrap());
    outcomes.sort_unstable();
    let [(0, count), (TOPIC_ALREADY_EXISTS, _)] = outcomes else { panic!("{outcomes:?}") };
    let further = || up.server.run(&["colors", "--json"]).matches("\"t/").count() as i32;
    let mut kafka = up.connect();
    assert_eq!((listed(&mut kafka), further()), (vec![format!("t {count}")], count - 1));

    up.server.run_with(&["append", "t/9.cursors"], b"1\n");
    let deleted = kafka.call(5, &DeleteTopicsRequest::default().with_topic_names(vec![s("t")]));
    assert_eq!((deleted.responses[0].error_code, further()), (0, 0));

    up.server.run_with(&["append", "t/9"], b"not a partition\n");
    assert_eq!((create(&mut kafka, "t", 70), listed(&mut kafka)), (POLICY_VIOLATION, vec!["t/9 1".to_owned()]));
}

#[test]
fn offsets_and_their_epochs_belong_to_a_topic_id() {
    let up = Up::start();
    let mut kafka = up.connect();
    up.server.run_with(&["append", "t"], b"old\n");
    let id = id_of(&mut kafka, "t");
    flexlog_testkit::until("the id is stored", || up.server.run(&["color", "labels", "t"]).contains("kafka.origin"));
    let mut commit = commit_request("g", "t", 1, "");
    commit.topics[0].partitions[0].committed_leader_epoch = 7;
    assert_eq!(kafka.commit(&commit), Ok(()));

    let backups = up.folder.path().join("backups").display().to_string();
    up.server.run(&["backup", &backups, "--color", "t"]);
    up.server.run(&["color", "delete", "t", "--yes"]);
    assert_eq!(kafka.commit(&commit), Err(UNKNOWN_TOPIC));
    up.server.run_with(&["append", "t"], b"new\n");
    assert_eq!(kafka.committed("g", "t"), Ok(-1));
    assert_ne!(id_of(&mut kafka, "t"), id);

    up.server.run(&["color", "delete", "t", "--yes"]);
    up.server.run(&["restore", &backups, "--color", "t"]);
    let found = kafka.call(7, &committed_request("g", "t")).topics.remove(0).partitions.remove(0);
    assert_eq!((id_of(&mut kafka, "t"), found.committed_offset, found.committed_leader_epoch), (id, 1, 7));

    commit.topics[0].partitions[0].committed_leader_epoch = i32::MAX;
    assert_eq!(kafka.commit(&commit), Ok(()));
    assert_eq!(kafka.call(7, &committed_request("g", "t")).topics[0].partitions[0].committed_leader_epoch, -1);
}

#[test]
fn a_description_shows_what_was_set_on_single_partitions() {
    let up = Up::start();
    let mut kafka = up.connect();
    assert_eq!(create(&mut kafka, "t", 70), 0);
    up.server.run(&["color", "set", "t/69", "--max-age", "1h"]);
    assert_eq!(retention(&mut kafka, "t"), "3600000");
    up.server.run(&["color", "set", "t/2", "--max-age", "none"]);
    up.server.run(&["color", "labels", "t/1", "--set", "flexlog.compaction=key_header=id"]);
    let keys = ["cleanup.policy", "flexlog.differing.partitions"];
    assert_eq!(keys.map(|key| setting(&mut kafka, "t", key).unwrap()), ["compact,delete", "1,2,69"]);
    // A change of the topic passes on only the settings that it names.
    up.server.run(&["color", "set", "t", "--max-bytes", "1GiB"]);
    assert_eq!(keys.map(|key| setting(&mut kafka, "t", key).unwrap()), ["compact,delete", "1,2,69"]);
    up.server.run(&["color", "set", "t", "--compact"]);
    up.server.run(&["color", "set", "t", "--no-compact"]);
    assert_eq!(keys.map(|key| setting(&mut kafka, "t", key).unwrap()), ["delete", "2,69"]);
    for partition in ["t", "t/1"] {
        assert!(up.server.fails(&["append", partition, "--tombstones"], b"", 1).contains("several partitions"));
    }
    up.server.run(&["color", "set", "t", "--max-age", "none"]);
    assert_eq!(retention(&mut kafka, "t"), "-1");
    assert_eq!(keys.map(|key| setting(&mut kafka, "t", key)), [Some("delete".to_owned()), None]);
}

#[test]
fn a_backup_and_a_restore_of_a_topic_take_all_its_partitions() {
    let up = Up::start();
    let mut kafka = up.connect();
    assert_eq!(create(&mut kafka, "t", 3), 0);
    up.server.run_with(&["append", "t/2"], b"last\n");
    let backups = up.folder.path().join("backups").display().to_string();
    up.server.run(&["backup", &backups, "--color", "t"]);
    up.server.run(&["restore", &backups, "--color", "t", "--rename", "copy"]);
    up.server.run(&["restore", &backups, "--color", "t/2", "--rename", "part"]);
    assert_eq!(listed(&mut kafka), ["copy 3", "part 1", "t 3"]);
    assert_ne!(id_of(&mut kafka, "copy"), id_of(&mut kafka, "t"));
    assert_eq!((&*up.server.run(&["read", "copy/2"]), kafka.read_all("part")), ("last\n", dense(0, ["last"])));
}

#[test]
fn a_restore_completes_a_topic_that_was_being_created() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    up.server.run(&["color", "labels", "t", "--set", "kafka.partitions=3"]);
    let backups = up.folder.path().join("backups").display().to_string();
    up.server.run(&["backup", &backups, "--color", "t"]);
    up.server.run(&["restore", &backups, "--color", "t", "--rename", "copy"]);
    let mut request = produce_request("copy", batch(NO_PRODUCER, ["x"]));
    request.topic_data[0].partition_data[0].index = 2;
    kafka.send(9, &request);
    assert_eq!(kafka.produced(), Ok(0));
    assert_eq!(listed(&mut kafka), ["copy 3", "t 3"]);
}

#[test]
fn the_first_request_after_a_recreation_elsewhere_finds_the_new_topic() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    assert_eq!(kafka.offset("t", LATEST), 0);
    let recreate = || {
        up.server.run(&["color", "delete", "t", "--yes"]);
        up.server.run_with(&["append", "t"], b"new\n");
    };
    recreate();
    let found = kafka.call(7, &list_offsets_request("t", LATEST)).topics.remove(0).partitions.remove(0);
    assert_eq!((found.error_code, found.offset), (0, 1));
    recreate();
    assert_eq!(kafka.call(2, &delete_records_request("t", 1)).topics[0].partitions[0].error_code, 0);
}

#[test]
fn keys_and_tombstones_are_the_same_by_every_port() {
    let up = Up::start();
    up.server.run(&["color", "create", "t", "--compact", "--min-lag", "1h"]);
    up.server.run_with(&["append", "t", "--key-separator", "="], b"ada=London\n");
    up.server.run_with(&["append", "t", "--tombstones"], b"ada\n");
    let mut kafka = up.with_topic();
    let produced = [("bob".to_owned(), Some("Paris".to_owned())), ("bob".to_owned(), None)];
    assert_eq!(kafka.produce("t", keyed_batch(NO_PRODUCER, &produced)), Ok(2));
    assert_eq!(kafka.produce("t", batch(NO_PRODUCER, ["no key"])), Ok(4));

    let mut fetched = Vec::new();
    while fetched.len() < 5 {
        let mut response = kafka.call(12, &fetch_request("t", fetched.len() as i64));
        let mut bytes = response.responses[0].partitions[0].records.take().unwrap();
        let batches = kafka_protocol::records::RecordBatchDecoder::decode_all(&mut bytes).unwrap();
        for record in batches.into_iter().flat_map(|batch| batch.records) {
            let [key, value] =
                [record.key, record.value].map(|it| it.map_or("-".into(), |it| flexlog_testkit::text(&it)));
            fetched.push(format!("{key}={value} {}", record.headers.len()));
        }
    }
    assert_eq!(fetched, ["ada=London 1", "ada=- 2", "bob=Paris 0", "bob=- 0", "-=no key 0"]);
    let stored = flexlog_testkit::json_lines(&up.server.run(&["read", "t", "--json"]));
    let names = stored[3]["headers"].as_array().unwrap().iter().map(|header| header["name"].as_str().unwrap());
    assert_eq!(Vec::from_iter(names), ["key", "kafka.key", "kafka.null", "tombstone"]);
}

#[test]
fn only_a_request_to_create_a_topic_gives_it_a_retention() {
    let up = Up::start();
    let mut kafka = up.with_topic();
    assert_eq!(create(&mut kafka, "explicit", 1), 0);
    assert_eq!(["t", "explicit"].map(|name| retention(&mut kafka, name)), ["-1", "604800000"]);
    assert!(up.server.run(&["color", "create", "t"]).contains("kept until trimmed"));
}

#[test]
fn a_topic_cannot_ask_for_more_copies_than_it_gets() {
    use create_topics_request::{CreatableTopic, CreatableTopicConfig};
    use incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};

    // Three replicas, of which two must acknowledge.
    let up = Up::start();
    let mut kafka = up.connect();
    for (factor, min_in_sync, code) in [(4, "1", INVALID_REPLICATION_FACTOR), (3, "3", INVALID_CONFIG), (3, "2", 0)] {
        let setting = CreatableTopicConfig::default().with_name(s(MIN_IN_SYNC)).with_value(Some(s(min_in_sync)));
        let topic = CreatableTopic::default().with_name(s("t")).with_num_partitions(1).with_configs(vec![setting]);
        let request = CreateTopicsRequest::default().with_topics(vec![topic.with_replication_factor(factor)]);
        assert_eq!(kafka.call(6, &request).topics[0].error_code, code);
    }
    let setting = AlterableConfig::default().with_name(s(MIN_IN_SYNC)).with_value(Some(s("3")));
    let topic = AlterConfigsResource::default().with_resource_type(2).with_resource_name(s("t"));
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![topic.with_configs(vec![setting])]);
    assert_eq!(kafka.call(1, &request).responses[0].error_code, INVALID_CONFIG);
    assert_eq!(kafka.produce("t", batch(NO_PRODUCER, ["enough"])), Ok(0));

    // Such a setting can come from the backup of a larger cluster.
    up.server.run(&["color", "create", "restored", "--label", "kafka.config.min.insync.replicas=4"]);
    assert_eq!(kafka.produce("restored", batch(NO_PRODUCER, ["too few"])), Err(NOT_ENOUGH_REPLICAS));
}

#[test]
fn every_partition_spares_its_newest_segment() {
    let up = Up::start();
    up.with_settings(&[("cleanup.policy", "compact"), ("segment.bytes", "2000")]);
    let lines = format!("{}\n", "x".repeat(1000)).repeat(5);
    for color in ["t", "t/1"] {
        up.server.run_with(&["append", color, "--header", "kafka.key=k"], lines.as_bytes());
    }
    let counts = || ["t", "t/1"].map(|color| up.server.run(&["read", color]).lines().count());
    flexlog_testkit::until("two records are spared", || counts() == [3, 3]);
    up.server.run(&["color", "labels", "t", "--set", "kafka.config.segment.ms=1"]);
    flexlog_testkit::until("no record is spared", || counts() == [1, 1]);
}

#[test]
fn a_partition_spares_at_most_a_quarter_of_its_bound() {
    let up = Up::start();
    up.with_settings(&[("cleanup.policy", "compact,delete"), ("retention.bytes", "8000")]);
    let lines = format!("{}\n", "x".repeat(1000)).repeat(5);
    for color in ["t", "t/1"] {
        up.server.run_with(&["append", color, "--header", "kafka.key=k"], lines.as_bytes());
    }
    let counts = || ["t", "t/1"].map(|color| up.server.run(&["read", color]).lines().count());
    flexlog_testkit::until("two records are spared", || counts() == [3, 3]);
}

#[test]
fn state_of_functions_gets_no_retention() {
    use incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};

    let up = Up::start();
    let mut kafka = up.connect();
    assert_eq!(create(&mut kafka, "new.functions-state", 1), POLICY_VIOLATION);
    up.server.run(&["color", "create", "shop.functions-state"]);
    for (value, code) in [("1000", POLICY_VIOLATION), ("-1", 0)] {
        let setting = AlterableConfig::default().with_name(s("retention.ms")).with_value(Some(s(value)));
        let topic = AlterConfigsResource::default().with_resource_type(2).with_resource_name(s("shop.functions-state"));
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![topic.with_configs(vec![setting])]);
        assert_eq!(kafka.call(1, &request).responses[0].error_code, code);
    }
}

#[test]
fn a_color_needs_space_only_for_its_offsets() {
    let up = Up::start();
    let many = Vec::from_iter((0..31).map(|n| format!("--label=l{n}=v")));
    let with_id = [&many[..], &["--label=kafka.origin=0".to_owned()]].concat();
    for (name, labels) in [("many", many), ("id", with_id), ("long", vec![format!("--label=l={}", "v".repeat(990))])] {
        up.server.run(&Vec::from_iter(["color", "create", name].into_iter().chain(labels.iter().map(String::as_str))));
        up.server.run_with(&["append", name], b"x\n");
        let mut kafka = up.connect();
        assert_eq!(kafka.read_all(name), dense(0, ["x"]));
        assert_eq!((kafka.commit(&commit_request("g", name, 1, "")), kafka.committed("g", name)), (Ok(()), Ok(1)));
    }
}
