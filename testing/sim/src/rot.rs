//! Bits that rot: bytes of settled records change on one replica's media behind its store's back, and are mended from
//! another member, when somebody reads them or when the scrub finds them.
//!
//! It promises that no more rots than the cluster must survive: of each record, however small a view may become, one of
//! its members keeps a good copy. For that each replica's [`Rot`] says of which records it may have none, and forgets
//! that only when a good one is known to be durable. Only records and their blocks rot, and only numbered records
//! that a later entry on the same medium shows to have been durable: a store may refuse other damage.

mod inject;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use flexlog_protocol::peer::{NodeMessage, ToMember};
use flexlog_protocol::{Color, SeqNum, SessionId, Token};
use flexlog_replica::Damage;

use crate::invariants::{Checked, mended};
use crate::ledger::Write;
use crate::machine::member_of;
use crate::store::read_one;
use crate::world::{Action, World};

/// How often everything is read, and as long as what a member waits before it asks again passes in between.
const ROUNDS: usize = 40;
const ROUND_MICROS: u64 = 1_000_000;

/// What may be rotten on one replica's media, and what is known there to have been durable.
///
/// Writes are counted over all processes. What a write says to be durable holds once that write is durable itself.
#[derive(Debug, Default)]
pub(crate) struct Rot {
    rotten: BTreeSet<(Color, SeqNum)>,
    /// All that ever were.
    were: BTreeSet<(Color, SeqNum)>,
    /// The numbers of blocks with damaged heads. Those without a record stay unreadable after the repair.
    headless: Vec<(Color, Range<SeqNum>)>,
    /// The changed bytes of the area, oldest first.
    flips: Vec<Flip>,
    /// The trim points when the log lost its end. The trims may be lost too, but not the holes that they punched.
    punched: BTreeMap<Color, SeqNum>,
    writes: u64,
    /// So many of them the store has seen to be durable.
    durable: u64,
    /// Of so many of them the medium says that they were.
    known: u64,
    pending: VecDeque<Pending>,
    /// Which write staged a token last, and which wrote a record by its number.
    staged: BTreeMap<Token, u64>,
    numbered: BTreeMap<(Color, SeqNum), u64>,
    /// The write of the last checkpoint.
    checkpoint: u64,
    /// A repair had no room.
    pub(crate) was_full: bool,
}

/// A byte of a record in the area, before and after it was changed.
#[derive(Debug)]
struct Flip {
    record: (Color, SeqNum),
    offset: usize,
    before: u8,
    after: u8,
}

/// A write that is not durable.
#[derive(Debug)]
struct Pending {
    write: u64,
    /// What it says to have been durable before, if it says anything.
    says: u64,
    mends: Option<(Color, SeqNum)>,
}

impl Rot {
    /// The store is given a write.
    pub(crate) fn note(&mut self, write: &Write) {
        self.writes += 1;
        let (mut says, mut mends) = (self.durable, None);
        match write {
            Write::Stage(append) => _ = self.staged.insert(append.token(), self.writes),
            Write::Copy(numbers) => numbers.iter().for_each(|key| _ = self.numbered.insert(*key, self.writes)),
            Write::Repair { color, number, written } => {
                mends = Some((*color, *number));
                if *written {
                    self.numbered.insert((*color, *number), self.writes);
                } else {
                    says = 0;
                }
            }
            Write::Nothing => says = 0,
            Write::Checkpoint(..) => self.checkpoint = self.writes,
            Write::Entry(_) | Write::Fence(_) | Write::Truncate(_) | Write::Commit(_) => {}
        }
        self.pending.push_back(Pending { write: self.writes, says, mends });
    }

    /// The oldest write is durable.
    pub(crate) fn settles(&mut self) {
        if let Some(Pending { write, says, mends }) = self.pending.pop_front() {
            (self.durable, self.known) = (write, self.known.max(says));
            mends.into_iter().for_each(|key| _ = self.rotten.remove(&key));
        }
    }

    /// The newest write was lost.
    pub(crate) fn take_back(&mut self) {
        self.pending.pop_back();
    }

    /// The store was opened, and has made durable what it found.
    pub(crate) fn found(&mut self) {
        self.pending.clear();
        self.durable = self.writes;
    }

    /// The end of the log is gone, perhaps with what had taken the place of rotten records, and with the entries that
    /// said what was durable.
    pub(crate) fn loses_repairs(&mut self) {
        self.known = 0;
        self.rotten.extend(&self.were);
    }

    /// The end of the log is gone, perhaps with these trims, which the store has carried out.
    pub(crate) fn loses_trims(&mut self, trims: &BTreeMap<Color, SeqNum>) {
        for (color, upto) in trims {
            let point = self.punched.entry(*color).or_insert(*upto);
            *point = (*upto).max(*point);
        }
    }

    /// Whether a lost trim may have punched out all numbers below `end`.
    pub(crate) fn is_punched(&self, color: Color, end: SeqNum) -> bool {
        self.punched.get(&color).is_some_and(|point| end <= point.above())
    }

