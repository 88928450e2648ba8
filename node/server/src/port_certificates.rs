//! The expiry of the certificates of this process's HTTP and Kafka ports.

#[cfg(all(feature = "http", feature = "quic"))]
use flexlog_net::tls::certificate::{Certificate, Moment};

const DAY_SECS: i64 = 86_400;

/// The periods are those of a node's certificate from another CA, which leave time for automatic renewal.
struct Validity {
    certificate: String,
    lifetime_secs: i64,
    left_secs: i64,
}

impl Validity {
    fn warning(&self) -> Option<String> {
        let is_due = self.left_secs < (self.lifetime_secs / 4).min(30 * DAY_SECS);
        let state = if self.left_secs < 0 { "has expired" } else { "expires soon" };
        let certificate = &self.certificate;
        is_due.then(|| format!("the certificate {certificate} of --http-cert or --kafka-cert {state}: renew it"))
    }

    fn is_expiring(&self) -> bool {
        self.left_secs < (self.lifetime_secs / 10).min(7 * DAY_SECS)
    }
}

#[cfg(all(feature = "http", feature = "quic"))]
fn validities() -> Vec<Validity> {
    let validity = |it: Certificate| Validity {
        certificate: it.to_string(),
        lifetime_secs: it.until.0 - it.from.0,
        left_secs: it.until.0 - Moment::now().0,
    };
    let mut presented = flexlog_service::http::tls::presented();
    presented.dedup();
    presented.iter().filter_map(|der| Certificate::parse(der).ok()).map(validity).collect()
}

/// This build has no ports, or cannot parse certificates.
#[cfg(not(all(feature = "http", feature = "quic")))]
fn validities() -> Vec<Validity> {
    Vec::new()
}

/// A warning for each certificate that is due for renewal.
pub(crate) fn warnings() -> Vec<String> {
    validities().iter().filter_map(Validity::warning).collect()
}

/// Whether a certificate is in its last days.
pub(crate) fn is_expiring() -> bool {
    validities().iter().any(Validity::is_expiring)
}

/// Looks for renewed files, so that a warning also ends at a port to which nobody connects.
pub(crate) fn reload_if_due() {
    #[cfg(feature = "http")]
    if !warnings().is_empty() {
        flexlog_service::http::tls::reload();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_first_due_and_then_expiring() {
        for (lifetime, left, expected) in [
            (365, 31, (false, false)),
            (365, 29, (true, false)),
            (365, 6, (true, true)),
            (90, 29, (false, false)),
            (6, 1, (true, false)),
            (6, -1, (true, true)),
        ] {
            let it =
                Validity { certificate: String::new(), lifetime_secs: lifetime * DAY_SECS, left_secs: left * DAY_SECS };
            assert_eq!((it.warning().is_some(), it.is_expiring()), expected, "{left} of {lifetime} days");
        }
    }
}
