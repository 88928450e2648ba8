//! The option `--access` of the layers, for the [rule for listeners](flexlog_protocol::exposure).
//!
//! It has no variable: `FLEXLOG_ACCESS` is the log's, and often set for all programs of a machine.

use clap::{Args, ValueEnum};
use flexlog_protocol::exposure::Unprotected;

#[derive(Clone, Copy, ValueEnum)]
enum Mode {
    /// Serve everybody who can connect.
    Open,
}

/// The operator's consent to a listener that checks no credentials.
#[derive(Args, Clone, Copy)]
pub struct ExposureArgs {
    /// Required for an address beyond loopback at which no credentials are checked.
    #[arg(long, value_enum, value_name = "MODE", ignore_case = true)]
    access: Option<Mode>,
}

impl ExposureArgs {
    /// Whether `--access open` was given.
    #[must_use]
    pub fn is_open(self) -> bool {
        self.access.is_some()
    }

    /// Checks an address at which no credentials are checked. `risk` and `protect` are those of [`Unprotected`].
    ///
    /// # Errors
    /// The address is beyond loopback, and `--access open` was not given.
    pub fn check(self, address: &str, risk: &str, protect: Option<&str>) -> Result<(), String> {
        if let Some(warning) = (Unprotected { risk, protect, open: "--access open" }).check(address, self.is_open())? {
            tracing::warn!("{warning}");
        }
        Ok(())
    }
}
