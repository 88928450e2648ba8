//! The state of a transactional id, and its transitions. It is pure.
//!
//! ```text
//! state    producer 8, epoch 2 | previous producer 8, epoch 2, or -1 | count 8 | timeout 4, in ms | start 8, in ms
//!          | phase 1 | topics, each: name, partitions | groups
//! ```

use std::collections::{BTreeMap, BTreeSet};

use flexlog_planted::planted_bug;

use crate::error::{Code, Error, Malformed, Result};
use crate::wire::{Decoded, Reader, Writer};

/// The longest timeout, which is Flink's default.
const MAX_TIMEOUT_MS: i32 = 3_600_000;
/// The memory that a state takes besides its names, a name besides its text, and a partition.
const OVERHEAD_BYTES: usize = 512;
const NAME_OVERHEAD_BYTES: usize = 96;
const PARTITION_BYTES: usize = 8;
/// The size of one state, all of which each change stores again.
const MAX_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Producer {
    pub id: i64,
    pub epoch: i16,
}

impl Producer {
    const NONE: Self = Self { id: -1, epoch: -1 };

    pub fn decode(r: &mut Reader) -> Decoded<Self> {
        Ok(Self { id: r.i64()?, epoch: r.i16()? })
    }

    /// `None` for the id -1.
    pub fn decode_optional(r: &mut Reader) -> Decoded<Option<Self>> {
        Ok(Some(Self::decode(r)?).filter(|producer| producer.id >= 0))
    }

    pub fn encode(producer: Option<Self>, w: &mut Writer) -> &mut Writer {
        let Self { id, epoch } = producer.unwrap_or(Self::NONE);
        w.i64(id).i16(epoch)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Commit,
    Abort,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// The producer has begun no transaction.
    Empty,
    Open,
    /// The outcome is final, and is being applied.
    Ending(Outcome),
    Ended(Outcome),
}

/// In the order of their stored numbers, with Kafka's names.
pub(crate) const PHASES: [(Phase, &str); 6] = [
    (Phase::Empty, "Empty"),
    (Phase::Open, "Ongoing"),
    (Phase::Ending(Outcome::Commit), "PrepareCommit"),
    (Phase::Ending(Outcome::Abort), "PrepareAbort"),
    (Phase::Ended(Outcome::Commit), "CompleteCommit"),
    (Phase::Ended(Outcome::Abort), "CompleteAbort"),
];

impl Phase {
    fn number(self) -> usize {
        PHASES.iter().position(|(phase, _)| *phase == self).unwrap_or_default()
    }

    pub fn name(self) -> &'static str {
        PHASES[self.number()].1
    }

    pub fn is_unfinished(self) -> bool {
        matches!(self, Self::Open | Self::Ending(_))
    }
}

/// One transaction: its producer's id, and [`Transaction::count`].
pub(crate) type Serial = (i64, u64);

/// A transactional id, with its latest transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Transaction {
    pub producer: Producer,
    /// The producer that has asked for this epoch, and may ask again.
    previous: Option<Producer>,
    /// The transactions that were begun.
    pub count: u64,
    pub timeout_ms: i32,
    /// In milliseconds since 1970.
    pub started_at: i64,
    pub phase: Phase,
    /// Both are empty unless it is unfinished.
    pub partitions: BTreeMap<String, BTreeSet<i32>>,
    pub groups: BTreeSet<String>,
}

fn fenced() -> Error {
    Code::PRODUCER_FENCED.because("a producer is fenced by a timeout, an operator or a successor: start it again")
}

pub(crate) fn check_timeout(timeout_ms: i32) -> Result<()> {
    if (1..=MAX_TIMEOUT_MS).contains(&timeout_ms) {
        return Ok(());
    }
    Err(Code::INVALID_TRANSACTION_TIMEOUT.because("set transaction.timeout.ms to at most 3600000, an hour"))
}

impl Transaction {
    pub fn new(id: i64, previous: Option<Producer>, timeout_ms: i32) -> Self {
        Self {
            producer: Producer { id, epoch: 0 },
            previous,
            count: 0,
            timeout_ms,
            started_at: -1,
            phase: Phase::Empty,
            partitions: BTreeMap::new(),
            groups: BTreeSet::new(),
        }
    }

    pub fn serial(&self) -> Serial {
        (self.producer.id, self.count)
    }

    pub fn outcome_to_apply(&self) -> Option<Outcome> {
        if let Phase::Ending(outcome) = self.phase { Some(outcome) } else { None }
    }

    pub fn is_overdue(&self, now: i64) -> bool {
        self.phase == Phase::Open && now.saturating_sub(self.started_at) >= self.timeout_ms.into()
    }

