//! The conformance suite for all transports, and tests of failures specific to byte streams.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use uuid::Uuid;

use super::*;
use flexlog_protocol::api::{AppendRequest, Welcome};
use flexlog_protocol::ids::{ClusterId, Color, ReplicaId, SessionId, ShardId, Token};
use flexlog_protocol::limits::MAX_FRAME_BYTES;
use flexlog_protocol::record::{Append, Record};
use flexlog_protocol::wire;

const TIMEOUT: Duration = Duration::from_secs(10);

fn cluster() -> ClusterId {
    ClusterId(Uuid::from_u128(77))
}

/// A connector and the connections that its listener accepts, for any transport.
struct Fixture {
    connector: Box<dyn Connect>,
    accepted: mpsc::Receiver<Result<NodeConnection, ConnectError>>,
}

impl Fixture {
    async fn tcp() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (send, accepted) = mpsc::channel(8);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let accepted = tcp::accept_client(stream, &Hello::node(cluster()), TIMEOUT).await;
                if send.send(accepted).await.is_err() {
                    return;
                }
            }
        });
        Self { connector: Box::new(tcp::Connector::new(address, TIMEOUT)), accepted }
    }

    async fn shared_memory() -> Self {
        /// Also holds the port, and so the name.
        struct Connector(TcpListener);

        #[async_trait]
        impl Connect for Connector {
            async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
                let mut halves = shm::dial(&self.address(), &self.address()).await.unwrap();
                let theirs = halves.dial(hello, None).await?;
                Ok(halves.connection(theirs))
            }

            fn address(&self) -> String {
                self.0.local_addr().unwrap().to_string()
            }
        }

        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listener = shm::listen(port.local_addr().unwrap()).unwrap();
        let (send, accepted) = mpsc::channel(8);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let accepted = shm::accept_shown(socket, &Hello::node(cluster()), None, TIMEOUT, |theirs, _| {
                    wire::not_a_client(theirs)
                })
                .await;
                if send.send(accepted.map(Accepted::into_connection)).await.is_err() {
                    return;
                }
            }
        });
        Self { connector: Box::new(Connector(port)), accepted }
    }

    #[cfg(feature = "quic")]
    async fn quic() -> Self {
        let ca = quic::tests::Ca::new("FlexLog test");
        let listener = quic::Listener::bind("127.0.0.1:0", ca.credentials("node")).await.unwrap();
        let address = listener.local_addr().to_string();
        let (send, accepted) = mpsc::channel(8);
        tokio::spawn(async move {
            while let Ok(incoming) = listener.accept().await {
                let accepted = quic::accept_client(incoming, &Hello::node(cluster()), TIMEOUT).await;
                if send.send(accepted).await.is_err() {
                    return;
                }
            }
        });
        Self { connector: Box::new(quic::Connector::new(address, ca.credentials("client"), TIMEOUT)), accepted }
    }

    #[cfg(feature = "quic")]
    async fn tls() -> Self {
        let ca = quic::tests::Ca::new("FlexLog test");
        let node = ca.credentials("node");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (send, accepted) = mpsc::channel(8);
        tokio::spawn(async move {
            let hello = Hello::node(cluster());
            while let Ok((stream, _)) = listener.accept().await {
                let judge = |theirs: &Hello, _: Shown<'_>| wire::not_a_client(theirs);
                let required = tls::ClientCertificate::Required;
                let accepted = tls::accept_shown(stream, &node, &hello, TIMEOUT, required, judge).await;
                if send.send(accepted.map(Accepted::into_connection)).await.is_err() {
                    return;
                }
            }
        });
        Self { connector: Box::new(tls::Dialer::new(ca.credentials("client"), TIMEOUT).connector(address)), accepted }
    }

    fn in_process() -> Self {
        let (connector, mut listener) = in_process::listen("a node in this process", Hello::node(cluster()));
        let (send, accepted) = mpsc::channel(8);
        tokio::spawn(async move {
            while let Some(connection) = listener.accept().await {
                if send.send(Ok(connection)).await.is_err() {
                    return;
                }
            }
        });
        Self { connector: Box::new(connector), accepted }
    }

    async fn pair(&mut self) -> (ClientConnection, NodeConnection) {
        let client = self.connector.connect(&Hello::client(ClusterId::default())).await.unwrap();
        let node = self.accepted.recv().await.unwrap().unwrap();
        (client, node)
    }
}

