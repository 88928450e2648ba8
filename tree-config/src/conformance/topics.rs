//! Changes of Kafka topics.

use flexlog_protocol::labels::KAFKA_PARTITIONS;
use flexlog_protocol::topic::{Definition, color_of};

use super::{Fixture, cluster, name, on};
use crate::operations::topics::{self, BATCH, First, Unchanged, Unfinished};
use crate::operations::{self, Deletions, LabelChange};

/// A batch is one transaction whatever its size, and none commits after the topic has changed again.
pub(super) async fn topics(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    cluster(store).await;
    let (placement, deletions) = (on(&[1]), Deletions::default());
    let definition = Definition { labels: [(KAFKA_PARTITIONS.into(), "100".into())].into(), ..Definition::default() };
    let color = topics::try_create(store, &name("t"), &placement, deletions, &definition).await.unwrap().unwrap().color;
    let first = First::read(store, color).await.unwrap().unwrap();
    assert_eq!(first.record.unfinished(), Some(Unfinished::Change { new_from: 1, unchanged: Unchanged::default() }));

    let names: Vec<_> = (1..100).map(|index| (index, name(&color_of("t", index)))).collect();
    let (rest, batches) = names.split_at(names.len() - BATCH - BATCH / 10);
    for batch in batches.chunks(BATCH) {
        let created = first.try_create_partitions(store, batch, &placement, deletions).await.unwrap().unwrap();
        let mut changes = Vec::new();
        for record in created {
            changes.push(LabelChange { color: record.color, change: 1, expected: record.labels(), labels: [].into() });
        }
        assert_eq!(operations::try_replace_all_labels(store, &changes).await.unwrap().len(), batch.len());
        let earliest = First::read(store, changes[0].color).await.unwrap().unwrap();
        let latest = First::read(store, changes[batch.len() - 1].color).await.unwrap().unwrap();
        assert_eq!((latest.version, latest.record.labels().len()), (earliest.version, 0));
    }

    assert_eq!(first.try_delete(store).await, Ok(true));
    assert_eq!(first.try_create_partitions(store, rest, &placement, deletions).await, Ok(Some(Vec::new())));
    assert_eq!(first.try_finish(store).await, Ok(false));
    assert_eq!(operations::find_color(store, &name("t/1")).await, Ok(None));
}
