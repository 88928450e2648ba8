//! Valkey URLs, with the parameters that the `redis` crate does not know.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use redis::{Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, TlsCertificates};
use rustls::crypto::CryptoProvider;

use super::durability::Persistence;
use crate::shell::stores::{self, HIDDEN_ADDRESS, read_tls_file};

const SYNTAX: &str = "write redis://user:password@host:port or rediss://…, with special characters percent-encoded";

/// A parsed URL.
pub(super) struct Address {
    info: ConnectionInfo,
    root_certificates: Option<PathBuf>,
    /// The client's certificate and its key.
    identity: Option<(PathBuf, PathBuf)>,
    pub persistence: Persistence,
    pub request_timeout: Duration,
    /// The host and the port, for messages.
    pub location: String,
}

/// A node of a cluster. An empty host stands for that of the URL.
pub(super) struct Node {
    pub host: String,
    pub port: u16,
}

impl Address {
    pub fn parse(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid URL: {SYNTAX}");
        let url = redis::parse_redis_url(text).ok_or_else(invalid)?;
        let info = url.clone().into_connection_info().map_err(|_| invalid())?;
        let parameters: HashMap<_, _> = url.query_pairs().collect();
        let parameter = |name: &str| parameters.get(name).map(AsRef::<str>::as_ref);
        let root_certificates = parameter("sslrootcert").map(PathBuf::from);
        let identity = match (parameter("sslcert"), parameter("sslkey")) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            _ => return Err("a client certificate needs both sslcert and sslkey: name the other file".to_owned()),
        };
        match info.addr() {
            ConnectionAddr::TcpTls { insecure: true, .. } => {
                return Err("#insecure is not supported: name the server's CA in the parameter sslrootcert".to_owned());
            }
            ConnectionAddr::TcpTls { .. } => {}
            _ if root_certificates.is_some() || identity.is_some() => {
                return Err("the URL names certificates but does not use TLS: begin it with rediss://".to_owned());
            }
            _ => {}
        }
        let persistence = match parameter("persistence") {
            None => Persistence::AppendOnlyFile,
            Some("external") => Persistence::External,
            Some(_) => return Err("invalid persistence: write persistence=external, or leave it out".to_owned()),
        };
        let request_timeout =
            parameter("request_timeout").map_or(Ok(stores::REQUEST_TIMEOUT), stores::parse_request_timeout)?;
        // An unencoded '?' or '#' in the password ends the authority early.
        let is_ambiguous = url.has_host() && [url.query(), url.fragment()].iter().flatten().any(|it| it.contains('@'));
        let location = if is_ambiguous { HIDDEN_ADDRESS.to_owned() } else { info.addr().to_string() };
        Ok(Self { info, root_certificates, identity, persistence, request_timeout, location })
    }

    /// A client for the URL's server, or for another node of its cluster. Rereads the TLS files, which may be renewed.
    pub fn client(&self, node: Option<&Node>) -> Result<Client, String> {
        let mut address = self.info.addr().clone();
        if let Some(node) = node
            && let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut address
        {
            if !node.host.is_empty() {
                host.clone_from(&node.host);
            }
            *port = node.port;
        }
        let info = self.info.clone().set_addr(address);
        if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            return Client::open(info).map_err(|error| error.to_string());
        }
        // The `redis` crate uses the process's default, and panics if none is set while two providers are linked.
        if CryptoProvider::get_default().is_none() {
            _ = flexlog_service::http::crypto_provider().install_default();
        }
        let root_cert = self.root_certificates.as_deref().map(|path| read_tls_file("sslrootcert", path)).transpose()?;
        let client_tls = match &self.identity {
            Some((certificate, key)) => Some(ClientTlsConfig {
                client_cert: read_tls_file("sslcert", certificate)?,
                client_key: read_tls_file("sslkey", key)?,
            }),
            None => None,
        };
        Client::build_with_tls(info, TlsCertificates { client_tls, root_cert })
            .map_err(|error| format!("{error}: name unencrypted PEM files in sslrootcert, sslcert and sslkey"))
    }
}
