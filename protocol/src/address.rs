//! Server addresses: `HOST:PORT/NAME` names one of the servers in the node that listens at `HOST:PORT`.
//!
//! A dialer connects to `HOST:PORT` and sends `NAME` in the handshake. A plain `HOST:PORT` has the empty name.

/// Splits an address into the node's `HOST:PORT` and the server's name, which may be empty.
#[must_use]
pub fn split(address: &str) -> (&str, &str) {
    address.split_once('/').unwrap_or((address, ""))
}

/// The address of `server` in the node at `node` (`HOST:PORT`). The inverse of [`split`].
#[must_use]
pub fn join(node: &str, server: &str) -> String {
    if server.is_empty() { node.to_owned() } else { format!("{node}/{server}") }
}

/// The host of an address, without the brackets of an IPv6 address.
#[must_use]
pub fn host(address: &str) -> &str {
    let (node, _) = split(address);
    let host = node.rsplit_once(':').map_or(node, |(host, _)| host);
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split_and_joined() {
        for (address, node, server, expected_host) in [
            ("db1:7480", "db1:7480", "", "db1"),
            ("db1", "db1", "", "db1"),
            ("10.0.0.7:1/replica-4", "10.0.0.7:1", "replica-4", "10.0.0.7"),
            ("[::1]:7480/zone-a:b/c", "[::1]:7480", "zone-a:b/c", "::1"),
        ] {
            assert_eq!(split(address), (node, server));
            assert_eq!(join(node, server), address);
            assert_eq!(host(address), expected_host);
        }
    }
}
