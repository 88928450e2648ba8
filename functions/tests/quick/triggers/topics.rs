//! Consumers of topics, whose colors and records are written as the Kafka gateway does.

use flexlog_client::Record;
use flexlog_functions::{ConsumedRecord, Consumer, Ctx, Error, Keyed};
use flexlog_protocol::labels::KAFKA_PARTITIONS;
use serde_json::json;

use super::{Cluster, RECEIVE, consumer_when, eventually, next, receiving};

const PARSE: Keyed<ConsumedRecord, i64> = Keyed::new("parse");

async fn parse(_: Ctx, record: ConsumedRecord) -> Result<i64, Error> {
    record.json()
}

impl Cluster {
    async fn set_partitions(&self, count: u32) {
        let log = self.client.color("orders").await.unwrap();
        log.update_labels(|labels| _ = labels.insert(KAFKA_PARTITIONS.into(), count.to_string())).await.unwrap();
    }

    async fn produce(&self, color: &str, value: &str) {
        let headers =
            [("kafka.key", Some("ann")), ("kafka.kafka.own", None), ("kafka.producer", None), ("a", Some("b"))];
        let record = Record::new(value.to_owned()).unwrap().with_headers(headers).unwrap();
        self.client.color(color).await.unwrap().append_record(record).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_grows_beyond_the_subscriptions_of_one_connection() {
    let cluster = Cluster::start().await;
    cluster.produce("orders", "1").await;
    let (worker, mut received) = receiving(cluster.worker());
    let functions = worker.consumer("orders", Consumer::new("orders", RECEIVE).topic()).start().await.unwrap();
    let record = next(&mut received).await;
    assert_eq!((record.partition, record.key.as_deref()), (Some(0), Some("ann")));
    assert_eq!(json!(record.headers), json!([{ "name": "kafka.own" }, { "name": "a", "text": "b" }]));
    for partition in 1..260 {
        cluster.client.color(&format!("orders/{partition}")).await.unwrap();
    }
    cluster.set_partitions(261).await;
    // The records are larger than a subscription's window, and the last color comes late.
    for partition in [259, 259, 260] {
        cluster.produce(&format!("orders/{partition}"), &"x".repeat(200_000)).await;
        assert_eq!(next(&mut received).await.partition, Some(partition));
    }
    let info = consumer_when(&functions, |info| info.records == 4).await;
    assert_eq!((info.partitions, info.lag_records, info.gaps, info.problem), (Some(261), Some(0), 0, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_has_the_records_key_and_headers_and_the_error() {
    let cluster = Cluster::start().await;
    for value in ["1", "malformed", "2"] {
        cluster.produce("orders", value).await;
    }
    let (worker, mut received) = receiving(cluster.worker().on(PARSE, parse));
    let worker = worker.consumer("a", Consumer::new("orders", PARSE).topic().dead_letter("dead"));
    let functions = worker.consumer("b", Consumer::new("dead", RECEIVE).topic()).start().await.unwrap();
    let letter = next(&mut received).await;
    assert_eq!((letter.text.as_deref(), letter.key.as_deref()), (Some("malformed"), Some("ann")));
    assert_eq!((letter.header("a"), letter.header("flexlog.color")), (Some("b"), Some("orders")));
    assert!(letter.header("flexlog.error").unwrap().contains("is not the expected JSON"));
    consumer_when(&functions, |info| (info.records, info.in_flight) == (3, 0)).await;
    // A rerun that fails is a dead letter too.
    let failed = letter.header("flexlog.call").unwrap().parse().unwrap();
    let again = functions.rerun(failed).await.unwrap();
    assert_eq!(next(&mut received).await.header("flexlog.call"), Some(again.to_string().as_str()));
    assert_eq!(functions.rerun(failed).await.unwrap(), again);
    let circular = Consumer::new("orders", PARSE).topic().dead_letter("orders/1");
    assert!(functions.set_consumer("a", circular).await.unwrap_err().to_string().contains("choose another"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_color_has_the_keys_and_tombstones_of_its_policy() {
    let cluster = Cluster::start().await;
    let (log, policy) = (cluster.client.color("orders").await.unwrap(), flexlog_client::Compaction::default());
    log.set_compaction(Some(&policy)).await.unwrap();
    log.append_record(policy.record("ann", None).unwrap()).await.unwrap();
    let (worker, mut received) = receiving(cluster.worker());
    let _functions = worker.consumer("orders", Consumer::new("orders", RECEIVE).topic()).start().await.unwrap();
    let record = next(&mut received).await;
    assert_eq!((record.key.as_deref(), record.tombstone), (Some("ann"), true));

    // The running consumer follows a change of the policy.
    let policy = flexlog_client::Compaction::with_headers("id", "gone");
    log.set_compaction(Some(&policy)).await.unwrap();
    let received = tokio::sync::Mutex::new(received);
    let check = async || {
        log.append_record(policy.record("bob", None).unwrap()).await.unwrap();
        let key = next(&mut *received.lock().await).await.key;
        if key.as_deref() == Some("bob") { Ok(()) } else { Err(format!("{key:?}")) }
    };
    eventually("a key of the new policy", check).await;
}
