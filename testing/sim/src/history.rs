//! What happened in a run, as someone sees it who sees everything: what was sent, what is committed, what was shown.
//!
//! The truth of a shard log is what is durable on every member of the view that metadata has: an entry is committed
//! from the moment on that this holds, whether or not anyone knows yet. The next leader begins with that view and takes
//! the longest log in it. The invariants compare what the cores say with that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flexlog_history::Operation;
use flexlog_protocol::media::Recovered;
use flexlog_protocol::transfer::{Command, Phase, Placement};
use flexlog_protocol::{
    Append, Body, Color, Entry, Epoch, Lsn, Marks, Note, Record, ReplicaId, SeqNum, SessionId, ShardId, Tag, Token,
    ViewNumber,
};
use flexlog_replica::ConnId;
use uuid::Uuid;

use crate::invariants::{self, Checked};
use crate::ledger::{Ledger, Write, assigned, numbers};
use crate::model::{Model, Outcome};
use crate::shape::{Shape, Shard, shard_of};

/// What distinguishes the appends under one token: the digest, and the stamp of the times.
pub(crate) type Identity = (u64, u64);

pub(crate) fn identity(append: &Append) -> Identity {
    (append.digest(), append.stamp())
}

/// An append that some client sent.
#[derive(Debug, Default)]
pub(crate) struct Sent {
    /// What was sent under this token: more than one only where the client is cloned or breaks the rules.
    pub(crate) variants: Vec<Arc<Append>>,
    /// The applications that have sent the token, or inherited it in flight.
    pub(crate) instances: BTreeSet<usize>,
    /// Its number is at least this: everything below was given away when it was sent (I4).
    /// Clones may use one token for several colors.
    pub(crate) floors: BTreeMap<Color, SeqNum>,
    /// When it was sent first.
    pub(crate) event: u64,
    pub(crate) acknowledged_at: Option<u64>,
    /// Its client does not wait for it any more.
    pub(crate) is_given_up: bool,
    /// Its records may be sent under another token too: one of a session that is over, of a clone, or of a mover.
    pub(crate) is_resent: bool,
    /// It is a mover's.
    pub(crate) is_import: bool,
}

/// What is settled of one color.
#[derive(Debug, Default)]
pub(crate) struct ColorTruth {
    /// The exclusive end of what is settled, on any shard; `None` before the first number.
    pub(crate) end: Option<SeqNum>,
    /// What each shard has of it.
    pub(crate) parts_of: BTreeMap<usize, ColorPart>,
    /// The last number of each epoch that was ended, exclusive.
    pub(crate) ends: BTreeMap<Epoch, SeqNum>,
    pub(crate) records: BTreeMap<SeqNum, (Token, u32)>,
    /// Numbers that name nothing: the condition of their append did not hold, or it was decided so.
    pub(crate) voids: BTreeMap<SeqNum, (Token, u32)>,
    /// Numbers whose records wait for a decision.
    pub(crate) waiting: BTreeMap<SeqNum, (Token, u32)>,
    /// All that ever waited for one: for which, and at which event they were settled.
    pub(crate) parts: BTreeMap<SeqNum, (Token, u64)>,
    /// First and exclusive end.
    pub(crate) holes: Vec<(SeqNum, SeqNum)>,
    /// The records whose removal was requested, and the removed ones with their entries.
    pub(crate) removable: BTreeSet<SeqNum>,
    pub(crate) removed: BTreeMap<SeqNum, Lsn>,
    /// All that its trim points ever were.
    pub(crate) trims: BTreeSet<SeqNum>,
    /// What was acknowledged or read, and when first.
    pub(crate) shown: BTreeMap<SeqNum, u64>,
    /// Everything below was given away: from acknowledgements, reads and tails.
    pub(crate) floor: SeqNum,
    /// Someone was told that everything below is settled.
    pub(crate) passed: SeqNum,
    /// Someone was told that these name no record.
    pub(crate) told_holes: BTreeSet<SeqNum>,
    /// What its owners gave away, and what leaders were given of it: exclusive end by first number.
    pub(crate) granted: BTreeMap<SeqNum, SeqNum>,
    pub(crate) given: BTreeMap<SeqNum, SeqNum>,
    /// The color that is moved into this one.
    pub(crate) source: Option<Color>,
    /// The metadata has deleted it, so servers may refuse it.
    pub(crate) is_deleted: bool,
    /// It was deleted with this shard. Its owner can no longer learn where its last epoch ended.
    pub(crate) lost_shard: Option<usize>,
}

