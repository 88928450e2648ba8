//! The messages that travel inside others. These bytes are fixed, since 0.1.3 sends and expects them. **Add none:** a
//! new message gets a field of its own.
//!
//! | message | travels as | module |
//! |---|---|---|
//! | 12 requests | the auxiliary values of reserved numbers | `requests`, `labels` |
//! | the replies to four of them; append notices | auxiliary values | `answers`, `labels` |
//! | the missing shards of a partial report | colors, and a bit of the seal's number | `reports` |
//! | an import's placement | two conditions | `transfer` |
//! | failure codes, and the details of a rate limit | fixed parts of texts | `text` |

pub(super) mod answers;
mod labels;
pub(super) mod reports;
pub(super) mod requests;
pub mod text;
mod transfer;
