//! Tests of authentication over TLS, and of the choice between TLS and QUIC. The transport conformance suite covers
//! message delivery.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{DistinguishedName, KeyPair};
use tokio::net::TcpListener;

use super::*;
use crate::quic::tests::{Ca, HOSTS, VALID_DAYS, params};
use crate::{ClientConnection, Connect as _, quic};
use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::ids::ClusterId;

const TIMEOUT: Duration = Duration::from_secs(60);

fn hello() -> Hello {
    Hello::node(ClusterId::default())
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

async fn accept(listener: &TcpListener, own: &Credentials) -> Result<Accepted, ConnectError> {
    let (stream, _) = listener.accept().await.unwrap();
    accept_shown(stream, own, &hello(), TIMEOUT, ClientCertificate::Required, |_, _| None).await
}

/// Connects `dialing` to a listener with `listening`, under the name `address`. Returns both sides' outcomes.
async fn pair(
    dialing: &Credentials,
    listening: &Credentials,
    address: &str,
) -> (Result<ClientConnection, ConnectError>, Result<Accepted, ConnectError>) {
    let (listener, via) = listen().await;
    let hello = hello();
    tokio::join!(connect_via(address, &via, dialing, &hello, None, TIMEOUT), accept(&listener, listening))
}

fn refusal<T: std::fmt::Debug>(outcome: Result<T, ConnectError>) -> String {
    let Err(ConnectError::Refused { reason, .. }) = outcome else { panic!("{outcome:?}") };
    reason
}

/// Writes a Kubernetes TLS secret whose certificate has no common name.
fn write_secret(folder: &Path, ca: &Ca, hosts: &[&str], usages: &[ExtendedKeyUsagePurpose]) {
    let key = KeyPair::generate().unwrap();
    let mut params = params("", hosts, VALID_DAYS);
    params.distinguished_name = DistinguishedName::new();
    params.extended_key_usages = usages.to_vec();
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join("tls.crt"), params.signed_by(&key, &ca.0).unwrap().pem()).unwrap();
    fs::write(folder.join("tls.key"), key.serialize_pem()).unwrap();
    fs::write(folder.join("ca.crt"), ca.0.pem()).unwrap();
}

#[tokio::test]
async fn the_certificate_is_verified_for_the_address_and_not_for_the_socket() {
    let ca = Ca::new("one");
    let node = ca.issue("node", &["*.nodes.example"], VALID_DAYS, &ca);
    let (dialed, accepted) = pair(&node, &node, "a.nodes.example:7480/replica-4").await;
    let accepted = accepted.unwrap();
    assert_eq!(dialed.unwrap().peer, "a.nodes.example:7480/replica-4");
    assert_eq!((accepted.server(), accepted.certificate_name()), ("replica-4", Some("node")));

    let (dialed, accepted) = pair(&node, &node, "127.0.0.1:7480").await;
    assert!(refusal(dialed).contains("is for the hosts [*.nodes.example], and the address says 127.0.0.1"));
    assert!(refusal(accepted).contains("here [*.nodes.example]"));
}

#[test]
fn a_certificate_is_expiring_in_its_last_week_or_tenth() {
    let ca = Ca::new("one");
    for (days, expected) in [((-355, 10), false), ((-360, 5), true), ((-5, 5), false), ((-40, 2), true)] {
        assert_eq!(ca.issue("node", HOSTS, days, &ca).is_expiring(), expected, "{days:?}");
    }
}

#[tokio::test]
async fn both_sides_explain_a_refused_certificate() {
    let (one, two) = (Ca::new("one"), Ca::new("two"));
    let node = one.credentials("node");
    for (client, verifier_says, client_says) in [
        (two.issue("a", HOSTS, VALID_DAYS, &one), "is not signed by the expected CA 'one'", "certificates of one CA"),
        (one.issue("a", HOSTS, (-9, -2), &one), "has expired", "`flexlog cert issue a --renew`"),
    ] {
        let (dialed, accepted) = pair(&client, &node, "localhost:1").await;
        let (dialed, accepted) = (refusal(dialed), refusal(accepted));
        assert!(accepted.starts_with("the certificate 'a'") && accepted.contains(verifier_says), "{accepted}");
        assert!(dialed.starts_with("the other side refused") && dialed.contains(client_says), "{dialed}");
    }
}

