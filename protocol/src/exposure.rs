//! The rule for the listeners of all programs: beyond loopback, a server checks credentials, or its operator has
//! declared it open, or it does not start.

use core::net::IpAddr;

use crate::address;

/// Whether only this machine can reach `host:port`. The only trusted host name is `localhost`, because others can
/// resolve differently later.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let host = address::host(address);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

/// A kind of listener that checks no credentials, in the words of its program.
#[derive(Clone, Copy, Debug)]
pub struct Unprotected<'a> {
    /// What a stranger may do there, such as `call every function`.
    pub risk: &'a str,
    /// The setting that checks credentials, such as `--auth to require tokens`, if there is one.
    pub protect: Option<&'a str>,
    /// The setting that declares the listener open, such as `--access open`.
    pub open: &'a str,
}

impl Unprotected<'_> {
    /// Applies the rule to a listener at `address`. Returns a warning to log if it is open beyond loopback.
    ///
    /// # Errors
    /// The [refusal](Self::refusal), if the address is beyond loopback and the operator has not declared it open.
    pub fn check(&self, address: &str, is_declared_open: bool) -> Result<Option<String>, String> {
        if is_loopback(address) {
            Ok(None)
        } else if is_declared_open {
            Ok(Some(format!("{address} is open: everybody who reaches it may {}", self.risk)))
        } else {
            Err(self.refusal(address))
        }
    }

    /// The risk of an address beyond loopback, and the remedies.
    #[must_use]
    pub fn refusal(&self, address: &str) -> String {
        let Self { risk, protect, open } = self;
        let protect = protect.unwrap_or("a loopback address");
        format!(
            "{address} is beyond loopback, and everybody who reaches it may {risk}. Start with {protect}, or with \
             {open} if that is intended"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_and_localhost_are_loopback() {
        for address in ["127.0.0.1:1", "127.8.0.1:0", "[::1]:7480", "[::ffff:127.0.0.1]:1", "LocalHost:80"] {
            assert!(is_loopback(address), "{address}");
        }
        for address in ["0.0.0.0:1", "[::]:1", "192.0.2.1:1", "localhost.example:1", "127.0.0.1.example:1", ":1"] {
            assert!(!is_loopback(address), "{address}");
        }
    }

    #[test]
    fn beyond_loopback_a_listener_must_be_declared_open() {
        let listener = Unprotected { risk: "read", protect: Some("--auth"), open: "--access open" };
        assert_eq!(listener.check("127.0.0.1:1", false), Ok(None));
        assert!(listener.check("0.0.0.0:1", true).unwrap().unwrap().contains("is open"));
        assert!(listener.check("0.0.0.0:1", false).unwrap_err().contains("with --auth, or with --access open"));
    }
}
