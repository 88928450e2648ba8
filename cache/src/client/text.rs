//! A text as a live document of `yrs`.

use std::collections::BTreeMap;

use flexlog_cache_core::{self as core, Blob, Draft, Name};
use yrs::updates::decoder::Decode;
use yrs::{Doc, OffsetKind, Options, Transact, Transaction, TransactionMut, Update};

use super::shared::Inner;
use super::{Commit, Hold};
use crate::Stop;

/// Above so many updates that a document has not taken, it is made anew.
const INBOX_UPDATES: usize = 4096;

/// For each live document, the updates that it lacks; none where it must be made anew.
#[derive(Default)]
pub(super) struct Inboxes {
    all: BTreeMap<Name, BTreeMap<u64, Option<Vec<Blob>>>>,
    made: u64,
}

impl Inboxes {
    fn of(&mut self, name: &Name) -> impl Iterator<Item = &mut Option<Vec<Blob>>> {
        self.all.get_mut(name).into_iter().flat_map(BTreeMap::values_mut)
    }

    pub(super) fn edited(&mut self, name: &Name, update: &Blob) {
        for inbox in self.of(name) {
            inbox.take_if(|updates| updates.len() >= INBOX_UPDATES);
            inbox.iter_mut().for_each(|updates| updates.push(update.clone()));
        }
    }

    pub(super) fn discarded(&mut self, name: &Name) {
        self.of(name).for_each(|inbox| *inbox = None);
    }
}

/// A Yjs document that others edit too, in Rust or in pages. Offsets count UTF-16 units, as there.
///
/// The document is made anew after a refusal, so its shared types are to be looked up in each call.
pub struct Text {
    name: Name,
    id: u64,
    doc: Doc,
    hold: Hold,
}

/// With a new client id.
pub(crate) fn new_doc() -> Doc {
    Doc::with_options(Options { offset_kind: OffsetKind::Utf16, ..Options::default() })
}

impl Text {
    pub(super) fn new(name: Name, hold: Hold) -> Self {
        let id = hold.shared.inspect(|inner| {
            inner.texts.made += 1;
            inner.texts.all.entry(name.clone()).or_default().insert(inner.texts.made, None);
            inner.texts.made
        });
        Self { name, id, doc: new_doc(), hold }
    }

    fn inbox<'a>(&self, inner: &'a mut Inner) -> &'a mut Option<Vec<Blob>> {
        inner.texts.all.entry(self.name.clone()).or_default().entry(self.id).or_default()
    }

    /// Takes what the document lacks.
    fn take(&mut self, inner: &mut Inner) -> Result<Vec<Blob>, Stop> {
        if let Some(updates) = self.inbox(inner) {
            return Ok(std::mem::take(updates));
        }
        let all = core::Txn::new(&inner.core, &mut Draft::default()).updates(self.name.as_str());
        // It is held, so it is missing only where it was taken away.
        let all = all.map_err(|stop| if stop == Stop::Miss { Stop::Denied(self.name.to_string()) } else { stop })?;
        (self.doc, *self.inbox(inner)) = (new_doc(), Some(Vec::new()));
        Ok(all)
    }

    fn apply(&self, updates: &[Blob]) {
        let mut txn = self.doc.transact_mut();
        for update in updates {
            let applied = Update::decode_v1(&update.0).map_err(|error| error.to_string());
            if let Err(why) = applied.and_then(|update| txn.apply_update(update).map_err(|error| error.to_string())) {
                tracing::warn!("an edit of '{}' is passed over, as it is wrong: {why}", self.name);
            }
        }
    }

    /// A long text takes its time, so the cache is not locked meanwhile.
    fn catch_up(&mut self) -> Result<(), Stop> {
        let updates = self.hold.shared.clone().act(|inner, _| self.take(inner))?;
        self.apply(&updates);
        Ok(())
    }

    /// Reads the document as it is now.
    ///
    /// # Errors
    /// [`Stop::Denied`], [`Stop::Closed`].
    pub fn read<R>(&mut self, f: impl FnOnce(&Transaction<'_>) -> R) -> Result<R, Stop> {
        self.catch_up()?;
        Ok(f(&self.doc.transact()))
    }

    /// Edits the document as it is now, and commits that as one transaction. The function must not use the cache itself.
    ///
    /// # Errors
    /// [`Stop::Denied`], [`Stop::TooLarge`], [`Stop::Full`], [`Stop::Closed`]. Then the edit is gone.
    pub fn edit<R>(&mut self, f: impl FnOnce(&mut TransactionMut<'_>) -> R) -> Result<(R, Commit), Stop> {
        self.catch_up()?;
        let shared = self.hold.shared.clone();
        // Under the lock, so that no edit is committed on top of one that has been refused.
        shared.act(|inner, _| {
            let updates = self.take(inner)?;
            self.apply(&updates);
            *self.inbox(inner) = None;
            let mut txn = self.doc.transact_mut();
            let (value, mut draft) = (f(&mut txn), Draft::default());
            txn.commit();
            let update = txn.encode_update_v1();
            if update != [0, 0] {
                core::Txn::new(&inner.core, &mut draft).edit(self.name.as_str(), Blob(update.into()))?;
            }
            let commit = shared.commit(inner, draft)?;
            shared.dispatch(inner);
            *self.inbox(inner) = Some(Vec::new());
            Ok((value, commit))
        })
    }
}

impl Drop for Text {
    fn drop(&mut self) {
        self.hold.shared.inspect(|inner| {
            let all = &mut inner.texts.all;
            if all.get_mut(&self.name).is_some_and(|inboxes| inboxes.remove(&self.id).is_some() && inboxes.is_empty()) {
                all.remove(&self.name);
            }
        });
    }
}

impl std::fmt::Debug for Text {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Text").field(&self.name).finish()
    }
}
