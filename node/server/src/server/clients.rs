//! The way of a client's request: its connection, its rights, its handler and its answer.
//!
//! [`connections`] decodes it, [`access`] authorizes it, [`requests`] passes it to the engine or to [`metadata`], whose
//! reply a [`Viewer`](access::Viewer) filters, and [`outbox`] sends the answer.

pub(crate) mod access;
pub(crate) mod connections;
pub(crate) mod control;
pub(crate) mod fence;
pub(crate) mod finalizer;
pub(crate) mod metadata;
pub(crate) mod outbox;
pub(crate) mod relay;
pub(crate) mod requests;
pub(crate) mod since;
