//! Appends record batches, exactly once for an idempotent producer.
//!
//! Such a producer is a tag of the partition's color. The last record of each of its appends has the tag, and a header
//! with the producer's state. Each append is conditional on the tag's last number, so of two gateways that have the
//! same batch only one stores it. A gateway's copy of the state is only a cache.
//!
//! The shard may release the slot of an idle producer's tag. The state stays in its last record, so nothing is lost.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::rc::Rc;

use flexlog_client::{AppendError, Condition, PrevOutcome, ReadOutcome, Record, SeqNum, Tag};
use flexlog_protocol::limits::{MAX_RECORDS_PER_TOKEN, MAX_TOKEN_BYTES};
use flexlog_protocol::quota::PRODUCER_PREFIX;
use tokio::sync::Mutex;

use crate::callers::Appender;
use crate::error::{Code, Error, Result};
use crate::partition::Partition;
use crate::record::PRODUCER;

/// An upper bound of what the tag and the header add to a record.
pub(crate) const MARK_BYTES: usize = 160;
/// How many appends back a duplicate finds its offset. Clients have at most five batches in flight.
const MAX_LOOKBACK: usize = 256;
/// The most producers of a partition whose state stays cached while they are idle.
const MAX_CACHED: usize = 256;
/// How often one batch may lose the race with another gateway before its client has to retry.
const MAX_CONFLICTS: usize = 64;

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

    /// Nodes forget a tag with this prefix once its records are trimmed.
    fn tag(self) -> Result<Tag> {
        Ok(Tag::new(format!("{PRODUCER_PREFIX}{}", self.producer))?)
    }
}

/// The state after one append. A batch that exceeds the limits of an append takes several.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Mark {
    batch: Sequence,
    /// How many of the batch's records are stored.
    stored: u32,
    /// The number of the batch's first record; `None` in its first append, which cannot know it.
    first: Option<SeqNum>,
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
        let (producer, epoch) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let (first, count) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        let stored = fields.next()?.parse().ok().filter(|stored| (1..=count).contains(stored))?;
        let batch = Sequence { producer, epoch, first, count };
        let first = match fields.next() {
            Some(first) => first.parse().ok()?,
            None => SeqNum::new(number.epoch(), number.counter().checked_sub(stored - 1)?),
        };
        Some(Self { batch, stored, first: Some(first) })
    }

    /// The batch's first number if it ends at `last` without a gap. Otherwise no base offset describes its records.
    fn first_if_consecutive(self, last: SeqNum) -> Option<SeqNum> {
        self.first.filter(|first| first.plus(self.stored - 1) == Some(last))
    }
}

/// A producer's tag in the log.
#[derive(Clone, Copy, Default)]
struct State {
    last: Option<SeqNum>,
    /// `None` for a new producer, and once its records are trimmed.
    mark: Option<Mark>,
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

/// The cached states of a partition's producers. Each lock serves batches in the order of their arrival.
#[derive(Default)]
pub(crate) struct Producers(RefCell<HashMap<i64, Rc<Mutex<Option<State>>>>>);

impl Producers {
    fn get(&self, producer: i64) -> Rc<Mutex<Option<State>>> {
        let mut all = self.0.borrow_mut();
        if all.len() >= MAX_CACHED && !all.contains_key(&producer) {
            all.retain(|_, state| Rc::strong_count(state) > 1);
        }
        Rc::clone(all.entry(producer).or_default())
    }
}

/// How many of these records fit into one append.
fn fitting(records: &[Record]) -> usize {
    let mut bytes = MARK_BYTES;
    let fits = |record: &&Record| {
        bytes += record.encoded_len();
        bytes <= MAX_TOKEN_BYTES
    };
    records.iter().take(MAX_RECORDS_PER_TOKEN).take_while(fits).count()
}

/// Appends a batch without a producer id. Returns its first number, if its records got consecutive ones.
pub(crate) async fn append(appender: &Appender, mut records: Vec<Record>) -> Result<Option<SeqNum>> {
    let mut submitted = Vec::new();
    let turn = appender.turn.lock().await;
    while !records.is_empty() {
        let count = fitting(&records);
        let rest = records.split_off(count);
        submitted.push((appender.log.submit_batch(records).await?, count as u32));
        records = rest;
    }
    drop(turn);
    let mut numbers: Option<(SeqNum, u32)> = None;
    let mut is_consecutive = true;
    for (pending, count) in submitted {
        let number = pending.await?;
        let (first, stored) = numbers.get_or_insert((number, 0));
        is_consecutive &= first.plus(*stored) == Some(number);
        *stored += count;
    }
    Ok(numbers.filter(|_| is_consecutive).map(|(first, _)| first))
}

/// An idempotent producer's batch on its way into a partition.
pub(crate) struct IdempotentAppend<'a> {
    pub partition: &'a Partition,
    pub appender: &'a Appender,
    pub batch: Sequence,
    pub records: &'a [Record],
}

