//! Appends record batches, exactly once for an idempotent producer.
//!
//! Such a producer is a tag of the partition's color. The last record of each of its appends has the tag, and a header
//! with the producer's state. Each append is conditional on the tag's last number, so of two gateways that have the
//! same batch only one stores it. A gateway's copy of the state is only a cache.
//!
//! The shard may release the slot of an idle producer's tag. The state stays in its last record, so nothing is lost.
//! Conversely, a [`state_tag`] keeps it in a slot when that record is trimmed or compacted.

pub(crate) mod history;
pub(crate) mod marker;
pub(crate) mod parts;
pub(crate) mod plain;
pub(crate) mod state_tag;
pub(crate) mod target;
pub(crate) mod throttle;
pub(crate) mod transactional;

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use flexlog_client::{AppendError, Condition, PrevOutcome, Record, SeqNum, Tag};
use flexlog_protocol::quota::PRODUCER_PREFIX;
use tokio::sync::Mutex;

use self::history::{History, State};
use self::parts::Part;
use self::plain::Fence;
use self::target::Target;
use self::transactional::Joined;
use crate::error::{Code, Result};
use crate::record::PRODUCER;

/// Upper bounds of what the headers add to a record, and to an append with its tags and a transaction's notes.
pub(crate) const MARK_HEADER_BYTES: usize = 160;
const MARK_BYTES: usize = 416;
/// How many appends back a duplicate finds its offset. Clients have at most five batches in flight.
const MAX_LOOKBACK: usize = 256;
/// The most producers of a partition whose state stays cached while they are idle.
const MAX_CACHED: usize = 256;
/// How often one batch may lose the race with another gateway before its client has to retry.
const MAX_CONFLICTS: usize = 64;
/// After this idle time the gateway asks whether a producer's tag still has its slot. A false condition would be safe,
/// but leaves a gap in the offsets.
const SLOT_CHECK_AFTER: Duration = Duration::from_millis(250);

/// The producer of a batch, and the sequence numbers of its records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sequence {
    pub producer: i64,
    pub epoch: i16,
    pub first: i32,
    pub count: u32,
}

impl Sequence {
    /// Sequence numbers wrap to 0 after `i32::MAX`.
    fn next(self) -> i32 {
        self.first.wrapping_add_unsigned(self.count) & i32::MAX
    }

    fn precedes(self, other: Self) -> bool {
        (1..1 << 30).contains(&(other.first.wrapping_sub(self.first) & i32::MAX))
    }
}

/// Nodes forget a tag with this prefix once its records are trimmed.
pub(crate) fn producer_tag(producer: i64) -> Result<Tag> {
    Ok(Tag::new(format!("{PRODUCER_PREFIX}{producer}"))?)
}

/// 62 random bits.
pub(crate) fn random_id() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().1 & u64::MAX >> 2
}

/// The state after one append. A batch that exceeds the limits of an append takes several.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    batch: Sequence,
    /// How many of the batch's records are stored.
    stored: u32,
    /// The number of the batch's first record; `None` in its first append, which cannot know it.
    first: Option<SeqNum>,
    /// The sequence number at which the producer has recently started without a predecessor, unless that is 0. It is
    /// an earlier header of the same name, which older releases neither read nor show.
    start: Option<i32>,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sequence { producer, epoch, first, count } = self.batch;
        write!(f, "{producer} {epoch} {first} {count} {}", self.stored)?;
        self.first.map_or(Ok(()), |first| write!(f, " {first}"))
    }
}

impl Mark {
    /// The mark on the record with this number, with its `first` filled in.
    fn of(number: SeqNum, record: &Record) -> Option<Self> {
        let mut fields = str::from_utf8(record.header(PRODUCER)?).ok()?.split(' ');
        let mut own = record.headers().filter(|(name, _)| *name == PRODUCER);
        let start = own.find_map(|(_, value)| str::from_utf8(value?).ok()?.parse::<i32>().ok());
        let (producer, epoch) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let (first, count) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let stored = fields.next()?.parse().ok().filter(|stored| (1..=count).contains(stored))?;
        let batch = Sequence { producer, epoch, first, count };
        let first = match fields.next() {
            Some(first) => first.parse().ok()?,
            None => SeqNum::new(number.epoch(), number.counter().checked_sub(stored - 1)?),
        };
        Some(Self { batch, stored, first: Some(first), start })
    }

    /// The record with this mark and its producer's tag.
    fn put_on(self, record: &Record) -> Result<Record> {
        let texts = [self.start.map(|start| start.to_string()), Some(self.to_string())];
        let own = texts.iter().flatten().map(|text| (PRODUCER, Some(text.as_bytes())));
        Ok(record.clone().with_headers(record.headers().chain(own))?.with_tag(producer_tag(self.batch.producer)?)?)
    }

