//! Messages: values that are sent to a call, which takes each of them once, in order.
//!
//! A message is a record in the recipient's journal, which puts it into the [inbox](super::inbox). The step that
//! answers a wait takes it out again. That step is always the first record of its append, so the wait is still open
//! when the function gets there, and one that has lost a race takes nothing.
//!
//! Only the first record with a message's key counts, so any append may be repeated. A sender's idempotency key also
//! leaves a *receipt* for a day, since the recipient may have ended, and its key may have passed to the next call.
//!
//! The append has no condition on the journal, which a busy call would always fail. So the record may follow the call's
//! end, and then counts for nothing: the sender reads on, and sends a message for a key to its next call. What a call
//! does not take are its [leftovers](super::leftovers).

use std::sync::Arc;

use flexlog_planted::planted_bug;
use flexlog_protocol::SeqNum;

use super::admin::has_ended;
use super::calling::CallError;
use super::engine::Engine;
use super::journal::{Journal, Stop};
use super::json::value_hash;
use super::outside::NotAppended;
use super::recipients::Reader;
use super::record::{Entry, Event, Id, Message, Receipt, Route, check_size, hash, tags};
use super::signals::{self, Recipient};
use crate::Error;

/// The store's table of receipts.
pub(super) const RECEIPTS: &str = "flexlog.receipts";
/// The most unread messages of one call, with those that are held for its key, and the bytes of its own. Each further
/// worker that sends at the same time may add one.
const MAX_UNREAD: usize = 10_000;
const MAX_UNREAD_BYTES: usize = 16 << 20;

pub(super) fn check(name: &str, value: &str) -> Result<(), Error> {
    signals::check_name("message", name)?;
    check_size("a message's value", value.len())
}

impl Message {
    pub(super) fn bytes(&self) -> usize {
        self.name.len() + self.value.len()
    }

