//! A text as a live document of `yrs`.

mod translate;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use flexlog_cache_core::limits::MAX_EDIT_BYTES;
use flexlog_cache_core::yjs::is_update;
use flexlog_cache_core::{self as core, Blob, Draft, Name};
use yrs::updates::decoder::Decode;
use yrs::{Doc, OffsetKind, Options, Transact, Transaction, TransactionMut, Update};

use self::translate::Translator;
use super::shared::Inner;
use super::{Commit, Hold};
use crate::Stop;

/// A document that falls behind by more updates is reloaded.
const MAX_INBOX_UPDATES: usize = 4096;
const MIN_STACK_BYTES: usize = 2 << 20;
const STACK_BYTES_PER_TYPE: usize = 4 << 10;
/// Up to this many shared types fit on the caller's stack, however they are nested.
const MAX_TYPES_ON_CALLER_STACK: usize = 32;

/// The pending work that brings a live document up to date with the cache.
#[derive(Default)]
enum Inbox {
    /// Apply these updates.
    Updates(Vec<Blob>),
    /// Start again from all updates.
    #[default]
    Reload,
    /// The same, because it has content that the cache no longer has.
    Discarded,
}

/// The inboxes of all live documents, by name and id.
#[derive(Default)]
pub(super) struct Inboxes {
    all: BTreeMap<Name, BTreeMap<u64, Inbox>>,
    last_id: u64,
}

impl Inboxes {
    fn of(&mut self, name: &Name) -> impl Iterator<Item = &mut Inbox> {
        self.all.get_mut(name).into_iter().flat_map(BTreeMap::values_mut)
    }

    pub(super) fn edited(&mut self, name: &Name, update: &Blob) {
        for inbox in self.of(name) {
            match inbox {
                Inbox::Updates(updates) if updates.len() < MAX_INBOX_UPDATES => updates.push(update.clone()),
                Inbox::Updates(_) => *inbox = Inbox::Reload,
                Inbox::Reload | Inbox::Discarded => {}
            }
        }
    }

    pub(super) fn discarded(&mut self, name: &Name) {
        self.of(name).for_each(|inbox| *inbox = Inbox::Discarded);
    }
}

/// A document of `yrs`, with what is known about the updates that it has applied.
struct Replica {
    doc: Doc,
    translator: Translator,
    /// The shared types in all of those updates.
    shared_types: usize,
    /// Whether it has committed edits of its own.
    is_edited: bool,
}

impl Replica {
    /// An empty one, with a new client id.
    fn new() -> Self {
        let doc = Doc::with_options(Options { offset_kind: OffsetKind::Utf16, ..Options::default() });
        Self { doc, translator: Translator::default(), shared_types: 0, is_edited: false }
    }

    /// After an error the replica may have a part of the updates, and must not be used again.
    fn apply(&mut self, name: &Name, updates: &[Blob]) -> Result<(), Stop> {
        let valid: Vec<&[u8]> = updates.iter().map(|update| &*update.0).filter(|update| is_update(update)).collect();
        if valid.len() < updates.len() {
            tracing::warn!(
                "updates of the text '{name}' are left out, since Yjs cannot apply them: check who writes it"
            );
        }
        if valid.is_empty() {
            return Ok(());
        }
        let unreadable = |what: &str| {
            Stop::Invalid(format!(
                "the text '{name}' has {what}, which yrs cannot read: remove that with Yjs, or delete the text"
            ))
        };
        let readable = self.translator.incoming(&valid).map_err(unreadable)?;
        self.shared_types += readable.shared_types;
        let apply = || self.doc.transact_mut().apply_update(Update::decode_v1(&readable.update).ok()?).ok();
        with_stack_for(self.shared_types, apply).flatten().ok_or_else(|| unreadable("an update"))
    }
}

