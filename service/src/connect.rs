//! Command-line options for connecting to a cluster: its addresses, a token, and certificates.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
#[cfg(feature = "quic")]
use flexlog_client::{Authority, Credentials};
use flexlog_client::{Client, ClientBuilder};
use flexlog_protocol::small_file::secret_path;
use flexlog_text::encoding::read_secret;

/// The usual time limit for one connection attempt.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The variable behind `--cluster`.
pub const CLUSTER_VARIABLE: &str = "FLEXLOG_CLUSTER";
const TOKEN_VARIABLE: &str = "FLEXLOG_TOKEN";

/// Repeats `attempt` while it fails with an error that `is_retryable` accepts, and logs why it waits. It lets a server
/// start before its log. Drop the future to end the wait.
///
/// # Errors
/// The first error that is not retryable, such as refused credentials.
pub async fn wait_for_log<T, E: Display, F: Future<Output = Result<T, E>>>(
    mut attempt: impl FnMut() -> F,
    is_retryable: impl Fn(&E) -> bool,
) -> Result<T, E> {
    const PAUSE: Duration = Duration::from_millis(250);
    const WARNING_INTERVAL: Duration = Duration::from_secs(30);
    let mut last_warning: Option<Instant> = None;
    loop {
        match attempt().await {
            Err(error) if is_retryable(&error) => {
                if last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
                    tracing::warn!("waiting for the log: {error}");
                    last_warning = Some(Instant::now());
                }
            }
            outcome => return outcome,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The addresses of a cluster.
#[derive(Args, Clone)]
pub struct ClusterArgs {
    /// The cluster's address, HOST:PORT. Add other nodes after commas, in case one is unreachable.
    #[arg(long, env = CLUSTER_VARIABLE, value_name = "ADDR", default_value = "127.0.0.1:7480",
          value_parser = parse_addresses)]
    pub cluster: String,
}

/// How a client authenticates itself and the cluster.
#[derive(Args, Clone)]
pub struct CredentialArgs {
    /// Connect by TLS or QUIC, with the certificates in this folder: see `flexlog cert`.
    #[cfg(feature = "quic")]
    #[arg(long = "certs", env = "FLEXLOG_CERTS", value_name = "DIR")]
    pub cluster_certs: Option<PathBuf>,
    /// The name of the certificate in that folder to present.
    #[cfg(feature = "quic")]
    #[arg(long = "as", env = "FLEXLOG_AS", value_name = "NAME", default_value = "client")]
    pub cert_name: String,
    /// The token for a cluster with rights. Other users can see arguments: prefer the variable or a file.
    #[arg(long, env = TOKEN_VARIABLE, hide_env_values = true, value_name = "SECRET", value_parser = parse_token)]
    pub token: Option<String>,
    /// A file that holds the token.
    #[arg(long, env = "FLEXLOG_TOKEN_FILE", hide_env_values = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Connect by TLS or QUIC without a client certificate, trusting the CA in this file, a copy of ca.pem.
    #[cfg(feature = "quic")]
    #[arg(long, env = "FLEXLOG_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
}

impl CredentialArgs {
    /// Reads the files, and returns a client builder with these credentials. `timeout` limits one connection attempt.
    ///
    /// # Errors
    /// A file is unreadable or invalid. The message names it.
    pub fn builder(&self, timeout: Duration) -> io::Result<ClientBuilder> {
        let mut builder = Client::builder().connect_timeout(timeout);
        if let Some(token) = self.token(std::env::var(TOKEN_VARIABLE).ok().as_deref())? {
            builder = builder.token(token);
        }
        #[cfg(feature = "quic")]
        if let Some(file) = &self.ca {
            builder = builder.tls(Authority::load(file).map_err(io::Error::other)?);
        }
        #[cfg(feature = "quic")]
        if let Some(credentials) = self.certificate()? {
            builder = builder.certificate(credentials);
        }
        Ok(builder)
    }

    /// Warnings about the client certificate, such as its approaching expiry.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        #[cfg(feature = "quic")]
        if let Ok(Some(credentials)) = self.certificate() {
            return credentials.warnings();
        }
        Vec::new()
    }

    /// Whether the client certificate or its CA is in its last days.
    #[must_use]
    pub fn is_expiring(&self) -> bool {
        #[cfg(feature = "quic")]
        if let Ok(Some(credentials)) = self.certificate() {
            return credentials.is_expiring();
        }
        false
    }

    /// `--token` takes precedence over a token file, and the file over the token in the environment.
    fn token(&self, in_environment: Option<&str>) -> io::Result<Option<String>> {
        let is_argument = self.token.is_some() && self.token.as_deref() != in_environment;
        let Some(file) = self.token_file.as_ref().filter(|_| !is_argument) else { return Ok(self.token.clone()) };
        read_token(file).map(Some)
    }

    #[cfg(feature = "quic")]
    fn certificate(&self) -> io::Result<Option<Credentials>> {
        let Some(folder) = &self.cluster_certs else { return Ok(None) };
        Credentials::load(&std::path::absolute(folder)?, &self.cert_name).map(Some).map_err(io::Error::other)
    }
}