    /// The key and the value of its receipt: the recipient and a hash of the message's value, as JSON.
    pub(super) fn receipt_cell(&self) -> Option<(String, String)> {
        let Receipt { key, call } = self.receipt?;
        Some((receipt_name(key), format!(r#"["{call}","{}"]"#, value_hash(&self.value))))
    }
}

pub(super) fn receipt_name(key: u128) -> String {
    format!("{key:032x}")
}

/// The outcome of [`Engine::post`].
enum Posted {
    /// The call has the message.
    Accepted,
    /// The receipt has changed, perhaps by this very append.
    Superseded,
    /// This call has ended, before or after it got the message.
    Ended(Id),
}

/// What the receipt for an idempotency key shows.
enum Earlier {
    /// This call has the message, has taken it, or has passed it on.
    Kept(Id),
    /// No call will take the message. A receipt that says otherwise has this number.
    Missing(Option<SeqNum>),
}

pub(super) fn unreadable(stop: Stop) -> CallError {
    let why = if let Stop::Stuck(why) = stop { why } else { "try again".to_owned() };
    CallError::Unavailable(format!("the stored messages cannot be read: {why}"))
}

impl Engine {
    /// Sends a message, and returns the call that has it.
    pub async fn send_message(
        self: &Arc<Self>,
        to: &Recipient,
        name: &str,
        value: &str,
        idempotency_key: Option<&str>,
    ) -> Result<Id, CallError> {
        check(name, value).map_err(|error| CallError::Input { function: "message".into(), why: error.to_string() })?;
        let receipt = idempotency_key.map(|text| match to {
            Recipient::Call(id) => hash(&[&id.to_string(), name, text]),
            Recipient::Key { function, key } => hash(&[function, key, name, text]),
        });
        // A call remembers keys for longer than a receipt lasts, and must not take another value for a repetition.
        let key = match receipt {
            Some(receipt) => (receipt as u64) ^ value_hash(value),
            None => self.host.random() as u64,
        };
        let message = Message { name: name.to_owned(), value: value.to_owned(), key, receipt: None, route: to.route() };
        if let Some(receipt) = receipt {
            let call = self.send_with_receipt(to, &message, receipt).await?;
            // The receipt may name the callee of a delayed call.
            return Ok(if let Recipient::Call(id) = to { *id } else { call });
        }
        loop {
            let call = self.find_recipient(to).await?;
            let since = self.with_index(|index| index.upto).unwrap_or(SeqNum::MIN);
            if self.deliver(call, &message, since).await? {
                return Ok(call);
            }
        }
    }

    async fn send_with_receipt(
        self: &Arc<Self>,
        to: &Recipient,
        message: &Message,
        receipt: u128,
    ) -> Result<Id, CallError> {
        // A failure counts only if the receipt shows no delivery after it, which another request may have made.
        let mut failure = None;
        loop {
            let replaces = match self.check_receipt(receipt, message).await? {
                Earlier::Kept(call) => return Ok(call),
                Earlier::Missing(number) => number,
            };
            if let Some(error) = failure {
                return Err(error);
            }
            let call = match self.find_recipient(to).await {
                Ok(call) => call,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            let with_receipt = Message { receipt: Some(Receipt { key: receipt, call }), ..message.clone() };
            failure = match self.post(call, with_receipt, replaces).await {
                Ok(Posted::Accepted) => return Ok(call),
                Ok(Posted::Ended(_)) if message.route == Route::Call => Some(self.refusal_of_ended(call).await),
                Ok(Posted::Superseded | Posted::Ended(_)) => None,
                Err(error) => Some(error),
            };
        }
    }

    async fn check_receipt(self: &Arc<Self>, receipt: u128, message: &Message) -> Result<Earlier, CallError> {
        let Some((number, json)) =
            self.tables.read_numbered(RECEIPTS, &receipt_name(receipt)).await.map_err(unreadable)?
        else {
            return Ok(Earlier::Missing(None));
        };
        let damaged = || CallError::Unavailable("the message's receipt cannot be read: send it again".to_owned());
        let (id, digest): (String, String) = serde_json::from_str(&json).map_err(|_| damaged())?;
        let id = id.parse().map_err(|_| damaged())?;
        if digest != value_hash(&message.value).to_string() {
            return Err(CallError::Conflict(format!(
                "the idempotency key was used before, for a message to call {id} with another value: use a new key"
            )));
        }
        // The first sender may have stopped before it had passed the message on to a delayed call's callee.
        let Posted::Ended(ended) = self.post(id, message.clone(), None).await? else { return Ok(Earlier::Kept(id)) };
        let was_in_time = self.end_number(ended).await?.is_some_and(|end| number < end);
        planted_bug!(AcceptsAfterEnd => let was_in_time = true);
        let is_kept = was_in_time && !self.tables.has_dropped(ended, message.key).await.map_err(unreadable)?;
        Ok(if is_kept { Earlier::Kept(id) } else { Earlier::Missing(Some(number)) })
    }

    /// Gives a call a message that has no receipt, and no record below `since`. Returns `false` if the call has ended
    /// without it, and the next call of its key must get it.
    pub(super) async fn deliver(self: &Arc<Self>, id: Id, message: &Message, since: SeqNum) -> Result<bool, CallError> {
        let Posted::Ended(ended) = self.post(id, message.clone(), None).await? else { return Ok(true) };
        let (entries, is_trimmed) = self.entries(&tags::journal(ended), since).await?;
        let end = entries.iter().position(|(_, entry)| entry.id == ended && matches!(entry.event, Event::End { .. }));
        let is_message = |(_, entry): &(_, Entry)| matches!(&entry.event, Event::Message(it) if it.key == message.key);
        if entries[..end.unwrap_or_default()].iter().any(is_message) {
            return Ok(true);
        }
        if is_trimmed {
            self.ended_with(ended).await?;
            return Err(CallError::Conflict(format!(
                "call {id} has ended, and may have got the message: see `flexlog-functions show {id}`"
            )));
        }
        if message.route == Route::Key { Ok(false) } else { Err(self.refusal_of_ended(id).await) }
    }

    async fn refusal_of_ended(&self, id: Id) -> CallError {
        self.ended_with(id).await.err().unwrap_or_else(|| has_ended(id))
    }

    /// Appends a message unless the call has it, until its journal shows the message or the end.
    async fn post(
        self: &Arc<Self>,
        mut id: Id,
        mut message: Message,
        replaces: Option<SeqNum>,
    ) -> Result<Posted, CallError> {
        let mut reader = Reader::open(self, id).await;
        loop {
            let Some(journal) = reader.read().await else { return Ok(Posted::Ended(id)) };
            let has_message = journal.body.inbox.has_seen(message.key);
            if let Some(callee) = signals::delayed_callee(journal) {
                let mut callees = Reader::open(self, callee).await;
                let Some(target) = callees.read().await else {
                    // The delayed call's end reports a message that its callee has not got.
                    return Ok(if has_message { Posted::Accepted } else { Posted::Ended(callee) });
                };
                // The callee may still be copying, and this message must not overtake the earlier ones.
                for earlier in journal.body.inbox.missing_in(&target.body.inbox) {
                    self.append_message(callee, &earlier, None).await?;
                }
                if !has_message {
                    (id, reader) = (callee, callees);
                    message.receipt = message.receipt.map(|receipt| Receipt { call: callee, ..receipt });
                    continue;
                }
            }
            if has_message {
                return Ok(Posted::Accepted);
            }
            check_space(journal, &message).await?;
            if !self.append_message(id, &message, replaces).await? {
                return Ok(Posted::Superseded);
            }
            planted_bug!(AcceptsAfterEnd => return Ok(Posted::Accepted));
        }
    }

    /// Returns `false` if the message's receipt has another number than `replaces`, perhaps by this very append.
    pub(super) async fn append_message(
        &self,
        id: Id,
        message: &Message,
        replaces: Option<SeqNum>,
    ) -> Result<bool, CallError> {
        let entries = [Entry { at: self.host.now(), id, event: Event::Message(message.clone()) }];
        let name = message.receipt.map(|receipt| receipt_name(receipt.key));
        // The log may have forgotten the tag of a receipt that counts, or remember that of one that has expired.
        let mut conditions = Vec::new();
        if let Some(name) = &name {
            conditions.push((tags::object(RECEIPTS, name), None));
            conditions.extend(replaces.map(|number| (tags::object(RECEIPTS, name), Some(number))));
        }
        loop {
            match self.append(&entries, conditions.pop(), false).await {
                Ok(_) => return Ok(true),
                Err(NotAppended::Refused(why)) => return Err(CallError::Refused(why)),
                Err(NotAppended::Moved) => {}
            }
            let receipt =
                self.tables.read_numbered(RECEIPTS, name.as_deref().unwrap_or_default()).await.map_err(unreadable)?;
            if receipt.map(|(number, _)| number) != replaces {
                return Ok(false);
            }
        }
    }
}

async fn check_space(journal: &mut Journal, message: &Message) -> Result<(), CallError> {
    let held = if message.route == Route::Key { journal.load_held().await.map_err(unreadable)?.count() } else { 0 };
    let (id, inbox) = (journal.id, &journal.body.inbox);
    if held + inbox.count >= MAX_UNREAD || inbox.bytes + message.bytes() > MAX_UNREAD_BYTES {
        return Err(CallError::Full(format!(
            "call {id} is at its limit of {MAX_UNREAD} unread messages or {MAX_UNREAD_BYTES} bytes: send the message \
             again once it has taken some"
        )));
    }
    Ok(())
}
