//! Primaries that are killed, freeze, fill up and move, and their certificates.

use std::process::Command;

use flexlog_client::{Client, NextOutcome, SeqNum};
use flexlog_testkit::binary;
use rustix::process::Signal;

use crate::fixture::{
    ANY, Fixture, Process, apps, deploy, edge, free_rooms, greeter, hotel, put_room, run, status, until,
};

fn is_trimmed(fixture: &Fixture, color: &str) -> bool {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let log = Client::connect(&fixture.address).await.unwrap().existing_color(color).await.unwrap();
        matches!(log.read_next(SeqNum::MIN).await.unwrap(), NextOutcome::Trimmed { .. })
    })
}

#[test]
fn a_domain_survives_failovers_and_a_move() {
    let fixture = Fixture::new();
    let small = ["--checkpoint-kib", "1"];
    let first = fixture.primary(&small);
    deploy(first.address(), "hotel", hotel(), &[]).unwrap();
    put_room(first.address(), "7/1", 9);
    let second = fixture.primary(&small);
    let far = fixture.primary(&["--site", "far"]);
    let all = [first.address(), second.address(), far.address()].join(",");
    let edge = edge(&all, &[]);
    let book = |left| {
        until("a booking is answered", || Some(edge.post("/hotel/book/7/1")).filter(|booked| booked.status != 503))
            .assert_matches(200, "");
        assert_eq!(free_rooms(&all, "7/1"), left);
    };
    edge.warm("/hotel/room/7/1");
    book(8);

    first.signal(Signal::STOP);
    until("the standby leads", || (second.metric("leading") == 1.0).then_some(()));
    edge.warm("/hotel/room/7/1").assert_matches(200, r#""free":8"#);
    first.signal(Signal::CONT);
    book(7);
    until("the first knows that it is deposed", || (first.metric("leading") == 0.0).then_some(()));

    let color = status(second.address())["color"].as_str().unwrap().to_owned();
    for _ in 0..3 {
        run(&["put", "hotel", "filler", &"x".repeat(100_000), "--primary", &all]).unwrap();
    }
    until("a checkpoint trims the log", || is_trimmed(&fixture, &color).then_some(()));
    let moved = until("the domain moves", || run(&["move", "hotel", "--to", far.address(), "--primary", &all]).ok());
    assert!(moved.contains("at site far") && !moved.contains(&color), "{moved}");
    book(6);
    until("the former home is trimmed", || is_trimmed(&fixture, &format!("{color}.state")).then_some(()));

    let address = far.address().to_owned();
    drop((first, second, far));
    // A call that is sent before the edge notices would be in doubt.
    until("the edge is disconnected", || (edge.metric("connected") == 0.0).then_some(()));
    edge.post("/hotel/book/7/1").assert_matches(503, "the primary is away, and nothing was written");
    assert!(run(&["status", "--primary", &address]).unwrap_err().contains("Start `flexlog-edge primary`"));
    let _again = fixture.primary_at(&address, &["--site", "far"]);
    book(5);
}

/// Whether the edge's own run commits on a counter that was set to 7 before. A reconnection loses pushes, so callers
/// try again with another counter.
fn is_current(edge: &Process, counter: u32) -> bool {
    // Its answer comes after the push.
    edge.post("/d/read/other/0");
    let read = edge.post(&format!("/d/read/{counter}/0"));
    read.assert_matches(200, "7");
    read.is_speculative()
}

#[test]
fn writes_are_pushed_to_edges_unless_that_is_turned_off() {
    for (kib, is_pushed) in [("64", true), ("0", false)] {
        let fixture = Fixture::new();
        let primary = fixture.primary(&["--allow-pause", "--push-kib", kib]);
        let at = primary.address();
        let edge = edge(at, &["--allow-pause"]);
        deploy(at, "d", apps(), &["--allow-pause"]).unwrap();
        let is_ever_current = (0..5).any(|counter| {
            edge.warm(&format!("/d/read/{counter}/0")).assert_matches(200, "0");
            run(&["put", "d", &format!("counter/{counter}"), "7", "--primary", at]).unwrap();
            is_current(&edge, counter)
        });
        assert_eq!(is_ever_current, is_pushed);
    }
}

#[test]
fn a_key_that_is_written_during_the_primarys_run_is_cached_with_its_new_value() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&["--allow-pause"]);
    let at = primary.address();
    let edge = edge(at, &["--allow-pause"]);
    deploy(at, "d", apps(), &["--allow-pause"]).unwrap();
    edge.warm("/d/read/other/0");
    assert!((0..3).any(|counter| {
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| edge.post(&format!("/d/read/{counter}/2000")));
            until("the call runs", || (primary.metric("waiting_calls") > 0.0 || reader.is_finished()).then_some(()));
            run(&["put", "d", &format!("counter/{counter}"), "7", "--primary", at]).unwrap();
        });
        is_current(&edge, counter)
    }));
}

