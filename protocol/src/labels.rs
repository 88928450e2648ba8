//! Labels: a small map of texts on a color, and the requests for them.
//!
//! ```text
//! request    0 get: color u64 | 1 replace: color u64, change u64, expected labels, new labels
//!            | 2 create: name, owner, width u32, labels | 3 list: the name to continue after
//! reply      0xff, whether replaced u8, the name to continue after, then for each color its id u64 and labels
//! labels     count u8, then each name and value
//! text       length u16, UTF-8; empty for none
//! ```
//!
//! Integers are little-endian. Both travel as auxiliary values of the color 0, so an older node answers `NoSuchColor`.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};

use crate::api::{Answer, Failure, Placement, Request, RequestId};
use crate::limits::{MAX_LABEL_BYTES, MAX_LABELS};
use crate::{Color, SeqNum};

/// The labels of a color: values by name.
pub type Labels = BTreeMap<String, String>;

/// The label of a color that running nodes create and fill themselves. A restore leaves such a color alone.
pub const TRANSIENT: &str = "flexlog.transient";

/// The label of a Kafka topic's first color that has the topic's number of partitions.
pub const KAFKA_PARTITIONS: &str = "kafka.partitions";
/// The most partitions of a Kafka topic.
pub const MAX_KAFKA_PARTITIONS: u32 = 1024;

/// Checks labels against their limits.
///
/// # Errors
/// `Unsupported`, with the limit that is exceeded.
pub fn check(labels: &Labels) -> Result<(), Failure> {
    let bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    let is_invalid = |name: &&String| name.is_empty() || name.chars().any(|c| c == '=' || c.is_control());
    let what = if labels.len() > MAX_LABELS {
        format!("{} labels on a color: keep at most {MAX_LABELS}", labels.len())
    } else if bytes > MAX_LABEL_BYTES {
        format!("labels of {bytes} bytes: keep their names and values within {MAX_LABEL_BYTES} bytes together")
    } else if let Some(name) = labels.keys().find(is_invalid) {
        format!("the label name {name:?}: use at least one character, and neither '=' nor control characters")
    } else if let Some((name, _)) = labels.iter().find(|(_, value)| value.contains('\0')) {
        // A program in C could not pass such a value back as the expected one.
        format!("a NUL character in the value of the label {name:?}: encode the value, for example in base64")
    } else {
        return Ok(());
    };
    Err(Failure::Unsupported(what))
}

/// A request about labels.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LabelRequest {
    /// Reads the labels.
    Get(Color),
    /// Replaces the labels if they equal `expected`.
    Replace {
        color: Color,
        /// A random number, by which the metadata recognizes a retry.
        change: u64,
        expected: Labels,
        labels: Labels,
    },
    /// Creates a color with labels, unless the name is taken.
    Create { name: String, placement: Placement, labels: Labels },
    /// Lists the labels of one page of colors, by name.
    List { after: Option<String> },
}

/// The answer to a [`LabelRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LabelReply {
    /// For `List`: the last name that was examined; `None` after the last page.
    pub next: Option<String>,
    /// For `Replace`: whether the labels were as expected.
    pub is_replaced: bool,
    /// For `List`, the colors that have labels. Otherwise the color of the request, unless it is deleted.
    pub colors: Vec<(Color, Labels)>,
}

fn put_text(into: &mut Vec<u8>, text: &str) {
    into.put_u16_le(text.len() as u16);
    into.put_slice(text.as_bytes());
}

fn text(from: &mut &[u8]) -> Option<String> {
    let len = usize::from(from.try_get_u16_le().ok()?);
    str::from_utf8(from.split_off(..len)?).ok().map(str::to_owned)
}

fn optional_text(from: &mut &[u8]) -> Option<Option<String>> {
    text(from).map(|text| (!text.is_empty()).then_some(text))
}

fn put_labels(into: &mut Vec<u8>, labels: &Labels) {
    into.put_u8(labels.len() as u8);
    for (name, value) in labels {
        put_text(into, name);
        put_text(into, value);
    }
}

fn labels(from: &mut &[u8]) -> Option<Labels> {
    let labels = (0..from.try_get_u8().ok()?).map(|_| Some((text(from)?, text(from)?))).collect::<Option<_>>()?;
    check(&labels).ok().map(|()| labels)
}

impl LabelRequest {
    pub(crate) const NUMBER: SeqNum = SeqNum::from_raw(u64::MAX - 67);

