//! Three applications run on a cluster of `flexlog serve` nodes, while each node and the worker are killed. Their final
//! state equals that of a run without faults.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use flexlog_client::Client;
use flexlog_functions::{CallError, Functions, Redb, Worker};
use flexlog_testkit::nodes::Nodes;
use flexlog_testkit::process::Process;
use flexlog_testkit::{exclusive_turn, free_addresses, memory_folder, until};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;

use crate::applications::{self, DATA, NAMES, SETUP, Tables};
use crate::support::ask;

const USERS: usize = 4;
/// The pause between two requests of a user. It bounds the work that the run without faults repeats.
const PACE: Duration = Duration::from_millis(50);
/// Turns this executable into a worker. It holds the addresses of the nodes, the store's file and its own address.
const ROLE: &str = "FLEXLOG_TEST_WORKER";

async fn start(worker: Worker) -> Functions {
    let functions = applications::serve(worker, &Tables).start().await.unwrap();
    functions.call(SETUP, &()).idempotency_key("setup").await.unwrap();
    functions
}

async fn call(functions: &Functions, id: u64) -> Result<(), CallError> {
    let (function, request) = applications::request(NAMES[id as usize % NAMES.len()], id);
    functions.call(function, &request).idempotency_key(&id.to_string()).await.map(drop)
}

async fn run_worker(cluster: &str, store: &str, address: &str) {
    let client = Client::connect(cluster).await.unwrap();
    let functions = start(Worker::new(client, "three", Redb::open(store.as_ref()).unwrap())).await;
    let reader = functions.clone();
    let state = async move || Json(reader.all(&DATA).await.unwrap());
    let request = async move |id: String| {
        call(&functions, id.parse().unwrap()).await.map_err(|error| match error {
            CallError::Unavailable(why) => (StatusCode::SERVICE_UNAVAILABLE, why),
            other => (StatusCode::INTERNAL_SERVER_ERROR, other.to_string()),
        })
    };
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    // The test harness may have left a line open.
    println!("\nready");
    axum::serve(listener, Router::new().route("/request", post(request)).route("/state", get(state))).await.unwrap();
}

/// Sends a request until it is answered, as a client with an idempotency key does.
fn request(worker: &str, id: u64) {
    let attempt = || ask(worker, "POST /request", &[], id.to_string().as_bytes()).filter(|(status, _)| *status != 503);
    let (status, body) = until("a request is answered", attempt);
    assert_eq!(status, 200, "request {id}: {body}");
}

async fn state_without_faults(requests: u64) -> BTreeMap<String, Value> {
    let folder = memory_folder();
    let functions = start(Worker::local(folder.path())).await;
    stream::iter(0..requests).map(Ok).try_for_each_concurrent(32, |id| call(&functions, id)).await.unwrap();
    functions.all(&DATA).await.unwrap()
}

#[test]
fn calls_take_effect_once_while_nodes_are_killed() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    if let [cluster, store, address] = std::env::var(ROLE).unwrap_or_default().lines().collect::<Vec<_>>()[..] {
        return runtime.block_on(run_worker(cluster, store, address));
    }
    let _turn = exclusive_turn();
    let nodes = Nodes::start(3);
    let address = free_addresses(1).remove(0);
    let role = format!("{}\n{}\n{address}", nodes.addresses(), nodes.scratch().join("store.redb").display());
    let start_worker = || {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["on_serve::", "--nocapture"]).env(ROLE, &role);
        Process::start(command)
    };
    let mut worker = start_worker();

    let (sent, answered) = (AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let faults = scope.spawn(|| {
            nodes.kill_in_turn(&answered, || {
                assert!(worker.is_running(), "the worker has exited");
                worker.kill();
                worker = start_worker();
            });
        });
        let user = || {
            while !faults.is_finished() {
                request(&address, sent.fetch_add(1, Ordering::Relaxed));
                answered.fetch_add(1, Ordering::Relaxed);
                std::thread::sleep(PACE);
            }
        };
        std::thread::scope(|users| {
            for _ in 0..USERS {
                users.spawn(user);
            }
        });
    });

    let (_, found) = ask(&address, "GET /state", &[], b"").unwrap();
    let found: BTreeMap<String, Value> = serde_json::from_str(&found).unwrap();
    println!("{sent:?} requests, {} keys", found.len());
    let expected = runtime.block_on(state_without_faults(sent.into_inner()));
    assert!(expected.keys().any(|key| key.starts_with("stars/")), "no request has added to a counter");
    for key in expected.keys().chain(found.keys()) {
        assert_eq!(found.get(key), expected.get(key), "{key}");
    }
}
