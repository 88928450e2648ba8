//! Clusters of several processes, as `flexlog cluster up` runs them, over TCP and over QUIC.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use flexlog_testkit::cluster::{Cluster, ClusterFile, Plan};
use flexlog_testkit::{On, assert_contiguous, binary, folder, json_lines, numbers, run, text, turn};
use serde_json::Value;

/// Root, inner and two leaves, each with a shard of one replica.
const PROCESSES: [&str; 6] = ["root", "inner", "leaf-1", "leaf-2", "replica-1", "replica-2"];

/// Writes the file of that cluster.
fn write(folder: &Path, is_quic: bool) -> ClusterFile {
    let sequencers = &[("root", None), ("inner", Some("root")), ("leaf-1", Some("inner")), ("leaf-2", Some("inner"))];
    Plan { sequencers, with_standby: &[], replicas: 1, is_quic, etcd: None, settings: "" }.write(folder)
}

fn change(file: &ClusterFile, from: &str, to: &str) {
    let text = fs::read_to_string(&file.path).unwrap();
    assert!(text.contains(from));
    fs::write(&file.path, text.replace(from, to)).unwrap();
}

fn status_at(file: &ClusterFile, process: &str) -> Value {
    json_lines(&file.run(process, &["status", "--json"], "")).remove(0)
}

/// Starts a process by itself, which must fail with `code`; gives what it says.
fn start_fails(file: &ClusterFile, words: &[&str], code: i32) -> String {
    let mut command = Command::new(binary());
    command.args(words).arg("--config").arg(&file.path);
    let output = run(command, b"");
    assert_eq!(output.status.code(), Some(code), "{words:?}: {}", text(&output.stderr));
    text(&output.stderr)
}

/// Starts the cluster, which must fail; gives what it says.
fn up_fails(file: &ClusterFile) -> String {
    let (status, says) = Cluster::spawn(file.up()).map(drop).unwrap_err();
    assert_eq!(status.code(), Some(1));
    says
}

/// SIGTERM, which must end it and all that it started.
fn stop(cluster: Cluster) {
    let processes = cluster.processes();
    assert_eq!(processes.len(), PROCESSES.len());
    let errors = cluster.stop();
    assert!(!errors.contains("is killed"), "{errors}");
    for process in processes.into_iter().map(|process| process.as_raw_pid()) {
        assert!(!Path::new(&format!("/proc/{process}")).exists(), "process {process} is there still");
    }
}

/// Colors, by the words that create them.
const COLORS: [(&str, &[&str], &str, usize); 4] = [
    ("low", &["--owner", "leaf-2"], "leaf-2", 1),
    ("middle", &["--owner", "inner"], "inner", 1),
    ("high", &["--owner", "root"], "root", 1),
    ("wide", &["--owner", "inner", "--width", "2"], "inner", 2),
];

fn lines(what: &str, count: usize) -> String {
    (0..count).map(|i| format!("{what} {i}\n")).collect()
}

/// The epoch of each position, as its process says.
fn epochs(status: &Value) -> Vec<(String, u64)> {
    let position =
        |position: &Value| (position["name"].as_str().unwrap().to_owned(), position["epoch"].as_u64().unwrap());
    status["positions"].as_array().unwrap().iter().map(position).collect()
}