#[tokio::test]
async fn only_a_server_certificate_with_a_host_is_a_nodes() {
    let (ca, folder) = (Ca::new("one"), tempfile::tempdir().unwrap());
    let node = ca.issue("node", &["db1", "localhost"], VALID_DAYS, &ca);
    for (hosts, usages, is_node) in [
        (&["db2"][..], &[ServerAuth, ClientAuth][..], true),
        (&["10.0.0.7"], &[], true),
        (&["db2"], &[ClientAuth], false),
        (HOSTS, &[ServerAuth, ClientAuth], false),
    ] {
        write_secret(folder.path(), &ca, hosts, usages);
        let peer = Credentials::load(folder.path(), "client").unwrap();
        let accepted = pair(&peer, &node, "db1:1").await.1.unwrap();
        assert_eq!((accepted.certificate_name(), accepted.has_node_certificate()), (Some(hosts[0]), is_node));
    }
    let local = ca.credentials("local");
    assert!(pair(&local, &local, "localhost:1").await.1.unwrap().has_node_certificate());
    let no_host = ca.issue("alice", &[], VALID_DAYS, &ca);
    assert!(!pair(&no_host, &local, "localhost:1").await.1.unwrap().has_node_certificate());
    assert!(local.is_for_node() && !no_host.is_for_node());
}

#[tokio::test]
async fn files_behind_a_swapped_link_are_reloaded() {
    let (old, new, folder) = (Ca::new("old"), Ca::new("new"), tempfile::tempdir().unwrap());
    let at = |name: &str| folder.path().join(name);
    write_secret(&at("1"), &old, HOSTS, &[]);
    write_secret(&at("2"), &new, HOSTS, &[]);
    symlink("1", at("data")).unwrap();
    let node = Credentials::from_files(&at("data/tls.crt"), &at("data/tls.key"), &at("data/ca.crt")).unwrap();
    let client = new.credentials("client");
    assert!(refusal(pair(&client, &node, "localhost:1").await.0).contains("is not signed by the expected CA 'new'"));
    symlink("2", at("next")).unwrap();
    fs::rename(at("next"), at("data")).unwrap();
    pair(&client, &node, "localhost:1").await.0.unwrap();
}

#[tokio::test]
async fn plain_tcp_and_tls_refuse_each_other() {
    let own = Ca::new("one").credentials("node");
    let (listener, address) = listen().await;
    let hello = hello();
    let (dialed, accepted) = tokio::join!(tcp::connect(&address, &hello, TIMEOUT), accept(&listener, &own));
    assert!(refusal(dialed).contains("this port is for TLS") && refusal(accepted).contains("this port is for TLS"));

    let accept_plain = async || tcp::accept(listener.accept().await.unwrap().0, &hello, TIMEOUT).await.unwrap_err();
    let dial = connect_via::<Request, Answer>(&address, &address, &own, &hello, None, TIMEOUT);
    assert!(refusal(tokio::join!(dial, accept_plain()).0).contains("a node without certificates"));
    let connector = Dialer::new(own, TIMEOUT).connector(&*address);
    let dialed = tokio::join!(connector.connect(&hello), accept_plain()).0;
    assert!(refusal(dialed).contains("a node without certificates"));
}