/// What is settled of one color in one shard's log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ColorPart {
    /// The exclusive end in the epoch that it counts in; `None` before the first number.
    pub(crate) end: Option<SeqNum>,
    /// Whether that epoch was ended.
    pub(crate) closed: bool,
    /// The trim point.
    pub(crate) trim: Option<SeqNum>,
    pub(crate) phase: Phase,
    /// The entry at which the shard discarded its state of the color.
    pub(crate) forgotten_at: Option<Lsn>,
}

impl ColorTruth {
    /// Whether a shard has forgotten a number.
    pub(crate) fn is_trimmed(&self, shard: usize, number: SeqNum) -> bool {
        self.trim(shard).is_some_and(|trim| number <= trim)
    }

    /// Whether a shard gave a number to a record, and has not forgotten it.
    pub(crate) fn is_at(&self, shard: usize, number: SeqNum) -> bool {
        self.home(number) == Some(shard) && !self.is_trimmed(shard, number)
    }

    /// The trim point at a shard.
    pub(crate) fn trim(&self, shard: usize) -> Option<SeqNum> {
        self.parts_of.get(&shard)?.trim
    }

    /// Which of an append's records has a number, whatever became of it.
    pub(crate) fn named(&self, number: SeqNum) -> Option<(Token, u32)> {
        [&self.records, &self.voids, &self.waiting].into_iter().find_map(|numbers| numbers.get(&number)).copied()
    }

    /// The shard that gave a number to a record.
    pub(crate) fn home(&self, number: SeqNum) -> Option<usize> {
        self.named(number).map(|(token, _)| shard_of(token.shard))
    }
}

/// The records that a reader asks a shard for.
#[derive(Clone, Debug)]
pub(crate) struct Scope {
    pub(crate) shard: usize,
    pub(crate) color: Color,
    /// Only those with this tag.
    pub(crate) tag: Option<Tag>,
}

/// What is settled of one shard.
#[derive(Debug, Default)]
pub(crate) struct ShardTruth {
    /// The replicas in the view that metadata has.
    pub(crate) view: Vec<usize>,
    pub(crate) committed: Vec<Arc<Entry>>,
    /// The sessions that are committed, and whether each is open.
    pub(crate) sessions: BTreeMap<SessionId, bool>,
    /// The sessions that each nonce named, the newest last.
    pub(crate) nonces: BTreeMap<Uuid, Vec<SessionId>>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Events so far.
    pub(crate) event: u64,
    pub(crate) sent: BTreeMap<Token, Sent>,
    /// The members that have acknowledged an append before its commit, by number and view.
    pub(crate) votes: BTreeMap<(Token, SeqNum, ViewNumber), Vec<ReplicaId>>,
    /// Which member has received which append on which connection.
    pub(crate) received: BTreeSet<(Token, Identity, usize, ConnId)>,
    /// The event at which each replica last started.
    pub(crate) started: BTreeMap<usize, u64>,
    /// One for each replica, and the shard that it is of.
    pub(crate) ledgers: Vec<Ledger>,
    homes: Vec<usize>,
    pub(crate) shards: Vec<ShardTruth>,
    pub(crate) tokens: BTreeMap<Token, SeqNum>,
    pub(crate) colors: BTreeMap<Color, ColorTruth>,
    /// The last append of each session to each color that has a number.
    pub(crate) last_of_session: BTreeMap<(ShardId, SessionId, Color), u64>,
    /// Staged durably on some replica and not settled: the most records of any variant, by color.
    pub(crate) open: BTreeMap<Token, BTreeMap<Color, u32>>,
    /// What settled tokens name.
    pub(crate) appends: BTreeMap<Token, Arc<Append>>,
    /// What conditions, decisions and trims of tags come to.
    pub(crate) model: Model,
    /// What somebody saw of decisions, and at which event first: whether their records count.
    pub(crate) verdicts: BTreeMap<Token, (bool, u64)>,
    /// Which append counts of those that are to be the next one behind a tag's last number.
    pub(crate) winners: BTreeMap<(Color, Tag, Option<SeqNum>, u32), Token>,
    /// Appends that were acknowledged to their clients.
    pub(crate) acknowledged: u64,
    /// Those among them that wait for a decision: when they were sent and acknowledged, and their numbers.
    undecided: Vec<(u64, u64, Token, SeqNum)>,
    /// What clients did and saw, color by color, for those who judge it without knowing what happened inside.
    pub(crate) seen: BTreeMap<Color, flexlog_history::History<(Token, u32)>>,
}

