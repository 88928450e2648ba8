//! Repairs damaged records: they are requested from another member of the view, then served and rewritten.
//!
//! Consecutive records, such as those of a compressed block, are requested as one range. A member answers with a prefix
//! of it, and the rest is requested next. If no member can, each record is requested separately.
//!
//! Reads that found the damage wait for a bounded time. Members are asked in turn. A record is lost only when all of
//! them have answered in one round that they lack an intact copy, and that is reported with its color and number. While
//! any has not answered, readers are told to retry. A member answers only for numbers that it knows to be settled and
//! untrimmed, so a record that it omits was removed. If its copy of the first requested number is damaged or lost, it
//! reports that at once and starts no repair. Its own readers and scrubs will find that damage. If a gap precedes its
//! damage, it repairs that damage first, since the requester may have the records and lack only the gap. A repair thus
//! waits only for repairs of higher numbers, so members never wait in a cycle or ask each other endlessly.
//!
//! Damage that a scrub found is deferred and retried with backoff if it cannot be repaired yet: the member may not know
//! which numbers are settled, may be in no view, or may not reach the others. It is thus reported once, however early
//! it is found. Damage that a reader found is forgotten with the reader, and found again later.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use flexlog_protocol::api::Failure;
use flexlog_protocol::backoff::Backoff;
use flexlog_protocol::holes::{NumberSet, Presence, is_run};
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Color, ReplicaId, SeqNum, Tag, Time, limit, mark};

use crate::catch_up::donor::{CopyRequest, Donor};
use crate::color::ColorState;
use crate::exports::{Exports, SnapshotRead};
use crate::io::Io;
use crate::message::{CopyPurpose, Damage, FetchId, Persist, Records};
use crate::readers::{ClientFetch, QueryKind, ReadHandler, Readers};
use crate::state::State;
use crate::{Output, Validity, ensure};

/// How long a member may take to answer, in microseconds: 1 s.
const REPLY_TIMEOUT_MICROS: u64 = 1_000_000;
/// The delay before unresponsive members are asked again, in microseconds: 1 s.
const RETRY_MICROS: u64 = 1_000_000;
/// How long a read waits for the record, in microseconds: 5 s.
const READ_TIMEOUT_MICROS: u64 = 5_000_000;
/// The number of consecutive rounds of requests while no read waits.
const MAX_IDLE_ROUNDS: u32 = 3;
/// The backoff for deferred damage.
const BACKOFF: Backoff = Backoff::from_micros(1_000_000, 32_000_000);
/// The maximum number of concurrent repairs, and of reads that wait for them.
const MAX_REPAIRS: usize = 1024;
const MAX_WAITING: usize = 4096;
/// The most records of a narrow color in one repair: those of a block.
const MAX_RANGE: u64 = 1024;
/// Further damage is deferred while this many records of narrow colors are requested.
const MAX_REQUESTED: u64 = 4 * MAX_RANGE;

/// A read that can wait for a repair.
#[derive(Debug)]
pub(crate) enum Read {
    Client(ClientFetch),
    Peer(CopyRequest),
    Snapshot(SnapshotRead),
}

impl Read {
    fn tag(&self, readers: &mut Readers) -> Option<Tag> {
        if let Self::Client(read) = self { readers.tag_of(read) } else { None }
    }

    /// Whether it wants the last record of a range, and not the first.
    fn is_backward(&self) -> bool {
        matches!(self, Self::Client(ClientFetch::Search { query, .. }) if matches!(query.kind, QueryKind::Prev(_)))
    }
}

/// A repair in progress.
#[derive(Debug)]
struct Repair {
    copy: u64,
    damage: Damage,
    /// The member that was asked last, until it answers.
    asked: Option<ReplicaId>,
    /// Members without an intact copy in this round.
    lacking: Vec<ReplicaId>,
    /// Members that did not answer in this round, or cannot answer yet.
    unresponsive: Vec<ReplicaId>,
    rounds: u32,
    /// The repair was requested without a read, so it is deferred rather than forgotten when it times out.
    is_deferrable: bool,
    /// When the next member is asked.
    retry_at: Time,
    /// The reads that wait for the repair, with their deadlines.
    waiting: Vec<(Time, Read)>,
}

/// Whether [`Output::Damaged`] was emitted: that is when other members are first asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reported {
    No,
    Yes,
}

