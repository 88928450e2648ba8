//! Tests of QUIC authentication and of the errors on both sides. The transport conformance suite covers message
//! delivery.

use std::fs;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::PrivateKeyDer;
use time::{Duration as Days, OffsetDateTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use uuid::Uuid;

use super::certificate::{Certificate, Moment};
use super::credentials::Material;
use super::*;
use crate::tls::ALPN;
use crate::tls::verify::Trust;
use flexlog_protocol::api::{Answer, Request, Welcome};
use flexlog_protocol::ids::ClusterId;

const TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const HOSTS: &[&str] = &["localhost", "127.0.0.1", "::1"];
/// The validity period of a valid certificate, in days from now.
pub(crate) const VALID_DAYS: (i64, i64) = (-1, 30);

fn hello() -> Hello {
    Hello::node(ClusterId(Uuid::from_u128(77)))
}

/// A test CA that issues certificates.
pub(crate) struct Ca(pub(crate) CertifiedIssuer<'static, KeyPair>);

impl Ca {
    pub(crate) fn new(name: &str) -> Self {
        Self::valid(name, VALID_DAYS)
    }

    fn valid(name: &str, days: (i64, i64)) -> Self {
        let mut params = params(name, &[], days);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.extended_key_usages.clear();
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub(crate) fn credentials(&self, name: &str) -> Credentials {
        self.issue(name, HOSTS, VALID_DAYS, self)
    }

    /// Issues credentials from this CA for a side that trusts `trusted`.
    pub(crate) fn issue(&self, name: &str, hosts: &[&str], days: (i64, i64), trusted: &Self) -> Credentials {
        let key = KeyPair::generate().unwrap();
        let leaf = params(name, hosts, days).signed_by(&key, &self.0).unwrap().der().clone();
        let own = Certificate::parse(&leaf).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let material = Material { cas: vec![trusted.parsed()], chain: vec![leaf], own, key };
        Credentials::new(material).unwrap()
    }

    fn parsed(&self) -> (CertificateDer<'static>, Certificate) {
        (self.0.der().clone(), Certificate::parse(self.0.der()).unwrap())
    }

    /// Issues credentials as files in `folder`.
    fn write(&self, folder: &Path, name: &str, days: (i64, i64)) {
        let key = KeyPair::generate().unwrap();
        let leaf = params(name, HOSTS, days).signed_by(&key, &self.0).unwrap();
        fs::write(folder.join("ca.pem"), self.0.pem()).unwrap();
        fs::write(folder.join(format!("{name}.pem")), leaf.pem()).unwrap();
        fs::write(folder.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

pub(crate) fn params(name: &str, hosts: &[&str], days: (i64, i64)) -> CertificateParams {
    let mut params = CertificateParams::new(hosts.iter().map(|&host| host.to_owned()).collect::<Vec<_>>()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = OffsetDateTime::now_utc();
    (params.not_before, params.not_after) = (now + Days::days(days.0), now + Days::days(days.1));
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params
}

/// Connects `dialing` to `listening` at `host`, expecting a refusal. Returns the dialer's and the listener's error.
async fn refusal_errors(dialing: Credentials, listening: Credentials, host: &str) -> (String, String) {
    let listener = Listener::bind("127.0.0.1:0", listening).await.unwrap();
    let address = format!("{host}:{}", listener.local_addr().port());
    let accept = async { accept(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap_err() };
    let dial = async { connect_as::<Request, Answer>(&address, &dialing, &hello(), TIMEOUT).await.unwrap_err() };
    let (accepting, dialing) = tokio::join!(accept, dial);
    for (error, whose) in [(&dialing, address.as_str()), (&accepting, "127.0.0.1:")] {
        let ConnectError::Refused { address, .. } = error else { panic!("{error}") };
        assert!(address.starts_with(whose), "{address}");
    }
    (dialing.to_string(), accepting.to_string())
}

/// Asserts that both errors contain all of `expected`, and that the refused side attributes the refusal to its peer.
fn assert_errors_contain(reported: &(String, String), refused_by_dialing: bool, expected: &[&str]) {
    for word in expected {
        assert!(reported.0.contains(word), "the dialing side does not say {word}: {}", reported.0);
        assert!(reported.1.contains(word), "the accepting side does not say {word}: {}", reported.1);
    }
    let other = "the other side refused: the certificate";
    assert_eq!(
        (reported.0.contains(other), reported.1.contains(other)),
        (!refused_by_dialing, refused_by_dialing),
        "{reported:?}"
    );
    for reported in [&reported.0, &reported.1] {
        assert!(!reported.contains("flexlog: ") && !reported.contains("))"), "wrapping is left: {reported}");
    }
}

#[tokio::test]
async fn accepted_peer_has_its_certificate_name() {
    let ca = Ca::new("FlexLog one");
    let listener = Listener::bind("127.0.0.1:0", ca.credentials("node-1")).await.unwrap();
    let address = format!("localhost:{}", listener.local_addr().port());
    for dialing in [hello(), Hello::metadata(hello().cluster), Hello::client(hello().cluster)] {
        let credentials = ca.credentials("node-2");
        let accept = async { accept(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap() };
        let dial = connect_as::<Answer, Request>(&address, &credentials, &dialing, TIMEOUT);
        let (accepted, dialed) = tokio::join!(accept, dial);
        let mut dialed = dialed.unwrap();
        assert_eq!(accepted.hello(), &dialing);
        assert_eq!(accepted.certificate_name(), Some("node-2"));
        assert!(accepted.peer().starts_with("127.0.0.1:"), "{}", accepted.peer());
        assert_eq!((&dialed.hello, &dialed.peer), (&hello(), &address));
        let mut accepted = accepted.into_connection::<Request, Answer>();
        accepted.sender.send(&mut vec![Request::Status { id: 1 }]).await.unwrap();
        let mut got = Vec::new();
        assert!(dialed.receiver.recv(&mut got).await.unwrap());
        assert_eq!(got, [Request::Status { id: 1 }]);
    }
}

/// Messages sent before the connection was dropped still arrive.
#[tokio::test]
async fn messages_sent_before_a_drop_arrive() {
    let ca = Ca::new("FlexLog one");
    let listener = Listener::bind("127.0.0.1:0", ca.credentials("node")).await.unwrap();
    let address = listener.local_addr().to_string();
    let credentials = ca.credentials("client");
    let client = Hello::client(hello().cluster);
    let accept = async { accept_client(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap() };
    let dial = connect_as::<Request, Answer>(&address, &credentials, &client, TIMEOUT);
    let (mut accepted, dialed) = tokio::join!(accept, dial);
    let mut dialed = dialed.unwrap();
    dialed.sender.send(&mut (0..10_000).map(|id| Request::Status { id }).collect()).await.unwrap();
    drop(dialed);
    let mut got = Vec::new();
    while accepted.receiver.recv(&mut got).await.unwrap() {}
    assert!(got.len() == 10_000 && got[9_999] == Request::Status { id: 9_999 });
}

#[tokio::test]
async fn a_node_of_another_ca_is_refused() {
    let (one, two) = (Ca::new("FlexLog one"), Ca::new("FlexLog two"));
    let reported = refusal_errors(one.credentials("a"), two.credentials("b"), "127.0.0.1").await;
    let fingerprint = one.parsed().1.fingerprint;
    assert_errors_contain(
        &reported,
        true,
        &[
            "the certificate 'b' (valid until 20",
            "signed by 'FlexLog two') is not signed by the expected CA 'FlexLog one'",
            &fingerprint,
            "`flexlog cert issue b`",
        ],
    );
    assert!(reported.1.contains("This side presents 'b' (valid until"), "{}", reported.1);
    // A CA that has the same name is another one all the same.
    let same = Ca::new("FlexLog one");
    let reported = refusal_errors(one.credentials("a"), same.credentials("b"), "127.0.0.1").await;
    assert_errors_contain(&reported, true, &["is not signed by the expected CA 'FlexLog one'", &fingerprint]);
}

#[tokio::test]
async fn a_dialing_side_of_another_ca_is_refused() {
    let (one, two) = (Ca::new("FlexLog one"), Ca::new("FlexLog two"));
    let mixed = two.issue("a", HOSTS, VALID_DAYS, &one);
    let reported = refusal_errors(mixed, one.credentials("b"), "127.0.0.1").await;
    assert_errors_contain(
        &reported,
        false,
        &["'a' (valid until", "signed by 'FlexLog two') is not signed by the expected CA 'FlexLog one'"],
    );
}

#[tokio::test]
async fn expired_and_not_yet_valid_certificates_are_refused() {
    let ca = Ca::new("FlexLog one");
    for (days, expected, next) in
        [((-9, -2), "has expired; now it is 20", "issue old --renew"), ((2, 9), "is valid from 20", "set the clocks")]
    {
        let old = || ca.issue("old", HOSTS, days, &ca);
        let until = old().certificate().until.to_string();
        let reported = refusal_errors(old(), ca.credentials("b"), "127.0.0.1").await;
        assert_errors_contain(&reported, false, &["the certificate 'old'", &until, expected, next]);
        let reported = refusal_errors(ca.credentials("a"), old(), "127.0.0.1").await;
        assert_errors_contain(&reported, true, &["the certificate 'old'", &until, expected, next]);
    }
}

#[tokio::test]
async fn a_node_at_an_address_that_is_not_its_own_is_refused() {
    let ca = Ca::new("FlexLog one");
    let elsewhere = || ca.issue("b", &["db1.example", "10.0.0.7"], VALID_DAYS, &ca);
    let reported = refusal_errors(ca.credentials("a"), elsewhere(), "127.0.0.1").await;
    let expected = ["is for the hosts [db1.example, 10.0.0.7]", "the address says 127.0.0.1", "--host 127.0.0.1"];
    assert_errors_contain(&reported, true, &expected);
    let reported = refusal_errors(ca.credentials("a"), elsewhere(), "localhost").await;
    assert_errors_contain(&reported, true, &["the address says localhost", "--host localhost"]);
}

#[tokio::test]
async fn server_only_certificate_is_refused_for_a_client() {
    let ca = Ca::new("FlexLog one");
    let key = KeyPair::generate().unwrap();
    let mut params = params("a", HOSTS, VALID_DAYS);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let leaf = params.signed_by(&key, &ca.0).unwrap().der().clone();
    let own = Certificate::parse(&leaf).unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let half = Credentials::new(Material { cas: vec![ca.parsed()], chain: vec![leaf], own, key }).unwrap();
    let reported = refusal_errors(half, ca.credentials("b"), "127.0.0.1").await;
    assert_errors_contain(&reported, false, &["the certificate 'a'", "is not valid for this end"]);
}

#[tokio::test]
async fn missing_certificate_or_wrong_alpn_is_refused() {
    let ca = Ca::new("FlexLog one");
    let (trust, node) = (Trust::new(&[ca.parsed()]).unwrap(), ca.credentials("b"));
    for (protocol, expected, alert) in [
        (ALPN, "it presents no certificate; expected one signed by the CA 'FlexLog one'", 116_u64),
        (b"h3", "it speaks QUIC, but not FlexLog's protocol", 120),
    ] {
        let listener = Listener::bind("127.0.0.1:0", node.clone()).await.unwrap();
        let tls = rustls::ClientConfig::builder_with_provider(credentials::provider());
        let tls = tls.with_protocol_versions(&[&rustls::version::TLS13]).unwrap().dangerous();
        let mut tls = tls.with_custom_certificate_verifier(trust.clone()).with_no_client_auth();
        tls.alpn_protocols = vec![protocol.to_vec()];
        let tls = QuicClientConfig::try_from(tls).unwrap();
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let config = quinn::ClientConfig::new(Arc::new(tls));
        let dial = async {
            let connecting = endpoint.connect_with(config, listener.local_addr(), "127.0.0.1").unwrap();
            match connecting.await {
                Ok(connection) => connection.closed().await,
                Err(error) => error,
            }
        };
        let accept = async { accept(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap_err() };
        let (closed, error) = tokio::join!(dial, accept);
        assert!(error.to_string().contains(expected), "{error}");
        let ConnectionError::ConnectionClosed(close) = &closed else { panic!("{closed}") };
        assert_eq!(u64::from(close.error_code), 0x100 + alert);
        // The message that a FlexLog client would report.
        let reported = verify::quic_refusal(&closed, Some(node.certificate()), &trust).unwrap();
        let next = if alert == 116 { "`flexlog cert issue NAME`" } else { "check the address" };
        assert!(reported.contains("the other side refused") && reported.contains(next), "{reported}");
    }
}

#[tokio::test]
async fn plain_tcp_at_a_port_for_quic_is_told_so() {
    let ca = Ca::new("FlexLog one");
    let listener = Listener::bind("127.0.0.1:0", ca.credentials("b")).await.unwrap();
    let address = listener.local_addr().to_string();
    let client = Hello::client(hello().cluster);
    let accept = async { accept(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap_err() };
    let dial = async { tcp::connect(&address, &client, TIMEOUT).await.unwrap_err() };
    let (accepting, dialing) = tokio::join!(accept, dial);
    for error in [accepting, dialing] {
        assert!(matches!(error, ConnectError::Refused { .. }), "{error}");
        assert!(error.to_string().contains("the client uses plain TCP, but this port is for QUIC"), "{error}");
    }
    // A TCP client that speaks another protocol.
    let turned_away = async { super::accept(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap_err() };
    let raw = async {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        let mut reported = Vec::new();
        stream.read_to_end(&mut reported).await.unwrap();
        wire::decode_welcome(reported[4..].to_vec().into()).unwrap()
    };
    let (error, reported) = tokio::join!(turned_away, raw);
    assert!(matches!(reported, Welcome::Refused(_)), "{reported:?}");
    assert!(error.to_string().contains("is the other side FlexLog?"), "{error}");
}

#[tokio::test]
async fn ephemeral_port_is_also_free_for_tcp() {
    let credentials = Ca::new("FlexLog one").credentials("b");
    // 500 of about 28,000 ephemeral ports are taken for TCP. Without retries, some of the 200 binds would hit one.
    let mut taken = Vec::new();
    for _ in 0..500 {
        taken.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    for _ in 0..200 {
        let listener = Listener::bind("127.0.0.1:0", credentials.clone()).await.unwrap();
        assert!(listener.tcp_listener.is_some(), "{}", listener.local_addr());
    }
}

#[tokio::test]
#[ignore = "long: waits for a timeout"]
async fn quic_at_a_port_for_tcp_and_at_one_for_nothing_are_told_apart() {
    let credentials = Ca::new("FlexLog one").credentials("a");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let patience = Duration::from_secs(2);
    let hello = hello();
    let dial = || connect_as::<Request, Answer>(&address, &credentials, &hello, patience);
    let error = dial().await.unwrap_err();
    assert!(matches!(error, ConnectError::Refused { .. }), "{error}");
    assert!(error.to_string().contains("answers over TCP but not over QUIC"), "{error}");
    drop(listener);
    let error = dial().await.unwrap_err();
    assert!(matches!(error, ConnectError::Unreachable { .. }), "{error}");
}

#[tokio::test]
async fn silent_peer_times_out() {
    let ca = Ca::new("FlexLog one");
    let listener = Listener::bind("127.0.0.1:0", ca.credentials("b")).await.unwrap();
    let patience = Duration::from_millis(100);
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = client_config(&ca.credentials("a").side()).unwrap();
    let connecting = endpoint.connect_with(silent, listener.local_addr(), "127.0.0.1").unwrap();
    let accept = async { accept(listener.accept().await.unwrap(), &hello(), patience).await.unwrap_err() };
    let (connected, error) = tokio::join!(connecting, accept);
    assert!(matches!(error, ConnectError::TimedOut { after, .. } if after == patience), "{error}");
    let closed = match connected {
        Ok(connection) => connection.closed().await,
        // On a loaded machine, the timeout can expire before the TLS handshake completes.
        Err(error) => error,
    };
    let by_peer = matches!(closed, ConnectionError::ApplicationClosed(_) | ConnectionError::ConnectionClosed(_));
    assert!(by_peer, "{closed}");
}

#[test]
fn moments_are_printed_in_utc() {
    assert_eq!(Moment(1_800_000_000).to_string(), "2027-01-15 08:00 UTC");
}

#[test]
fn files_are_loaded_or_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let at = |file: &str| folder.path().join(file);
    let load = |name: &str| Credentials::load(folder.path(), name);
    let refused = |name: &str, file: &str, expected: &[&str]| {
        let error = load(name).unwrap_err().to_string();
        let path = at(file).display().to_string();
        for word in expected.iter().chain([&path.as_str(), &"`flexlog cert i"]) {
            assert!(error.contains(word), "{word} is not in: {error}");
        }
    };
    let (ca, other) = (Ca::new("FlexLog one"), Ca::new("FlexLog two"));
    refused("a", "ca.pem", &["cannot read", "`flexlog cert init --dir"]);
    ca.write(folder.path(), "a", VALID_DAYS);
    ca.write(folder.path(), "b", VALID_DAYS);
    let loaded = load("a").unwrap();
    assert_eq!(loaded.certificate().name, "a");
    assert_eq!(loaded.certificate().hosts, HOSTS);

    refused("c", "c.pem", &["cannot read", "`flexlog cert issue c --dir"]);
    for name in ["", "ca", "../a", "a/b", ".a", "-a", "ä"] {
        assert!(matches!(load(name), Err(CredentialsError::Name(_))), "{name}");
    }
    fs::remove_file(at("b.key")).unwrap();
    refused("b", "b.key", &["cannot read", "issue b --renew"]);
    fs::copy(at("a.key"), at("b.key")).unwrap();
    refused("b", "b.key", &["is not the key of", "b.pem", "issue b --renew"]);
    fs::write(at("b.key"), "no key").unwrap();
    refused("b", "b.key", &["holds no private key in PEM form", "issue b --renew"]);
    fs::write(at("b.pem"), "no certificate").unwrap();
    refused("b", "b.pem", &["holds no certificate in PEM form"]);
    fs::write(at("b.pem"), "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
    refused("b", "b.pem", &["it is not a valid X.509 certificate"]);

    ca.write(folder.path(), "old", (-9, -2));
    refused("old", "old.pem", &["has expired", "issue old --renew"]);
    ca.write(folder.path(), "early", (2, 9));
    refused("early", "early.pem", &["is valid from"]);
    other.write(folder.path(), "foreign", VALID_DAYS);
    ca.write(folder.path(), "a", VALID_DAYS);
    refused("foreign", "foreign.pem", &["signed by 'FlexLog two') is not signed by the expected CA 'FlexLog one'"]);
    fs::copy(at("a.pem"), at("ca.pem")).unwrap();
    refused("a", "ca.pem", &["'a' is not a CA"]);
    Ca::valid("FlexLog old", (-9, -2)).write(folder.path(), "a", VALID_DAYS);
    refused("a", "ca.pem", &["'FlexLog old' has expired"]);

    // In a bundle, an expired CA does no harm, and vouches for nothing.
    let expired = fs::read_to_string(at("ca.pem")).unwrap();
    ca.write(folder.path(), "b", VALID_DAYS);
    fs::write(at("ca.pem"), expired + &fs::read_to_string(at("ca.pem")).unwrap()).unwrap();
    Credentials::load(folder.path(), "b").unwrap();
    refused("a", "a.pem", &["is not signed by the expected CA 'FlexLog one'"]);
}

#[test]
fn tls_server_presents_the_renewed_certificate() {
    let (ca, folder) = (Ca::new("FlexLog one"), tempfile::tempdir().unwrap());
    ca.write(folder.path(), "node", VALID_DAYS);
    let server = Arc::new(Credentials::load(folder.path(), "node").unwrap().tls_server_config().unwrap());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.parsed().0).unwrap();
    let shown = || {
        let client = rustls::ClientConfig::builder_with_provider(credentials::provider());
        let client = client.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots.clone());
        let client =
            rustls::ClientConnection::new(client.with_no_client_auth().into(), "localhost".try_into().unwrap());
        let (mut client, mut server) = (client.unwrap(), rustls::ServerConnection::new(Arc::clone(&server)).unwrap());
        while client.is_handshaking() {
            let (mut there, mut back) = (Vec::new(), Vec::new());
            client.write_tls(&mut there).unwrap();
            server.read_tls(&mut &there[..]).unwrap();
            server.process_new_packets().unwrap();
            server.write_tls(&mut back).unwrap();
            client.read_tls(&mut &back[..]).unwrap();
            client.process_new_packets().unwrap();
        }
        Certificate::parse(&client.peer_certificates().unwrap()[0]).unwrap().fingerprint
    };
    let before = shown();
    ca.write(folder.path(), "node", (-1, 60));
    assert_ne!(shown(), before);
}

#[tokio::test]
async fn renewed_files_are_used_for_new_connections_once_they_are_whole() {
    let (ca, folder) = (Ca::new("FlexLog one"), tempfile::tempdir().unwrap());
    let folder = folder.path();
    for name in ["node", "client"] {
        ca.write(folder, name, VALID_DAYS);
    }
    let node = Credentials::load(folder, "node").unwrap();
    let client = Credentials::load(folder, "client").unwrap();
    let listener = Listener::bind("127.0.0.1:0", node.clone()).await.unwrap();
    let address = format!("localhost:{}", listener.local_addr().port());
    let connect = async || {
        let accept = async { accept(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap() };
        let dial = async { connect_as::<Request, Answer>(&address, &client, &hello(), TIMEOUT).await.unwrap() };
        tokio::join!(accept, dial)
    };
    let first = connect().await;

    let before = node.certificate().fingerprint.clone();
    let old_key = fs::read(folder.join("node.key")).unwrap();
    ca.write(folder, "node", (-1, 60));
    let new_key = fs::read(folder.join("node.key")).unwrap();
    fs::write(folder.join("node.key"), &old_key).unwrap();
    assert_eq!(node.current().certificate().fingerprint, before, "half of a renewal is none");
    let reported = node.warnings();
    assert!(reported.len() == 1 && reported[0].contains("node.key is not the key of"), "{reported:?}");
    connect().await;

    fs::write(folder.join("node.key"), &new_key).unwrap();
    assert_ne!(node.current().certificate().fingerprint, before);
    assert!(node.warnings().is_empty());
    // After both sides switch to another CA, they still trust each other.
    let other = Ca::new("FlexLog two");
    for name in ["node", "client"] {
        other.write(folder, name, VALID_DAYS);
    }
    assert_eq!(node.current().certificate().issuer, "FlexLog two");
    let second = connect().await;
    drop((first, second));

    // Both keys are there while a renewal is put in place.
    let both = [fs::read(folder.join("client.key")).unwrap(), fs::read(folder.join("node.key")).unwrap()].concat();
    fs::write(folder.join("client.key"), &both).unwrap();
    fs::write(folder.join("node.key"), &both).unwrap();
    Credentials::load(folder, "client").unwrap();
    Credentials::load(folder, "node").unwrap();
}

#[test]
fn a_certificate_is_due_well_before_it_expires() {
    let (ca, folder) = (Ca::valid("FlexLog", (-1, 3000)), tempfile::tempdir().unwrap());
    for (days, is_due) in [((-1, 365), false), ((-300, 29), true), ((-1, 7), false), ((-5, 2), true)] {
        ca.write(folder.path(), "node", days);
        let reported = Credentials::load(folder.path(), "node").unwrap().warnings();
        assert_eq!(reported.len(), usize::from(is_due), "{days:?}: {reported:?}");
        assert!(
            reported.iter().all(|reported| reported.contains("'node'") && reported.contains("cert issue node --renew")),
            "{reported:?}"
        );
    }
}

#[test]
fn a_listener_that_was_restarted_resets_its_earlier_connections() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (folder, ca) = (tempfile::tempdir().unwrap(), Ca::new("one"));
    ca.write(folder.path(), "node", VALID_DAYS);
    let load = || Credentials::load(folder.path(), "node").unwrap();
    let (killed, dialing) = (runtime(), runtime());
    let listener = killed.block_on(Listener::bind("127.0.0.1:0", load())).unwrap();
    let address = listener.local_addr().to_string();
    let (connected, is_connected) = tokio::sync::oneshot::channel();
    let node = std::thread::spawn(move || {
        let accepted = killed.block_on(async {
            let accepted = accept(listener.accept().await.unwrap(), &hello(), TIMEOUT).await.unwrap();
            is_connected.await.unwrap();
            accepted
        });
        // Dropping the runtime first prevents a close frame from being sent.
        drop(killed);
        drop((accepted, listener));
    });
    dialing.block_on(async {
        let mut connection = connect_as::<Request, Answer>(&address, &load(), &hello(), TIMEOUT).await.unwrap();
        connected.send(()).unwrap();
        node.join().unwrap();
        let _restarted = Listener::bind(&address, load()).await.unwrap();
        connection.sender.send(&mut vec![Request::Ping { id: 1 }]).await.unwrap();
        let error = connection.receiver.recv(&mut Vec::new()).await.unwrap_err();
        assert!(matches!(error, NetError::Closed { .. }), "{error}");
    });
}

#[test]
fn a_close_during_the_handshake_is_no_failure() {
    let is_closed = |error_code| {
        let close = quinn::ConnectionClose { error_code, frame_type: None, reason: Bytes::new() };
        matches!(net_error("h:1", &ConnectionError::ConnectionClosed(close)), NetError::Closed { .. })
    };
    assert!(is_closed(quinn::TransportErrorCode::APPLICATION_ERROR));
    assert!(!is_closed(quinn::TransportErrorCode::PROTOCOL_VIOLATION));
}
