//! The commands that list, export, import, roll back and delete, and the reloading of `dev`.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use flexlog_client::Client;
use flexlog_testkit::outcome;
use serde_json::{Value, json};

use crate::fixture::{ANY, Fixture, command, deploy, edge, greeter, request, run, status, until};

/// Runs a command at a primary. Its words are separated by spaces.
fn admin(primary: &str, words: &str) -> Result<String, String> {
    run(&words.split(' ').chain(["--primary", primary]).collect::<Vec<_>>())
}

fn import(primary: &str, domain: &str, export: &str) -> Result<String, String> {
    outcome(command(&["import", domain, "--primary", primary]), export)
}

/// An export with these lines, written by the documented format alone.
fn export_of(lines: &[Value]) -> String {
    let header = json!({ "format": "flexlog-edge-export", "version": 1 });
    let text: String = [&header].into_iter().chain(lines).map(|line| format!("{line}\n")).collect();
    format!("{text}{}\n", json!({ "type": "end", "blake3": blake3::hash(text.as_bytes()).to_string() }))
}

/// The lines between the header and the end.
fn content(export: &str) -> Vec<Value> {
    let mut lines: Vec<Value> = export.lines().skip(1).map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(lines.pop().unwrap()["type"], "end");
    lines
}

fn colors(fixture: &Fixture) -> Vec<String> {
    let colors = tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(async { Client::connect(&fixture.address).await.unwrap().colors().await.unwrap() });
    colors.into_iter().map(|color| color.name).filter(|name| name.starts_with("edge.")).collect()
}

#[test]
fn an_export_has_what_was_imported_and_list_pages_through_it() {
    const FUTURE_MS: u64 = 4_102_444_800_000;
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    let keys: Vec<_> = (0..1100).map(|index| format!("k/{index:04}")).collect();
    let mut lines = vec![
        json!({ "type": "value", "key": "a\nb", "value": { "base64": "AP8=" }, "expires_ms": FUTURE_MS }),
        json!({ "type": "value", "key": "big", "value": "x".repeat(256 << 10) }),
    ];
    lines.extend(keys.iter().map(|key| json!({ "type": "value", "key": key, "value": "é" })));
    lines.push(json!({
        "type": "alarm", "name": "wake", "function": "ring", "time_ms": FUTURE_MS, "payload": "p", "failures": 0,
        "error": null,
    }));
    let file = export_of(&lines);
    assert_eq!(import(at, "d", &file).unwrap(), "d has imported 1103 entries, and has no module\n");
    assert_eq!(content(&admin(at, "export d").unwrap()), lines);

    assert_eq!(admin(at, "list d k/").unwrap().lines().collect::<Vec<_>>(), keys);
    assert!(admin(at, "list d").unwrap().starts_with("a\\nb\nbig\nk/0000\n"));
    assert_eq!(admin(at, "list d a --json").unwrap(), "\"a\\nb\"\n");
    assert_eq!(admin(at, "list d none").unwrap(), "");
    assert_eq!(admin(at, "alarms d").unwrap(), "wake: ring at 2100-01-01T00:00:00Z\n");
    for words in ["list e", "export e", "alarms e", "rollback e"] {
        assert!(admin(at, words).unwrap_err().contains("there is no domain 'e'"), "{words}");
    }

    // Repeating an import does not undo later writes.
    admin(at, "put d big small").unwrap();
    assert!(import(at, "d", &file).unwrap().contains("already"));
    assert_eq!(admin(at, "get d big").unwrap(), "small");
    assert!(import(at, "d", &export_of(&lines[..1])).unwrap_err().contains("the domain has keys"));
}

