//! A primary's host: queues that the simulator fills and empties between polls.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use flexlog_edge::Value;
use flexlog_edge::primary::{Appended, Encoded, Event, Host, Last, LogError, Output, Read};
use flexlog_edge::record::Number;
use flexlog_testkit::simulation::Dice;

use crate::injector::LogInjector;
use crate::log::{Operation, Response};
use crate::{Bug, Time};

/// The cell that receives the response to an operation.
pub(crate) type Slot = Rc<Cell<Option<Result<Response, LogError>>>>;

/// An operation in flight to the log.
pub(crate) struct LogRequest {
    pub(crate) color: String,
    pub(crate) operation: Operation,
    pub(crate) slot: Slot,
}

pub(crate) struct SimHost {
    pub(crate) now: Cell<Time>,
    /// The lag of this host's date behind the true time.
    pub(crate) clock_lag: Cell<Time>,
    /// The earliest time that the last poll has waited for.
    pub(crate) wake_at: Cell<Option<Time>>,
    pub(crate) is_stopping: Cell<bool>,
    pub(crate) events: RefCell<VecDeque<Event>>,
    pub(crate) log_requests: RefCell<Vec<LogRequest>>,
    pub(crate) outputs: RefCell<Vec<Output>>,
    pub(crate) injector: LogInjector,
    rng: RefCell<Dice>,
}

impl SimHost {
    pub(crate) fn new(seed: u64, bug: Option<Bug>) -> Self {
        Self {
            now: Cell::default(),
            clock_lag: Cell::default(),
            wake_at: Cell::default(),
            is_stopping: Cell::default(),
            events: RefCell::default(),
            log_requests: RefCell::default(),
            outputs: RefCell::default(),
            injector: LogInjector::new(bug),
            rng: RefCell::new(Dice::new(seed)),
        }
    }

    /// Sends an operation to the log as it is. [`SimHost::send_with_bug`] may plant a bug in it first.
    pub(crate) async fn send(&self, color: &str, operation: Operation) -> Result<Response, LogError> {
        let slot = Slot::default();
        self.log_requests.borrow_mut().push(LogRequest { color: color.to_owned(), operation, slot: slot.clone() });
        poll_fn(|_| slot.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

impl Host for SimHost {
    async fn append(&self, color: &str, after: Option<Number>, records: &[Encoded]) -> Result<Appended, LogError> {
        match self.send_with_bug(color, Operation::Append(after, records.to_vec())).await? {
            Response::Appended(appended) => Ok(appended),
            other => unreachable!("an append returned {other:?}"),
        }
    }

    async fn put(&self, color: &str, part: Value) -> Result<Number, LogError> {
        match self.send_with_bug(color, Operation::Put(part)).await? {
            Response::Appended(Appended::Upto(number)) => Ok(number),
            other => unreachable!("a put returned {other:?}"),
        }
    }

    async fn last(&self, color: &str, which: Last) -> Result<Option<(Number, Value)>, LogError> {
        match self.send_with_bug(color, Operation::Last(which)).await? {
            Response::Last(last) => Ok(last),
            other => unreachable!("the last record is {other:?}"),
        }
    }

    async fn read(&self, color: &str, from: Number) -> Result<Read, LogError> {
        match self.send_with_bug(color, Operation::Read(from)).await? {
            Response::Read(read) => Ok(read),
            other => unreachable!("a read returned {other:?}"),
        }
    }

    async fn ends_before(&self, color: &str, from: Number) -> Result<bool, LogError> {
        if self.injector.skips_proof() {
            return Ok(true);
        }
        Ok(self.read(color, from).await? == Read::Records(Vec::new()))
    }

    async fn trim(&self, color: &str, upto: Number) -> Result<(), LogError> {
        self.send_with_bug(color, Operation::Trim(upto)).await.map(drop)
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.now.get())
    }

    fn date(&self) -> Duration {
        Duration::from_millis(self.now.get().saturating_sub(self.clock_lag.get()))
    }

    fn sleep_until(&self, time: Duration) -> impl Future<Output = ()> {
        let time = time.as_millis() as Time;
        poll_fn(move |_| {
            if self.now.get() >= time {
                return Poll::Ready(());
            }
            self.wake_at.set(Some(self.wake_at.get().map_or(time, |wake_at| wake_at.min(time))));
            Poll::Pending
        })
    }

    fn random(&self) -> u128 {
        let mut rng = self.rng.borrow_mut();
        u128::from(rng.number()) << 64 | u128::from(rng.number())
    }

    fn event(&self) -> impl Future<Output = Event> {
        poll_fn(|_| self.events.borrow_mut().pop_front().map_or(Poll::Pending, Poll::Ready))
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    fn emit(&self, output: Output) {
        self.outputs.borrow_mut().push(output);
    }
}
