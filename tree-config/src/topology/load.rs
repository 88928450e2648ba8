//! The one place of the topology that touches a file.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use flexlog_text::encoding::Text;

use super::{Topology, TopologyError};

impl Topology {
    /// Reads a topology file.
    ///
    /// # Errors
    /// Any [`TopologyError`].
    pub fn load(path: &Path) -> Result<Self, TopologyError> {
        let unreadable = |source| TopologyError::Unreadable { path: path.to_owned(), source };
        let mut text = String::new();
        let read = File::open(path).and_then(|file| Text::new(file).read_to_string(&mut text));
        read.map_err(unreadable)?;
        Ok(Self::parse(path, &text)?)
    }
}