fn a_tree_serves_and_starts_again(quic: bool) {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), quic);
    file.make_certificates();
    let cluster = Cluster::start(file.up());
    assert!(
        cluster.announcement().starts_with("ready: 4 sequencers, 2 shards, 2 replicas"),
        "{}",
        cluster.announcement()
    );
    assert_eq!(
        cluster.announcement().matches("--certs").count(),
        if quic { 3 } else { 0 },
        "{}",
        cluster.announcement()
    );

    for (color, words, owner, width) in COLORS {
        let created = file.run("replica-1", &[&["color", "create", color, "--json"], words].concat(), "");
        let created = &json_lines(&created)[0];
        assert_eq!(created["owner"], owner, "{color}");
        assert_eq!(created["shards"].as_array().unwrap().len(), width, "{color}");
    }
    for (color, _, _, width) in COLORS {
        let sent = lines(color, 50);
        // Every process knows where a color is.
        let given = numbers(&file.run("root", &["append", color], &sent));
        assert_eq!(given.len(), 50, "{color}");
        let read = file.run("replica-2", &["read", color, "--from", "0.0"], "");
        if width == 1 {
            assert_contiguous(&given, 0);
            assert_eq!(read, sent, "{color}");
        } else {
            // Appends that are open at once may be numbered in another order on different shards.
            let sorted = |text: &str| {
                let mut lines: Vec<&str> = text.lines().collect();
                lines.sort_unstable();
                lines.join("\n")
            };
            assert_eq!(sorted(&read), sorted(&sent), "{color}");
        }
        let last = file.run("leaf-1", &["tail", color, "--last", "1", "--json"], "");
        let last = json_lines(&last).remove(0)["number"].as_str().unwrap().to_owned();
        let (epoch, counter) = *given.iter().max().unwrap();
        assert_eq!(last, format!("{epoch}.{counter}"), "{color}");
    }

    // Every process has the whole tree to tell.
    for process in PROCESSES {
        let said = file.run(process, &["status", "--check"], "");
        assert!(said.lines().all(|line| line.chars().count() <= 100), "{said}");
        assert!(said.contains("6 of 6 answer"), "{said}");
        for (name, address) in
            ["root", "inner", "leaf-1", "leaf-2", "replica 1", "replica 2"].iter().zip(&file.addresses)
        {
            let line = said.lines().find(|line| line.trim_start().starts_with(&format!("{name} "))).unwrap();
            assert!(line.contains(address) && (line.contains("serving") || line.contains("ok;")), "{said}");
        }
        let depth =
            |name: &str| said.lines().find_map(|line| line.find(name).filter(|at| line[..*at].trim().is_empty()));
        assert_eq!(
            ["root ", "inner ", "leaf-1 ", "shard 1 ", "replica 1 "].map(depth),
            [0, 2, 4, 6, 8].map(Some),
            "{said}"
        );
    }
    let status = status_at(&file, "leaf-1");
    assert_eq!(status["healthy"], true, "{status}");
    assert_eq!(status["metadata_away"], Value::Null);
    assert_eq!(status["finalized"], true);
    assert_eq!(status["colors"], 4);
    assert_eq!(status["appends"], 200, "{status}");
    assert!(status["appends_per_s"].is_number(), "{status}");
    let processes = status["processes"].as_array().unwrap();
    let mut names: Vec<_> = processes.iter().map(|process| process["name"].as_str().unwrap()).collect();
    names.sort_unstable();
    assert_eq!(names, ["inner", "leaf-1", "leaf-2", "replica-1", "replica-2", "root"]);
    let leaf = processes.iter().find(|process| process["name"] == "leaf-1").unwrap();
    let linked: Vec<_> = leaf["links"].as_array().unwrap().iter().map(|link| (&link["to"], &link["down"])).collect();
    for to in ["inner", "replica-1"] {
        assert!(linked.contains(&(&Value::from(to), &Value::Null)), "{linked:?}");
    }
    let granted = |status: &Value| -> Vec<(String, u64, u64)> {
        let position = |p: &Value| {
            (p["name"].as_str().unwrap().to_owned(), p["colors"].as_u64().unwrap(), p["granted"].as_u64().unwrap())
        };
        status["positions"].as_array().unwrap().iter().map(position).collect()
    };
    let expected = [("root", 1, 50), ("inner", 2, 100), ("leaf-1", 0, 0), ("leaf-2", 1, 50)];
    assert_eq!(granted(&status), expected.map(|(name, colors, numbers)| (name.to_owned(), colors, numbers)));
    let before = epochs(&status);
    stop(cluster);

    let cluster = Cluster::start(file.up());
    for (color, _, _, width) in COLORS {
        let read = file.run("replica-1", &["read", color, "--from", "0.0"], "");
        assert_eq!(read.lines().count(), 50, "{color}: {read}");
        if width == 1 {
            assert_eq!(read, lines(color, 50), "{color}");
        }
        let given = numbers(&file.run("inner", &["append", color], &lines("more", 5)));
        let old = before.iter().map(|(_, epoch)| *epoch).max().unwrap();
        assert!(given.iter().all(|(epoch, _)| u64::from(*epoch) > old), "{color}: {given:?} after {before:?}");
        let read = file.run("root", &["read", color, "--from", "0.0"], "");
        assert_eq!(read.lines().count(), 55, "{color}: {read}");
    }
    for ((name, before), (same, after)) in before.iter().zip(epochs(&status_at(&file, "root"))) {
        assert_eq!(*name, same);
        assert!(after > *before, "{name}: {after} after {before}");
    }
    stop(cluster);
}

#[test]
fn a_tree_serves_and_starts_again_over_tcp() {
    a_tree_serves_and_starts_again(false);
}

#[cfg(feature = "quic")]
#[test]
fn a_tree_serves_and_starts_again_over_quic() {
    a_tree_serves_and_starts_again(true);
}

