//! The colors in the metadata: finding, creating, changing, moving and deleting them.

pub(crate) mod batcher;
pub(crate) mod catalog;
pub(crate) mod creation;
pub(crate) mod deletion;
pub(crate) mod finder;
pub(crate) mod label_queue;
pub(crate) mod labels;
pub(crate) mod operations;
pub(crate) mod placement;
pub(crate) mod predecessor;
pub(crate) mod settings;
pub(crate) mod tombstones;
pub(crate) mod topics;