fn append(bytes: usize) -> Request {
    let token = Token { shard: ShardId(0), session: SessionId::default(), seq: 1 };
    let record = Record::new(vec![9; bytes]).unwrap();
    let append = Append::new(token, Color(1), None, vec![record]).unwrap();
    Request::Append(Arc::new(AppendRequest {
        shard: token.shard,
        session: token.session,
        low: 1,
        members: vec![ReplicaId(1)],
        appends: vec![Arc::new(append)],
    }))
}

async fn recv_exactly<M>(receiver: &mut dyn Receiver<M>, count: usize) -> Vec<M> {
    let mut messages = Vec::new();
    while messages.len() < count {
        assert!(receiver.recv(&mut messages).await.unwrap());
    }
    messages
}

async fn hellos_are_exchanged_and_checked(mut fixture: Fixture) {
    let (client, node) = fixture.pair().await;
    assert_eq!(client.hello, Hello::node(cluster()));
    assert_eq!(node.hello, Hello::client(ClusterId::default()));
    assert_eq!(client.peer, fixture.connector.address());
    let versions = format!("speaks version 99 of the protocol, this node speaks {}", wire::VERSION);
    for (hello, expected) in [
        (Hello { version: 99, ..Hello::client(cluster()) }, versions.as_str()),
        (Hello::client(ClusterId(Uuid::from_u128(78))), "is of cluster"),
        (Hello::node(cluster()), "both sides are nodes"),
    ] {
        let error = fixture.connector.connect(&hello).await.unwrap_err();
        let ConnectError::Refused { address, reason } = error else { panic!("{error}") };
        assert_eq!(address, fixture.connector.address());
        assert!(reason.contains(expected), "{reason}");
    }
}

async fn messages_arrive_in_order_both_ways_at_once(mut fixture: Fixture) {
    let (mut client, mut node) = fixture.pair().await;
    // Far more than any buffer or channel takes: each side must be able to read while it writes.
    let (count, batch) = (60_000_u64, 500);
    let requests = async {
        for from in (0..count).step_by(batch) {
            let mut batch = (from..from + batch as u64).map(|id| Request::Status { id }).collect();
            client.sender.send(&mut batch).await.unwrap();
            assert!(batch.is_empty());
        }
    };
    let echo = async {
        let (mut requests, mut answers) = (Vec::new(), Vec::new());
        let mut seen = 0;
        while seen < count {
            assert!(node.receiver.recv(&mut requests).await.unwrap());
            for request in requests.drain(..) {
                assert_eq!(request, Request::Status { id: seen });
                answers.push(Answer::Hole { id: seen });
                seen += 1;
            }
            node.sender.send(&mut answers).await.unwrap();
        }
    };
    let answers = async {
        let answers = recv_exactly(&mut *client.receiver, count as usize).await;
        assert!(answers.iter().zip(0..).all(|(answer, id)| *answer == Answer::Hole { id }));
    };
    tokio::join!(requests, echo, answers);
}

async fn large_messages_arrive_whole(mut fixture: Fixture) {
    let (mut client, mut node) = fixture.pair().await;
    let sent: Vec<_> = [1, 70_000, 1 << 20, 300_000, 0].into_iter().map(append).collect();
    let mut batch = sent.clone();
    let (send_result, got) =
        tokio::join!(client.sender.send(&mut batch), recv_exactly(&mut *node.receiver, sent.len()));
    send_result.unwrap();
    assert_eq!(got, sent);
}

async fn dropped_calls_lose_nothing(mut fixture: Fixture) {
    let (mut client, mut node) = fixture.pair().await;
    // A send that cannot finish, because the peer does not read, and is dropped.
    let mut batch: Vec<_> = (0..20_000).map(|_| append(1000)).collect();
    let mut sending = Box::pin(client.sender.send(&mut batch));
    let polled = std::future::poll_fn(|context| std::task::Poll::Ready(sending.as_mut().poll(context))).await;
    assert!(polled.is_pending());
    drop(sending);
    assert!(batch.is_empty());
    // A receive that is cancelled before anything has arrived.
    let mut answers = Vec::new();
    {
        let mut waiting = Box::pin(client.receiver.recv(&mut answers));
        let polled = std::future::poll_fn(|context| std::task::Poll::Ready(waiting.as_mut().poll(context))).await;
        assert!(polled.is_pending());
    }
    node.sender.send(&mut vec![Answer::Hole { id: 1 }]).await.unwrap();
    assert!(client.receiver.recv(&mut answers).await.unwrap());
    assert_eq!(answers, [Answer::Hole { id: 1 }]);
    let mut last = vec![Request::Status { id: 5 }];
    let (sent, got) = tokio::join!(client.sender.send(&mut last), recv_exactly(&mut *node.receiver, 20_001));
    sent.unwrap();
    assert!(got[..20_000].iter().all(|request| *request == append(1000)));
    assert_eq!(got[20_000], Request::Status { id: 5 });
}