impl History {
    /// Of so many shards, with as many replicas.
    pub(crate) fn new(shape: &Shape) -> Self {
        let truth = |shard: &Shard| ShardTruth { view: shard.members.clone().collect(), ..ShardTruth::default() };
        Self {
            ledgers: (0..shape.replicas()).map(|_| Ledger::default()).collect(),
            homes: (0..shape.replicas()).map(|at| shape.shard_at(at)).collect(),
            shards: shape.shards.iter().map(truth).collect(),
            ..Self::default()
        }
    }

    /// Adds the next replica, which belongs to `shard`.
    pub(crate) fn add_replica(&mut self, shard: usize) {
        self.ledgers.push(Ledger::default());
        self.homes.push(shard);
    }

    /// The ledgers of all replicas that a shard ever had.
    pub(crate) fn ledgers_of(&self, shard: usize) -> impl Iterator<Item = &Ledger> {
        self.ledgers.iter().zip(&self.homes).filter(move |(_, home)| **home == shard).map(|(ledger, _)| ledger)
    }

    /// The shard of a replica.
    pub(crate) fn home(&self, member: usize) -> usize {
        self.homes[member]
    }

    /// What is settled of the shard of a replica.
    pub(crate) fn of(&self, member: usize) -> &ShardTruth {
        &self.shards[self.homes[member]]
    }

    /// The ledgers of a view's members, but for those that lost the end of their log and have not got everything again:
    /// what the others have stands.
    pub(crate) fn members(&self, shard: usize) -> impl Iterator<Item = (usize, &Ledger)> {
        let members = self.shards[shard].view.iter().map(|member| (*member, &self.ledgers[*member]));
        members.filter(|(_, ledger)| ledger.short.is_none())
    }

    /// Replicas that lost the end of their log are like the others once they have all that is committed.
    pub(crate) fn look_at_short(&mut self, shard: usize) -> Checked {
        for at in 0..self.ledgers.len() {
            let (ledger, committed) = (&self.ledgers[at], &self.of(at).committed);
            let has_all = ledger.is_whole_again(committed.len() as u64);
            if self.homes[at] == shard && has_all && self.of(at).view.contains(&at) {
                invariants::i02_on_every_member::joins(self, at)?;
                self.ledgers[at].short = None;
            }
        }
        Ok(())
    }

    /// Whether the session of a token was opened and closed.
    pub(crate) fn is_closed(&self, token: Token) -> bool {
        self.shards[shard_of(token.shard)].sessions.get(&token.session) == Some(&false)
    }

    /// Metadata has another view: what that takes in must have all that is committed.
    pub(crate) fn set_view(&mut self, shard: usize, view: Vec<usize>) -> Checked {
        for member in &view {
            if !self.shards[shard].view.contains(member) {
                invariants::i02_on_every_member::joins(self, *member)?;
                self.ledgers[*member].short = None;
            }
        }
        self.shards[shard].view = view;
        self.advance(shard)
    }

