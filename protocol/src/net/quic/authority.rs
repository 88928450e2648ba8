//! A client without a certificate of its own: it checks the node's, and says who it is by a token.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::credentials::{CredentialsError, Side, client_config, read_cas};
use super::verify::Trust;

/// The CAs that a client believes. Cheap to clone. Its file is read again for each new connection.
#[derive(Clone)]
pub struct Authority {
    file: PathBuf,
    loaded: Arc<Side>,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Authority {
    /// Reads a copy of the cluster's `ca.pem`.
    ///
    /// # Errors
    /// [`CredentialsError`]
    pub fn load(file: &Path) -> Result<Self, CredentialsError> {
        let next = "Copy ca.pem from where the cluster's CA is".to_owned();
        let tls = |source| CredentialsError::Tls { directory: file.to_owned(), source, next: next.clone() };
        let trust = Trust::new(&read_cas(file, &next)?).map_err(tls)?;
        let client = client_config(&trust, None).map_err(tls)?;
        Ok(Self { file: file.to_owned(), loaded: Arc::new(Side { client, own: None, trust }) })
    }

    /// What the file holds now, if it is good; else what it held at first.
    pub(super) fn side(&self) -> Arc<Side> {
        Self::load(&self.file).map(|now| now.loaded).unwrap_or_else(|error| {
            tracing::warn!("the CA that is there now is not taken: {error}");
            Arc::clone(&self.loaded)
        })
    }
}