/// All damage that is known here.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    running: Vec<Repair>,
    deferred: Vec<(Damage, Reported)>,
    /// When the deferred damage is tried again, and how often it was.
    retry_at: Option<Time>,
    retries: u32,
    /// The most recently rewritten records, each with the id of the newest fetch at that time.
    repaired: VecDeque<(Color, SeqNum, FetchId)>,
    /// The numbers that were reported as lost, and not repaired since. Of a wide color's range, only the first.
    lost: BTreeMap<Color, NumberSet>,
}

fn same_numbers(one: &Damage, other: &Damage) -> bool {
    (one.color, one.number, one.end) == (other.color, other.number, other.end)
}

/// The number of possibly damaged numbers.
fn width(damage: &Damage) -> u64 {
    damage.end.to_raw().saturating_sub(damage.number.to_raw())
}

/// The settled numbers that one repair requests: the first ones of `damage`, or the last. In a narrow color each of
/// them has a record, and they lie beyond the damage if that has none.
fn range_to_request(state: &State, damage: &Damage, is_backward: bool) -> Option<Range<SeqNum>> {
    let stable = state.colors.stable(damage.color);
    let end = damage.end.min(stable);
    let ColorState::Narrow(color) = &*state.colors.get(damage.color)? else {
        return (damage.number < end).then_some(damage.number..end);
    };
    let first = color.next_record(damage.number).filter(|first| *first < stable)?;
    let is_damaged = |number: &SeqNum| (first..end).contains(number) && color.next_record(*number) == Some(*number);
    let start = if is_backward && first < end { color.prev_record(end.below()?)? } else { first };
    let next = |number: &SeqNum| if is_backward { number.below() } else { number.plus(1) }.filter(is_damaged);
    let stop = std::iter::successors(Some(start), next).take(limit!(MAX_RANGE) as usize).last()?;
    Some(start.min(stop)..start.max(stop).above())
}

impl Repairs {
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let waiting = self.running.iter().flat_map(|repair| &repair.waiting).map(|(deadline, _)| *deadline);
        self.running.iter().map(|repair| repair.retry_at).chain(waiting).chain(self.retry_at).min()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.deferred.len() + self.running.len() >= MAX_REPAIRS / 2 || !self.has_capacity()
    }

    pub(crate) fn unreported(&self) -> usize {
        self.deferred.iter().filter(|(_, reported)| *reported == Reported::No).count()
    }

    /// Whether damage was repaired after the fetch that found it began. The others may have lost the record meanwhile,
    /// so they are not asked again.
    fn is_repaired_since(&self, fetch: FetchId, damage: &Damage) -> bool {
        let covers = |number| number == damage.number || (damage.number..damage.end).contains(&number);
        self.repaired.iter().any(|&(color, number, at)| color == damage.color && covers(number) && fetch.0 <= at.0)
    }

    pub(crate) fn validate(&self, is_member: bool) -> Validity {
        ensure(is_member || self.running.is_empty(), "only a member repairs")?;
        ensure(self.running.len().max(self.repaired.len()) <= MAX_REPAIRS, "repairs are bounded")?;
        ensure(self.deferred.is_empty() || self.retry_at.is_some(), "deferred damage has a timer")
    }

    /// The first lost record that is neither trimmed nor removed.
    pub(crate) fn first_lost(&self, state: &State) -> Option<(Color, SeqNum)> {
        self.lost.iter().find_map(|(color, numbers)| {
            let known = state.colors.get(*color)?;
            Some((*color, numbers.iter().find_map(|run| known.removable(&run))?.start))
        })
    }

    fn is_lost(&self, color: Color, number: SeqNum) -> bool {
        self.lost.get(&color).is_some_and(|lost| lost.contains(number))
    }

    /// Returns whether the loss is new.
    fn note_lost(&mut self, color: Color, number: SeqNum) -> bool {
        let is_new = !self.is_lost(color, number);
        let run = number..number.above();
        if is_new && is_run(&run) {
            self.lost.entry(color).or_default().insert(run);
        }
        is_new
    }

    fn note_found(&mut self, color: Color, numbers: &Range<SeqNum>) {
        let Some(lost) = self.lost.get_mut(&color) else { return };
        let mut found = NumberSet::new();
        for run in lost.overlapping(numbers.clone()) {
            found.insert(run.start.max(numbers.start)..run.end.min(numbers.end));
        }
        *lost = lost.difference(&found);
    }

    fn was_repaired(&self, color: Color, number: SeqNum) -> bool {
        self.repaired.iter().any(|&(of, repaired, _)| (of, repaired) == (color, number))
    }

    /// Whether a repair that no read waits for may start.
    fn has_capacity(&self) -> bool {
        let narrow = self.running.iter().map(|repair| &repair.damage).filter(|damage| !damage.color.is_wide());
        self.running.len() < MAX_REPAIRS && narrow.map(width).sum::<u64>() < MAX_REQUESTED
    }

    fn position(&self, copy: u64) -> Option<usize> {
        self.running.iter().position(|repair| repair.copy == copy)
    }

    fn defer(&mut self, now: Time, damage: Damage, reported: Reported) {
        self.deferred.push((damage, reported));
        if self.retry_at.is_none() {
            self.retry_at = Some(now.after(BACKOFF.micros(0)));
            self.retries = 0;
        }
    }
}

