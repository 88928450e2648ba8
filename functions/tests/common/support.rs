//! Programs that are started and killed, and HTTP as simple as it can be.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// The status and the body; `None` where the server went away.
pub fn ask(address: &str, request: &str, headers: &[&str], body: &[u8]) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    let mut head = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n", body.len());
    for header in headers {
        head += &format!("{header}\r\n");
    }
    stream.write_all(&[head.as_bytes(), b"\r\n", body].concat()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

/// The example, or another program that says where it listens.
pub struct Server {
    child: Child,
    pub address: String,
}

impl Server {
    pub fn start(folder: &Path, more: &[&str]) -> Self {
        let mut command = Command::new(flexlog_testkit::example("transfer"));
        Self::run(command.arg("--data").arg(folder).args(["--listen", "127.0.0.1:0"]).args(more))
    }

    /// Something that says `ready ADDRESS`.
    pub fn run(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let address = line.trim().strip_prefix("ready ").unwrap_or_else(|| panic!("it said '{line}'")).to_owned();
        Self { child, address }
    }

    /// As `kill -9` does it.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Whether a command ends well here. If not, that is said loudly, and is a failure where everything must be there.
pub fn has(command: &[&str], package: &str) -> bool {
    let is_there = Command::new(command[0]).args(&command[1..]).output().is_ok_and(|output| output.status.success());
    if !is_there {
        flexlog_testkit::skipped(&format!("no {} that is new enough: apt-get install {package}", command[0]));
    }
    is_there
}
