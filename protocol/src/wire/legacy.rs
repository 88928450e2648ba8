//! The encodings in which one message travels as another. Released peers and programs depend on them, so they never
//! change. **Add none:** `docs/internals/compatibility.md` says how the protocol grows.
//!
//! | message | travels as | module |
//! |---|---|---|
//! | 13 requests | the auxiliary values of reserved numbers | `requests` |
//! | a connection's binding | the closing of a session | `requests` |
//! | the replies to those requests, staged reports, append notices | auxiliary values | `answers` |
//! | an offer; a notice | a confirmation; stable marks | `fast_path` |
//! | an import's placement | two conditions | `transfer` |
//! | failure codes, and the details of a rate limit | fixed parts of texts | `text` |
//!
//! The other modules have the bytes of the auxiliary values. The conversions of [`crate::internal`] apply all this, so
//! the code that handles a message does not.

mod access;
pub(crate) mod answers;
mod auxiliary;
mod colors;
pub(super) mod fast_path;
mod labels;
mod quota;
pub(crate) mod requests;
pub mod text;
mod transfer;
