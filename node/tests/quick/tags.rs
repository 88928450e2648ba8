//! Sub-streams, conditions and times from the command line: records are read by tag, one of several clients that go on
//! from the same record succeeds, and the others are told the number that they met.

mod release;
mod trims;

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use flexlog_testkit::{On, Server, folder, json_lines, run, text};

/// Appends one line; gives its number.
fn append(server: &Server, line: &str, more: &[&str]) -> String {
    let args = [&["append", "orders"], more].concat();
    text(&server.run_with(&args, line.as_bytes()).stdout).trim_end().to_owned()
}

#[test]
fn records_are_read_by_their_tags() {
    for on in [On::Tmpfs, On::Disk] {
        let Some(folder) = folder(on) else { continue };
        let server = Server::start(folder.path());
        let first = append(&server, "placed", &["--tag", "order-17", "--tag", "new"]);
        append(&server, "placed too", &["--tag", "order-18"]);
        append(&server, "no tag", &[]);
        let paid = append(&server, "paid", &["--tag", "order-17"]);
        assert_eq!(server.run(&["read", "orders", "--tag", "order-17"]), "placed\npaid\n");
        assert_eq!(server.run(&["read", "orders", "--tag", "order-17", "--from", &paid]), "paid\n");
        assert_eq!(server.run(&["read", "orders", "--tag", "order-17", "--to", &first]), "placed\n");
        assert_eq!(server.run(&["read", "orders", "--tag", "order-17", "--limit", "1"]), "placed\n");
        assert_eq!(server.run(&["tail", "orders", "--tag", "order-17", "--last", "1"]), "paid\n");
        assert_eq!(server.run(&["read", "orders", "--tag", "order-19"]), "");
        let said = json_lines(&server.run(&["tail", "orders", "--tag", "new", "--json"]));
        let tags = serde_json::json!(["b3JkZXItMTc=", "bmV3"]);
        assert_eq!((said.len(), &said[0]["number"], &said[0]["tags"]), (1, &first.as_str().into(), &tags));

        // It goes under one of its tags, and stays under the other.
        let trimmed = server.run(&["trim", "orders", &first, "--tag", "order-17"]);
        assert_eq!(trimmed, format!("trimmed orders up to and including {first} for tag order-17\n"));
        assert_eq!(server.run(&["read", "orders", "--tag", "order-17"]), "paid\n");
        assert_eq!(server.run(&["read", "orders", "--tag", "new"]), "placed\n");
        server.terminate();
        let server = Server::start(folder.path());
        assert_eq!(server.run(&["read", "orders", "--tag", "order-17"]), "paid\n");
    }
}

#[test]
fn of_two_who_go_on_from_the_same_record_one_gets_through() {
    let Some(folder) = folder(On::Disk) else { return };
    let server = Server::start(folder.path());
    let mut last: Option<String> = None;
    let mut winners = Vec::new();
    for step in 0..25 {
        let condition = match &last {
            None => ["--if-none".to_owned(), "lock".to_owned()],
            Some(last) => ["--if-last".to_owned(), format!("lock={last}")],
        };
        let said = std::thread::scope(|scope| {
            let both = ["a", "b"].map(|who| {
                let args = ["append", "orders", "--tag", "lock", &condition[0], &condition[1]];
                let command = server.command(&args);
                scope.spawn(move || (who, run(command, format!("{step} {who}").as_bytes())))
            });
            both.map(|one| one.join().unwrap())
        });
        let (won, late): (Vec<_>, Vec<_>) = said.into_iter().partition(|(_, output)| output.status.success());
        assert_eq!((won.len(), late.len()), (1, 1), "step {step}");
        let number = text(&won[0].1.stdout).trim_end().to_owned();
        let says = text(&late[0].1.stderr);
        assert_eq!(late[0].1.status.code(), Some(1));
        assert!(says.contains(&format!("tagged 'lock' is {number}, not")), "{says}");
        winners.push(format!("{step} {}\n", won[0].0));
        last = Some(number);
    }
    assert_eq!(server.run(&["read", "orders", "--tag", "lock"]), winners.concat());
    assert_eq!(
        server.run(&["read", "orders", "--from", "0.0"]),
        winners.concat(),
        "nor does the color have the others"
    );
}

