//! The decisions of rights and limits. They have no clock and do no I/O, so the simulator runs the server's code.
//!
//! A request needs a right ([`requirement`]) that its [`caller`] must have. It is then charged to rate limits
//! ([`buckets`]), and waits for them in its connection's [`lanes`]. An append's new tags count towards its principal's
//! share of the shard ([`tag_shares`]).

pub mod buckets;
pub mod caller;
pub mod lanes;
pub mod refusal;
pub mod requirement;
pub mod tag_shares;
