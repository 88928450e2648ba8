//! The FlexLog server as a library: a cluster in one process ([`embedded`]), or one process of a cluster ([`process`]).
//!
//! Hidden items are public for the `flexlog` command only, and may change in any release.

#[doc(hidden)]
pub mod access;
#[doc(hidden)]
pub mod archive;
mod auxiliary;
pub mod embedded;
pub mod engine;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod http;
pub mod links;
mod logging;
pub mod metrics;
#[doc(hidden)]
pub mod options;
mod pipe;
pub mod process;
mod retention;
#[doc(hidden)]
pub mod rollback;
mod server;
mod start;
#[doc(hidden)]
pub mod stores;
#[doc(hidden)]
pub mod telemetry;
mod threads;
mod trace;
#[doc(hidden)]
pub mod transport;
mod writer;
