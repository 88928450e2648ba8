//! A gateway on a thread of its own, which can freeze just before it sends a chosen request to the log.
//!
//! A freeze blocks the thread, like a paused process. So the request is not repeated meanwhile, and arrives late.
//! The gateway notices only the freezes that the test declares long.

use std::net::TcpListener;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use async_trait::async_trait;
use flexlog_client::{Client, ClientConnection, Connect, ConnectError, Dialer, Hello};
use flexlog_net::{Connection, NetError, Receiver, Sender, tcp};
use flexlog_protocol::Record;
use flexlog_protocol::api::{Answer, Request};
use flexlog_protocol::transaction::Note;
use flexlog_service::freeze::Freezes;
use flexlog_testkit::wait::{PATIENCE, poll, until};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::PARTITIONS;
use super::kafka::{self, Kafka};
use crate::group::state::{Change, Entry};
use crate::planted::Bug;
use crate::{Config, Node, Principal, serve};

/// Unoptimized futures are large.
const STACK_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Planted {
    Switch(Bug),
    /// T6: answers to `Stable` list no holes, so a reader keeps the aborted records that it has read ahead.
    HidesHoles,
}

/// A kind of request to the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Point {
    Any,
    Tail,
    ReadProducer,
    ReadPrev,
    ReadHold,
    AppendBatch,
    AppendMarker,
    AppendState,
    AppendOffsets,
    AppendSettlement,
    Remove,
    Release,
}

impl Point {
    fn matches(self, request: &Request) -> bool {
        match request {
            _ if self == Self::Any => true,
            Request::Tail { .. } => self == Self::Tail,
            Request::ProducerState { .. } => self == Self::ReadProducer,
            Request::ReadPrev { .. } => self == Self::ReadPrev,
            Request::Stable { tag: Some(_), .. } => self == Self::ReadHold,
            Request::Remove { .. } => self == Self::Remove,
            Request::ReleaseTags { .. } => self == Self::Release,
            Request::Append(request) => {
                request.appends.iter().flat_map(|append| append.records()).any(|it| Self::of_record(it) == Some(self))
            }
            _ => false,
        }
    }

    fn of_record(record: &Record) -> Option<Self> {
        if let Some(note) = Note::of(record) {
            return Some(if note.is_marker() { Self::AppendMarker } else { Self::AppendBatch });
        }
        match Entry::decode(record.payload().clone()).ok()?.change {
            Change::Transaction(_) => Some(Self::AppendState),
            Change::Pending(_) => Some(Self::AppendOffsets),
            Change::Settle { .. } | Change::Delete => Some(Self::AppendSettlement),
            Change::Members(..) | Change::Offsets(_) => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    Running,
    /// It freezes at the request of this kind that follows `skipped` others.
    Armed {
        point: Point,
        skipped: u32,
    },
    Frozen,
    Crashed,
}

#[derive(Debug, Default)]
struct Control {
    state: Mutex<State>,
    thawed: Condvar,
    crashed: Notify,
}

impl Control {
    /// Blocks while the gateway is frozen. Returns whether the request may be sent.
    fn admit(&self, request: &Request) -> bool {
        let mut state = self.state.lock();
        if let State::Armed { point, skipped } = *state
            && point.matches(request)
        {
            *state = skipped.checked_sub(1).map_or(State::Frozen, |skipped| State::Armed { point, skipped });
        }
        self.thawed.wait_while(&mut state, |state| *state == State::Frozen);
        *state != State::Crashed
    }

    fn set(&self, state: State) {
        *self.state.lock() = state;
        self.thawed.notify_all();
    }
}

/// A gateway's way to the log.
#[derive(Clone, Debug)]
struct Link {
    address: String,
    control: Arc<Control>,
    hides_holes: bool,
}

#[async_trait]
impl Node for Link {
    async fn connect(&self, _token: Option<&str>) -> Result<Client, String> {
        let builder = Client::builder().small_subscription_window().dialer(self.clone());
        builder.connect(&self.address).await.map_err(|error| error.to_string())
    }

    async fn connect_as_node(&self) -> Result<Client, String> {
        Node::connect(self, None).await
    }

    fn principal(&self, _token: Option<&str>) -> Option<Box<dyn Principal>> {
        None
    }
}

impl Dialer for Link {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        Box::new(Self { address: address.to_owned(), ..self.clone() })
    }
}

#[async_trait]
impl Connect for Link {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        let Connection { sender, receiver, hello, peer } = tcp::connect(&self.address, hello, PATIENCE).await?;
        let sender: Box<dyn Sender<Request>> = Box::new(Requests { sender, control: Arc::clone(&self.control) });
        let receiver: Box<dyn Receiver<Answer>> = Box::new(Answers { receiver, hides_holes: self.hides_holes });
        Ok(Connection { sender, receiver, hello, peer })
    }

