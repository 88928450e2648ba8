//! Shared fixtures of FlexLog's tests and benchmarks. They panic when they fail, which fails the test. Benchmarks use the
//! features `process` and `async`, which need no other crate of ours, and the functions that return an `io::Result`.
//!
//! | feature | provides |
//! |---|---|
//! | none | skipping, waiting for a condition, free ports, the paths of our programs, running a command, an HTTP client |
//! | `process` | processes and their groups, topology files, folders, `flexlog up`, namespaces, etcd, PostgreSQL, Redis |
//! | `async` | a TCP proxy, a precise timer, waiting in asynchronous tests |
//! | `cluster` | clusters of processes, client workloads and their checks, damage to a replica's files |
//! | `s3` | an S3 server |
//! | `simulation` | the scheduler, the randomness and the options of the layers' simulators |
//!
//! The kit runs the servers as programs and does not link them, so a change in a server does not rebuild it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr, reason = "a fixture fails by a panic")]

mod command;
pub mod http;
mod ports;
mod programs;
mod skip;
mod turns;
pub mod wait;

#[cfg(feature = "process")]
pub mod database;
#[cfg(feature = "process")]
pub mod etcd;
#[cfg(feature = "process")]
mod folders;
#[cfg(feature = "process")]
pub mod group;
#[cfg(feature = "process")]
pub mod namespaces;
#[cfg(feature = "process")]
pub mod process;
#[cfg(feature = "process")]
pub mod release;
#[cfg(feature = "process")]
mod server;
#[cfg(feature = "process")]
pub mod strace;
#[cfg(feature = "process")]
pub mod topology;

#[cfg(feature = "async")]
pub mod proxy;
#[cfg(feature = "async")]
pub mod timer;

#[cfg(feature = "cluster")]
pub mod ages;
#[cfg(feature = "cluster")]
pub mod cluster;
#[cfg(feature = "cluster")]
mod damage;
#[cfg(feature = "cluster")]
mod data;
#[cfg(feature = "cluster")]
pub mod fleet;
#[cfg(feature = "cluster")]
pub mod history;
#[cfg(feature = "cluster")]
pub mod load;
#[cfg(feature = "cluster")]
pub mod nodes;
#[cfg(feature = "cluster")]
mod stores;

#[cfg(feature = "s3")]
pub mod s3;

#[cfg(feature = "simulation")]
pub mod simulation;

pub use self::command::{outcome, run, text};
#[cfg(feature = "cluster")]
pub use self::damage::{Lost, damage_log, lose_end};
#[cfg(feature = "cluster")]
pub use self::data::{Seeded, assert_contiguous, json_lines, numbers};
#[cfg(feature = "process")]
pub use self::folders::{On, copy_folder, folder, memory_folder};
pub use self::ports::{Endpoint, free_addresses, free_port};
pub use self::programs::{binary, example, program, tool};
#[cfg(feature = "process")]
pub use self::server::Server;
pub use self::skip::{chaos_duration, chaos_seed, first_seed, is_exhaustive, require, rounds, skipped};
#[cfg(feature = "cluster")]
pub use self::stores::assert_same_records;
pub use self::turns::{exclusive_turn, turn};
pub use self::wait::until;
