//! Queries: reads, tails and trims, and their evaluation against the state.
//!
//! A query is answered from the locally settled state if that suffices. Otherwise it asks the leader for the tail, and
//! is then answered or waits until stable covers it.

use std::collections::BTreeSet;

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::transaction::{MAX_HOLES, Stable, producer_of_hold};
use flexlog_protocol::{Color, Lsn, Note, SeqNum, Tag, Time};
use rustc_hash::FxHashMap;

use super::by_color::ByColor;
use super::stats::{Count, Goal};
use crate::color::{ColorState, NumberStatus, predecessor};
use crate::io::Caller;
use crate::message::ConnId;
use crate::state::State;
use crate::{Validity, ensure};

/// The operation of a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum QueryKind {
    Read(SeqNum),
    Next(SeqNum),
    Prev(SeqNum),
    Tail,
    RemovedExtents,
    /// The state of the producer whose tag the query has.
    ProducerState,
    /// Whether the query's tag has a last number.
    TagSlot,
    SpentTags,
    /// The holds and holes from this number on. It may wait until no hold is at or below it.
    Stable {
        from: SeqNum,
        waits: bool,
    },
    /// Statistics, or a search by time.
    Stats(Count),
    Trim(SeqNum),
    /// Trims the query's tag, and optionally forgets its last number.
    TrimTag {
        upto: SeqNum,
        forget: bool,
    },
}

impl QueryKind {
    fn has_client_deadline(self) -> bool {
        matches!(self, Self::Read(_) | Self::Next(_) | Self::Prev(_) | Self::Stable { waits: true, .. })
    }
}

/// A request that has one answer.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) caller: Caller,
    pub(crate) color: Color,
    pub(crate) kind: QueryKind,
    /// Only records with this tag.
    pub(crate) tag: Option<Tag>,
    /// The client's own deadline, which applies once the tail is known.
    pub(crate) client_deadline: Time,
    /// The current deadline.
    pub(crate) deadline: Time,
    /// The owner's confirmed tail, and the lsn that must be committed before it is valid here.
    pub(crate) tail: Option<(SeqNum, Lsn)>,
    /// The request that was sent to the current leader for this query.
    pub(crate) requested: Option<Requested>,
    /// A forward search has found no record below this number. For statistics: the start of the last read.
    pub(crate) searched_upto: SeqNum,
    /// The number of reads that found only invisible records; each makes the next read larger. For statistics: the
    /// number of reads.
    pub(crate) skips: u32,
}

/// The kind of request that was sent to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Requested {
    Tail,
    Trim,
}

/// The next step for a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// Send this answer.
    Answer(Answer),
    /// The answer is the record of this number.
    Fetch(SeqNum),
    /// The answer depends on the store's records in `from..upto`.
    Search { from: SeqNum, upto: SeqNum },
    /// The leader must write a trim.
    Trim(SeqNum),
    /// The leader must write this note, which trims a tag.
    TrimTag(Note),
    /// The query needs the tail.
    NeedTail,
    /// The answer depends on a page of tags. Its arrival wakes the color's readers.
    NeedPage,
    /// The answer will be known when stable moves.
    Wait,
}

impl Verdict {
    /// Whether the query can finish with at most a read of the store.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Answer(_) | Self::Fetch(_) | Self::Search { .. })
    }
}

impl Query {
    /// Whether it reads from a number at or below `trim`.
    pub(super) fn starts_at_or_below(&self, trim: Option<SeqNum>) -> bool {
        matches!(self.kind, QueryKind::Read(n) | QueryKind::Next(n) if Some(n) <= trim)
    }

    pub(super) fn verdict(&self, state: &State) -> Verdict {
        let color = &state.colors.get_or_new(self.color);
        let evaluate = |first_pending| self.evaluate(state, color, first_pending);
        let Some((number, decision, is_overdue)) = state.undecided.first(self.color) else { return evaluate(None) };
        match evaluate(Some(number)) {
            // Only an overdue decision blocks the query.
            Verdict::Wait | Verdict::NeedTail if is_overdue && evaluate(None).is_final() => {
                Verdict::Answer(Answer::Pending { id: self.caller.1, number, decision })
            }
            verdict => verdict,
        }
    }

