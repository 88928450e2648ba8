//! Merging the updates of a text.

use std::sync::Arc;

use flexlog_cache_core::yjs::{is_update, shared_types};
use tokio::sync::oneshot;
use yrs::updates::decoder::Decode;
use yrs::{ReadTxn, StateVector, Transact, Update};

use crate::client::text::{new_doc, with_stack_for};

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
    let merged = with_stack_for(updates.iter().map(|update| shared_types(update)).sum::<Option<usize>>()?, merge)?;
    merged.filter(|merged| is_update(merged))
}

/// Not one of the runtime's threads, whose end would wait for it.
pub(super) async fn on_thread(updates: Vec<Arc<[u8]>>) -> Option<Vec<u8>> {
    let (done, merged) = oneshot::channel();
    std::thread::Builder::new().spawn(move || done.send(compact(&updates))).ok()?;
    merged.await.ok()?
}
