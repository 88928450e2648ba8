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
//! Integers are little-endian. Both travel as auxiliary values of the color 0, so an older node answers `NoSuchColor`.

use bytes::{Buf as _, BufMut as _};

use crate::api::{Answer, Placement, Request, RequestId};
use crate::labels::{LabelReply, LabelRequest, Labels, check};
use crate::{Color, SeqNum};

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
