//! [`Ctx`]: a function's interface to the runtime.
//!
//! A function is polled only by its [attempt](super::attempt), and receives one answer at a time. So its operations and
//! their order follow from its input and the answers alone. An operation's *position* is its index among them, from 0.

mod mailbox;
mod operations;
mod remote;

use std::future::Future;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use self::mailbox::Delivery;
pub(super) use self::mailbox::{Mailbox, Requested};
pub use self::operations::{Call, Either, Op, Run, first};
pub(crate) use self::remote::Reporter;
pub(crate) use super::effect::{Effect, Try, TryError};
pub use super::effect::{EffectError, Retry};
use super::hazards::{Finding, Hazards};
use super::journal::Journal;
use super::json::{decode, encode, encode_exactly};
use super::outside::Host;
use super::record::{Id, hash};
pub use super::request::Outgoing;
pub(crate) use super::request::Request;
use super::signals::Recipient;
use super::status::Status;
use super::trace::Trace;
use crate::{Error, Table, Target};

/// The id of a promise: a value that a function waits for until it is supplied from outside.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PromiseId {
    pub(crate) id: Id,
    pub(crate) position: u32,
}

impl std::fmt::Display for PromiseId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.id, self.position)
    }
}

impl std::str::FromStr for PromiseId {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('-').and_then(|(id, at)| Some((id.parse().ok()?, at.parse().ok()?)));
        let invalid = || format!("invalid promise id '{text}': expected a call's id, a dash and a number");
        let (id, position) = parts.ok_or_else(invalid)?;
        Ok(Self { id, position })
    }
}

/// One page of a [scan](Ctx::scan).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Page<T> {
    /// Keys and values, in the order of the keys' bytes.
    pub entries: Vec<(String, T)>,
    /// The `after` of the next page; `None` on the last one.
    pub next: Option<String>,
}

/// A function's handle to the runtime. Clones share one call.
#[derive(Clone)]
pub struct Ctx {
    call: Arc<Shared>,
    is_shielded: bool,
}

struct Shared {
    id: Id,
    function: Arc<str>,
    key: Option<String>,
    is_triggered: bool,
    hazards: Arc<Hazards>,
    /// See [`Ctx::seed`].
    seed: Option<u128>,
    /// See [`Ctx::salt`].
    salt: Option<u32>,
    /// The context that this call hands on.
    trace: Option<Trace>,
    status: Status,
    host: Arc<dyn Host>,
    mailbox: Mutex<Mailbox>,
}

impl std::fmt::Debug for Ctx {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ctx").field("id", &self.call.id).field("key", &self.call.key).finish_non_exhaustive()
    }
}

impl Ctx {
    pub(super) fn new(Journal { id, head, engine, .. }: &Journal, status: Status) -> Self {
        let (id, host) = (*id, Arc::clone(&engine.host));
        let trace = head.init.options.trace.map(|trace| trace.below(id));
        let mailbox = Mutex::new(Mailbox::new(head.at));
        let seed = engine.secret().map(|secret| hash(&["seed", &secret, &id.to_string()]));
        // Only an id that follows from an idempotency key is the same in other applications.
        let is_shared = head.init.options.input_hash != 0;
        let salt = || if is_shared { engine.secret_hash("salt", "") as u32 } else { 0 };
        Self {
            call: Arc::new(Shared {
                id,
                function: Arc::from(head.init.function.as_str()),
                key: head.init.key.clone(),
                is_triggered: head.init.options.is_triggered,
                hazards: Arc::clone(&engine.hazards),
                seed,
                salt: head.init.options.is_seeded.then(salt),
                trace,
                status,
                host,
                mailbox,
            }),
            is_shielded: false,
        }
    }

