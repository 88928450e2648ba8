//! Asks a process's HTTP port, and reads what it says.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use flexlog_testkit::{Server, binary, free_port};
use serde_json::Value;

pub const PATIENCE: Duration = Duration::from_secs(120);
/// The pace of a scraper.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// Tries until there is a result. The error says how things are instead.
pub fn until<T>(what: &str, mut ask: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match ask() {
            Ok(found) => return found,
            Err(instead) => assert!(began.elapsed() < PATIENCE, "{what} does not come: {instead}"),
        }
        std::thread::sleep(ASK_EVERY);
    }
}

/// The HTTP port of a process.
#[derive(Clone)]
pub struct Port(pub String);

impl Port {
    pub fn free() -> Self {
        Self(format!("127.0.0.1:{}", free_port()))
    }

    /// The status and the body. `headers` are whole lines.
    pub fn ask(&self, method: &str, path: &str, headers: &str, body: &str) -> Result<(u16, String), String> {
        let exchange = || {
            let mut stream = TcpStream::connect(&self.0)?;
            stream.set_read_timeout(Some(PATIENCE))?;
            let (host, length) = (&self.0, body.len());
            let request =
                format!("{method} {path} HTTP/1.0\r\nhost: {host}\r\ncontent-length: {length}\r\n{headers}\r\n{body}");
            stream.write_all(request.as_bytes())?;
            std::io::read_to_string(stream.take(64 << 20))
        };
        let answer = exchange().map_err(|error| error.to_string())?;
        let (head, body) = answer.split_once("\r\n\r\n").ok_or_else(|| format!("no answer: {answer}"))?;
        Ok((head[9..12].parse().unwrap(), body.to_owned()))
    }

    pub fn get(&self, path: &str) -> Result<(u16, String), String> {
        self.ask("GET", path, "", "")
    }

    pub fn scrape(&self) -> Scrape {
        self.until_metrics("an answer", |_| true)
    }

    pub fn until_metrics(&self, what: &str, holds: impl Fn(&Scrape) -> bool) -> Scrape {
        until(what, || {
            let (status, text) = self.get("/metrics")?;
            assert_eq!(status, 200, "{text}");
            let scrape = Scrape::parse(text);
            if holds(&scrape) { Ok(scrape) } else { Err(scrape.text) }
        })
    }

    /// Waits until `/health` or `/ready` has this status, for these reasons among others. Gives the body.
    pub fn until_probe(&self, path: &str, wanted: u16, reasons: &[&str]) -> Value {
        until(&format!("{wanted} at {path} with {reasons:?}"), || {
            let (status, text) = self.get(path)?;
            let body: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(body["ok"], status == 200, "{text}");
            let has = |reason: &&str| body["problems"].as_array().unwrap().iter().any(|it| it["reason"] == *reason);
            if status == wanted && reasons.iter().all(has) { Ok(body) } else { Err(text) }
        })
    }
}

/// One answer of `/metrics`.
pub struct Scrape {
    pub text: String,
    /// By name and labels, as they are written.
    pub series: BTreeMap<String, f64>,
}

impl Scrape {
    pub fn parse(text: String) -> Self {
        let mut series = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').unwrap();
            assert!(series.insert(name.to_owned(), value.parse().unwrap()).is_none(), "{name} is there twice");
        }
        Self { text, series }
    }

    /// The values of the series that a selector such as `name{a=1,b=x}` matches.
    pub fn values(&self, selector: &str) -> Vec<f64> {
        let (name, labels) = selector.trim_end_matches('}').split_once('{').unwrap_or((selector, ""));
        let matches = |series: &str| {
            let series = series.replace('"', "");
            let parts: Vec<&str> = series.split(['{', ',', '}']).collect();
            parts[0] == name && labels.split(',').all(|label| label.is_empty() || parts.contains(&label))
        };
        self.series.iter().filter(|(series, _)| matches(series)).map(|(_, value)| *value).collect()
    }

    pub fn sum(&self, selector: &str) -> f64 {
        self.values(selector).iter().sum()
    }
}

/// `flexlog up` with small areas, and without what the environment of the test may say about logs and spans.
pub fn up(folder: &Path, port: &Port, more: &[&str]) -> Command {
    let mut command = Command::new(binary());
    command
        .args(["up", "--listen", "127.0.0.1:0", "--segment", "8MiB", "--http", &port.0, "--dir"])
        .arg(folder)
        .args(more);
    let is_setting = |name: &String| ["OTEL_", "RUST_LOG", "FLEXLOG_LOG"].iter().any(|start| name.starts_with(start));
    for name in std::env::vars().map(|(name, _)| name).filter(is_setting) {
        command.env_remove(name);
    }
    command
}

pub fn start(folder: &Path, more: &[&str]) -> (Server, Port) {
    let port = Port::free();
    (Server::spawn(up(folder, &port, more)).unwrap(), port)
}
