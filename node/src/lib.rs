//! A FlexLog node: server sockets, clocks, the embedded cluster and the flexlog command.

mod auxiliary;
pub mod cli;
pub mod embedded;
pub mod engine;
mod files;
mod follow;
mod holder;
pub mod links;
mod made;
mod outlet;
pub mod process;
mod retention;
mod server;
mod stores;
mod trace;
mod transport;
