//! Edits and checks of live texts.

use flexlog_cache::yrs::{GetString, ReadTxn, Text as _, WriteTxn};
use flexlog_cache::{Commit, Text};

use crate::rig::eventually;

pub fn insert(text: &mut Text, at: u32, characters: &str) -> Commit {
    text.edit(|txn| txn.get_or_insert_text("t").insert(txn, at, characters)).unwrap().1
}

/// Waits until the root text "t" has this content.
pub async fn wait_for_text(text: &mut Text, wanted: &str) {
    let read = async || {
        let content = text.read(|txn| txn.get_text("t").map(|text| text.get_string(txn))).unwrap();
        (content.as_deref() == Some(wanted)).then_some(())
    };
    eventually(&format!("the text is '{wanted:.100}'"), read).await;
}
