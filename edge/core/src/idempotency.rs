//! Keeping the reply of a call with an idempotency key, and answering its retries.
//!
//! Two keys under `~once/` are written with the call. Both values begin with its time, by which the leader expires
//! them.
//!
//! | key, a hash of | value |
//! |---|---|
//! | idempotency key, method, raw target, body: [`Input::once`] | time, reply, [`Fingerprint`], any [`Callers`] |
//! | idempotency key, method, function, arguments: the index | time, the key above |
//!
//! The index finds the reply when a retry's bytes differ. A reply stored in format 1 has no index and no fingerprint.

mod fingerprint;

use std::ops::Bound;
use std::time::Duration;

use self::fingerprint::Fingerprint;
use crate::call::{Input, Reply};
use crate::callers::{self, Callers};
use crate::data::{Data, Key};
use crate::http::{self, HttpRequest, IDEMPOTENCY_KEY};
use crate::record::to_bytes;
use crate::run::{Run, Source, Stop};
use crate::system::{self, ONCE, once_key};

/// A call that has an idempotency key.
pub(crate) struct Idempotent<'a> {
    input: &'a Input,
    reply_key: Key,
    /// `None` for a stored intent without an origin: it must be finished by the rules of format 1.
    index: Option<(Key, Box<HttpRequest<'a>>)>,
    callers: Callers,
}

/// Whether a value of `~once/` was written before a time.
pub(crate) fn is_older(value: &[u8], than: Duration) -> bool {
    postcard::take_from_bytes::<Duration>(value).is_ok_and(|(time, _)| time < than)
}

/// The key that identifies a call, whatever its query, body and headers.
pub(crate) fn index_key(function: &str, request: &HttpRequest<'_>) -> Key {
    let key = request.header(IDEMPOTENCY_KEY).next().unwrap_or_default();
    // A slash more or less in the path must not make another call.
    let args = request.args.iter().copied().filter(|arg| !arg.is_empty());
    // No idempotency key is empty, so the first field keeps these hashes apart from those of replies.
    let fields = ["", key, request.method, function].into_iter().chain(args);
    once_key(fields.map(str::as_bytes))
}

/// Whether any reply is kept for a named caller. It outlives the deployment that had the names.
pub(crate) fn has_named_replies(data: &Data) -> bool {
    let mut kept = data.above(Bound::Included(ONCE.into())).take_while(|(key, _)| key.starts_with(ONCE));
    kept.any(|(_, entry)| entry.value.as_deref().is_some_and(names_callers))
}

/// Whether a value of `~once/` is a reply with [`Callers`].
fn names_callers(value: &[u8]) -> bool {
    callers::follow::<(Duration, Reply, Fingerprint)>(value)
}

impl<'a> Idempotent<'a> {
    pub(crate) fn new(input: &'a Input, reply_key: Key) -> Self {
        let has_origin = http::split(&input.bytes).is_some_and(|(_, origin)| !origin.is_empty());
        let request = if has_origin { HttpRequest::parse(&input.bytes) } else { None };
        let index = request.map(|request| (index_key(&input.function, &request), Box::new(request)));
        Self { input, reply_key, index, callers: Callers::default() }
    }

    /// Identifies the caller of a first call by the deployment's names.
    pub(crate) fn identify_by<S: Source>(&mut self, run: &mut Run<S>, callers: Callers) {
        if !callers.is_empty() {
            run.require_format_3();
        }
        self.callers = callers;
    }

    /// The keys that [`Idempotent::store_reply`] may write.
    pub(crate) fn keys(&self) -> impl Iterator<Item = Key> {
        self.index.iter().map(|(key, _)| key.clone()).chain([self.reply_key.clone()])
    }

    /// The answer to a retry; `None` if this is the first call.
    pub(crate) fn look_up<S: Source>(&self, run: &mut Run<S>) -> Result<Option<Reply>, Stop> {
        let mut stored = None;
        if let Some((index_key, _)) = &self.index
            && let Some(entry) = run.read(index_key.clone())?
        {
            let (_, reply_key): (Duration, Key) = system::decode(&entry)?;
            stored = run.read(reply_key)?;
        }
        if stored.is_none() {
            stored = run.read(self.reply_key.clone())?;
        }
        let Some(stored) = stored else { return Ok(None) };
        let ((_, reply), rest) = system::decode_front::<(Duration, Reply)>(&stored)?;
        if let Some((_, retry)) = &self.index
            && !rest.is_empty()
        {
            // The names of the first call apply: its module has decided whom the reply is for.
            let (first, callers) = callers::decode_after::<Fingerprint>(rest)?;
            if !callers.is_empty() {
                run.require_format_3();
            }
            if let Err(why) = first.check_retry(&Fingerprint::of(&self.input.function, retry, &callers)) {
                return Ok(Some(Reply::refusal(422, &why)));
            }
        }
        Ok(Some(reply))
    }

    /// Adds the reply to the call's writes.
    pub(crate) fn store_reply<S: Source>(self, run: &mut Run<S>, reply: &Reply) -> Result<(), Stop> {
        let mut value = to_bytes(&(self.input.time, reply));
        let Some((index_key, request)) = self.index else { return run.write(self.reply_key, Some(value.into())) };
        // A rejected caller may retry with other credentials.
        if matches!(reply.status, 401 | 403) && !run.has_written() {
            return Ok(());
        }
        run.allow_system_bytes();
        value.extend(self.callers.encode_after(&Fingerprint::of(&self.input.function, &request, &self.callers)));
        run.write(index_key, Some(system::encode(&(self.input.time, &self.reply_key))))?;
        run.write(self.reply_key, Some(value.into()))
    }
}
