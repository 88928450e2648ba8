//! Command-line options for the port on which a program serves its users.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flexlog_text::amount;
use hyper::Uri;
use hyper::http::uri::Authority;

use super::origin::Policy;
use super::server::Config;
use super::tls;

/// The options for a listener. A program sets the default of `connections` with `mut_arg`.
#[derive(Args, Clone)]
pub struct ListenerArgs {
    /// The maximum number of open connections.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    connections: Option<u32>,
    /// Serve TLS with this certificate chain in PEM. It is reloaded when it changes.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The private key of that certificate.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Accept requests for this host name or `*.NAME`, besides localhost and IP addresses. May be repeated [default: no
    /// other name on loopback without TLS, else any].
    #[arg(long, value_name = "NAME", value_parser = parse_host)]
    http_host: Vec<String>,
    /// Accept requests from browsers only for pages of this origin or the server's own. May be repeated [default: any
    /// origin].
    #[arg(long, value_name = "ORIGIN", value_parser = parse_origin)]
    http_origin: Vec<String>,
    /// Close a connection after it has been idle this long. Choose more than the idle timeout of a proxy.
    #[arg(long, value_name = "TIME", value_parser = parse_idle_timeout)]
    http_idle_timeout: Option<Duration>,
}

impl ListenerArgs {
    /// Applies the options to a program's default configuration.
    ///
    /// # Errors
    /// The certificate or its key is unusable.
    pub fn apply(&self, mut config: Config) -> io::Result<Config> {
        if let Some(connections) = self.connections {
            config.connections = connections as usize;
        }
        if let Some(timeout) = self.http_idle_timeout {
            config.idle_timeout = timeout;
        }
        if let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) {
            config.tls = Some(tls::server_config(certificate, key)?);
        }
        let unless_empty = |list: &[String]| (!list.is_empty()).then(|| list.to_vec());
        config.policy = Policy { hosts: unless_empty(&self.http_host), origins: unless_empty(&self.http_origin) };
        Ok(config)
    }
}

/// Parses the value of `--http-idle-timeout`.
///
/// # Errors
/// The text is not a number of whole seconds from 1 s to a day.
pub fn parse_idle_timeout(text: &str) -> Result<Duration, String> {
    let timeout = Duration::from_secs(amount::seconds(text)?.get());
    if timeout > Duration::from_hours(24) { Err("write at most 1d, such as 11m".to_owned()) } else { Ok(timeout) }
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    match text.parse::<Authority>() {
        Ok(authority) if authority.host() == text => Ok(text.to_owned()),
        _ => Err("write a host name without a scheme or port, such as api.example.com"),
    }
}

/// Returns the origin as a browser sends it: without a trailing slash or the scheme's default port.
///
/// # Errors
/// The text is not an origin.
pub fn parse_origin(text: &str) -> Result<String, &'static str> {
    const ADVICE: &str = "write SCHEME://HOST[:PORT], such as https://app.example.com";
    let uri: Uri = text.parse().map_err(|_| ADVICE)?;
    let (scheme, host) = uri.scheme_str().zip(uri.host()).ok_or(ADVICE)?;
    if uri.path() != "/" || uri.query().is_some() {
        return Err(ADVICE);
    }
    Ok(match (scheme, uri.port_u16()) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
        (_, Some(port)) => format!("{scheme}://{host}:{port}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_normalized_and_values_that_can_never_match_are_rejected() {
        assert_eq!(parse_origin("https://a.example:443/").unwrap(), "https://a.example");
        assert_eq!(parse_origin("http://a.example:443").unwrap(), "http://a.example:443");
        for invalid in ["", "*", "a.example", "https://a.example/page"] {
            assert!(parse_origin(invalid).is_err(), "{invalid}");
        }
        for valid in ["a.example", "*.a.example", "*"] {
            assert_eq!(parse_host(valid), Ok(valid.to_owned()));
        }
        for invalid in ["", "a.example:80", "https://a.example"] {
            assert!(parse_host(invalid).is_err(), "{invalid}");
        }
    }
}
