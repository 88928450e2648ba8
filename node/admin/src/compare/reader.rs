//! Reads from one replica. A `Client` would turn to another one whenever this is slow.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flexlog_client::status::ReplicaInfo;
use flexlog_client::{AccessRefusal, ClientConnection, ColorInfo, Failure};
use flexlog_protocol::api::{Answer, Request, RequestId};
use flexlog_protocol::{Record, ReplicaId, SeqNum};
use tokio::time::{sleep, timeout};

use crate::Cluster;

/// How long a request is retried. It covers a failover, and an atomic append whose client has vanished.
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// How long a replica may wait for a color's numbers to settle, in microseconds.
const WAIT_MICROS: u64 = 5_000_000;
/// The credit for one page. It is that of one delivery, so that the replica reads little more.
const PAGE_BYTES: u64 = 128 << 10;

/// Why a replica has not answered.
pub(super) enum ReadError {
    /// The color was moved or deleted.
    Gone,
    /// The replica cannot read this color.
    Color(String),
    /// The replica is unreachable, or does not serve.
    Replica(String),
}

/// All records that readers get from some number on, up to `upto`.
pub(super) struct Page {
    pub(super) records: BTreeMap<SeqNum, Record>,
    pub(super) upto: SeqNum,
}

pub(super) struct Reader<'a> {
    pub(super) replica: ReplicaId,
    address: &'a str,
    cluster: &'a Cluster,
    connection: Option<ClientConnection>,
    last_id: RequestId,
}

impl<'a> Reader<'a> {
    pub(super) fn new(cluster: &'a Cluster, info: &'a ReplicaInfo) -> Self {
        Self { replica: info.replica, address: &info.address, cluster, connection: None, last_id: 0 }
    }

    /// The exclusive end of the color's records. The replica first applies all that its shard has committed.
    pub(super) async fn end(&mut self, info: &ColorInfo) -> Result<SeqNum, ReadError> {
        let color = info.color;
        let request = |id| Request::ReadPrev { id, color, tag: None, upto: SeqNum::MAX, wait_micros: WAIT_MICROS };
        match self.ask(info, request).await? {
            Answer::Record { number, .. } => Ok(number.above()),
            Answer::Trimmed { .. } | Answer::NothingBefore { .. } => Ok(SeqNum::MIN),
            _ => Err(unexpected()),
        }
    }

    /// The next records. `from` must be below the end of some replica.
    pub(super) async fn page(&mut self, info: &ColorInfo, from: SeqNum) -> Result<Page, ReadError> {
        let request = |id| Request::Subscribe { id, color: info.color, tag: None, from, credit: PAGE_BYTES };
        match self.ask(info, request).await? {
            Answer::Delivered { records, upto, .. } if upto > from => {
                Ok(Page { records: records.to_records().into_iter().collect(), upto })
            }
            Answer::Trimmed { point, .. } if point >= from => {
                Ok(Page { records: BTreeMap::new(), upto: point.above() })
            }
            _ => Err(unexpected()),
        }
    }

    async fn ask(&mut self, info: &ColorInfo, request: impl Fn(RequestId) -> Request) -> Result<Answer, ReadError> {
        let begun = Instant::now();
        loop {
            self.last_id += 1;
            let request = request(self.last_id);
            let answer = timeout(RETRY_FOR, self.exchange(request)).await;
            let error = match answer.unwrap_or_else(|_| Err(format!("no answer within {} s", RETRY_FOR.as_secs()))) {
                Err(why) | Ok(Answer::Failed { why: Failure::NotReady(why), .. }) => ReadError::Replica(why),
                Ok(Answer::Failed { why: Failure::NoSuchColor(_), .. }) => return Err(ReadError::Gone),
                Ok(Answer::Failed { why, .. }) if why.access_refusal() == Some(AccessRefusal::OverLimit) => {
                    ReadError::Color(why.to_string())
                }
                Ok(Answer::Failed { why, .. }) => return Err(ReadError::Color(why.to_string())),
                Ok(Answer::NotYet { .. }) => ReadError::Color("its last records are not settled yet".to_owned()),
                Ok(Answer::Pending { number, .. }) => {
                    // Any reader resolves an overdue atomic append.
                    if let Ok(log) = self.cluster.client().log(info)
                        && log.read(number).await.is_ok()
                        && begun.elapsed() < RETRY_FOR
                    {
                        continue;
                    }
                    ReadError::Color(format!("record {number} waits for the outcome of an atomic append"))
                }
                Ok(answer) => return Ok(answer),
            };
            if begun.elapsed() >= RETRY_FOR {
                return Err(error);
            }
            sleep(RETRY_AFTER).await;
        }
    }

    /// Returns the first answer to a request, and ends the subscription before it. Any failure drops the connection.
    async fn exchange(&mut self, request: Request) -> Result<Answer, String> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.cluster.builder.open_connection(self.address).await.map_err(|error| error.to_string())?,
        };
        let mut batch = vec![Request::Unsubscribe { id: self.last_id - 1 }, request];
        connection.sender.send(&mut batch).await.map_err(|error| error.to_string())?;
        let mut answers = Vec::new();
        while connection.receiver.recv(&mut answers).await.map_err(|error| error.to_string())? {
            for answer in answers.drain(..) {
                match answer {
                    Answer::Closing { reason } => return Err(reason),
                    Answer::Record { id, .. }
                    | Answer::Delivered { id, .. }
                    | Answer::Trimmed { id, .. }
                    | Answer::NothingBefore { id }
                    | Answer::NotYet { id, .. }
                    | Answer::Pending { id, .. }
                    | Answer::Failed { id, .. }
                        if id == self.last_id =>
                    {
                        self.connection = Some(connection);
                        return Ok(answer);
                    }
                    _ => {}
                }
            }
        }
        Err("it closed the connection".to_owned())
    }
}

fn unexpected() -> ReadError {
    ReadError::Color("its answer is unexpected: update this program".to_owned())
}
