//! A site's history as FlexLog keeps it, with its snapshots: numbers with holes, epochs, conditions on the tail, and
//! trims. Every record that enters one is checked, and added to the model.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flexlog_cache_core::message::Body;
use flexlog_cache_core::site::{Beginning, Ledger, Mark, Parts, Position, Record};
use flexlog_cache_core::{Dot, Vector};

use crate::commits::CommitSet;
use crate::invariants::{Check, Invariant, closed, gapless, once};
use crate::model::{Commit, Effect};
use crate::users::STRICT;
use crate::world::World;

/// The first byte of a part of a long record. The part's index and the number of parts follow.
pub(crate) const PART_FORMAT: u8 = 4;
const MAX_RECORD_BYTES: usize = 1 << 20;

#[derive(Clone, Default)]
pub(crate) struct Log {
    records: VecDeque<(Position, Arc<[u8]>)>,
    pub(crate) tail: Position,
    pub(crate) snapshots: BTreeMap<Position, Vec<u8>>,
    /// All dots, also those that were trimmed.
    pub(crate) vector: Vector,
    pub(crate) newest: Option<Box<Mark>>,
    /// The parts of a long record that were appended so far.
    partial: Vec<u8>,
}

impl Log {
    /// Drops all records.
    pub(crate) fn begin(&mut self, Beginning { mark, ledger }: Beginning) {
        *self = Self { tail: self.tail, vector: mark.vector.clone(), ..Self::default() };
        self.next_epoch();
        self.snapshots.insert(self.tail, ledger.encode());
        self.push(Record::Mark(Box::new(mark.clone())).encode().into());
        self.newest = Some(Box::new(mark));
    }

    pub(crate) fn next_epoch(&mut self) {
        self.tail = Position(((self.tail.0 >> 32) + 1) << 32 | 1);
    }

    /// A failed conditional append still consumes a sequence number.
    pub(crate) fn skip(&mut self) {
        self.tail.0 += 1;
    }

    /// Returns the encoded record that these bytes are or complete.
    fn assemble(&mut self, bytes: &Arc<[u8]>) -> Option<Arc<[u8]>> {
        let [PART_FORMAT, index, count, ref chunk @ ..] = bytes[..] else { return Some(bytes.clone()) };
        if index == 0 {
            self.partial.clear();
        }
        self.partial.extend_from_slice(chunk);
        (index + 1 == count).then(|| std::mem::take(&mut self.partial).into())
    }

    pub(crate) fn push(&mut self, bytes: Arc<[u8]>) {
        self.records.push_back((self.tail, bytes));
        self.skip();
    }

    pub(crate) fn from(&self, start: Position) -> impl Iterator<Item = &(Position, Arc<[u8]>)> {
        self.records.range(self.records.partition_point(|(position, _)| *position < start)..)
    }

    pub(crate) fn is_trimmed_at(&self, position: Position) -> bool {
        self.records.front().is_some_and(|(first, _)| position < *first)
    }

    pub(crate) fn trim(&mut self, before: Position) {
        self.records.retain(|(position, _)| *position >= before);
        self.snapshots.retain(|position, _| *position >= before);
    }

    /// The log's first mark, with its snapshot.
    pub(crate) fn first(&self) -> Result<(Position, Beginning), crate::Violation> {
        self.first_from(Position::default())
    }

    /// As [`Log::first`], but treats the records before `start` as trimmed.
    pub(crate) fn first_from(&self, start: Position) -> Result<(Position, Beginning), crate::Violation> {
        let first = self.from(start).next().and_then(|(position, bytes)| {
            let Ok(Record::Mark(mark)) = Record::decode(bytes) else { return None };
            Some((*position, Beginning { mark: *mark, ledger: Ledger::decode(self.snapshots.get(position)?).ok()? }))
        });
        first.map_or_else(
            || Invariant::Gapless.broken("a history begins without a mark and its snapshot".to_owned()),
            Ok,
        )
    }

    /// The state after replaying the whole log.
    pub(crate) fn replayed(&self) -> Result<Beginning, crate::Violation> {
        let (_, mut beginning) = self.first()?;
        let mut parts = Parts::default();
        let records =
            self.records.iter().skip(1).filter_map(|(_, bytes)| Record::decode(&parts.push(bytes.to_vec())?).ok());
        records.for_each(|record| beginning.replay(record));
        Ok(beginning)
    }
}

impl World {
    pub(crate) fn append(&mut self, site: usize, bytes: Arc<[u8]>) -> Check {
        if bytes.len() > MAX_RECORD_BYTES {
            return Invariant::Live.broken(format!("site {site} appends {} bytes, which the log refuses", bytes.len()));
        }
        let Some(whole) = self.sites[site].log.assemble(&bytes) else {
            self.sites[site].log.push(bytes);
            self.count("records in parts");
            return Ok(());
        };
        let Ok(record) = Record::decode(&whole) else {
            return Invariant::Gapless.broken(format!("site {site} appends an invalid record"));
        };
        self.trace(|| format!("site {site} appends {record:?}"));
        self.mix(&bytes);
        if let Some(dot) = record.dot() {
            gapless::check(self, site, dot, &record)?;
            if dot.site == self.sites[site].id {
                self.record_origin(site, dot, &record);
            }
            closed::check(self, site, dot)?;
            once::check_record(self, site, &record)?;
            self.sites[site].log.vector.add(dot);
        }
        self.sites[site].log.push(bytes);
        match record {
            Record::Mark(mark) => self.sites[site].log.newest = Some(mark),
            Record::Alias(..) => self.count("aliases"),
            Record::Answer { .. } => once::check_answers(self)?,
            _ => {}
        }
        Ok(())
    }

    fn record_origin(&mut self, site: usize, dot: Dot, record: &Record) {
        if let Record::Txn(_, txn) = record {
            self.record_erasure(site, txn);
        }
        let model = &mut self.model;
        let (commit, is_full) = match record {
            Record::Txn(_, txn) => (model.by_count.get(&(txn.run, txn.count)).copied(), txn.body != Body::Empty),
            Record::Answer { call, outcome: Ok(value), .. } => {
                let answer = model.by_count.get(call).copied().map(|call| {
                    let (causes, effects) = (CommitSet::only(call), vec![(STRICT, Effect::Count(1))]);
                    model.add(Commit { causes, effects, answer: Some((call, value.clone())), ..Commit::default() })
                });
                model.answers |= answer.into_iter().collect();
                (answer, true)
            }
            _ => (None, false),
        };
        model.record_origin(dot.site, self.sites[site].log.vector.clone(), commit, is_full);
    }
}
