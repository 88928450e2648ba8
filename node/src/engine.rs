//! [`flexlog_engine`] over the stores that a node has.

pub use flexlog_engine::{Event, ReadDone, SlowRead, StoreAt};
use flexlog_storage_pm::Store;
use flexlog_storage_pm::device::AnyDevice;

/// The cores of one process.
pub type Engine = flexlog_engine::Engine<Store<AnyDevice>>;

/// A member and its store.
pub type Member = flexlog_engine::Member<Store<AnyDevice>>;
