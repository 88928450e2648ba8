//! Queries: reads, tails and trims, and the verdict that the state gives on each.
//!
//! A query is answered from what is settled here if that is enough. Else it asks the leader for the tail, and then either has
//! its answer or waits until stable covers it.

use std::collections::BTreeSet;

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::{Color, Lsn, Note, SeqNum, Tag, Time};
use rustc_hash::FxHashMap;

use super::by_color::ByColor;
use crate::color::{ColorState, NumberStatus, before};
use crate::io::Caller;
use crate::message::ConnId;
use crate::state::State;
use crate::{Validity, ensure};

/// What a client wants to know, or to have done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Read(SeqNum),
    Next(SeqNum),
    Prev(SeqNum),
    Tail,
    /// The sum over the records below this number, or below the tail.
    Stats(SeqNum),
    Trim(SeqNum),
    /// Of the tag that the query names, whose last number may be forgotten too.
    TrimTag {
        upto: SeqNum,
        forget: bool,
    },
}

/// A request that has one answer.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) caller: Caller,
    pub(crate) color: Color,
    pub(crate) kind: Kind,
    /// Only records with this tag.
    pub(crate) tag: Option<Tag>,
    /// How long it may wait once the tail is known.
    pub(crate) until: Time,
    /// When it is given up.
    pub(crate) deadline: Time,
    /// The tail as the owner knew it, confirmed, and how far the log must be committed for it to hold here.
    pub(crate) tail: Option<(SeqNum, Lsn)>,
    /// What the current leader was asked on its behalf.
    pub(crate) requested: Option<Requested>,
    /// A search for the next record has found none below this. Of a sum: where its last read began.
    pub(crate) searched: SeqNum,
    /// How often a search found only invisible records: the more often, the more it reads at once. Of a sum: its reads.
    pub(crate) skips: u32,
}

/// What a leader was asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Requested {
    Tail,
    Trim,
}

/// What becomes of a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// That is the answer.
    Answer(Answer),
    /// The answer is the record of this number.
    Fetch(SeqNum),
    /// The answer follows from what the store has from here on, up to but not including there.
    Search { from: SeqNum, upto: SeqNum },
    /// The leader must write a trim.
    Trim(SeqNum),
    /// This trim of a tag is to be noted.
    TrimTag(Note),
    /// Nothing can be said before the tail is known.
    NeedTail,
    /// The answer will be known when stable moves.
    Wait,
}

impl Verdict {
    /// Whether the query needs nothing more but the store.
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Self::Answer(_) | Self::Fetch(_) | Self::Search { .. })
    }
}

impl Query {
    /// Whether it reads from a number at or below `trim`.
    pub(super) fn starts_at_or_below(&self, trim: Option<SeqNum>) -> bool {
        matches!(self.kind, Kind::Read(n) | Kind::Next(n) if Some(n) <= trim)
    }

    pub(super) fn verdict(&self, state: &State) -> Verdict {
        let unknown = ColorState::new(self.color);
        let color = state.colors.get(self.color).unwrap_or(&unknown);
        let judge = |waits| self.judge(color, state.log.commit(), state.log.open_trim(self.color), waits);
        let Some((number, decision, is_late)) = state.undecided.first(self.color) else { return judge(None) };
        match judge(Some(number)) {
            // Nothing but the decision is in the way, and has been for long.
            Verdict::Wait | Verdict::NeedTail if is_late && judge(None).is_final() => {
                Verdict::Answer(Answer::Pending { id: self.caller.1, number, decision })
            }
            verdict => verdict,
        }
    }

