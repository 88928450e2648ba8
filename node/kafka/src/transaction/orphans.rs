//! Aborts holds that no transaction will release, as after a restore of a topic without `kafka.groups`.

use std::cell::Cell;
use std::collections::HashMap;
use std::time::Duration;

use flexlog_protocol::transaction::Note;
use futures::{StreamExt as _, stream};
use tokio::time::sleep;

use super::finish::{abort, hold_number, is_being_restored};
use crate::error::Result;
use crate::gateway::Gateway;
use crate::internal::GROUPS;
use crate::metrics;

const LOOK_EVERY: Duration = Duration::from_secs(5);
const HOLDS_AT_ONCE: usize = 16;
/// The count in the marker of an orphan. Those of transactions begin at 1.
const NO_TRANSACTION: u64 = 0;

pub(super) async fn run(gateway: &Gateway) -> ! {
    loop {
        sleep(LOOK_EVERY).await;
        let holds = gateway.config.node.lasting_holds();
        let (mut ids, mut counts) = (HashMap::new(), HashMap::new());
        if !holds.is_empty() {
            for (id, transaction) in gateway.groups.store.state().transactions.unfinished() {
                ids.insert(transaction.producer.id, id.clone());
                counts.insert(transaction.producer.id, transaction.count);
            }
        }
        metrics::set_transactional_ids(ids);
        let check = async |(color, producer): (String, i64)| {
            if let Err(error) = abort_if_orphan(gateway, &color, producer, counts.get(&producer).copied()).await {
                tracing::warn!(color, error = error.message, "cannot check an open Kafka transaction; will retry");
            }
        };
        stream::iter(holds).for_each_concurrent(HOLDS_AT_ONCE, check).await;
    }
}

/// `known` is the count of the producer's unfinished transaction, which spares most holds a search of all transactions.
async fn abort_if_orphan(gateway: &Gateway, color: &str, producer: i64, known: Option<u64>) -> Result<()> {
    let (client, store) = (&gateway.client, &gateway.groups.store);
    let log = client.existing_color(color).await?.verbatim();
    let belongs_to = |last: Option<Note>, count: u64| last.is_none_or(|note| note.transaction == count);
    let has_transaction = |last: Option<Note>| {
        let state = store.state();
        state.transactions.unfinished().any(|(_, it)| it.producer.id == producer && belongs_to(last, it.count))
    };
    let is_aborted = Cell::new(false);
    let is_orphan = async |last: Option<Note>| {
        is_aborted.set(false);
        if known.is_some_and(|count| belongs_to(last, count)) || is_being_restored(client, GROUPS).await? {
            return Ok(false);
        }
        store.catch_up().await?;
        is_aborted.set(!has_transaction(last) && hold_number(&log, producer).await?.is_some());
        Ok(is_aborted.get())
    };
    abort(gateway, &log, (producer, NO_TRANSACTION), is_orphan).await?;
    if is_aborted.get() {
        tracing::warn!(color, producer, "records of a Kafka transaction that is not known were aborted");
    }
    Ok(())
}