    pub(super) fn mailbox(&self) -> parking_lot::MutexGuard<'_, Mailbox> {
        self.call.mailbox.lock()
    }

    pub(super) fn trace(&self) -> Option<Trace> {
        self.call.trace
    }

    /// Reads the value of a key.
    pub fn read<T: DeserializeOwned>(&self, table: &Table<T>, key: &str) -> Op<Option<T>> {
        Op::new(self, Ok(Request::Read { table: table.name.into(), key: key.to_owned() }), decode).audited()
    }

    /// Sets the value of a key. The write takes place before the call ends, even if it is not awaited.
    pub fn write<T: Serialize>(&self, table: &Table<T>, key: &str, value: &T) -> Op<()> {
        let write = |value| Request::Write { table: table.name.into(), key: key.to_owned(), value: Some(value) };
        Op::new(self, encode(value).map(write), ignore)
    }

    /// Removes a key.
    pub fn delete<T>(&self, table: &Table<T>, key: &str) -> Op<()> {
        Op::new(self, Ok(Request::Write { table: table.name.into(), key: key.to_owned(), value: None }), ignore)
    }

    /// Lists up to `limit` entries, 1 to 1,000, whose keys begin with `prefix` and are above `after`. The page is
    /// logged, and ends early if it would exceed 1 MiB.
    pub fn scan<T: DeserializeOwned>(
        &self,
        table: &Table<T>,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
    ) -> Op<Page<T>> {
        let after = after.map(str::to_owned);
        Op::new(self, Ok(Request::Scan { table: table.name.into(), prefix: prefix.to_owned(), after, limit }), decode)
            .audited()
    }

    /// Runs an external effect until it succeeds or is out of tries, so it may run more than once. `effect` receives an
    /// idempotency key that is the same for every try.
    pub fn run<T, E, R>(&self, name: &str, effect: impl Fn(String) -> R + Send + Sync + 'static) -> Run<T>
    where
        T: Serialize + DeserializeOwned,
        E: std::fmt::Display,
        R: Future<Output = Result<T, E>> + Send + 'static,
    {
        self.effect(name, move |once| {
            let outcome = effect(once);
            async move { outcome.await.map_err(EffectError::retry) }
        })
    }

    /// As [`Ctx::run`], for an effect whose error says whether and when to try again.
    pub fn effect<T, R>(&self, name: &str, effect: impl Fn(String) -> R + Send + Sync + 'static) -> Run<T>
    where
        T: Serialize + DeserializeOwned,
        R: Future<Output = Result<T, EffectError>> + Send + 'static,
    {
        let effect: Effect = Arc::new(move |Try { once, .. }| {
            let outcome = effect(once);
            Box::pin(async move {
                let value = outcome.await.map_err(|EffectError(error)| error)?;
                // The effect has happened, so it must not be repeated for a result that cannot be stored.
                encode_exactly(&value).map_err(|error| TryError::Final { why: error.to_string(), stack: None })
            })
        });
        Run::new(self, name, effect, Retry::default())
    }

    /// Calls another function. Awaiting the call returns its result.
    pub fn call<I: Serialize, O: DeserializeOwned>(&self, target: impl Into<Target<I, O>>, input: &I) -> Call<O> {
        let target = target.into();
        Call::new(self, target.function.into_owned(), target.key, encode(input))
    }

    /// Waits for at least this long, which may be months.
    pub fn sleep(&self, duration: Duration) -> Op<()> {
        Op::new(self, Ok(Request::Sleep(duration)), ignore)
    }

    /// Waits until this time. A time in the past ends the wait at once.
    pub fn sleep_until(&self, time: SystemTime) -> Op<()> {
        let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        Op::new(self, Ok(Request::SleepUntil(super::millis(since_1970))), ignore)
    }

    /// Creates a promise, which [`Functions::answer`](crate::Functions::answer) resolves from outside.
    pub fn promise<T: DeserializeOwned>(&self) -> (PromiseId, Op<T>) {
        let position = self.mailbox().request(Request::Promise, self.is_shielded);
        (PromiseId { id: self.call.id, position }, Op::at(self, position, decode).audited())
    }

    /// Waits for the signal with this name, which may have come already. Every wait for a name gets its first value,
    /// so a loop over it makes the call stuck: use [`Ctx::receive`].
    pub fn signal<T: DeserializeOwned>(&self, name: &str) -> Op<T> {
        Op::new(self, Ok(Request::Signal(name.to_owned())), decode).audited()
    }

    /// Sends a signal, even if this is not awaited. It fails if there is no such unfinished call, or if that has
    /// another value for the name.
    pub fn send_signal<T: Serialize>(&self, to: impl Into<Recipient>, name: &str, value: &T) -> Op<()> {
        let send = |value| Request::SendSignal { to: to.into(), name: name.to_owned(), value };
        Op::new(self, encode(value).map(send), ignore)
    }

    /// Takes the next message with this name, which may have come already. A wait that is dropped or cancelled before
    /// it has returned takes none.
    pub fn receive<T: DeserializeOwned>(&self, name: &str) -> Op<T> {
        Op::new(self, Ok(Request::Receive(name.to_owned())), decode).audited()
    }

    /// Sends a message exactly once, even if this is not awaited. It fails if there is no such unfinished call, or if
    /// that has too many unread messages.
    pub fn send_message<T: Serialize>(&self, to: impl Into<Recipient>, name: &str, value: &T) -> Op<()> {
        let send = |value| Request::SendMessage { to: to.into(), name: name.to_owned(), value };
        Op::new(self, encode(value).map(send), ignore)
    }

    /// Appends 1 to 1,000 records to a color of the application's cluster, exactly once and as one batch. A missing
    /// color is created. A call's appends keep their order, and take place even if they are not awaited.
    pub fn append(&self, color: &str, records: impl IntoIterator<Item = Outgoing>) -> Op<()> {
        Op::new(self, Ok(Request::Append { color: color.to_owned(), records: records.into_iter().collect() }), ignore)
    }

    /// Cancels another call.
    pub fn cancel(&self, id: Id) -> Op<()> {
        Op::new(self, Ok(Request::Cancel(id)), ignore)
    }

    /// Makes later reads see all writes that were made before this.
    pub fn sync(&self) -> Op<()> {
        Op::new(self, Ok(Request::Sync), ignore)
    }

    /// A handle whose operations ignore a cancellation, for compensation that must complete. The cancellation then
    /// reaches the next operation without a shield.
    #[must_use]
    pub fn shielded(&self) -> Self {
        Self { is_shielded: true, ..self.clone() }
    }

    /// The id of this call.
    #[must_use]
    pub fn id(&self) -> Id {
        self.call.id
    }

    /// The key of this call; empty if it has none.
    #[must_use]
    pub fn key(&self) -> &str {
        self.call.key.as_deref().unwrap_or_default()
    }

    pub(crate) fn has_key(&self) -> bool {
        self.call.key.is_some()
    }

    /// The same in every replay, and not predictable from the call's id.
    pub(crate) fn seed(&self) -> Option<u128> {
        self.call.seed
    }

    /// Tells the idempotency keys of its effects from those of other applications. `None`: the call is not
    /// [seeded](super::record::Options::is_seeded), so those and its random values follow from its id alone.
    pub(crate) fn salt(&self) -> Option<u32> {
        self.call.salt
    }

    /// Whether a schedule or a consumer started this call.
    pub(crate) fn is_triggered(&self) -> bool {
        self.call.is_triggered
    }

    /// Notes that the function's own code is why the call is about to be stuck: it threw, or refused its input.
    pub(crate) fn mark_crashed(&self) {
        self.call.status.mark_crashed();
    }

    /// Runs a check for hazards. If it fails, the call is stuck as soon as the function blocks.
    pub(crate) fn verify(&self, check: impl FnOnce(&Hazards) -> Finding) -> Poll<()> {
        if let Err(why) = self.report(check(&self.call.hazards)) {
            self.mailbox().failure = Some(why);
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Gives the call a warning. A test worker returns it as an error.
    pub(super) fn suspect(&self, why: String) -> Result<(), String> {
        self.report(self.call.hazards.suspect(why))
    }

    fn report(&self, finding: Finding) -> Result<(), String> {
        if let Some(warning) = finding? {
            self.reporter().warn(&warning);
        }
        Ok(())
    }

    /// The W3C `traceparent` for this call's outgoing requests, if its caller sent one.
    #[must_use]
    pub fn traceparent(&self) -> Option<String> {
        Some(self.call.trace?.context()?.to_string())
    }

    /// The time of the last logged answer. It is the same in a replay.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.mailbox().now)
    }

    /// A pseudorandom number that is the same in a replay. It follows from the call's secret seed.
    #[must_use]
    pub fn random(&self) -> u64 {
        let mut mailbox = self.mailbox();
        mailbox.draws += 1;
        let source = self.call.salt.and(self.call.seed).map_or(self.call.id, Id);
        hash(&["random", &source.to_string(), &mailbox.draws.to_string()]) as u64
    }
}

fn ignore(_: &str) -> Result<(), Error> {
    Ok(())
}
