//! The long tests of the server and the command: they wait for timeouts, kill clusters, write great volumes, or need
//! other programs. Run them with `cargo test --test long`.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stderr, reason = "a test that panics has failed")]

#[cfg(feature = "quic")]
mod chaos;
mod cluster;
mod command;
mod disk;
#[cfg(feature = "quic")]
mod durable;
mod examples;
#[cfg(feature = "quic")]
mod failover;
mod full_disks;
mod greedy;
mod http;
mod kafka;
mod kill;
mod layers;
mod medium;
mod metadata;
mod monitoring;
mod netns;
mod order;
mod records;
mod repair;
#[cfg(feature = "quic")]
mod replicated;
#[cfg(feature = "quic")]
mod reshape;
mod retention;
mod round_trip;
mod serve;
mod sessions;
mod shards;
mod shared_memory;
mod space;
mod stored;
mod sync_order;
mod tenancy;
mod views;
mod writer;