#[test]
fn a_status_says_who_is_away() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), false);
    let cluster = Cluster::start(file.up());
    file.run("root", &["append", "orders"], "one\n");
    // The replica is that of the second shard.
    for name in ["replica-2", "root"] {
        rustix::process::kill_process(cluster.pid(name), rustix::process::Signal::KILL).unwrap();
    }
    // A process that is killed may hold its port for a moment longer; then its silence is what is told.
    let said = file.run("leaf-1", &["status"], "");
    assert!(said.lines().all(|line| line.chars().count() <= 100), "{said}");
    assert!(said.contains("4 of 6 answer"), "{said}");
    for name in ["root", "replica 2"] {
        let line = said.lines().find(|line| line.trim_start().starts_with(&format!("{name} "))).unwrap();
        assert!(line.contains("away"), "{said}");
    }
    // The root kept the metadata.
    assert!(said.contains("metadata   away: "), "{said}");
    let output = run(file.at("leaf-1", &["status", "--check", "--json"]), b"");
    assert_eq!(output.status.code(), Some(1));
    let status = json_lines(&text(&output.stdout)).remove(0);
    assert_eq!(status["healthy"], false);
    assert!(status["positions"][0]["away"].is_string(), "{status}");
    assert_eq!(status["positions"].as_array().unwrap().len(), 4);
    assert!(status["shards"][1]["replicas"][0]["away"].is_string(), "{status}");
    assert_eq!(status["shards"][0]["state"], "serving", "{status}");
    drop(cluster);
}

#[test]
fn narrow_and_wide_colors_are_compacted() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), false);
    let cluster = Cluster::start(file.up());
    for (color, width) in [("narrow", "1"), ("wide", "2")] {
        file.run("root", &["color", "create", color, "--width", width, "--compact"], "");
        for line in ["a=1\n", "b=2\n", "a=3\n"] {
            file.run("root", &["append", color, "--key-separator", "="], line);
        }
        flexlog_testkit::wait::until("the compaction", || file.run("root", &["read", color], "") == "2\n3\n");
    }
    stop(cluster);
}

#[test]
fn a_retention_that_is_set_at_any_process_is_kept_to() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), false);
    let cluster = Cluster::start(file.up());
    for color in ["short", "long"] {
        file.run("root", &["color", "create", color, "--owner", "leaf-2"], "");
    }
    let number = |color: &str| file.run("root", &["append", color], "one\n").trim_end().to_owned();
    let [short, long] = ["short", "long"].map(number);
    // Neither leads nor holds the color's shard.
    file.run("leaf-1", &["color", "set", "short", "--max-age", "1s"], "");
    let start = std::time::Instant::now();
    loop {
        let output = run(file.at("replica-1", &["read", "short", &short]), b"");
        if text(&output.stderr).contains("Trimmed") {
            break;
        }
        assert!(output.status.success() && start.elapsed().as_secs() < 60, "{}", text(&output.stderr));
    }
    assert_eq!(file.run("replica-2", &["read", "long", &long], ""), "one\n");
    stop(cluster);
}

#[test]
fn tags_conditions_and_times_go_through_the_tree() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), false);
    let cluster = Cluster::start(file.up());
    file.run("root", &["color", "create", "wide", "--width", "2"], "");
    for color in ["narrow", "wide"] {
        file.run("leaf-1", &["append", color, "--tag", "old"], &lines("old", 20));
        file.run("leaf-2", &["append", color], &lines("other", 20));
        let mut read: Vec<String> =
            file.run("root", &["read", color, "--tag", "old"], "").lines().map(str::to_owned).collect();
        read.sort_unstable();
        let mut expected: Vec<String> = lines("old", 20).lines().map(str::to_owned).collect();
        expected.sort_unstable();
        assert_eq!(read, expected, "{color}");
        let listed = json_lines(&file.run("root", &["colors", "--json"], ""));
        let tail = listed.iter().find(|line| line["name"] == color).unwrap()["tail"].as_str().unwrap().to_owned();
        let next = ["append", color, "--if-tail", &tail];
        assert_eq!(file.run("replica-1", &next, "next"), format!("{tail}\n"));
        let late = run(file.at("replica-2", &next), b"late");
        assert!(text(&late.stderr).contains("nothing was appended: the next number of"), "{}", text(&late.stderr));
        assert_eq!(file.run("root", &["read", color, "--from", &tail], ""), "next\n");
    }
    for words in [&["append", "wide", "--if-none", "new"][..], &["trim", "wide", "0.0", "--tag", "old"]] {
        let refused = run(file.at("root", words), b"new");
        assert_eq!(refused.status.code(), Some(1));
        assert!(text(&refused.stderr).contains(" shard"), "{}", text(&refused.stderr));
    }
    for color in ["narrow", "wide"] {
        let before = jiff::Timestamp::now().to_string();
        file.run("root", &["append", color], "new");
        assert_eq!(
            file.run("root", &["tail", color, "--since", &before], ""),
            "new
",
            "{color}"
        );
        assert_eq!(file.run("root", &["tail", color, "--since", "3h"], "").lines().count(), 42, "{color}");
    }
    stop(cluster);
}