    /// A replica's store takes a write.
    pub(crate) fn writes(&mut self, member: usize, write: Write) -> Checked {
        match &write {
            Write::Checkpoint(upto, _) => invariants::i02_on_every_member::copies(self, member, *upto)?,
            Write::Truncate(upto) => invariants::i02_on_every_member::takes_back(self, member, *upto)?,
            _ => {}
        }
        let staged = if let Write::Stage(append) = &write { Some(append.token()) } else { None };
        let committed = &self.shards[self.homes[member]].committed;
        self.ledgers[member].note(write, committed);
        staged.into_iter().for_each(|token| self.note_staged(member, token));
        Ok(())
    }

    pub(crate) fn color(&mut self, color: Color) -> &mut ColorTruth {
        self.colors.entry(color).or_default()
    }

    /// The latest epoch that a client was told of.
    pub(crate) fn told_epoch(&self) -> Epoch {
        let told = self.colors.values().map(|truth| truth.passed.max(truth.floor).epoch());
        told.max().unwrap_or_default()
    }

    /// Epochs are given out again. What their owners granted and no log has is then granted again.
    pub(crate) fn forget_grants(&mut self) {
        for truth in self.colors.values_mut() {
            let end = truth.end.unwrap_or_default();
            truth.granted.split_off(&end);
            truth.given.split_off(&end);
        }
    }

    pub(crate) fn floor(&self, color: Color) -> SeqNum {
        self.colors.get(&color).map_or(SeqNum::MIN, |truth| truth.floor)
    }

    /// A client sends this; for the first time, or again.
    pub(crate) fn sends(&mut self, append: &Arc<Append>) {
        let floor = self.floor(append.color());
        let first = Sent { event: self.event, ..Sent::default() };
        let sent = self.sent.entry(append.token()).or_insert(first);
        sent.floors.entry(append.color()).or_insert(floor);
        if sent.variants.iter().all(|variant| identity(variant) != identity(append)) {
            sent.variants.push(Arc::clone(append));
        }
    }

    /// A mover sends this. Its numbers are old ones, and the mover learns from snapshots what became of it.
    pub(crate) fn sends_import(&mut self, append: &Arc<Append>) {
        let (variants, event) = (vec![Arc::clone(append)], self.event);
        let sent = Sent { variants, event, is_given_up: true, is_resent: true, is_import: true, ..Sent::default() };
        self.sent.insert(append.token(), sent);
        let source = self.color(append.color()).source;
        let Some((source, placement)) = source.zip(append.guard().and_then(Placement::of)) else { return };
        for number in numbers(placement.first, append.count()) {
            if let Some((token, _)) = self.name(source, number) {
                self.sent.entry(token).and_modify(|sent| sent.is_resent = true);
            }
        }
    }

    /// What a shard does with a color.
    pub(crate) fn phase(&self, shard: usize, color: Color) -> Phase {
        self.colors.get(&color).and_then(|truth| truth.parts_of.get(&shard)).map(|part| part.phase).unwrap_or_default()
    }

    /// Whether a shard has dropped a color, and so refuses it.
    pub(crate) fn is_dropped(&self, shard: usize, color: Color) -> bool {
        self.phase(shard, color) == Phase::Dropped
    }

    /// Whether a shard or its servers may answer that a color does not exist.
    pub(crate) fn may_refuse(&self, shard: usize, color: Color) -> bool {
        self.is_dropped(shard, color) || self.colors.get(&color).is_some_and(|truth| truth.is_deleted)
    }

    /// Its client does not wait for it any more.
    pub(crate) fn gives_up(&mut self, token: Token) {
        self.sent.entry(token).and_modify(|sent| sent.is_given_up = true);
    }

