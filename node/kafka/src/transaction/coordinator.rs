//! Changes the states of transactional ids: for requests at any gateway, and unasked at the id's coordinator.

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::time::Duration;

use flexlog_client::SeqNum;
use futures::{StreamExt as _, stream};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::finish::{self, Queues};
use super::state::{Outcome, Phase, Producer, Serial, Transaction, check_timeout, unknown_producer};
use super::table::{Stored, bytes_of};
use crate::error::{Code, Error, Result};
use crate::gateway::Gateway;
use crate::group::state::{Change, Entry, State};
use crate::group::store::{Key, Store, unix_millis, unix_secs};
use crate::producer::random_id;
use crate::session::Session;
use crate::{Right, metrics};

const MAX_ID_BYTES: usize = 1000;
const TICK: Duration = Duration::from_millis(100);
const MAINTAIN_EVERY: Duration = Duration::from_secs(5);
/// How long a request waits for an outcome to be applied. It is below the clients' timeouts.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// Kafka's default of `transactional.id.expiration.ms`, in seconds.
const KEEP_SECS: i64 = 7 * 24 * 3600;
/// The most ids that are changed unasked at once, and that are deleted to make space.
const CHANGES_AT_ONCE: usize = 16;
/// A new producer's id has 53 bits, so that it is exact as a number in JSON.
const ID_MASK: u64 = (1 << 53) - 1;

/// What a gateway is doing about transactions.
#[derive(Default)]
pub(crate) struct Transactions {
    /// Those that a task is finishing.
    finishing: RefCell<HashSet<Serial>>,
    /// By their owner, the ids that are chosen for eviction.
    evictable: RefCell<HashMap<String, Vec<(String, SeqNum)>>>,
    pub(super) releases: Queues,
    pub(super) removals: Queues,
}

/// The answer of a release without transactions. On any other code librdkafka retries for ever, and shows no message.
fn refusal(why: impl std::fmt::Display) -> Error {
    Code::TRANSACTIONAL_ID_AUTHORIZATION_FAILED.because(why)
}

fn entry(id: &str, owner: &str, used_at: i64, transaction: Option<Transaction>) -> Vec<Entry> {
    let change = Change::Transaction(transaction);
    vec![Entry { group: id.to_owned(), owner: owner.to_owned(), used_at, is_base: true, change }]
}

/// Changes an id's state, if it has one and `change` gives another.
pub(super) async fn change(
    store: &Store,
    id: &str,
    change: impl Fn(&Transaction) -> Option<Transaction>,
) -> Result<()> {
    let decide = |state: &State| {
        let stored = state.transactions.get(id);
        let changed = stored.and_then(|it| Some(entry(id, &it.owner, unix_secs(), Some(change(&it.transaction)?))));
        Ok(changed.unwrap_or_default())
    };
    store.append(Key::Transaction(id), decide).await
}

async fn delete(store: &Store, id: &str, is_due: impl Fn(&Stored) -> bool) -> Result<()> {
    let decide = |state: &State| {
        let stored = state.transactions.get(id).filter(|it| is_due(it) && !it.transaction.phase.is_unfinished());
        Ok(stored.map(|stored| entry(id, &stored.owner, unix_secs(), None)).unwrap_or_default())
    };
    store.append(Key::Transaction(id), decide).await
}

impl Transactions {
    /// Applies the outcome of an ending transaction in a task of its own, unless one is doing so.
    fn start_finishing(gateway: &Rc<Gateway>, id: &str, serial: Serial) {
        if gateway.transactions.finishing.borrow_mut().insert(serial) {
            let (gateway, id) = (Rc::clone(gateway), id.to_owned());
            spawn_local(async move {
                finish::run(&gateway, &id, serial).await;
                gateway.transactions.finishing.borrow_mut().remove(&serial);
            });
        }
    }

