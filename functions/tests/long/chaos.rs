//! Three applications at 100 requests a second on real processes, while workers, log and store are killed and frozen: they end
//! as they do without that.

#[path = "../../../examples/applications.rs"]
mod applications;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use flexlog_client::Client;
use flexlog_functions::{CallError, Functions, Mode, Postgres, Worker};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use self::applications::{DATA, NAMES, SETUP, Tables};

const REQUESTS: u64 = 3000;
/// Makes this executable a worker, with the addresses in it.
const ROLE: &str = "FLEXLOG_TEST_ROLE";

struct Process(Child);

impl Process {
    fn worker(log: &str, database: &str) -> Self {
        let role = ["worker", log, database].join("\n");
        Self::start(Command::new(std::env::current_exe().unwrap()).args(["chaos::", "--nocapture"]).env(ROLE, role))
    }

    fn start(command: &mut Command) -> Self {
        let mut process = Self(command.stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(process.0.stdout.take().unwrap()).lines().map_while(Result::ok);
        assert!(lines.any(|line| line.contains("ready")), "{command:?} does not start");
        std::thread::spawn(move || lines.count());
        process
    }

    fn kill(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Stops a process and its children for so many seconds.
fn freeze(child: &Child, seconds: u64) {
    let children = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", child.id())).unwrap();
    let children = children.split_whitespace().filter_map(|id| Pid::from_raw(id.parse().ok()?));
    let all: Vec<_> = children.chain([Pid::from_child(child)]).collect();
    all.iter().for_each(|pid| _ = kill_process(*pid, Signal::STOP));
    std::thread::sleep(Duration::from_secs(seconds));
    all.iter().for_each(|pid| _ = kill_process(*pid, Signal::CONT));
}

async fn worker(log: &str, database: &str) -> Worker {
    Worker::new(Client::connect(log).await.unwrap(), "three", Postgres::open(database, "three").await.unwrap())
}

/// Sends all requests, one each `pace`, and gives what they leave. A third of the time reads are logged.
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
                    // Both workers may count as gone for a moment.
                    Err(CallError::NoFunction(_)) => tokio::time::sleep(10 * pace).await,
                    ended => break drop(ended.unwrap()),
                }
            }
        });
    }
    let ended = tokio::time::timeout(Duration::from_secs(240), calls.join_all()).await;
    assert!(ended.is_ok(), "{:#?}", functions.list(Default::default()).await);
    // Its connections may still be those to the server that was killed.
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
            println!("ready");
            std::future::pending::<()>().await;
        }),
        ref words => panic!("unknown role {words:?}"),
    }
    let Some(mut store) = crate::postgres::server() else { return };
    let (folder, database) = (crate::server::folder(), crate::postgres::database(store.folder.path()));
    // Below the ports that the system hands out, so that it is still free after a kill.
    let ports = (0..2000).map(|nth| format!("127.0.0.1:{}", 8000 + (std::process::id() + nth) % 2000));
    let address = ports.into_iter().find(|address| std::net::TcpListener::bind(address).is_ok()).unwrap();
    let data = folder.path().to_str().unwrap();
    let up = || {
        Process::start(
            Command::new(flexlog_testkit::binary()).args(["up", "--shards", "1", "--listen", &address, "--dir", data]),
        )
    };
    let work = || Process::worker(&address, &database);
    let (mut log, mut workers) = (up(), [work(), work()]);
    let set_up = async |worker: Worker| {
        let functions = worker.start().await.unwrap();
        functions.call(SETUP, &()).await.unwrap();
        functions
    };
    let functions = runtime.block_on(async { set_up(worker(&address, &database).await).await });
    let load = runtime.spawn(run(functions, Duration::from_millis(10)));
    for fault in 0..12 {
        std::thread::sleep(Duration::from_millis(rand::random_range(500..1500)));
        match fault % 6 {
            0 => {
                workers[fault / 6].kill();
                workers[fault / 6] = work();
            }
            1 => {
                log.kill();
                log = up();
            }
            2 => freeze(&workers[fault / 6].0, 4),
            3 => {
                store.kill();
                store.start_again(&[]);
            }
            4 => freeze(&log.0, 2),
            _ => freeze(&store.child, 2),
        }
    }
    let found = runtime.block_on(load).unwrap();
    let calm = crate::server::folder();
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
