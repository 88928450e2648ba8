//! Workers that get SIGTERM, and workers whose log or store stops answering.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::routing::post;
use axum::{Json, Router};
use flexlog_functions::{Ctx, Fun, Worker};
use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{memory_folder, program, until};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use crate::served::serve;
use crate::support::ask;

fn worker(data: &Path, url: &str) -> Process {
    let mut command = Command::new(program("flexlog-functions"));
    command.args(["serve", "--listen", "127.0.0.1:0", "--drain", "2m", "--function", &format!("pay={url}"), "--data"]);
    command.arg(data);
    Process::start(command)
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_lets_an_effect_finish_so_that_it_runs_once() {
    let tries = Arc::new(AtomicU32::new(0));
    let (finish, finished) = tokio::sync::watch::channel(false);
    let counted = Arc::clone(&tries);
    let handler = async move |Json(request): Json<Value>| {
        if request["run"].is_object() {
            counted.fetch_add(1, Ordering::SeqCst);
            finished.clone().wait_for(|finished| *finished).await.unwrap();
            return Json(json!({ "done": 7 }));
        }
        let run = || json!({ "do": [{ "run": { "name": "pay" } }] });
        Json(request["answers"].get(0).map_or_else(run, |answer| json!({ "done": answer["done"] })))
    };
    let url = format!("http://{}/", serve(Router::new().route("/", post(handler))).await);
    let data = memory_folder();
    let pay = |address: &str, query: &str| ask(address, &format!("POST /pay{query}"), &["Idempotency-Key: 1"], b"");
    let mut first = worker(data.path(), &url);
    assert_eq!(pay(first.address(), "?wait=no").unwrap().0, 202);
    until("the effect", || tries.load(Ordering::SeqCst) == 1);
    first.signal(Signal::TERM);
    until("/ready fails", || ask(first.address(), "GET /ready", &[], b"").unwrap().0 == 503);
    finish.send_replace(true);
    assert!(first.wait().0.success());
    assert_eq!(pay(worker(data.path(), &url).address(), ""), Some((200, "7".to_owned())));
    assert_eq!(tries.load(Ordering::SeqCst), 1);
}

#[test]
fn a_worker_drops_the_changes_that_have_waited_while_it_was_frozen() {
    let data = memory_folder();
    let frozen = worker(data.path(), "http://127.0.0.1:1/");
    let address = frozen.address().to_owned();
    let mut started = None;
    until("a call starts", || {
        started = ask(&address, "POST /pay?wait=no&after=1h", &["Idempotency-Key: 1"], b"").filter(|it| it.0 == 202);
        started.is_some()
    });
    let call: Value = serde_json::from_str(&started.unwrap().1).unwrap();
    let id = call["id"].as_str().unwrap();
    let requests = [
        ("POST /pay?wait=no".to_owned(), "1"),
        (format!("POST /calls/{id}/signals/a"), "1"),
        (format!("POST /calls/{id}/messages/a"), "1"),
        (format!("POST /promises/{id}-0"), r#"{"done":1}"#),
        (format!("POST /calls/{id}/cancel"), ""),
        (format!("POST /_/calls/{id}"), r#""kill""#),
        ("PUT /_/schedules/a".to_owned(), r#"{"cron":"@daily","function":"pay"}"#),
    ];

    frozen.signal(Signal::STOP);
    let state = format!("/proc/{}/status", frozen.id());
    until("the worker is frozen", || std::fs::read_to_string(&state).unwrap().contains("(stopped)"));
    let streams = requests.each_ref().map(|(request, body)| {
        let mut stream = TcpStream::connect(&address).unwrap();
        let headers = "Host: localhost\r\nConnection: close\r\nContent-Type: application/json";
        write!(stream, "{request} HTTP/1.1\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        stream
    });
    // The length of the freeze.
    std::thread::sleep(std::time::Duration::from_secs(2));
    frozen.signal(Signal::CONT);

    for (mut stream, (request, _)) in streams.into_iter().zip(&requests) {
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 503") && response.contains("was paused"), "{request}: {response}");
    }
    let list = |path: &str| serde_json::from_str::<Vec<Value>>(&ask(&address, path, &[], b"").unwrap().1).unwrap();
    assert_eq!([list("GET /_/calls").len(), list("GET /_/schedules").len()], [1, 0]);
    assert_eq!(list("GET /_/calls")[0]["id"], id);
}

/// Runs itself as the program, since signal handlers belong to a whole process.
#[tokio::test(flavor = "multi_thread")]
async fn serve_returns_at_sigterm_unless_the_program_handles_it() {
    const NAME: &str = "operators::serve_returns_at_sigterm_unless_the_program_handles_it";
    const ROLE: &str = "FLEXLOG_TEST_SIGTERM";
    if let Ok(role) = std::env::var(ROLE) {
        let own = (role == "handles").then(|| signal(SignalKind::terminate()).unwrap());
        tokio::spawn(async move {
            own?.recv().await;
            println!("\nhandled");
            Some(())
        });
        let data = memory_folder();
        let sleeps = async |ctx: Ctx, ()| ctx.sleep(std::time::Duration::from_secs(1)).await;
        let worker = Worker::local(data.path()).on(Fun::new("sleeps"), sleeps);
        return worker.serve_and("127.0.0.1:0", |address| println!("\nready {address}")).await.unwrap();
    }
    for role in ["default", "handles"] {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([NAME, "--exact", "--nocapture"]).env(ROLE, role);
        let mut program = Process::start(command);
        // This also outlasts the time that a program has to install its handler.
        let call = |program: &Process| ask(program.address(), "POST /sleeps", &[], b"").unwrap().0;
        assert_eq!(call(&program), 200);
        program.signal(Signal::TERM);
        if role == "handles" {
            assert!(program.prints(|line| line.starts_with("handled")));
            assert_eq!(call(&program), 200);
            program.signal(Signal::INT);
        }
        let (status, log) = program.wait();
        assert!(status.success(), "{role}: {status} {log}");
    }
}

#[cfg(feature = "valkey")]
#[tokio::test(flavor = "multi_thread")]
async fn requests_fail_with_the_reason_while_the_store_or_the_log_is_silent() {
    use flexlog_testkit::Server;
    use flexlog_testkit::database::Database;
    use rustix::process::{Pid, kill_process};

    use crate::served::{ADD, add};

    let Some(store) = Database::redis() else { return };
    let data = memory_folder();
    let log = Server::start_at(data.path(), "127.0.0.1:0", &["--http", "none", "--replicas", "1"]);
    let client = flexlog_client::Client::connect(&log.address).await.unwrap();
    let valkey = flexlog_functions::Valkey::open(&store.address(), "bank").await.unwrap();
    let (listening, address) = tokio::sync::oneshot::channel();
    let ready = |address| listening.send(address).unwrap();
    let worker = Worker::new(client, "bank", valkey).on(ADD, add);
    tokio::spawn(worker.serve_until("127.0.0.1:0", ready, std::future::pending()));
    let address = address.await.unwrap().to_string();
    let status = |request: &str| ask(&address, request, &[], b"").unwrap().0;
    let unknown = "0".repeat(32);

    for (what, pid) in [("store", store.process.id()), ("log", log.pid())] {
        let pid = Pid::from_raw(pid.try_into().unwrap()).unwrap();
        kill_process(pid, Signal::STOP).unwrap();
        let call = format!("POST /account.add/{what}");
        let key = ["Idempotency-Key: 1"];
        let requests = [
            call.clone(),
            format!("GET /calls/{unknown}?wait=no"),
            format!("POST /calls/{unknown}/cancel"),
            format!("GET /_/calls/{unknown}"),
            "GET /_/ended".to_owned(),
        ];
        let replies = std::thread::scope(|scope| {
            let threads = requests.each_ref().map(|request| scope.spawn(|| ask(&address, request, &key, b"5")));
            threads.map(|thread| thread.join().unwrap().unwrap())
        });
        assert!(replies.iter().all(|(status, _)| *status == 503), "{what}: {replies:?}");
        crate::served::assert_has(&replies[0].1, &["\"id\":", "GET /calls/"]);
        assert_eq!([status("GET /ready"), status("GET /health"), status("GET /_/calls")], [503, 200, 200], "{what}");

        kill_process(pid, Signal::CONT).unwrap();
        until("/ready succeeds", || status("GET /ready") == 200);
        assert_eq!(ask(&address, &call, &key, b"5"), Some((200, "5".to_owned())));
    }
}
