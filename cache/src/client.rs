//! [`Cache`]: the core behind a lock, with sockets, a disk and a timer around it. Transactions run in their caller's
//! task.

mod builder;
mod changes;
mod disk;
mod events;
mod presence;
mod refusals;
mod shared;
pub(crate) mod socket;
pub(crate) mod text;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flexlog_cache_core::client::{Input, Ticket};
use flexlog_cache_core::limits::PATIENCE;
use flexlog_cache_core::{self as core, Draft, Scope};
use serde_json::Value;
use tokio::sync::oneshot;

pub use self::builder::{CacheBuilder, OpenError};
pub use self::changes::{Change, Changes};
pub use self::events::{Event, Events};
pub use self::presence::{Peer, Presence};
use self::refusals::RolledBack;
pub use self::refusals::{Operation, Refused, RefusedWrite};
use self::shared::Shared;
pub use self::text::Text;
use crate::txn::{from_json, to_json};
use crate::{Stop, Txn};

/// A user's copy of some objects. Clones share it; it closes with the last.
#[derive(Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    _owner: Arc<Owner>,
}

struct Owner(Arc<Shared>);

impl Drop for Owner {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Cache").field(&self.status()).finish()
    }
}

/// The state of a cache's connection, queue and disk.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The site that it is connected to.
    pub site: Option<String>,
    /// Whether every site has failed since the last connection. It keeps trying.
    pub is_offline: bool,
    /// Transactions that no site has acknowledged.
    pub unsent: usize,
    /// Transactions that are not known to be at two sites, or at the only one.
    pub undurable: usize,
    /// Why saving fails, why its site accepts no writes, or why it is not connected.
    pub problem: Option<String>,
}

impl Cache {
    /// Returns a builder with the default settings.
    pub fn builder() -> CacheBuilder {
        CacheBuilder::default()
    }

    /// Runs a function as a transaction, and commits what it has written. That waits for nothing if its objects are in
    /// the cache. After a miss they are fetched and it runs again, so it should have no other effect. It must not use
    /// the cache itself.
    ///
    /// # Errors
    /// What the function returns, [`Stop::Offline`] and [`Stop::Denied`] for a miss, [`Stop::TooLarge`],
    /// [`Stop::Full`]. Then nothing is written.
    pub async fn transact<R>(
        &self,
        mut f: impl FnMut(&mut Txn<'_, '_>) -> Result<R, Stop>,
    ) -> Result<(R, Commit), Stop> {
        let mut hold = Hold::new(&self.shared, true);
        let mut requested = BTreeSet::new();
        loop {
            let done = self.shared.with_core(|inner, now| {
                let mut draft = Draft::default();
                let outcome = f(&mut Txn { core: &mut core::Txn::new(&inner.core, &mut draft), who: None });
                if !draft.has_missed() {
                    return outcome.and_then(|value| Ok(Some((value, self.shared.commit(inner, draft)?))));
                }
                let new = draft.needs().filter(|scope| requested.insert((*scope).clone()));
                hold.scopes.extend(new.map(|scope| inner.core.hold(now, scope)));
                Ok(None)
            })?;
            match done {
                Some(done) => return Ok(done),
                None => hold.wait_until_cached().await?,
            }
        }
    }

    /// Fetches an object, or all below a prefix that ends in `/`, and follows it until the [`Hold`] is dropped. What is
    /// on the disk is there at once, offline too.
    ///
    /// # Errors
    /// [`Stop::Offline`], [`Stop::Denied`], [`Stop::TooLarge`], [`Stop::Invalid`].
    pub async fn hold(&self, name: &str) -> Result<Hold, Stop> {
        let scope = Scope::try_from(name)?;
        let mut hold = Hold::new(&self.shared, false);
        hold.scopes.push(self.shared.with_core(|inner, now| Ok(inner.core.hold(now, &scope)))?);
        hold.wait_until_cached().await?;
        Ok(hold)
    }

