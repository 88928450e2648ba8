//! Deploying, replacing and removing handlers.

use flexlog_functions::{Fun, Schedule, Tick, Worker};
use serde_json::{Value, json};

use super::mock::{KEY, Mock, Port, begin, listed, manifest, result, version_1};
use crate::served::{Served, assert_has, start};

const JSON: &[&str] = &["Content-Type: application/json"];

fn deploy(served: &Served, url: &str) -> Value {
    let (status, deployed) = served.ask("POST /_/deployments", JSON, &json!({ "url": url }).to_string());
    assert_eq!(status, 200, "{deployed}");
    deployed
}

#[tokio::test(flavor = "multi_thread")]
async fn old_calls_finish_at_the_old_url_and_can_call_what_the_new_one_dropped() {
    let blue = Mock::new("blue", manifest(true, &["run", "helper"])).open().await;
    let green = Mock::new("green", manifest(false, &["run"])).open().await;
    let served = start(|worker| worker).await;
    assert_eq!(deploy(&served, &blue.url())["version"], 1);
    let old = begin(&served, "run", &json!([[{ "promise": {} }], [{ "call": { "function": "helper", "input": [] } }]]));

    let expected = json!({
        "version": 2, "url": green.url(), "sdk": "mock/1", "streaming": false, "functions": ["run"],
        "replaced_by": null, "unfinished": 0, "dropped": ["helper"], "removed": [],
    });
    assert_eq!(deploy(&served, &green.url()), expected);
    assert_eq!(served.ask("POST /run", &[], "[]"), (200, json!(["green", []])));
    served.refuses("POST /helper", &[], "[]", 400, &["no longer has this function"]);
    let all = served.functions.deployments().await.unwrap();
    assert_eq!(all.iter().map(|one| (one.replaced_by, one.unfinished)).collect::<Vec<_>>(), [(Some(2), 1), (None, 0)]);
    served.refuses("DELETE /_/deployments/1", &[], "", 409, &["unfinished calls (1)", "--force"]);
    served.ask(&format!("POST /promises/{old}-0"), &[], r#"{"done": 0}"#);
    assert_eq!(result(&served, &old), (200, json!(["blue", [["blue", []]]])));

    // Removing the newest deployment is a rollback.
    assert_eq!(served.ask("DELETE /_/deployments/2", &[], "").0, 204);
    assert_eq!(served.ask("POST /helper", &[], "[]"), (200, json!(["blue", []])));
    served.refuses("DELETE /_/deployments/2", &[], "", 409, &["not deployed"]);
    begin(&served, "run", &json!([[{ "promise": {} }]]));
    assert_eq!(served.ask("DELETE /_/deployments/1?force=true", &[], "").0, 204);
    served.refuses("POST /run", &[], "[]", 404, &["'run'"]);
    assert_eq!(deploy(&served, &green.url())["version"], 2, "version 1 still has a call");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_names_dropped_functions_but_not_those_of_an_independent_handler() {
    let served = start(|worker| worker).await;
    let mut handlers = Vec::new();
    for functions in [&["other"][..], &["run", "dropped"], &["run"]] {
        let handler = Mock::new("mock", manifest(true, functions)).open().await;
        deploy(&served, &handler.url());
        functions.iter().for_each(|function| drop(begin(&served, function, &json!([[{ "promise": {} }]]))));
        handlers.push(handler);
    }
    let stuck = served.functions.check(3).await.unwrap();
    assert_eq!(stuck.iter().map(|call| &*call.function).collect::<Vec<_>>(), ["dropped"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_call_can_be_replayed_on_its_replaced_deployment() {
    let (blue, green) = (Mock::start(true).await, Mock::start(true).await);
    blue.state.lock().prelude = Some(json!([{ "promise": {} }]));
    let served = start(|worker| worker.deployment(&blue.url())).await;
    served.functions.set_schedule("often", Schedule::new("* * * * * *", Fun::<Tick, Value>::new("run"))).await.unwrap();
    listed(&served, "promise ");
    served.functions.remove_schedule("often").await.unwrap();
    deploy(&served, &green.url());
    assert_has(&served.command(&["check", "1"], 0), &["all unfinished calls fit"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn deploying_a_url_again_updates_its_functions_and_limits() {
    let mock = Mock::new("mock", manifest(true, &["run", "old"]));
    mock.state.lock().manifest["functions"][0]["limits"] = json!([{ "concurrency": 1 }]);
    let served = start(|worker| worker).await;
    deploy(&served, &mock.open().await.url());
    let holder = begin(&served, "run", &json!([[{ "promise": {} }]]));
    let queued = begin(&served, "run", &json!([]));
    listed(&served, "its concurrency limit");
    assert_eq!(mock.state.lock().received.iter().filter(|message| message["start"]["id"] == queued).count(), 0);

    mock.state.lock().manifest = manifest(true, &["run", "account.new"]);
    let deployed = deploy(&served, &mock.url());
    assert_eq!((&deployed["version"], &deployed["dropped"]), (&json!(1), &json!(["old"])));
    assert_eq!(served.ask("POST /run", &[], "[]").0, 200);
    assert_eq!(served.ask("POST /account.new/ann", &[], "[]").0, 200);
    served.refuses("POST /old", &[], "[]", 404, &["'old'"]);
    served.ask(&format!("POST /promises/{holder}-0"), &[], r#"{"done": 0}"#);
    assert_eq!((result(&served, &holder).0, result(&served, &queued).0), (200, 200));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_that_cannot_work_is_refused_with_the_reason() {
    let (signed, unsigned) = (start(|worker| worker.signing_key(KEY)).await, start(|worker| worker).await);
    let refuses = |served: &Served, url: &str, status, says: &[&str]| {
        served.refuses("POST /_/deployments", JSON, &json!({ "url": url }).to_string(), status, says);
    };
    let mock = Mock::start(true).await;
    mock.state.lock().key = Some("another key, long enough");
    refuses(&signed, &mock.url(), 409, &["401", "wrong signature", "same signing key"]);
    refuses(&unsigned, &mock.url(), 409, &["401", "FLEXLOG_SIGNING_KEY"]);
    refuses(&signed, &Port::new().url(), 503, &["no handler answers", "refused"]);
    refuses(&signed, "localhost:9000", 400, &["invalid URL"]);
    refuses(&unsigned, &version_1(|_| "{\"done\": 1}").await, 409, &["version 1", "--function"]);

    mock.state.lock().key = None;
    let mut zero = manifest(true, &["run"]);
    zero["functions"][0]["limits"] = json!([{ "concurrency": 0 }]);
    for (manifest, why) in [
        (manifest(true, &[]), "no functions"),
        (manifest(true, &["a", "a"]), "two functions"),
        (manifest(true, &["flexlog.after"]), "reserved"),
        (zero, "invalid limit"),
        (json!({ "protocol": 3, "functions": [] }), "protocol 3"),
    ] {
        mock.state.lock().manifest = manifest;
        refuses(&unsigned, &mock.url(), 409, &[why]);
    }
    assert_eq!(unsigned.functions.deployments().await.unwrap(), []);

    for (key, why) in [("short", "5 bytes"), ("0123456789abcdef,2", "comma")] {
        let folder = tempfile::tempdir().unwrap();
        assert_has(&Worker::local(folder.path()).signing_key(key).start().await.err().unwrap().to_string(), &[why]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn undeploying_the_last_version_of_a_scheduled_function_warns() {
    let served = start(|worker| worker).await;
    for mock in [Mock::start(false).await, Mock::start(false).await] {
        deploy(&served, &mock.url());
    }
    served.functions.set_schedule("report", Schedule::new("0 0 1 1 *", Fun::<Tick, Value>::new("run"))).await.unwrap();
    assert_eq!(served.command(&["undeploy", "2"], 0).trim(), "undeployed version 2");
    assert_has(&served.command(&["undeploy", "1"], 0), &["warning: schedule 'report' calls 'run'"]);
}