    /// The batch's first number if it ends at `last` without a gap. Otherwise no base offset describes its records.
    fn first_if_consecutive(self, last: SeqNum) -> Option<SeqNum> {
        self.first.filter(|first| first.plus(self.stored - 1) == Some(last))
    }
}

/// What to do with a batch.
#[derive(PartialEq, Eq, Debug)]
enum Verdict {
    /// Append its records from this index on.
    Append(u32),
    /// It is the last one that was stored.
    Stored,
    /// It precedes that one.
    Earlier,
    Refuse(Code),
}

/// `follows_failure`: an earlier batch on the same connection has failed, so this one must not become the first.
fn judge(mark: Option<Mark>, batch: Sequence, follows_failure: bool) -> Verdict {
    let append_if =
        |is_next| if is_next { Verdict::Append(0) } else { Verdict::Refuse(Code::OUT_OF_ORDER_SEQUENCE_NUMBER) };
    let Some(Mark { batch: last, stored, .. }) = mark else { return append_if(batch.first == 0 || !follows_failure) };
    if batch.epoch < last.epoch {
        Verdict::Refuse(Code::INVALID_PRODUCER_EPOCH)
    } else if batch.epoch > last.epoch {
        append_if(batch.first == 0)
    } else if batch == last {
        if stored == last.count { Verdict::Stored } else { Verdict::Append(stored) }
    } else if batch.precedes(last) {
        Verdict::Earlier
    } else {
        append_if(batch.first == last.next() && stored == last.count)
    }
}

/// Whether `batch` was stored, although the next older mark in the log is `older`. Sequence numbers have no gaps, so
/// its own mark was removed by compaction.
fn is_skipped(older: Mark, batch: Sequence) -> bool {
    let next = Sequence { first: older.batch.next(), ..older.batch };
    older.batch.epoch < batch.epoch || older.batch == batch || next.first == batch.first || next.precedes(batch)
}

/// [`Mark::start`] for the append of `batch` after `previous`.
fn start_of(batch: Sequence, previous: Option<Mark>) -> Option<i32> {
    match previous.filter(|it| it.batch == batch || (it.batch.epoch, it.batch.next()) == (batch.epoch, batch.first)) {
        // It is dropped before sequence numbers wrap around to it.
        Some(mark) => mark.start.filter(|&first| first == batch.first || Sequence { first, ..batch }.precedes(batch)),
        None => (batch.first != 0).then_some(batch.first),
    }
}

/// A producer's state, and when it was last confirmed. The lock serves batches in the order of their arrival.
type Cached = Mutex<Option<(State, Instant)>>;

/// What a gateway remembers of a partition's producers.
#[derive(Default)]
pub(crate) struct Producers {
    idempotent: RefCell<HashMap<i64, Rc<Cached>>>,
    fence: Fence,
}

impl Producers {
    fn get(&self, producer: i64) -> Rc<Cached> {
        let mut all = self.idempotent.borrow_mut();
        if all.len() >= MAX_CACHED && !all.contains_key(&producer) {
            all.retain(|_, state| Rc::strong_count(state) > 1);
        }
        Rc::clone(all.entry(producer).or_default())
    }

    /// Drops a producer's cached state, which saves its next batch a false condition.
    pub fn forget(&self, producer: i64) {
        if let Some(Ok(mut cached)) = self.idempotent.borrow().get(&producer).map(|cached| cached.try_lock()) {
            *cached = None;
        }
    }
}

/// An idempotent producer's batch on its way into a partition.
pub(crate) struct IdempotentAppend<'a> {
    pub target: &'a Target,
    pub batch: Sequence,
    pub parts: &'a [Part],
}

