//! Merging the updates of a text.

use std::sync::Arc;

use flexlog_cache_core::site::is_update;
use tokio::sync::oneshot;
use yrs::updates::decoder::Decode;
use yrs::{ReadTxn, StateVector, Transact, Update};

use crate::client::text::new_doc;

/// `yrs` recurses as deep as shared types are nested. A level takes 6 bytes of an update at least; only what is used of a stack
/// takes memory.
const STACK_PER_BYTE: usize = 128;
const MIN_STACK_BYTES: usize = 8 << 20;

/// Yjs updates as one, without what is deleted. None if any of them is wrong: then the text stays as it is.
#[must_use]
pub fn compact(updates: &[Arc<[u8]>]) -> Option<Vec<u8>> {
    let merge = || {
        let doc = new_doc();
        let mut txn = doc.transact_mut();
        updates.iter().try_for_each(|update| txn.apply_update(Update::decode_v1(update).ok()?).ok())?;
        drop(txn);
        Some(doc.transact().encode_state_as_update_v1(&StateVector::default()))
    };
    let stack = MIN_STACK_BYTES + STACK_PER_BYTE * updates.iter().map(|update| update.len()).sum::<usize>();
    let merged = std::thread::scope(|scope| {
        std::thread::Builder::new()
            .name("compact".to_owned())
            .stack_size(stack)
            .spawn_scoped(scope, merge)
            .ok()?
            .join()
            .ok()?
    });
    merged.filter(|merged| is_update(merged))
}

/// Not one of the runtime's threads, whose end would wait for it.
pub(super) async fn on_thread(updates: Vec<Arc<[u8]>>) -> Option<Vec<u8>> {
    let (done, merged) = oneshot::channel();
    std::thread::Builder::new().spawn(move || done.send(compact(&updates))).ok()?;
    merged.await.ok()?
}
