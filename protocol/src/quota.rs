//! The messages and tag prefixes for rate limits and tag slots, shared by clients, servers and replicas.

pub use crate::wire::text::{limited_scope, over_limit_text, retry_after_secs, retry_after_text, scope_subject_text};
use crate::{Color, Lsn, Tag, Token};

/// The prefix of all tags that belong to idempotency keys. Nodes forget them when their records are trimmed.
pub const KEY_PREFIX: &str = "idempotency-key:";
/// The prefix of a batch's digest on its last record. It is read from the record, so it takes no tag slot.
pub const INLINE_DIGEST_PREFIX: &str = "idempotency-key:=";
/// The prefix of a batch's digest on its second to last record. It keeps its slot until the next record is trimmed.
pub const INDEXED_DIGEST_PREFIX: &str = "idempotency-key:+";
/// The prefix of the tags of idempotent Kafka producers.
pub const PRODUCER_PREFIX: &str = "idempotency-key:kafka:";

/// The tag whose trim point says up to which number a color's idempotency keys have expired. No record has it.
pub const EXPIRED_KEYS_TAG: &str = KEY_PREFIX;

/// Whether a tag is an idempotency key or its digest, and so holds a record only until it has expired.
#[must_use]
pub fn is_idempotency_key(tag: &[u8]) -> bool {
    tag.starts_with(KEY_PREFIX.as_bytes()) && !tag.starts_with(PRODUCER_PREFIX.as_bytes())
}

/// Whether trims by tag have removed a record with these tags: it is trimmed under one of them, and each other one is
/// trimmed too or is an expired key. `is_trimmed` says whether a tag's trim point covers the record.
pub fn is_removed_by_tags<'a>(tags: impl IntoIterator<Item = &'a [u8]>, is_trimmed: impl Fn(&[u8]) -> bool) -> bool {
    let mut has_trimmed = false;
    let mut has_key = false;
    for tag in tags {
        if is_trimmed(tag) {
            has_trimmed = true;
        } else if is_idempotency_key(tag) {
            has_key = true;
        } else {
            return false;
        }
    }
    has_trimmed && (!has_key || is_trimmed(EXPIRED_KEYS_TAG.as_bytes()))
}

/// Separates a producer's tag from the state in a *state tag*. A producer has a slot for one of those: it passes to the
/// next, and ends with the slot of the producer's own tag. So the state outlives the record that brought it.
pub const STATE_SEPARATOR: u8 = b'/';

/// The producer's own tag, if this is a [state tag](STATE_SEPARATOR).
#[must_use]
pub fn producer_of_state(tag: &[u8]) -> Option<&[u8]> {
    let id_len = tag.strip_prefix(PRODUCER_PREFIX.as_bytes())?.iter().position(|byte| *byte == STATE_SEPARATOR)?;
    Some(&tag[..PRODUCER_PREFIX.len() + id_len])
}

/// The most tags in one request for a release.
pub const MAX_RELEASED_TAGS: usize = 1024;

/// A member's request for entries that free the slots of tags.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Release {
    /// The id that the leader's answer repeats.
    pub ask: u64,
    pub color: Color,
    pub tags: Vec<Tag>,
    /// The entry, of this leader, as of which the member has checked the tags. If a later one numbers records of the
    /// color, nothing is written.
    pub checked_at: Lsn,
}

/// Set in the `seq` of the decision of an atomic append's second attempt. The rest is the first attempt's decision.
const SECOND_ATTEMPT: u64 = 1 << 62;

/// The decision for repeating an atomic append that was aborted while it waited for a rate limit.
#[must_use]
pub fn second_attempt(decision: Token) -> Token {
    Token { seq: decision.seq | SECOND_ATTEMPT, ..decision }
}

/// The decision of an atomic append's first attempt, given that of either attempt.
#[must_use]
pub fn first_attempt(decision: Token) -> Token {
    Token { seq: decision.seq & !SECOND_ATTEMPT, ..decision }
}

/// A request about a color's use of its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuotaRequest {
    /// Counts the tag slots that the color occupies.
    Tags,
    /// Fails if rate limits would delay an append for more than a second.
    /// Its count is the shorter delay that remains, in microseconds.
    Peek,
    /// Like `Peek`, and on success counts the append against later announcements. A forced one always succeeds.
    Announce { records: u32, bytes: u32, is_forced: bool },
}

/// The tag by which the leader of a Kafka partition fences its predecessors. Only its slot matters, not its record.
pub const KAFKA_LEADER_TAG: &str = "kafka.leader";