#[tokio::test]
async fn a_client_without_a_certificate_is_accepted_only_where_that_is_optional() {
    let (ca, folder) = (Ca::new("one"), tempfile::tempdir().unwrap());
    write_secret(folder.path(), &ca, HOSTS, &[]);
    let node = ca.credentials("node");
    let (listener, address) = listen().await;
    let authority = Authority::load(&folder.path().join("ca.crt")).unwrap();
    let connector = Dialer::without_certificate(authority, TIMEOUT).connector(address);
    let hello = hello();
    let (dialed, accepted) = tokio::join!(connector.connect(&hello), accept(&listener, &node));
    assert!(refusal(dialed).contains("a certificate is required") && refusal(accepted).contains("no certificate"));
    let lenient = async {
        let (stream, _) = listener.accept().await.unwrap();
        accept_shown(stream, &node, &hello, TIMEOUT, ClientCertificate::Optional, |_, _| None).await.unwrap()
    };
    let (dialed, accepted) = tokio::join!(connector.connect(&hello), lenient);
    dialed.unwrap();
    assert_eq!((accepted.certificate_name(), accepted.has_node_certificate()), (None, false));
}

#[tokio::test]
async fn a_dialer_follows_a_change_of_transport() {
    let ca = Ca::new("one");
    let node = ca.credentials("node");
    let (tls_listener, tls_address) = listen().await;
    let quic_listener = quic::Listener::bind("127.0.0.1:0", node.clone()).await.unwrap();
    let quic_address = format!("{}/root", quic_listener.local_addr());
    let (send, mut accepted) = tokio::sync::mpsc::channel(8);
    tokio::spawn(async move {
        while let Ok(incoming) = quic_listener.accept().await {
            let send = send.clone();
            tokio::spawn(async move {
                if let Ok(accepted) = quic::accept(incoming, &hello(), TIMEOUT).await {
                    send.send(accepted).await.unwrap();
                }
            });
        }
    });
    let dialer = Dialer::new(ca.credentials("client"), TIMEOUT);
    let hello = hello();
    for _ in 0..2 {
        let _connection = dialer.connector(&*quic_address).connect(&hello).await.unwrap();
        assert_eq!(accepted.recv().await.unwrap().server(), "root");
        let connector = dialer.connector(&*tls_address);
        let (dialed, accepted) = tokio::join!(connector.connect(&hello), accept(&tls_listener, &node));
        dialed.unwrap();
        accepted.unwrap();
    }
}

#[tokio::test]
async fn a_closed_port_is_reported_without_waiting_for_quic() {
    // The socket reserves the port without listening. QUIC would give up after its idle timeout, with another error.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let dialer = Dialer::new(Ca::new("one").credentials("client"), TIMEOUT);
    let error = dialer.connector(reserved.local_addr().unwrap().to_string()).connect(&hello()).await.unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
}

#[test]
fn an_accepted_connection_moves_to_another_runtime_with_its_unread_data() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (first, second) = (runtime(), runtime());
    let own = Ca::new("one").credentials("node");
    let (mut dialed, accepted) = first.block_on(async {
        let (dialed, accepted) = pair(&own, &own, "localhost:1").await;
        let (mut dialed, mut accepted) = (dialed.unwrap(), accepted.unwrap());
        dialed.sender.send(&mut vec![Request::Status { id: 1 }]).await.unwrap();
        assert_eq!(accepted.peek().await, Some(Request::Status { id: 1 }));
        dialed.sender.send(&mut vec![Request::Status { id: 2 }]).await.unwrap();
        dialed.sender.finish().await.unwrap();
        (dialed, accepted)
    });
    second.block_on(async {
        let mut moved = accepted.register_here().unwrap().into_connection::<Answer, Request>();
        let mut requests = Vec::new();
        while moved.receiver.recv(&mut requests).await.unwrap() {}
        assert_eq!(requests, [Request::Status { id: 1 }, Request::Status { id: 2 }]);
        moved.sender.send(&mut vec![Answer::Hole { id: 2 }]).await.unwrap();
    });
    let mut answers = Vec::new();
    assert!(first.block_on(dialed.receiver.recv(&mut answers)).unwrap());
    assert_eq!(answers, [Answer::Hole { id: 2 }]);
}
