//! A minimal client of NATS JetStream. It makes the exchanges of NATS's own clients, and needs no cargo feature.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use uuid::Uuid;

use super::rig::{LOG, NODES};
use crate::Outcome;
use crate::servers::PATIENCE;

pub(crate) const PROGRAM: &str = "nats-server";
pub(crate) const MISSING: &str = "there is no nats-server: apt-get install nats-server";

pub(crate) struct Connection {
    stream: BufReader<TcpStream>,
    /// The subject of replies.
    inbox: String,
}

impl Connection {
    pub(crate) async fn open(address: &str) -> Outcome<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut connection = Self { stream: BufReader::new(stream), inbox: format!("_INBOX.{}", Uuid::new_v4()) };
        connection.read_line("INFO").await?;
        let greeting = format!("CONNECT {{\"verbose\":false}}\r\nSUB {} 1\r\nPING\r\n", connection.inbox);
        connection.stream.write_all(greeting.as_bytes()).await?;
        connection.read_line("PONG").await?;
        Ok(connection)
    }

    /// Waits for a line that begins with `verb`.
    async fn read_line(&mut self, verb: &str) -> Outcome<String> {
        loop {
            let mut line = String::new();
            timeout(PATIENCE, self.stream.read_line(&mut line)).await.map_err(|_| "NATS does not answer")??;
            match line.split_whitespace().next() {
                Some(first) if first == verb => return Ok(line),
                Some("PING") => self.stream.write_all(b"PONG\r\n").await?,
                Some("INFO") => {}
                _ => return Err(format!("NATS sent {line:?} instead of {verb}").into()),
            }
        }
    }

    async fn request(&mut self, subject: &str, body: &str) -> Outcome<Value> {
        self.stream.write_all(format!("PUB {subject} {} {}\r\n{body}\r\n", self.inbox, body.len()).as_bytes()).await?;
        let head = self.read_line("MSG").await?;
        let length: usize = head.split_whitespace().next_back().unwrap_or_default().parse()?;
        let mut reply = vec![0; length + "\r\n".len()];
        self.stream.read_exact(&mut reply).await?;
        let reply: Value = serde_json::from_slice(&reply)?;
        match reply.get("error") {
            Some(error) => Err(format!("NATS refused a request to {subject}: {error}").into()),
            None => Ok(reply),
        }
    }

    /// Returns the sequence number in the acknowledgement.
    pub(super) async fn publish(&mut self, payload: &str) -> Outcome<u64> {
        Ok(self.request(LOG, payload).await?["seq"].as_u64().ok_or("an acknowledgement of NATS has no number")?)
    }

    async fn create(&mut self, name: &str) -> Outcome<()> {
        let config = json!({ "name": name, "storage": "file", "num_replicas": NODES });
        self.request(&format!("$JS.API.STREAM.CREATE.{name}"), &config.to_string()).await.map(drop)
    }

    /// Creates another stream, and stores one message in it.
    pub(crate) async fn create_and_publish(&mut self, name: &str) -> Outcome<()> {
        self.create(name).await?;
        self.request(name, "x").await.map(drop)
    }

    /// Creates the stream, and returns the index of its leader. Fails until all replicas follow that.
    pub(crate) async fn create_stream(&mut self) -> Outcome<usize> {
        self.create(LOG).await?;
        let cluster = &self.stream_info().await?["cluster"];
        if (0..NODES - 1).any(|follower| cluster["replicas"][follower]["current"] != true) {
            return Err(format!("the stream lacks a replica: {cluster}").into());
        }
        Ok(cluster["leader"].as_str().ok_or("the stream has no leader")?.parse()?)
    }

    pub(super) async fn stream_info(&mut self) -> Outcome<Value> {
        self.request(&format!("$JS.API.STREAM.INFO.{LOG}"), "").await
    }
}