/// Reads the document that these updates make up.
#[cfg(feature = "site")]
pub(crate) fn inspect<R: Send>(
    name: &Name,
    updates: &[Blob],
    read: impl FnOnce(&Transaction<'_>) -> R + Send,
) -> Result<R, Stop> {
    let mut replica = Replica::new();
    replica.apply(name, updates)?;
    with_stack_for(replica.shared_types, move || read(&replica.doc.transact()))
        .ok_or_else(|| Stop::Invalid(format!("yrs fails on the text '{name}': read it with Yjs")))
}

/// Runs `yrs` on a document with this many shared types. Returns `None` if it panics.
///
/// `yrs` recurses as deep as the types are nested, which other users decide. So with many types it gets a stack of its
/// own, of which only the used part takes memory.
fn with_stack_for<R: Send>(shared_types: usize, work: impl FnOnce() -> R + Send) -> Option<R> {
    if shared_types <= MAX_TYPES_ON_CALLER_STACK {
        return catch_unwind(AssertUnwindSafe(work)).ok();
    }
    let builder = std::thread::Builder::new().stack_size(MIN_STACK_BYTES + STACK_BYTES_PER_TYPE * shared_types);
    std::thread::scope(|scope| builder.spawn_scoped(scope, work).ok()?.join().ok())
}

/// A Yjs document that others edit too, in Rust or in web pages. Offsets count UTF-16 units, as in JavaScript.
///
/// The document is replaced after a refusal, so look up its shared types in each call.
///
/// `yrs` presents a bigint as an integer, a lone surrogate as U+FFFD and an XML hook as a map. Other clients still read
/// those values as they were written.
pub struct Text {
    name: Name,
    id: u64,
    replica: Replica,
    /// For [`Text::take_discarded`].
    discarded: Option<Doc>,
    hold: Hold,
}

impl Text {
    pub(super) fn new(name: Name, hold: Hold) -> Self {
        let id = hold.shared.inspect(|inner| {
            inner.texts.last_id += 1;
            inner.texts.all.entry(name.clone()).or_default().insert(inner.texts.last_id, Inbox::Reload);
            inner.texts.last_id
        });
        Self { name, id, replica: Replica::new(), discarded: None, hold }
    }

    fn inbox<'a>(&self, inner: &'a mut Inner) -> &'a mut Inbox {
        inner.texts.all.entry(self.name.clone()).or_default().entry(self.id).or_default()
    }

    /// Keeps the document for [`Text::take_discarded`] if the cache has discarded it.
    fn keep_if_discarded(&mut self, inner: &mut Inner) {
        let inbox = self.inbox(inner);
        if matches!(inbox, Inbox::Discarded) {
            *inbox = Inbox::Reload;
            let old = std::mem::replace(&mut self.replica, Replica::new());
            // A document that was merely reloaded since must not displace the one with the refused edits.
            if old.is_edited || self.discarded.is_none() {
                self.discarded = Some(old.doc);
            }
        }
    }

    /// Takes the updates that the document lacks. If it must be reloaded, this empties it and returns all updates.
    fn take_updates(&mut self, inner: &mut Inner) -> Result<Vec<Blob>, Stop> {
        self.keep_if_discarded(inner);
        if let Inbox::Updates(updates) = self.inbox(inner) {
            return Ok(std::mem::take(updates));
        }
        let all = match core::Txn::new(&inner.core, &mut Draft::default()).updates(self.name.as_str()) {
            // The text is held, so it is missing only if the user has lost the right to read it.
            Err(Stop::Miss) => Err(Stop::Denied(self.name.to_string())),
            other => other,
        }?;
        self.replica = Replica::new();
        *self.inbox(inner) = Inbox::Updates(Vec::new());
        Ok(all)
    }

    fn require_reload(&self, inner: &mut Inner) {
        let inbox = self.inbox(inner);
        if matches!(inbox, Inbox::Updates(_)) {
            *inbox = Inbox::Reload;
        }
    }

    /// A long text takes time to load, so the cache is not locked meanwhile.
    fn catch_up(&mut self) -> Result<(), Stop> {
        let shared = self.hold.shared.clone();
        let mut apply_missing = || {
            let updates = shared.with_core(|inner, _| self.take_updates(inner))?;
            self.replica.apply(&self.name, &updates).inspect_err(|_| shared.inspect(|inner| self.require_reload(inner)))
        };
        // The second attempt merges all updates, and so resolves what `yrs` rejects in a single one.
        apply_missing().or_else(|_| apply_missing())
    }

    /// Reads the document as it is now.
    ///
    /// # Errors
    /// [`Stop::Denied`], [`Stop::Closed`]. [`Stop::Invalid`] while the text has something that `yrs` cannot hold, such
    /// as a value that is nested more than 127 levels deep.
    pub fn read<R>(&mut self, f: impl FnOnce(&Transaction<'_>) -> R) -> Result<R, Stop> {
        self.catch_up()?;
        Ok(f(&self.replica.doc.transact()))
    }

    /// Edits the document as it is now, and commits that as one transaction. The function must not use the cache.
    ///
    /// # Errors
    /// Those of [`Text::read`], [`Stop::TooLarge`] and [`Stop::Full`]. The edit is then undone.
    pub fn edit<R>(&mut self, f: impl FnOnce(&mut TransactionMut<'_>) -> R) -> Result<(R, Commit), Stop> {
        self.catch_up()?;
        let shared = self.hold.shared.clone();
        // Under the lock, so that no edit is committed on top of one that has been refused.
        shared.with_core(|inner, _| {
            let updates = self.take_updates(inner)?;
            // Any failure from here on, a panic too, leaves the document with content that the cache lacks.
            self.require_reload(inner);
            self.replica.apply(&self.name, &updates)?;
            let (value, update) = {
                let mut txn = self.replica.doc.transact_mut();
                let value = f(&mut txn);
                txn.commit();
                (value, txn.encode_update_v1())
            };
            let mut draft = Draft::default();
            if update != Update::EMPTY_V1 {
                core::Txn::new(&inner.core, &mut draft).edit(self.name.as_str(), self.outgoing(&update)?)?;
            }
            let commit = shared.commit(inner, draft)?;
            shared.dispatch(inner);
            self.replica.is_edited = true;
            *self.inbox(inner) = Inbox::Updates(Vec::new());
            Ok((value, commit))
        })
    }

    fn outgoing(&self, update: &[u8]) -> Result<Blob, Stop> {
        let name = &self.name;
        let bytes = update.len();
        if bytes > MAX_EDIT_BYTES {
            return Err(Stop::TooLarge(format!("the text '{name}' with an edit of {bytes} bytes (at most 32 MiB)")));
        }
        match self.replica.translator.outgoing(update) {
            Ok(update) => Ok(Blob(update.into())),
            Err(why) => Err(Stop::Invalid(format!("an edit of the text '{name}' {why}: make this edit with Yjs"))),
        }
    }

    /// Takes the document as it was last read or edited before the cache discarded it, with the edits that were rolled
    /// back. The cache discards it when a site refuses edits, the user may no longer read it, or it is deleted here.
    ///
    /// Returns `None` if that has not happened since the last call. Changes to the returned document are not saved.
    pub fn take_discarded(&mut self) -> Option<Doc> {
        self.hold.shared.clone().inspect(|inner| self.keep_if_discarded(inner));
        self.discarded.take()
    }
}

impl Drop for Text {
    fn drop(&mut self) {
        self.hold.shared.inspect(|inner| {
            let Some(inboxes) = inner.texts.all.get_mut(&self.name) else { return };
            inboxes.remove(&self.id);
            if inboxes.is_empty() {
                inner.texts.all.remove(&self.name);
            }
        });
    }
}

impl std::fmt::Debug for Text {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Text").field(&self.name).finish()
    }
}