#[test]
fn a_copy_runs_the_same_module_and_answers_retries_and_a_damaged_file_creates_nothing() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    let edges = ["d", "copy"].map(|domain| edge(at, &["--route", &format!("/={domain}/echo")]));
    let key = "idempotency-key: 0f8fad5b-d9cb-469f-a165-70867728950e\r\n";
    fixture.deploy_greeter(at, "d", "hi");
    admin(at, "put d key value").unwrap();
    let first = request(edges[0].address(), "POST /", key, b"").unwrap();
    let path = fixture.folder.path().join("export").to_str().unwrap().to_owned();
    run(&["export", "d", &path, "--primary", at]).unwrap();
    let file = std::fs::read_to_string(&path).unwrap();

    let without_end = &file[..file.trim_end().rfind('\n').unwrap() + 1];
    for (damaged, why) in [
        ("", "is not an export"),
        (&file.replace(r#""version":1"#, r#""version":2"#), "has format 2"),
        (&file.replace(r#""value":"value""#, r#""value":"other""#), "the checksum is wrong"),
        (without_end, "the file ends early"),
        (&file[..file.len() / 2], "the file ends early"),
        (&file.repeat(2), "data follows the end"),
        (&export_of(&[json!({ "type": "value", "key": "~code", "value": "" })]), "does not begin with ~"),
        (&export_of(&[json!({ "type": "module", "fuel": 1, "bytes": "text" })]), "not a core WebAssembly module"),
    ] {
        let error = import(at, "copy", damaged).unwrap_err();
        assert!(error.contains(why), "not '{why}': {error}");
    }
    edges[1].post("/copy/hello").assert_matches(404, "no such domain");

    let endless = run(&["import", "copy", "/dev/zero", "--primary", at]).unwrap_err();
    assert!(endless.contains("is not an export"), "{endless}");
    run(&["import", "copy", &path, "--primary", at]).unwrap();
    edges[1].post("/copy/hello").assert_matches(200, "hi");
    assert_eq!(admin(at, "get copy key").unwrap(), "value");
    // `echo` replies with a new random seed whenever it runs.
    assert_eq!(request(edges[1].address(), "POST /", key, b"").unwrap().body, first.body);
}

#[test]
fn rollback_deploys_an_earlier_module_and_keeps_the_data() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    let edge = edge(at, &[]);
    fixture.deploy_greeter(at, "d", "one");
    assert!(admin(at, "rollback d").unwrap_err().contains("no earlier module"));
    fixture.deploy_greeter(at, "d", "two");
    fixture.deploy_greeter(at, "d", "bad");
    admin(at, "put d key value").unwrap();
    edge.warm("/d/hello").assert_matches(200, "bad");
    let deployments = status(at)["deployments"].as_array().unwrap().clone();
    let modules: Vec<_> = deployments.iter().map(|deployment| deployment["module"].as_str().unwrap()).collect();
    assert!(modules.len() == 3 && deployments[0]["time_ms"].is_u64(), "{deployments:?}");
    assert!(admin(at, "status").unwrap().contains(&format!("\n  earlier: module {}, deployed 2", modules[2])));

    assert_eq!(admin(at, "rollback d").unwrap(), format!("d runs module {}\n", modules[1]));
    edge.post("/d/hello").assert_matches(200, "two");
    assert!(admin(at, "rollback d --to xyz").unwrap_err().contains(modules[2]));
    admin(at, &format!("rollback d --to {}", &modules[2][..12])).unwrap();
    edge.post("/d/hello").assert_matches(200, "one");
    assert_eq!(admin(at, "get d key").unwrap(), "value");

    // The second of these changes nothing, so the rollback undoes the first.
    for _ in 0..2 {
        deploy(at, "d", fixture.folder.path().join("one.wasm"), &["--fuel", "1"]).unwrap();
    }
    edge.post("/d/hello").assert_matches(500, "fuel");
    admin(at, "rollback d").unwrap();
    edge.post("/d/hello").assert_matches(200, "one");
    admin(at, &format!("rollback d --to {}", modules[2])).unwrap();
    edge.post("/d/hello").assert_matches(200, "one");
}

#[test]
fn named_callers_follow_rollbacks_and_exports() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    let edge = edge(at, &[]);
    let send = |path: &str, uid: u8, sid: u8, noise: u8| {
        let caller = format!("x-forwarded-uid: {uid}\r\ncookie: _ga={noise}; sid={sid}\r\ndpop: {noise}\r\n");
        let headers = format!("idempotency-key: 0123456789abcdef\r\n{caller}");
        request(edge.address(), &format!("POST {path}"), &headers, b"").unwrap()
    };
    let check = |path: &str| {
        let first = send(path, 1, 1, 1);
        first.assert_matches(200, "");
        assert_eq!(send(path, 1, 1, 2).body, first.body);
        send(path, 2, 1, 1).assert_matches(422, "x-forwarded-uid");
        send(path, 1, 2, 1).assert_matches(422, "cookie: sid");
    };
    let file = fixture.file("d.wasm", &greeter("hi", 0));
    deploy(at, "d", &file, &["--caller-header", "X-Forwarded-Uid", "--caller-cookie", "sid"]).unwrap();
    assert_eq!(status(at)["callers"], json!(["header x-forwarded-uid", "cookie sid"]));
    edge.warm("/d/hello");
    check("/d/echo/1");
    let refusal = deploy(at, "d", &file, &[]).unwrap_err();
    assert!(refusal.contains("header x-forwarded-uid, cookie sid") && refusal.contains("--guess-callers"), "{refusal}");
    check("/d/echo/4");
    deploy(at, "d", &file, &["--guess-callers"]).unwrap();
    assert_eq!(status(at)["callers"], json!([]));
    check("/d/echo/1");
    admin(at, "rollback d").unwrap();
    let refusal = admin(at, "rollback d").unwrap_err();
    assert!(refusal.contains("names none") && refusal.contains("--guess-callers"), "{refusal}");
    check("/d/echo/2");
    import(at, "copy", &admin(at, "export d").unwrap()).unwrap();
    until("the edge finds the copy", || edge.post("/copy/hello").status == 200);
    check("/copy/echo/3");
    admin(at, "rollback d --guess-callers").unwrap();
    send("/d/echo/5", 1, 1, 1).assert_matches(200, "");
    send("/d/echo/5", 1, 1, 2).assert_matches(422, "cookie");
}

/// The function and the alarm function `token` store their random bits under a key made of five bits of each byte.
const TOKENS: &str = r#"(module
    (import "edge1" "random" (func $random (result i32)))
    (import "edge1" "take" (func $take (param i32)))
    (import "edge1" "put" (func $put (param i32 i32 i32 i32)))
    (import "edge1" "reply" (func $reply (param i32 i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "\c8\00\00\00\00\00\00\00\20\00\00\00")
    (func (export "edge1:token") (export "edge1-alarm:token") (local $at i32)
        (local.set $at (call $random))
        (call $take (i32.const 100))
        (loop $next
            (i32.store8 offset=11 (local.get $at)
                (i32.or (i32.const 64) (i32.and (i32.const 31) (i32.load8_u offset=99 (local.get $at)))))
            (br_if $next (local.tee $at (i32.sub (local.get $at) (i32.const 1)))))
        (call $put (i32.const 12) (i32.const 32) (i32.const 100) (i32.const 32))
        (call $reply (i32.const 0) (i32.const 44))))"#;

#[test]
fn retried_alarms_fire_once_and_each_call_has_its_own_random_bits() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    // More alarms, and more bytes, than one call may write.
    let failed = |nth: usize| {
        let payload = "p".repeat(if nth < 10 { 64 << 10 } else { 0 });
        json!({
            "type": "alarm", "name": nth.to_string(), "function": "token", "time_ms": nth, "payload": payload,
            "failures": 7, "error": "panicked",
        })
    };
    import(at, "d", &export_of(&(0..280).map(failed).collect::<Vec<_>>())).unwrap();
    let file = fixture.file("d.wasm", &wat::parse_str(TOKENS).unwrap());
    let deployed = command(&["deploy", "d", file.to_str().unwrap(), "--primary", at]).output().unwrap();
    assert!(String::from_utf8_lossy(&deployed.stderr).contains("failed alarms: 280"), "{deployed:?}");
    assert_eq!(admin(at, "alarms d --retry").unwrap(), "d retries 280 of its alarms\n");
    assert_eq!(admin(at, "alarms d --retry --json").unwrap(), "{\"retried\":0}\n");
    until("all alarms fire", || admin(at, "alarms d").is_ok_and(|alarms| alarms.is_empty()));
    assert_eq!(admin(at, "list d").unwrap().lines().count(), 280);

    let edge = edge(at, &[]);
    let tokens = BTreeSet::from([edge.post("/d/token").body, edge.warm("/d/token").body, edge.post("/d/token").body]);
    assert_eq!(admin(at, "list d").unwrap().lines().filter(|key| tokens.contains(*key)).count(), 3);
}

#[test]
fn a_deleted_domain_leaves_nothing_and_its_name_is_free() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    let edge = edge(at, &[]);
    fixture.deploy_greeter(at, "d-2", "other");
    let before = colors(&fixture);
    fixture.deploy_greeter(at, "d", "old");
    admin(at, "put d key value").unwrap();
    until("the domain moves", || admin(at, &format!("move d --to {at}")));
    edge.warm("/d/hello").assert_matches(200, "old");

    assert!(admin(at, "delete-domain d").unwrap_err().contains("add --yes"));
    edge.post("/d/hello").assert_matches(200, "old");
    admin(at, "delete-domain d --yes").unwrap();
    assert_eq!(colors(&fixture), before);
    edge.post("/d/hello").assert_matches(404, "no such domain");
    assert_eq!(status(at)["domain"], "d-2");
    assert!(admin(at, "delete-domain d --yes").unwrap_err().contains("there is no domain 'd'"));
    until("its series are gone", || primary.metric(r#"domain="d""#) == 0.0);

    fixture.deploy_greeter(at, "d", "new");
    edge.post("/d/hello").assert_matches(200, "new");
    assert!(admin(at, "get d key").unwrap_err().contains("has no value"));
    edge.post("/d-2/hello").assert_matches(200, "other");
}

/// Copies bytes until `passes` refuses some, and then ends the connection.
fn relay(mut from: &TcpStream, mut to: &TcpStream, passes: impl Fn(&[u8]) -> bool) -> io::Result<()> {
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = from.read(&mut buffer)
        && passes(&buffer[..length])
    {
        to.write_all(&buffer[..length])?;
    }
    to.shutdown(Shutdown::Both)
}

#[test]
fn a_deletion_whose_answer_is_lost_succeeds() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address().to_owned();
    until("the domain is created", || import(&at, "doomed", &export_of(&[])));
    // The first address loses the answer to each request that names the domain.
    let lossy = TcpListener::bind(ANY).unwrap();
    let both = format!("{},{at}", lossy.local_addr().unwrap());
    std::thread::spawn(move || {
        while let Ok((client, _)) = lossy.accept()
            && let Ok(server) = TcpStream::connect(&at)
        {
            let is_named = AtomicBool::new(false);
            let note = |request: &[u8]| {
                is_named.fetch_or(request.ends_with(b"doomed"), Ordering::SeqCst);
                true
            };
            std::thread::scope(|scope| {
                scope.spawn(|| relay(&client, &server, note));
                _ = relay(&server, &client, |_| !is_named.load(Ordering::SeqCst));
            });
        }
    });
    assert_eq!(admin(&both, "delete-domain doomed --yes").unwrap(), "doomed is deleted\n");
    assert_eq!(admin(primary.address(), "status").unwrap(), "");
}

#[test]
fn deleting_a_domain_logs_no_warning() {
    let fixture = Fixture::new();
    let leader = fixture.primary(&[]);
    let standby = fixture.primary(&["--site", "far"]);
    let edge = edge(leader.address(), &[]);
    let nodes = [&leader, &standby, &edge];
    let mut round = 0;
    // On an overloaded machine timeouts cause real warnings, so one deletion without any is enough.
    until("a deletion logs no warning", || {
        round += 1;
        let domain = format!("domain{round:06}");
        let field = format!(r#"domain="{domain}""#);
        import(leader.address(), &domain, &export_of(&[])).ok()?;
        until("the standby has the domain", || {
            admin(standby.address(), "status").is_ok_and(|out| out.contains(&domain))
        });
        until("the edge is connected", || edge.post(&format!("/{domain}/f")).body.contains("has no module"));

        let lengths = nodes.map(|node| node.log().len());
        admin(leader.address(), &format!("delete-domain {domain} --yes")).ok()?;
        for node in nodes {
            assert!(node.logs(|line| line.contains(&field) && line.contains("has been deleted")));
        }
        let is_quiet = nodes.iter().zip(lengths).all(|(node, length)| !node.log()[length..].contains("WARN"));
        is_quiet.then_some(())
    });
}

#[test]
fn a_move_that_races_a_deletion_leaves_no_colors() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    for round in 0..8 {
        let domain = format!("d{round}");
        until("the domain is created", || import(at, &domain, &export_of(&[])));
        std::thread::scope(|scope| {
            // The move may succeed or fail.
            scope.spawn(|| admin(at, &format!("move {domain} --to {at}")));
            admin(at, &format!("delete-domain {domain} --yes")).unwrap();
        });
    }
    until("only the list of domains is left", || colors(&fixture) == ["edge.domains"]);
}

#[test]
fn dev_deploys_a_changed_file_unless_it_is_invalid() {
    let fixture = Fixture::new();
    let dev = fixture.dev(&fixture.file("d.wasm", &greeter("one", 0)), &[]);
    dev.post("/d/hello").assert_matches(200, "one");
    let next = greeter("two", 0);
    fixture.file("d.wasm", &next[..next.len() / 2]);
    dev.await_log("d keeps its module");
    dev.post("/d/hello").assert_matches(200, "one");
    std::fs::rename(fixture.file("next", &next), fixture.folder.path().join("d.wasm")).unwrap();
    until("the module is deployed", || dev.post("/d/hello").body == "two");
}