    /// What `color` says to the query. `coming`: a trim of it that is not committed. `waits`: its first number that waits for a
    /// decision; no reader gets that or passes it by.
    fn judge(&self, color: &ColorState, commit: Lsn, coming: Option<SeqNum>, waits: Option<SeqNum>) -> Verdict {
        let stable = waits.map_or(color.stable(), |waits| color.stable().min(waits));
        let id = self.caller.1;
        let tail = match self.tail {
            Some((_, after)) if commit < after => return Verdict::Wait,
            tail => tail.map(|(tail, _)| tail),
        };
        match self.kind {
            Kind::Read(n) => match color.status_of(n) {
                NumberStatus::Trimmed(point) => Verdict::Answer(Answer::Trimmed { id, point }),
                NumberStatus::Record if waits.is_some_and(|waits| waits <= n) => Verdict::Wait,
                NumberStatus::Record => Verdict::Fetch(n),
                NumberStatus::Settled => Verdict::Search { from: n, upto: n.above() },
                NumberStatus::Hole => Verdict::Answer(Answer::Hole { id }),
                NumberStatus::Beyond => match tail {
                    None => Verdict::NeedTail,
                    Some(tail) if n >= tail => Verdict::Answer(Answer::NotYet { id, tail }),
                    Some(_) => Verdict::Wait,
                },
            },
            Kind::Next(from) => {
                if let Some(point) = color.trim_point().filter(|point| *point >= from) {
                    return Verdict::Answer(Answer::Trimmed { id, point });
                }
                let here = match color {
                    ColorState::Narrow(state) if self.tag.is_none() => {
                        state.next_record(from.max(self.searched)).filter(|next| *next < stable).map(Verdict::Fetch)
                    }
                    // What the store has may begin behind what is trimmed, or not.
                    _ if Some(from) <= coming => return Verdict::Wait,
                    // Looking again with each number that settles would lose the tail on its way.
                    _ if tail.is_none() && self.requested == Some(Requested::Tail) => None,
                    _ => {
                        let from = from.max(self.searched);
                        (from < stable).then_some(Verdict::Search { from, upto: stable })
                    }
                };
                match (here, tail) {
                    (Some(verdict), _) => verdict,
                    (None, None) => Verdict::NeedTail,
                    (None, Some(tail)) if from >= tail || stable >= tail => {
                        Verdict::Answer(Answer::NotYet { id, tail })
                    }
                    (None, Some(_)) => Verdict::Wait,
                }
            }
            Kind::Prev(upto) => {
                if stable <= upto && tail.is_none_or(|tail| stable < tail) {
                    return if tail.is_none() { Verdict::NeedTail } else { Verdict::Wait };
                }
                let here = match color {
                    ColorState::Narrow(state) if self.tag.is_none() => {
                        state.prev_record(upto.min(before(stable))).map(Verdict::Fetch)
                    }
                    _ if color.trim_point().is_some_and(|point| upto <= point) => None,
                    _ => Some(Verdict::Search { from: SeqNum::MIN, upto: stable.min(upto.above()) }),
                };
                here.unwrap_or(Verdict::Answer(match color.trim_point() {
                    Some(point) => Answer::Trimmed { id, point },
                    None => Answer::NothingBefore { id },
                }))
            }
            Kind::Tail => match tail {
                None => Verdict::NeedTail,
                Some(tail) => Verdict::Answer(Answer::Tail { id, tail }),
            },
            Kind::Stats(upto) => match tail.map(|tail| tail.min(upto)) {
                None => Verdict::NeedTail,
                Some(upto) if stable < upto => Verdict::Wait,
                Some(upto) => Verdict::Search { from: SeqNum::MIN, upto },
            },
            Kind::Trim(upto) => {
                if let Some(point) = color.trim_point().filter(|point| *point >= upto) {
                    return Verdict::Answer(Answer::TrimDone { id, point });
                }
                self.trim(upto, Verdict::Trim(upto), color.stable(), tail)
            }
            Kind::TrimTag { upto, forget } => {
                let Some(tag) = self.tag.clone() else { return Verdict::Wait };
                let trim = Verdict::TrimTag(Note::TrimTag { color: self.color, tag, upto, forget });
                self.trim(upto, trim, color.stable(), tail)
            }
        }
    }

