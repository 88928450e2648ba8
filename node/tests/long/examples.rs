//! The examples do what they say, against a cluster of one process.

use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use flexlog_testkit::{On, Server, binary, example, folder};

fn start(server: &Server, name: &str, words: &[&str]) -> Child {
    let mut command = Command::new(example(name));
    command.args(words).env("FLEXLOG_CLUSTER", &server.address).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

fn said(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {errors}", output.status);
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn run(server: &Server, name: &str, words: &[&str]) -> String {
    said(&start(server, name, words).wait_with_output().unwrap())
}

#[test]
fn counter() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let adders: Vec<Child> =
        (1..=8).map(|change| start(&server, "counter", &["visits", &change.to_string()])).collect();
    let mut sums: Vec<i64> =
        adders.into_iter().map(|adder| said(&adder.wait_with_output().unwrap()).trim().parse().unwrap()).collect();
    sums.sort_unstable();
    assert_eq!(sums.last(), Some(&36), "{sums:?}");
    sums.dedup();
    assert_eq!(sums.len(), 8, "each saw the sum as of its own change: {sums:?}");
    assert_eq!(run(&server, "counter", &["visits"]), "36\n");
}

#[test]
fn runtime() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let output = run(&server, "runtime", &["account"]);
    assert_eq!(output.matches("killed after").count(), 16, "{output}");
    assert!(output.ends_with("24 deposits, each once: the balance is 300\n"), "{output}");
    // Its check notices a doubled deposit.
    server.run_with(&["append", "account", "--tag", "deposits"], b"7\n");
    let doubled = start(&server, "runtime", &["account"]).wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&doubled.stderr).contains("a deposit was doubled"), "{doubled:?}");
    // An instance refuses to work from a part of the history.
    for (color, options) in [("trimmed", &[][..]), ("trimmed-tag", &["--tag", "deposits"])] {
        let number = server.run_with(&["append", color, "--tag", "deposits"], b"3\n").stdout;
        server.run(&[&["trim", color, std::str::from_utf8(&number).unwrap().trim()], options].concat());
        let refused = start(&server, "runtime", &[color, "3"]).wait_with_output().unwrap();
        assert!(String::from_utf8_lossy(&refused.stderr).contains("were trimmed"), "{refused:?}");
    }
}

#[test]
fn queue() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let jobs: Vec<String> = (0..40).map(|job| format!("job {job:02}")).collect();
    let put: Vec<&str> = ["put", "mails"].into_iter().chain(jobs.iter().map(String::as_str)).collect();
    run(&server, "queue", &put);
    let workers: Vec<Child> = (0..4).map(|_| start(&server, "queue", &["work", "mails"])).collect();
    let outputs = workers.into_iter().map(|worker| said(&worker.wait_with_output().unwrap()));
    let mut done: Vec<String> = outputs.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>()).collect();
    done.sort_unstable();
    assert_eq!(done, jobs, "each once");
    assert_eq!(run(&server, "queue", &["work", "mails"]), "");
}

#[test]
fn lock() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let names = ["ann", "bob", "cy", "dee"];
    let holders: Vec<Child> =
        names.iter().map(|who| start(&server, "lock", &["printer", who, "1", "2", "3"])).collect();
    holders.into_iter().for_each(|holder| assert!(said(&holder.wait_with_output().unwrap()).contains("holds printer")));
    let text = String::from_utf8(server.run_with(&["read", "printer", "--from", "0.0"], b"").stdout).unwrap();
    let written: Vec<&str> = text.lines().filter(|line| line.contains(": ")).collect();
    assert_eq!(written.len(), 3 * names.len());
    for part in written.chunks(3) {
        let who = part[0].split(':').next().unwrap();
        assert_eq!(part, [format!("{who}: 1"), format!("{who}: 2"), format!("{who}: 3")], "nobody in between: {text}");
    }
}

#[test]
fn map() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    assert_eq!(run(&server, "map", &["ages", "list"]), "");
    for words in [["put", "ann", "41"], ["put", "bob", "7"], ["put", "ann", "42"], ["put", "cy", "1"]] {
        run(&server, "map", &[&["ages"][..], &words].concat());
    }
    run(&server, "map", &["ages", "delete", "cy"]);
    assert_eq!(run(&server, "map", &["ages", "get", "ann"]), "42\n");
    assert!(!start(&server, "map", &["ages", "get", "cy"]).wait_with_output().unwrap().status.success());
    assert_eq!(run(&server, "map", &["ages", "list"]), "ann = 42\nbob = 7\n");
}

#[test]
fn chat() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let server = Server::start(folder.path());
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/chat.sh");
    let path = format!("{}:{}", Path::new(binary()).parent().unwrap().display(), std::env::var("PATH").unwrap());
    let chat = |name: &str, says: &[u8]| {
        let mut command = Command::new(script);
        command.args(["kitchen", name]).env("PATH", &path).env("FLEXLOG_CLUSTER", &server.address);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(says).unwrap();
        said(&child.wait_with_output().unwrap())
    };
    chat("ann", b"who is there?\n");
    chat("bob", b"me\n");
    let all = String::from_utf8(server.run_with(&["read", "kitchen", "--from", "0.0"], b"").stdout).unwrap();
    let wanted =
        ["* ann is here", "ann: who is there?", "* ann has left", "* bob is here", "bob: me", "* bob has left"];
    assert_eq!(all.lines().collect::<Vec<_>>(), wanted);
}
