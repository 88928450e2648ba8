//! Code shared by the programs `flexlog`, `flexlog-functions`, `flexlog-cache-site` and `flexlog-edge`.
//!
//! The mechanisms are here; each program passes its own defaults and policies. No feature is on by default, so a
//! library depends only on the parts that it uses.
//!
//! | feature | modules |
//! |---|---|
//! | `cli` | `logging`, `lifecycle` (signals and systemd), `connect` and `exposure` (options), `variables`, `escape` |
//! | `quic` | the certificate options of `connect` |
//! | `http-client` | `http::client` |
//! | `http-server` | `http::server`, `http::origin`, `http::tls`, `http::health`, `freeze`, `share`; with `cli` also `http::options` |
//! | `gateway` | `clients` (the pool of clients of the log) |
//! | `axum` | the conversion of an axum router into a handler for `http::server` |
//! | `metrics` | `http::metrics` |
//! | `otlp` | `otlp` (the export of spans) |
//!
//! This crate is internal to these programs, and may change in any release.

#[cfg(feature = "gateway")]
pub mod clients;
#[cfg(feature = "cli")]
pub mod connect;
#[cfg(feature = "cli")]
pub mod escape;
#[cfg(feature = "cli")]
pub mod exposure;
#[cfg(feature = "http-server")]
pub mod freeze;
#[cfg(feature = "cli")]
pub mod help;
pub mod http;
#[cfg(feature = "cli")]
pub mod lifecycle;
#[cfg(feature = "cli")]
pub mod logging;
#[cfg(feature = "otlp")]
pub mod otlp;
#[cfg(feature = "http-server")]
pub mod share;
#[cfg(feature = "cli")]
pub mod variables;
