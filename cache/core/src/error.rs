//! The reasons why a transaction fails, and why a committed one is rolled back.

use serde::{Deserialize, Serialize};

/// The reason why a transaction, a hold or a call failed. Propagate it with `?`; nothing is written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Stop {
    /// An object is not in the cache. It is fetched, and the function runs again.
    #[error("an object is not in the cache yet: pass this error on, and the transaction runs again")]
    Miss,
    /// The operation needs a site, and none is reachable.
    #[error("'{0}' needs a site, and none answers: try again when the cache is online, or hold it beforehand")]
    Offline(String),
    /// The user may not read or write this name, or only procedures may write it.
    #[error(
        "no right to '{0}': reconnect with a token that grants it (for a write to a strict name, call a procedure)"
    )]
    Denied(String),
    /// Too many transactions or calls wait for a site.
    #[error("too many writes are waiting for a site: try again once earlier transactions are durable")]
    Full,
    /// A size exceeds its limit.
    #[error("{0} is too large: split it")]
    TooLarge(String),
    /// A name or a value is not well-formed.
    #[error("{0}")]
    Invalid(String),
    /// The function's or the procedure's own reason.
    #[error("{0}")]
    Own(String),
    /// The transaction was committed, and then rolled back.
    #[error("{0}")]
    Refused(Refusal),
    /// The cache is closed.
    #[error("the cache is closed: open it again")]
    Closed,
}

/// Why a committed transaction was rolled back. If another site had already accepted it, it takes effect anyway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The user may not write this name.
    #[error(
        "the site refused a write to '{0}', for lack of rights: reconnect with a token that has them, and write again"
    )]
    Denied(String),
    /// The object of this name is at its limit.
    #[error(
        "the site refused a write to '{0}', which is at its size limit: remove from it, or write under another name"
    )]
    TooLarge(String),
    /// The transaction is malformed.
    #[error("the site refused a write, because {0}: correct it, and write again")]
    Invalid(String),
    /// It was in flight when the cache went offline, and the sites no longer know whether they accepted it.
    #[error(
        "a write was in flight more than 90 days ago, and may or may not have arrived: read it, and write again if \
         needed"
    )]
    Expired,
    /// It depends on a write that was lost with sites.
    #[error("a write builds on others that were lost with their sites: read what is left, and write again")]
    Lost,
    /// The transaction removes what a refused transaction added, or edits a text after it.
    #[error("a write builds on one that was refused: read what is left, and write again")]
    Dependent,
}
