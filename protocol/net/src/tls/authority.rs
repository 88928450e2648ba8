//! Trust for a client without a certificate, which verifies the node's certificate and authenticates with a token.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::credentials::{CredentialsError, Side, client_config, read_cas};
use super::verify::Trust;

/// The CAs that a client trusts. Cheap to clone. The file is reloaded for each new connection.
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
    /// Reads a PEM file with the certificates of the cluster's CAs, such as a copy of `ca.pem`.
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

    /// Reloads the file. If it is now invalid, falls back to its initial contents.
    pub(crate) fn side(&self) -> Arc<Side> {
        Self::load(&self.file).map(|now| now.loaded).unwrap_or_else(|error| {
            tracing::warn!("keeping the previous CA, since the new file is invalid: {error}");
            Arc::clone(&self.loaded)
        })
    }
}
