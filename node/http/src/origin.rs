//! Keeps pages of other sites out. A browser sends their requests to any address, loopback included, where a node is open by default.
//!
//! It tells in `Sec-Fetch-Site`, or an older one in `Origin`, whose request it is. A site can also point its own name at loopback
//! (DNS rebinding), which makes the node a part of that site: so a node on loopback answers only to names that it knows.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{Method, header};

use crate::problem::{Code, Problem};

/// Refuses a request of another origin. `hosts`: the names to answer to beside `localhost`; `None` for all.
pub(crate) fn check(request: &Parts, hosts: Option<&[String]>) -> Result<(), Problem> {
    let text = |name: &str| request.headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let host = text(header::HOST.as_str());
    if let Some((host, hosts)) = host.zip(hosts)
        && !is_known(host, hosts)
    {
        return Err(Problem::new(Code::UNKNOWN_HOST, format!("this node does not answer to the name '{host}'")));
    }
    let is_allowed = match (text("sec-fetch-site"), text(header::ORIGIN.as_str())) {
        (Some("same-origin" | "none"), _) | (None, None) => true,
        // A link to the page, which the other site cannot read.
        (Some(_), _) => {
            request.method == Method::GET && request.uri.path() == "/" && text("sec-fetch-dest") == Some("document")
        }
        (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host),
    };
    if is_allowed {
        Ok(())
    } else {
        Err(Problem::new(Code::CROSS_ORIGIN, "a page of another origin sent this request"))
    }
}

fn is_known(host: &str, hosts: &[String]) -> bool {
    host.parse::<Authority>().is_ok_and(|authority| {
        let name = authority.host();
        name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || name.eq_ignore_ascii_case("localhost")
            || hosts.iter().any(|known| name.eq_ignore_ascii_case(known))
    })
}
