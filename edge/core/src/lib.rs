//! The protocol of functions near their users, without clocks, sockets, threads or chance.
//!
//! An [`Edge`] runs a function on cached data while one message asks the [`primary`] whether that data is current. Both sides run
//! functions through [`run::execute`], so a run is the same everywhere. `docs/internals/edge-protocol.md` has the rules and their reasons.

mod call;
mod data;
pub mod edge;
pub mod limits;
pub mod message;
#[deprecated(since = "0.1.1", note = "use `planted`")]
pub mod mistake;
pub mod planted;
pub mod primary;
pub mod record;
pub mod run;
mod state;
pub mod system;

pub use call::{CallId, Exec, Input, Reply};
pub use data::{Data, Key, Keys, Place, Value, Versioned, Versions, Writes};
pub use edge::Edge;
pub use state::State;