    /// Waits for some time until an ending transaction is finished.
    async fn finish(gateway: &Rc<Gateway>, id: &str, serial: Serial) -> Result<()> {
        Self::start_finishing(gateway, id, serial);
        let finished = gateway.groups.store.wait_until(|state| state.transactions.ending(id, serial).is_none());
        timeout(FINISH_TIMEOUT, finished).await.map_err(|_| Code::CONCURRENT_TRANSACTIONS.into())
    }

    pub async fn run(gateway: &Rc<Gateway>) -> ! {
        let tick = async {
            loop {
                gateway.groups.store.wait_until(|state| state.transactions.unfinished().next().is_some()).await;
                sleep(TICK).await;
                Self::tick(gateway).await;
            }
        };
        let maintain = async {
            loop {
                sleep(MAINTAIN_EVERY).await;
                Self::maintain(gateway).await;
            }
        };
        tokio::select! {
            never = tick => never,
            never = maintain => never,
            never = super::orphans::run(gateway) => never,
        }
    }

    /// Aborts the overdue transactions, and finishes the ending ones.
    async fn tick(gateway: &Rc<Gateway>) {
        let (store, now, is_coordinated) = (&gateway.groups.store, unix_millis(), gateway.coordinated());
        let mut overdue = Vec::new();
        for (id, transaction) in store.state().transactions.unfinished() {
            if transaction.is_overdue(now) && is_coordinated(id) {
                overdue.push(id.clone());
            } else if transaction.outcome_to_apply().is_some() && is_coordinated(id) {
                Self::start_finishing(gateway, id, transaction.serial());
            }
        }
        let abort = async |id: String| {
            // A failure is met again in the next round.
            if change(store, &id, |it| it.is_overdue(now).then(|| it.clone().time_out())).await.is_ok() {
                tracing::info!(id, "a Kafka transaction has timed out, and is aborted");
            }
        };
        stream::iter(overdue).for_each_concurrent(CHANGES_AT_ONCE, abort).await;
    }

    /// Deletes the expired ids, and copies old ones forward.
    async fn maintain(gateway: &Gateway) {
        let (store, now, is_coordinated) = (&gateway.groups.store, unix_secs(), gateway.coordinated());
        metrics::set_transactional_ids_percent(store.state().transactions.percent_used());
        let has_expired =
            |it: &Stored| now.saturating_sub(it.used_at) > KEEP_SECS && !it.transaction.phase.is_unfinished();
        let needs_copy = |stored: &Stored| store.needs_copy(stored.base_bytes);
        let ids: Vec<String> = (store.state().transactions.all())
            .filter(|(id, stored)| (has_expired(stored) || needs_copy(stored)) && is_coordinated(id))
            .map(|(id, _)| id.clone())
            .collect();
        let work = async |id: String| {
            let copy = |state: &State| {
                let stored = state.transactions.get(&id).filter(|stored| needs_copy(stored));
                Ok(stored.map(|it| entry(&id, &it.owner, it.used_at, Some(it.transaction.clone()))).unwrap_or_default())
            };
            // A failure is met again in the next round.
            let _ = delete(store, &id, has_expired).await;
            let _ = store.append(Key::Transaction(&id), copy).await;
        };
        stream::iter(ids).for_each_concurrent(CHANGES_AT_ONCE, work).await;
    }
}

impl Session {
    /// A principal has the ids that it was the first to use, and those to whose names it could append as colors.
    pub fn may_use_id(&self, right: Right, id: &str, owner: &str) -> bool {
        self.principal().is_none_or(|principal| {
            let is_own = owner.is_empty() || owner == principal.name();
            principal.may(right, Some(id)) || is_own && principal.may(Right::Append, None)
        })
    }

    /// Checks and audits the right to an id. With an empty owner, only a refusal is audited.
    pub fn authorize_id(&self, right: Right, id: &str, owner: &str) -> Result<()> {
        let Some(principal) = self.principal() else { return Ok(()) };
        let is_allowed = self.may_use_id(right, id, owner);
        if !is_allowed || !owner.is_empty() {
            principal.audit(self.peer.ip(), "kafka-transaction", Some(id), is_allowed);
        }
        if is_allowed { Ok(()) } else { Err(refusal(principal.refusal(right, id))) }
    }