#[test]
fn primaries_and_edges_discard_state_that_a_restored_log_lacks() {
    let mut fixture = Fixture::new();
    let folder = fixture.folder.path().join("log");
    let copy = fixture.folder.path().join("copy");
    let primary = fixture.primary(&[]);
    let at = primary.address();
    deploy(at, "hotel", hotel(), &[]).unwrap();
    put_room(at, "7/1", 1);
    put_room(at, "7/2", 2);
    fixture.log.take().unwrap().stop();
    assert!(Command::new("cp").arg("-a").args([&folder, &copy]).status().unwrap().success());
    fixture.start_log();
    until("the primary serves again", || run(&["delete", "hotel", "room/7/2", "--primary", at]).ok());
    let edge = edge(at, &[]);
    edge.warm("/hotel/room/7/1").assert_matches(200, r#""free":1"#);
    edge.warm("/hotel/room/7/2").assert_matches(404, "no such room");

    fixture.log.take().unwrap().stop();
    until("the edge is disconnected", || (edge.metric("connected") == 0.0).then_some(()));
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(&copy, &folder).unwrap();
    fixture.start_log();
    until("the edge is welcomed", || (edge.metric("connected") == 1.0).then_some(()));
    let unchanged = edge.post("/hotel/room/7/1");
    unchanged.assert_matches(200, r#""free":1"#);
    assert!(!unchanged.is_speculative());
    edge.warm("/hotel/room/7/2").assert_matches(200, r#""free":2"#);
}

#[test]
fn a_full_domain_refuses_only_calls_that_add_data() {
    let fixture = Fixture::new();
    let primary = fixture.primary(&["--domain-mib", "1"]);
    let at = primary.address();
    let edge = edge(at, &[]);
    deploy(at, "hotel", hotel(), &[]).unwrap();
    put_room(at, "7/1", 2);
    let fill = |nth| run(&["put", "hotel", &format!("filler/{nth}"), &"x".repeat(100_000), "--primary", at]);
    assert!((0..12).find_map(|nth| fill(nth).err()).unwrap().contains("the domain is full"));
    edge.warm("/hotel/room/7/1").assert_matches(200, r#""free":2"#);
    let refused = edge.post("/hotel/book/7/1");
    refused.assert_matches(507, "delete values");
    // The missing header tells a durable function that this is not the edge function's reply, so it retries.
    assert!(!refused.head.contains("flexlog-ran"));
    run(&["delete", "hotel", "filler/0", "--primary", at]).unwrap();
    edge.post("/hotel/book/7/1").assert_matches(200, "");
    assert_eq!(free_rooms(at, "7/1"), 1);
}

#[test]
fn a_primary_authenticates_to_a_log_with_access_control() {
    let flexlog = binary();
    let folder = tempfile::TempDir::new().unwrap();
    let mut up = Command::new(flexlog);
    up.args(["up", "--access", "rights", "--listen", ANY, "--http", "none"]).env_clear().current_dir(&folder);
    let log = Process::of(up);
    let key = folder.path().join("flexlog-data/node.key");
    let primary = ["primary", "--cluster", log.address(), "--listen", ANY];
    assert!(run(&primary).unwrap_err().contains("--token"));
    let token = std::fs::read_to_string(&key).unwrap();
    let module = folder.path().join("d.wasm");
    std::fs::write(&module, greeter("hi", 0)).unwrap();
    for given in [["--token", token.trim()], ["--token-file", key.to_str().unwrap()]] {
        let primary = Process::start(&[&primary[..], &given].concat());
        deploy(primary.address(), "d", &module, &[]).unwrap();
    }
}

#[test]
fn only_certificates_of_the_primarys_ca_reach_it() {
    let flexlog = binary();
    let fixture = Fixture::new();
    let [own, other] = ["own", "other"].map(|name| {
        let folder = fixture.folder.path().join(name).to_str().unwrap().to_owned();
        for args in ["init", "issue primary --host 127.0.0.1", "issue edge", "issue client"] {
            let made =
                Command::new(flexlog).arg("cert").args(args.split(' ')).args(["--dir", &folder]).output().unwrap();
            assert!(made.status.success(), "{made:?}");
        }
        folder
    });
    let primary = fixture.primary(&["--certs", &own]);
    let at = primary.address();
    deploy(at, "d", fixture.file("d.wasm", &greeter("hi", 0)), &["--certs", &own]).unwrap();
    edge(at, &["--certs", &own]).warm("/d/hello").assert_matches(200, "hi");
    assert!(run(&["status", "--primary", at]).unwrap_err().contains("--certs"));
    assert!(run(&["status", "--primary", at, "--certs", &other]).unwrap_err().contains("certificate"));
    edge(at, &["--certs", &other]).post("/d/hello").assert_matches(503, "away");
}

#[test]
fn status_and_readiness_report_an_unreachable_log() {
    let mut fixture = Fixture::new();
    let primary = fixture.primary(&[]);
    let at = primary.address();
    fixture.deploy_greeter(at, "hotel", "hi");
    assert!(run(&["primary", "--cluster", at]).unwrap_err().contains("not a node of the log"));
    let edge = edge(at, &[]);
    edge.warm("/hotel/hello");
    fixture.log.take().unwrap().stop();
    until("the edge names the log as a cause", || edge.post("/~ready").body.contains("check that the log is running"));
    until("status reports a problem", || {
        run(&["status", "--primary", at]).err().filter(|error| error.contains("'hotel' has a problem"))
    });
    fixture.start_log();
    until("the primary serves again", || run(&["put", "hotel", "k", "v", "--primary", at]).ok());
}
