//! Parses certificates for messages and checks. Only the verifiers decide whether a certificate is trusted.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Certificate, X509Name};

/// A certificate timestamp, in seconds since 1970.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Moment(pub i64);

impl Moment {
    /// The current time on this machine's clock.
    #[must_use]
    pub fn now() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self(i64::try_from(since.as_secs()).unwrap_or(i64::MAX))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok(time) = ASN1Time::from_timestamp(self.0) else { return write!(f, "{} s after 1970", self.0) };
        let time = time.to_datetime();
        let (year, month, day) = (time.year(), u8::from(time.month()), time.day());
        write!(f, "{year:04}-{month:02}-{day:02} {:02}:{:02} UTC", time.hour(), time.minute())
    }
}

/// Why a certificate cannot be used in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateFault {
    /// The certificate is not valid X.509.
    #[error("it is not a valid X.509 certificate")]
    Encoding,
    /// The subject has several common names, or the certificate has neither a common name nor a host.
    #[error("its subject has {0} common names, and must have one")]
    Names(usize),
}

/// The parsed fields of a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Certificate {
    /// The common name of its subject. Without one, its first host, or the whole subject of a CA.
    pub name: String,
    /// The common name of its issuer.
    pub issuer: String,
    /// The host names and addresses for which it is valid.
    pub hosts: Vec<String>,
    /// The start of the validity period.
    pub from: Moment,
    /// The end of the validity period, inclusive.
    pub until: Moment,
    /// Whether the certificate may sign other certificates.
    pub is_ca: bool,
    /// The first 8 bytes of its SHA-256 hash, in hex. Distinguishes certificates with the same name.
    pub fingerprint: String,
    /// Its public key, as `SubjectPublicKeyInfo` in DER.
    pub public_key: Vec<u8>,
}

fn common_names(name: &X509Name<'_>) -> Vec<String> {
    name.iter_common_name().map(|name| name.as_str().map_or_else(|_| "?".to_owned(), printable)).collect()
}

/// Replaces control characters and truncates `text`, so that a peer's text is safe for terminals and logs.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '?' } else { c }).take(512).collect()
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some(printable(name)),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(|bytes| Ipv4Addr::from(bytes).to_string());
            v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(|bytes| Ipv6Addr::from(bytes).to_string())).ok()
        }
        _ => None,
    }
}

impl Certificate {
    /// Parses a DER-encoded certificate.
    ///
    /// # Errors
    /// [`CertificateFault`]
    pub fn parse(der: &[u8]) -> Result<Self, CertificateFault> {
        let (rest, parsed) = X509Certificate::from_der(der).map_err(|_| CertificateFault::Encoding)?;
        if !rest.is_empty() {
            return Err(CertificateFault::Encoding);
        }
        let alternatives = parsed.subject_alternative_name().map_err(|_| CertificateFault::Encoding)?;
        let hosts: Vec<_> = alternatives.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect();
        let name = match (common_names(parsed.subject()).as_slice(), hosts.first()) {
            ([name], _) | ([], Some(name)) => name.clone(),
            ([], None) if parsed.is_ca() => printable(&parsed.subject().to_string()),
            (names, _) => return Err(CertificateFault::Names(names.len())),
        };
        let issuers = common_names(parsed.issuer());
        Ok(Self {
            name,
            issuer: if issuers.is_empty() { printable(&parsed.issuer().to_string()) } else { issuers.join(", ") },
            hosts,
            from: Moment(parsed.validity().not_before.timestamp()),
            until: Moment(parsed.validity().not_after.timestamp()),
            is_ca: parsed.is_ca(),
            fingerprint: fingerprint(der),
            public_key: parsed.public_key().raw.to_vec(),
        })
    }

    /// Whether the certificate names a host that other machines can reach.
    pub(super) fn has_remote_host(&self) -> bool {
        let is_loopback = |host: &String| {
            host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        !self.hosts.iter().all(is_loopback)
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}' (valid until {}, signed by '{}')", self.name, self.until, self.issuer)
    }
}

fn fingerprint(der: &[u8]) -> String {
    // The cipher suite is used only to reach its SHA-256 implementation.
    let Some(suite) = TLS13_AES_128_GCM_SHA256.tls13() else { return String::new() };
    let hash = suite.common.hash_provider.hash(der);
    hash.as_ref().iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}
