//! Topics with several partitions, which are several colors.

use super::*;

const UNKNOWN_TOPIC: i16 = 3;
const TOPIC_ALREADY_EXISTS: i16 = 36;

fn create(kafka: &mut Kafka, name: &str, partitions: i32) -> i16 {
    let topic = create_topics_request::CreatableTopic::default().with_name(s(name)).with_num_partitions(partitions);
    let request = CreateTopicsRequest::default().with_topics(vec![topic.with_replication_factor(1)]);
    kafka.call(6, &request).topics[0].error_code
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
    assert_eq!((&*up.server.run(&["read", "copy/2"]), kafka.read_all("part")), ("last\n", dense(0, ["last"])));
}
