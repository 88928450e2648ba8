//! `flexlog-functions`: a worker for functions behind URLs, and the commands that inspect and repair the calls of an
//! application through any of its workers.

mod access;
mod admin;
mod calls;
mod deployments;
mod message;
mod rerun;
mod serve;
mod triggers;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use flexlog_service::escape;
use serde_json::Value;

use crate::admin::Admin;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Functions that run exactly once: serve them, inspect their calls, and repair those that are stuck.
#[derive(Parser)]
#[command(name = "flexlog-functions", version, long_version = flexlog_version::with_commit!())]
#[command(term_width = flexlog_service::help::width())]
struct Cli {
    #[command(flatten)]
    admin: Admin,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a worker for functions whose code is behind URLs.
    Serve(Box<serve::Serve>),
    #[command(flatten)]
    Calls(calls::Command),
    /// Send a message to a call, which takes each one once, in order.
    Message(message::Message),
    #[command(flatten)]
    Deployments(deployments::Command),
    #[command(flatten)]
    Triggers(triggers::Command),
}

/// Prints a line that may hold users' text.
fn say(line: &str) -> Outcome<()> {
    Ok(writeln!(io::stdout(), "{}", escape::line(line))?)
}

/// Prints a value that may hold users' text.
fn say_json(value: &Value) -> Outcome<()> {
    Ok(writeln!(io::stdout(), "{}", escape::json(&value.to_string()))?)
}

impl Cli {
    async fn run(&self) -> Outcome<()> {
        match &self.command {
            Command::Serve(serve) => serve.run().await,
            Command::Calls(command) => command.run(&self.admin).await,
            Command::Message(message) => message.run(&self.admin).await,
            Command::Deployments(command) => command.run(&self.admin).await,
            Command::Triggers(command) => command.run(&self.admin).await,
        }
    }
}

#[tokio::main]
#[expect(clippy::print_stderr, reason = "errors are reported here")]
async fn main() -> ExitCode {
    match flexlog_service::variables::parse::<Cli>().run().await {
        Err(error) if error.downcast_ref().map(io::Error::kind) != Some(io::ErrorKind::BrokenPipe) => {
            let lines: Vec<_> = error.to_string().lines().map(escape::line).collect();
            eprintln!("flexlog-functions: {}", lines.join("\n"));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}
