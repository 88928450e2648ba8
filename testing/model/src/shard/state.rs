//! What a state of the shard model holds.

use std::fmt;
use std::hash::{Hash, Hasher};

use crate::words::List;
pub(crate) use crate::words::{Number, Set};

/// Replicas A to D.
pub(crate) const REPLICAS: usize = 4;
/// The most leaf incarnations and tokens that a state has room for.
pub(crate) const MAX_LEAVES: usize = 3;
pub(crate) const MAX_TOKENS: usize = 3;

/// A view: its number in the metadata, and its members.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct View {
    pub(crate) number: u8,
    pub(crate) members: Set,
}

/// What an entry says.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Body {
    NewView(View),
    Assign {
        token: u8,
        number: Number,
    },
    /// The epoch of `end` has no number from `end` on; the color goes on in epoch `next`.
    EpochEnd {
        end: Number,
        next: u8,
    },
}

/// An entry of the shard log; its lsn is its place.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) leaf: u8,
    pub(crate) body: Body,
}

/// In one piece: most of a state is entries, and most of the time goes into hashing states.
impl Hash for Entry {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let body = match self.body {
            Body::NewView(view) => [0, view.number, view.members.0],
            Body::Assign { token, number } => [1 + token, number.epoch, number.counter],
            Body::EpochEnd { end, next } => [128 + next, end.epoch, end.counter],
        };
        state.write_u32(u32::from_le_bytes([self.leaf, body[0], body[1], body[2]]));
    }
}

impl Default for Entry {
    fn default() -> Self {
        Self { leaf: 0, body: Body::NewView(View::default()) }
    }
}

impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.body {
            Body::NewView(view) => write!(f, "L{}:view{}{:?}", self.leaf, view.number, view.members),
            Body::Assign { token, number } => write!(f, "L{}:t{token}={number:?}", self.leaf),
            Body::EpochEnd { end, next } => write!(f, "L{}:end{end:?}->{next}", self.leaf),
        }
    }
}

pub(crate) type Log = List<Entry, 12>;

/// How many entries two logs have in common from the front.
pub(crate) fn common_prefix(one: &[Entry], other: &[Entry]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

/// The tokens that a log numbers, and their numbers.
pub(crate) fn assigned(log: &[Entry]) -> impl Iterator<Item = (usize, Number)> {
    log.iter().filter_map(|entry| match entry.body {
        Body::Assign { token, number } => Some((usize::from(token), number)),
        _ => None,
    })
}

/// The number after the last one in a log, and the epoch in which the color continues.
pub(crate) fn end_of(log: &[Entry]) -> Option<(Number, u8)> {
    log.iter().rev().find_map(|entry| match entry.body {
        Body::Assign { number, .. } => Some((number.next(), number.epoch)),
        Body::EpochEnd { end, next } => Some((end, next)),
        Body::NewView(_) => None,
    })
}

/// The view in force at the entry at `place` of a log.
pub(crate) fn view_at(log: &[Entry], place: usize) -> Option<View> {
    log[..=place].iter().rev().find_map(|entry| if let Body::NewView(view) = entry.body { Some(view) } else { None })
}

/// The number that a log gives to a token.
pub(crate) fn number_of(log: &[Entry], token: usize) -> Option<Number> {
    assigned(log).find(|(other, _)| *other == token).map(|(_, number)| number)
}

/// A replica. What it has accepted and not persisted is lost when it restarts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Member {
    /// The shard log as accepted, and how much of it is durable.
    pub(crate) log: Log,
    pub(crate) durable: u8,
    /// Tokens whose record is durable here.
    pub(crate) records: Set,
    /// Tokens whose record is written here and not synced.
    pub(crate) buffered: Set,
    /// Unsettled tokens whose entry came from a later leaf than its author. Their clients get no answer from here.
    pub(crate) inherited: Set,
    /// The durable fence, and the newest leaf whose seal was accepted: between the two the fence waits in the queue.
    pub(crate) fence: u8,
    pub(crate) sealing: u8,
    /// The leaf that it takes entries from; 0: none.
    pub(crate) follows: u8,
}

impl Member {
    /// Whether the member can report a token's record, and send it to another member.
    pub(crate) fn holds(&self, token: usize) -> bool {
        self.records.or(self.buffered).has(token)
    }

    pub(crate) fn sync(&mut self) {
        self.records = self.records.or(std::mem::take(&mut self.buffered));
    }

    pub(crate) fn durable_log(&self) -> &[Entry] {
        &self.log[..usize::from(self.durable)]
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) enum Phase {
    #[default]
    Sealing,
    /// Over when the entry at this place is committed.
    Recovering(u8),
    Serving,
    Stopped,
}

/// What became of a compare-and-set.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) enum Cas {
    #[default]
    None,
    /// On its way to the metadata.
    Sent,
    /// Applied or refused, and the answer is not known to the leaf.
    Applied,
    Refused,
}

