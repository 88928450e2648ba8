//! Validates a transaction at the site where it originates. Records from other sites are not validated again.

use serde_json::Value;

use super::{SiteCore, Transaction};
use crate::limits::{MAX_OBJECT_BYTES, MAX_TIME_STEP, RUN_DAYS};
use crate::message::Body;
use crate::reserved::Key;
use crate::validate::validate;
use crate::{Access, Json, Op, Refusal, Stop, Write};

/// The canonical form (RFC 8785) of a value.
#[must_use]
pub fn canonical(value: &Value) -> Json {
    // Only non-string keys and non-finite numbers fail, and a `Value` has neither.
    serde_json_canonicalizer::to_string(value).unwrap_or_default().into()
}

impl SiteCore {
    /// Whether a write may use more space than it frees. Other writes are accepted even when there is no space.
    fn may_grow(&self, write: &Write) -> bool {
        let object = self.ledger.store().get(write.name.as_str());
        let is_shorter = |old: &Json, new: &Json| new.len() <= old.len();
        write.ops.iter().any(|op| match (op, object) {
            (Op::Put { value: None, .. }, _) => false,
            (Op::Put { table, key, .. }, _) if Key::of(*table, key) == Key::Marker => false,
            (Op::Edit(update), _) => !update.only_deletes(),
            (_, None) => true,
            (Op::Count(_) | Op::Raise(_), Some(_)) => false,
            (Op::Assign(new), Some(object)) => !object.register.as_ref().is_some_and(|(_, old)| is_shorter(old, new)),
            (Op::Put { table, key, seen, value: Some(new) }, Some(object)) => {
                !object.puts_to(*table, key).any(|(slot, old)| seen.contains(&slot.2) && is_shorter(old, new))
            }
        })
    }

    pub(super) fn exceeds_object_limit(&self, write: &Write) -> bool {
        // Markers take space too, and so do deletions from a text until it is merged.
        let is_marker =
            |op: &Op| matches!(op, Op::Put { table, key, value: Some(_), .. } if Key::of(*table, key) == Key::Marker);
        let adds_metadata = write.edits().next().is_some() || write.ops.iter().any(is_marker);
        let may_grow = self.may_grow(write);
        let limit = if may_grow { MAX_OBJECT_BYTES } else { 2 * MAX_OBJECT_BYTES };
        (may_grow || adds_metadata) && self.ledger.size_of(&write.name) + write.size() > limit
    }

    pub(super) fn check_transaction(&self, access: &Access, txn: &Transaction) -> Result<(), Refusal> {
        let invalid = |why: &str| Err(Refusal::Invalid(why.to_owned()));
        match &txn.body {
            _ if txn.day < self.mark.day.minus(RUN_DAYS) => return Err(Refusal::Expired),
            Body::Empty => return Ok(()),
            _ if txn.time > self.ledger.time().saturating_add(MAX_TIME_STEP) => {
                return invalid("its time is far ahead of all others");
            }
            Body::Call(_) | Body::Writes(_) => {}
        }
        match validate(&txn.body) {
            Ok(()) => {}
            Err(Stop::TooLarge(_)) => return invalid("it is larger than a transaction may be"),
            Err(why) => return invalid(&why.to_string()),
        }
        for write in txn.body.writes() {
            if !access.may_write(write.name.as_str()) {
                return Err(Refusal::Denied(write.name.to_string()));
            }
            if self.exceeds_object_limit(write) {
                return Err(Refusal::TooLarge(write.name.to_string()));
            }
        }
        Ok(())
    }

    /// Why the site cannot accept this transaction now, from any user.
    pub(super) fn overload_reason(&self, body: &Body) -> Option<&'static str> {
        // A call counts as freeing, since its procedure may delete data.
        let only_frees = !body.writes().iter().any(|write| self.may_grow(write));
        let limit = self.config.limits.site_bytes;
        if self.ledger.bytes() > if only_frees { limit.saturating_add(limit / 8) } else { limit } {
            return Some("it is full, so writes wait here: ask its operator for more space");
        }
        (!self.history.has_space_for_caches()).then_some("its log is behind, so writes wait here for a moment")
    }
}
