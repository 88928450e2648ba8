//! The options of a server process for its HTTP port, and the choice of its address.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use flexlog_client::ClientBuilder;
use flexlog_http::Config;
use flexlog_server::access::exposure::HttpEndpoint;
use flexlog_server::context::Context;
use flexlog_server::error::not_listening;
use flexlog_server::http::{ClusterStatus, Entrance, Gateway, Port};
use flexlog_server::metrics::Monitoring;
use flexlog_service::http::options::{parse_idle_timeout, parse_origin};
use flexlog_service::http::tls::server_config;
use rustls::ServerConfig;
use tokio::sync::SetOnce;

use super::{Stop, address};

/// The default port's distance from the node's own, large enough that nodes on neighbouring ports do not collide.
const PORT_OFFSET: u16 = 1000;

/// The value of `--http`.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum HttpAddress {
    Nowhere,
    At(String),
}

fn place(text: &str) -> Result<HttpAddress, String> {
    if ["none", "off"].iter().any(|word| text.trim().eq_ignore_ascii_case(word)) {
        return Ok(HttpAddress::Nowhere);
    }
    address(text).map(HttpAddress::At).map_err(|_| "write HOST:PORT, such as 127.0.0.1:8480, or none".to_owned())
}

/// Where and how a process serves HTTP.
#[derive(Args, Clone)]
#[command(next_help_heading = "HTTP")]
pub(super) struct HttpArgs {
    /// The address of the HTTP API, web page and metrics, or `none` [default: 127.0.0.1, at the node's port + 1000, or
    /// at any free port if that is taken].
    #[arg(long = "http", env = "FLEXLOG_HTTP", value_name = "ADDR", value_parser = place)]
    pub(super) place: Option<HttpAddress>,
    /// Accept requests for this host name or `*.NAME`, besides localhost and IP addresses. May be repeated [default: no
    /// other name on loopback, any name elsewhere].
    #[arg(long = "http-host", value_name = "NAME")]
    hosts: Vec<String>,
    /// Let web pages of this origin use the API (CORS), such as `https://app.example.com`. May be repeated.
    #[arg(long = "http-origin", value_name = "ORIGIN", value_parser = parse_origin)]
    origins: Vec<String>,
    /// Close a connection after it has been idle this long. Choose more than the idle timeout of a proxy [default: 60s].
    #[arg(long = "http-idle-timeout", value_name = "TIME", value_parser = parse_idle_timeout)]
    idle_timeout: Option<Duration>,
    /// Serve HTTPS with this PEM certificate chain, such as NAME.pem or NAME.crt. The key is in the same file, or next
    /// to it as NAME.key, NAME-key.pem, privkey.pem or key.pem. Both are reloaded when they change.
    #[arg(long = "http-cert", env = "FLEXLOG_HTTP_CERT", value_name = "FILE")]
    certificate: Option<PathBuf>,
}

/// The HTTP port of a process, if it has one.
pub(super) struct Http {
    port: Option<Port>,
    pub(super) opener: Opener,
}

/// Connects the port to the log once the node is ready.
#[derive(Clone)]
pub(super) struct Opener {
    monitoring: Monitoring,
    entrance: Arc<SetOnce<Entrance>>,
    line: Option<String>,
    note: Option<String>,
}

impl Opener {
    /// Connects a port's clients to the log, once that is open.
    pub(super) fn gateway(&self, builder: ClientBuilder) -> Gateway {
        let status: ClusterStatus = |client, builder| Box::pin(super::status::as_json(client, builder));
        Gateway {
            builder: builder.small_subscription_window(),
            entrance: Arc::clone(&self.entrance),
            status,
            verifier: Default::default(),
            monitoring: self.monitoring.clone(),
        }
    }

    /// Lets requests through to the log. Returns the line for standard output, if there is a port.
    pub(super) fn open(&self, entrance: Entrance) -> Option<String> {
        self.entrance.set(entrance).ok()?;
        self.note.iter().for_each(|note| tracing::warn!("{note}"));
        self.line.clone()
    }
}

