//! Timeouts and messages of the stores that connect to a server.

use std::io;
use std::path::Path;
use std::time::Duration;

use flexlog_net::pem::read_pem;
use flexlog_protocol::small_file::secret_path;
use rustls::CertificateError;

use crate::core::Cell;

/// The default of the parameter `request_timeout`.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits while `outage` gives a reason why the server is not up.
pub async fn wait_for_server<F: Future<Output = Option<String>>>(location: &str, outage: impl Fn() -> F) {
    const PAUSE: Duration = Duration::from_millis(250);
    const TRIES_PER_WARNING: u64 = 120;
    let mut tries = 0_u64;
    while let Some(why) = outage().await {
        if tries.is_multiple_of(TRIES_PER_WARNING) {
            tracing::warn!("waiting for the store at {location}: {why}");
        }
        tries += 1;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether an I/O error may pass by itself, unlike one of TLS.
pub fn is_transient(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::PermissionDenied)
}

/// Parses the parameter `request_timeout`.
pub fn parse_request_timeout(seconds: &str) -> Result<Duration, String> {
    let seconds = seconds.parse().ok().filter(|seconds| (0.1..=3600.0).contains(seconds));
    let seconds = seconds.ok_or("invalid request_timeout: expected seconds, from 0.1 to 3600")?;
    Ok(Duration::from_secs_f64(seconds))
}

/// The time that an advance gets on top of the request timeout: a second for each MiB, and for each 500 cells.
pub fn advance_time(cells: &[(String, String, Cell)]) -> Duration {
    let sizes = cells.iter().map(|(_, key, cell)| key.len() + cell.value.as_ref().map_or(0, String::len));
    Duration::from_secs((sizes.sum::<usize>() / (1 << 20) + cells.len() / 500) as u64)
}

/// The time that a page gets on top of the request timeout: a second for each 50 cells, which may be large.
pub fn list_time(limit: usize) -> Duration {
    Duration::from_secs(limit.min(1000) as u64 / 50)
}

/// The message for a server that is silent.
pub fn no_response(timeout: Duration) -> String {
    format!("no response within {timeout:?}: check the server's load and the network, or raise request_timeout")
}

/// The message for an application whose data disappeared while its store was open.
pub fn data_is_missing(format: impl std::fmt::Display) -> String {
    format!(
        "its data in format {format} no longer exists, so the server was emptied or replaced: restore a backup if \
         there is one, and restart the workers"
    )
}

/// The next step after a connection has failed.
pub const CHECK_THE_SERVER: &str = "check that the server is running and listens on that address";

/// Stands for an address that cannot be shown, since it may contain a part of the password.
pub const HIDDEN_ADDRESS: &str = "an ambiguous address (percent-encode '@', '/', '?' and '#' in the password)";

/// Reads the file that a TLS parameter names.
pub fn read_tls_file(parameter: &str, path: &Path) -> Result<Vec<u8>, String> {
    let pem = read_pem(path).map(String::into_bytes);
    pem.map_err(|error| format!("cannot read {parameter} {}: {error}: check the path", secret_path(path)))
}

/// The next step after an I/O error, which may come from TLS.
pub fn next_step(error: &io::Error) -> &'static str {
    let Some(error) = error.get_ref().and_then(|cause| cause.downcast_ref()) else { return CHECK_THE_SERVER };
    match error {
        rustls::Error::InvalidCertificate(error) => match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "name the PEM file of the server's CA in the parameter sslrootcert"
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                "connect by a host name that is in the server's certificate"
            }
            _ => "give the server a current X.509 version 3 certificate from the CA in sslrootcert",
        },
        rustls::Error::AlertReceived(_) => "if the server demands a client certificate, name it in sslcert and sslkey",
        _ => "check that the server accepts TLS 1.2 or 1.3 on that port",
    }
}
