//! Processes that start, fail, fill and get stuck say so, and answer meanwhile.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use flexlog_client::Client;
use flexlog_net::{Connect, tcp};
use flexlog_protocol::api::{Hello, Request};
use flexlog_protocol::{ClusterId, Color, SeqNum};
use flexlog_testkit::cluster::{ClusterFile, Plan};
use flexlog_testkit::process::{Guard, Process};
use flexlog_testkit::{On, binary, folder, text};

use super::scrape::{PATIENCE, Port, start, up};

/// A process that need not be ready. It is killed when this is dropped.
struct Running {
    _process: Process,
    port: Port,
}

impl Running {
    fn start(file: &ClusterFile, words: &str) -> Self {
        let (mut command, port) = (Command::new(binary()), Port::free());
        command.args(words.split(' ')).args(["--http", &port.0, "--config"]).arg(&file.path);
        Self { _process: Process::launch(command), port }
    }
}

#[test]
fn each_process_of_a_cluster_says_what_it_lacks_as_others_come_and_go() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let sequencers = &[("root", None), ("leaf-1", Some("root")), ("leaf-2", Some("root"))];
    let settings = "[failover]\ndetect_ms = 3000\nreplica_timeout_ms = 3000\n";
    let plan = Plan { sequencers, with_standby: &["leaf-1"], replicas: 3, is_quic: false, etcd: None, settings };
    let file = plan.write(folder.path());
    let run = |words| Running::start(&file, words);

    let first = run("replica 1 4");
    first.port.until_probe("/ready", 503, &["starting"]);
    first.port.until_probe("/health", 200, &["starting"]);
    assert_eq!(first.port.scrape().values("flexlog_ready"), [0.0]);
    let root = run("sequencer root");
    first.port.until_probe("/ready", 503, &["no_leader"]);
    let body = root.port.until_probe("/ready", 503, &["no_leader"]);
    assert!(body.to_string().contains("position 'root'"), "{body}");

    let (second, third) = (run("replica 2 5"), run("replica 3 6"));
    for replicas in [&second, &third] {
        replicas.port.until_probe("/ready", 503, &["no_leader"]);
    }
    let (leaf, other) = (run("sequencer leaf-1"), run("sequencer leaf-2"));
    leaf.port.until_probe("/ready", 200, &[]);
    let standby = run("sequencer leaf-1 --standby 1");
    for process in [&root, &other, &standby, &first, &second, &third] {
        process.port.until_probe("/ready", 200, &[]);
    }
    let append = || file.run("replica-1", &["append", "a"], "x\n");
    file.run("replica-1", &["color", "create", "a", "--owner", "leaf-1"], "");
    append();
    assert_eq!(first.port.scrape().values("flexlog_appends_total"), [1.0, 0.0], "a series for each of its shards");
    let scrape = standby.port.scrape();
    assert_eq!(
        (scrape.values("flexlog_position_held"), scrape.values("flexlog_failovers_total")),
        (vec![0.0], vec![0.0])
    );
    assert!(scrape.values("flexlog_replica_in_view").is_empty() && scrape.values("flexlog_appends_total").is_empty());

    drop(third);
    append();
    let scrape = leaf.port.until_metrics("a lag", |scrape| {
        scrape.values("flexlog_replica_in_view") == [1.0, 1.0, 0.0]
            && scrape.sum("flexlog_replica_lag_entries{replica=3}") > 0.0
    });
    assert!(scrape.sum("flexlog_view_changes_total") >= 1.0);
    assert_eq!(scrape.values("flexlog_link_up{peer=replica-3}"), [0.0]);
    leaf.port.until_probe("/ready", 200, &["degraded"]);

    // Back without a leader that would take it in.
    drop((standby, leaf));
    first.port.until_probe("/ready", 503, &["no_leader"]);
    let third = run("replica 3 6");
    third.port.until_probe("/ready", 503, &["not_in_view"]);

    let standby = run("sequencer leaf-1 --standby 1");
    let scrape = standby.port.until_metrics("the failover, and the replica back", |scrape| {
        scrape.values("flexlog_replica_in_view") == [1.0; 3] && scrape.sum("flexlog_replica_lag_entries") == 0.0
    });
    assert_eq!((scrape.sum("flexlog_failovers_total"), scrape.sum("flexlog_position_held")), (1.0, 1.0));
    third.port.until_probe("/ready", 200, &[]);

    drop(root);
    first.port.until_probe("/ready", 200, &["metadata_away"]);
    first.port.until_metrics("both without metadata", |scrape| scrape.values("flexlog_metadata_up") == [0.0; 2]);
}

