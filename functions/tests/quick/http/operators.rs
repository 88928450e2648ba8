//! The command and the metrics, and values that are too large.

use std::process::Command;

use flexlog_functions::{Ctx, Fun, Table};
use flexlog_testkit::{program, until};
use serde_json::{Value, json};

use crate::handlers::mock::version_1;
use crate::served::{assert_has, start, three_calls};
use crate::support::{Server, ask};

const COMMAND: &str = "flexlog-functions";

#[tokio::test(flavor = "multi_thread")]
async fn the_command_shows_and_repairs_calls() {
    let (served, ids) = three_calls().await;
    let [stuck, first, second] = &ids.map(|id| id.to_string());
    let end = |id: &str| served.ask(&format!("GET /calls/{id}"), &[], "");
    let waits =
        [&*format!("waits for promise {first}-0"), &format!("waits for its key, behind {first}"), "breaks v2  STUCK"];
    assert_has(&served.command(&["ls"], 0), &waits);
    let listed: Value = serde_json::from_str(&served.command(&["ls", "--stuck", "--json"], 0)).unwrap();
    assert_eq!((&listed[0]["id"], &listed[1]), (&json!(stuck), &Value::Null));
    assert_has(&served.command(&["show", stuck], 0), &["it panicked", "input  null", "0  run look: 0"]);
    assert_has(
        &served.command(&["check", "1"], 1),
        &[stuck, "which was 'run look'", "no function 'waits' in version 1"],
    );
    assert_has(&served.command(&["retry", first], 1), &["is running"]);
    assert_has(&served.command(&["retry", stuck, "--from", "0", "--answer", "seven"], 1), &["not valid JSON"]);
    served.refuses(&format!("POST /_/calls/{stuck}"), &[], "\"kill\"", 400, &["application/json"]);
    served.command(&["switch", "balance", "log-reads"], 0);
    assert_eq!(served.ask("POST /account.add/ann", &[], "5"), (200, json!(5)));
    served.command(&["switch", "balance", "log-writes"], 0);
    assert_eq!(served.ask("POST /account.add/ann", &[], "5"), (200, json!(10)));
    let (_, metrics) = ask(&served.address, "GET /metrics", &[], b"").unwrap();
    assert_has(
        &metrics,
        &[
            "flexlog_functions_stuck_calls 1",
            "flexlog_functions_calls_total{function=\"account.add\",outcome=\"done\"}",
        ],
    );

    served.command(&["retry", stuck, "--from", "0", "--answer", "7"], 0);
    served.command(&["kill", first], 0);
    served.command(&["cancel", second], 0);
    assert_eq!(
        (end(stuck), end(first), end(second).0),
        ((200, json!(7)), (422, json!({ "error": "it was killed" })), 409)
    );
    assert_has(&served.command(&["kill", first], 1), &["has ended"]);
    assert_has(&served.command(&["cancel", &"0".repeat(32)], 1), &["there is no call"]);
    assert_has(&served.command(&["signal", &"0".repeat(32), "go"], 1), &["there is no call"]);
    assert_eq!(served.command(&["ls"], 0), "");

    // A key cannot reverse the rest of its line.
    served.begin("/account.add/a%E2%80%AEb", &[], "5");
    until("the call is listed", || served.command(&["history"], 0).contains("account.add/a\\u{202e}b"));
    assert_has(&served.command(&["history", "--json"], 0), &["a\\u202eb"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_serves_functions_behind_urls() {
    let url = version_1(|request| json!({ "done": [request["key"], request["input"]] }).to_string()).await;
    let (folder, mut command) = (tempfile::tempdir().unwrap(), Command::new(program(COMMAND)));
    command.args([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--admin",
        "127.0.0.1:0",
        "--keyed",
        &format!("echo={url}"),
        "--data",
    ]);
    let server = Server::run(command.arg(folder.path()));
    assert_eq!(ask(&server.address, "POST /echo/ann", &[], b"5"), Some((200, "[\"ann\",5]".to_owned())));
    for unreadable in ["[".repeat(2000) + &"]".repeat(2000), "9".repeat(900_000)] {
        assert_eq!(ask(&server.address, "POST /echo/ann", &[], unreadable.as_bytes()).unwrap().0, 400);
    }
    assert_has(&ask(&server.address, "GET /_/calls", &[], b"").unwrap().1, &["at another address"]);
    assert_has(
        &crate::served::command(&server.address, &["signal", "echo/ann", "go"], &[], 1),
        &["at another address"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_values_fail_and_many_small_ones_are_written() {
    const TEXTS: Table<String> = Table::new("texts");
    let writes = async |ctx: Ctx, (count, bytes): (usize, usize)| {
        let all = (0..count).map(|nth| ctx.write(&TEXTS, &nth.to_string(), &"x".repeat(bytes)));
        futures::future::try_join_all(all.collect::<Vec<_>>()).await.map(|done| done.len())
    };
    let gives = async |_, bytes: usize| Ok("x".repeat(bytes));
    let served = start(|worker| worker.on(Fun::new("writes"), writes).on(Fun::new("gives"), gives)).await;
    served.refuses("POST /writes", &[], "[1, 1048576]", 422, &["a value", "store it elsewhere"]);
    served.refuses("POST /gives", &[], "1048576", 422, &["its result", "store it elsewhere"]);
    assert_eq!(served.ask("POST /writes", &[], "[6, 1000000]"), (200, json!(6)));
    assert_eq!(served.ask("POST /writes", &[], "[5000, 1]"), (200, json!(5000)));
    assert_eq!(served.functions.all(&TEXTS).await.unwrap().len(), 5000);
}