    /// Whether a member may be unable to verify a retry: some of the numbered records are gone, and it has restarted or
    /// knows the append only from a copy.
    pub(crate) fn is_unverifiable(&self, member: usize, token: Token) -> bool {
        let Some((first, append)) = self.tokens.get(&token).zip(self.appends.get(&token)) else { return false };
        let (shard, color) = (shard_of(token.shard), append.color());
        let is_gone = |number| self.is_dropped(shard, color) || self.may_lack(shard, color, number);
        let has_restarted = self.sent.get(&token).is_some_and(|sent| self.started.get(&member) > Some(&sent.event));
        (has_restarted || !self.ledgers[member].has_ever_staged(token)) && numbers(*first, append.count()).any(is_gone)
    }

    /// What a settled number names.
    pub(crate) fn name(&self, color: Color, number: SeqNum) -> Option<(Token, u32)> {
        self.colors.get(&color)?.records.get(&number).copied()
    }

    /// The record that got a settled number, as the members staged it, whatever became of it.
    pub(crate) fn record(&self, color: Color, number: SeqNum) -> Option<&Record> {
        let (token, index) = self.colors.get(&color)?.named(number)?;
        self.appends.get(&token)?.records().get(index as usize)
    }

    /// Whether a reader may be shown the record that got a number, under `tag` if any, trims of its color aside.
    pub(crate) fn would_show(&self, color: Color, number: SeqNum, tag: Option<&Tag>) -> bool {
        !self.is_removed(color, number)
            && self.record(color, number).is_some_and(|record| self.model.shows(color, number, record, tag))
    }

    pub(crate) fn is_removed(&self, color: Color, number: SeqNum) -> bool {
        self.colors.get(&color).is_some_and(|truth| truth.removed.contains_key(&number))
    }

    pub(crate) fn is_removable(&self, color: Color, number: SeqNum) -> bool {
        self.colors.get(&color).is_some_and(|truth| truth.removable.contains(&number))
    }

    /// Whether the record that got a number is among those that a reader asks for.
    pub(crate) fn is_in(&self, Scope { shard, color, tag }: &Scope, number: SeqNum) -> bool {
        self.colors.get(color).is_some_and(|truth| truth.is_at(*shard, number))
            && self.would_show(*color, number, tag.as_ref())
    }

    /// Whether a member of a shard need not have the record that got a number: it is trimmed, or names nothing.
    pub(crate) fn may_lack(&self, shard: usize, color: Color, number: SeqNum) -> bool {
        let Some(truth) = self.colors.get(&color) else { return false };
        truth.is_trimmed(shard, number) || truth.voids.contains_key(&number) || !self.would_show(color, number, None)
    }

    /// What a number waits for, or waited for.
    pub(crate) fn decision_of(&self, color: Color, number: SeqNum) -> Option<Token> {
        self.colors.get(&color)?.parts.get(&number).map(|(decision, _)| *decision)
    }

    /// What waits for a decision that its color has not noted, and is not trimmed.
    pub(crate) fn open_decisions(&self) -> BTreeSet<(Color, Token)> {
        let of = |(color, truth): (&Color, &ColorTruth)| {
            let there =
                truth.waiting.iter().filter(|(number, (token, _))| !truth.is_trimmed(shard_of(token.shard), **number));
            there.filter_map(|(number, _)| Some((*color, truth.parts.get(number)?.0))).collect::<Vec<_>>()
        };
        self.colors.iter().flat_map(of).collect()
    }

    /// What is marked of the appends that a member's store has found.
    pub(crate) fn marks(&self, member: usize, found: &Recovered) -> Vec<(Token, Marks)> {
        let numbered = found.entries.iter().flat_map(assigned).map(|(token, _)| token);
        let tokens: BTreeSet<Token> = found.staged.iter().map(|staged| staged.token).chain(numbered).collect();
        let of = |token: Token| {
            let written = self.ledgers[member].written(token).map(|written| &written.append);
            let marks = written.or(self.appends.get(&token))?.marks();
            (!marks.is_empty()).then_some((token, marks))
        };
        tokens.into_iter().filter_map(of).collect()
    }

