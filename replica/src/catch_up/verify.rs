//! Checks that the appends staged here are those that an entry numbers (I1).
//!
//! On the fast path the leader has not compared this member's copy with the others, and clones may have sent
//! different records under one token. So the leader sends each entry's digest. If it differs, or the entry is an
//! earlier leader's and has none, the appends are read by number from a member that has the entry. If none
//! answers, the entry stays blocked until the next leader recovers without it.

use std::collections::{BTreeMap, BTreeSet};

use flexlog_protocol::fast_path::entry_digest;
use flexlog_protocol::{Assign, Entry, Lsn, Token};

use crate::io::Io;
use crate::session::Slot;
use crate::state::{State, runs_of};

/// Whether an entry may be appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Matches,
    /// Its appends must be requested by number now.
    StartCheck,
    Checking,
}

#[derive(Debug, Default)]
pub(crate) struct Verifier {
    /// The digests of entries that are not appended yet.
    digests: BTreeMap<Lsn, u64>,
    /// The check of the first blocked entry.
    check: Option<Check>,
}

#[derive(Debug)]
struct Check {
    lsn: Lsn,
    unconfirmed: BTreeSet<Token>,
}

impl Verifier {
    pub(crate) fn on_digests(&mut self, digests: Vec<(Lsn, u64)>, last: Lsn) {
        self.digests.extend(digests.into_iter().filter(|(lsn, _)| *lsn > last));
    }

    /// Judges the next entry, all of whose appends are in the store.
    pub(super) fn judge(&mut self, entry: &Entry, state: &State, io: &Io) -> Verdict {
        let expected = self.digests.get(&entry.lsn).copied();
        let appends = || runs_of(entry).iter().flat_map(|run| local_copies(run, state));
        let matches = match self.check.as_ref().filter(|check| check.lsn == entry.lsn) {
            Some(check) if check.unconfirmed.is_empty() => true,
            Some(_) => return Verdict::Checking,
            None if expected.is_some() => {
                entry_digest(appends().map(|slot| Some(slot?.identity.for_leader(io.compares_times)))) == expected
            }
            None => runs_of(entry).is_empty() || !may_be_unchecked(entry, io),
        };
        if matches {
            self.check = None;
            while self.digests.first_entry().filter(|it| *it.key() <= entry.lsn).map(|it| it.remove()).is_some() {}
            return Verdict::Matches;
        }
        let unconfirmed = runs_of(entry).iter().flat_map(Assign::each).map(|(token, _)| token).collect();
        self.check = Some(Check { lsn: entry.lsn, unconfirmed });
        Verdict::StartCheck
    }

    pub(super) fn is_unconfirmed(&self, token: Token) -> bool {
        self.check.as_ref().is_some_and(|check| check.unconfirmed.contains(&token))
    }

    pub(super) fn confirm(&mut self, token: Token) {
        self.check.iter_mut().for_each(|check| _ = check.unconfirmed.remove(&token));
    }

    /// Starts the check again, because the store has refused an append that was confirmed.
    pub(crate) fn restart(&mut self) {
        self.check = None;
    }
}

/// Whether an earlier leader may have numbered this entry's appends without this member's report.
fn may_be_unchecked(entry: &Entry, io: &Io) -> bool {
    io.budget.is_some() && io.seal.leader().is_some_and(|leader| entry.epoch < leader.epoch)
}

/// The slot of each append of a run, if it has the run's color and count of records.
fn local_copies(run: &Assign, state: &State) -> impl Iterator<Item = Option<Slot>> {
    let session = state.sessions.open.get(&run.token.session);
    let seqs = (0..u64::from(run.tokens)).map(|nth| run.token.seq + nth);
    seqs.map(move |seq| session?.get(seq).filter(|slot| (slot.color, slot.records) == (run.color, run.records)))
}