    /// Waits until the cache is connected and has the site's copy of a name or prefix, also of a created one.
    ///
    /// # Errors
    /// [`Stop::Denied`], [`Stop::TooLarge`], [`Stop::Invalid`], [`Stop::Closed`].
    pub async fn synced(&self, name: &str) -> Result<(), Stop> {
        let scope = Scope::try_from(name)?;
        let mut hold = Hold::new(&self.shared, false);
        hold.scopes.push(self.shared.with_core(|inner, now| Ok(inner.core.hold(now, &scope)))?);
        let synced = self.shared.wait_until(|inner| match inner.core.is_synced(&scope) {
            _ if inner.is_closed => Some(Err(Stop::Closed)),
            Ok(false) => None,
            outcome => Some(outcome.map(drop)),
        });
        synced.await
    }

    /// Holds a text, and returns a live document of it.
    ///
    /// # Errors
    /// As [`Cache::hold`].
    pub async fn text(&self, name: &str) -> Result<Text, Stop> {
        Ok(Text::new(name.try_into()?, self.hold(name).await?))
    }

    /// Like [`Cache::text`], but does not wait for a site: see [`Txn::create`].
    ///
    /// # Errors
    /// [`Stop::Denied`], [`Stop::Invalid`], [`Stop::Closed`].
    pub async fn create_text(&self, name: &str) -> Result<Text, Stop> {
        self.transact(|tx| tx.create(name)).await?;
        self.text(name).await
    }

    /// Joins the presences under a name, at first without a state. It needs the right to read the name.
    ///
    /// # Errors
    /// [`Stop::Denied`], [`Stop::Invalid`], [`Stop::Closed`].
    pub fn presence(&self, name: &str) -> Result<Presence, Stop> {
        Presence::join(&self.shared, name.try_into()?)
    }

    /// The changes from now on, with their keys.
    #[must_use]
    pub fn changes(&self) -> Changes {
        self.shared.changes()
    }

    /// Waits for the next transaction that was rolled back, and returns its content; `None` once the cache is closed.
    ///
    /// This includes transactions from before a restart, and refusals from before this call: the newest 64 MiB are
    /// kept.
    pub async fn next_refused(&self) -> Option<Refused> {
        let next = |inner: &mut shared::Inner| match inner.refused.pop() {
            None if !inner.is_closed => None,
            next => Some(next),
        };
        self.shared.wait_until(next).await.map(|refused| refused.decode())
    }

    /// Runs a procedure at the home site, after everything that this cache has seen and written. Procedures are
    /// serializable, and run once.
    ///
    /// It waits while the home site is unreachable. Dropping the future does not cancel the call.
    ///
    /// # Errors
    /// What the procedure returns; [`Stop::Offline`], [`Stop::Full`] and [`Stop::TooLarge`] where it was not called;
    /// [`Stop::Refused`] and [`Stop::Closed`] where it may have been.
    pub async fn call(&self, procedure: &str, input: impl Into<Value>) -> Result<Value, Stop> {
        let input = to_json(&input.into())?;
        let (answer, answered) = oneshot::channel();
        self.shared
            .with_core(|inner, _| inner.core.call(procedure, input).map(|call| inner.calls.insert(call, answer)))?;
        from_json(&answered.await.unwrap_or(Err(Stop::Closed))?)
    }

    /// Subscribes to the events from now on.
    #[must_use]
    pub fn events(&self) -> Events {
        self.shared.events()
    }

    /// Returns its current status.
    #[must_use]
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    /// Connects again at once, with a new token: for when the user's rights have changed.
    pub fn reconnect(&self) {
        self.shared.handle(Input::Reconnect);
    }

    /// Closes it and all clones, and returns the final status. Waits until everything is saved and, while
    /// connected, up to 3 s until it is durable.
    /// The rest is sent after the next start; without a disk, unsent writes are lost.
    pub async fn close(self) -> Status {
        let is_done = |status: core::client::Status| status.undurable == 0 || status.is_offline;
        let durable = self.shared.wait_until(|inner| (inner.is_closed || is_done(inner.core.status())).then_some(()));
        // The status reports the transactions that are not durable by then.
        let _ = tokio::time::timeout(Duration::from_millis(PATIENCE), durable).await;
        self.shared.close();
        self.shared.wait_until(|inner| inner.is_fully_closed().then_some(())).await;
        self.status()
    }
}