impl IdempotentAppend<'_> {
    /// Stores the batch unless it is stored already, and returns the same as [`append`]. `follows_failure` is called
    /// once the producer's earlier batches have ended.
    pub async fn run(&self, follows_failure: impl Fn() -> bool) -> Result<Option<SeqNum>> {
        let producer = self.partition.producers.get(self.batch.producer);
        let mut cached = producer.lock().await;
        // After a failure the state is unknown. And only the log can justify anything but an append.
        let judged = |state: &State| judge(state.mark, self.batch, follows_failure());
        let mut state = match cached.take().filter(|state| matches!(judged(state), Verdict::Append(_))) {
            Some(state) => state,
            None => self.last_upto(SeqNum::MAX).await?,
        };
        let mut turn = None;
        let mut conflicts = 0;
        // The tag's last number for conditions. A released tag has none.
        let mut expected = state.last;
        loop {
            let from = match judged(&state) {
                Verdict::Append(from) => from as usize,
                Verdict::Stored => {
                    *cached = Some(state);
                    return Ok(state.mark.zip(state.last).and_then(|(mark, last)| mark.first_if_consecutive(last)));
                }
                Verdict::Earlier => return self.find_duplicate(state).await,
                Verdict::Refuse(code) => return Err(code.into()),
            };
            let (records, mark) = self.part(from, state.mark)?;
            let count = records.len() as u32;
            // The parts of a batch are not interleaved with the principal's other batches.
            let held = match turn.take() {
                Some(held) => held,
                None => self.appender.turn.lock().await,
            };
            let condition = Condition::Tag { tag: self.batch.tag()?, last: expected };
            let pending = self.appender.log.submit_if(records, condition).await?;
            turn = (mark.stored < self.batch.count).then_some(held);
            state = match pending.await {
                Ok(first) => {
                    expected = first.plus(count - 1);
                    State { last: expected, mark: Some(Mark { first: mark.first.or(Some(first)), ..mark }) }
                }
                Err(AppendError::ConditionFailed { last, .. }) if conflicts < MAX_CONFLICTS => {
                    conflicts += 1;
                    expected = last;
                    self.state_at(last).await?
                }
                Err(error) => return Err(error.into()),
            };
        }
    }

    /// The records of the append that begins at the index `from`, and the mark on the last of them.
    fn part(&self, from: usize, previous: Option<Mark>) -> Result<(Vec<Record>, Mark)> {
        let rest = &self.records[from..];
        let mut records = rest[..fitting(rest)].to_vec();
        let first = previous.filter(|_| from > 0).and_then(|mark| mark.first);
        let mark = Mark { batch: self.batch, stored: (from + records.len()) as u32, first };
        if let Some(last) = records.last_mut() {
            let text = mark.to_string();
            let headers = last.headers().chain([(PRODUCER, Some(text.as_bytes()))]);
            *last = last.clone().with_headers(headers)?.with_tag(self.batch.tag()?)?;
        }
        Ok((records, mark))
    }

    async fn last_upto(&self, upto: SeqNum) -> Result<State> {
        Ok(match self.partition.log.tag(self.batch.tag()?).read_prev(upto).await? {
            PrevOutcome::Record { number, record } => State { last: Some(number), mark: Mark::of(number, &record) },
            PrevOutcome::Trimmed { .. } | PrevOutcome::Nothing => State::default(),
        })
    }

    /// The state at the number that a false condition has met.
    async fn state_at(&self, last: Option<SeqNum>) -> Result<State> {
        // The tag may have been released after another gateway appended to it.
        let Some(number) = last else { return self.last_upto(SeqNum::MAX).await };
        Ok(match self.partition.log.read(number).await? {
            ReadOutcome::Record(record) => State { last, mark: Mark::of(number, &record) },
            ReadOutcome::Hole | ReadOutcome::Trimmed { .. } => State { last, mark: None },
            ReadOutcome::NotYet { .. } => {
                return Err(Error::unavailable("the producer's last record is not readable yet"));
            }
        })
    }

    /// Finds the numbers of a batch that precedes the producer's last.
    async fn find_duplicate(&self, mut state: State) -> Result<Option<SeqNum>> {
        for _ in 0..MAX_LOOKBACK {
            let Some((mark, last)) = state.mark.zip(state.last) else { break };
            if mark.batch == self.batch && mark.stored == self.batch.count {
                return Ok(mark.first_if_consecutive(last));
            }
            if mark.batch.epoch != self.batch.epoch || !self.batch.precedes(mark.batch) {
                return Err(Code::OUT_OF_ORDER_SEQUENCE_NUMBER.into());
            }
            let tagged = self.partition.log.tag(self.batch.tag()?);
            state = match tagged.read_prev(last.below().unwrap_or_default()).await? {
                PrevOutcome::Record { number, record } => State { last: Some(number), mark: Mark::of(number, &record) },
                PrevOutcome::Trimmed { .. } => break,
                PrevOutcome::Nothing => return Err(Code::OUT_OF_ORDER_SEQUENCE_NUMBER.into()),
            };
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
        let after = |last: Sequence, stored, next| judge(Some(Mark { batch: last, stored, first: None }), next, false);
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
    fn the_largest_mark_fits_and_round_trips() {
        let batch = Sequence { producer: i64::MAX, epoch: i16::MAX, first: i32::MAX, count: 200_000 };
        let mark = Mark { batch, stored: 200_000, first: Some(SeqNum::new(Epoch(u32::MAX), u32::MAX - 1)) };
        let plain = Record::new("").unwrap();
        let marked = plain.clone().with_headers([(PRODUCER, Some(mark.to_string()))]).unwrap();
        let marked = marked.with_tag(batch.tag().unwrap()).unwrap();
        assert!(marked.encoded_len() - plain.encoded_len() <= MARK_BYTES);
        assert_eq!(Mark::of(SeqNum::MIN, &marked), Some(mark));
    }
}
