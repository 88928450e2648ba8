//! A FlexLog node: server sockets, clocks, the embedded cluster and the flexlog command.

mod access;
mod archive;
mod auxiliary;
pub mod cli;
pub mod embedded;
pub mod engine;
mod error;
mod files;
mod http;
pub mod links;
pub mod metrics;
mod options;
mod pipe;
pub mod process;
mod retention;
mod rollback;
mod server;
mod start;
mod stores;
mod telemetry;
mod threads;
mod trace;
mod transport;
mod writer;
