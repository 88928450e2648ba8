//! The interface: its types can be named, old names keep working, and errors say what to do.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flexlog_client::transport::{Answer, Connection, NetError, Receiver, Request, Role, Sender, WireError};
use flexlog_client::{
    AppendError, AppendRefusal, AtomicAppendError, AuxError, Client, ClientConnection, ColorError, Connect,
    ConnectError, CursorError, Failure, Hello, NoAnswer, ReadError, Record, SaveError, SeqNum, StatusError,
    SubscribeError, TrimError, status,
};

use super::fake::Node;

/// A transport that uses only types exported by the client crate.
struct Counting<T>(T, Arc<AtomicUsize>);

#[async_trait::async_trait]
impl<T: Connect> Connect for Counting<T> {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        assert_eq!(hello.role, Role::Client);
        let Connection { sender, receiver, hello, peer } = self.0.connect(hello).await?;
        let receiver: Box<dyn Receiver<Answer>> = receiver;
        Ok(Connection { sender: Box::new(Counting(sender, Arc::clone(&self.1))), receiver, hello, peer })
    }

    fn address(&self) -> String {
        self.0.address()
    }
}

#[async_trait::async_trait]
impl Sender<Request> for Counting<Box<dyn Sender<Request>>> {
    async fn send(&mut self, batch: &mut Vec<Request>) -> Result<(), NetError> {
        self.1.fetch_add(batch.len(), Ordering::Relaxed);
        self.0.send(batch).await
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.0.finish().await
    }
}

#[tokio::test]
async fn a_transport_and_a_status_need_no_other_crate_of_flexlog() {
    let (node, requests) = (Node::new(), Arc::new(AtomicUsize::new(0)));
    let client =
        Client::builder().connect_with(Counting(node.serve_in_process(), Arc::clone(&requests))).await.unwrap();
    let _: status::TreeInfo = client.status().await.unwrap().tree;
    assert!(requests.load(Ordering::Relaxed) > 0);
}

#[tokio::test]
async fn addresses_are_given_as_a_list() {
    let (first, second) = (Node::new(), Node::new());
    let addresses = [first.serve_tcp().await, second.serve_tcp().await];
    assert_eq!(Client::builder().connect_any(&addresses).await.unwrap().address(), addresses[0]);
    let error = Client::builder().connect_any([""; 0]).await.unwrap_err();
    assert!(error.to_string().contains("no address"), "{error}");
}

#[tokio::test]
async fn an_address_that_never_answers_does_not_hold_up_the_next() {
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = Node::new();
    let addresses = [frozen.local_addr().unwrap().to_string(), node.serve_tcp().await];
    let connect = Client::builder().connect_timeout(Duration::from_secs(3600)).connect_any(&addresses);
    let client = tokio::time::timeout(Duration::from_secs(120), connect).await.unwrap().unwrap();
    assert_eq!(client.address(), addresses[1]);
}

#[test]
fn errors_say_whether_to_retry_and_whether_the_outcome_is_known() {
    macro_rules! check {
        ($retryable:literal, $unknown:literal: $($error:expr),*) => {$(
            let error = $error;
            assert_eq!((error.is_retryable(), error.is_outcome_unknown()), ($retryable, $unknown), "{error}");
        )*};
    }
    let (color, address, upto) = (|| "c".to_owned(), || "a".to_owned(), SeqNum::MIN);
    let source = || NoAnswer { address: address(), after: Duration::ZERO, trouble: None };
    let read = || ReadError::NoAnswer { color: color(), what: "it".into(), source: source() };
    let append = || AppendError::OutcomeUnknown { color: color(), source: source() };
    let trim = |why| TrimError::Failed { color: color(), upto, address: address(), why };
    let refused = |why| AtomicAppendError::Refused { color: color(), address: address(), why };
    let garbled = |source| ConnectError::Broken(NetError::Wire { peer: address(), source });

    check!(true, false:
        ConnectError::Unreachable { address: address(), source: std::io::ErrorKind::ConnectionRefused.into() },
        ConnectError::TimedOut { address: address(), after: Duration::ZERO },
        ConnectError::Broken(NetError::Closed { peer: address() }),
        garbled(WireError::Truncated { got: 1, want: 9 }),
        AppendError::NotSent { color: color(), source: source() },
        read(),
        CursorError::Read(read()),
        refused(AppendRefusal::Busy),
        AtomicAppendError::Aborted { address: address() },
        SubscribeError::Failed { color: color(), address: address(), why: Failure::TooMany("subscriptions".into()) }
    );
    check!(true, true:
        TrimError::NoAnswer { color: color(), upto, source: source() },
        ColorError::NoAnswer { color: color(), source: source() },
        AuxError::NoAnswer { color: color(), number: upto, source: source() },
        SaveError::Append(append())
    );
    check!(false, true:
        append(),
        trim(Failure::StorageFailed("x".into())),
        AtomicAppendError::OutcomeUnknown { source: source() },
        SaveError::Append(AppendError::Stopped { address: address() })
    );
    check!(false, false:
        ConnectError::Refused { address: address(), reason: "another cluster".into() },
        garbled(WireError::NotProtobuf("HTTP/1.1".into())),
        trim(Failure::TrimBeyondTail { upto, tail: upto }),
        refused(AppendRefusal::Full),
        StatusError::Stopped { address: address() },
        SaveError::Lost { name: "n".into(), color: color() }
    );
    let error = ColorError::NoAnswer { color: String::new(), source: source() };
    assert!(error.to_string().starts_with("cannot list the colors: "), "{error}");
}

/// Programs spawn these on runtimes with several threads.
#[allow(dead_code, reason = "it only has to compile")]
fn futures_are_send(client: &Client, log: &flexlog_client::Log, tag: flexlog_client::Tag, record: &Record) {
    macro_rules! send {
        ($($future:expr),*) => {$(drop::<Box<dyn Send>>(Box::new($future));)*};
    }
    let (n, tagged, now) = (SeqNum::MIN, log.tag(tag.clone()), std::time::SystemTime::UNIX_EPOCH);
    send!(Client::connect("a"), Client::builder().connect_any(["a"]), client.clone().close(), client.status());
    send!(client.color("c"), client.colors(), client.tails(&[]), client.append_atomic([(log, Vec::new())]));
    send!(log.append("x"), log.append_batch([]), log.append_or_read(Vec::new(), &[]), log.find(record, n));
    send!(log.read(n), log.read_next(n), log.read_prev(n), log.subscribe_from_now(), log.subscribe_since(now));
    send!(log.trim(n), log.forget_tags([tag], n), log.spent_tags(), log.tags_in_use(), log.set_aux(n, "x"));
    send!(log.stats(), client.delete_color("c"));
    send!(log.cursor("c"), tagged.trim(n), tagged.writer(None), tagged.read_all(n));
}