async fn disconnect_is_detected(mut fixture: Fixture) {
    let (mut client, node) = fixture.pair().await;
    drop(node);
    assert!(!matches!(client.receiver.recv(&mut Vec::new()).await, Ok(true)));
    let gone = async { while client.sender.send(&mut vec![Request::Status { id: 1 }]).await.is_ok() {} };
    tokio::time::timeout(TIMEOUT, gone).await.unwrap();
    // And the other way round.
    let (client, mut node) = fixture.pair().await;
    drop(client);
    assert!(!matches!(node.receiver.recv(&mut Vec::new()).await, Ok(true)));
}

async fn close_delivers_its_reason(mut fixture: Fixture) {
    let (mut client, mut node) = fixture.pair().await;
    // Unread requests must not cost the client the reason.
    client.sender.send(&mut (0..500).map(|id| Request::Status { id }).collect()).await.unwrap();
    let closing = tokio::spawn(async move {
        close(&mut *node.sender, &mut *node.receiver, "the node is stopping".to_owned()).await;
    });
    let mut answers = Vec::new();
    assert!(client.receiver.recv(&mut answers).await.unwrap());
    assert_eq!(answers, [Answer::Closing { reason: "the node is stopping".to_owned() }]);
    assert!(!client.receiver.recv(&mut answers).await.unwrap());
    drop(client);
    closing.await.unwrap();
}

#[tokio::test]
async fn a_client_of_0_1_2_is_refused_with_the_upgrade_step() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    // Its oldest version, its role, its newest version and its capabilities.
    stream.write_all(&[10, 0, 0, 0, 8, 5, 24, 1, 32, 8, 56, 0xdf, 0xa1, 0x4c]).await.unwrap();
    stream.shutdown().await.unwrap();
    let accepted = tcp::accept(listener.accept().await.unwrap().0, &Hello::node(cluster()), TIMEOUT).await;
    assert!(matches!(accepted, Err(ConnectError::Refused { .. })));
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    let welcome = wire::decode_welcome(response.split_off(wire::HEADER_BYTES).into()).unwrap();
    assert!(matches!(&welcome, Welcome::Refused(why) if why.contains("upgrade the client")), "{welcome:?}");
}

macro_rules! conformance {
    ($($name:ident),* $(,)?) => {
        mod over_tcp {
            $(#[tokio::test]
            async fn $name() {
                super::$name(super::Fixture::tcp().await).await;
            })*
        }
        #[cfg(feature = "quic")]
        mod over_quic {
            $(#[tokio::test]
            async fn $name() {
                super::$name(super::Fixture::quic().await).await;
            })*
        }
        #[cfg(feature = "quic")]
        mod over_tls {
            $(#[tokio::test]
            async fn $name() {
                super::$name(super::Fixture::tls().await).await;
            })*
        }
        mod over_shared_memory {
            $(#[tokio::test]
            async fn $name() {
                super::$name(super::Fixture::shared_memory().await).await;
            })*
        }
        mod over_channels {
            $(#[tokio::test]
            async fn $name() {
                super::$name(super::Fixture::in_process()).await;
            })*
        }
    };
}

conformance!(
    hellos_are_exchanged_and_checked,
    messages_arrive_in_order_both_ways_at_once,
    large_messages_arrive_whole,
    dropped_calls_lose_nothing,
    disconnect_is_detected,
    close_delivers_its_reason,
);

/// A raw socket to a node that has accepted it, the handshake done.
async fn raw(fixture: &mut Fixture) -> (TcpStream, NodeConnection) {
    let mut stream = TcpStream::connect(fixture.connector.address()).await.unwrap();
    let mut out = bytes::BytesMut::new();
    wire::encode_hello(&Hello::client(cluster()), &mut out);
    stream.write_all(&out).await.unwrap();
    let node = fixture.accepted.recv().await.unwrap().unwrap();
    let mut header = [0; 4];
    stream.read_exact(&mut header).await.unwrap();
    let mut welcome = vec![0; u32::from_le_bytes(header) as usize];
    stream.read_exact(&mut welcome).await.unwrap();
    assert_eq!(wire::decode_welcome(welcome.into()).unwrap(), Welcome::Accepted(Hello::node(cluster())));
    (stream, node)
}