/// Reads the file that `--token-file` names.
///
/// # Errors
/// The file is unreadable or empty.
pub fn read_token(file: &Path) -> io::Result<String> {
    let failed = |why: &str| {
        let name = secret_path(file);
        io::Error::other(format!("cannot read a token from {name}: {why}. Correct --token-file or FLEXLOG_TOKEN_FILE"))
    };
    let text = read_secret(file).map_err(|error| failed(&error.to_string()))?;
    parse_token(&text).map_err(|_| failed("it is empty"))
}

/// Checks a comma-separated list of `HOST:PORT`, `HOST` or `HOST:PORT/SERVER`, as the client accepts it.
///
/// # Errors
/// The list is empty, or an address is malformed.
pub fn parse_addresses(text: &str) -> Result<String, String> {
    let mut parts = text.split(',').map(str::trim).filter(|part| !part.is_empty()).peekable();
    if parts.peek().is_none() {
        return Err("it is empty: is a variable not set? Write HOST:PORT, such as 127.0.0.1:7480".to_owned());
    }
    for part in parts {
        let part = match part.split_once('/') {
            Some((node, server)) if node.contains(':') && !server.is_empty() => node,
            _ => part,
        };
        let with_port = if part.contains(':') { part.to_owned() } else { format!("{part}:1") };
        parse_address(&with_port)?;
    }
    Ok(text.trim().to_owned())
}

/// Checks the syntax of `HOST:PORT`. The host is not resolved.
///
/// # Errors
/// The address is malformed.
pub fn parse_address(text: &str) -> Result<String, String> {
    let text = text.trim();
    let is_host = |host: &str| !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || "-._:%[]".contains(c));
    match text.rsplit_once(':') {
        Some((host, port)) if is_host(host) && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        _ => Err("write HOST:PORT, such as 127.0.0.1:7480".to_owned()),
    }
}

/// Accepts any token but a blank one.
///
/// # Errors
/// The token is blank.
pub fn parse_token(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() { Err("it is empty: write a token, or unset the variable") } else { Ok(text.to_owned()) }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn credentials(token: Option<&str>, token_file: Option<PathBuf>) -> CredentialArgs {
        CredentialArgs {
            token: token.map(str::to_owned),
            token_file,
            #[cfg(feature = "quic")]
            cluster_certs: None,
            #[cfg(feature = "quic")]
            cert_name: "client".to_owned(),
            #[cfg(feature = "quic")]
            ca: None,
        }
    }

    #[test]
    fn the_argument_takes_precedence_over_the_file_and_the_file_over_the_variable() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "file").unwrap();
        let both = |token| credentials(Some(token), Some(file.path().to_owned()));
        assert_eq!(both("argument").token(Some("variable")).unwrap().unwrap(), "argument");
        assert_eq!(both("variable").token(Some("variable")).unwrap().unwrap(), "file");
        assert_eq!(credentials(Some("variable"), None).token(Some("variable")).unwrap().unwrap(), "variable");
        assert_eq!(credentials(None, None).token(None).unwrap(), None);
    }

    #[test]
    fn a_token_file_is_read_however_an_editor_saved_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let token = |bytes: &[u8]| {
            fs::write(&file, bytes).unwrap();
            credentials(None, Some(file.path().to_owned())).token(None)
        };
        let marked = "\u{feff}secret\r\n";
        let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect::<Vec<_>>();
        for saved in [marked.as_bytes(), &utf16(u16::to_le_bytes), &utf16(u16::to_be_bytes), b"# shop\n\n secret \n\n"]
        {
            assert_eq!(token(saved).unwrap().as_deref(), Some("secret"), "{saved:?}");
        }
        assert!(token(b"old\nnew\n").unwrap_err().to_string().contains("several lines"));
    }

    #[test]
    fn a_missing_or_blank_token_file_is_named() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("blank"), "\n").unwrap();
        for name in ["blank", "missing"] {
            let file = folder.path().join(name);
            let message = credentials(None, Some(file.clone())).token(None).unwrap_err().to_string();
            assert!(message.contains(file.to_str().unwrap()) && message.contains("--token-file"), "{message}");
        }
    }

    #[test]
    fn address_lists_are_checked() {
        for valid in ["a", "a:1", "a:1, b,", "[::1]:7480", "a:1/replica-4"] {
            assert_eq!(parse_addresses(valid).as_deref(), Ok(valid));
        }
        for invalid in ["", " , ", ":1", "a:port", "a:70000", "http://a:1", "a:1/", "a/b", "a:1,b c"] {
            assert!(parse_addresses(invalid).unwrap_err().contains("HOST:PORT"), "{invalid}");
        }
    }
}
