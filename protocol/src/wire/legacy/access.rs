//! The requests and notices of access control as auxiliary values. The requests name color 0, so a node without access
//! control answers that the color does not exist.

use bytes::{Buf as _, BufMut as _};

use crate::access::{AccessRefusal, AccessRequest, AppendNotice};
use crate::api::{Answer, Request, RequestId};
use crate::ids::{Color, SeqNum};

impl AccessRequest {
    const AUTHENTICATE: SeqNum = SeqNum::from_raw(u64::MAX - 64);
    const ADMINISTER: SeqNum = SeqNum::from_raw(u64::MAX - 65);

    /// Encodes this access request as a request with an auxiliary value.
    #[must_use]
    pub fn into_request(self, id: RequestId) -> Request {
        let (number, value) = match self {
            Self::Authenticate(secret) => (Self::AUTHENTICATE, secret),
            Self::Administer(command) => (Self::ADMINISTER, command),
        };
        Request::Aux { id, color: Color(0), number, set: Some(value) }
    }

    /// Decodes the access request that `request` carries, if any, with the request's id.
    #[must_use]
    pub fn of(request: &Request) -> Option<(RequestId, Self)> {
        let Request::Aux { id, color: Color(0), number, set: Some(value) } = request else { return None };
        match *number {
            Self::AUTHENTICATE => Some((*id, Self::Authenticate(value.clone()))),
            Self::ADMINISTER => Some((*id, Self::Administer(value.clone()))),
            _ => None,
        }
    }
}

impl AppendNotice {
    /// The id of the answer that carries a notice. No request has this id.
    const ID: RequestId = RequestId::MAX - 64;

    /// The kind of the refusal. `None` for a kind of a later release.
    #[must_use]
    pub fn refusal(&self) -> Option<AccessRefusal> {
        AccessRefusal::of_text(&self.why)
    }

    /// The prefix of color names whose rate limit delays the appends. `None` for a principal's limit.
    #[doc(hidden)]
    #[must_use]
    pub fn limited_prefix(&self) -> Option<&str> {
        super::text::limited_prefix(&self.why)
    }

    /// Encodes the notice as an answer, whose value is the color, little-endian, then the text.
    #[must_use]
    pub fn to_answer(&self) -> Answer {
        let mut value = Vec::new();
        value.put_u64_le(self.color.0);
        value.put_slice(self.why.as_bytes());
        Answer::Aux { id: Self::ID, value: Some(value.into()) }
    }

    /// Decodes the notice that `answer` carries, if any.
    #[must_use]
    pub fn of(answer: &Answer) -> Option<Self> {
        let Answer::Aux { id: Self::ID, value: Some(value) } = answer else { return None };
        let mut rest = &value[..];
        let color = Color(rest.try_get_u64_le().ok()?);
        Some(Self { color, why: String::from_utf8_lossy(rest).into_owned() })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::api::Failure;

    #[test]
    fn access_messages_round_trip() {
        for refusal in [AccessRefusal::Unauthenticated, AccessRefusal::Denied, AccessRefusal::OverLimit] {
            assert_eq!(refusal.failure("why").access_refusal(), Some(refusal));
        }
        assert_eq!(
            Failure::Metadata("the metadata cannot be read: permission denied: x".into()).access_refusal(),
            None
        );
        for request in [AccessRequest::Authenticate(Bytes::new()), AccessRequest::Administer("{}".into())] {
            assert_eq!(AccessRequest::of(&request.clone().into_request(7)), Some((7, request)));
        }
        let notice = AppendNotice { color: Color(9), why: AccessRefusal::Denied.text("why") };
        assert_eq!(AppendNotice::of(&notice.to_answer()), Some(notice));
        assert_eq!(AppendNotice::of(&Answer::Aux { id: AppendNotice::ID, value: Some("short".into()) }), None);
    }
}
