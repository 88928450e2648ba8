//! What one replica's store was given, and how much of that is durable, kept apart from the store.
//!
//! It relies on the world to say when a memory fence of the medium is done, whatever the replica was told. What the
//! invariants call *durable* is what stands here. Writes that no fence covered may be there or not after a crash, but
//! always a prefix of them: so they can be taken back one by one, from the last, until what is left is what was found.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::peer::Staged;
use flexlog_protocol::{Append, Assign, Body, Color, Entry, Epoch, Incarnation, Lsn, SeqNum, Tag, Token};

use crate::rot::Rot;

/// Records that were staged.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) append: Arc<Append>,
    pub(crate) durable: bool,
}

impl Written {
    /// As a member reports them.
    pub(crate) fn staged(&self) -> Staged {
        let append = &self.append;
        Staged { token: append.token(), color: append.color(), records: append.count(), digest: append.digest() }
    }
}

/// One write of a store.
#[derive(Clone, Debug)]
pub(crate) enum Write {
    Stage(Arc<Append>),
    Entry(Arc<Entry>),
    Fence(Incarnation),
    Checkpoint(Lsn, Bytes),
    /// Records with these numbers.
    Copy(Vec<(Color, SeqNum)>),
    /// Only the log up to here stands.
    Truncate(Lsn),
    /// All up to here is committed.
    Commit(Lsn),
    /// A record that was damaged. Not `written`: it is whole, or trimmed.
    Repair {
        color: Color,
        number: SeqNum,
        written: bool,
    },
    /// The store refused it.
    Nothing,
}

#[derive(Debug)]
enum Pending {
    Stage(Token),
    /// The entry at this place, and whether it stands: it may have been taken back before it was durable.
    Entry(u64, bool),
    Fence(Incarnation),
    Copy(Vec<(Color, SeqNum)>),
    Commit(Lsn),
    /// These were taken back, from the place behind which the log ends.
    Truncate(Vec<Arc<Entry>>),
    /// The log went on at a place above its end, and this was its end.
    Jump(u64, u64),
    Nothing,
}

/// How it is with a log that lost its end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Short {
    /// The store was not opened since.
    Unread,
    /// The replica lacks some of what is committed, or nobody has looked since it got that.
    Lacks,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// The shard log from its first entry on, as written. What was copied is here as it was committed.
    pub(crate) log: Vec<Arc<Entry>>,
    /// How much of it is durable.
    pub(crate) durable: u64,
    /// What `log` assigned.
    pub(crate) assigned: BTreeMap<Token, (SeqNum, Lsn)>,
    pub(crate) staged: BTreeMap<Token, Written>,
    /// What was staged here and numbered by a part of the log that was copied: the store may still have it.
    pub(crate) over: BTreeMap<Token, Written>,
    pub(crate) dropped: BTreeSet<Token>,
    /// Dropped, and then something else was staged under the token.
    replaced: BTreeMap<Token, Written>,
    /// Every append that was ever staged here. A log that loses its end may bring back any of them.
    ever_staged: Vec<Arc<Append>>,
    /// Numbers whose records were copied from another replica, and whether that is durable.
    pub(crate) copied: BTreeMap<(Color, SeqNum), bool>,
    /// Up to here the log was copied: its records need not have been staged here.
    pub(crate) jumped: u64,
    /// Every `Fence`, in order.
    pub(crate) fences: Vec<Incarnation>,
    /// The newest of them that is durable.
    pub(crate) fence: Option<Incarnation>,
    pub(crate) checkpoints: Vec<(Lsn, Bytes)>,
    /// How far it was written down to be committed, durably.
    pub(crate) committed: Lsn,
    /// What the store was told to forget.
    pub(crate) trims: BTreeMap<Color, SeqNum>,
    pub(crate) rot: Rot,
    /// What was durable here is not: it lost the end of its log, and did not get everything again.
    pub(crate) short: Option<Short>,
    /// How much of its log was durable when it lost that, 0 if it has as much, and the newest leader that it followed.
    had: (u64, Epoch),
    /// The shard's commit when this log last lost its end.
    pub(crate) commit_at_loss: u64,
    /// What was staged here when it lost that, and is not any more: its leader may have heard of it.
    pub(crate) forgotten: BTreeSet<Token>,
    /// What it has reported to a leader. It may have lost or dropped that since.
    pub(crate) reported: BTreeSet<Token>,
    pending: VecDeque<Pending>,
    /// How many writes of this process are durable.
    settled: u64,
}

