//! Spreads the encoding of a large response over threads, so that it delays no other connection.

use std::num::NonZero;
use std::sync::LazyLock;
use std::thread::available_parallelism;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::Draft;
use crate::error::{Error, Result};

/// Up to this [cost](Draft::cost), waking a thread takes about as long as the work.
const INLINE_COST: usize = 128 << 10;
/// A thread is given work of this cost at once.
const TASK_COST: usize = 768 << 10;
const MAX_THREADS: usize = 8;

static THREADS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS)));

/// Encodes batches, and returns them in the same order.
pub(crate) async fn encode_all(drafts: Vec<Draft>) -> Result<Vec<Bytes>> {
    if drafts.iter().map(Draft::cost).sum::<usize>() <= INLINE_COST {
        return Ok(drafts.iter().map(Draft::encode).collect());
    }
    let mut batches = Vec::with_capacity(drafts.len());
    let mut drafts = drafts.into_iter().peekable();
    let mut tasks = Vec::new();
    while drafts.peek().is_some() {
        let (mut group, mut cost) = (Vec::new(), 0);
        while let Some(draft) = drafts.next_if(|_| cost < TASK_COST) {
            cost += draft.cost();
            group.push(draft);
        }
        let thread = THREADS.acquire().await.map_err(Error::unavailable)?;
        tasks.push(spawn_blocking(move || {
            let _thread = thread;
            group.into_iter().map(|draft| draft.encode()).collect::<Vec<_>>()
        }));
    }
    for task in tasks {
        batches.extend(task.await.map_err(Error::unavailable)?);
    }
    Ok(batches)
}
