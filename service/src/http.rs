//! HTTP/1.1, incoming and outgoing.

#[cfg(feature = "http-client")]
pub mod client;
#[cfg(feature = "http-server")]
pub mod health;
#[cfg(feature = "metrics")]
pub mod metrics;
#[cfg(all(feature = "http-server", feature = "cli"))]
pub mod options;
#[cfg(feature = "http-server")]
pub mod origin;
#[cfg(feature = "http-server")]
pub mod response;
#[cfg(feature = "http-server")]
pub mod server;
#[cfg(feature = "http-server")]
pub mod tls;

/// The cryptography of HTTPS and of the connections to databases.
#[cfg(any(feature = "http-client", feature = "http-server"))]
#[allow(deprecated, reason = "`ring` has no post-quantum key exchange, but builds with cargo alone")]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
