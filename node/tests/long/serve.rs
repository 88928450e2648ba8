//! Clusters of `flexlog serve` nodes, as real processes.

mod abandoned;
mod archive;
mod bootstrap;
mod chaos;
mod commands;
mod compare;
mod convert;
mod degraded;
mod growth;
mod healing;
mod instances;
mod joining;
mod late_requests;
mod lookups;
mod many_colors;
mod many_tags;
mod options;
#[cfg(feature = "quic")]
mod quic;
mod recover;
mod restore;
mod retention;
mod slow_nodes;
mod snapshots;
mod speed;
mod status;
mod stream;
#[cfg(feature = "quic")]
mod tls;
mod upgrade;
mod zones;