    /// Evaluates the query against `color`. `first_pending` is its first number that waits for a decision, which no
    /// reader gets or skips.
    fn evaluate(&self, state: &State, color: &ColorState, first_pending: Option<SeqNum>) -> Verdict {
        let commit = state.log.commit();
        let trim_point = || state.trim_point_of(self.color, self.tag.as_ref());
        let stable = first_pending.map_or(color.stable(), |first_pending| color.stable().min(first_pending));
        let id = self.caller.1;
        let tail = match self.tail {
            Some((_, after)) if commit < after => return Verdict::Wait,
            tail => tail.map(|(tail, _)| tail),
        };
        let last = || self.tag.as_ref().map_or(Ok(None), |tag| state.tags.last(self.color, tag));
        match self.kind {
            QueryKind::TagSlot => {
                last().map_or(Verdict::NeedPage, |last| Verdict::Answer(Answer::Noted { id, commit: last.is_some() }))
            }
            // A transaction stays open when its first record is trimmed.
            QueryKind::SpentTags => match state.spent_tags(self.color, |tag| producer_of_hold(tag).is_none()) {
                Ok(spent) => Verdict::Answer(Answer::SpentTags { id, spent }),
                Err(_) => Verdict::NeedPage,
            },
            QueryKind::Read(n) => match color.status_of(n) {
                NumberStatus::Trimmed(point) => Verdict::Answer(Answer::Trimmed { id, point }),
                NumberStatus::Record if first_pending.is_some_and(|first_pending| first_pending <= n) => Verdict::Wait,
                NumberStatus::Record => Verdict::Fetch(n),
                NumberStatus::Settled => Verdict::Search { from: n, upto: n.above() },
                NumberStatus::Hole => Verdict::Answer(Answer::Hole { id }),
                NumberStatus::Unsettled => match tail {
                    None => Verdict::NeedTail,
                    Some(tail) if n >= tail => Verdict::Answer(Answer::NotYet { id, tail }),
                    Some(_) => Verdict::Wait,
                },
            },
            QueryKind::Next(from) => {
                if let Some(point) = trim_point().filter(|point| *point >= from) {
                    // A tag that ends before `from` has lost nothing.
                    return last().map_or(Verdict::NeedPage, |_| Verdict::Answer(Answer::Trimmed { id, point }));
                }
                let local_verdict = match color {
                    ColorState::Narrow(state) if self.tag.is_none() => state
                        .next_record(from.max(self.searched_upto))
                        .filter(|next| *next < stable)
                        .map(Verdict::Fetch),
                    // The store may or may not have applied the trim already.
                    _ if Some(from) <= state.uncommitted_trim_of(self.color, self.tag.as_ref()) => {
                        return Verdict::Wait;
                    }
                    // Searching again whenever a number settles would lose the tail that is in flight.
                    _ if tail.is_none() && self.requested == Some(Requested::Tail) => None,
                    _ => {
                        let from = from.max(self.searched_upto);
                        (from < stable).then_some(Verdict::Search { from, upto: stable })
                    }
                };
                match (local_verdict, tail) {
                    (Some(verdict), _) => verdict,
                    (None, None) => Verdict::NeedTail,
                    (None, Some(tail)) if from >= tail || stable >= tail => {
                        Verdict::Answer(Answer::NotYet { id, tail })
                    }
                    (None, Some(_)) => Verdict::Wait,
                }
            }
            QueryKind::Prev(upto) => {
                if stable <= upto && tail.is_none_or(|tail| stable < tail) {
                    return if tail.is_none() { Verdict::NeedTail } else { Verdict::Wait };
                }
                let local_verdict = match color {
                    ColorState::Narrow(state) if self.tag.is_none() => {
                        state.prev_record(upto.min(predecessor(stable))).map(Verdict::Fetch)
                    }
                    _ if trim_point().is_some_and(|point| upto <= point) => None,
                    _ => Some(Verdict::Search { from: SeqNum::MIN, upto: stable.min(upto.above()) }),
                };
                local_verdict.unwrap_or(Verdict::Answer(match trim_point() {
                    Some(point) => Answer::Trimmed { id, point },
                    None => Answer::NothingBefore { id },
                }))
            }
            QueryKind::Tail => match tail {
                None => Verdict::NeedTail,
                Some(tail) => {
                    Verdict::Answer(Answer::Tail { id, tail, is_committed: state.is_committed_tail(self.color, tail) })
                }
            },
            // The tail follows every commit that another member may have shown.
            QueryKind::RemovedExtents | QueryKind::ProducerState if tail.is_none() => Verdict::NeedTail,
            QueryKind::ProducerState => Verdict::Answer(Answer::ProducerState {
                id,
                state: self.tag.as_ref().and_then(|tag| state.tags.producer_state(self.color, tag)),
            }),
            QueryKind::Stable { from, waits } => match tail {
                None => Verdict::NeedTail,
                Some(tail) if color.stable() < tail => Verdict::Wait,
                Some(_) if last().is_err() => Verdict::NeedPage,
                Some(_) => {
                    let stable = self.stable(state, color, from);
                    let is_held = waits && stable.bound() <= from && stable.trim_point < Some(from);
                    if is_held {
                        Verdict::Wait
                    } else {
                        Verdict::Answer(Answer::Stable { id, stable: Box::new(stable) })
                    }
                }
            },
            QueryKind::RemovedExtents => Verdict::Answer(Answer::RemovedExtents {
                id,
                extents: color.settled().removed_extents.iter().collect(),
                trimmed_holes: color.holes_near_trim(),
                tag_trimmed: match (color, state.tags.may_lack_upto(self.color)) {
                    (ColorState::Narrow(narrow), Some(upto)) => narrow.epoch_extents(upto.epoch(), stable),
                    _ => Vec::new(),
                },
            }),
            // Later records only add to an excess, so it needs no tail.
            QueryKind::Stats(Count { upto, goal: Goal::Excess(_), .. }) => {
                Verdict::Search { from: SeqNum::MIN, upto: upto.min(stable) }
            }
            QueryKind::Stats(Count { upto, .. }) => match tail.map(|tail| tail.min(upto)) {
                None => Verdict::NeedTail,
                Some(upto) if stable < upto => Verdict::Wait,
                Some(upto) => Verdict::Search { from: SeqNum::MIN, upto },
            },
            QueryKind::Trim(upto) => {
                if let Some(point) = color.trim_point().filter(|point| *point >= upto) {
                    return Verdict::Answer(Answer::TrimDone { id, point });
                }
                self.trim(upto, Verdict::Trim(upto), color.stable(), tail)
            }
            QueryKind::TrimTag { upto, forget } => {
                let Some(tag) = self.tag.clone() else { return Verdict::Wait };
                match state.lacks_slot_to_trim(self.color, &tag, upto) {
                    Ok(false) => {}
                    Ok(true) => {
                        let why = Failure::TooMany("tags to trim one that has no slot: trim the color first".into());
                        return Verdict::Answer(Answer::failed(id, why));
                    }
                    Err(_) => return Verdict::NeedPage,
                }
                let trim = Verdict::TrimTag(Note::TrimTag { color: self.color, tag, upto, forget });
                self.trim(upto, trim, color.stable(), tail)
            }
        }
    }

