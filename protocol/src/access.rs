//! The messages of access control, and the scopes of roles and limits.

mod scope;

use bytes::Bytes;

pub use self::scope::{Scope, partition_of};
use crate::ids::Color;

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

/// A request about rights. Answered by `Aux` or `Failed`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessRequest {
    /// Authenticates the connection as this token's principal. An empty token makes it anonymous, even with a
    /// certificate. Only a [binding](crate::api::Request::Bind) may precede it.
    Authenticate(Bytes),
    /// A command of `flexlog rights`, `token`, `role`, `limit` or `audit`, in JSON.
    Administer(Bytes),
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
