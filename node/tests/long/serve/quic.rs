//! A cluster of `serve` nodes over QUIC.

use std::path::Path;

use flexlog_testkit::cluster::make_certificates;
use flexlog_testkit::nodes::{Nodes, Plan};
use flexlog_testkit::{binary, http, outcome, text, turn};

use super::stream::{Stream, client_command};

fn use_certificate(nodes: &Nodes, node: usize, folder: &Path, transport: &str) {
    for (option, file) in [("--cert", "node.pem"), ("--key", "node.key"), ("--ca", "ca.pem")] {
        nodes.add_options(node, &[option, folder.join(file).to_str().unwrap()]);
    }
    nodes.add_options(node, &["--transport", transport, "--access", "open"]);
}

/// Nodes with these transports, whose clients have a node's certificate.
fn launch(folder: &Path, transports: &[&str]) -> Nodes {
    make_certificates(folder, &["node".to_owned()], &[]);
    let client = ["--certs", folder.to_str().unwrap(), "--as", "node"];
    let nodes = Plan::new(transports.len()).zones(&["eu/a", "eu/b", "us"]).client_options(&client).prepare();
    for (node, transport) in transports.iter().enumerate() {
        use_certificate(&nodes, node, folder, transport);
        nodes.restart(node);
    }
    nodes
}

#[test]
fn a_cluster_over_quic_serves_through_crashes_and_a_join() {
    let _turn = turn();
    let certs = tempfile::tempdir().unwrap();
    let nodes = launch(certs.path(), &["quic"; 3]);
    nodes.run(&["cluster", "init", "--timeout", "5m"]);
    nodes.wait_until_settled();
    nodes.run(&["color", "create", "orders", "--owner", "eu"]);

    // Like the layers, these clients have only the CA, and find the transport and the other nodes by themselves.
    let plain = |words: &[&str]| client_command(binary().as_ref(), &nodes.address(0), words);
    let ca = certs.path().join("ca.pem");
    let mut stream = Stream::of(|words| plain(&[words, &["--ca", ca.to_str().unwrap()]].concat()), "orders");
    stream.assert_flows();
    for node in nodes.all() {
        nodes.kill(node);
        stream.assert_flows();
        nodes.restart(node);
        nodes.wait_until_settled();
    }

    let newcomer = nodes.prepare_node(1);
    use_certificate(&nodes, newcomer, certs.path(), "quic");
    nodes.restart(newcomer);
    nodes.wait_until_ready(newcomer);
    nodes.wait_until_balanced();
    nodes.stop(&[0]);
    stream.assert_flows();
    nodes.restart(0);
    nodes.wait_until_settled();

    // The HTTP port of each node dials the other nodes.
    for node in nodes.all() {
        let response = http::request(&nodes.http(node), "POST /v1/colors/orders/records", "", b"by HTTP").unwrap();
        assert!((200..300).contains(&response.status), "{}", text(&response.body));
    }
    assert_eq!(nodes.run(&["read", "orders"]), stream.written + &"by HTTP\n".repeat(4));
    let error = outcome(plain(&["colors"]), "").unwrap_err();
    assert!(error.contains("QUIC"), "{error}");
    nodes.stop_and_compare_stores();
}

#[test]
fn nodes_with_different_transports_say_so() {
    let _turn = turn();
    let certs = tempfile::tempdir().unwrap();
    let nodes = launch(certs.path(), &["quic", "tls"]);
    nodes.wait_for_log(0, "--transport quic");
    nodes.wait_for_log(1, "QUIC");
}