    fn stable(&self, state: &State, color: &ColorState, from: SeqNum) -> Stable {
        let hold = match &self.tag {
            Some(tag) => state.tags.committed_last(self.color, tag).unwrap_or_default().map(|last| (tag.clone(), last)),
            None => state.tags.holds(self.color).min_by_key(|(_, number)| *number),
        };
        let mut stable = Stable { end: color.stable(), hold, trim_point: color.trim_point(), holes: Vec::new() };
        let numbers = from..stable.bound();
        stable.holes =
            state.colors.with_holes(self.color, |holes| holes.overlapping(numbers).take(MAX_HOLES).collect());
        stable
    }

    /// The verdict on a trim, which must end below the tail.
    fn trim(&self, upto: SeqNum, trim: Verdict, stable: SeqNum, tail: Option<SeqNum>) -> Verdict {
        match tail {
            _ if upto < stable => trim,
            None => Verdict::NeedTail,
            Some(tail) if upto >= tail => {
                Verdict::Answer(Answer::failed(self.caller.1, Failure::TrimBeyondTail { upto, tail }))
            }
            Some(_) => Verdict::Wait,
        }
    }

    /// The answer to a query whose deadline has passed, which is not an error. `stable` is the color's stable mark.
    pub(crate) fn timeout_answer(&self, stable: SeqNum) -> Answer {
        let id = self.caller.1;
        match (self.kind, self.tail) {
            // The client merges this with other shards' answers, and assumes that this shard has no record below the
            // tail.
            (QueryKind::Next(from), Some((tail, _))) if self.color.is_wide() => {
                let tail = tail.min(stable).min(self.searched_upto.max(from));
                Answer::NotYet { id, tail }
            }
            (kind, Some((tail, _))) if kind.has_client_deadline() => Answer::NotYet { id, tail },
            _ => {
                let why = Failure::NotReady("the shard did not answer in time: try again".into());
                Answer::failed(id, why)
            }
        }
    }
}