/// Repairs records, and passes them to the waiting reads.
pub(crate) struct RepairHandler<'a> {
    pub(crate) repairs: &'a mut Repairs,
    pub(crate) readers: &'a mut Readers,
    pub(crate) donor: &'a mut Donor,
    pub(crate) exports: &'a Exports,
    pub(crate) state: &'a State,
    pub(crate) io: &'a mut Io,
    pub(crate) is_member: bool,
    /// See [`Replica::is_led`](crate::Replica::is_led).
    pub(crate) is_led: bool,
}

impl RepairHandler<'_> {
    /// Passes the result of a fetch to its read, after a repair if one is needed.
    pub(crate) fn on_fetched(&mut self, fetch: FetchId, read: Read, result: Result<Records, Damage>) {
        let damage = match result {
            Ok(records) => return self.deliver(read, records),
            Err(damage) => damage,
        };
        // A read by tag would meet the damage again, and lose what it has skipped.
        let is_repaired = self.repairs.is_repaired_since(fetch, &damage) && read.tag(self.readers).is_none();
        match read {
            Read::Client(read) if is_repaired => self.reads().retry(read),
            Read::Peer(request) if is_repaired => self.donor.resume(request, request.from, self.io),
            Read::Client(read) => {
                if let Some(read) = self.reads().on_damaged(read, &damage) {
                    self.on_read_damaged(damage, Some(Read::Client(read)));
                }
            }
            // Members whose copies are all damaged would ask each other endlessly. Damage after a gap is repaired,
            // because a refusal would deny the gap too.
            Read::Peer(request) if request.purpose() == CopyPurpose::Repair && damage.number <= request.from => {
                mark!("a repair's source is damaged too");
                request.refuse(damage.why, true, self.io)
            }
            Read::Peer(_) | Read::Snapshot(_) => self.on_read_damaged(damage, Some(read)),
        }
    }

    /// Repairs damage that a read found, and then continues the read, if any.
    pub(crate) fn on_read_damaged(&mut self, damage: Damage, read: Option<Read>) {
        // Deferred damage stays deferred, since the reader may disconnect before the repair ends.
        let can_start = self.knows_settled(&damage);
        let known = self.repairs.deferred.iter_mut().find(|(known, _)| can_start && same_numbers(known, &damage));
        let reported = known.map_or(Reported::No, |(_, reported)| std::mem::replace(reported, Reported::Yes));
        self.start(damage, read, reported);
    }

    /// Repairs damage that a scrub found, now or later.
    pub(crate) fn on_scrub_damaged(&mut self, damage: Damage, since: FetchId) {
        // The repair of one record says nothing about the others in a range.
        if width(&damage) <= 1 && self.repairs.is_repaired_since(since, &damage) {
            return;
        }
        let known = self.repairs.deferred.iter().position(|(known, _)| same_numbers(known, &damage));
        let reported = known.map_or(Reported::No, |at| self.repairs.deferred.swap_remove(at).1);
        self.start_or_defer(damage, reported);
    }

    fn start_or_defer(&mut self, mut damage: Damage, mut reported: Reported) {
        let Damage { color, end, .. } = damage;
        let mut has_started = false;
        let stable = self.state.colors.stable(color);
        if let Some(trim) = self.state.colors.trim_point(color).filter(|trim| trim.above() < end) {
            damage.number = damage.number.max(trim.above());
        }
        while self.knows_settled(&damage) && self.repairs.has_capacity() {
            if color.is_wide() || !self.state.colors.states().contains(color) {
                self.start(damage.clone(), None, reported);
                if stable < end && end < SeqNum::MAX {
                    mark!("damage extends beyond the stable number");
                    self.repairs.defer(self.io.now, Damage { number: stable, ..damage }, Reported::Yes);
                }
                return;
            }
            let range = range_to_request(self.state, &damage, false);
            let Some(range) = range.filter(|range| range.start < end || damage.number >= end) else { return };
            self.start(damage.clone(), None, reported);
            damage.number = range.end;
            reported = Reported::No;
            has_started = true;
            if damage.number >= end {
                return;
            }
        }
        self.io.watch(&self.state.colors, color);
        // Records that were numbered since cannot be the damaged ones.
        let is_done = has_started && self.repairs.has_capacity();
        if !is_done && self.repairs.deferred.len() < MAX_REPAIRS {
            self.repairs.defer(self.io.now, damage, reported);
        }
    }

    /// Whether this member can request the damaged records, or can tell that there are none. Once `is_led` holds, it
    /// knows all numbers that were settled earlier.
    fn knows_settled(&self, damage: &Damage) -> bool {
        self.is_trimmed(damage.color, damage.number.max(damage.end))
            || self.is_led && self.is_member && self.state.colors.stable(damage.color) > damage.number
    }

    fn is_trimmed(&self, color: Color, number: SeqNum) -> bool {
        Some(number) <= self.state.colors.trim_point(color)
    }

    fn start(&mut self, mut damage: Damage, read: Option<Read>, reported: Reported) {
        let is_backward = read.as_ref().is_some_and(Read::is_backward);
        // A backward read has no lower bound, and would meet trimmed damage again while the store keeps it.
        if let Some(trim) = self.state.colors.trim_point(damage.color).filter(|_| is_backward && width(&damage) > 0) {
            damage.number = damage.number.max(trim.above());
            if width(&damage) == 0 {
                return read.into_iter().for_each(|read| self.deliver(read, Vec::new()));
            }
        }
        let Damage { color, number, end, .. } = damage;
        if self.is_trimmed(color, number) {
            return self.retry_after_trim(read);
        }
        self.io.watch(&self.state.colors, color);
        let Some(Range { start: first, end: upto }) = range_to_request(self.state, &damage, is_backward) else {
            let stable = self.state.colors.stable(color);
            if !color.is_wide() && number < stable {
                mark!("only holes follow the damage");
                // Only holes follow: the damaged records are void or removed.
                if let Some(read) = read {
                    self.skip(read, number..stable);
                }
                return;
            }
            // An unsettled record must not be written under a number.
            return self.fail(read, &Failure::Unreadable(damage.why));
        };
        if number < end && first >= end {
            mark!("a damaged range has no record");
            // The damaged range has no record.
            return read.into_iter().for_each(|read| self.skip(read, number..end));
        }
        if !self.is_member {
            return self.fail(read, &self.io.catching_up());
        }
        let damage = Damage { number: first, end: upto, ..damage };
        let has_first =
            |Repair { damage, .. }: &Repair| damage.color == color && (damage.number..damage.end).contains(&first);
        // A read by tag meets repaired damage again; see `ask_next_member`. One after a lost record meets its block.
        let is_repeated = self.repairs.running.iter().any(has_first)
            || [Some(first), first.below()].into_iter().flatten().any(|number| self.repairs.is_lost(color, number))
            || read.as_ref().is_some_and(|read| read.tag(self.readers).is_some())
                && self.repairs.was_repaired(color, first);
        let running = &mut self.repairs.running;
        let waiting: usize = running.iter().map(|repair| repair.waiting.len()).sum();
        let known = running.iter().position(|repair| same_numbers(&repair.damage, &damage));
        if read.is_some() && waiting >= MAX_WAITING || known.is_none() && running.len() >= MAX_REPAIRS {
            let why = format!("replica {} has too many damaged records to repair at once", self.io.id);
            return self.fail(read, &Failure::NotReady(why));
        }
        let is_deferrable = read.is_none();
        let retry_at = self.io.now;
        let waiting = Vec::from_iter(read.map(|read| (self.io.now.after(READ_TIMEOUT_MICROS), read)));
        if let Some(at) = known {
            mark!("a repair is already running");
            running[at].is_deferrable |= is_deferrable;
            return running[at].waiting.extend(waiting);
        }
        if reported == Reported::No && !is_repeated {
            self.io.out.push(Output::Damaged(damage.clone()));
        }
        mark!("a repair begins");
        let copy = self.io.next_copy(CopyPurpose::Repair);
        let lacking = Vec::new();
        let unresponsive = Vec::new();
        running.push(Repair {
            copy,
            damage,
            asked: None,
            lacking,
            unresponsive,
            rounds: 0,
            is_deferrable,
            retry_at,
            waiting,
        });
        self.ask_next_member(copy);
    }

    fn ask_next_member(&mut self, copy: u64) {
        let Some(at) = self.repairs.position(copy) else { return };
        let Damage { color, number, end, .. } = self.repairs.running[at].damage;
        if self.is_trimmed(color, number) {
            mark!("damage is trimmed during its repair");
            let repair = self.repairs.running.remove(at);
            if !self.is_trimmed(color, end.below().unwrap_or(end)) {
                self.start_or_defer(repair.damage, Reported::Yes);
            }
            return self.retry_after_trim(repair.waiting.into_iter().map(|(_, read)| read));
        }
        let repair = &mut self.repairs.running[at];
        let now = self.io.now;
        let members = self.state.log.view().into_iter().flat_map(|view| &view.members).copied();
        // This member comes last. Scrubs and reads by tag meet a damaged block again even if some of its records have
        // repaired copies, which a read by number finds.
        let mut sources = members.filter(|id| *id != self.io.id).chain([self.io.id]);
        repair.asked = sources.find(|id| !repair.lacking.contains(id) && !repair.unresponsive.contains(id));
        if let Some(peer) = repair.asked {
            repair.retry_at = now.after(REPLY_TIMEOUT_MICROS);
            return self.io.send_peer(peer, PeerMessage::CopyRead { copy, color, from: number, upto: end });
        }
        if repair.unresponsive.is_empty() {
            let Repair { damage, waiting, is_deferrable, .. } = self.repairs.running.remove(at);
            if (2..=limit!(MAX_RANGE)).contains(&width(&damage)) {
                return self.split(&damage, waiting, is_deferrable);
            }
            let next = self.state.colors.with_holes(color, |holes| holes.skip(number));
            if next >= end {
                // The records were removed, so nothing is lost.
                for (_, read) in waiting {
                    self.skip(read, number..end);
                }
                return;
            }
            if next > number {
                // A refusal concerns only the first number, and that was removed.
                let rest = Damage { number: next, ..damage };
                for (_, read) in waiting {
                    self.start(rest.clone(), Some(read), Reported::Yes);
                }
                if is_deferrable {
                    self.start_or_defer(rest, Reported::Yes);
                }
                return;
            }
            let shard = self.io.shard;
            let why =
                format!("{}; and no other member of shard {shard} has the record {color}/{number} whole", damage.why);
            return self.report_lost(&Damage { why, ..damage }, waiting);
        }
        // By the next round any of them may have repaired its copy.
        repair.lacking.clear();
        repair.unresponsive.clear();
        repair.rounds += 1;
        repair.retry_at = now.after(RETRY_MICROS);
        if repair.waiting.is_empty() && repair.rounds >= MAX_IDLE_ROUNDS {
            let repair = self.repairs.running.remove(at);
            if repair.is_deferrable {
                mark!("a repair is deferred");
                self.repairs.defer(now, repair.damage, Reported::Yes);
            }
        }
    }

    /// Reports a loss to the waiting reads, and once to the engine.
    fn report_lost(&mut self, lost: &Damage, waiting: Vec<(Time, Read)>) {
        if self.repairs.note_lost(lost.color, lost.number) {
            self.io.out.push(Output::Lost(lost.clone()));
        }
        for (_, read) in waiting {
            match read {
                Read::Snapshot(read) => self.exports.on_lost(&read, lost, self.state, self.io),
                read => self.fail([read], &Failure::Unreadable(lost.why.clone())),
            }
        }
    }

    /// Requests each number of a range separately, since a refusal does not say which record is damaged.
    fn split(&mut self, damage: &Damage, waiting: Vec<(Time, Read)>, is_deferrable: bool) {
        let single = |raw| Damage { number: SeqNum::from_raw(raw), end: SeqNum::from_raw(raw + 1), ..damage.clone() };
        let numbers = damage.number.to_raw()..damage.end.to_raw();
        for (_, read) in waiting {
            let nearest = if read.is_backward() { numbers.end - 1 } else { numbers.start };
            self.start(single(nearest), Some(read), Reported::Yes);
        }
        if is_deferrable {
            for number in numbers {
                self.start_or_defer(single(number), Reported::Yes);
            }
        }
    }

    /// Returns the end of the prefix of `numbers` that an answer accounts for, and voids the removed records in it.
    fn accept(&mut self, color: Color, numbers: Range<SeqNum>, records: &Records) -> SeqNum {
        if !(records.iter().all(|(found, _)| numbers.contains(found)) && records.is_sorted_by(|a, b| a.0 < b.0)) {
            return numbers.start;
        }
        let end = records.last().map_or(numbers.end, |(last, _)| last.above());
        if color.is_wide() {
            return end;
        }
        for number in (numbers.start.to_raw()..end.to_raw()).map(SeqNum::from_raw) {
            if records.binary_search_by_key(&number, |(found, _)| *found).is_err() {
                match self.state.presence(color, number) {
                    Presence::Required | Presence::Unsettled => return number,
                    // The peer has discarded it, perhaps by a trim of a tag that is not committed here yet.
                    Presence::Optional => self.io.out.push(Output::Void { color, first: number, count: 1 }),
                    Presence::Hole | Presence::Trimmed => {}
                }
            }
        }
        end
    }

    /// Handles a member's records for the damaged range.
    pub(crate) fn on_copied(&mut self, from: ReplicaId, copy: u64, records: &Records) {
        let Some(at) = self.repairs.position(copy) else { return };
        let Damage { color, number, end, .. } = self.repairs.running[at].damage;
        let covered = self.accept(color, number..end, records);
        if covered == number {
            mark!("a repair gets no record");
            // An empty answer shows a removal that is not committed here yet. A member that has lost a record says so.
            return self.on_refused(from, copy, !records.is_empty());
        }
        let records = &records[..records.partition_point(|(found, _)| *found < covered)];
        let repair = self.repairs.running.remove(at);
        self.repairs
            .deferred
            .retain(|(other, _)| other.color != color || !(number..end).contains(&other.number) || other.end > end);
        for (number, record) in records {
            if !self.is_trimmed(color, *number) && !self.io.is_stopped() {
                mark!("a record is repaired");
                self.io.persist(Persist::Repair { color, number: *number, record: record.clone() });
                self.repairs.repaired.push_back((color, *number, self.io.newest_fetch()));
            }
        }
        self.repairs.note_found(color, &(number..covered));
        // A read that begins from here on sees the repair.
        self.io.next_fetch();
        self.repairs.repaired.drain(..self.repairs.repaired.len().saturating_sub(MAX_REPAIRS));
        let rest = Damage { number: covered, ..repair.damage };
        for (_, read) in repair.waiting {
            // Filter here instead of rereading by tag, since the store need not find a rewritten record by its tag.
            let tag = read.tag(self.readers);
            let matching = records.iter().filter(|(_, record)| tag.as_ref().is_none_or(|tag| record.has_tag(tag)));
            let found: Records = match read {
                _ if read.is_backward() && covered < end => {
                    self.start(rest.clone(), Some(read), Reported::Yes);
                    continue;
                }
                // More could exceed its credit.
                Read::Client(ClientFetch::Subscription { .. }) => matching.take(1).cloned().collect(),
                _ => matching.cloned().collect(),
            };
            if found.is_empty() { self.skip(read, number..covered) } else { self.deliver(read, found) }
        }
        if covered < end {
            mark!("a repair is partial");
            self.start_or_defer(rest, Reported::Yes);
        }
    }

    /// Handles a refusal: the member has no intact copy (`is_lacking`), or cannot answer yet.
    pub(crate) fn on_refused(&mut self, from: ReplicaId, copy: u64, is_lacking: bool) {
        let Some(repair) = self.repairs.running.iter_mut().find(|repair| repair.copy == copy) else { return };
        if is_lacking && !repair.lacking.contains(&from) {
            repair.lacking.push(from);
        }
        if repair.asked == Some(from) {
            repair.unresponsive.extend((!is_lacking).then_some(from));
            self.ask_next_member(copy);
        }
    }

    /// Handles expired timers, and the loss of messages to `replaced`.
    pub(crate) fn tick(&mut self, replaced: Option<ReplicaId>) {
        let now = self.io.now;
        let me = self.io.id;
        let mut expired = Vec::new();
        let mut due = Vec::new();
        for repair in &mut self.repairs.running {
            let Damage { color, number, .. } = repair.damage;
            let late = repair.waiting.extract_if(.., |(deadline, _)| *deadline <= now);
            expired.extend(late.map(|(_, read)| (color, number, read)));
            if repair.retry_at <= now || replaced.is_some() && repair.asked == replaced {
                repair.unresponsive.extend(repair.asked.take());
                due.push(repair.copy);
            }
        }
        for (color, number, read) in expired {
            mark!("a read outwaits a repair");
            let why = format!(
                "the record {color}/{number} is damaged at replica {me}, and no other member has sent it so far: \
                 try again"
            );
            self.fail([read], &Failure::NotReady(why));
        }
        due.into_iter().for_each(|copy| self.ask_next_member(copy));
        if self.repairs.retry_at.take_if(|at| *at <= now).is_some() {
            let retries = self.repairs.retries + 1;
            for (damage, reported) in std::mem::take(&mut self.repairs.deferred) {
                self.start_or_defer(damage, reported);
            }
            if self.repairs.retry_at.is_some() {
                self.repairs.retry_at = Some(now.after(BACKOFF.micros(retries)));
                self.repairs.retries = retries;
            }
        }
    }

    /// Ends all running repairs, because the replica has left the view.
    pub(crate) fn abort_all(&mut self) {
        for repair in std::mem::take(&mut self.repairs.running) {
            mark!("a member leaves during a repair");
            if repair.is_deferrable {
                self.repairs.retry_at.get_or_insert(repair.retry_at);
                self.repairs.deferred.push((repair.damage, Reported::Yes));
            }
            self.fail(repair.waiting.into_iter().map(|(_, read)| read), &self.io.catching_up());
        }
    }

    fn reads(&mut self) -> ReadHandler<'_> {
        ReadHandler { readers: self.readers, state: self.state, io: self.io }
    }

    fn deliver(&mut self, read: Read, records: Records) {
        match read {
            Read::Client(read) => self.reads().on_found(read, records),
            Read::Peer(request) => request.answer(records, self.is_member, &self.donor.pin, self.state, self.io),
            Read::Snapshot(read) => {
                let upto = records.last().map_or(SeqNum::MAX, |(last, _)| last.above());
                self.exports.on_repaired(&read, records, upto, self.state, self.io);
            }
        }
    }

    /// Continues a read after `gap`, which has no records.
    fn skip(&mut self, read: Read, gap: Range<SeqNum>) {
        match read {
            Read::Client(read) => self.reads().skip(read, gap),
            Read::Peer(request) => self.donor.resume(request, gap.end, self.io),
            Read::Snapshot(read) => self.exports.on_repaired(&read, Records::new(), gap.end, self.state, self.io),
        }
    }

    fn retry_after_trim(&mut self, reads: impl IntoIterator<Item = Read>) {
        for read in reads {
            match read {
                Read::Client(read) => self.reads().retry(read),
                Read::Snapshot(read) => read.fail_as_outdated(self.io),
                Read::Peer(request) => {
                    let from = self.state.colors.trim_point(request.color).map_or(request.upto, SeqNum::above);
                    self.donor.resume(request, from, self.io);
                }
            }
        }
    }

    fn fail(&mut self, reads: impl IntoIterator<Item = Read>, why: &Failure) {
        for read in reads {
            match read {
                Read::Client(read) => self.reads().fail(&read, why.clone()),
                // After `NotReady` the client would ask a member that lacks the snapshot.
                Read::Snapshot(read) => self.io.fail(read.caller, Failure::Unreadable(why.to_string())),
                Read::Peer(request) => request.refuse(why.to_string(), matches!(why, Failure::Unreadable(_)), self.io),
            }
        }
    }
}