    /// Whether nothing may be rotten here.
    pub(crate) fn is_none(&self) -> bool {
        // Of a wide color, a member needs another one to tell which numbers have no record.
        self.rotten.is_empty() && !self.headless.iter().any(|(color, _)| color.is_wide())
    }

    /// Whether any of these numbers may be rotten here.
    pub(crate) fn is_any(&self, color: Color, low: SeqNum, end: SeqNum) -> bool {
        self.rotten.range((color, low)..).next().is_some_and(|key| *key < (color, end))
    }

    /// Those of these numbers that were ever rotten here.
    pub(crate) fn ever(&self, color: Color, low: SeqNum, end: SeqNum) -> impl Iterator<Item = SeqNum> {
        self.were.range((color, low)..).take_while(move |key| **key < (color, end)).map(|(_, number)| *number)
    }

    /// Whether all that was written of a record is known to have been durable.
    fn is_known(&self, token: Token, key: (Color, SeqNum)) -> bool {
        let last = self.staged.get(&token).max(self.numbered.get(&key));
        last.is_some_and(|last| *last <= self.known)
    }
}

/// What a member was told to be damaged. It is told of a record once until it has written that again, so that it must
/// not forget.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// At which events it was told, and wrote a record again.
    told: BTreeMap<(Color, SeqNum, SeqNum), u64>,
    mended: BTreeMap<(Color, SeqNum), u64>,
    /// At which event its store last had no space for a repair.
    refused: u64,
    /// The sessions that it has refused while its area was full of damage.
    pub(crate) refused_sessions: BTreeSet<SessionId>,
    /// At which event its store was opened, or a scrub read from it last.
    pub(crate) read: u64,
}

impl Found {
    pub(crate) fn has_refused(&self) -> bool {
        self.refused > 0
    }

    pub(crate) fn on_refused(&mut self, event: u64) {
        self.told.clear();
        self.refused = event;
    }
}

impl World {
    /// A store was opened: what can be read is durable.
    pub(crate) fn opened_with_rot(&mut self, at: usize) {
        let Some(member) = self.machines[at].up() else { return };
        let rotten = &mut self.history.ledgers[at].rot.rotten;
        rotten.retain(|(color, number)| !matches!(read_one(member.store(), *color, *number), Ok(Some(_))));
    }

    /// Whether a member is to be told of this damage.
    pub(crate) fn is_news(&mut self, at: usize, damage: &Damage) -> bool {
        let Some(member) = self.machines[at].up_mut() else { return false };
        let found = &mut member.damage;
        let key @ (color, number, end) = (damage.color, damage.number, damage.end.max(damage.number.above()));
        let mended = found.mended.range((color, number)..(color, end)).map(|(_, event)| *event).max().unwrap_or(0);
        if found.told.get(&key).is_some_and(|told| *told > mended) {
            return false;
        }
        // The member ignores damage that was read before its last attempt to repair it.
        if found.read > mended.max(found.refused) {
            found.told.insert(key, self.history.event);
        }
        true
    }

    /// A member writes a record again, unless it is whole after all.
    pub(crate) fn is_mended(&mut self, at: usize, color: Color, number: SeqNum, written: bool) {
        self.counts.mended += u64::from(written);
        if let Some(member) = self.machines[at].up_mut() {
            member.damage.mended.insert((color, number), self.history.event);
        }
    }

    /// What members may do to find what is damaged.
    pub(crate) fn scrub_options(&self, options: &mut Vec<(Action, u64)>) {
        if self.kind.scrubs == 0 {
            return;
        }
        let event = self.history.event;
        let idle = |at: &usize| {
            let machine = &self.machines[*at];
            machine.still_until <= event && machine.up().is_some_and(|member| !member.has_failed())
        };
        options.extend((0..self.machines.len()).filter(idle).map(|at| (Action::Scrub(at), self.kind.scrubs)));
    }

    /// A member's engine begins to read through its store, or goes on with that.
    pub(crate) fn scrub(&mut self, at: usize) -> Checked {
        self.at_member(at, |engine| engine.members_mut()[0].start_scrub(u64::MAX))
    }

    /// Lets more bits rot, in any order with scrubs, discards and unanswered repairs.
    pub(crate) fn rot_at_rest(&mut self) -> Checked {
        for _ in 0..6 {
            let at = self.chooser.index(self.machines.len());
            match self.chooser.below(12) {
                0 => self.delay_repairs(at)?,
                1 | 2 => {
                    self.discard_in_bulk(at)?;
                    self.resolve()?;
                }
                3 | 4 => self.mend_everything()?,
                5 => self.scrub_before_commit(at)?,
                _ => self.bits_rot_at(at),
            }
        }
        Ok(())
    }

    /// A member repairs records that the others have discarded, before it learns of that commit.
    fn scrub_before_commit(&mut self, at: usize) -> Checked {
        self.bits_rot_at(at);
        self.held.push(Box::new(move |world, action| {
            let Some(NodeMessage::ToMember { to, message, .. }) = world.next_message(action) else { return false };
            member_of(*to) == at && matches!(&message.message, ToMember::Entries { entries, .. } if entries.is_empty())
        }));
        let shard = self.history.home(at);
        for color in self.shape.shards[shard].colors.clone() {
            self.discard_of(at, color)?;
        }
        self.rest()?;
        self.wait(self.kind.replica_timeout / 2)?;
        self.scrub(at)?;
        self.rest()?;
        self.held.pop();
        self.resolve()
    }