/// A leaf incarnation; its epoch is its place in the list of them, from 1 on.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Leaf {
    pub(crate) phase: Phase,
    pub(crate) view: View,
    pub(crate) log: Log,
    /// How much of the log each member has acknowledged; which members have reported.
    pub(crate) acked: [u8; REPLICAS],
    pub(crate) reported: Set,
    pub(crate) commit: u8,
    /// The next counter of its epoch.
    pub(crate) counter: u8,
    /// The members of the view that a compare-and-set asks for, and what became of that. Empty: none is in doubt.
    pub(crate) wanted: Set,
    pub(crate) cas: Cas,
    /// Members of a view that was asked for and is not waited for any more: only a planted fault does that.
    pub(crate) forgotten: u8,
    /// The learner that everything waits for.
    pub(crate) adding: Option<u8>,
    /// During an exchange, the length of the donor's log.
    pub(crate) copy_end: u8,
    /// A tail question whose answer would be too low, and the members that have confirmed it.
    pub(crate) round: Option<Set>,
    /// While it has no state of the color: the length of its log when it dropped that.
    pub(crate) evicted_at: Option<u8>,
}

impl Leaf {
    /// The members of the view that have reported.
    pub(crate) fn sealed(&self) -> Set {
        self.view.members.and(self.reported)
    }

    /// The length of their longest log.
    pub(crate) fn sealed_end(&self) -> u8 {
        self.sealed().iter().map(|member| self.acked[member]).max().unwrap_or_default()
    }

    /// The replicas that must have something before it counts: the members of every view that may be in force.
    pub(crate) fn in_force(&self) -> Set {
        self.view.members.or(self.wanted)
    }
}

/// The metadata: the shard's leader, and its view.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Meta {
    pub(crate) epoch: u8,
    pub(crate) view: View,
}

/// What happened so far, for the properties alone: no process in the model acts on it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct History {
    /// The longest log that any leaf has committed.
    pub(crate) settled: Log,
    /// The number that each token's client was told.
    pub(crate) acked: [Number; MAX_TOKENS],
    /// What had been acknowledged when the token was first sent.
    pub(crate) floors: [Number; MAX_TOKENS],
    pub(crate) sent: Set,
    pub(crate) broken: Broken,
}

/// What a step, and not a state, shows to be broken.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub(crate) struct Broken {
    /// A leaf committed another log than one before it.
    pub(crate) forked: bool,
    /// Logs that sealed to one leaf went apart.
    pub(crate) diverged: bool,
    /// A client was told two numbers for one token.
    pub(crate) told_twice: bool,
    /// A number was given to a token that some member of the view lacked; on the fast path, that all lacked.
    pub(crate) asked_early: bool,
    /// What an old incarnation said changed something.
    pub(crate) old_counted: bool,
    /// A tail question was answered with less than was acknowledged before it.
    pub(crate) tail_low: bool,
    /// A leaf has loaded another end of the color than its log has.
    pub(crate) loaded_wrong: bool,
}

/// A state of the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct State {
    pub(crate) meta: Meta,
    pub(crate) evictions: u8,
    pub(crate) leaves: List<Leaf, MAX_LEAVES>,
    pub(crate) members: [Member; REPLICAS],
    pub(crate) history: History,
    /// What of the bounds is used up.
    pub(crate) changes: u8,
    pub(crate) restarts: u8,
    pub(crate) asks: u8,
    pub(crate) cuts: u8,
    /// Members that lost the end of their log and lack some of what is settled.
    pub(crate) short: Set,
}

impl State {
    /// The last leaf incarnation.
    pub(crate) fn last_leaf(&self) -> &Leaf {
        &self.leaves[self.leaves.len() - 1]
    }

    /// Members that have everything again are like the others, once no leaf counts them for more than they have.
    pub(crate) fn look_at_short(&mut self) {
        let settled = &self.history.settled;
        for member in self.short.iter() {
            let of = &self.members[member];
            let has_records = assigned(settled).all(|(token, _)| of.records.has(token));
            let has_settled = common_prefix(of.durable_log(), settled) == settled.len();
            let is_counted = |leaf: usize| usize::from(self.leaves[leaf].acked[member]) > self.place(leaf, member).1;
            let has_told = self.told().all(|(token, number)| number_of(of.durable_log(), token) == Some(number));
            if has_records && has_settled && has_told && !(0..self.leaves.len()).any(is_counted) {
                self.short = self.short.without(member);
            }
        }
    }

    /// The members of the view in the metadata that lost nothing.
    pub(crate) fn whole(&self) -> impl Iterator<Item = usize> {
        self.meta.view.members.iter().filter(|member| !self.short.has(*member))
    }

    /// The tokens whose clients were told a number, and that number.
    pub(crate) fn told(&self) -> impl Iterator<Item = (usize, Number)> + use<> {
        self.history.acked.into_iter().enumerate().filter(|(_, number)| *number != Number::NONE)
    }

    /// The highest number that any client was told.
    pub(crate) fn highest_acked(&self) -> Number {
        self.history.acked.iter().copied().max().unwrap_or_default()
    }

    /// How much of a leaf's log a member has, and how much of that is durable.
    pub(crate) fn place(&self, leaf: usize, member: usize) -> (usize, usize) {
        let (leaf, member) = (&self.leaves[leaf], &self.members[member]);
        let has = common_prefix(&member.log, &leaf.log);
        (has, has.min(usize::from(member.durable)))
    }
}