impl Ledger {
    /// Takes a write. A checkpoint above the end of the log stands for all that is `committed` up to it.
    pub(crate) fn note(&mut self, write: Write, committed: &[Arc<Entry>]) {
        self.rot.note(&write);
        let pending = match write {
            Write::Stage(append) => {
                let token = append.token();
                self.ever_staged.push(Arc::clone(&append));
                // What was dropped is there still, until this is durable.
                if let Some(before) = self.staged.insert(token, Written { append, durable: false }) {
                    self.replaced.insert(token, before);
                }
                self.dropped.remove(&token);
                Pending::Stage(token)
            }
            Write::Entry(entry) => {
                self.push(entry);
                Pending::Entry(self.log.len() as u64, true)
            }
            Write::Fence(incarnation) => {
                self.fences.push(incarnation);
                Pending::Fence(incarnation)
            }
            Write::Checkpoint(upto, state) => {
                self.checkpoints.push((upto, state));
                let end = self.log.len() as u64;
                if upto.0 > end {
                    for entry in &committed[end as usize..upto.0 as usize] {
                        self.push(Arc::clone(entry));
                        shift(assigned(entry).map(|(token, _)| token), &mut self.staged, &mut self.over);
                    }
                    self.jumped = upto.0;
                    Pending::Jump(end, upto.0)
                } else {
                    Pending::Nothing
                }
            }
            Write::Copy(numbers) => {
                numbers.iter().for_each(|number| _ = self.copied.entry(*number).or_insert(false));
                Pending::Copy(numbers)
            }
            Write::Truncate(upto) => {
                let gone = self.log.split_off(self.log.len().min(upto.0 as usize));
                self.assigned.retain(|_, (_, lsn)| *lsn <= upto);
                self.durable = self.durable.min(upto.0);
                for pending in &mut self.pending {
                    if let Pending::Entry(lsn, stands) = pending {
                        *stands &= *lsn <= upto.0;
                    }
                }
                Pending::Truncate(gone)
            }
            Write::Commit(upto) => Pending::Commit(upto),
            // Like a copied record, it outlives the truncation of its entry.
            Write::Repair { color, number, written: true } => {
                self.copied.entry((color, number)).or_insert(false);
                Pending::Copy(vec![(color, number)])
            }
            Write::Repair { .. } | Write::Nothing => Pending::Nothing,
        };
        self.pending.push_back(pending);
    }

    fn push(&mut self, entry: Arc<Entry>) {
        self.assigned.extend(assigned(&entry).map(|(token, first)| (token, (first, entry.lsn))));
        self.log.push(entry);
    }

    /// What was staged under a token, and the store may have.
    pub(crate) fn written(&self, token: Token) -> Option<&Written> {
        self.staged.get(&token).or(self.over.get(&token))
    }

    /// Whether anything was ever staged here under a token.
    pub(crate) fn has_ever_staged(&self, token: Token) -> bool {
        self.ever_staged.iter().any(|append| append.token() == token)
    }

    /// Whether a token was durable before it was dropped and staged anew. A deposed leader may go by what it heard
    /// then.
    pub(crate) fn was_staged_durably(&self, token: Token) -> bool {
        self.replaced.get(&token).is_some_and(|before| before.durable)
    }

    /// The epoch of the entry at a place.
    pub(crate) fn epoch_at(&self, lsn: u64) -> Epoch {
        lsn.checked_sub(1).and_then(|at| self.log.get(at as usize)).map(|entry| entry.epoch).unwrap_or_default()
    }

