//! Readers of a whole color that do not use Kafka's protocol.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use flexlog_client::{Event, Log, SeqNum};
use flexlog_testkit::http;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::Outcome;
use crate::servers::PATIENCE;

pub(super) async fn subscribe(log: &Log, records: usize) -> Outcome<()> {
    let (mut events, mut received) = (log.subscribe(SeqNum::MIN), 0);
    while received < records {
        if let Event::Record { .. } = events.next().await.ok_or("the subscription has ended early")?? {
            received += 1;
        }
    }
    Ok(())
}

#[derive(Deserialize)]
struct Page {
    records: Vec<IgnoredAny>,
    more: bool,
    next: String,
}

pub(super) fn read_pages(address: &str, color: &str, records: usize) -> Outcome<()> {
    let (mut from, mut received) = (SeqNum::MIN.to_string(), 0);
    loop {
        let line = format!("GET /v1/colors/{color}/records?limit=1000&from={from}");
        let response = http::request(address, &line, "", &[])?;
        if response.status != 200 {
            return Err(format!("`{line}` has failed: {}", String::from_utf8_lossy(&response.body)).into());
        }
        let page: Page = serde_json::from_slice(&response.body)?;
        received += page.records.len();
        if !page.more {
            return check_count(received, records);
        }
        from = page.next;
    }
}

pub(super) fn follow(address: &str, color: &str, records: usize) -> Outcome<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    // A response in HTTP/1.0 has no chunks to decode.
    let request = format!("GET /v1/colors/{color}/follow?from={} HTTP/1.0\r\nhost: {address}\r\n\r\n", SeqNum::MIN);
    stream.write_all(request.as_bytes())?;
    let (mut events, mut line, mut received) = (BufReader::with_capacity(1 << 18, stream), Vec::new(), 0);
    while received < records && events.read_until(b'\n', &mut line)? > 0 {
        received += usize::from(line.starts_with(br#"data: {"number""#));
        line.clear();
    }
    check_count(received, records)
}

fn check_count(received: usize, records: usize) -> Outcome<()> {
    if received != records {
        return Err(format!("HTTP returned {received} of {records} records; try again with FLEXLOG_LOG=info").into());
    }
    Ok(())
}
