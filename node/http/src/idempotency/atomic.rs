//! Idempotency keys of atomic appends.
//!
//! Each part has the key as a tag, but cannot be conditional on it: its one condition is the decision. Instead the color
//! with the lowest name, the *anchor*, orders all attempts with one key. An attempt commits only if no record with the
//! key precedes its part there. That read waits for the decisions of earlier parts, and skips aborted ones, so at most
//! one attempt commits. Waits lead only to lower names or numbers, and so form no cycle.

use flexlog_client::{AppendError, Condition, Log, PrevOutcome, Record, SeqNum, Tag};

use super::{Keyed, verifier};
use crate::caller::Caller;
use crate::problem::{Code, Problem};

/// The parts of a request that has a key.
pub(crate) struct KeyedParts<'a> {
    key: &'a Tag,
    /// Each color as the verifier reads it, and its records.
    parts: Vec<(Log, &'a [Record])>,
    anchor: usize,
    /// The anchor's last record with the key, if the key was released since. An aborted attempt takes its slot again.
    released: Option<SeqNum>,
}

/// What the colors know of a key.
pub(crate) enum History {
    /// An earlier request has appended the same records, from these numbers on.
    Replay(Vec<SeqNum>),
    Unused(RivalCheck),
}

/// Finds an attempt that has committed since the key was found unused.
#[derive(Clone)]
pub(crate) struct RivalCheck {
    log: Log,
    key: Tag,
    anchor: usize,
    /// The anchor's tail before the key was looked up.
    start: SeqNum,
}

impl RivalCheck {
    /// Whether the attempt whose parts have these first numbers is certain to be the first with its key.
    pub(crate) async fn passes(&self, firsts: &[SeqNum]) -> bool {
        let previous = firsts.get(self.anchor).and_then(|first| first.below());
        let Some(previous) = previous.filter(|previous| *previous >= self.start) else { return true };
        match self.log.tag(self.key.clone()).read_prev(previous).await {
            Ok(PrevOutcome::Record { number: last, .. } | PrevOutcome::Trimmed { point: last }) => last < self.start,
            Ok(PrevOutcome::Nothing) => true,
            Err(_) => false,
        }
    }
}

impl<'a> KeyedParts<'a> {
    /// There must be at least one part.
    pub(crate) async fn new(caller: &Caller, key: &'a Tag, parts: &'a [(&Log, Vec<Record>)]) -> Result<Self, Problem> {
        let mut verified = Vec::with_capacity(parts.len());
        for (log, records) in parts {
            verified.push((verifier(caller, log).await?.uncommitted(), &records[..]));
        }
        let anchor = (0..parts.len()).min_by_key(|index| parts[*index].0.name()).unwrap_or_default();
        Ok(Self { key, parts: verified, anchor, released: None })
    }

    /// The records to store for each part.
    pub(crate) fn with_digests(&self) -> Result<Vec<Vec<Record>>, Problem> {
        self.parts.iter().map(|(_, records)| Keyed { key: self.key, records }.with_digest()).collect()
    }

    pub(crate) async fn history(&mut self) -> Result<History, Problem> {
        let log = self.parts[self.anchor].0.clone();
        let start = log.tail().await?;
        if let Some((number, _)) = self.last_in(&log).await?
            && self.released != Some(number)
        {
            if self.has_slot(&log).await? {
                return self.replay().await;
            }
            self.released = Some(number);
        }
        // The anchor may have been trimmed, or the key used for other colors.
        for (index, (other, _)) in self.parts.iter().enumerate() {
            if index != self.anchor
                && self.released.is_none()
                && other.has_tag_slot(self.key.clone()).await != Some(false)
                && self.last_in(other).await?.is_some()
            {
                return self.replay().await;
            }
        }
        Ok(History::Unused(RivalCheck { log, key: self.key.clone(), anchor: self.anchor, start }))
    }

    async fn last_in(&self, log: &Log) -> Result<Option<(SeqNum, Record)>, Problem> {
        Ok(log.tag(self.key.clone()).last().await?)
    }

    async fn has_slot(&self, log: &Log) -> Result<bool, Problem> {
        if log.has_tag_slot(self.key.clone()).await == Some(true) {
            return Ok(true);
        }
        // That member may be behind. A condition that is never true reports the slot, but leaves a hole.
        let never = Condition::Tag { tag: self.key.clone(), last: Some(SeqNum::MIN) };
        match log.append_if(Record::new("")?, never).await {
            Err(AppendError::ConditionFailed { last, .. }) => Ok(last.is_some()),
            Err(error) => Err(Problem::unavailable(error)),
            Ok(_) => Ok(true),
        }
    }

    async fn replay(&self) -> Result<History, Problem> {
        let mut firsts = Vec::with_capacity(self.parts.len());
        for (log, records) in &self.parts {
            let place = format!("color '{}'", log.name());
            let Some((number, record)) = self.last_in(log).await? else {
                let detail = "this key was used before: for other colors, or its records here are gone";
                return Err(Problem::new(Code::KEY_REUSED, detail).within(place));
            };
            let replayed = Keyed { key: self.key, records }.replay(log, number, record).await;
            firsts.push(replayed.map_err(|problem| problem.within(place))?.first);
        }
        Ok(History::Replay(firsts))
    }
}