    /// The first `upto` writes of this process are durable. Returns whether that is new for an entry.
    pub(crate) fn durable_upto(&mut self, upto: u64) -> bool {
        let mut has_entries = false;
        while self.settled < upto {
            let Some(pending) = self.pending.pop_front() else { break };
            self.settled += 1;
            self.rot.settles();
            match pending {
                Pending::Stage(token) => {
                    let is_replaced = self.replaced.contains_key(&token)
                        && self.pending.iter().any(|later| matches!(later, Pending::Stage(of) if *of == token));
                    let appends = if is_replaced { &mut self.replaced } else { &mut self.staged };
                    if let Some(written) = appends.get_mut(&token) {
                        written.durable = true;
                        self.forgotten.remove(&token);
                    }
                }
                Pending::Entry(lsn, true) | Pending::Jump(_, lsn) => {
                    self.durable = lsn;
                    has_entries = true;
                }
                Pending::Fence(incarnation) => self.fence = Some(incarnation),
                Pending::Commit(upto) => self.committed = upto,
                Pending::Copy(numbers) => numbers.into_iter().for_each(|number| _ = self.copied.insert(number, true)),
                Pending::Entry(_, false) | Pending::Truncate(_) | Pending::Nothing => {}
            }
        }
        has_entries
    }

    /// The process is gone; what is pending may be there or not.
    pub(crate) fn process_ended(&mut self) {
        self.settled = 0;
    }

    /// The last write that may not be there is not. Returns false when all that is left must be there.
    pub(crate) fn take_back(&mut self) -> bool {
        self.rot.take_back();
        match self.pending.pop_back() {
            None => return false,
            Some(Pending::Entry(..)) => _ = self.log.pop(),
            Some(Pending::Truncate(gone)) => self.log.extend(gone),
            Some(Pending::Jump(end, _)) => {
                for entry in self.log.split_off(end as usize) {
                    shift(assigned(&entry).map(|(token, _)| token), &mut self.over, &mut self.staged);
                }
            }
            Some(Pending::Stage(_) | Pending::Fence(_) | Pending::Copy(_) | Pending::Commit(_) | Pending::Nothing) => {}
        }
        true
    }

    /// What is in the log now is durable, and nothing is pending.
    pub(crate) fn found(&mut self) {
        self.rot.found();
        let jump = self.pending.iter().rposition(|pending| matches!(pending, Pending::Jump(..)));
        for pending in self.pending.drain(..).take(jump.unwrap_or_default()) {
            if let Pending::Copy(numbers) = pending {
                self.copied.extend(numbers.into_iter().map(|number| (number, true)));
            }
        }
        self.durable = self.log.len() as u64;
        self.jumped = self.jumped.min(self.durable);
        self.assigned.clear();
        std::mem::take(&mut self.log).into_iter().for_each(|entry| self.push(entry));
    }

    /// The store was opened, and found this staged: perhaps what was dropped, and not what came in its place.
    pub(crate) fn found_staged(&mut self, token: Token, is_found: &impl Fn(&Append) -> bool) {
        let may_be_lost = self.short == Some(Short::Unread);
        let is_other = |written: &Written| (may_be_lost || !written.durable) && !is_found(&written.append);
        let replaced = self.replaced.remove(&token).filter(|before| is_found(&before.append));
        let mut earlier = self.ever_staged.iter().take_while(|_| may_be_lost).filter(|it| it.token() == token);
        let replaced =
            replaced.or_else(|| Some(Written { append: Arc::clone(earlier.find(|it| is_found(it))?), durable: true }));
        if let (Some(before), true) = (replaced, self.staged.get(&token).is_some_and(is_other)) {
            self.staged.insert(token, before);
        }
    }

    /// The end of the log is gone.
    pub(crate) fn loses_end(&mut self) {
        self.short = Some(Short::Unread);
        self.had = (self.durable, self.fence.map_or(Epoch(0), |fence| fence.epoch));
        self.rot.loses_repairs();
        self.rot.loses_trims(&self.trims);
    }

    /// The length of a log that has lost its end: before that or now, whichever is greater.
    pub(crate) fn ever_durable(&self) -> u64 {
        self.durable.max(self.had.0)
    }

    /// Whether a log that lost its end has all that is committed, and no leader counts it for more than it has, or has
    /// it copy what it lacked: it has an entry of a leader that it has told since what it has, or had lost none.
    pub(crate) fn is_whole_again(&self, committed: u64) -> bool {
        let (before, epoch) = self.had;
        let counts = before == 0 || self.epoch_at(self.durable) > epoch;
        self.short == Some(Short::Lacks) && self.durable >= committed && counts
    }

