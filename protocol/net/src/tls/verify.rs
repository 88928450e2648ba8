//! Verifies the peer's certificate with webpki, and explains a refusal in a way that both sides can report.
//!
//! TLS sends the refused side only an alert number, but QUIC adds a reason phrase. A FlexLog node puts its whole
//! explanation there, after a prefix by which the peer recognizes it. Over TCP the refused side infers the cause from
//! its own certificate. In TLS 1.3 the dialer finishes its handshake before the listener has verified its certificate,
//! so a refusal may arrive with the first read.

use std::fmt;
use std::sync::Arc;

use quinn::{ConnectionError, TransportErrorCode};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};

use super::certificate::{Certificate, Moment, printable};
use super::credentials::provider;

/// Marks a FlexLog node's explanation within a reason phrase.
const REASON_PREFIX: &str = "flexlog: ";
/// The size limit of an explanation, so that it fits into one handshake packet.
const MAX_EXPLANATION_BYTES: usize = 800;
/// The most hosts of a certificate that a message lists.
const MAX_HOSTS: usize = 8;

/// The verifier of server and client certificates against the trusted CAs.
#[derive(Clone, Debug)]
pub(crate) struct Trust {
    roots: Arc<RootCertStore>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
    name: String,
    /// Set if a dialing peer must present a certificate.
    is_mandatory: bool,
}

impl fmt::Display for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Trust {
    /// Trusts certificates that one of `cas` has signed.
    pub(crate) fn new(cas: &[(CertificateDer<'static>, Certificate)]) -> Result<Arc<Self>, Error> {
        let mut roots = RootCertStore::empty();
        for (der, _) in cas {
            roots.add(der.clone())?;
        }
        let roots = Arc::new(roots);
        let tls_error = |error: VerifierBuilderError| Error::General(error.to_string());
        let servers =
            WebPkiServerVerifier::builder_with_provider(roots.clone(), provider()).build().map_err(tls_error)?;
        let clients =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build().map_err(tls_error)?;
        let names: Vec<_> = cas.iter().map(|(_, ca)| format!("'{}' (SHA-256 {}…)", ca.name, ca.fingerprint)).collect();
        Ok(Arc::new(Self { roots, servers, clients, name: names.join(", "), is_mandatory: true }))
    }

    /// Returns a copy that also accepts dialing peers without a certificate.
    pub(crate) fn lenient(&self) -> Arc<Self> {
        Arc::new(Self { is_mandatory: false, ..self.clone() })
    }

    /// Checks this side's own certificate as a peer would. The error says why it would be refused.
    pub(crate) fn check(&self, own: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), String> {
        match self.clients.verify_client_cert(own, intermediates, UnixTime::now()) {
            Ok(_) => Ok(()),
            Err(Error::InvalidCertificate(error)) => Err(self.explain(own, &error)),
            Err(other) => Err(other.to_string()),
        }
    }

    /// Whether `chain` is valid for a TLS server, whatever its host.
    pub(super) fn allows_server(&self, chain: &[CertificateDer<'_>]) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        let algorithms = provider().signature_verification_algorithms.all;
        let verified = ParsedCertificate::try_from(leaf).and_then(|leaf| {
            verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, intermediates, UnixTime::now(), algorithms)
        });
        verified.is_ok()
    }

    /// Explains why `der` is invalid, in terms that suit both the presenting and the verifying side.
    fn explain(&self, der: &[u8], error: &CertificateError) -> String {
        let shown = match Certificate::parse(der) {
            Ok(shown) => shown,
            Err(fault) => return format!("the peer's certificate cannot be used: {fault}"),
        };
        let name = &shown.name;
        match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => format!(
                "the certificate {shown} has expired; now it is {}: renew it (`flexlog cert issue {name} --renew`)",
                Moment::now()
            ),
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => format!(
                "the certificate {shown} is valid from {} only, and now it is {}: set the clocks, or reissue it \
                 (`flexlog cert issue {name} --renew`)",
                shown.from,
                Moment::now()
            ),
            CertificateError::NotValidForName => wrong_host(&shown, "this address"),
            CertificateError::NotValidForNameContext { expected, .. } => {
                wrong_host(&shown, &printable(&expected.to_str()))
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => format!(
                "the certificate {shown} is not signed by the expected CA {self}: both sides need certificates of \
                 one CA (`flexlog cert issue {name}` in the folder of that CA)"
            ),
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => format!(
                "the certificate {shown} is not valid for this end of a connection: a client needs the extended key \
                 usage clientAuth, and a node both serverAuth and clientAuth (`flexlog cert issue {name}` sets both)"
            ),
            other => format!("the certificate {shown} is not valid for CA {self}: {}", printable(&other.to_string())),
        }
    }

    fn with_explanation(&self, der: &[u8], error: Error) -> Error {
        match error {
            Error::InvalidCertificate(error) => {
                let explanation = Explanation(self.explain(der, &error));
                Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(explanation))))
            }
            other => other,
        }
    }
}

fn list_hosts(certificate: &Certificate) -> String {
    let mut hosts = certificate.hosts.iter().take(MAX_HOSTS).cloned().collect::<Vec<_>>().join(", ");
    if certificate.hosts.len() > MAX_HOSTS {
        hosts.push_str(", …");
    }
    hosts
}

fn wrong_host(shown: &Certificate, expected: &str) -> String {
    format!(
        "the certificate {shown} is for the hosts [{}], and the address says {expected}: check the address, or add the \
         host (`flexlog cert issue {} --dir DIR --renew --host {expected}` where the CA is, with the other hosts again)",
        list_hosts(shown),
        shown.name
    )
}