    pub fn has_partition(&self, topic: &str, index: i32) -> bool {
        self.partitions.get(topic).is_some_and(|indexes| indexes.contains(&index))
    }

    pub fn each_partition(&self) -> impl Iterator<Item = (&str, i32)> {
        self.partitions.iter().flat_map(|(topic, indexes)| indexes.iter().map(move |index| (topic.as_str(), *index)))
    }

    /// More than its memory and its encoding.
    pub fn bytes(&self) -> usize {
        let names = self.partitions.keys().chain(&self.groups).map(|name| NAME_OVERHEAD_BYTES + name.len());
        let partitions: usize = self.partitions.values().map(BTreeSet::len).sum();
        OVERHEAD_BYTES + names.sum::<usize>() + PARTITION_BYTES * partitions
    }

    fn check_producer(&self, producer: Producer) -> Result<()> {
        if producer.id != self.producer.id {
            return Err(unknown_producer());
        }
        if producer.epoch == self.producer.epoch { Ok(()) } else { Err(fenced()) }
    }

    /// Checks that a producer may add records or offsets to what `is_added`, and returns [`Transaction::count`].
    pub fn check_open(&self, producer: Producer, is_added: bool) -> Result<u64> {
        self.check_producer(producer).map_err(|error| error.fenced_as(Code::INVALID_PRODUCER_EPOCH))?;
        if self.phase == Phase::Open && is_added {
            return Ok(self.count);
        }
        Err(Code::INVALID_TXN_STATE.because("no open transaction has this partition or group: abort, and begin again"))
    }

    /// `InitProducerId`. If the result is ending, call it again once that is finished.
    pub fn init(mut self, given: Option<Producer>, timeout_ms: i32, new_id: i64) -> Result<Self> {
        let is_retry = given.is_some() && given == self.previous;
        if !is_retry && given.is_some_and(|given| given != self.producer) {
            return Err(fenced());
        }
        match self.phase {
            Phase::Ending(_) => return Ok(self),
            // A retry that is late must not abort the transaction that followed its first attempt.
            _ if is_retry => {}
            Phase::Open => return Ok(Self { previous: given, timeout_ms, ..self.fence() }),
            Phase::Empty | Phase::Ended(_) => {
                self.producer.epoch = self.producer.epoch.saturating_add(1);
                self = Self { previous: given, timeout_ms, phase: Phase::Empty, ..self };
            }
        }
        // The highest epoch is kept for fencing.
        Ok(if self.producer.epoch == i16::MAX { Self::new(new_id, given, timeout_ms) } else { self })
    }

    /// Aborts the open transaction without its producer, whose further requests must not begin another.
    pub fn fence(mut self) -> Self {
        self.producer.epoch = self.producer.epoch.saturating_add(1);
        Self { previous: None, phase: Phase::Ending(Outcome::Abort), ..self }
    }

    pub fn time_out(self) -> Self {
        planted_bug!(TimeoutKeepsEpoch => return Self { phase: Phase::Ending(Outcome::Abort), ..self });
        self.fence()
    }

    /// Begins a transaction unless one is open, and lets `add` extend it. One that is ending stays as it is.
    pub fn extend(mut self, producer: Producer, now: i64, add: impl FnOnce(&mut Self)) -> Result<Self> {
        self.check_producer(producer)?;
        match self.phase {
            Phase::Ending(_) => return Ok(self),
            Phase::Open => {}
            Phase::Empty | Phase::Ended(_) => {
                self = Self { count: self.count + 1, started_at: now, phase: Phase::Open, ..self };
            }
        }
        add(&mut self);
        if self.bytes() > MAX_BYTES {
            let why = "a transaction has too many partitions and groups: commit after at most 30,000 partitions";
            return Err(Code::INVALID_REQUEST.because(why));
        }
        Ok(self)
    }

    /// `EndTxn`, which may be a repetition.
    pub fn end(self, producer: Producer, outcome: Outcome) -> Result<Self> {
        self.check_producer(producer)?;
        match self.phase {
            Phase::Open => Ok(Self { phase: Phase::Ending(outcome), ..self }),
            Phase::Ending(earlier) | Phase::Ended(earlier) if earlier == outcome => Ok(self),
            _ => Err(Code::INVALID_TXN_STATE.because("no transaction is open: send records or offsets before its end")),
        }
    }

    /// The state once the outcome is applied everywhere.
    pub fn finished(self) -> Self {
        let Phase::Ending(outcome) = self.phase else { return self };
        Self { phase: Phase::Ended(outcome), partitions: BTreeMap::new(), groups: BTreeSet::new(), ..self }
    }