    fn address(&self) -> String {
        self.address.clone()
    }
}

struct Requests {
    sender: Box<dyn Sender<Request>>,
    control: Arc<Control>,
}

#[async_trait]
impl Sender<Request> for Requests {
    async fn send(&mut self, batch: &mut Vec<Request>) -> Result<(), NetError> {
        batch.retain(|request| self.control.admit(request));
        self.sender.send(batch).await
    }

    async fn finish(&mut self) -> Result<(), NetError> {
        self.sender.finish().await
    }
}

struct Answers {
    receiver: Box<dyn Receiver<Answer>>,
    hides_holes: bool,
}

#[async_trait]
impl Receiver<Answer> for Answers {
    async fn recv(&mut self, into: &mut Vec<Answer>) -> Result<bool, NetError> {
        let outcome = self.receiver.recv(into).await;
        for answer in into {
            if let (Answer::Stable { stable, .. }, true) = (answer, self.hides_holes) {
                stable.holes.clear();
            }
        }
        outcome
    }

    async fn discard(&mut self) {
        self.receiver.discard().await;
    }

    fn received_bytes(&self) -> u64 {
        self.receiver.received_bytes()
    }
}

/// A gateway that takes itself for the only one, and so coordinates everything. It crashes when it is dropped.
pub(super) struct Gateway {
    pub address: String,
    control: Arc<Control>,
    freezes: Arc<Freezes>,
    thread: Option<JoinHandle<()>>,
}

impl Gateway {
    pub fn start(log: &str, planted: Option<Planted>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (address, control) = (listener.local_addr().unwrap().to_string(), Arc::<Control>::default());
        let hides_holes = planted == Some(Planted::HidesHoles);
        let link = Link { address: log.to_owned(), control: Arc::clone(&control), hides_holes };
        let freezes = Arc::new(Freezes::manual());
        let config = Config {
            partitions: PARTITIONS as u32,
            freezes: Arc::clone(&freezes),
            ..Config::new(Arc::new(link.clone()))
        };
        let run = move || {
            if let Some(Planted::Switch(bug)) = planted {
                flexlog_planted::plant(Some(bug));
            }
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).unwrap();
                tokio::select! {
                    () = serve(listener, config, std::future::pending()) => {}
                    () = link.control.crashed.notified() => {}
                }
            });
        };
        let thread = Some(thread::Builder::new().stack_size(STACK_BYTES).spawn(run).unwrap());
        Self { address, control, freezes, thread }
    }

    pub fn freeze_at(&self, point: Point, skipped: u32) {
        self.control.set(State::Armed { point, skipped });
    }

    pub fn freeze(&self) {
        let mut connection = Kafka::connect(&self.address);
        self.freeze_at(Point::Any, 0);
        connection.send(9, &kafka::MetadataRequest::default().with_topics(None));
        self.wait_until_frozen_or_answered(&connection);
    }

    pub fn wait_until_frozen_or_answered(&self, connection: &Kafka) {
        connection.0.set_nonblocking(true).unwrap();
        let has_stopped = || self.is_frozen() || connection.0.peek(&mut [0]).is_ok();
        poll(PATIENCE, Duration::from_millis(1), has_stopped).expect("a gateway freezes or answers");
        connection.0.set_nonblocking(false).unwrap();
    }

    /// Ends a freeze that the gateway notices, and waits until it takes changes again.
    pub fn thaw_after_long(&self) {
        self.freezes.declare();
        self.thaw();
        until("the gateway has thawed", || !self.freezes.has_delayed(self.freezes.arrival()));
    }

    pub fn is_frozen(&self) -> bool {
        *self.control.state.lock() == State::Frozen
    }

    /// Ends a freeze, or cancels one that has not begun.
    pub fn thaw(&self) {
        self.control.set(State::Running);
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.control.set(State::Crashed);
        self.control.crashed.notify_one();
        let has_panicked = self.thread.take().is_some_and(|thread| thread.join().is_err());
        assert!(!has_panicked || thread::panicking(), "a gateway has panicked");
    }
}