/// An explanation for a reason phrase. `Display` and `Debug` both add the prefix, since rustls may use either.
struct Explanation(String);

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end =
            (0..=MAX_EXPLANATION_BYTES.min(self.0.len())).rev().find(|end| self.0.is_char_boundary(*end)).unwrap_or(0);
        write!(f, "{REASON_PREFIX}{}", &self.0[..end])
    }
}

impl fmt::Debug for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Explanation {}

type Valid = Result<HandshakeSignatureValid, Error>;

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.servers.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);
        verified.map_err(|error| self.with_explanation(end_entity, error))
    }

    fn verify_tls12_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Valid {
        self.servers.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Valid {
        self.servers.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.servers.supported_verify_schemes()
    }
}

impl ClientCertVerifier for Trust {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.clients.verify_client_cert(end_entity, intermediates, now);
        verified.map_err(|error| self.with_explanation(end_entity, error))
    }

    fn verify_tls12_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Valid {
        self.clients.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(&self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct) -> Valid {
        self.clients.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.clients.supported_verify_schemes()
    }
}

/// The number of the TLS alert in an error code of QUIC, if it is one.
fn alert(code: TransportErrorCode) -> Option<u8> {
    // RFC 9001, section 4.8: the error code is 0x100 plus the alert.
    u64::from(code).checked_sub(0x100).and_then(|alert| u8::try_from(alert).ok())
}

/// Extracts a FlexLog node's explanation from a reason phrase.
fn extract_explanation(reason: &str) -> Option<String> {
    let (_, explanation) = reason.split_once(REASON_PREFIX)?;
    // The trailing parentheses come from rustls's `Debug` output.
    Some(explanation.trim_end_matches("))").chars().filter(|c| !c.is_control()).take(MAX_EXPLANATION_BYTES).collect())
}

// TLS alerts, RFC 8446 section 6.
const BAD_CERTIFICATE: u8 = 42;
const DECRYPT_ERROR: u8 = 51;
const CERTIFICATE_REQUIRED: u8 = 116;
const NO_APPLICATION_PROTOCOL: u8 = 120;

const OTHER_PROTOCOL: &str = "it speaks QUIC, but not FlexLog's protocol: check the address";

fn no_certificate(trust: &Trust) -> String {
    format!("it presents no certificate; expected one signed by the CA {trust} (`flexlog cert issue NAME` makes one)")
}

/// Explains an alert from a peer that gave no explanation of its own.
fn explain_alert(alert: u8, own: Option<&Certificate>) -> String {
    match (alert, own) {
        (CERTIFICATE_REQUIRED, _) => {
            "a certificate is required while rights are off, and none was sent (`flexlog cert issue NAME` makes one)"
                .to_owned()
        }
        (NO_APPLICATION_PROTOCOL, _) => "it does not speak FlexLog's protocol: check the address".to_owned(),
        (BAD_CERTIFICATE..=DECRYPT_ERROR, Some(own)) if own.until < Moment::now() => {
            format!("the certificate has expired: renew it (`flexlog cert issue {} --renew`)", own.name)
        }
        (BAD_CERTIFICATE..=DECRYPT_ERROR, Some(own)) => format!(
            "the certificate is not accepted, and the other side reports why. Both sides need certificates of one CA \
             and correct clocks, and a node must be dialed at one of its certificate's hosts, here [{}]",
            list_hosts(own)
        ),
        _ => format!("TLS failed (alert {alert}): check that the address is that of a FlexLog node"),
    }
}

fn refused_by_peer(explanation: &str, own: Option<&Certificate>, trust: &Trust) -> String {
    let own = own.map_or_else(|| "no certificate".to_owned(), ToString::to_string);
    format!("the other side refused: {explanation}. (This side presents {own} and trusts the CA {trust}.)")
}

/// Why a TLS handshake over TCP failed, for the side that presents `own` and verifies by `trust`.
pub(super) fn tls_refusal(error: &Error, own: Option<&Certificate>, trust: &Trust) -> String {
    match error {
        Error::AlertReceived(alert) => refused_by_peer(&explain_alert(u8::from(*alert), own), own, trust),
        Error::NoCertificatesPresented => no_certificate(trust),
        Error::NoApplicationProtocol => {
            "it speaks TLS, but not FlexLog's protocol: check the address, since HTTPS has another port".to_owned()
        }
        other => {
            let text = other.to_string();
            extract_explanation(&text).unwrap_or_else(|| format!("TLS failed: {}", printable(&text)))
        }
    }
}

/// Like [`tls_refusal`], for QUIC. `None` if `error` is about something else.
pub(crate) fn quic_refusal(error: &ConnectionError, own: Option<&Certificate>, trust: &Trust) -> Option<String> {
    match error {
        // This side refused the peer.
        ConnectionError::TransportError(error) => {
            let alert = alert(error.code)?;
            Some(extract_explanation(&error.reason).unwrap_or_else(|| match alert {
                CERTIFICATE_REQUIRED => no_certificate(trust),
                NO_APPLICATION_PROTOCOL => OTHER_PROTOCOL.to_owned(),
                _ => format!("TLS failed: {}", printable(&error.reason)),
            }))
        }
        // The peer refused this side.
        ConnectionError::ConnectionClosed(close) => {
            let alert = alert(close.error_code)?;
            let explanation = extract_explanation(&String::from_utf8_lossy(&close.reason));
            Some(refused_by_peer(&explanation.unwrap_or_else(|| explain_alert(alert, own)), own, trust))
        }
        ConnectionError::VersionMismatch => {
            Some("it speaks no version of QUIC that this side does: check the address".to_owned())
        }
        _ => None,
    }
}
