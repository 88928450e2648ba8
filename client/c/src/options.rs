//! The addresses and named options of `flexlog_connect` and `flexlog_color`.

use std::net::SocketAddr;
use std::num::{NonZeroU16, NonZeroU32};
use std::path::Path;
use std::time::Duration;

use flexlog_client::{Authority, ClientBuilder, Credentials, Labels};

use crate::error::Error;

/// An option as the caller gave it.
pub(crate) struct Setting<'a> {
    pub name: &'a str,
    pub value: &'a str,
}

impl Setting<'_> {
    fn duration(&self) -> Result<Duration, Error> {
        let millis: NonZeroU32 = self.value.parse().map_err(|_| self.invalid("milliseconds from 1 to 4294967295"))?;
        Ok(Duration::from_millis(millis.get().into()))
    }

    fn invalid(&self, expected: &str) -> Error {
        Error::invalid(format_args!(
            "invalid value '{}' of the option '{}': expected {expected}",
            self.value, self.name
        ))
    }

    fn unknown(&self, expected: &str) -> Error {
        Error::invalid(format_args!("unknown option '{}': expected {expected}", self.name))
    }
}

/// Refuses addresses that can never be reached. The Rust client would report them as unreachable for now.
pub(crate) fn check_addresses(addresses: &str) -> Result<(), Error> {
    let Some(address) = addresses.split(',').map(str::trim).find(|address| !is_address(address)) else { return Ok(()) };
    Err(Error::invalid(format_args!(
        "invalid address '{address}': expected HOST, HOST:PORT or [IPV6]:PORT, with a port from 1 to 65535 and \
         without a scheme"
    )))
}

fn is_address(address: &str) -> bool {
    // After a slash comes the name of one of the node's servers.
    let node = address.split_once('/').map_or(address, |(node, _)| node);
    if let Ok(socket) = node.parse::<SocketAddr>() {
        return socket.port() != 0;
    }
    let is_name = |host: &str| !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
    match node.split_once(':') {
        Some((host, port)) => is_name(host) && port.parse::<NonZeroU16>().is_ok(),
        None => is_name(node),
    }
}

/// Applies the options of a client, and reads its certificates.
pub(crate) fn client_builder(settings: &[Setting<'_>]) -> Result<ClientBuilder, Error> {
    let mut builder = ClientBuilder::default();
    let (mut ca, mut cert, mut key) = (None, None, None);
    for setting in settings {
        match setting.name {
            "token" => builder = builder.token(setting.value),
            "ca" => ca = Some(Path::new(setting.value)),
            "cert" => cert = Some(Path::new(setting.value)),
            "key" => key = Some(Path::new(setting.value)),
            "connect_timeout_ms" => builder = builder.connect_timeout(setting.duration()?),
            "request_timeout_ms" => builder = builder.request_timeout(setting.duration()?),
            "append_timeout_ms" => builder = builder.append_timeout(setting.duration()?),
            _ => {
                let names = "token, ca, cert, key, connect_timeout_ms, request_timeout_ms or append_timeout_ms";
                return Err(setting.unknown(names));
            }
        }
    }
    match (ca, cert, key) {
        (None, None, None) => Ok(builder),
        (Some(ca), None, None) => Ok(builder.tls(Authority::load(ca)?)),
        (Some(ca), Some(cert), Some(key)) => Ok(builder.certificate(Credentials::from_files(cert, key, ca)?)),
        _ => Err(Error::invalid("the client certificate is incomplete: set all of the options cert, key and ca")),
    }
}

/// The labels with which a missing color is to be created; `None` if it is not to be created.
pub(crate) fn new_color_labels(settings: &[Setting<'_>]) -> Result<Option<Labels>, Error> {
    let mut creates = true;
    let mut labels = Labels::new();
    for setting in settings {
        match setting.name {
            "create" => creates = setting.value.parse().map_err(|_| setting.invalid("true or false"))?,
            "label" => {
                let (name, value) = setting.value.split_once('=').ok_or_else(|| setting.invalid("NAME=VALUE"))?;
                labels.insert(name.to_owned(), value.to_owned());
            }
            "compaction" => {
                let policy: Result<flexlog_client::Compaction, _> = setting.value.parse();
                let policy = policy.map_err(Error::invalid)?;
                labels.extend(flexlog_client::ColorSpec::new("").compaction(&policy).labels);
            }
            _ => return Err(setting.unknown("compaction, create or label")),
        }
    }
    Ok(creates.then_some(labels))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_can_be_dialed_pass() {
        for valid in ["db1", "db-1.example:7480", "10.0.0.7:1/replica-4", "[::1]:65535", "a:1, b_2"] {
            assert!(check_addresses(valid).is_ok(), "{valid}");
        }
        for invalid in ["", "a,", ":1", "a:", "a:0", "10.0.0.7:0", "a:65536", "a b", "::1", "[::1]", "http://a:1"] {
            assert!(check_addresses(invalid).is_err(), "{invalid}");
        }
    }
}