    /// Whether a client was told that its append is settled.
    pub(crate) fn is_acknowledged(&self, token: Token) -> bool {
        self.sent.get(&token).is_some_and(|sent| sent.acknowledged_at.is_some())
    }

    /// Someone is told something now that was asked at the event `asked`.
    pub(crate) fn saw(&mut self, color: Color, asked: u64, operation: Operation<(Token, u32)>) {
        self.seen.entry(color).or_default().push(2 * asked, 2 * self.event + 1, operation);
    }

    /// An append is acknowledged, for the first time: its records count, are void, or wait for a decision.
    pub(crate) fn acknowledges(&mut self, token: Token, color: Color, first: SeqNum, count: u32) {
        let outcome = self.model.outcome(token);
        self.acknowledged += 1;
        for number in numbers(first, count) {
            if outcome == Outcome::Counts { self.shows(color, number) } else { self.given(color, number) }
        }
        let Some(sent) = self.sent.get_mut(&token).filter(|sent| sent.acknowledged_at.is_none()) else { return };
        sent.acknowledged_at = Some(self.event);
        let (asked, event) = (sent.event, self.event);
        let records = (0..count).map(|index| (token, index)).collect();
        match outcome {
            Outcome::Counts => self.saw(color, asked, Operation::Append { first: first.to_raw(), records }),
            Outcome::Void(_) => self.saw(color, asked, Operation::Failed { records }),
            Outcome::Waits(_) => self.undecided.push((asked, event, token, first)),
        }
    }

    /// Judges what clients saw, with nothing else known than that.
    pub(crate) fn judge(&mut self) -> Checked {
        for (token, sent) in self.sent.iter().filter(|(_, sent)| sent.acknowledged_at.is_none()) {
            // Where a client breaks the rules, any of what it sent.
            let Some(append) = self.appends.get(token).or(sent.variants.first()) else { continue };
            let records = (0..append.count()).map(|index| (*token, index)).collect();
            let seen = self.seen.entry(append.color()).or_default();
            seen.push_open(2 * sent.event, Operation::Unanswered { records });
        }
        for (asked, event, token, first) in &self.undecided {
            let Some(append) = self.appends.get(token) else { continue };
            let records = (0..append.count()).map(|index| (*token, index)).collect();
            let counts = !self.colors.get(&append.color()).is_some_and(|truth| truth.voids.contains_key(first));
            let first = first.to_raw();
            let operation = if counts { Operation::Append { first, records } } else { Operation::Failed { records } };
            self.seen.entry(append.color()).or_default().push(2 * asked, 2 * event + 1, operation);
        }
        for (color, mut seen) in std::mem::take(&mut self.seen) {
            if let Some(truth) = self.colors.get(&color) {
                if let Some(trim) = truth.parts_of.values().filter_map(|part| part.trim).max() {
                    seen.trimmed(trim.to_raw());
                }
                let is_gone = |number| self.record(color, number).is_some() && !self.would_show(color, number, None);
                truth.records.keys().filter(|number| is_gone(**number)).for_each(|number| seen.gone(number.to_raw()));
            }
            invariants::history::is_of_a_log(color, &seen)?;
        }
        Ok(())
    }

    /// A number was acknowledged or read.
    pub(crate) fn shows(&mut self, color: Color, number: SeqNum) {
        let event = self.event;
        self.color(color).shown.entry(number).or_insert(event);
        self.given(color, number);
    }

    /// A client knows that a number was given away.
    fn given(&mut self, color: Color, number: SeqNum) {
        let truth = self.color(color);
        // A record's number is never the last of its epoch.
        truth.floor = truth.floor.max(number.above());
    }

    /// Writes of a member became durable.
    pub(crate) fn durable_upto(&mut self, member: usize, upto: u64) -> Checked {
        let has_entries = self.ledgers[member].durable_upto(upto);
        if has_entries { self.advance(self.homes[member]) } else { Ok(()) }
    }

