//! [`LabelRequest`] and [`LabelReply`] as auxiliary values.
//!
//! ```text
//! request    0 get: color u64 | 1 replace: color u64, change u64, expected labels, new labels
//!            | 2 create: name, owner, width u32, labels | 3 list: the name to continue after
//! reply      0xff, whether replaced u8, the name to continue after, then for each color its id u64 and labels
//! labels     count u8, then each name and value
//! text       length u16, UTF-8; empty for none
//! ```
//!
//! Integers are little-endian.

use bytes::{Buf as _, BufMut as _};

use crate::Color;
use crate::api::Placement;
use crate::labels::{LabelReply, LabelRequest, Labels, check};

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
    /// Its labels must have passed [`check`].
    pub(super) fn encode(&self) -> Vec<u8> {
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
        value
    }

    pub(super) fn decode(mut value: &[u8]) -> Option<Self> {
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
    /// The first byte of a reply.
    const MARKER: u8 = 0xff;

    pub(in crate::wire) fn encode(&self) -> Vec<u8> {
        let mut value = vec![Self::MARKER, self.is_replaced.into()];
        put_text(&mut value, self.next.as_deref().unwrap_or_default());
        for (color, labels) in &self.colors {
            value.put_u64_le(color.0);
            put_labels(&mut value, labels);
        }
        value
    }

    pub(super) fn decode(value: &[u8]) -> Option<Self> {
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
    use crate::limits::{MAX_AUX_BYTES, MAX_LABEL_BYTES, MAX_LABELS};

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
            let value = request.encode();
            assert!(value.len() <= MAX_AUX_BYTES);
            assert_eq!(LabelRequest::decode(&value[..value.len() - 1]), None);
            assert_eq!(LabelRequest::decode(&value), Some(request));
        }
        let reply = LabelReply {
            is_replaced: true,
            next: Some("a".into()),
            colors: vec![(Color(3), largest()), (Color(4), [].into())],
        };
        assert_eq!(LabelReply::decode(&reply.encode()), Some(reply));
    }
}
