//! The requests that jobs make of their own member, as a client would, and the way of the answers back to them.

use std::pin::pin;
use std::time::Duration;

use flexlog_protocol::api::{Answer, Failure, Request, RequestId};
use flexlog_protocol::media::LogStore;
use flexlog_protocol::transfer::{Ask, Command, ShardRequest};
use flexlog_protocol::{Color, Note, SeqNum, SessionId, Tag, UnixNanos};
use flexlog_replica::Input;
use futures::channel::oneshot;
use futures::future::{Either, select};
use rustc_hash::FxHashMap;

use super::{Host, JobState};
use crate::{Engine, OWN};

/// A member answers sooner, unless its shard has no leader.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A request of a job. Most stand for the [`Request`] of the same name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum JobRequest {
    Trim {
        color: Color,
        upto: SeqNum,
    },
    Tail(Color),
    Note(Note),
    ReleaseTags {
        color: Color,
        tags: Vec<Tag>,
        upto: SeqNum,
    },
    Command(Command),
    /// The only one without an answer.
    CloseSession(SessionId),
    SeekTime {
        color: Color,
        time: UnixNanos,
        upto: SeqNum,
    },
    /// See [`Input::FindExcess`].
    FindExcess {
        color: Color,
        upto: SeqNum,
        limit: u64,
    },
}

impl<S: LogStore> Engine<S> {
    /// Queues a job's request. Call [`Engine::run`] next.
    pub fn job_request(&mut self, id: RequestId, request: JobRequest) {
        let Some(shard) = self.replicas().next().map(flexlog_replica::Replica::shard) else {
            return self.answer(OWN, Answer::failed(id, Failure::no_replica()));
        };
        let request = match request {
            JobRequest::Trim { color, upto } => Request::Trim { id, color, upto },
            JobRequest::Tail(color) => Request::Tail { id, color },
            JobRequest::Note(note) => Request::Note { id, shard, note },
            JobRequest::ReleaseTags { color, tags, upto } => Request::ReleaseTags { id, color, tags, upto },
            JobRequest::Command(command) => {
                Request::Shard { id, request: Box::new(ShardRequest { shard, ask: Ask::Command(command) }) }
            }
            JobRequest::CloseSession(session) => Request::CloseSession { shard, session },
            JobRequest::SeekTime { color, time, upto } => Request::SeekTime { id, color, time: Some(time), upto },
            JobRequest::FindExcess { color, upto, limit } => {
                let input = Input::FindExcess { from: OWN, id, color, upto, limit };
                return self.router.tell_member(self.reader_of(OWN), input);
            }
        };
        self.request(OWN, request);
    }
}

/// The requests whose answers a job may wait for.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    last_id: RequestId,
    senders: FxHashMap<RequestId, oneshot::Sender<Answer>>,
}

impl JobState {
    /// The id for a new request, and its future answer.
    pub fn expect_answer(&self) -> (RequestId, Reply) {
        let InFlight { last_id, senders } = &mut *self.requests.borrow_mut();
        let (sender, reply) = oneshot::channel();
        *last_id += 1;
        senders.insert(*last_id, sender);
        (*last_id, reply)
    }

    /// Takes an answer to the connection [`OWN`].
    pub fn on_answer(&self, answer: Answer) {
        if let Some(sender) = answer.id().and_then(|id| self.requests.borrow_mut().senders.remove(&id)) {
            // The job may have given up.
            let _ = sender.send(answer);
        }
    }
}

/// The future answer to a request.
pub type Reply = oneshot::Receiver<Answer>;

/// Sends requests together.
pub(super) fn send_all(host: &impl Host, requests: Vec<JobRequest>) -> Vec<Reply> {
    if requests.is_empty() {
        return Vec::new();
    }
    host.state().requests.borrow_mut().senders.retain(|_, sender| !sender.is_canceled());
    let register = |request| {
        let (id, reply) = host.state().expect_answer();
        ((id, request), reply)
    };
    let (requests, replies) = requests.into_iter().map(register).unzip();
    host.send(requests);
    replies
}

/// Sends requests together, and returns their answers in the same order.
///
/// # Errors
/// One has failed for another reason than the deletion of its color, or the shard does not answer.
pub async fn call_all(host: &impl Host, requests: Vec<JobRequest>) -> Result<Vec<Answer>, Failure> {
    let replies = send_all(host, requests);
    let all = async {
        let mut answers = Vec::with_capacity(replies.len());
        for reply in replies {
            answers.extend(reply.await);
        }
        answers
    };
    let Either::Left((answers, _)) = select(pin!(all), pin!(host.sleep(TIMEOUT))).await else {
        return Err(Failure::NotReady("the shard does not answer: see `flexlog status`".to_owned()));
    };
    for answer in &answers {
        if let Answer::Failed { why, .. } = answer
            && !matches!(why, Failure::NoSuchColor(_))
        {
            return Err(why.clone());
        }
    }
    Ok(answers)
}