    /// The checks that need no stored state. A caller without roles must not cause reads of the log.
    pub fn admit_id(&self, id: &str) -> Result<()> {
        if !(1..=MAX_ID_BYTES).contains(&id.len()) {
            return Err(refusal(format_args!("give a transactional.id of 1 to {MAX_ID_BYTES} bytes")));
        }
        self.authorize_id(Right::Append, id, "")
    }

    /// Checks that this transaction is open and has what `is_added` looks for, and returns its count.
    pub fn check_open(&self, id: &str, producer: Producer, is_added: impl Fn(&Transaction) -> bool) -> Result<u64> {
        if !self.gateway.groups.store.is_loaded() {
            return Err(Code::REQUEST_TIMED_OUT.because("the gateway is reading its transactions again: retry"));
        }
        let state = self.gateway.groups.store.state();
        let stored = state.transactions.get(id).ok_or_else(unknown_producer)?;
        self.authorize_id(Right::Append, id, &stored.owner)?;
        stored.transaction.check_open(producer, is_added(&stored.transaction))
    }

    /// Stores and returns the state that `next` derives from the stored one.
    async fn update(&self, id: &str, next: impl Fn(Option<&Stored>) -> Result<Transaction>) -> Result<Transaction> {
        let store = &self.gateway.groups.store;
        let user = self.principal().map(|principal| principal.name().to_owned()).unwrap_or_default();
        // A conditional append confirms the state that it is based on. Any other outcome needs a read of the tail.
        let mut is_confirmed = false;
        loop {
            let decided = RefCell::new(Decided::Kept(Err(Code::COORDINATOR_LOAD_IN_PROGRESS.into())));
            let decide = |state: &State| {
                let (outcome, entries) = self.decide(state, id, &user, &next);
                decided.replace(outcome);
                Ok(entries)
            };
            store.append(Key::Transaction(id), decide).await?;
            match decided.into_inner() {
                Decided::Stored(transaction) => return Ok(transaction),
                Decided::Kept(outcome) if is_confirmed => return outcome,
                Decided::Kept(_) => is_confirmed = store.catch_up().await.map(|()| true)?,
                Decided::LacksSpace { owner } => make_space(&self.gateway, id, &owner).await?,
            }
        }
    }

    fn decide(
        &self,
        state: &State,
        id: &str,
        user: &str,
        next: impl Fn(Option<&Stored>) -> Result<Transaction>,
    ) -> (Decided, Vec<Entry>) {
        let stored = state.transactions.get(id);
        let owner = stored.map(|it| &*it.owner).filter(|owner| !owner.is_empty()).unwrap_or(user);
        let before = stored.map(|stored| &stored.transaction);
        let after = match self.authorize_id(Right::Append, id, owner).and_then(|()| next(stored)) {
            Ok(after) if Some(&after) != before => after,
            outcome => return (Decided::Kept(outcome), Vec::new()),
        };
        let growth = bytes_of(id, &after).saturating_sub(before.map_or(0, |before| bytes_of(id, before)));
        if !state.transactions.has_space(owner, growth) {
            return (Decided::LacksSpace { owner: owner.to_owned() }, Vec::new());
        }
        (Decided::Stored(after.clone()), entry(id, owner, unix_secs(), Some(after)))
    }

    /// Like [`Session::update`], but repeats it once an ending transaction is finished.
    async fn update_finished(
        &self,
        id: &str,
        next: impl Fn(Option<&Stored>) -> Result<Transaction>,
    ) -> Result<Transaction> {
        self.admit_id(id)?;
        loop {
            let transaction = self.update(id, &next).await?;
            if transaction.outcome_to_apply().is_none() {
                return Ok(transaction);
            }
            Transactions::finish(&self.gateway, id, transaction.serial()).await?;
        }
    }

