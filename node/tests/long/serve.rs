//! Clusters of `flexlog serve` nodes, as real processes.

mod chaos;
mod healing;
#[cfg(feature = "quic")]
mod tls;
