//! Clusters of `flexlog serve` nodes, as real processes.

mod bootstrap;
mod chaos;
mod healing;
#[cfg(feature = "quic")]
mod tls;