/// Opening a FIFO blocks, so the move to the first SSD file hangs as on a frozen disk. Nothing fails or is full.
#[tokio::test]
async fn a_shard_that_cannot_append_is_not_healthy() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, port) = start(folder.path(), &["--shards", "1", "--replicas", "1", "--area-limit", "25MiB"]);
    let file = folder.path().join("replica-1/ssd/0000000001.ssd.tmp");
    assert!(Command::new("mkfifo").arg(file).status().unwrap().success());
    let check = || Command::new(binary()).args(["status", "--check", "--cluster", &server.address]).output().unwrap();
    assert!(check().status.success());
    let client = Client::builder().append_timeout(Duration::from_secs(3)).connect(&server.address).await.unwrap();
    let log = client.color("fill").await.unwrap();
    for appended in 0.. {
        assert!(appended < 50, "the area never ran out of space");
        if log.append(vec![0; 512 << 10]).await.is_err() {
            break;
        }
    }
    port.until_probe("/ready", 503, &["stalled"]);
    let scrape = port.scrape();
    assert_eq!((scrape.sum("flexlog_problem{reason=stalled}"), scrape.values("flexlog_ready")), (1.0, vec![0.0]));
    let checked = check();
    assert!(!checked.status.success() && text(&checked.stdout).contains("stalled: replica 1"), "{checked:?}");
}

#[test]
fn a_shard_is_stalled_while_it_waits_for_a_member_that_it_cannot_drop() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let sequencers = &[("leaf", None)];
    let plan = Plan { sequencers, with_standby: &[], replicas: 2, is_quic: false, etcd: None, settings: "" };
    let file = plan.write(folder.path());
    let [leaf, _first, second] = ["sequencer leaf", "replica 1", "replica 2"].map(|words| Running::start(&file, words));
    leaf.port.until_probe("/ready", 200, &[]);
    drop(second);
    leaf.port.until_probe("/ready", 503, &["stalled"]);
    assert!(file.run("replica-1", &["status"], "").contains("stalled: its leader cannot reach replica 2"));
    let _second = Running::start(&file, "replica 2");
    leaf.port.until_probe("/ready", 200, &[]);
}

#[tokio::test]
async fn a_full_node_is_not_ready_until_it_is_trimmed() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let (server, port) = start(folder.path(), &["--replicas", "1", "--ssd", "none", "--area-limit", "41MiB"]);
    assert_eq!(port.get("/ready").unwrap().0, 200, "as soon as it has said so");
    let client = Client::builder().append_timeout(Duration::from_secs(5)).connect(&server.address).await.unwrap();
    let (log, mut last) = (client.color("fill").await.unwrap(), None);
    while port.scrape().sum("flexlog_append_refusals_total{reason=full}") == 0.0 {
        last = log.append(vec![0; 512 << 10]).await.ok().or(last);
    }
    let body = port.until_probe("/ready", 503, &["full"]);
    assert!(body["problems"][0]["detail"].as_str().unwrap().contains("trim colors"), "{body}");
    port.until_probe("/health", 200, &["full"]);
    assert_eq!(port.scrape().values("flexlog_storage_full"), [1.0]);
    log.trim(last.unwrap()).await.unwrap();
    port.until_probe("/ready", 200, &[]);
}

/// The thread gets stuck as it would in service: it logs, and nobody reads the log.
#[tokio::test]
async fn a_stuck_thread_fails_the_health_and_not_the_scrape() {
    let Some(folder) = folder(On::Tmpfs) else { return };
    let port = Port::free();
    let mut command = up(folder.path(), &port, &["--shards", "1", "--log-level", "flexlog_node::metrics=debug"]);
    // Not `Process`, which would read the log.
    let mut node = Guard::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
    let mut said = BufReader::new(node.stdout.take().unwrap()).lines();
    let address = said.next().unwrap().unwrap().replace("ready ", "");
    let mut client =
        tcp::Connector::new(address, PATIENCE).connect(&Hello::client(ClusterId::default())).await.unwrap();
    // Each is a line in the log, and together they are more than a pipe holds.
    let subscribe = |id| Request::Subscribe { id, color: Color(1), tag: None, from: SeqNum::MIN, credit: 0 };
    client.sender.send(&mut (1..1000).map(subscribe).collect()).await.unwrap();

    port.until_probe("/health", 503, &["stuck"]);
    let scrape = port.scrape();
    assert_eq!((scrape.sum("flexlog_problem{reason=stuck}"), scrape.values("flexlog_ready")), (1.0, vec![0.0]));
    assert_eq!(scrape.values("flexlog_storage_used_bytes").len(), 6, "what it said last");

    let mut log = node.stderr.take().unwrap();
    std::thread::spawn(move || std::io::copy(&mut log, &mut std::io::sink()));
    port.until_probe("/ready", 200, &[]);
}
