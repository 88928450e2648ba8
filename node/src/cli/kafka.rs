//! The options of a server process for its Kafka port.

use std::net::{IpAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use flexlog_client::Client;
use flexlog_kafka::{Config, MAX_PARTITIONS};
use flexlog_protocol::address::host;
use flexlog_server::access::exposure::HttpEndpoint;
use flexlog_server::error::not_listening;
use flexlog_server::http::Port;
use flexlog_server::kafka::KafkaGateway;

use super::http::{Opener, tls};
use super::{Stop, address, amount};

/// Where and how a process serves Kafka's protocol.
#[derive(Args)]
#[command(next_help_heading = "Kafka")]
pub(super) struct KafkaArgs {
    /// The address for Kafka clients, such as 127.0.0.1:9092 [default: nowhere].
    #[arg(id = "kafka", long = "kafka", env = "FLEXLOG_KAFKA", value_name = "ADDR", value_parser = with_port)]
    listen: Option<String>,
    /// The address that Kafka clients are told to connect to [default: same as --kafka].
    #[arg(long, env = "FLEXLOG_KAFKA_ADVERTISE", value_name = "ADDR", value_parser = with_port, requires = "kafka")]
    kafka_advertise: Option<String>,
    /// Serve Kafka over TLS with this certificate, in the format of --http-cert.
    #[arg(long, env = "FLEXLOG_KAFKA_CERT", value_name = "FILE", requires = "kafka")]
    kafka_cert: Option<PathBuf>,
    /// The default number of partitions of a new topic.
    #[arg(long, env = "FLEXLOG_KAFKA_PARTITIONS", value_name = "N", default_value = "1")]
    #[arg(value_parser = amount::within::<u32>(1, MAX_PARTITIONS.into()))]
    kafka_partitions: u32,
    /// Whether a missing topic is created on first use.
    #[arg(long, env = "FLEXLOG_KAFKA_AUTO_CREATE", value_name = "BOOL", default_value = "true", action = ArgAction::Set)]
    #[arg(value_parser = BoolishValueParser::new())]
    kafka_auto_create: bool,
}

/// The Kafka port of a process, and the line about it for standard output.
#[derive(Default)]
pub(super) struct Kafka {
    pub(super) port: Option<Port>,
    pub(super) line: Option<String>,
}

fn port_of(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

/// The log's default port would be the wrong one.
fn with_port(text: &str) -> Result<String, String> {
    port_of(text.trim())
        .and_then(|_| address(text).ok())
        .ok_or_else(|| "write HOST:PORT, such as 127.0.0.1:9092".to_owned())
}

fn is_wildcard(host: &str) -> bool {
    host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

impl KafkaArgs {
    /// The address, if there is one. The node refuses to start if it would be exposed without rights.
    pub(super) fn endpoint(&self) -> Option<HttpEndpoint> {
        Some(HttpEndpoint { address: self.listen.clone()?, is_encrypted: self.kafka_cert.is_some() })
    }

    /// Binds the address. Clients wait until `opener` has opened. `node` is the advertised address of a node that may
    /// have peers.
    pub(super) fn start(&self, opener: &Opener, node: Option<&str>) -> Result<Kafka, Stop> {
        let Some(address) = &self.listen else { return Ok(Kafka::default()) };
        let listener = TcpListener::bind(address).map_err(|error| {
            let advice = not_listening(&error, "Is Kafka or another node running there?");
            Stop::Failed(format!(
                "cannot serve Kafka's protocol on {address}: {error}. {advice} Choose another with --kafka"
            ))
        })?;
        let bound = listener.local_addr()?;
        let mut config = Config::new(Arc::new(KafkaGateway(opener.gateway(Client::builder()))));
        config.advertised = match &self.kafka_advertise {
            Some(advertised) => {
                let port = port_of(advertised).filter(|port| *port != 0 && !is_wildcard(host(advertised)));
                let unreachable =
                    || format!("no client can reach {advertised}: give --kafka-advertise a host and a port");
                Some((host(advertised).to_owned(), port.ok_or_else(|| Stop::Usage(unreachable()))?))
            }
            None => {
                let mut hosts = [Some(address.as_str()), node].into_iter().flatten().map(host);
                hosts.find(|host| !is_wildcard(host)).map(|host| (host.to_owned(), bound.port()))
            }
        };
        config.is_alone = node.is_none();
        config.tls = self.kafka_cert.as_deref().map(|file| tls(file, "--kafka-cert", &[])).transpose()?;
        config.partitions = self.kafka_partitions;
        config.creates_topics = self.kafka_auto_create;
        Ok(Kafka { port: Some(flexlog_server::kafka::start(listener, config)?), line: Some(format!("kafka {bound}")) })
    }
}
