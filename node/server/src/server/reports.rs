//! What a server tells operators: its status, its health and its warnings.

pub(crate) mod monitor;
pub(crate) mod status;
pub(crate) mod throttle;