    /// Some replica has written this token's records.
    pub(crate) fn note_staged(&mut self, member: usize, token: Token) {
        if !self.tokens.contains_key(&token)
            && let Some(written) = self.ledgers[member].staged.get(&token)
        {
            // A client that breaks the rules sends several variants, and any of them may be numbered.
            let records = self.open.entry(token).or_default().entry(written.append.color()).or_default();
            *records = written.append.count().max(*records);
        }
    }

    /// Commits what is durable on every member of the view now.
    pub(crate) fn advance(&mut self, shard: usize) -> Checked {
        self.look_at_short(shard)?;
        let durable = self.members(shard).map(|(_, ledger)| ledger.durable).min().unwrap_or_default();
        // No entry commits without the acknowledgement of a member that has lost the end of its log, before or since.
        let view = self.shards[shard].view.iter().map(|member| &self.ledgers[*member]);
        let durable = view.filter(|it| it.short.is_some()).map(Ledger::ever_durable).fold(durable, u64::min);
        while (self.shards[shard].committed.len() as u64) < durable {
            let at = self.shards[shard].committed.len();
            invariants::i02_on_every_member::entry_is_the_same(self, shard, at)?;
            let Some(entry) = self.members(shard).next().map(|(_, ledger)| Arc::clone(&ledger.log[at])) else { break };
            self.commit(shard, &entry)?;
            self.shards[shard].committed.push(entry);
        }
        Ok(())
    }

    fn commit(&mut self, shard: usize, entry: &Entry) -> Checked {
        self.model.lsn = entry.lsn;
        match &entry.body {
            Body::Assign(runs) => {
                for run in runs {
                    run.each()
                        .try_for_each(|(token, first)| self.settles(shard, token, run.color, first, run.records))?;
                }
            }
            &Body::Hole { color, first, count } if self.is_removable(color, first) => {
                invariants::i26_removed_stays_gone::removes(self, shard, entry.lsn, color, first, count)?;
            }
            Body::Hole { color, first, count } => {
                invariants::i01_one_number_one_record::is_no_record(self, *color, *first, *count)?;
                invariants::i06_alike_below_stable::goes_on(self, shard, *color, *first, *count)?;
                let end = SeqNum::new(first.epoch(), first.counter() + count);
                self.color(*color).holes.push((*first, end));
            }
            Body::EpochEnd { color, end, next } => {
                invariants::i06_alike_below_stable::epoch_ends(self, shard, *color, *end, *next)?;
            }
            Body::NewView(_) => {}
            Body::OpenSession { nonce } => {
                let id = SessionId { epoch: entry.epoch, lsn: entry.lsn };
                let truth = &mut self.shards[shard];
                let newest = truth.nonces.get(nonce).and_then(|ids| ids.last());
                if newest.and_then(|id| truth.sessions.get(id)) != Some(&true) {
                    truth.nonces.entry(*nonce).or_default().push(id);
                    truth.sessions.insert(id, true);
                }
            }
            Body::CloseSession(id) => {
                self.shards[shard].sessions.entry(*id).and_modify(|is_open| *is_open = false);
            }
            Body::Note(note) => self.notes(shard, note)?,
            Body::Command(Command::SetTags { color, tags, .. }) if self.phase(shard, *color) != Phase::Importing => {
                for state in tags {
                    invariants::i07_conditions_alike::releases(self, *color, &state.tag)?;
                }
            }
            Body::Command(Command::SetTags { color, tags, .. }) => {
                tags.iter().for_each(|state| self.model.set(*color, state));
            }
            Body::Command(command) => {
                if let Some(change) = command.phase_change() {
                    let part = self.color(change.color).parts_of.entry(shard).or_default();
                    part.phase = change.phase;
                    if change.is_forget() {
                        part.forgotten_at.get_or_insert(entry.lsn);
                        part.trim = Some(SeqNum::MAX);
                    }
                }
            }
            Body::Trim { color, upto } => {
                // No reader may hear of the trim that goes with a drop: the records are elsewhere.
                let is_told = !self.is_dropped(shard, *color);
                let truth = self.color(*color);
                truth.trims.extend(is_told.then_some(*upto));
                let part = truth.parts_of.entry(shard).or_default();
                part.trim = part.trim.max(Some(*upto));
            }
        }
        Ok(())
    }

