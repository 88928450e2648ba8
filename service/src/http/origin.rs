//! Keeps out requests that pages of other sites make a browser send, which reach any address, including loopback.
//!
//! A browser names the source of a request in `Sec-Fetch-Site`; an older one, and a WebSocket, in `Origin`. A site can
//! also point its own name at the server's address (DNS rebinding), which makes the server part of that site. Checking
//! `Host` against the known names prevents that.

use std::fmt::Debug;
use std::net::{IpAddr, SocketAddr};

use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Method, header};

/// The hosts and origins that a server accepts. The default accepts all.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// The accepted values of `Host`, besides `localhost` and IP addresses: names, `*.` and a name for all below it, or
    /// `*`. `None` accepts all.
    pub hosts: Option<Vec<String>>,
    /// The origins whose pages may send requests, besides the server's own. `None` accepts all.
    pub origins: Option<Vec<String>>,
}

/// Host names that a program accepts besides those of its [`Policy`], and that may change while it runs.
pub trait KnownHosts: Debug + Send + Sync {
    /// Whether the name, which has no port, is one of them.
    fn contains(&self, name: &str) -> bool;
}

/// Whether a listener is bound to a loopback address.
#[must_use]
pub fn is_on_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// Why a request is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// `Host` has this value, which is not a known name.
    UnknownHost(String),
    /// A page of another origin sent the request.
    CrossOrigin,
}

impl Policy {
    /// The policy for a listener, by the rule of all programs: without a list of hosts, plain HTTP on loopback accepts
    /// only `localhost` and IP addresses. With TLS the certificate restricts the names, and beyond loopback only the
    /// operator knows which are in use.
    #[must_use]
    pub fn for_listener(mut self, is_loopback: bool, has_tls: bool) -> Self {
        if is_loopback && !has_tls {
            self.hosts.get_or_insert_default();
        }
        self
    }

    /// Checks the head of a request.
    ///
    /// # Errors
    /// The policy does not accept its host or its origin.
    pub fn check(&self, request: &Parts) -> Result<(), Refusal> {
        self.check_with(request, None)
    }

    /// As [`Policy::check`], with further known hosts.
    pub(super) fn check_with(&self, request: &Parts, more: Option<&dyn KnownHosts>) -> Result<(), Refusal> {
        if let Some((host, hosts)) = header_text(request, header::HOST.as_str()).zip(self.hosts.as_deref())
            && !is_known(host, hosts, more)
        {
            return Err(Refusal::UnknownHost(host.to_owned()));
        }
        self.check_origin(request)
    }

    /// Whether a request is a health probe that only its host keeps out. Load balancers probe under names of their own.
    #[must_use]
    pub fn is_foreign_probe(&self, request: &Parts) -> bool {
        matches!(request.uri.path(), "/health" | "/ready" | "/~health" | "/~ready")
            && matches!(request.method, Method::GET | Method::HEAD)
            && self.check(request).is_err()
            && self.check_origin(request).is_ok()
    }

    fn check_origin(&self, request: &Parts) -> Result<(), Refusal> {
        let text = |name: &str| header_text(request, name);
        let host = text(header::HOST.as_str());
        let Some(origins) = &self.origins else { return Ok(()) };
        let is_allowed = match (text("sec-fetch-site"), text(header::ORIGIN.as_str())) {
            (Some("same-origin" | "none"), _) | (None, None) => true,
            (_, Some(origin)) if origins.iter().any(|allowed| allowed.eq_ignore_ascii_case(origin)) => true,
            // A user follows a link to the start page. The other site cannot read the response.
            (Some(_), _) => {
                request.method == Method::GET && request.uri.path() == "/" && text("sec-fetch-dest") == Some("document")
            }
            (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host),
        };
        if is_allowed { Ok(()) } else { Err(Refusal::CrossOrigin) }
    }
}

fn header_text<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    request.headers.get(name).map(|value| value.to_str().unwrap_or("?"))
}

fn is_known(host: &str, hosts: &[String], more: Option<&dyn KnownHosts>) -> bool {
    host.parse::<Authority>().is_ok_and(|authority| {
        let name = authority.host();
        name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || hosts.iter().any(|pattern| is_match(pattern, name))
            || more.is_some_and(|more| more.contains(name))
    })
}