    /// What becomes of a trim, which must end below the tail.
    fn trim(&self, upto: SeqNum, trim: Verdict, stable: SeqNum, tail: Option<SeqNum>) -> Verdict {
        match tail {
            _ if upto < stable => trim,
            None => Verdict::NeedTail,
            Some(tail) if upto >= tail => {
                Verdict::Answer(Answer::Failed { id: self.caller.1, why: Failure::TrimBeyondTail { upto, tail } })
            }
            Some(_) => Verdict::Wait,
        }
    }

    /// The answer when the deadline has passed: nothing is wrong, it takes longer. `stable`: that of the color.
    pub(crate) fn give_up(&self, stable: SeqNum) -> Answer {
        let id = self.caller.1;
        match (self.kind, self.tail) {
            // The client asks other shards too, and takes it that nothing below is here.
            (Kind::Next(from), Some((tail, _))) if self.color.is_wide() => {
                let tail = tail.min(stable).min(self.searched.max(from));
                Answer::NotYet { id, tail }
            }
            (Kind::Read(_) | Kind::Next(_) | Kind::Prev(_), Some((tail, _))) => Answer::NotYet { id, tail },
            _ => {
                let why = Failure::NotReady("the shard did not answer in time: try again".into());
                Answer::Failed { id, why }
            }
        }
    }
}

/// The queries that wait, by id.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    all: FxHashMap<u64, Query>,
    last_id: u64,
    pub(crate) by_color: ByColor<u64>,
    counts: FxHashMap<ConnId, usize>,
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
        *self.counts.entry(query.caller.0).or_default() += 1;
        self.all.insert(id, query);
        id
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Query> {
        let query = self.all.remove(&id)?;
        self.deadlines.remove(&(query.deadline, id));
        self.by_color.remove(query.color, id);
        if let Some(count) = self.counts.remove(&query.caller.0).filter(|count| *count > 1) {
            self.counts.insert(query.caller.0, count - 1);
        }
        Some(query)
    }

    pub(super) fn get_mut(&mut self, id: u64) -> Option<&mut Query> {
        self.all.get_mut(&id)
    }

    /// The leader's answer: from now on the query waits no longer than its client allowed. Returns its color.
    pub(crate) fn set_tail(&mut self, id: u64, tail: SeqNum, after: Lsn) -> Option<Color> {
        let query = self.all.get_mut(&id)?;
        query.tail = Some((tail, after));
        if matches!(query.kind, Kind::Read(_) | Kind::Next(_) | Kind::Prev(_)) {
            self.deadlines.remove(&(query.deadline, id));
            query.deadline = query.until;
            self.deadlines.insert((query.deadline, id));
        }
        Some(query.color)
    }

    /// A query's color and tail, if that holds at `commit`.
    pub(crate) fn tail(&self, id: u64, commit: Lsn) -> Option<(Color, SeqNum)> {
        let query = self.all.get(&id)?;
        query.tail.filter(|(_, after)| *after <= commit).map(|(tail, _)| (query.color, tail))
    }

    /// Oldest first.
    pub(super) fn ids(&self) -> Vec<u64> {
        let mut ids: Vec<_> = self.all.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    pub(super) fn count_of(&self, conn: ConnId) -> usize {
        self.counts.get(&conn).copied().unwrap_or_default()
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// A query whose deadline has passed.
    pub(crate) fn expired(&self, now: Time) -> Option<u64> {
        self.deadlines.first().filter(|(at, _)| *at <= now).map(|(_, id)| *id)
    }

    pub(super) fn disconnect(&mut self, conn: ConnId) {
        let ids: Vec<u64> = self.all.iter().filter(|(_, query)| query.caller.0 == conn).map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| _ = self.remove(id));
    }

    pub(crate) fn validate(&self) -> Validity {
        ensure(self.all.len() == self.deadlines.len(), "each query has one deadline")
    }
}
