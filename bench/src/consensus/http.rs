//! `http`: appends by HTTP into three nodes, beside etcd's JSON gateway and NATS JetStream by WebSocket.
//!
//! The servers, what counts as an append and the closed loop are those of `consensus`. Each system has so many
//! connections to its leader, with one append outstanding on each. FlexLog's is the node that leads the color's shard.
//!
//! nats-server has no HTTP gateway for publishing. Its WebSocket listener is what a web client has: after one HTTP
//! request it carries the protocol of NATS, so an append there pays for no HTTP headers and no JSON.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use async_nats::jetstream::{self, Context};
use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::Args;
use flexlog_client::SeqNum;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustix::process::Pid;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::lineup::{Kind, Lineup};
use super::load::{self, Load, Turn};
use super::network::Network;
use super::sustained::Layout;
use super::systems::{BatchWriter, Configuration, Gateway, STREAM, Subscriber, System};
use crate::Outcome;
use crate::measure::{Output, Spread, columns, in_turns, runtime};

/// Arguments of `bench http`.
#[derive(Args)]
pub(crate) struct HttpArgs {
    /// Bytes of a record.
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// Connections to each system, each with one append outstanding.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1000))]
    connections: u16,
    /// Counted runs, in which the systems take turns.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Milliseconds of one turn.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    slice_ms: u64,
    /// Where all servers keep their files.
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: String,
    #[command(flatten)]
    output: Output,
}

#[derive(Serialize)]
struct Row {
    name: &'static str,
    appends_per_s: Spread,
    p50_us: Spread,
    p99_us: Spread,
    server_cpu_us_an_append: Spread,
    /// In appends a second, of the turns of the same run.
    flexlog_is_times_better: Spread,
}

pub(crate) fn run(args: &HttpArgs) -> Outcome<()> {
    let (runtime, connections) = (runtime()?, usize::from(args.connections));
    let lineup = Lineup::find(&Kind::PLAIN);
    let skipped = lineup.skipped(&Kind::PLAIN);
    let native = runtime.block_on(lineup.start(&Kind::PLAIN, &args.tmpfs, &Network::Direct))?;
    let mut systems = Vec::new();
    for system in native {
        if let Some(gateway) = system.gateway() {
            systems.push(runtime.block_on(OnTheWeb::connect(system, &gateway, connections))?);
        }
    }
    let (payload, time) = (Bytes::from(vec![b'x'; args.size]), Duration::from_millis(args.slice_ms));
    let turns = in_turns(args.runs.into(), &mut systems, |system| {
        runtime.block_on(load::turn(system, &payload, Load::Outstanding(connections), time))
    })?;
    let row = |(system, runs): (&OnTheWeb, &Vec<Turn>)| Row {
        name: system.name,
        appends_per_s: Spread::over(runs, |turn| turn.per_s),
        p50_us: Spread::over(runs, |turn| turn.p50),
        p99_us: Spread::over(runs, |turn| turn.p99),
        server_cpu_us_an_append: Spread::over(runs, |turn| turn.cpu),
        flexlog_is_times_better: Spread::of(turns[0].iter().zip(runs).map(|(ours, own)| ours.per_s / own.per_s)),
    };
    let rows: Vec<Row> = systems.iter().zip(&turns).map(row).collect();
    let HttpArgs { size, runs, slice_ms, .. } = args;
    let object = json!({
        "size": size, "connections": connections, "runs": runs, "slice_ms": slice_ms,
        "systems": rows, "skipped": skipped,
    });
    let head = format!("{size} B, three replicas, {connections} connections");
    args.output.tell(&object, || {
        columns(rows.iter().map(|row| {
            [
                (head.as_str(), row.name.to_owned()),
                ("appends/s", row.appends_per_s.text(0)),
                ("p50 µs", row.p50_us.text(0)),
                ("p99 µs", row.p99_us.text(0)),
                ("server CPU µs an append", row.server_cpu_us_an_append.text(0)),
                ("FlexLog's appends/s are times", row.flexlog_is_times_better.text(2)),
            ]
        }));
    })
}