    /// The store was opened without the end of its log: what it found is what there is.
    pub(crate) fn found_short(
        &mut self,
        from: Lsn,
        found: &[Entry],
        staged: &BTreeSet<Token>,
        committed: &[Arc<Entry>],
    ) {
        let last_epoch = self.epoch_at(self.had.0);
        self.pending.clear();
        self.log = committed[..(from.0 as usize).min(committed.len())].to_vec();
        self.log.extend(found.iter().cloned().map(Arc::new));
        self.found();
        shift(staged.iter().copied(), &mut self.over, &mut self.staged);
        let is_there = |token: &Token| self.assigned.contains_key(token) || staged.contains(token);
        self.forgotten.extend(self.staged.keys().filter(|token| !is_there(token)));
        self.staged.retain(|token, _| is_there(token));
        self.staged.values_mut().for_each(|written| written.durable = true);
        self.short = Some(Short::Lacks);
        // A log that has lost a truncation may be longer than before, with the entries of an earlier leader.
        if self.durable >= self.had.0 && self.epoch_at(self.had.0) == last_epoch {
            self.had.0 = 0;
        }
    }

    /// Whether the records of a token are durable with their numbers, and only so.
    pub(crate) fn has_numbered(&self, token: Token, key: (Color, SeqNum)) -> bool {
        if self.over.contains_key(&token) {
            return false;
        }
        let assigned = self.assigned.get(&token).is_some_and(|(_, lsn)| lsn.0 <= self.durable);
        match self.staged.get(&token) {
            Some(written) => written.durable && assigned,
            None => self.copied.get(&key) == Some(&true),
        }
    }

    /// The entries among the first `upto` writes of this process that are not known durable.
    pub(crate) fn covers(&self, upto: u64) -> impl Iterator<Item = &Entry> {
        let pending = self.pending.iter().take(upto.saturating_sub(self.settled) as usize);
        pending.filter_map(|pending| match pending {
            Pending::Entry(lsn, true) => self.log.get(*lsn as usize - 1).map(|entry| &**entry),
            _ => None,
        })
    }

    /// The last number of each tag as the entries above `same` give them; they are about to be taken back.
    pub(crate) fn lasts_above(&self, same: Lsn) -> Vec<(Color, Tag, SeqNum)> {
        let mut lasts = Vec::new();
        for (token, (first, _)) in self.assigned.iter().filter(|(_, (_, lsn))| *lsn > same) {
            lasts.extend(self.staged.get(token).into_iter().flat_map(|written| tagged(&written.append, *first)));
        }
        lasts.sort_unstable_by_key(|(_, _, number)| *number);
        lasts
    }

    pub(crate) fn is_staged_durably(&self, token: Token) -> bool {
        self.staged.get(&token).is_some_and(|written| written.durable)
    }

    /// Whether the member has heard of it in a way that it remembers.
    pub(crate) fn knows(&self, token: Token) -> bool {
        self.assigned.contains_key(&token) || (self.staged.contains_key(&token) && !self.dropped.contains(&token))
    }
}

/// The runs of numbers that an entry gives away.
pub(crate) fn runs(entry: &Entry) -> &[Assign] {
    if let Body::Assign(runs) = &entry.body { runs } else { &[] }
}

/// The appends that an entry numbers, each with its first number.
pub(crate) fn assigned(entry: &Entry) -> impl Iterator<Item = (Token, SeqNum)> {
    runs(entry).iter().flat_map(Assign::each)
}

/// So many numbers from `first` on.
pub(crate) fn numbers(first: SeqNum, count: u32) -> impl Iterator<Item = SeqNum> {
    (0..count).map(move |index| SeqNum::new(first.epoch(), first.counter() + index))
}

/// Each tag of each record of an append, with the number that the record gets.
pub(crate) fn tagged(append: &Append, first: SeqNum) -> impl Iterator<Item = (Color, Tag, SeqNum)> {
    let (color, records) = (append.color(), numbers(first, append.count()).zip(append.records()));
    records.flat_map(move |(number, record)| record.tags().iter().map(move |tag| (color, tag.clone(), number)))
}

/// Moves the records of these tokens from one map to the other, where it has them.
fn shift(tokens: impl Iterator<Item = Token>, from: &mut BTreeMap<Token, Written>, to: &mut BTreeMap<Token, Written>) {
    to.extend(tokens.filter_map(|token| from.remove_entry(&token)));
}