#[test]
fn a_condition_holds_for_all_of_the_input_or_nothing_is_appended() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let first = append(&server, "zero", &[]);
    let tail = json_lines(&server.run(&["colors", "--json"]))[0]["tail"].as_str().unwrap().to_owned();
    let args = ["append", "orders", "--if-tail", &tail, "--json"];
    let numbers = json_lines(&text(&server.run_with(&args, b"one\ntwo\n").stdout));
    assert_eq!((numbers.len(), &numbers[0]["number"]), (2, &tail.as_str().into()));
    let output = run(server.command(&args), b"three\nfour\n");
    let met = json_lines(&text(&output.stdout));
    assert_eq!((output.status.code(), &met[0]["condition_failed"]), (Some(1), &true.into()));
    let met = met[0]["met"].as_str().unwrap();
    assert_eq!(text(&server.run_with(&["append", "orders", "--if-tail", met], b"four\n").stdout), format!("{met}\n"));
    let says = server.fails(&["append", "orders", "--if-last", &format!("a=b={first}")], b"x\n", 1);
    assert!(
        says.contains("the last record of orders tagged 'a=b' is none, not") && says.contains("--if-none"),
        "{says}"
    );
    assert_eq!(server.run(&["read", "orders", "--from", "0.0"]), "zero\none\ntwo\nfour\n");
    let says = server.fails(&["append", "orders", "--if-tail", "0.0"], "x\n".repeat(5000).as_bytes(), 1);
    assert!(says.contains("4096"), "{says}");

    for (args, word) in [
        (&["append", "orders", "--if-last", "a"][..], "TAG=epoch.counter"),
        (&["append", "orders", "--if-none", "a", "--if-tail", "0.0"], "cannot be used"),
        (&["append", "orders", "--tag", &"x".repeat(65)], "64"),
        (&["tail", "orders", "--since", "soon"], "'soon'"),
        (&["tail", "orders", "--since", "1h", "--now"], "cannot be used"),
        (&["read", "orders", "0.0", "--tag", "a"], "cannot be used"),
    ] {
        let says = server.fails(args, b"", 2);
        assert!(says.contains(word), "{says}");
    }
}

#[test]
fn a_color_is_followed_from_a_time_or_from_now() {
    let Some(folder) = folder(On::Disk) else { return };
    let server = Server::start(folder.path());
    // The node receives it only now, as after a restore.
    let time = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(2);
    let line =
        serde_json::json!({ "number": "1.0", "payload": "long ago", "encoding": "utf-8", "time": time.to_string() });
    append(&server, &line.to_string(), &["--tag", "a", "--input", "json"]);
    assert_eq!(server.run(&["tail", "orders", "--since", "1h"]), "");
    append(&server, "today", &["--tag", "a"]);
    assert_eq!(server.run(&["tail", "orders", "--since", "1h"]), "today\n");
    assert_eq!(server.run(&["tail", "orders", "--since", "1h", "--tag", "a"]), "today\n");
    assert_eq!(server.run(&["tail", "orders", "--since", "3h"]), "long ago\ntoday\n");
    assert_eq!(server.run(&["tail", "orders", "--since", "1970-01-02T00:00:00Z"]), "long ago\ntoday\n");

    let mut follower =
        server.command(&["tail", "orders", "--now", "--tag", "a"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let (told, hears) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || told.send(lines.next().unwrap().unwrap()).unwrap());
    // It is not known when it has begun to listen, so something is said until it hears.
    let heard = loop {
        append(&server, "other", &[]);
        append(&server, "now", &["--tag", "a"]);
        match hears.try_recv() {
            Ok(heard) => break heard,
            Err(error) => assert_eq!(error, std::sync::mpsc::TryRecvError::Empty),
        }
    };
    assert_eq!(heard, "now");
    reader.join().unwrap();
    follower.kill().unwrap();
    follower.wait().unwrap();
}