impl HttpArgs {
    /// Binds the address and starts serving, so that health probes work while the node starts. `own` is the node's
    /// address, and `others` are those of the cluster's processes, which may start later. `builder` creates the port's
    /// clients.
    pub(super) fn start(
        &self,
        context: &Context,
        own: &str,
        others: &[&str],
        builder: ClientBuilder,
    ) -> Result<Http, Stop> {
        let opener =
            Opener { monitoring: context.monitoring.clone(), entrance: Arc::default(), line: None, note: None };
        let (listener, note) = match &self.place {
            Some(HttpAddress::Nowhere) => return Ok(Http { port: None, opener }),
            Some(HttpAddress::At(address)) => (listen(address)?, None),
            None => listen_by_default(own, others)?,
        };
        let mut config = Config::new(Arc::new(opener.gateway(builder)));
        config.hosts.clone_from(&self.hosts);
        config.origins.clone_from(&self.origins);
        config.limits.idle = self.idle_timeout.unwrap_or(config.limits.idle);
        config.tls = self.certificate.as_deref().map(|file| tls(file, "--http-cert", &[b"http/1.1"])).transpose()?;
        let line = format!("{} {}", if config.tls.is_some() { "https" } else { "http" }, listener.local_addr()?);
        let port = Port::start(listener, config, context.monitoring.clone())?;
        Ok(Http { port: Some(port), opener: Opener { line: Some(line), note, ..opener } })
    }

    /// The address, if one was chosen. The node refuses to start if it would be exposed without rights.
    pub(super) fn door(&self) -> Option<HttpEndpoint> {
        let Some(HttpAddress::At(address)) = &self.place else { return None };
        Some(HttpEndpoint { address: address.clone(), is_encrypted: self.certificate.is_some() })
    }

    /// The options for a process of `cluster up`. An address is for one process only.
    pub(super) fn words(&self, has_the_address: bool) -> Vec<String> {
        let place = match &self.place {
            Some(HttpAddress::Nowhere) => Some("none"),
            Some(HttpAddress::At(address)) => has_the_address.then_some(address.as_str()),
            None => None,
        };
        let hosts = self.hosts.iter().map(|host| format!("--http-host={host}"));
        let origins = self.origins.iter().map(|origin| format!("--http-origin={origin}"));
        let idle_timeout = self.idle_timeout.map(|timeout| format!("--http-idle-timeout={}s", timeout.as_secs()));
        let certificate = self.certificate.iter().map(|file| format!("--http-cert={}", file.display()));
        place
            .map(|place| format!("--http={place}"))
            .into_iter()
            .chain(hosts)
            .chain(origins)
            .chain(idle_timeout)
            .chain(certificate)
            .collect()
    }
}

impl Http {
    /// Waits for `stopped`, then closes the port.
    pub(super) async fn until(self, stopped: impl Future<Output = ()> + Send + 'static) {
        close_after(self.port, stopped).await;
    }
}

/// Waits for `stopped`, then closes the port if there is one.
pub(super) async fn close_after(port: Option<Port>, stopped: impl Future<Output = ()> + Send + 'static) {
    match port {
        // A separate task, so that it is not polled whenever the engine has work. It fails only if the runtime shuts
        // down.
        Some(port) => _ = tokio::spawn(port.until(stopped)).await,
        None => stopped.await,
    }
}

/// The TLS settings for the certificate that `option` names, with these application protocols.
pub(super) fn tls(file: &Path, option: &str, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>, Stop> {
    let file = super::absolute(file);
    let name = file.file_stem().unwrap_or_default().display();
    let names = [&format!("{name}.key"), &format!("{name}-key.pem"), "privkey.pem", "key.pem"];
    let beside = names.iter().map(|name| file.with_file_name(name)).filter(|key| key.exists());
    let mut errors = Vec::new();
    for key in beside.chain([file.clone()]) {
        match server_config(&file, &key) {
            Ok(mut config) => {
                Arc::make_mut(&mut config).alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
                return Ok(config);
            }
            Err(error) => errors.push(error),
        }
    }
    let names = names.join(", ");
    Err(Stop::Failed(format!("{option}: {}. The key is in the same file, or beside it in one of {names}", errors[0])))
}

fn listen(address: &str) -> Result<TcpListener, Stop> {
    TcpListener::bind(address).map_err(|error| {
        let advice = not_listening(&error, "Is another node running there?");
        Stop::Failed(format!("cannot serve HTTP on {address}: {error}. {advice} Choose another with --http, or none"))
    })
}

/// Binds the default port, or else any port with a warning to log.
fn listen_by_default(own: &str, others: &[&str]) -> Result<(TcpListener, Option<String>), Stop> {
    let port_of = |address: &str| address.rsplit_once(':')?.1.parse::<u16>().ok();
    let Some(own) = port_of(own).filter(|port| *port != 0) else { return Ok((listen("127.0.0.1:0")?, None)) };
    let usual = own.checked_add(PORT_OFFSET).filter(|port| others.iter().all(|other| port_of(other) != Some(*port)));
    if let Some(listener) = usual.and_then(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()) {
        return Ok((listener, None));
    }
    let listener = listen("127.0.0.1:0")?;
    let (usual, address) = (u32::from(own) + u32::from(PORT_OFFSET), listener.local_addr()?);
    let note =
        format!("port {usual} is not free, so HTTP is at {address} this time: choose a fixed address with --http");
    Ok((listener, Some(note)))
}