/// Sends `bytes`, and ends the stream if `end` is set. Returns the node's error and the reason sent to the client.
async fn send_invalid(bytes: &[u8], end: bool) -> (WireError, String) {
    let mut fixture = Fixture::tcp().await;
    let (mut stream, mut node) = raw(&mut fixture).await;
    stream.write_all(bytes).await.unwrap();
    if end {
        stream.shutdown().await.unwrap();
    }
    let error = node.receiver.recv(&mut Vec::new()).await.unwrap_err();
    let reason = error.to_string();
    let NetError::Wire { source, .. } = error else { panic!("{error}") };
    let closing = tokio::spawn(async move { close(&mut *node.sender, &mut *node.receiver, reason).await });
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    drop(stream);
    closing.await.unwrap();
    let mut answers = Vec::new();
    <Answer as wire::Message>::decode(response[4..].to_vec().into(), &mut answers).unwrap();
    let [Answer::Closing { reason }] = answers.as_slice() else { panic!("{answers:?}") };
    (source, reason.clone())
}

#[tokio::test]
async fn protocol_violations_close_the_connection_with_a_reason() {
    let (error, reason) = send_invalid(b"GET / HTTP/1.1\r\n\r\n", false).await;
    assert!(matches!(error, WireError::FrameTooLarge { .. }));
    assert!(reason.contains("is the other side FlexLog?"), "{reason}");
    let too_large = (MAX_FRAME_BYTES as u32 + 1).to_le_bytes();
    assert!(matches!(send_invalid(&too_large, false).await.0, WireError::FrameTooLarge { .. }));
    assert_eq!(send_invalid(&[10, 0, 0, 0, 1, 2], true).await.0, WireError::Truncated { got: 6, want: 14 });
    assert_eq!(send_invalid(&[10, 0], true).await.0, WireError::Truncated { got: 2, want: 4 });
    let (error, reason) = send_invalid(&[3, 0, 0, 0, 0xff, 0xff, 0xff], false).await;
    assert!(matches!(error, WireError::Malformed(_)));
    assert!(reason.contains("malformed"), "{reason}");
}

#[tokio::test]
async fn other_protocols_are_refused_during_the_handshake() {
    let mut fixture = Fixture::tcp().await;
    // A peer whose first frame exceeds the handshake's size limit.
    let mut stream = TcpStream::connect(fixture.connector.address()).await.unwrap();
    stream.write_all(b"SSH-2.0-OpenSSH\r\n").await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    let Welcome::Refused(reason) = wire::decode_welcome(response[4..].to_vec().into()).unwrap() else { panic!() };
    assert!(reason.contains("is the other side FlexLog?"), "{reason}");
    drop(stream);
    assert!(matches!(fixture.accepted.recv().await.unwrap(), Err(ConnectError::Broken(NetError::Wire { .. }))));
    // A peer that disconnects without sending anything.
    drop(TcpStream::connect(fixture.connector.address()).await.unwrap());
    assert!(matches!(fixture.accepted.recv().await.unwrap(), Err(ConnectError::Broken(NetError::Closed { .. }))));
}

/// The accepting side chooses the message types after it has learned the peer's role.
#[tokio::test]
async fn message_types_depend_on_the_role() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    for hello in [Hello::node(cluster()), Hello::metadata(cluster())] {
        let accept = async {
            let (stream, _) = listener.accept().await.unwrap();
            let accepted = tcp::accept(stream, &Hello::node(cluster()), TIMEOUT).await.unwrap();
            assert_eq!((accepted.hello(), accepted.certificate_name()), (&hello, None));
            assert!(accepted.peer().starts_with("127.0.0.1:"));
            // Any pair of message types works; this is the client's pair, reversed.
            accepted.into_connection::<Request, Answer>()
        };
        let dial = async { tcp::connect_as::<Answer, Request>(&address, &hello, TIMEOUT).await.unwrap() };
        let (mut accepted, mut dialed) = tokio::join!(accept, dial);
        accepted.sender.send(&mut vec![Request::Status { id: 3 }]).await.unwrap();
        assert_eq!(recv_exactly(&mut *dialed.receiver, 1).await, [Request::Status { id: 3 }]);
        dialed.sender.send(&mut vec![Answer::Hole { id: 3 }]).await.unwrap();
        assert_eq!(recv_exactly(&mut *accepted.receiver, 1).await, [Answer::Hole { id: 3 }]);
    }
}

