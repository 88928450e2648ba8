//! Messages: values that are sent to a call, which takes each of them once, in order.
//!
//! A message is a record in the recipient's journal, which puts it into the [inbox](super::inbox). The step that
//! answers a wait takes it out again. That step is always the first record of its append, so the wait is still open
//! when the function gets there, and one that has lost a race takes nothing.
//!
//! Only the first record with a message's key counts, so any append may be repeated. A sender's idempotency key also
//! leaves a *receipt* for a day, since the recipient may have ended, and its key may have passed to the next call.

use std::sync::Arc;

use flexlog_protocol::SeqNum;

use super::admin::has_ended;
use super::calling::CallError;
use super::engine::Engine;
use super::journal::Journal;
use super::json::value_hash;
use super::outside::NotAppended;
use super::recipients::Reader;
use super::record::{Entry, Event, Id, Message, Receipt, check_size, hash, tags};
use super::signals::{self, Recipient};
use crate::Error;

/// The store's table of receipts.
pub(super) const RECEIPTS: &str = "flexlog.receipts";
/// The most unread messages of one call, and their bytes. Each further worker that sends at the same time may add one.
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
        let mut message = Message { name: name.to_owned(), value: value.to_owned(), key, receipt: None };
        if let Some(id) = self.confirm_receipt(receipt, &message).await? {
            return Ok(id);
        }
        let sent = async {
            let call = self.find_recipient(to).await?;
            message.receipt = receipt.map(|key| Receipt { key, call });
            Ok((call, self.post(call, &message).await?))
        };
        let sent = sent.await;
        if let Ok((call, true)) = sent {
            return Ok(call);
        }
        // A concurrent request with the same idempotency key may have come first.
        match self.confirm_receipt(receipt, &message).await? {
            Some(id) => Ok(id),
            None => sent.map(|(call, _)| call),
        }
    }

    /// Returns the call that has got the message with this receipt, if there is one.
    async fn confirm_receipt(
        self: &Arc<Self>,
        receipt: Option<u128>,
        message: &Message,
    ) -> Result<Option<Id>, CallError> {
        let Some(key) = receipt else { return Ok(None) };
        let unreadable = || CallError::Unavailable("the message's receipt cannot be read: send it again".to_owned());
        let Some(json) = self.read_now(RECEIPTS, &receipt_name(key)).await.map_err(|_| unreadable())? else {
            return Ok(None);
        };
        let (id, digest): (String, String) = serde_json::from_str(&json).map_err(|_| unreadable())?;
        let id = id.parse().map_err(|_| unreadable())?;
        if digest != value_hash(&message.value).to_string() {
            return Err(CallError::Conflict(format!(
                "the idempotency key was used before, for a message to call {id} with another value: use a new key"
            )));
        }
        // The first sender may have stopped before it had passed the message on to a delayed call's callee.
        match self.post(id, &Message { receipt: None, ..message.clone() }).await {
            Ok(_) | Err(CallError::Conflict(_) | CallError::NoCall(_)) => Ok(Some(id)),
            Err(error) => Err(error),
        }
    }

    /// Gives a call a message. Returns `false` if one with its key or its receipt came first.
    pub(super) async fn post(self: &Arc<Self>, id: Id, message: &Message) -> Result<bool, CallError> {
        let mut reader = Reader::open(self, id).await;
        let mut is_new = false;
        // A delayed call takes a second pass, since its callee may have begun and copied the inbox meanwhile.
        for is_second_pass in [false, true] {
            let Some(journal) = reader.read().await else {
                return if is_second_pass { Ok(is_new) } else { self.check_ended_has(id, message).await };
            };
            if let Some(callee) = signals::delayed_callee(journal) {
                let mut callees = Reader::open(self, callee).await;
                let Some(target) = callees.read().await else {
                    return if is_second_pass { Ok(is_new) } else { self.check_ended_has(callee, message).await };
                };
                // The callee may still be copying, and this message must not overtake the earlier ones.
                for earlier in journal.body.inbox.missing_in(&target.body.inbox) {
                    self.append_message(callee, &earlier).await?;
                }
                if journal.body.inbox.has_seen(message.key) {
                    return Ok(is_new);
                }
                return self.enqueue(target, message).await;
            }
            if !is_second_pass {
                is_new = self.enqueue(journal, message).await?;
            }
            if !signals::is_delayed(journal) {
                break;
            }
        }
        Ok(is_new)
    }

    async fn enqueue(&self, journal: &Journal, message: &Message) -> Result<bool, CallError> {
        let (id, inbox) = (journal.id, &journal.body.inbox);
        if inbox.has_seen(message.key) {
            return Ok(false);
        }
        if inbox.count >= MAX_UNREAD || inbox.bytes + message.bytes() > MAX_UNREAD_BYTES {
            return Err(CallError::Full(format!(
                "call {id} is at its limit of {MAX_UNREAD} unread messages or {MAX_UNREAD_BYTES} bytes: send the \
                 message again once it has taken some"
            )));
        }
        self.append_message(id, message).await
    }

    /// Returns `false` if the message's receipt exists, perhaps by this very append.
    async fn append_message(&self, id: Id, message: &Message) -> Result<bool, CallError> {
        let entries = [Entry { at: self.host.now(), id, event: Event::Message(message.clone()) }];
        let name = message.receipt.map(|receipt| receipt_name(receipt.key));
        let mut condition = name.as_ref().map(|name| (tags::object(RECEIPTS, name), None));
        loop {
            match self.append(&entries, condition.take(), false).await {
                Ok(_) => return Ok(true),
                Err(NotAppended::Refused(why)) => return Err(CallError::Refused(why)),
                Err(NotAppended::Moved) => {}
            }
            // The log may remember the tag of a receipt that has expired.
            if self.read_now(RECEIPTS, name.as_deref().unwrap_or_default()).await != Ok(None) {
                return Ok(false);
            }
        }
    }

    /// Fails unless an ended call had got the message, as far as the log still shows that.
    async fn check_ended_has(&self, id: Id, message: &Message) -> Result<bool, CallError> {
        let (entries, _) = self.entries(&tags::journal(id), SeqNum::MIN).await?;
        if entries.iter().any(|(_, entry)| matches!(&entry.event, Event::Message(sent) if sent.key == message.key)) {
            return Ok(false);
        }
        self.ended_with(id).await?;
        Err(has_ended(id))
    }
}