/// The waiting queries, by id.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    all: FxHashMap<u64, Query>,
    last_id: u64,
    pub(crate) by_color: ByColor<u64>,
    by_connection: FxHashMap<ConnId, BTreeSet<u64>>,
    deadlines: BTreeSet<(Time, u64)>,
}

impl Queries {
    pub(crate) fn start_ids_after(&mut self, id: u64) {
        self.last_id = id;
    }

    pub(super) fn insert(&mut self, query: Query) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        self.deadlines.insert((query.deadline, id));
        self.by_color.add(query.color, id);
        self.by_connection.entry(query.caller.0).or_default().insert(id);
        self.all.insert(id, query);
        id
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Query> {
        let query = self.all.remove(&id)?;
        self.deadlines.remove(&(query.deadline, id));
        self.by_color.remove(query.color, id);
        if let Some(ids) = self.by_connection.get_mut(&query.caller.0) {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_connection.remove(&query.caller.0);
            }
        }
        Some(query)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut Query> {
        self.all.get_mut(&id)
    }

    /// Stores the leader's tail, after which the client's own deadline applies. Returns the query's color.
    pub(crate) fn set_tail(&mut self, id: u64, tail: SeqNum, after: Lsn) -> Option<Color> {
        let query = self.all.get_mut(&id)?;
        query.tail = Some((tail, after));
        if query.kind.has_client_deadline() {
            self.deadlines.remove(&(query.deadline, id));
            query.deadline = query.client_deadline;
            self.deadlines.insert((query.deadline, id));
        }
        Some(query.color)
    }

    /// A query's color and tail, if the tail is valid at `commit`.
    pub(crate) fn tail(&self, id: u64, commit: Lsn) -> Option<(Color, SeqNum)> {
        let query = self.all.get(&id)?;
        query.tail.filter(|(_, after)| *after <= commit).map(|(tail, _)| (query.color, tail))
    }

    /// The ids of all queries, oldest first.
    pub(super) fn ids(&self) -> Vec<u64> {
        let mut ids: Vec<_> = self.all.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    pub(super) fn count_of(&self, conn: ConnId) -> usize {
        self.by_connection.get(&conn).map_or(0, BTreeSet::len)
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// A query whose deadline has passed.
    pub(crate) fn expired(&self, now: Time) -> Option<u64> {
        self.deadlines.first().filter(|(at, _)| *at <= now).map(|(_, id)| *id)
    }

    pub(super) fn disconnect(&mut self, conn: ConnId) {
        for id in self.by_connection.remove(&conn).unwrap_or_default() {
            self.remove(id);
        }
    }

    pub(crate) fn validate(&self) -> Validity {
        ensure(self.all.len() == self.deadlines.len(), "each query has one deadline")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnect_removes_only_the_queries_of_its_connection() {
        let mut queries = Queries::default();
        for conn in [1, 2, 1] {
            queries.insert(Query {
                caller: (ConnId(conn), 0),
                color: Color(1),
                kind: QueryKind::Tail,
                tag: None,
                client_deadline: Time(0),
                deadline: Time(conn),
                tail: None,
                requested: None,
                searched_upto: SeqNum::MIN,
                skips: 0,
            });
        }
        assert_eq!(queries.count_of(ConnId(1)), 2);
        queries.disconnect(ConnId(1));
        assert_eq!((queries.by_color.get(Color(1)), queries.next_deadline()), (vec![2], Some(Time(2))));
        queries.remove(2);
        assert!(queries.by_connection.is_empty());
    }
}