#[tokio::test]
async fn the_handshake_carries_the_server_name() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = listener.local_addr().unwrap().to_string();
    let hello = Hello::node(cluster());
    let accept = async |expected: &str| {
        let judge = |_: &Hello, shown: Shown<'_>| (shown.server != expected).then(|| "another server".to_owned());
        let accepted =
            tcp::accept_shown(listener.accept().await.unwrap().0, &hello, None, TIMEOUT, judge).await.unwrap();
        assert_eq!(accepted.server(), expected);
    };
    for server in ["replica-4", ""] {
        let address = address::join(&node, server);
        let (dialed, ()) = tokio::join!(tcp::connect(&address, &hello, TIMEOUT), accept(server));
        assert_eq!(dialed.unwrap().peer, address);
    }
}

/// Programs that speak more versions than this one, or none of its own.
#[tokio::test]
async fn newer_peers_negotiate_a_common_version_or_are_refused() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (ours, newer) = (wire::VERSION as u8, wire::VERSION as u8 + 1);
    for (oldest, common) in [(ours, true), (newer, false)] {
        // A client's hello: its oldest version, its role, its newest version, its capabilities.
        let hello = [11, 0, 0, 0, 8, oldest, 24, 1, 32, newer + 1, 56, 0xff, 0xff, 0xff, 0x7f];
        let dial = async {
            let mut stream = TcpStream::connect(&address).await.unwrap();
            stream.write_all(&hello).await.unwrap();
            let mut header = [0; 4];
            stream.read_exact(&mut header).await.unwrap();
            let mut response = vec![0; u32::from_le_bytes(header) as usize];
            stream.read_exact(&mut response).await.unwrap();
            wire::decode_welcome(response.into()).unwrap()
        };
        let accept = async {
            let (stream, _) = listener.accept().await.unwrap();
            tcp::accept(stream, &Hello::node(cluster()), TIMEOUT).await
        };
        let (response, accepted) = tokio::join!(dial, accept);
        if common {
            assert_eq!(response, Welcome::Accepted(Hello::node(cluster())));
            assert_eq!(accepted.unwrap().hello().version, wire::VERSION);
            continue;
        }
        let expected = format!(
            "the client speaks version {newer} of the protocol, this node speaks {}: update this node",
            wire::VERSION
        );
        assert_eq!(response, Welcome::Refused(expected.clone()));
        assert!(accepted.unwrap_err().to_string().ends_with(&expected));
    }
    // A node that answers in a version which was not offered.
    let answer = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let chosen = Hello { version: newer.into(), ..Hello::node(cluster()) };
        let mut out = bytes::BytesMut::new();
        wire::encode_welcome(&Welcome::Accepted(chosen), &mut out);
        stream.write_all(&out).await.unwrap();
        stream
    };
    let client = Hello::client(cluster());
    let (dialed, _stream) = tokio::join!(tcp::connect(&address, &client, TIMEOUT), answer);
    let response = dialed.unwrap_err().to_string();
    let expected = format!(
        "the node speaks version {newer} of the protocol, this client speaks {}: update this client",
        wire::VERSION
    );
    assert!(response.ends_with(&expected), "{response}");
}

#[tokio::test]
async fn unreachable_and_silent_peers_give_different_errors() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let patience = Duration::from_millis(20);
    let silent = tcp::connect(&address, &Hello::client(cluster()), patience).await.unwrap_err();
    assert!(matches!(silent, ConnectError::TimedOut { after, .. } if after == patience), "{silent}");
    drop(listener);
    let unreachable = tcp::connect(&address, &Hello::client(cluster()), TIMEOUT).await.unwrap_err();
    assert!(matches!(unreachable, ConnectError::Unreachable { .. }), "{unreachable}");
    assert!(unreachable.to_string().contains(&address));
}

/// A header that announces a large frame does not cause a large allocation.
#[tokio::test]
async fn buffer_grows_only_with_received_bytes() {
    let (mut far, near) = tokio::io::duplex(1 << 20);
    let mut reader = FrameReader::new(near, MAX_FRAME_BYTES);
    far.write_all(&(MAX_FRAME_BYTES as u32).to_le_bytes()).await.unwrap();
    far.write_all(&[0; 1000]).await.unwrap();
    let mut next = Box::pin(reader.next());
    let polled = std::future::poll_fn(|context| std::task::Poll::Ready(next.as_mut().poll(context))).await;
    assert!(polled.is_pending());
    drop(next);
    assert!(reader.buffered_capacity() <= 256 << 10, "{}", reader.buffered_capacity());
}
