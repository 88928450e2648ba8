//! The process of an instance: the real client on a single thread. As on a serverless platform, it is frozen between two
//! invocations. It exits without closing the client when its control socket ends.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use flexlog_client::{AppendError, Client, Event, Log, Pending, Record, SeqNum};
use flexlog_testkit::text;
use rustix::process::{WaitOptions, wait};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};

use super::history::{Outcome, Stored};
use super::network::Network;

/// The variable with the path of the control socket.
pub(super) const CONTROL: &str = "FLEXLOG_TEST_INSTANCE";
const COLOR: &str = "of-instances";

/// A line of JSON on the control socket. Each is answered by one.
#[derive(Serialize, Deserialize)]
pub(super) enum Invocation {
    /// Answers with a `Result<(), String>`.
    Connect {
        addresses: String,
        timeout: Duration,
    },
    /// Submits appends, and sends what needs no answer first.
    Submit(Vec<String>),
    /// Answers with the outcomes of the submitted appends.
    Finish,
    /// The child gets a control socket of its own.
    Fork,
    LoseConnections,
    Close,
    /// Answers with all records.
    Read,
}

struct Executor {
    runtime: Runtime,
    network: Network,
}

impl Executor {
    /// Runs the client and the network in turns, until `future` is ready.
    fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        let task = self.runtime.spawn(future);
        while !task.is_finished() {
            self.runtime.block_on(tokio::task::yield_now());
            self.network.step();
        }
        self.runtime.block_on(task).unwrap()
    }
}

/// Does nothing unless a test starts it as a process.
#[test]
fn main() {
    let Some(path) = std::env::var_os(CONTROL) else { return };
    let runtime = Builder::new_current_thread().enable_time().build().unwrap();
    let executor = Executor { runtime, network: Network::default() };
    let mut control = BufReader::new(UnixStream::connect(&path).unwrap());
    let mut handles = None;
    let mut submitted = Vec::new();
    while let Some(Ok(line)) = (&mut control).lines().next() {
        let mut answer = Value::Null;
        match serde_json::from_str(&line).unwrap() {
            Invocation::Connect { addresses, timeout } => {
                let outcome = executor.run(connect(executor.network.clone(), addresses, timeout));
                answer = json!(outcome.as_ref().map(|_| ()));
                handles = outcome.ok();
            }
            Invocation::Submit(payloads) => {
                submitted.extend(executor.run(submit(handles.clone().unwrap().1, payloads)))
            }
            Invocation::Finish => answer = json!(executor.run(finish(std::mem::take(&mut submitted)))),
            Invocation::Fork => {
                let of_child = UnixStream::connect(&path).unwrap();
                if is_child_after_fork() {
                    // The parent still uses these sockets, and dropping them would shut them down.
                    std::mem::forget(executor.network.lose_connections());
                    control = BufReader::new(of_child);
                    continue;
                }
                // Reaps the children that have exited.
                while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
            }
            Invocation::LoseConnections => drop(executor.network.lose_connections()),
            Invocation::Close => executor.run(handles.take().unwrap().0.close()),
            Invocation::Read => answer = json!(executor.run(read(handles.clone().unwrap().1))),
        }
        if control.get_mut().write_all(format!("{answer}\n").as_bytes()).is_err() {
            break;
        }
    }
    std::process::exit(0);
}

#[allow(unsafe_code, reason = "only fork copies all memory of a client")]
fn is_child_after_fork() -> bool {
    unsafe extern "C" {
        // It runs no fork handlers, so the client notices as little as it would of a snapshot.
        #[link_name = "_Fork"]
        fn fork() -> i32;
    }
    // SAFETY: with `--test-threads=1` this is the only thread, so the child inherits no held lock.
    let child = unsafe { fork() };
    assert!(child >= 0, "cannot fork: {}", std::io::Error::last_os_error());
    child == 0
}

async fn connect(network: Network, addresses: String, timeout: Duration) -> Result<(Client, Log), String> {
    let builder = Client::builder().dialer(network).append_timeout(timeout).request_timeout(timeout);
    let client = builder.connect(addresses).await.map_err(|error| error.to_string())?;
    let log = client.color(COLOR).await.map_err(|error| error.to_string())?;
    Ok((client, log))
}

async fn submit(log: Log, payloads: Vec<String>) -> Vec<Result<Pending, AppendError>> {
    let mut submitted = Vec::new();
    for payload in payloads {
        submitted.push(log.submit(Record::new(payload).unwrap()).await);
    }
    submitted
}

async fn finish(submitted: Vec<Result<Pending, AppendError>>) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for pending in submitted {
        outcomes.push(match async { pending?.await }.await {
            Ok(number) => Outcome::Acknowledged(number.to_raw()),
            Err(error) if error.is_outcome_unknown() => Outcome::Unknown(error.to_string()),
            Err(error) => Outcome::Refused(error.to_string()),
        });
    }
    outcomes
}

async fn read(log: Log) -> Stored {
    let mut feed = log.feed(SeqNum::MIN).await.unwrap();
    let mut stored = Stored::new();
    while let Event::Record { number, record } = feed.next().await.unwrap() {
        stored.insert(number.to_raw(), text(record.payload()));
    }
    stored
}
