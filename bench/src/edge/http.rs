//! One HTTP/1.1 connection that is kept alive, at little cost a call.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::Outcome;

/// An edge answers within 30 s.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct Connection(BufReader<TcpStream>);

pub(super) struct Answer {
    /// Whether the edge's own run counted.
    pub(super) is_valid: bool,
    pub(super) body: Vec<u8>,
}

impl Connection {
    pub(super) async fn open(address: &str) -> Outcome<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Any status but 200 is an error.
    pub(super) async fn post(&mut self, path: &str, body: &str) -> Outcome<Answer> {
        let request =
            format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        self.0.write_all(request.as_bytes()).await?;
        let answer = tokio::time::timeout(PATIENCE, self.answer()).await;
        answer.unwrap_or_else(|_| Err("no answer".into())).map_err(|error| format!("{path}: {error}").into())
    }

    async fn answer(&mut self) -> Outcome<Answer> {
        let (mut status, mut line, mut length, mut is_valid) = (String::new(), String::new(), None, false);
        if self.0.read_line(&mut status).await? == 0 {
            return Err("the connection was closed".into());
        }
        while self.0.read_line(&mut line).await? > "\r\n".len() {
            line.make_ascii_lowercase();
            if let Some(number) = line.strip_prefix("content-length:") {
                length = Some(number.trim().parse()?);
            }
            is_valid |= line == "flexlog-ran: edge\r\n";
            line.clear();
        }
        let mut body = vec![0; length.ok_or_else(|| format!("{} has no content-length", status.trim_end()))?];
        self.0.read_exact(&mut body).await?;
        if !status.starts_with("HTTP/1.1 200") {
            return Err(format!("{}: {}", status.trim_end(), String::from_utf8_lossy(&body)).into());
        }
        Ok(Answer { is_valid, body })
    }
}
