//! Where processes serve HTTP.

use std::net::TcpListener;
use std::process::Command;
use std::thread;

use flexlog_testkit::cluster::{ClusterFile, Plan};
use flexlog_testkit::process::Process;
use flexlog_testkit::{binary, free_port};
use rustix::process::Signal;

use super::curl::Curl;
use super::{Node, place, up};

/// One sequencer and two replicas.
pub fn plan(is_quic: bool) -> Plan<'static> {
    Plan { sequencers: &[("leaf", None)], with_standby: &[], replicas: 2, is_quic, etcd: None, settings: "" }
}

/// Starts each process of a cluster by itself.
pub fn processes(file: &ClusterFile) -> Vec<Node> {
    file.make_certificates();
    let start = |name: &String| {
        let mut command = Command::new(binary());
        command.args(["run", name, "--config"]).arg(&file.path);
        // Each is ready only with the others.
        thread::spawn(move || Node::spawn(command).unwrap())
    };
    let starts: Vec<_> = file.names.iter().map(start).collect();
    starts.into_iter().map(|start| start.join().unwrap()).collect()
}

#[test]
fn the_default_gives_way_and_an_address_that_was_asked_for_does_not() {
    let Some(folder) = place() else { return };
    let usual = |port: u16| TcpListener::bind(("127.0.0.1", port + 1000)).ok().map(|taken| (port, taken));
    // Both ports are below those of `free_port`, which could give the usual one to another test while it is not bound.
    let ports = (0..300).map(|offset| 8500 + ((std::process::id() + offset) % 300) as u16);
    let (port, taken) = ports.filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).find_map(usual).unwrap();
    let (own, usual) = (format!("127.0.0.1:{port}"), taken.local_addr().unwrap().to_string());

    let (status, said) = Node::try_up(folder.path(), &["--http", &usual]).err().unwrap();
    assert!(status.code() == Some(1) && said.contains(&format!("cannot serve HTTP on {usual}")), "{said}");
    let node = Node::up(folder.path(), &["--listen", &own]);
    node.post("/v1/colors/a/records", "x").ok();
    let note = format!("is not free, so HTTP is at {}", node.authority());
    assert!(node.stop().contains(&note));

    drop(taken);
    let node = Node::up(folder.path(), &["--listen", &own]);
    assert_eq!(node.authority(), usual);
    assert_eq!(["/", "/metrics", "/health"].map(|path| node.get(path).status), [200; 3]);
    node.stop();

    let without = Process::spawn(up(folder.path(), &["--listen", &own, "--http", "none"]), 2).unwrap();
    assert!(
        without.announcement.contains("\ndata in ") && TcpListener::bind(&usual).is_ok(),
        "{}",
        without.announcement
    );
}

#[test]
fn cluster_up_names_the_port_of_its_first_replica_and_takes_none_of_its_processes() {
    let Some(folder) = place() else { return };
    let mut file = plan(false).write(folder.path());
    // The usual HTTP port of the sequencer is a replica's own.
    let port: u16 = file.addresses[0].rsplit(':').next().unwrap().parse().unwrap();
    let above = format!("127.0.0.1:{}", port + 1000);
    if TcpListener::bind(&above).is_ok() {
        let text = std::fs::read_to_string(&file.path).unwrap().replace(&file.addresses[2], &above);
        std::fs::write(&file.path, text).unwrap();
        file.addresses[2] = above;
    }
    let (mut command, asked) = (file.up(), format!("127.0.0.1:{}", free_port()));
    command.env("FLEXLOG_HTTP", &asked);
    let mut cluster = Process::spawn(command, 6).unwrap();
    let answer = std::panic::catch_unwind(|| Curl::new(&format!("http://{asked}")).post("/v1/colors/a/records", "x"));
    let (status, log) = cluster.end(Signal::TERM);
    assert!(
        status.success() && cluster.announcement.ends_with(&format!("\nhttp {asked}\n")),
        "{} {log}",
        cluster.announcement
    );
    assert!(log.contains("is not free"), "{log}");
    answer.unwrap().number();
}
