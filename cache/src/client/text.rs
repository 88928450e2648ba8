//! A text as a live document of `yrs`.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use flexlog_cache_core::yjs::shared_types;
use flexlog_cache_core::{self as core, Blob, Draft, Name};
use yrs::updates::decoder::Decode;
use yrs::{Doc, OffsetKind, Options, Transact, Transaction, TransactionMut, Update};

use super::shared::Inner;
use super::{Commit, Hold};
use crate::Stop;

/// Above so many updates that a document has not taken, it is made anew.
const INBOX_UPDATES: usize = 4096;
const MIN_STACK_BYTES: usize = 2 << 20;
const STACK_PER_TYPE: usize = 4 << 10;
const FEW_TYPES: usize = 32;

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
    /// The shared types in all updates that it was given.
    types: usize,
    hold: Hold,
}

/// With a new client id.
pub(crate) fn new_doc() -> Doc {
    Doc::with_options(Options { offset_kind: OffsetKind::Utf16, ..Options::default() })
}

/// Runs `yrs` on a document with so many shared types. It recurses as deep as those are nested, which others decide, so with many it
/// gets a stack of its own; only what is used of that takes memory. None if it panics.
pub(crate) fn with_stack_for<R: Send>(types: usize, work: impl FnOnce() -> R + Send) -> Option<R> {
    if types <= FEW_TYPES {
        return catch_unwind(AssertUnwindSafe(work)).ok();
    }
    let builder = std::thread::Builder::new().stack_size(MIN_STACK_BYTES + STACK_PER_TYPE * types);
    std::thread::scope(|scope| builder.spawn_scoped(scope, work).ok()?.join().ok())
}

impl Text {
    pub(super) fn new(name: Name, hold: Hold) -> Self {
        let id = hold.shared.inspect(|inner| {
            inner.texts.made += 1;
            inner.texts.all.entry(name.clone()).or_default().insert(inner.texts.made, None);
            inner.texts.made
        });
        Self { name, id, doc: new_doc(), types: 0, hold }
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
        (self.doc, self.types, *self.inbox(inner)) = (new_doc(), 0, Some(Vec::new()));
        Ok(all)
    }

    fn apply(&mut self, updates: &[Blob]) {
        if updates.is_empty() {
            return;
        }
        self.types += updates.iter().filter_map(|update| shared_types(&update.0)).sum::<usize>();
        let wrong = with_stack_for(self.types, || {
            let mut txn = self.doc.transact_mut();
            let mut apply = |update: &Blob| txn.apply_update(Update::decode_v1(&update.0).ok()?).ok();
            updates.iter().filter(|update| apply(update).is_none()).count()
        });
        if wrong != Some(0) {
            tracing::warn!("edits of '{}' are passed over, as they are wrong", self.name);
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
