//! Three applications run at 100 requests a second on real processes, while workers, the log and the store are killed
//! and frozen. Their final state equals that of a run without faults.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use flexlog_client::Client;
use flexlog_functions::{CallError, Functions, Mode, Postgres, Worker};
use flexlog_testkit::database::Database;
use flexlog_testkit::process::Process;
use flexlog_testkit::{Seeded, chaos_seed, free_port, memory_folder};
use rustix::process::{Signal, kill_process};
use serde_json::Value;

use crate::applications::{self, DATA, NAMES, SETUP, Tables};

const REQUESTS: u64 = 3000;
/// Turns this executable into a worker. It holds the addresses of the log and the store.
const ROLE: &str = "FLEXLOG_TEST_ROLE";

fn start_worker(log: &str, database: &str) -> Process {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["chaos::", "--nocapture"]).env(ROLE, ["worker", log, database].join("\n"));
    Process::start(command)
}

/// Stops a process and its children for this many seconds.
fn freeze(process: &Process, seconds: u64) {
    let all: Vec<_> = process.children().into_iter().chain([process.pid()]).collect();
    all.iter().for_each(|pid| _ = kill_process(*pid, Signal::STOP));
    std::thread::sleep(Duration::from_secs(seconds));
    all.iter().for_each(|pid| _ = kill_process(*pid, Signal::CONT));
}

async fn worker(log: &str, database: &str) -> Worker {
    Worker::new(Client::connect(log).await.unwrap(), "three", Postgres::open(database, "three").await.unwrap())
}

/// Sends one request every `pace`, and returns the final state. Reads are logged for the middle third.
async fn run(functions: Functions, pace: Duration) -> BTreeMap<String, Value> {
    let (mut ticks, mut calls) = (tokio::time::interval(pace), tokio::task::JoinSet::new());
    for id in 0..REQUESTS {
        ticks.tick().await;
        let functions = functions.clone();
        calls.spawn(async move {
            if id % 1000 == 999 {
                functions.switch(&DATA, if id < 1000 { Mode::LogReads } else { Mode::LogWrites }).await.unwrap();
            }
            loop {
                let (function, request) = applications::request(NAMES[id as usize % 3], id);
                match functions.call(function, &request).idempotency_key(&id.to_string()).await {
                    // Both workers may be considered dead for a moment.
                    Err(CallError::NoFunction(_)) => tokio::time::sleep(10 * pace).await,
                    ended => break drop(ended.unwrap()),
                }
            }
        });
    }
    while !calls.is_empty() {
        let Ok(ended) = tokio::time::timeout(Duration::from_secs(120), calls.join_next()).await else {
            let unfinished = functions.list(Default::default()).await.unwrap();
            panic!("no call has ended for two minutes; the oldest: {:#?}", &unfinished[..unfinished.len().min(20)]);
        };
        ended.unwrap().unwrap();
    }
    // The pool may still hold connections to the server that was killed.
    for _ in 0..100 {
        if let Ok(all) = functions.all(&DATA).await {
            return all;
        }
    }
    functions.all(&DATA).await.unwrap()
}

#[test]
fn applications_end_as_they_do_without_crashes() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    match std::env::var(ROLE).unwrap_or_default().lines().collect::<Vec<_>>()[..] {
        [] => {}
        ["worker", log, database] => runtime.block_on(async {
            let _functions = applications::serve(worker(log, database).await, &Tables).start().await.unwrap();
            // The test harness may have left a line open.
            println!("\nready");
            std::future::pending::<()>().await;
        }),
        ref words => panic!("unknown role {words:?}"),
    }
    let Some(mut store) = Database::postgres() else { return };
    let (folder, database) = (memory_folder(), store.address());
    let address = format!("127.0.0.1:{}", free_port());
    let up = || {
        let mut command = Command::new(flexlog_testkit::binary());
        command.args(["up", "--shards", "1", "--listen", &address, "--dir"]).arg(folder.path());
        Process::start(command)
    };
    let work = || start_worker(&address, &database);
    let (mut log, mut workers) = (up(), [work(), work()]);
    let set_up = async |worker: Worker| {
        let functions = worker.start().await.unwrap();
        functions.call(SETUP, &()).await.unwrap();
        functions
    };
    let functions = runtime.block_on(async { set_up(worker(&address, &database).await).await });
    let load = runtime.spawn(run(functions, Duration::from_millis(10)));
    let seed = chaos_seed();
    println!("FLEXLOG_CHAOS_SEED={seed}");
    let mut seeded = Seeded::new(seed);
    for fault in 0..12 {
        std::thread::sleep(Duration::from_millis(500 + seeded.below(1000)));
        match fault % 6 {
            0 => {
                workers[fault / 6].kill();
                workers[fault / 6] = work();
            }
            1 => {
                log.kill();
                log = up();
            }
            2 => freeze(&workers[fault / 6], 4),
            3 => {
                store.process.kill();
                store.start_again(&[]);
            }
            4 => freeze(&log, 2),
            _ => freeze(&store.process, 2),
        }
    }
    let found = runtime.block_on(load).unwrap();
    let calm = memory_folder();
    let functions = runtime.block_on(set_up(applications::serve(Worker::local(calm.path()), &Tables)));
    let expected = runtime.block_on(run(functions, Duration::from_millis(1)));
    assert!(
        expected.len() > 1500 && found.len() == expected.len(),
        "{} keys, {} without crashes",
        found.len(),
        expected.len()
    );
    expected.iter().for_each(|(key, value)| assert_eq!(found.get(key), Some(value), "{key}"));
}
