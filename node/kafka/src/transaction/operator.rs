//! Lists and aborts transactions for the command, as a client of the log.

use std::time::Duration;

use flexlog_client::Client;
use serde::Serialize;
use tokio::time::timeout;

use super::coordinator::change;
use super::state::{Outcome, Phase, Transaction};
use crate::error::{Code, Result};
use crate::group::store::{Store, unix_millis};
use crate::topics::color_of;

/// A transactional id, with its latest transaction.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct TransactionInfo {
    /// The `transactional.id`.
    pub id: String,
    /// Kafka's name of its state.
    pub state: &'static str,
    /// The principal that first used the id; empty while rights are off.
    pub owner: String,
    /// Its producer's id.
    pub producer: i64,
    /// The same as a text. An id from an earlier release has more bits than JavaScript's numbers.
    pub producer_id: String,
    /// Its producer's epoch.
    pub epoch: i16,
    /// The producer's `transaction.timeout.ms`.
    pub timeout_ms: i32,
    /// The time since the transaction began, unless it is finished.
    pub open_ms: Option<u64>,
    /// The colors of its partitions.
    pub colors: Vec<String>,
    /// The groups whose offsets it commits.
    pub groups: Vec<String>,
}

fn info(id: &str, owner: &str, transaction: &Transaction) -> TransactionInfo {
    let age = unix_millis().saturating_sub(transaction.started_at).max(0) as u64;
    TransactionInfo {
        id: id.to_owned(),
        state: transaction.phase.name(),
        owner: owner.to_owned(),
        producer: transaction.producer.id,
        producer_id: transaction.producer.id.to_string(),
        epoch: transaction.producer.epoch,
        timeout_ms: transaction.timeout_ms,
        open_ms: transaction.phase.is_unfinished().then_some(age),
        colors: transaction.each_partition().map(|(topic, index)| color_of(topic, index as u32)).collect(),
        groups: transaction.groups.iter().cloned().collect(),
    }
}

async fn with_store<T>(client: &Client, step: impl AsyncFnOnce(&Store) -> Result<T>) -> Result<T, String> {
    let store = Store::new(client.clone());
    let step = async {
        store.catch_up().await?;
        step(&store).await
    };
    tokio::select! {
        outcome = step => outcome.map_err(|error| error.message),
        error = store.follow_once() => Err(error.message),
    }
}

/// All transactional ids, in order.
///
/// # Errors
/// The color `kafka.groups` cannot be read.
pub async fn list_transactions(client: &Client) -> Result<Vec<TransactionInfo>, String> {
    let list = async |store: &Store| {
        Ok(store.state().transactions.all().map(|(id, it)| info(id, &it.owner, &it.transaction)).collect())
    };
    with_store(client, list).await
}

/// Aborts an id's open transaction and fences its producer. Returns whether a gateway has finished that within `wait`.
///
/// # Errors
/// The id has no open transaction, or the color `kafka.groups` cannot be read or appended to.
pub async fn abort_transaction(client: &Client, id: &str, wait: Duration) -> Result<bool, String> {
    let abort = async |store: &Store| {
        let current = || store.state().transactions.get(id).map(|it| (it.transaction.serial(), it.transaction.phase));
        let refusal =
            |why| Code::INVALID_TXN_STATE.because(format_args!("'{id}' {why}: see `flexlog transaction list`"));
        let Some((serial, Phase::Open | Phase::Ending(Outcome::Abort))) = current() else {
            return Err(refusal(if current().is_some() {
                "has no open transaction"
            } else {
                "is no transactional id"
            }));
        };
        let is_aborted = std::cell::Cell::new(false);
        let fence = |it: &Transaction| {
            let is_open = it.serial() == serial && it.phase == Phase::Open;
            let has_aborted = matches!(it.phase, Phase::Ending(Outcome::Abort) | Phase::Ended(Outcome::Abort));
            is_aborted.set(is_open || it.serial() == serial && has_aborted);
            is_open.then(|| it.clone().fence())
        };
        change(store, id, fence).await?;
        if !is_aborted.get() {
            return Err(refusal("has ended its transaction meanwhile"));
        }
        Ok(timeout(wait, store.wait_until(|state| state.transactions.ending(id, serial).is_none())).await.is_ok())
    };
    with_store(client, abort).await
}
