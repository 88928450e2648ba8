//! Clusters of `flexlog serve` nodes, as real processes.
