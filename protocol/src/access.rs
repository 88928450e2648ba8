//! The messages of access control.
//!
//! The released request, answer and failure types cannot gain variants. So these requests travel as auxiliary values of
//! color 0, which no cluster has, and a refusal as a [`Failure`] whose text starts with an error code. A node without
//! access control answers that the color does not exist, and an older client displays the text.
//!
//! The codes are part of the wire protocol, and only [`AccessRefusal::of_text`] decodes them.

use std::fmt::Display;

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::api::{Answer, Failure, Request, RequestId};
use crate::ids::{Color, SeqNum};

/// The longest token, in bytes.
pub const MAX_TOKEN_SECRET_BYTES: usize = 256;

/// The reason why access control refused a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum AccessRefusal {
    /// The token is missing, unknown, revoked or expired.
    Unauthenticated,
    /// The principal lacks a role.
    Denied,
    /// A limit of the principal or of the color is exceeded. A later retry can succeed.
    OverLimit,
}

impl AccessRefusal {
    /// The error code on the wire.
    fn code(self) -> &'static str {
        match self {
            Self::Unauthenticated => "not authenticated: ",
            Self::Denied => "permission denied: ",
            Self::OverLimit => "over the limit: ",
        }
    }

    /// Encodes the error code, followed by the explanation `why`.
    #[must_use]
    pub fn text(self, why: impl Display) -> String {
        format!("{}{why}", self.code())
    }

    /// Decodes the error code that [`AccessRefusal::text`] wrote.
    #[must_use]
    pub fn of_text(text: &str) -> Option<Self> {
        [Self::Unauthenticated, Self::Denied, Self::OverLimit].into_iter().find(|it| text.starts_with(it.code()))
    }

    /// Encodes the refusal in the failure variant whose text clients of every release display unchanged.
    #[must_use]
    pub fn failure(self, why: impl Display) -> Failure {
        Failure::Metadata(self.text(why))
    }
}

impl Failure {
    /// The kind of refusal, if access control refused the request.
    #[must_use]
    pub fn access_refusal(&self) -> Option<AccessRefusal> {
        if let Self::Metadata(text) = self { AccessRefusal::of_text(text) } else { None }
    }
}

/// A request about rights. Answered by [`Answer::Aux`] or [`Answer::Failed`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessRequest {
    /// Authenticates the connection as this token's principal. An empty token makes it anonymous, even with a
    /// certificate. Only a [`Request::bind`] may precede it.
    Authenticate(Bytes),
    /// A command of `flexlog rights`, `token`, `role`, `limit` or `audit`, in JSON.
    Administer(Bytes),
}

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

/// Explains why appends to a color are refused or delayed, since an [`AppendRefusal`](crate::api::AppendRefusal) has no
/// text. It precedes the refusals, and is repeated each second of a delay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppendNotice {
    /// The color.
    pub color: Color,
    /// The text from [`AccessRefusal::text`].
    pub why: String,
}

impl AppendNotice {
    /// The id of the answer that carries a notice. No request has this id.
    const ID: RequestId = RequestId::MAX - 64;

    /// The kind of the refusal. `None` for a kind of a later release.
    #[must_use]
    pub fn refusal(&self) -> Option<AccessRefusal> {
        AccessRefusal::of_text(&self.why)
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
    use super::*;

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
