//! The labels of colors.

use flexlog_protocol::{Color, Labels};

use super::{Fixture, cluster, join, name, on};
use crate::Key;
use crate::metadata::Metadata;
use crate::operations::{self, Deletions, OperationError};
use crate::record::ColorRecord;

fn owner(value: u64) -> Labels {
    [("owner".to_owned(), value.to_string())].into()
}

async fn create(store: &dyn Metadata, labels: &Labels) -> ColorRecord {
    let deletions = Deletions::default();
    operations::try_create_color_with_labels(store, &name("x"), &on(&[1]), deletions, labels).await.unwrap().unwrap()
}

/// Exactly one concurrent compare-and-set succeeds, its retry is recognized, and the labels end with their color.
pub(super) async fn labels(fixture: &mut dyn Fixture) {
    let store = fixture.store();
    cluster(store).await;
    let first = owner(0);
    let color = create(store, &first).await.color;
    assert_eq!(create(store, &owner(9)).await.labels(), first);
    let replace = async |store: &dyn Metadata, color, change| {
        operations::replace_labels(store, color, change, &first, &owner(change)).await
    };
    let records = join((1..=5).map(|change| replace(store, color, change))).await;
    let winner = records[0].as_ref().unwrap().clone();
    let change = winner.label_change().unwrap();
    assert_eq!(winner.labels(), owner(change));
    assert!(records.iter().all(|record| record.as_ref() == Ok(&winner)), "{records:?}");

    fixture.reopen().await;
    let store = fixture.store();
    assert_eq!(replace(store, color, change).await, Ok(winner));
    assert_eq!(replace(store, Color(99), 6).await, Err(OperationError::Missing(Key::Color(Color(99)))));
    operations::delete_color(store, color).await.unwrap();
    let tombstone = operations::replace_labels(store, color, 7, &Labels::new(), &first).await.unwrap();
    assert!(tombstone.is_tombstone() && tombstone.labels().is_empty());
    let successor = operations::create_color(store, &name("x"), &on(&[1])).await.unwrap();
    assert!(successor.color != color && successor.labels().is_empty());
}
