//! Clusters of `flexlog serve` nodes, as real processes.

mod bootstrap;
mod chaos;
mod commands;
mod convert;
mod healing;
mod released;
#[cfg(feature = "quic")]
mod tls;
