//! The runtime's real environment: the log's client, stores, HTTP, clocks and threads.

pub(crate) mod access;
mod admin;
pub(crate) mod deployments;
pub(crate) mod edge;
pub(crate) mod functions;
mod host;
mod http;
#[cfg(feature = "local")]
mod local;
mod log;
pub(crate) mod log_store;
mod messages;
mod openapi;
#[cfg(any(feature = "postgres", feature = "valkey"))]
mod ordered;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod redb;
mod remote;
mod server;
mod stores;
pub(crate) mod traces;
pub(crate) mod triggers;
#[cfg(feature = "valkey")]
pub(crate) mod valkey;
pub(crate) mod worker;