    /// An append gets `count` numbers from `first` on, for good.
    fn settles(&mut self, shard: usize, token: Token, color: Color, first: SeqNum, count: u32) -> Checked {
        invariants::i01_one_number_one_record::settles(self, token, color, first, count)?;
        invariants::i21_forgotten_stays_gone::numbered(self, shard, token, color)?;
        let phase = self.phase(shard, color);
        invariants::i15_moves_keep_everything::numbered(token, color, phase)?;
        invariants::i04_acknowledged_before_sent::numbered(self, token, color, first)?;
        invariants::i13_in_their_order::numbered(self, token, color)?;
        invariants::i06_alike_below_stable::goes_on(self, shard, color, first, count)?;
        self.tokens.insert(token, first);
        self.open.remove(&token);
        let written = self.members(shard).find_map(|(_, ledger)| ledger.staged.get(&token));
        let mut outcome = Outcome::Counts;
        if let Some(append) = written.map(|written| Arc::clone(&written.append)) {
            if phase == Phase::Importing {
                invariants::i15_moves_keep_everything::imported(self, &append, first)?;
                self.model.count(&append, first);
            } else {
                outcome = self.model.number(&append, first);
            }
            self.appends.insert(token, append);
        }
        let truth = self.colors.entry(color).or_default();
        let named = match outcome {
            Outcome::Counts => &mut truth.records,
            Outcome::Void(_) => &mut truth.voids,
            Outcome::Waits(decision) => {
                truth.parts.extend(numbers(first, count).map(|number| (number, (decision, self.event))));
                &mut truth.waiting
            }
        };
        named.extend(numbers(first, count).zip((0..).map(|index| (token, index))));
        Ok(())
    }

    /// What of `color` waits for this decision counts, or is void.
    fn resolve(&mut self, color: Color, decision: Token, commit: bool) -> Checked {
        let truth = self.color(color);
        let waits = truth.waiting.keys().copied();
        let numbers: Vec<SeqNum> =
            waits.filter(|number| truth.parts.get(number).is_some_and(|(of, _)| *of == decision)).collect();
        // A commit may be forgotten once its parts are trimmed, and a later note changes nothing that a reader sees.
        let mut is_visible = false;
        for number in &numbers {
            let Some(named) = truth.waiting.remove(number) else { continue };
            is_visible |= !truth.is_trimmed(shard_of(named.0.shard), *number);
            if commit { &mut truth.records } else { &mut truth.voids }.insert(*number, named);
        }
        if is_visible {
            let how = || format!("color {color} notes whether its part counts: {commit}");
            invariants::i08_all_or_none::seen(self, decision, commit, how)?;
        }
        Ok(())
    }

    fn notes(&mut self, shard: usize, note: &Note) -> Checked {
        match note {
            Note::Decide { decision, commit } => {
                let is_open = self.shards[shard].sessions.get(&decision.session) == Some(&true);
                let stands = self.model.decide(*decision, *commit, is_open);
                // Each color with such a part is on one shard: those of this one know from here on.
                let is_here =
                    |truth: &ColorTruth| truth.waiting.keys().any(|number| truth.home(*number) == Some(shard));
                let here = self.colors.iter().filter(|(_, truth)| is_here(truth));
                for color in here.map(|(color, _)| *color).collect::<Vec<_>>() {
                    self.resolve(color, *decision, stands)?;
                }
            }
            Note::Resolve { color, decision, commit } => self.resolve(*color, *decision, *commit)?,
            Note::Forget { decision } => self.model.forget(*decision),
            Note::TrimTag { color, tag, upto, forget } => self.model.trim(*color, tag, *upto, *forget),
        }
        Ok(())
    }
}
