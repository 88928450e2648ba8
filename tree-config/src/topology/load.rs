//! The one place of the topology that touches a file.

use std::path::Path;

use flexlog_protocol::small_file::read_text;

use super::{Topology, TopologyError};

impl Topology {
    /// Reads a topology file.
    ///
    /// # Errors
    /// Any [`TopologyError`].
    pub fn load(path: &Path) -> Result<Self, TopologyError> {
        let unreadable = |source| TopologyError::Unreadable { path: path.to_owned(), source };
        let text = read_text(path).map_err(unreadable)?;
        Ok(Self::parse(path, &text)?)
    }
}