/// A system whose appends go through its gateway.
struct OnTheWeb {
    name: &'static str,
    /// Those that have no append outstanding.
    idle: RefCell<Vec<Connection>>,
    appends: Cell<u64>,
    native: Box<dyn System>,
}

enum Connection {
    FlexLog(Http),
    Etcd(Http),
    Nats(Box<Context>),
}

impl OnTheWeb {
    async fn connect(native: Box<dyn System>, gateway: &Gateway, connections: usize) -> Outcome<Self> {
        let mut idle = Vec::new();
        for _ in 0..connections {
            idle.push(match gateway {
                Gateway::FlexLog(address) => Connection::FlexLog(Http::connect(address).await?),
                Gateway::Etcd(urls) => Connection::Etcd(etcd_leader(urls).await?),
                Gateway::Nats(url) => Connection::Nats(Box::new(jetstream::new(async_nats::connect(url).await?))),
            });
        }
        let name = match gateway {
            Gateway::FlexLog(_) => "FlexLog, HTTP",
            Gateway::Etcd(_) => "etcd, JSON gateway",
            Gateway::Nats(_) => "NATS JetStream R3, WebSocket",
        };
        Ok(Self { name, idle: idle.into(), appends: Cell::new(0), native })
    }
}

#[async_trait(?Send)]
impl System for OnTheWeb {
    fn name(&self) -> &'static str {
        self.name
    }

    fn servers(&self) -> Vec<Pid> {
        self.native.servers()
    }

    async fn append(&self, payload: &Bytes) -> Outcome<u64> {
        let mut connection = self.idle.borrow_mut().pop().ok_or("there are more appends than connections")?;
        let number = match &mut connection {
            Connection::FlexLog(http) => {
                let answer = http.post("/v1/colors/bench/records", payload.clone()).await?;
                answer["number"].as_str().ok_or("an append got no number")?.parse::<SeqNum>()?.to_raw()
            }
            Connection::Etcd(http) => {
                let key = STANDARD.encode(self.appends.replace(self.appends.get() + 1).to_be_bytes());
                let put = format!(r#"{{"key":"{key}","value":"{}"}}"#, STANDARD.encode(payload));
                let answer = http.post("/v3/kv/put", put.into()).await?;
                answer["header"]["revision"].as_str().ok_or("a put got no revision")?.parse()?
            }
            Connection::Nats(context) => context.publish(STREAM, payload.clone()).await?.await?.sequence,
        };
        self.idle.borrow_mut().push(connection);
        Ok(number)
    }

    async fn forget(&self, last: u64) -> Outcome<()> {
        self.native.forget(last).await
    }

    async fn configuration(&self) -> Outcome<Option<Configuration>> {
        self.native.configuration().await
    }

    async fn subscribe(&self) -> Outcome<Box<dyn Subscriber>> {
        self.native.subscribe().await
    }

    async fn batch_writer(&self, layout: Layout) -> Outcome<Box<dyn BatchWriter + '_>> {
        self.native.batch_writer(layout).await
    }

    fn gateway(&self) -> Option<Gateway> {
        None
    }
}

async fn etcd_leader(urls: &[String]) -> Outcome<Http> {
    for url in urls {
        let mut http = Http::connect(url.trim_start_matches("http://")).await?;
        let status = http.post("/v3/maintenance/status", "{}".into()).await?;
        if status["leader"] == status["header"]["member_id"] {
            return Ok(http);
        }
    }
    Err("etcd has no leader".into())
}

/// A connection of HTTP/1.1.
struct Http {
    address: String,
    sender: SendRequest<Full<Bytes>>,
}

impl Http {
    async fn connect(address: &str) -> Outcome<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // Its errors are those of the requests too.
        tokio::spawn(connection);
        Ok(Self { address: address.to_owned(), sender })
    }

    async fn post(&mut self, path: &'static str, body: Bytes) -> Outcome<Value> {
        let request = hyper::Request::post(path).header("host", &self.address).body(Full::new(body))?;
        self.sender.ready().await?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        if !head.status.is_success() {
            return Err(format!("POST {path}: {} {}", head.status, String::from_utf8_lossy(&body)).into());
        }
        Ok(serde_json::from_slice(&body)?)
    }
}
