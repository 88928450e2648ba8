//! The messages and tag prefixes for rate limits and tag slots, shared by clients, servers and replicas.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::api::{Answer, Request, RequestId};
use crate::{Color, SeqNum, Token};

/// The prefix of all tags that belong to idempotency keys. Nodes forget them when their records are trimmed.
pub const KEY_PREFIX: &str = "idempotency-key:";
/// The prefix of a batch's digest on its last record. It is read from the record, so it takes no tag slot.
pub const INLINE_DIGEST_PREFIX: &str = "idempotency-key:=";
/// The prefix of a batch's digest on its second to last record. It keeps its slot until the next record is trimmed.
pub const INDEXED_DIGEST_PREFIX: &str = "idempotency-key:+";

/// Set in the `seq` of the decision of an atomic append's second attempt. The rest is the first attempt's decision.
const SECOND_ATTEMPT: u64 = 1 << 62;
/// Precedes the number of seconds in the text of a refusal by a rate limit. It is part of the wire protocol.
const RETRY_AFTER: &str = "retry after ";
/// Surround a prefix as the subject of a limit, and follow any subject in a refusal. Part of the wire protocol too.
const PREFIX_QUOTES: (&str, &str) = ("colors '", "*'");
const OVER_LIMIT: &str = " is over its rate limit";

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

/// Encodes a wait for the text of a refusal, rounded up to seconds.
#[must_use]
pub fn retry_after_text(wait: Duration) -> String {
    format!("{RETRY_AFTER}{} s", wait.as_nanos().div_ceil(1_000_000_000))
}

/// Decodes the seconds from a text that contains a [`retry_after_text`].
#[must_use]
pub fn retry_after_secs(text: &str) -> Option<u64> {
    let (_, rest) = text.rsplit_once(RETRY_AFTER)?;
    rest.split_once(" s")?.0.parse().ok()
}

/// Encodes a prefix of color names as the subject of a limit.
#[must_use]
pub fn prefix_subject_text(prefix: &str) -> String {
    format!("{}{prefix}{}", PREFIX_QUOTES.0, PREFIX_QUOTES.1)
}

/// Encodes the subject of a rate limit for the text of a refusal.
#[must_use]
pub fn over_limit_text(subject: impl std::fmt::Display) -> String {
    format!("{subject}{OVER_LIMIT}")
}

/// Decodes the prefix from a text that contains an [`over_limit_text`]. `None` for a principal's limit.
#[must_use]
pub fn limited_prefix(text: &str) -> Option<&str> {
    let (subject, _) = text.rsplit_once(OVER_LIMIT)?;
    subject.split_once(PREFIX_QUOTES.0)?.1.strip_suffix(PREFIX_QUOTES.1)
}

/// A request about a color's use of its shard.
///
/// ```text
/// Tags       0
/// Peek       1
/// Announce   2, or 3 if forced; records u32, bytes u32, little-endian
/// answer     u64, little-endian
/// ```
///
/// An older node refuses the request or echoes it. No request has the length of an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuotaRequest {
    /// Counts the tag slots that the color occupies.
    Tags,
    /// Fails if rate limits would delay an append for more than a second.
    Peek,
    /// Like `Peek`, and on success counts the append against later announcements. A forced one always succeeds.
    Announce { records: u32, bytes: u32, is_forced: bool },
}

impl QuotaRequest {
    pub(crate) const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 66);

    /// Encodes this quota request as a request with an auxiliary value.
    #[must_use]
    pub fn to_request(self, id: RequestId, color: Color) -> Request {
        let mut value = Vec::new();
        match self {
            Self::Tags => value.put_u8(0),
            Self::Peek => value.put_u8(1),
            Self::Announce { records, bytes, is_forced } => {
                value.put_u8(2 + u8::from(is_forced));
                value.put_u32_le(records);
                value.put_u32_le(bytes);
            }
        }
        Request::Aux { id, color, number: Self::NUMBER, set: Some(value.into()) }
    }

    pub(crate) fn decode(mut value: &[u8]) -> Option<Self> {
        let request = match value.try_get_u8().ok()? {
            0 => Self::Tags,
            1 => Self::Peek,
            kind @ (2 | 3) => {
                let records = value.try_get_u32_le().ok()?;
                let bytes = value.try_get_u32_le().ok()?;
                Self::Announce { records, bytes, is_forced: kind == 3 }
            }
            _ => return None,
        };
        value.is_empty().then_some(request)
    }

    /// The successful answer. `count` is 0 except for [`QuotaRequest::Tags`].
    #[must_use]
    pub fn answer(id: RequestId, count: u64) -> Answer {
        Answer::Aux { id, value: Some(Bytes::copy_from_slice(&count.to_le_bytes())) }
    }

    /// The count in an answer; `None` from an older node.
    #[must_use]
    pub fn count_in(answer: &Answer) -> Option<u64> {
        let Answer::Aux { value: Some(value), .. } = answer else { return None };
        value[..].try_into().ok().map(u64::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_that_released_clients_decode_stay_the_same() {
        let subject = over_limit_text(prefix_subject_text("shop/"));
        let text = format!("{subject}; {}", retry_after_text(Duration::from_millis(1500)));
        assert_eq!(text, "colors 'shop/*' is over its rate limit; retry after 2 s");
        assert_eq!((limited_prefix(&text), retry_after_secs(&text)), (Some("shop/"), Some(2)));
    }
}
