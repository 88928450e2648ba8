//! The former paths of the requests in [`crate::internal`].

pub use crate::internal::{AuxKind, AuxRequest, Request as DecodedRequest};