impl IdempotentAppend<'_> {
    /// Stores the batch unless it is stored already, and returns the same as [`plain::append`]. `follows_failure` is
    /// called once the producer's earlier batches have ended.
    pub async fn run(&self, follows_failure: impl Fn() -> bool) -> Result<Option<SeqNum>> {
        let target = self.target;
        let producer = target.partition.producers.get(self.batch.producer);
        let mut cached = producer.lock().await;
        let history = History::new(&target.partition.log, self.batch.producer)?;
        let judged = |state: &State| match judge(state.mark, self.batch, follows_failure()) {
            // Compaction may have removed the later marks of a released tag.
            Verdict::Refuse(Code::OUT_OF_ORDER_SEQUENCE_NUMBER) if state.is_released && target.is_compacted => {
                judge(None, self.batch, follows_failure())
            }
            verdict => verdict,
        };
        // After a failure the state is unknown. And only the log can justify anything but an append.
        let mut state = match cached.take().filter(|(state, _)| matches!(judged(state), Verdict::Append(_))) {
            Some((state, time)) if time.elapsed() < SLOT_CHECK_AFTER || !history.lacks_slot().await? => {
                let joined = target.transaction.as_ref().zip(state.joined);
                State { joined: joined.and_then(|(transaction, last)| transaction.continues(last, time)), ..state }
            }
            _ => history.load().await?,
        };
        let mut turn = None;
        let mut conflicts = 0;
        loop {
            let from = match judged(&state) {
                Verdict::Append(from) => from as usize,
                Verdict::Stored => {
                    *cached = Some((state, Instant::now()));
                    return Ok(state.mark.zip(state.last).and_then(|(mark, last)| mark.first_if_consecutive(last)));
                }
                Verdict::Earlier => return self.find_duplicate(&history, state).await,
                Verdict::Refuse(code) => return Err(code.into()),
            };
            let (mut part, mark) = self.part(from, state.mark)?;
            let mut conditions = vec![Condition::Tag { tag: history.tag.clone(), last: state.slot() }];
            if let (Some(transaction), None) = (&target.transaction, state.joined) {
                state.joined = Some(Box::pin(transaction.join(target, self.batch, state.last)).await?);
            }
            if let Some(joined) = state.joined {
                conditions.push(joined.prepare(&mut part, self.batch.producer)?);
            }
            let count = part.records.len() as u32;
            // The parts of a batch are not interleaved with the principal's other batches.
            let held = match turn.take() {
                Some(held) => held,
                None => target.appender.turn.lock().await,
            };
            if from == 0 {
                target.check(false).await?;
            }
            let pending = target.submit(part, conditions).await?;
            turn = (mark.stored < self.batch.count).then_some(held);
            state = match pending.await {
                Ok(first) => {
                    let mark = Some(Mark { first: mark.first.or(Some(first)), ..mark });
                    let joined = state.joined.map(|it| Joined { hold: it.hold.or(Some(first)), ..it });
                    State { last: first.plus(count - 1), is_released: false, mark, joined }
                }
                Err(AppendError::ConditionFailed { last, .. }) if conflicts < MAX_CONFLICTS => {
                    conflicts += 1;
                    // Of two conditions, either may have met that number.
                    if state.joined.is_some() { history.load().await? } else { history.state_at(last).await? }
                }
                Err(error) => return Err(error.into()),
            };
        }
    }

    /// The append that begins at the index `from`, and the mark on its last record.
    fn part(&self, from: usize, previous: Option<Mark>) -> Result<(Part, Mark)> {
        let mut part = Part::after(self.parts, from).ok_or(Code::OUT_OF_ORDER_SEQUENCE_NUMBER)?;
        let first = previous.filter(|_| from > 0).and_then(|mark| mark.first);
        let start = start_of(self.batch, previous);
        let mark = Mark { batch: self.batch, stored: (from + part.records.len()) as u32, first, start };
        if let Some(last) = part.records.last_mut() {
            *last = mark.put_on(last)?.with_tag(state_tag::encode(mark)?)?;
        }
        Ok((part, mark))
    }

    /// Whether compaction can explain that the batch has no mark. The topic's policy does not tell: it may have
    /// changed, and a partition's color may have its own.
    async fn may_be_removed(&self) -> Result<bool> {
        Ok(!self.target.partition.log.removed_extents().await?.is_empty())
    }

    /// Finds the numbers of a batch that precedes the producer's last. On `OUT_OF_ORDER_SEQUENCE_NUMBER` a client sends
    /// the batch again in a new epoch, so one that was stored must never get that.
    async fn find_duplicate(&self, history: &History<'_>, mut state: State) -> Result<Option<SeqNum>> {
        let start = state.mark.and_then(|mark| mark.start);
        for _ in 0..MAX_LOOKBACK {
            let Some((mark, last)) = state.mark.zip(state.last) else { break };
            if mark.batch == self.batch && mark.stored == self.batch.count {
                return Ok(mark.first_if_consecutive(last));
            }
            if mark.batch.epoch != self.batch.epoch || !self.batch.precedes(mark.batch) {
                if is_skipped(mark, self.batch) && self.may_be_removed().await? {
                    break;
                }
                return Err(Code::OUT_OF_ORDER_SEQUENCE_NUMBER.into());
            }
            state = match history.last_upto(last.below().unwrap_or_default()).await? {
                PrevOutcome::Record { number, record } => State::at(number, &record),
                PrevOutcome::Nothing => {
                    if self.may_be_removed().await? {
                        break;
                    }
                    return Err(Code::OUT_OF_ORDER_SEQUENCE_NUMBER.into());
                }
                PrevOutcome::Trimmed { .. } => break,
            };
        }
        // A later batch has overtaken it while the producer had no record, so nothing shows that it was stored.
        if start.is_some_and(|first| self.batch.precedes(Sequence { first, ..self.batch })) {
            return Err(Code::OUT_OF_ORDER_SEQUENCE_NUMBER.into());
        }
        // Clients take this for success without an offset.
        Err(Code::DUPLICATE_SEQUENCE_NUMBER.into())
    }
}

