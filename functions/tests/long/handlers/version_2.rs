//! Version 2 of the handler protocol, and the commands for deployments.

use std::process::Command;

use flexlog_testkit::process::{Process, Signal};
use flexlog_testkit::{free_port, require, until};
use serde_json::json;

use super::mock::{self, KEY, Mock, counted, listed, manifest, result};
use super::{begin, command, request, serve, serve_command};
use crate::served::{assert_has, start};

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_call_is_suspended_and_its_replay_is_compared() {
    let mock = Mock::start(true).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    let effect = |name: &str| json!([{ "effect": { "name": name } }]);
    let stages = json!([effect("charge"), [{ "promise": {} }], effect("ship")]);
    let [same, changed] = [(); 2].map(|()| mock::begin(&served, "run", &stages));
    for id in [&same, &changed] {
        listed(&served, &format!("promise {id}-1"));
    }
    until("both calls are suspended", || mock.state.lock().open_requests == 0);
    let approve = |id: &str| served.ask(&format!("POST /promises/{id}-1"), &[], r#"{"done": true}"#);
    approve(&same);
    assert_eq!(result(&served, &same).0, 200);

    mock.state.lock().prelude = Some(effect("check"));
    approve(&changed);
    served.refuses(&format!("GET /calls/{changed}"), &[], "", 500, &["its code has changed", "check", "charge"]);
    assert_eq!(mock.state.lock().attempts, ["charge", "charge", "ship"]);
    mock.state.lock().prelude = None;
    served.functions.retry(changed.parse().unwrap(), 1, None).await.unwrap();
    assert_eq!(result(&served, &changed).0, 200);
    assert_eq!(mock.state.lock().attempts, ["charge", "charge", "ship", "ship"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_is_shown_and_uses_up_no_attempt() {
    let mock = Mock::start(false).await;
    let served = start(|worker| worker.deployment(&mock.url())).await;
    mock.state.lock().closes = true;
    let paying = mock::begin(&served, "run", &json!([[{ "effect": { "name": "pay", "retry": { "attempts": 1 } } }]]));
    assert_has(&counted(&served, "failure ", 3), &["refused"]);
    let starting = mock::begin(&served, "run", &json!([]));
    counted(&served, "which has failed ", 3);
    mock.open().await;
    assert_eq!(result(&served, &paying), (200, json!(["mock", [1]])));
    assert_eq!(result(&served, &starting).0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn deployments_survive_restarts_of_a_worker() {
    let folder = tempfile::tempdir().unwrap();
    let (data, key) = (folder.path().join("data"), folder.path().join("key"));
    std::fs::write(&key, format!("{KEY}\n")).unwrap();
    let [blue, green] = ["blue", "green"].map(|name| Mock::new(name, manifest(true, &["run"])));
    blue.state.lock().key = Some(KEY);
    green.state.lock().key = Some(KEY);
    let mut first = serve_command(&data, &["--deployment", &blue.url()]);
    first.env("FLEXLOG_SIGNING_KEY", KEY);
    let mut worker = Process::launch(first);
    assert!(worker.logs(|line| line.contains("waiting for a handler")));
    blue.open().await;
    worker.wait_until_ready();
    let old = begin(&worker, "run", r#"[[{"effect": {"name": "a"}}], [{"promise": {}}]]"#);
    until("it waits", || command(&worker, &["ls"]).unwrap().contains("promise"));
    let said = command(&worker, &["deploy", &green.open().await.url()]).unwrap();
    assert_eq!(said.trim(), format!("deployed version 2 at {} (streaming): run", green.url()));
    worker.end(Signal::KILL);

    // The option neither waits for a handler that is already deployed, nor undoes the later deployment.
    blue.port.close();
    let worker = serve(&data, &["--deployment", &blue.url(), "--signing-key-file", key.to_str().unwrap()]);
    assert_eq!(request(&worker, "POST /run", "[]"), (200, json!(["green", []])));
    let rows = [
        format!("v1  {}  replaced by v2  1 unfinished  streaming  run", blue.url()),
        format!("v2  {}  current  0 unfinished  streaming  run", green.url()),
    ];
    until("both are listed", || command(&worker, &["deployments"]).unwrap().lines().eq(&rows));
    assert_has(&command(&worker, &["undeploy", "1"]).unwrap_err(), &["unfinished calls (1)"]);
    blue.open().await;
    request(&worker, &format!("POST /promises/{}-1", old.rsplit('/').next().unwrap()), r#"{"done": 7}"#);
    assert_eq!(request(&worker, &old, ""), (200, json!(["blue", [7]])));
    assert_eq!(blue.state.lock().attempts, ["a"]);
    assert_eq!(command(&worker, &["undeploy", "1"]).unwrap().trim(), "undeployed version 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_behind_a_buffering_nginx_is_used_without_streaming() {
    let Some(nginx) = require("nginx", "nginx-light") else { return };
    let mock = Mock::start(true).await;
    mock.state.lock().key = Some(KEY);
    let folder = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", free_port());
    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
         http {{ access_log off; {paths} server {{ listen {address}; location / {{ proxy_pass {}; }} }} }}",
        mock.url()
    );
    std::fs::write(folder.path().join("nginx.conf"), config).unwrap();
    let mut command = Command::new(nginx);
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(folder.path());
    let _nginx = Process::launch(command);

    let served = start(|worker| worker.signing_key(KEY).deployment(&format!("http://{address}/"))).await;
    assert!(!served.functions.deployments().await.unwrap()[0].streaming);
    let stages = json!([[{ "effect": { "name": "a" } }], [{ "call": { "function": "run", "input": [] } }]]);
    assert_eq!(served.ask("POST /run", &[], &stages.to_string()), (200, json!(["mock", [["mock", []]]])));

    // The first 502 may hide an attempt that was made. The later ones use up none.
    mock.state.lock().closes = true;
    let paying = mock::begin(&served, "run", &json!([[{ "effect": { "name": "pay", "retry": { "attempts": 2 } } }]]));
    assert_has(&counted(&served, "failure ", 3), &["502"]);
    mock.open().await;
    assert_eq!(result(&served, &paying), (200, json!(["mock", [2]])));
}