    /// A member scrubs and is read, while for many seconds no message passes between the members.
    fn delay_repairs(&mut self, at: usize) -> Checked {
        // A leader's messages would wait behind those of its own member.
        if self.kind.is_serve {
            return Ok(());
        }
        self.held.push(Box::new(|world, action| matches!(world.next_message(action), Some(NodeMessage::Peer { .. }))));
        self.scrub(at)?;
        self.read_at_once(at);
        for _ in 0..12 {
            self.wait(ROUND_MICROS)?;
        }
        if self.chooser.one_in(3) {
            self.trim_everything();
            self.rest()?;
            self.wait(ROUND_MICROS)?;
        }
        self.held.pop();
        (0..3).try_for_each(|_| self.wait(ROUND_MICROS))?;
        self.resolve()
    }

    /// With faults at an end, everything that is damaged is found, and written again.
    pub(crate) fn mend_everything(&mut self) -> Checked {
        for round in 0..ROUNDS {
            // A member that was dropped for being full lacks the latest records.
            self.join()?;
            // What is left of a pass, and then a whole one.
            for _ in 0..2 {
                (0..self.machines.len()).try_for_each(|at| self.act(Action::Scrub(at)))?;
                self.rest()?;
            }
            if self.damaged()?.is_empty() {
                return Ok(());
            }
            let full = |ledger: &mut crate::ledger::Ledger| std::mem::take(&mut ledger.rot.was_full);
            if self.history.ledgers.iter_mut().map(full).fold(false, |any, one| any | one) {
                self.make_room(round);
            }
            self.wait(ROUND_MICROS)?;
        }
        mended::nothing_is_left(&self.damaged()?)
    }

    /// What each member cannot read, straight from its store; all else it has as it was appended.
    fn damaged(&self) -> Checked<Vec<(usize, Color, SeqNum)>> {
        let mut all = Vec::new();
        for at in 0..self.machines.len() {
            if let Some(member) = self.member(at) {
                let colors = &self.shape.shards[self.history.home(at)].colors;
                let damaged = mended::reads_back(&self.history, at, colors, member.store())?;
                all.extend(damaged.into_iter().map(|(color, number)| (at, color, number)));
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flexlog_protocol::{Append, Epoch, Incarnation, Position, Record};
    use uuid::Uuid;

    use super::*;

    const KEY: (Color, SeqNum) = (Color(1), SeqNum::MIN);

    fn stage() -> (Token, Write) {
        let token = Token { seq: 1, ..Token::default() };
        let record = Record::new("a record that is long enough").unwrap_or_else(|error| panic!("{error}"));
        let append = Append::new(token, KEY.0, None, vec![record]).unwrap_or_else(|error| panic!("{error}"));
        (token, Write::Stage(Arc::new(append)))
    }

    fn fence() -> Write {
        Write::Fence(Incarnation { position: Position(0), epoch: Epoch(1), uuid: Uuid::nil() })
    }

    #[test]
    fn only_what_a_later_durable_write_says_to_have_been_durable_may_rot() {
        let (token, stage) = stage();
        let mut rot = Rot::default();
        rot.note(&stage);
        // Made before the first was durable: it says nothing of that.
        rot.note(&fence());
        rot.settles();
        rot.settles();
        assert!(!rot.is_known(token, KEY));
        // One that the store did not take says nothing either.
        rot.note(&Write::Nothing);
        rot.settles();
        assert!(!rot.is_known(token, KEY));
        rot.note(&fence());
        assert!(!rot.is_known(token, KEY));
        rot.settles();
        assert!(rot.is_known(token, KEY));
        // It is written once more, which is not known.
        rot.note(&Write::Copy(vec![KEY]));
        assert!(!rot.is_known(token, KEY));
        // An opening makes what it found durable; the next write says so.
        rot.found();
        assert!(!rot.is_known(token, KEY));
        rot.note(&fence());
        rot.settles();
        assert!(rot.is_known(token, KEY));
    }

    #[test]
    fn what_is_rotten_stays_so_until_its_repair_is_durable() {
        let repair = Write::Repair { color: KEY.0, number: KEY.1, written: true };
        let after = SeqNum::from_raw(1);
        let mut rot = Rot::default();
        rot.rotten.insert(KEY);
        rot.note(&repair);
        assert!(rot.is_any(KEY.0, KEY.1, after) && !rot.is_any(KEY.0, after, SeqNum::MAX));
        // The power goes before it is durable.
        rot.take_back();
        rot.found();
        assert!(rot.is_any(KEY.0, KEY.1, after));
        rot.note(&repair);
        rot.settles();
        assert!(!rot.is_any(KEY.0, KEY.1, after));
    }
}
