//! Sites as an operator runs them: `flexlog up`, and `flexlog-cache-site` beside it.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::rig::with_timeout;

pub const FLEXLOG: &str = "flexlog";
pub const SITE: &str = "flexlog-cache-site";

/// A command that runs in a folder. Arguments are separated by spaces.
fn command(program: &str, folder: &Path, arguments: &str) -> Command {
    let mut command = Command::new(flexlog_testkit::program(program));
    command.args(arguments.split(' ')).current_dir(folder).stdin(Stdio::null()).kill_on_drop(true);
    for name in ["FLEXLOG_CLUSTER", "FLEXLOG_TOKEN", "FLEXLOG_TOKEN_FILE", "FLEXLOG_CA"] {
        command.env_remove(name);
    }
    command
}

async fn output(program: &str, folder: &Path, arguments: &str) -> Output {
    with_timeout(arguments, command(program, folder, arguments).output()).await.unwrap()
}

/// Asserts that a command succeeds, and returns its output.
pub async fn succeeds(program: &str, folder: &Path, arguments: &str) -> String {
    let output = output(program, folder, arguments).await;
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Asserts that `flexlog-cache-site` fails with this in its output.
pub async fn fails(folder: &Path, arguments: &str, expected: &str) {
    let Output { status, stdout, stderr } = output(SITE, folder, arguments).await;
    let text = String::from_utf8([stdout, stderr].concat()).unwrap();
    assert!(matches!(status.code(), Some(1 | 2)) && text.contains(expected), "{arguments}: {status}: {text}");
}

/// A process that prints `ready` and its address. It is killed when dropped.
pub struct Server {
    pub child: Child,
    pub address: SocketAddr,
    metrics: Option<SocketAddr>,
}

impl Server {
    /// `None` if it exits instead. Its log goes to the file `messages`.
    pub async fn try_start(program: &str, folder: &Path, arguments: &str) -> Option<Self> {
        let messages = std::fs::File::options().create(true).append(true).open(folder.join("messages")).unwrap();
        let mut child = command(program, folder, arguments).stdout(Stdio::piped()).stderr(messages).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
        let mut line = with_timeout(arguments, lines.next_line()).await.unwrap()?;
        let metrics = line.strip_prefix("metrics ").map(|address| address.parse().unwrap());
        if metrics.is_some() {
            line = with_timeout(arguments, lines.next_line()).await.unwrap()?;
        }
        let address = line.trim().strip_prefix("ready ")?.split('/').find_map(|part| part.parse().ok())?;
        Some(Self { child, address, metrics })
    }

    pub async fn start(program: &str, folder: &Path, arguments: &str) -> Self {
        let server = Self::try_start(program, folder, arguments).await;
        server.unwrap_or_else(|| panic!("{arguments}: {}", std::fs::read_to_string(folder.join("messages")).unwrap()))
    }

    /// A cluster of three replicas.
    pub async fn log(folder: &Path, name: &str) -> Self {
        Self::start(FLEXLOG, folder, &format!("up --dir {name} --listen 127.0.0.1:0 --shards 1 --segment 8MiB")).await
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.child.id().unwrap() as i32).unwrap(), signal).unwrap();
    }

    /// Sends a signal, and returns the exit code.
    pub async fn end(mut self, signal: Signal) -> Option<i32> {
        self.signal(signal);
        with_timeout("a process ends", self.child.wait()).await.unwrap().code()
    }

    /// The value of a series, named without the prefix, at a site with `--metrics`.
    pub async fn metric(&self, series: &str) -> f64 {
        let text = String::from_utf8(get(self.metrics.unwrap(), "/metrics").await.1).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(&format!("flexlog_cache_{series} ")));
        value.unwrap_or_else(|| panic!("no {series} in {text}")).parse().unwrap()
    }

    pub fn url(&self) -> String {
        format!("ws://{}/cache", self.address)
    }
}

/// Sends a GET request, and returns the status and the body.
pub async fn get(address: SocketAddr, path: &str) -> (u16, Vec<u8>) {
    let (mut stream, mut answer) = (TcpStream::connect(address).await.unwrap(), Vec::new());
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").as_bytes()).await.unwrap();
    with_timeout(path, stream.read_to_end(&mut answer)).await.unwrap();
    let body = answer.split_off(answer.windows(4).position(|end| end == b"\r\n\r\n").unwrap() + 4);
    (str::from_utf8(&answer[9..12]).unwrap().parse().unwrap(), body)
}