    pub async fn init_producer(&self, id: &str, given: Option<Producer>, timeout_ms: i32) -> Result<Producer> {
        check_timeout(timeout_ms)?;
        let new_id = (random_id() & ID_MASK) as i64;
        // The abort that this request begins changes the epoch too, and is no reason to refuse its second step.
        let aborted = Cell::new(None);
        let init = |stored: Option<&Stored>| {
            let Some(Stored { transaction, learned, .. }) = stored else {
                return Ok(Transaction::new(new_id, given, timeout_ms));
            };
            // Only its age tells a late request without an epoch from that of a successor.
            if given.is_none() && aborted.get() != Some(transaction.producer) {
                self.fence.check_follows(learned.producer)?;
            }
            let next = transaction.clone().init(given, timeout_ms, new_id)?;
            aborted.set(next.outcome_to_apply().map(|_| next.producer).or(aborted.get()));
            Ok(next)
        };
        Ok(self.update_finished(id, init).await?.producer)
    }

    pub async fn extend_transaction(&self, id: &str, producer: Producer, add: impl Fn(&mut Transaction)) -> Result<()> {
        let extend = |stored: Option<&Stored>| {
            let Stored { transaction, learned, .. } = stored.ok_or_else(unknown_producer)?;
            let extended = transaction.clone().extend(producer, unix_millis(), &add)?;
            // A late request would begin a transaction that nobody ends, and whose timeout fences the producer.
            if extended != *transaction {
                self.fence.check_follows(learned.transaction)?;
            }
            Ok(extended)
        };
        self.update_finished(id, extend).await.map(drop)
    }

    pub async fn end_transaction(&self, id: &str, producer: Producer, outcome: Outcome) -> Result<()> {
        self.admit_id(id)?;
        let is_refused = self.refused_producer.take() == Some(producer);
        let end = |stored: Option<&Stored>| {
            let Stored { transaction, learned, .. } = stored.ok_or_else(unknown_producer)?;
            // librdkafka aborts a transaction whose first partition was refused, although that has not begun here.
            let has_not_begun = is_refused && transaction.producer == producer && transaction.phase != Phase::Open;
            if has_not_begun && outcome == Outcome::Abort {
                return Ok(transaction.clone());
            }
            let ended = transaction.clone().end(producer, outcome)?;
            // T5: the request may have been sent during an earlier transaction, on a connection that its client has left.
            if transaction.phase == Phase::Open {
                self.fence.check_transacted_since(learned.transaction)?;
            }
            Ok(ended)
        };
        let ended = self.update(id, end).await;
        // The outcome is stored, so the producer may learn it even if a partition is unreachable.
        let _ = Transactions::finish(&self.gateway, id, ended?.serial()).await;
        Ok(())
    }
}

/// What [`Session::decide`] has made of a state.
enum Decided {
    Stored(Transaction),
    /// The state stays as it is.
    Kept(Result<Transaction>),
    LacksSpace {
        owner: String,
    },
}

/// Deletes some of the owner's finished ids other than `needed`.
async fn make_space(gateway: &Gateway, needed: &str, owner: &str) -> Result<()> {
    let store = &gateway.groups.store;
    let evicted = {
        let mut evictable = gateway.transactions.evictable.borrow_mut();
        let chosen = evictable.entry(owner.to_owned()).or_default();
        chosen.retain(|(id, _)| id != needed);
        if chosen.is_empty() {
            *chosen = store.state().transactions.evictable(owner);
            chosen.retain(|(id, _)| id != needed);
        }
        chosen.split_off(chosen.len().saturating_sub(CHANGES_AT_ONCE))
    };
    if evicted.is_empty() {
        let why = "the transactional ids, or this principal's, are at their size limit: end some transactions";
        // A running producer can abort after this code.
        let is_running = store.state().transactions.get(needed).is_some();
        return Err(if is_running { Code::INVALID_REQUEST.because(why) } else { refusal(why) });
    }
    tracing::warn!(owner, "the transactional ids are at their size limit, so the least needed ones are deleted");
    // An id that was used since it was chosen stays.
    let deletions = evicted.iter().map(|(id, last)| delete(store, id, move |stored| stored.last == *last));
    futures::future::try_join_all(deletions).await.map(drop)
}
