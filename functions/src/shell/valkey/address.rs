//! Valkey URLs, with the parameters that the `redis` crate does not know.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use redis::{Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, TlsCertificates};
use rustls::crypto::CryptoProvider;

use super::durability::Persistence;
use crate::shell::stores::{self, HIDDEN_ADDRESS, read_tls_file};

const SYNTAX: &str = "write redis://user:password@host:port or rediss://…, with special characters percent-encoded";
pub(super) const NO_SENTINEL: &str =
    "Sentinel is not supported: name an address that follows the primary, or the nodes of a cluster";

/// A parsed URL.
pub(super) struct Address {
    info: ConnectionInfo,
    /// One server, or several nodes of a cluster.
    pub nodes: Vec<ConnectionAddr>,
    root_certificates: Option<PathBuf>,
    /// The client's certificate and its key.
    identity: Option<(PathBuf, PathBuf)>,
    pub persistence: Persistence,
    pub request_timeout: Duration,
    /// The hosts and their ports, for messages.
    pub location: String,
}

/// One URL for each of the hosts that `text` lists with commas.
fn url_of_each_host(text: &str) -> Vec<String> {
    let authority = text.find("://").map_or(0, |scheme| scheme + 3);
    let end = text[authority..].find(['/', '?', '#']).map_or(text.len(), |length| authority + length);
    let start = text[authority..end].rfind('@').map_or(authority, |user| authority + user + 1);
    text[start..end].split(',').map(|host| format!("{}{host}{}", &text[..start], &text[end..])).collect()
}

impl Address {
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.split(':').next().is_some_and(|scheme| scheme.ends_with("sentinel")) {
            return Err(NO_SENTINEL.to_owned());
        }
        let parse = |text: &String| {
            let url = redis::parse_redis_url(text)?;
            Some((url.clone().into_connection_info().ok()?, url))
        };
        let each: Option<Vec<_>> = url_of_each_host(text).iter().map(parse).collect();
        let each = each.unwrap_or_default();
        let nodes: Vec<_> = each.iter().map(|(info, _)| info.addr().clone()).collect();
        let (info, url) = each.into_iter().next().ok_or_else(|| format!("invalid URL: {SYNTAX}"))?;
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
        let hosts: Vec<_> = nodes.iter().map(ToString::to_string).collect();
        let location = if is_ambiguous { HIDDEN_ADDRESS.to_owned() } else { hosts.join(",") };
        Ok(Self { info, nodes, root_certificates, identity, persistence, request_timeout, location })
    }

    /// A client for one node. Rereads the TLS files, which may be renewed.
    pub fn client(&self, node: &ConnectionAddr) -> Result<Client, String> {
        let info = self.info.clone().set_addr(node.clone());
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