#[test]
fn what_cannot_start_says_why() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), false);
    let says = start_fails(&file, &["sequencer", "nobody"], 1);
    assert!(says.contains("'nobody'") && says.contains("root, inner, leaf-1, leaf-2"), "{says}");
    let says = start_fails(&file, &["replica", "7"], 1);
    assert!(says.contains("replica 7") && says.contains("1, 2"), "{says}");

    let taken = TcpListener::bind(&file.addresses[0]).unwrap();
    let says = start_fails(&file, &["sequencer", "root"], 1);
    assert!(says.contains(&file.addresses[0]) && says.contains("cluster.toml"), "{says}");
    let says = up_fails(&file);
    assert!(says.contains("root: ") && says.contains(&file.addresses[0]), "{says}");
    drop(taken);

    stop(Cluster::start(file.up()));
    change(&file, "leaf = \"leaf-1\"", "leaf = \"leaf-3\"");
    change(&file, "leaf = \"leaf-2\"", "leaf = \"leaf-1\"");
    change(&file, "leaf = \"leaf-3\"", "leaf = \"leaf-2\"");
    let says = start_fails(&file, &["sequencer", "root"], 1);
    assert!(says.contains("shard 2") && says.contains("'leaf-2'") && says.contains("line "), "{says}");
    change(&file, "name = \"leaf-2\"", "name = \"other\"");
    change(&file, "leaf = \"leaf-2\"", "leaf = \"other\"");
    let says = start_fails(&file, &["sequencer", "root"], 1);
    assert!(says.contains("sequencer 'other'") && says.contains("sequencer 'leaf-2'"), "{says}");
}

#[test]
fn a_position_tells_a_client_that_it_has_no_records() {
    use flexlog_net::{Connect as _, tcp};
    use flexlog_protocol::api::{Answer, Failure, Hello, Request};

    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), false);
    let cluster = Cluster::start(file.up());
    let created = file.run("root", &["color", "create", "orders", "--json"], "");
    let color = flexlog_protocol::Color(json_lines(&created)[0]["id"].as_u64().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connector = tcp::Connector::new(&file.addresses[2], std::time::Duration::from_secs(5));
        let mut connection = connector.connect(&Hello::client(Default::default())).await.unwrap();
        connection.sender.send(&mut vec![Request::Tail { id: 7, color }]).await.unwrap();
        let mut answers = Vec::new();
        assert!(connection.receiver.recv(&mut answers).await.unwrap());
        assert!(matches!(&answers[..], [Answer::Failed { id: 7, why: Failure::NotReady(_), .. }]), "{answers:?}");
    });
    assert!(file.run("leaf-1", &["status", "--check"], "").contains("6 of 6 answer"));
    stop(cluster);
}

#[cfg(feature = "quic")]
#[test]
fn a_certificate_that_is_missing_is_named() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let file = write(folder.path(), true);
    let certificates = file.certificates.clone().unwrap();
    let says = up_fails(&file);
    assert!(says.contains("ca.pem") && says.contains("`flexlog cert init --dir "), "{says}");
    file.make_certificates();
    for name in ["inner", "replica-2"] {
        fs::remove_file(certificates.join(format!("{name}.pem"))).unwrap();
        fs::remove_file(certificates.join(format!("{name}.key"))).unwrap();
    }
    let says = up_fails(&file);
    assert!(says.contains("inner.pem") && says.contains("`flexlog cert issue inner replica-2 --dir "), "{says}");
    let says = start_fails(&file, &["sequencer", "inner"], 1);
    assert!(says.contains("inner.pem") && says.contains("`flexlog cert issue inner --dir "), "{says}");

    fs::remove_file(certificates.join("client.pem")).unwrap();
    let output = run(file.at("root", &["status"]), b"");
    assert_eq!(output.status.code(), Some(1));
    let says = text(&output.stderr);
    assert!(says.contains("client.pem") && says.contains("`flexlog cert issue client --dir "), "{says}");
}

#[cfg(feature = "quic")]
#[test]
fn a_client_without_certificates_is_told_the_option() {
    let _turn = turn();
    let Some(folder) = folder(On::Tmpfs) else { return };
    let mut file = write(folder.path(), true);
    file.make_certificates();
    let cluster = Cluster::start(file.up());
    // Any name will do that the CA has signed.
    assert!(file.run("root", &["status", "--as", "replica-1"], "").contains("6 of 6 answer"));
    let certificates = file.certificates.take();
    let output = run(file.at("root", &["status"]), b"");
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("--certs"), "{}", text(&output.stderr));
    file.certificates = certificates;
    stop(cluster);
}