#[cfg(test)]
mod tests {
    use flexlog_client::Epoch;

    use super::*;

    fn batch(epoch: i16, first: i32, count: u32) -> Sequence {
        Sequence { producer: 7, epoch, first, count }
    }

    #[test]
    fn batches_are_judged_by_epoch_and_sequence() {
        let out_of_order = || Verdict::Refuse(Code::OUT_OF_ORDER_SEQUENCE_NUMBER);
        let after = |last: Sequence, stored, next| {
            judge(Some(Mark { batch: last, stored, first: None, start: None }), next, false)
        };
        let last = batch(3, 10, 5);
        assert_eq!(after(last, 5, batch(3, 15, 1)), Verdict::Append(0));
        assert_eq!(after(last, 5, last), Verdict::Stored);
        assert_eq!(after(last, 2, last), Verdict::Append(2));
        assert_eq!(after(last, 2, batch(3, 15, 1)), out_of_order(), "the last batch is incomplete");
        assert_eq!(after(last, 5, batch(3, 16, 1)), out_of_order());
        assert_eq!(after(last, 5, batch(3, 10, 6)), out_of_order());
        assert_eq!(after(last, 5, batch(3, 5, 5)), Verdict::Earlier);
        assert_eq!(after(last, 5, batch(2, 15, 1)), Verdict::Refuse(Code::INVALID_PRODUCER_EPOCH));
        assert_eq!([0, 15].map(|first| after(last, 2, batch(4, first, 1))), [Verdict::Append(0), out_of_order()]);

        let wrapping = batch(0, i32::MAX - 1, 5);
        assert_eq!(after(wrapping, 5, batch(0, 3, 1)), Verdict::Append(0));
        assert_eq!(after(batch(0, 3, 1), 1, wrapping), Verdict::Earlier);

        let new = |first, follows_failure| judge(None, batch(0, first, 1), follows_failure);
        assert_eq!(
            [new(9, false), new(0, true), new(9, true)],
            [Verdict::Append(0), Verdict::Append(0), out_of_order()]
        );
    }

    #[test]
    fn a_removed_mark_is_told_from_a_batch_with_other_bounds() {
        let after =
            |older: Sequence| is_skipped(Mark { batch: older, stored: 1, first: None, start: None }, batch(3, 10, 5));
        assert_eq!([batch(3, 5, 5), batch(3, 0, 5), batch(2, 50, 5), batch(3, 10, 5)].map(after), [true; 4]);
        assert_eq!([batch(3, 10, 4), batch(3, 8, 5)].map(after), [false; 2]);
    }

    #[test]
    fn the_largest_mark_fits_and_round_trips() {
        let batch = Sequence { producer: i64::MAX, epoch: i16::MAX, first: i32::MAX, count: 200_000 };
        let mark = Mark {
            batch,
            stored: 200_000,
            first: Some(SeqNum::new(Epoch(u32::MAX), u32::MAX - 1)),
            start: Some(i32::MAX),
        };
        let plain = Record::new("").unwrap();
        let state = state_tag::encode(mark).unwrap();
        assert_eq!(
            state_tag::decode(&state, SeqNum::MIN),
            Some(Mark { first: Some(state_tag::UNKNOWN_FIRST), ..mark })
        );
        let marked = mark.put_on(&plain).unwrap().with_tag(state).unwrap();
        assert_eq!(marked.header(PRODUCER), Some(mark.to_string().as_bytes()), "what older releases read");
        assert!(marked.encoded_headers().len() <= MARK_HEADER_BYTES);
        let mut part = Part { records: vec![plain.clone(), marked.clone()], compressed: None };
        Joined { count: u64::MAX, hold: None }.prepare(&mut part, batch.producer).unwrap();
        assert!(part.records.iter().map(|it| it.encoded_len() - plain.encoded_len()).sum::<usize>() <= MARK_BYTES);
        assert_eq!(Mark::of(SeqNum::MIN, &marked), Some(mark));
    }
}