    pub fn encode<'a>(&self, w: &'a mut Writer) -> &'a mut Writer {
        Producer::encode(self.previous, Producer::encode(Some(self.producer), w));
        w.i64(self.count as i64).i32(self.timeout_ms).i64(self.started_at).i8(self.phase.number() as i8);
        w.array(&self.partitions, |w, (topic, indexes)| w.string(topic).values(indexes.iter().copied(), Writer::i32));
        w.values(&self.groups, |w, group| w.string(group))
    }

    pub fn decode(r: &mut Reader) -> Decoded<Self> {
        Ok(Self {
            producer: Producer::decode(r)?,
            previous: Producer::decode_optional(r)?,
            count: r.i64()? as u64,
            timeout_ms: r.i32()?,
            started_at: r.i64()?,
            phase: PHASES.get(r.i8()? as usize).ok_or(Malformed("its phase is unknown"))?.0,
            partitions: BTreeMap::from_iter(
                r.array(|r| Ok((r.string()?, BTreeSet::from_iter(r.values(Reader::i32)?))))?,
            ),
            groups: BTreeSet::from_iter(r.values(Reader::string)?),
        })
    }
}

pub(crate) fn unknown_producer() -> Error {
    Code::INVALID_PRODUCER_ID_MAPPING
        .because("its transactional.id has expired or has a new producer: initialize again")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: i16) -> Producer {
        Producer { id: 7, epoch }
    }

    fn open(epoch: i16) -> Transaction {
        let new = Transaction { producer: at(epoch), ..Transaction::new(7, None, 1000) };
        new.extend(at(epoch), 5, |it| _ = it.partitions.insert("t".into(), [2].into())).unwrap()
    }

    #[test]
    fn only_an_epoch_that_was_asked_for_can_be_asked_for_again() {
        let raised = open(3).init(Some(at(3)), 1000, 8).unwrap();
        assert_eq!((raised.producer, raised.phase), (at(4), Phase::Ending(Outcome::Abort)));
        let next = raised.finished().extend(at(4), 6, |_| {}).unwrap();
        assert_eq!(next.clone().init(Some(at(3)), 1000, 8), Ok(next));
        for fenced in [open(3).time_out(), open(3).init(None, 1000, 8).unwrap()].map(Transaction::finished) {
            assert_eq!(Code::of(&fenced.clone().init(Some(at(3)), 1000, 8)), Code::PRODUCER_FENCED);
            assert_eq!(Code::of(&fenced.clone().end(at(3), Outcome::Abort)), Code::PRODUCER_FENCED);
            assert_eq!(Code::of(&fenced.check_open(at(3), true)), Code::INVALID_PRODUCER_EPOCH);
        }
    }

    #[test]
    fn the_last_epoch_leads_to_a_new_id_once_the_old_one_has_finished() {
        let last = at(i16::MAX - 1);
        for given in [None, Some(last)] {
            let ending = open(last.epoch).init(given, 1000, 8).unwrap();
            assert_eq!(ending.clone().init(given, 1000, 8).map(|it| it.producer.id), Ok(7));
            assert_eq!(ending.finished().init(given, 1000, 8).map(|it| it.producer), Ok(Producer { id: 8, epoch: 0 }));
        }
    }

    #[test]
    fn an_outcome_is_final() {
        let ending = open(0).end(at(0), Outcome::Commit).unwrap();
        for state in [ending.clone(), ending.finished()] {
            assert_eq!(state.clone().end(at(0), Outcome::Commit).as_ref(), Ok(&state));
            assert_eq!(Code::of(&state.clone().end(at(0), Outcome::Abort)), Code::INVALID_TXN_STATE);
            assert!(!state.is_overdue(i64::MAX));
        }
    }

    #[test]
    fn a_state_keeps_its_bytes() {
        let state = open(3).extend(at(3), 9, |it| _ = it.groups.insert("g".into())).unwrap();
        let mut w = Writer::new(0, true);
        state.encode(&mut w);
        let bytes = w.finish().unwrap();
        let head = [&7_i64.to_be_bytes()[..], &[0, 3], &[0xff; 10], &1_i64.to_be_bytes(), &1000_i32.to_be_bytes()];
        assert_eq!(
            bytes,
            [&head.concat()[..], &5_i64.to_be_bytes(), b"\x01\x02\x02t\x02\0\0\0\x02\0\x02\x02g"].concat()
        );
        assert_eq!(Transaction::decode(&mut Reader::new(bytes.into(), 0, true)), Ok(state));
    }
}