fn is_match(pattern: &str, name: &str) -> bool {
    match pattern.strip_prefix('*') {
        Some("") => true,
        Some(suffix) if suffix.starts_with('.') => {
            let end = name.len().checked_sub(suffix.len()).and_then(|start| name.get(start..));
            end.is_some_and(|end| end.eq_ignore_ascii_case(suffix))
        }
        _ => name.eq_ignore_ascii_case(pattern),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(policy: &Policy, path: &str, headers: &[(&str, &str)]) -> Result<(), Refusal> {
        let request =
            headers.iter().fold(hyper::Request::get(path), |request, &(name, value)| request.header(name, value));
        policy.check(&request.body(()).unwrap().into_parts().0)
    }

    #[test]
    fn the_default_accepts_proxies_and_other_sites() {
        let headers = [("host", "proxy.example"), ("origin", "https://b.example"), ("sec-fetch-site", "cross-site")];
        assert_eq!(check(&Policy::default(), "/a", &headers), Ok(()));
    }

    #[test]
    fn only_known_hosts_are_accepted() {
        let policy = Policy { hosts: Some(vec!["proxy.example".to_owned()]), origins: None };
        for host in ["localhost:1", "127.0.0.1:1", "[::1]:1", "PROXY.example"] {
            assert_eq!(check(&policy, "/", &[("host", host)]), Ok(()));
        }
        for host in ["b.example", "localhost.example", "a b"] {
            assert_eq!(check(&policy, "/", &[("host", host)]), Err(Refusal::UnknownHost(host.to_owned())));
        }
    }

    #[test]
    fn only_plain_http_on_loopback_refuses_names_by_default() {
        for (is_loopback, has_tls, is_allowed) in [(true, false, false), (true, true, true), (false, false, true)] {
            let policy = Policy::default().for_listener(is_loopback, has_tls);
            assert_eq!(check(&policy, "/", &[("host", "b.example")]).is_ok(), is_allowed);
        }
    }

    #[test]
    fn a_wildcard_matches_whole_labels() {
        assert!(is_match("*", "a.example") && is_match("*.shop.example", "eu.west.SHOP.example"));
        for (pattern, name) in [("*.shop.example", "myshop.example"), ("*.shop.example", "a"), ("*example", "example")]
        {
            assert!(!is_match(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn only_probes_are_exempt_from_the_known_hosts() {
        let policy = Policy { hosts: Some(Vec::new()), origins: Some(Vec::new()) };
        for (method, path, host, site, is_exempt) in [
            ("GET", "/health", "b.example", "none", true),
            ("HEAD", "/ready?a", "b.example", "none", true),
            ("GET", "/health", "localhost", "none", false),
            ("GET", "/health", "b.example", "cross-site", false),
            ("POST", "/health", "b.example", "none", false),
            ("GET", "/health/a", "b.example", "none", false),
        ] {
            let request = hyper::Request::builder().method(method).uri(path).header("host", host);
            let head = request.header("sec-fetch-site", site).body(()).unwrap().into_parts().0;
            assert_eq!(policy.is_foreign_probe(&head), is_exempt, "{head:?}");
        }
    }

    #[test]
    fn only_the_own_and_the_listed_origins_are_accepted() {
        let policy = Policy { hosts: None, origins: Some(vec!["https://app.example".to_owned()]) };
        let cross_site = ("sec-fetch-site", "cross-site");
        let link = [cross_site, ("sec-fetch-dest", "document")];
        for (path, headers, is_allowed) in [
            ("/a", &[][..], true),
            ("/a", &[("sec-fetch-site", "same-origin")], true),
            ("/a", &[("origin", "http://own:1"), ("host", "own:1")], true),
            ("/a", &[("origin", "https://app.example"), cross_site], true),
            ("/", &link, true),
            ("/a", &link, false),
            ("/a", &[("origin", "http://own:2"), ("host", "own:1")], false),
            ("/a", &[("origin", "http://app.example")], false),
            ("/a", &[("origin", "null"), cross_site], false),
        ] {
            assert_eq!(check(&policy, path, headers).is_ok(), is_allowed, "{path} {headers:?}");
        }
    }
}