/// Keeps objects in the cache and up to date. Once it is dropped they stay until their space is needed.
#[must_use = "it holds until it is dropped"]
pub struct Hold {
    shared: Arc<Shared>,
    scopes: Vec<Scope>,
    /// Set for a transaction's hold, which may have fetched more than the capacity.
    evicts_on_drop: bool,
}

impl Hold {
    fn new(shared: &Arc<Shared>, evicts_on_drop: bool) -> Self {
        Self { shared: shared.clone(), scopes: Vec::new(), evicts_on_drop }
    }

    async fn wait_until_cached(&self) -> Result<(), Stop> {
        let mut missing = self.scopes.iter().peekable();
        let check = |inner: &mut shared::Inner| {
            while let Some(scope) = missing.peek() {
                match inner.core.has(scope) {
                    _ if inner.is_closed => return Some(Err(Stop::Closed)),
                    Ok(true) => _ = missing.next(),
                    Ok(false) => return None,
                    Err(stop) => return Some(Err(stop)),
                }
            }
            Some(Ok(()))
        };
        self.shared.wait_until(check).await
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        if !self.scopes.is_empty() {
            // A cache that is closed holds nothing.
            let _ = self.shared.with_core(|inner, now| {
                self.scopes.iter().for_each(|scope| inner.core.release(scope));
                if self.evicts_on_drop {
                    inner.core.shrink(now);
                }
                Ok(())
            });
        }
    }
}

impl std::fmt::Debug for Hold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Hold").field(&self.scopes).finish()
    }
}

/// A committed transaction. Dropping this handle does not affect it.
#[derive(Clone)]
pub struct Commit {
    shared: Arc<Shared>,
    /// `None` if the transaction wrote nothing.
    outcome: Option<(Ticket, Arc<OnceLock<RolledBack>>)>,
}

impl Commit {
    /// Waits until it is on the cache's disk, from where it is sent also after a crash. Without a disk that is at once.
    /// While the disk fails, [`Status::problem`] says why, and this also ends once the transaction is durable.
    ///
    /// # Errors
    /// [`Stop::Closed`]; [`Stop::Invalid`] if the disk has failed for some seconds and the transaction cannot be sent.
    /// It then stays queued in memory.
    pub async fn saved(&self) -> Result<(), Stop> {
        let Some((ticket, _)) = &self.outcome else { return Ok(()) };
        let check = |inner: &mut shared::Inner| match inner.core.status() {
            status if status.saved.max(status.durable) >= *ticket => Some(Ok(())),
            _ if inner.is_fully_closed() => Some(Err(Stop::Closed)),
            _ => inner.stall_of(*ticket).map(Err),
        };
        self.shared.wait_until(check).await
    }

    /// Waits until it is at two sites, or at the only one. From then on others see it.
    ///
    /// # Errors
    /// [`Stop::Refused`], and those of [`Commit::saved`].
    pub async fn durable(&self) -> Result<(), Stop> {
        let Some((ticket, refusal)) = &self.outcome else { return Ok(()) };
        let check = |inner: &mut shared::Inner| match refusal.get() {
            Some(refusal) => Some(Err(Stop::Refused(refusal.why.clone()))),
            None if inner.core.status().durable >= *ticket => Some(Ok(())),
            None if inner.is_closed => Some(Err(Stop::Closed)),
            None => inner.stall_of(*ticket).map(Err),
        };
        self.shared.wait_until(check).await
    }

    /// The rolled-back writes, once [`Commit::durable`] has failed with [`Stop::Refused`].
    #[must_use]
    pub fn refused(&self) -> Option<Refused> {
        self.outcome.as_ref()?.1.get().map(RolledBack::decode)
    }
}

impl std::fmt::Debug for Commit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Commit").field(&self.outcome).finish()
    }
}
