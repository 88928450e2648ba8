//! Requests by curl.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Lines};
use std::process::{ChildStdout, Command, Stdio};

use flexlog_testkit::process::Guard;
use flexlog_testkit::{run, text};
use serde_json::Value;

use super::description;

/// A server, and options for all requests to it.
#[derive(Clone)]
pub struct Curl {
    pub base: String,
    options: Vec<String>,
}

#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    /// By their names in lower case.
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Curl {
    pub fn new(base: &str) -> Self {
        Self { base: base.to_owned(), options: Vec::new() }
    }

    /// `HOST:PORT`.
    pub fn authority(&self) -> &str {
        self.base.split_once("://").unwrap().1
    }

    pub fn with(&self, options: &[&str]) -> Self {
        let options = self.options.iter().cloned().chain(options.iter().map(ToString::to_string)).collect();
        Self { base: self.base.clone(), options }
    }

    pub fn header(&self, line: &str) -> Self {
        self.with(&["-H", line])
    }

    fn command(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-q", "-sS", "--globoff", "--noproxy", "*", "--max-time", "120"]);
        command.args(&self.options).arg(format!("{}{path}", self.base));
        command
    }

    pub fn get(&self, path: &str) -> Answer {
        self.send("GET", path, "")
    }

    pub fn post(&self, path: &str, body: impl AsRef<[u8]>) -> Answer {
        self.send("POST", path, body)
    }

    pub fn send(&self, method: &str, path: &str, body: impl AsRef<[u8]>) -> Answer {
        let answer = self.send_unchecked(method, path, body);
        description::check(method, path, &answer);
        answer
    }

    /// For requests that OpenAPI cannot describe.
    pub fn send_unchecked(&self, method: &str, path: &str, body: impl AsRef<[u8]>) -> Answer {
        let mut command = self.command(path);
        command.args(["-i", "-X", method]).args(if method == "GET" { &[][..] } else { &["--data-binary", "@-"] });
        let output = run(command, body.as_ref());
        assert!(output.status.success(), "{method} {path}: {}", text(&output.stderr));
        Answer::parse(&output.stdout)
    }

    /// Whether curl gets any answer.
    pub fn is_answered(&self) -> bool {
        run(self.command("/health"), b"").status.success()
    }

    pub fn follow(&self, path: &str) -> Events {
        let mut child = Guard::spawn(self.command(path).arg("-N").stdout(Stdio::piped()));
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Events { _child: child, lines, last_id: String::new() }
    }
}

impl Answer {
    pub fn parse(bytes: &[u8]) -> Self {
        let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").unwrap();
        let (head, body) = (text(&bytes[..end]), &bytes[end + 4..]);
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let header = |line: &str| line.split_once(": ").map(|(name, value)| (name.to_lowercase(), value.to_owned()));
        match status {
            100 => Self::parse(body),
            _ => Self { status, headers: head.lines().skip(1).filter_map(header).collect(), body: body.to_vec() },
        }
    }

    /// The JSON of a good answer.
    #[track_caller]
    pub fn ok(&self) -> Value {
        assert!((200..300).contains(&self.status), "{} {}", self.status, text(&self.body));
        serde_json::from_slice(&self.body).unwrap()
    }

    #[track_caller]
    pub fn number(&self) -> String {
        self.ok()["number"].as_str().unwrap().to_owned()
    }

    /// The problem, which must have this code.
    #[track_caller]
    pub fn problem(&self, code: &str) -> Value {
        let problem: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        assert_eq!(problem["code"], code, "{} {}", self.status, text(&self.body));
        problem
    }

    pub fn is_replay(&self) -> bool {
        self.headers.contains_key("idempotent-replayed")
    }
}

/// Server-sent events, each with its name and its data.
pub struct Events {
    _child: Guard,
    lines: Lines<BufReader<ChildStdout>>,
    pub last_id: String,
}

impl Iterator for Events {
    type Item = (String, Value);

    fn next(&mut self) -> Option<(String, Value)> {
        let (mut name, mut data) = ("message".to_owned(), None);
        loop {
            let line = self.lines.next()?.unwrap();
            match (line.split_once(": "), &data) {
                (Some(("event", value)), _) => value.clone_into(&mut name),
                (Some(("id", value)), _) => value.clone_into(&mut self.last_id),
                (Some(("data", value)), None) => data = Some(serde_json::from_str(value).unwrap()),
                (None, Some(value)) if line.is_empty() => {
                    description::check_event(&name, value);
                    return Some((name, data?));
                }
                _ => assert!(line.is_empty() || line == ":", "{line}"),
            }
        }
    }
}

impl Events {
    /// Waits for this id. No event may come before it.
    pub fn await_id(&mut self, id: &str) {
        while self.last_id != id {
            let line = self.lines.next().unwrap().unwrap();
            match line.strip_prefix("id: ") {
                Some(id) => id.clone_into(&mut self.last_id),
                None => assert!(line.is_empty() || line == ":", "{line}"),
            }
        }
    }

    /// The next ones in short: of a record its data, of others the name.
    pub fn next_ones(&mut self, count: usize) -> Vec<String> {
        let short = |(name, value): (String, Value)| value["data"].as_str().map_or(name, str::to_owned);
        self.take(count).map(short).collect()
    }
}
