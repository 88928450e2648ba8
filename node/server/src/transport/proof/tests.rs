use std::fs;
use std::path::Path;

use flexlog_net::{ClientConnection, NodeClaim, NodeConnection};
use flexlog_protocol::ClusterId;
use flexlog_protocol::api::{Answer, Request};
use flexlog_tree_config::level::{BASE_LEVEL, LEVEL};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const SECRET: &str = "the secret of the cluster";
const TIMEOUT: Duration = Duration::from_secs(60);

fn key_in(folder: &Path, secret: &str) -> NodeKey {
    let file = folder.join(secret);
    fs::write(&file, secret).unwrap();
    NodeKey::from_secret_file(&file).unwrap()
}

async fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

async fn connect(address: &str, key: &NodeKey) -> Result<ClientConnection, ConnectError> {
    dial(address, address, &Hello::client(ClusterId::default()), key, TIMEOUT).await
}

/// Accepts any peer. Without a key it answers like 0.1.3.
async fn accept(listener: &TcpListener, key: Option<&NodeKey>) -> (NodeClaim, NodeConnection) {
    let stream = listener.accept().await.unwrap().0;
    let claim = Mutex::new(NodeClaim::None);
    let hello = Hello::node(ClusterId::default());
    let key = key.map(|key| key as &dyn SharedKey);
    let accepted = tcp::accept_shown(stream, &hello, key, TIMEOUT, |_, shown| {
        *claim.lock() = shown.claim;
        None
    });
    let connection = accepted.await.unwrap().into_connection();
    (claim.into_inner(), connection)
}

/// Forwards one frame, and returns it.
async fn forward(from: &mut TcpStream, to: &mut TcpStream) -> Vec<u8> {
    let header = from.read_u32_le().await.unwrap();
    let mut frame = header.to_le_bytes().to_vec();
    from.take(header.into()).read_to_end(&mut frame).await.unwrap();
    to.write_all(&frame).await.unwrap();
    frame
}

async fn exchange(client: &mut ClientConnection, node: &mut NodeConnection) {
    let (mut requests, mut answers) = (Vec::new(), Vec::new());
    client.sender.send(&mut vec![Request::Ping { id: 7 }]).await.unwrap();
    node.receiver.recv(&mut requests).await.unwrap();
    node.sender.send(&mut vec![Answer::Pong { id: 7, holder: false }]).await.unwrap();
    client.receiver.recv(&mut answers).await.unwrap();
    assert_eq!((requests, answers), (vec![Request::Ping { id: 7 }], vec![Answer::Pong { id: 7, holder: false }]));
}

#[tokio::test]
async fn each_side_learns_whether_the_other_has_the_secret() {
    let folder = tempfile::tempdir().unwrap();
    let (key, other) = (key_in(folder.path(), SECRET), key_in(folder.path(), "the secret of another"));
    let (listener, address) = listen().await;
    let (client, (claim, mut node)) = tokio::join!(connect(&address, &key), accept(&listener, Some(&key)));
    assert_eq!(claim, NodeClaim::Key);
    exchange(&mut client.unwrap(), &mut node).await;

    let (client, (claim, _)) = tokio::join!(connect(&address, &key), accept(&listener, Some(&other)));
    assert_eq!(claim, NodeClaim::WrongKey);
    assert!(client.unwrap_err().to_string().contains("the same --secret-file"));
}

#[tokio::test]
async fn a_forwarder_gets_neither_the_secret_nor_the_session_nor_a_proof_to_use_again() {
    let folder = tempfile::tempdir().unwrap();
    let key = key_in(folder.path(), SECRET);
    let ((listener, address), (forwarder, forwarded)) = (listen().await, listen().await);
    let handshake = async {
        let mut near = forwarder.accept().await.unwrap().0;
        let mut far = TcpStream::connect(&address).await.unwrap();
        let mut sent = forward(&mut near, &mut far).await;
        forward(&mut far, &mut near).await;
        sent.extend(forward(&mut near, &mut far).await);
        forward(&mut far, &mut near).await;
        forward(&mut far, &mut near).await;
        (near, far, sent)
    };
    let (client, (claim, mut node), (mut near, mut far, sent)) =
        tokio::join!(connect(&forwarded, &key), accept(&listener, Some(&key)), handshake);
    assert_eq!(claim, NodeClaim::Key);
    assert!(!String::from_utf8_lossy(&sent).contains(SECRET));

    // The nodes understand each other, as through a NAT.
    let mut client = client.unwrap();
    let ((), request) = tokio::join!(exchange(&mut client, &mut node), async {
        let request = forward(&mut near, &mut far).await;
        forward(&mut far, &mut near).await;
        request
    });
    far.write_all(&request).await.unwrap();
    assert!(node.receiver.recv(&mut Vec::new()).await.is_err(), "a frame that the dialer did not send now");

    let mut again = TcpStream::connect(&address).await.unwrap();
    again.write_all(&sent).await.unwrap();
    assert_eq!(accept(&listener, Some(&key)).await.0, NodeClaim::WrongKey);
}

#[tokio::test]
async fn the_secret_is_sent_only_between_an_upgrade_and_its_finalization() {
    let folder = tempfile::tempdir().unwrap();
    let (listener, address) = listen().await;
    let start = |has_cluster| key_in(folder.path(), SECRET).of_process(folder.path(), has_cluster);
    let assert_refused = async |key: &NodeKey| {
        let (client, (claim, _)) = tokio::join!(connect(&address, key), accept(&listener, None));
        assert_eq!(claim, NodeClaim::Keyless);
        assert!(client.unwrap_err().to_string().contains("does not prove"));
    };
    assert_refused(&start(false)).await;

    let upgraded = start(true);
    let second = async {
        accept(&listener, None).await;
        accept(&listener, Some(&upgraded)).await.0
    };
    let (client, claim) = tokio::join!(connect(&address, &upgraded), second);
    assert!(client.is_ok() && claim == NodeClaim::Key);

    upgraded.observe_level(LEVEL);
    upgraded.observe_level(BASE_LEVEL);
    assert_refused(&upgraded).await;
    assert_refused(&start(true)).await;
}

#[tokio::test]
async fn the_previous_release_sees_no_node_without_the_secret() {
    let folder = tempfile::tempdir().unwrap();
    let key = key_in(folder.path(), SECRET).of_process(folder.path(), true);
    let (listener, address) = listen().await;
    let hello = Hello::node(ClusterId::default());
    for (listener_key, first_claim) in [(None, NodeClaim::Keyless), (Some(&key), NodeClaim::Key)] {
        let accepted = async { [accept(&listener, listener_key).await, accept(&listener, Some(&key)).await] };
        let (dialed, accepted) = tokio::join!(dial(&address, &address, &hello, &key, TIMEOUT), accepted);
        let _: ClientConnection = dialed.unwrap();
        let seen = accepted.map(|(claim, connection)| (connection.hello.role, claim));
        assert_eq!(seen, [(Role::Client, first_claim), (Role::Node, NodeClaim::Key)]);
    }
}
