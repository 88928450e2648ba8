//! Gives each compacted color a real turn of the cleaner now and then. A server has lanes for that, and a client.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use flexlog_engine::cleaner::{Progress, Removal, Segment};
use flexlog_engine::jobs::compaction::{ColorAccess, ColorTurn, Reader, TurnError};
use flexlog_engine::jobs::{Host, Job, JobError, Scope, Timeline};
use flexlog_protocol::api::{Answer, Request, RequestId};
use flexlog_protocol::{Color, Record, SeqNum};
use futures::future::{Either, select};

use super::host::{Sent, SimHost};

const TURN_EVERY: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(2);

/// The job, with each color's progress and whether its times are provisional.
#[derive(Default)]
pub(super) struct Cleaning(BTreeMap<(Color, bool), Progress>);

impl Job<SimHost> for Cleaning {
    const NAME: &'static str = "compaction";
    const SCOPE: Scope = Scope::FirstMember;

    async fn turn(&mut self, host: &SimHost) -> Result<Duration, JobError> {
        let policies: Vec<_> = {
            let settings = host.state.settings.borrow();
            settings.iter_from(Color(0)).filter_map(|(color, it)| Some((color, it.policy.clone()?))).collect()
        };
        for (color, text) in &policies {
            let Some(is_provisional) = host.engine().current_member().map(Timeline::is_provisional) else { break };
            let (color, policy, segment) = (*color, &text.parse()?, Segment::default());
            let turn = ColorTurn { host, color, policy, text, segment, is_provisional, budget: u64::MAX };
            let progress = self.0.entry((color, is_provisional)).or_default();
            if let Ok((after, _)) = turn.run(&OwnColor { host, color, from: SeqNum::MIN }, progress.clone()).await {
                *progress = after;
            }
        }
        Ok(TURN_EVERY)
    }
}

/// A color at the process's own replica, and the number from which it is read.
#[derive(Clone, Copy)]
struct OwnColor<'a> {
    host: &'a SimHost,
    color: Color,
    from: SeqNum,
}

impl OwnColor<'_> {
    async fn call(&self, request: impl FnOnce(RequestId) -> Request) -> Result<Answer, TurnError> {
        let (id, reply) = self.host.state.expect_answer();
        self.host.sent.borrow_mut().push(Sent::Client(request(id)));
        match select(reply, pin!(self.host.sleep(TIMEOUT))).await {
            Either::Left((Ok(answer), _)) => Ok(answer),
            _ => Err(TurnError::Unwanted),
        }
    }
}

impl ColorAccess for OwnColor<'_> {
    type Reader = Self;

    async fn end(&self) -> Result<SeqNum, TurnError> {
        let color = self.color;
        match self.call(|id| Request::ReadPrev { id, color, tag: None, upto: SeqNum::MAX, wait_micros: 0 }).await? {
            Answer::Record { number, .. } | Answer::Trimmed { point: number, .. } => Ok(number.above()),
            Answer::NothingBefore { .. } => Ok(SeqNum::MIN),
            _ => Err(TurnError::Unwanted),
        }
    }

    fn read(&self, from: SeqNum) -> Self {
        Self { from, ..*self }
    }

    async fn confirm(&self) -> Result<(), TurnError> {
        Ok(())
    }

    async fn announce(&self, _: SeqNum) -> Result<(), TurnError> {
        Ok(())
    }

    async fn remove(&self, removal: &Removal) -> Result<(), TurnError> {
        match self.call(|id| Request::Remove { id, color: self.color, ranges: removal.ranges.clone() }).await? {
            Answer::Noted { commit: true, .. } => Ok(()),
            _ => Err(TurnError::Unwanted),
        }
    }
}

impl Reader for OwnColor<'_> {
    async fn next(&mut self, end: SeqNum) -> Result<Option<(SeqNum, Record)>, TurnError> {
        while self.from < end {
            let Self { color, from, .. } = *self;
            match self.call(|id| Request::ReadNext { id, color, tag: None, from, wait_micros: 0 }).await? {
                Answer::Record { number, record, .. } if number < end => {
                    self.from = number.above();
                    return Ok(Some((number, record)));
                }
                Answer::Record { .. } => break,
                Answer::Trimmed { point, .. } => self.from = point.above(),
                Answer::NotYet { tail, .. } if tail >= end => break,
                _ => return Err(TurnError::Unwanted),
            }
        }
        Ok(None)
    }

    fn peek(&mut self, _: impl FnMut(SeqNum, &Record)) {}
}
