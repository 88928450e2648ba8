//! A small serverless runtime. Each request runs in a new process, which rebuilds an account from its color, and writes
//! on a condition. The runtime kills some instances, repeats their requests, and checks that each deposit counts once.
//!
//! `cargo run --example runtime -- account-1` needs a running cluster, and a new color.

#![allow(clippy::print_stdout, reason = "this is the program's output")]

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use flexlog_client::{AppendError, Client, SeqNum, Tag, Tagged};

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The request `n` deposits `n` coins.
const REQUESTS: u64 = 24;
const CONCURRENT: u64 = 4;
const TRIMMED: &str = "the account's records were trimmed, so its state is unknown: use a new color";

/// An object's state: the sum of its records.
#[derive(Default)]
struct Account {
    balance: u64,
    /// The requests that have taken effect.
    applied: BTreeSet<u64>,
    /// The number of the last record, which is the state's version.
    last: Option<SeqNum>,
}

impl Account {
    /// Applies the records that are new since the last call.
    async fn catch_up(&mut self, events: &Tagged) -> Outcome<()> {
        let from = self.last.map_or(SeqNum::MIN, SeqNum::above);
        let read = events.read_all(from).await?;
        if read.trimmed.is_some() {
            return Err(TRIMMED.into());
        }
        for (number, record) in read.records {
            let request = std::str::from_utf8(record.payload())?.parse()?;
            self.balance += request;
            self.applied.insert(request);
            self.last = Some(number);
        }
        Ok(())
    }
}

async fn open(color: &str) -> Outcome<Tagged> {
    let address = std::env::var("FLEXLOG_CLUSTER").unwrap_or_else(|_| "127.0.0.1:7480".to_owned());
    let client = Client::connect(address).await?;
    Ok(client.color(color).await?.tag(Tag::new("deposits")?))
}

/// One instance. It starts without state, and may be killed at any moment.
#[tokio::main(flavor = "current_thread")]
async fn instance(color: &str, request: u64) -> Outcome<()> {
    let events = open(color).await?;
    let mut account = Account::default();
    account.catch_up(&events).await?;
    println!("rebuilt");
    while !account.applied.contains(&request) {
        // This commits only if nobody has written since `last`. So it also loses against the append of a killed
        // instance that is still in flight, or makes that one lose.
        let last = match events.append_after(account.last, request.to_string()).await {
            Ok(number) => Some(number),
            Err(AppendError::ConditionFailed { last, .. }) => last,
            Err(error) => return Err(error.into()),
        };
        account.catch_up(&events).await?;
        // The tag's last record cannot be read, so it was trimmed.
        if account.last < last {
            return Err(TRIMMED.into());
        }
    }
    println!("written");
    Ok(())
}

fn instance_command(color: &str, request: u64) -> Outcome<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([color, &request.to_string()]).stdout(Stdio::piped());
    Ok(command)
}

/// Runs a request. Two of three first attempts are killed: while they write, or before their answer counts.
fn dispatch(color: &str, request: u64) -> Outcome<()> {
    let kill_after = match request % 3 {
        1 => Some("rebuilt"),
        2 => Some("written"),
        _ => None,
    };
    if let Some(fatal) = kill_after {
        let mut child = instance_command(color, request)?.spawn()?;
        let output = child.stdout.take().ok_or("the instance has no output")?;
        let mut lines = BufReader::new(output).lines();
        if lines.any(|line| line.is_ok_and(|line| line == fatal)) {
            child.kill()?;
            println!("request {request}: killed after '{fatal}'");
        }
        child.wait()?;
    }
    // The runtime does not know whether a killed instance has written, and need not.
    let output = instance_command(color, request)?.output()?;
    if !output.status.success() {
        return Err(format!("request {request} failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn check(color: &str) -> Outcome<()> {
    let mut account = Account::default();
    account.catch_up(&open(color).await?).await?;
    assert!(account.applied.iter().copied().eq(1..=REQUESTS), "a deposit was lost");
    assert_eq!(account.balance, (1..=REQUESTS).sum::<u64>(), "a deposit was doubled");
    println!("{REQUESTS} deposits, each once: the balance is {}", account.balance);
    Ok(())
}

fn main() -> Outcome<()> {
    let mut words = std::env::args().skip(1);
    let color = &words.next().ok_or("usage: runtime COLOR")?;
    if let Some(request) = words.next() {
        return instance(color, request.parse()?);
    }
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for first in 1..=CONCURRENT {
            let mut requests = (first..=REQUESTS).step_by(CONCURRENT as usize);
            threads.push(scope.spawn(move || requests.try_for_each(|request| dispatch(color, request))));
        }
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a thread panicked")?)
    })?;
    check(color)
}
