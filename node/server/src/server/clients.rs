//! The way of a client's request: its connection, its rights, its handler and its answer.

pub(crate) mod access;
pub(crate) mod connections;
pub(crate) mod control;
pub(crate) mod fence;
pub(crate) mod finalizer;
pub(crate) mod outbox;
pub(crate) mod relay;
pub(crate) mod requests;
pub(crate) mod since;
