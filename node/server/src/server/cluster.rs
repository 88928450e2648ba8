//! The server's ties to the other servers: links, connections, and the watch of the metadata.

pub(crate) mod decisions;
pub(crate) mod dialer;
pub(crate) mod follow;
pub(crate) mod handover;
pub(crate) mod peers;
pub(crate) mod piggyback;
pub(crate) mod siblings;
