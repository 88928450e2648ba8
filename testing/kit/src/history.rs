//! The history of a color and its checks, and a client's access to a test cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use flexlog_client::{Client, Dialer, Event};
use flexlog_history::Operation;
use flexlog_net::tls::{self, Credentials};
use flexlog_net::{Connect, tcp};
use flexlog_protocol::SeqNum;

/// The timeout of clients and of waits for a cluster.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A dialer that connects by TLS or QUIC if it has certificates, otherwise by plain TCP.
#[derive(Clone, Debug)]
pub struct Dial {
    encrypted: Option<tls::Dialer>,
    timeout: Duration,
}

impl Dial {
    /// Uses the certificate of `client` in the given folder, if there is one.
    pub fn new(certificates: Option<&Path>, timeout: Duration) -> Self {
        let credentials = certificates.map(|folder| Credentials::load(folder, "client").unwrap());
        Self { encrypted: credentials.map(|credentials| tls::Dialer::new(credentials, timeout)), timeout }
    }
}

impl Dialer for Dial {
    fn dial(&self, address: &str) -> Box<dyn Connect> {
        match &self.encrypted {
            Some(dialer) => Box::new(dialer.connector(address)),
            None => Box::new(tcp::Connector::new(address, self.timeout)),
        }
    }
}

/// An acknowledged append. Its times are ticks of the test's logical clock.
#[derive(Clone, Debug)]
pub struct Done {
    /// The payload of its record.
    pub payload: String,
    /// The sequence number that it received.
    pub number: SeqNum,
    /// The time at which it was sent.
    pub sent: u64,
    /// The time at which it was acknowledged.
    pub acknowledged: u64,
}

/// The sequence numbers without a delivered record, up to the last delivered one of each epoch.
pub fn missing(read: &[(SeqNum, String)]) -> Vec<SeqNum> {
    let mut missing = Vec::new();
    let mut next: BTreeMap<u32, u32> = BTreeMap::new();
    for (number, _) in read {
        let next = next.entry(number.epoch().0).or_default();
        missing.extend((*next..number.counter()).map(|counter| SeqNum::new(number.epoch(), counter)));
        *next = number.counter() + 1;
    }
    missing
}

/// Checks the history of one color. `read` holds all its records in delivery order, and `holes` the numbers that a read
/// reported as holes.
pub fn check(color: &str, done: &[Done], read: &[(SeqNum, String)], holes: &[SeqNum]) -> Result<(), String> {
    // Every number names one record, and the records are exactly the acknowledged ones.
    if let Some(pair) = read.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
        return Err(format!("{color}: {} is delivered after {}", pair[1].0, pair[0].0));
    }
    let by_number: BTreeMap<SeqNum, &str> = read.iter().map(|(number, payload)| (*number, payload.as_str())).collect();
    for append in done {
        match by_number.get(&append.number) {
            Some(payload) if *payload == append.payload => {}
            other => return Err(format!("{color}: {append:?} was acknowledged, and its number names {other:?}")),
        }
    }
    if read.len() != done.len() {
        return Err(format!("{color}: {} appends were acknowledged, {} records are there", done.len(), read.len()));
    }
    // I4: an append that was acknowledged before another was sent has the smaller number.
    let mut history = flexlog_history::History::default();
    for Done { payload, number, sent, acknowledged } in done {
        let append = Operation::Append { first: number.to_raw(), records: vec![payload.clone()] };
        history.push(*sent, *acknowledged, append);
    }
    history.check().map_err(|violation| format!("{color}: {violation}"))?;
    // I6: every number of an epoch is a record or a hole.
    if let Some(number) = missing(read).into_iter().find(|number| !holes.contains(number)) {
        return Err(format!("{color}: {number} is neither a record nor a hole"));
    }
    Ok(())
}

/// The number of distinct epochs among the records.
pub fn epochs(read: &[(SeqNum, String)]) -> usize {
    read.iter().map(|(number, _)| number.epoch().0).collect::<BTreeSet<u32>>().len()
}

/// Reads all records of a color up to its tail.
pub async fn read_all(client: &Client, color: &str) -> Vec<(SeqNum, String)> {
    let log = client.existing_color(color).await.unwrap();
    let tail = log.tail().await.unwrap();
    let mut events = log.subscribe(SeqNum::MIN);
    let mut read = Vec::new();
    loop {
        match events.next().await.unwrap().unwrap() {
            Event::Record { number, record } => {
                read.push((number, String::from_utf8(record.payload().to_vec()).unwrap()));
            }
            Event::Progress { upto } if upto >= tail => return read,
            Event::Progress { .. } => {}
            Event::Trimmed { point } => panic!("{color} is trimmed up to {point}"),
        }
    }
}

/// Runs the futures concurrently, and returns their outputs in order.
pub async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut futures: Vec<_> = futures.into_iter().map(Box::pin).collect();
    let mut outputs: Vec<Option<F::Output>> = futures.iter().map(|_| None).collect();
    std::future::poll_fn(|context| {
        for (future, output) in futures.iter_mut().zip(&mut outputs).filter(|(_, output)| output.is_none()) {
            if let std::task::Poll::Ready(value) = future.as_mut().poll(context) {
                *output = Some(value);
            }
        }
        if outputs.iter().all(Option::is_some) { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
    outputs.into_iter().flatten().collect()
}
