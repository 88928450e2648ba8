//! Plans for changes of a small cluster.
