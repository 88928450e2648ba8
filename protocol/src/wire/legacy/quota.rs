//! [`QuotaRequest`] and its answer as auxiliary values.
//!
//! ```text
//! Tags       0
//! Peek       1
//! Announce   2, or 3 if forced; records u32, bytes u32, little-endian
//! answer     u64, little-endian
//! ```
//!
//! An older node refuses the request or echoes it. No request has the length of an answer.

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::api::{Answer, Request, RequestId};
use crate::quota::QuotaRequest;
use crate::{Color, SeqNum};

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
