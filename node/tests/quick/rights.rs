//! Rights: roles, tokens, limits and the audit log, with the real program and the real client.

mod cluster;
mod control;
mod exposure;
mod finalize;
mod limits;
mod raw;
mod roles;
mod tag_memory;
#[cfg(feature = "quic")]
mod tls;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use flexlog_client::{AccessRefusal, Client, ClientBuilder, Event, Subscription};
use flexlog_testkit::{Server, binary, json_lines, run, text};
use tempfile::TempDir;

/// Longer than anything takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);
const DENIED: Option<AccessRefusal> = Some(AccessRefusal::Denied);
const UNAUTHENTICATED: Option<AccessRefusal> = Some(AccessRefusal::Unauthenticated);
const OVER_LIMIT: Option<AccessRefusal> = Some(AccessRefusal::OverLimit);

fn builder() -> ClientBuilder {
    Client::builder().append_timeout(PATIENCE).request_timeout(PATIENCE).connect_timeout(PATIENCE)
}

/// Somebody who runs commands at a cluster.
#[derive(Clone)]
struct User {
    address: String,
    /// Given with every command.
    options: Vec<String>,
    token: Option<String>,
}

impl User {
    fn at(address: &str, options: &[&str]) -> Self {
        Self { address: address.to_owned(), options: options.iter().map(ToString::to_string).collect(), token: None }
    }

    fn output(&self, words: &str, input: &str) -> Output {
        let mut command = Command::new(binary());
        command.args(words.split(' ')).args(["--cluster", &self.address]).args(&self.options);
        command.envs(self.token.iter().map(|token| ("FLEXLOG_TOKEN", token)));
        run(command, input.as_bytes())
    }

    #[track_caller]
    fn run_with(&self, words: &str, input: &str) -> String {
        let output = self.output(words, input);
        assert!(output.status.success(), "{words}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    #[track_caller]
    fn run(&self, words: &str) -> String {
        self.run_with(words, "")
    }

    #[track_caller]
    fn fails(&self, words: &str, says: &str) {
        let output = self.output(words, "line\n");
        let said = text(&output.stderr);
        assert!(output.status.code() == Some(1) && said.contains(says), "{words}: {}: {said}", output.status);
    }

    /// The same with the token that a command prints.
    #[track_caller]
    fn with_token_of(&self, words: &str) -> Self {
        Self { token: Some(self.run(words).trim().to_owned()), ..self.clone() }
    }

    /// A new principal with these grants, each `ROLES COLORS`.
    #[track_caller]
    fn principal(&self, name: &str, grants: &[&str]) -> Self {
        grants.iter().for_each(|grant| _ = self.run(&format!("role grant {name} {grant}")));
        self.with_token_of(&format!("token create {name}"))
    }

    fn audit(&self, options: &str) -> Vec<serde_json::Value> {
        json_lines(&self.run(format!("audit --json --last 5000 {options}").trim_end()))
    }

    async fn client(&self) -> Client {
        self.token.iter().fold(builder(), ClientBuilder::token).connect(&self.address).await.unwrap()
    }
}

/// A `flexlog up` in a folder of its own.
struct Up {
    server: Server,
    folder: TempDir,
}

impl Up {
    fn start(more: &[&str]) -> Option<Self> {
        let folder = flexlog_testkit::folder(flexlog_testkit::On::Tmpfs)?;
        Some(Self { server: up(&folder.path().join("data"), "127.0.0.1:0", more).unwrap(), folder })
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    fn nobody(&self) -> User {
        User::at(&self.server.address, &[])
    }

    /// Turns rights on.
    fn admin(&self) -> User {
        self.nobody().with_token_of("rights enable")
    }
}

/// The error is what it said.
fn up(data: &Path, listen: &str, more: &[&str]) -> Result<Server, String> {
    let mut command = Command::new(binary());
    command
        .args(["up", "--segment", "8MiB", "--area-limit", "64MiB", "--listen", listen, "--dir"])
        .arg(data)
        .args(more);
    Server::spawn(command).map_err(|(_, said)| said)
}

/// The next payload of a subscription, or why it has ended.
async fn next(subscription: &mut Subscription) -> Result<String, Option<AccessRefusal>> {
    loop {
        match tokio::time::timeout(PATIENCE, subscription.next()).await.unwrap().unwrap() {
            Ok(Event::Record { record, .. }) => return Ok(text(record.payload())),
            Ok(_) => {}
            Err(error) => return Err(error.access_refusal()),
        }
    }
}