    /// Encodes it as a request with an auxiliary value. Its labels must have passed [`check`].
    #[must_use]
    pub fn to_request(&self, id: RequestId) -> Request {
        let mut value = Vec::new();
        match self {
            Self::Get(color) => {
                value.put_u8(0);
                value.put_u64_le(color.0);
            }
            Self::Replace { color, change, expected, labels } => {
                value.put_u8(1);
                value.put_u64_le(color.0);
                value.put_u64_le(*change);
                put_labels(&mut value, expected);
                put_labels(&mut value, labels);
            }
            Self::Create { name, placement, labels } => {
                value.put_u8(2);
                put_text(&mut value, name);
                put_text(&mut value, placement.owner.as_deref().unwrap_or_default());
                value.put_u32_le(placement.width);
                put_labels(&mut value, labels);
            }
            Self::List { after } => {
                value.put_u8(3);
                put_text(&mut value, after.as_deref().unwrap_or_default());
            }
        }
        Request::Aux { id, color: Color(0), number: Self::NUMBER, set: Some(value.into()) }
    }

    /// Whether a request has the number of these requests.
    #[must_use]
    pub fn is(request: &Request) -> bool {
        matches!(request, Request::Aux { number: Self::NUMBER, .. })
    }

    pub(crate) fn decode(mut value: &[u8]) -> Option<Self> {
        let from = &mut value;
        let request = match from.try_get_u8().ok()? {
            0 => Self::Get(Color(from.try_get_u64_le().ok()?)),
            1 => Self::Replace {
                color: Color(from.try_get_u64_le().ok()?),
                change: from.try_get_u64_le().ok()?,
                expected: labels(from)?,
                labels: labels(from)?,
            },
            2 => Self::Create {
                name: text(from)?,
                placement: Placement { owner: optional_text(from)?, width: from.try_get_u32_le().ok()? },
                labels: labels(from)?,
            },
            3 => Self::List { after: optional_text(from)? },
            _ => return None,
        };
        value.is_empty().then_some(request)
    }
}

impl LabelReply {
    /// The first byte of a reply. No request begins with it, so an older node's echo is not a reply.
    const MARKER: u8 = 0xff;

    /// Encodes it as an answer.
    #[must_use]
    pub fn to_answer(&self, id: RequestId) -> Answer {
        let mut value = vec![Self::MARKER, self.is_replaced.into()];
        put_text(&mut value, self.next.as_deref().unwrap_or_default());
        for (color, labels) in &self.colors {
            value.put_u64_le(color.0);
            put_labels(&mut value, labels);
        }
        Answer::Aux { id, value: Some(value.into()) }
    }

    /// Decodes it from an answer; `None` from an older node.
    #[must_use]
    pub fn of(answer: &Answer) -> Option<Self> {
        let Answer::Aux { value: Some(value), .. } = answer else { return None };
        let from = &mut value.strip_prefix(&[Self::MARKER])?;
        let is_replaced = from.try_get_u8().ok()? != 0;
        let mut reply = Self { is_replaced, next: optional_text(from)?, colors: Vec::new() };
        while !from.is_empty() {
            reply.colors.push((Color(from.try_get_u64_le().ok()?), labels(from)?));
        }
        Some(reply)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MAX_AUX_BYTES;

    fn largest() -> Labels {
        (0..MAX_LABELS).map(|n| (format!("{n:02}"), "v".repeat(MAX_LABEL_BYTES / MAX_LABELS - 2))).collect()
    }

    #[test]
    fn the_largest_requests_fit_and_round_trip() {
        let placement = Placement { owner: Some("root".into()), width: 2 };
        for request in [
            LabelRequest::Get(Color(9)),
            LabelRequest::Replace { color: Color(9), change: 7, expected: largest(), labels: largest() },
            LabelRequest::Create { name: "n".repeat(256), placement, labels: largest() },
            LabelRequest::List { after: None },
        ] {
            let Request::Aux { id, set: Some(value), .. } = request.to_request(1) else { panic!() };
            assert!(value.len() <= MAX_AUX_BYTES);
            assert_eq!(LabelRequest::decode(&value[..value.len() - 1]), None);
            assert_eq!(LabelRequest::decode(&value), Some(request));
            assert_eq!(LabelReply::of(&Answer::Aux { id, value: Some(value) }), None, "an echo");
        }
        let reply = LabelReply {
            is_replaced: true,
            next: Some("a".into()),
            colors: vec![(Color(3), largest()), (Color(4), [].into())],
        };
        assert_eq!(LabelReply::of(&reply.to_answer(1)), Some(reply));
    }

    #[test]
    fn labels_beyond_the_limits_are_refused() {
        assert_eq!(check(&largest()), Ok(()));
        let one = |name: &str, bytes| Labels::from([(name.to_owned(), "v".repeat(bytes))]);
        let many = (0..=MAX_LABELS).map(|n| (n.to_string(), String::new())).collect();
        for labels in [
            many,
            one("a", MAX_LABEL_BYTES),
            one("", 0),
            one("a=b", 0),
            one("a\n", 0),
            [("a".into(), "\0".into())].into(),
        ] {
            assert!(check(&labels).is_err(), "{labels:?}");
        }
    }
}
