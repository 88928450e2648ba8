//! Records that are damaged here: another member of the view is asked for each, and what it sends is answered, and written.
//!
//! Whoever wanted such a record waits meanwhile, for a bounded time. Members are asked one after the other. Only when each
//! of them has said that it has none that is whole is the record lost, and that is said with its color and number; as long
//! as one did not answer, those who wait are told to try again. A member answers only for numbers that it knows to be
//! settled, and not to be trimmed, so that what it lacks is not there. Where its own is damaged it says so at once, and asks
//! nobody for it: so no two members wait for each other, or ask each other without end. Its own readers and scrubs find it.
//!
//! Damage that was looked for, and that cannot be mended now, is kept and tried again after a pause: it was found before this
//! member knows what is settled, while it is in no view, or while others are away. So it is told once, however early. What a
//! reader met is forgotten with the reader, and looked for later.

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::peer::PeerMessage;
use flexlog_protocol::{Color, Record, ReplicaId, SeqNum, Tag, Time, limits};

use crate::color::{ColorState, before};
use crate::learning::COPY_BYTES;
use crate::message::{Damage, Output, Persist};
use crate::readers::Question;
use crate::reading::{DELIVERY_BYTES, DELIVERY_RECORDS};
use crate::replica::{FetchFor, Replica};

/// Marks the name of a copy that is to mend something.
const REPAIRS: u64 = 1 << 63;
/// How long a member may take to answer, in microseconds: 1 s.
const REPLY_MICROS: u64 = 1_000_000;
/// After that time those who did not answer are asked again, in microseconds: 1 s.
const AGAIN_MICROS: u64 = 1_000_000;
/// How long whoever wants the record waits, in microseconds: 5 s.
const WAIT_MICROS: u64 = 5_000_000;
/// How often the members are asked in a row where nobody waits.
const ROUNDS: u32 = 3;
/// After this time what is kept is looked at again, in microseconds: 1 s at first, twice as long each time up to 32 s.
const FIRST_PAUSE_MICROS: u64 = 1_000_000;
const LAST_PAUSE_MICROS: u64 = 32_000_000;
/// The most that are mended at once, and the most who wait for them.
const MAX_REPAIRS: usize = 1024;
const MAX_WAITING: usize = 4096;

/// Whether a copy of this name is to mend something.
pub(crate) fn is_repair(copy: u64) -> bool {
    copy & REPAIRS != 0
}

/// Numbers of which some are damaged here.
#[derive(Debug)]
pub(crate) struct Repair {
    name: u64,
    damage: Damage,
    /// Who was asked last and did not answer yet.
    asked: Option<ReplicaId>,
    /// Who has none that is whole.
    bad: Vec<ReplicaId>,
    /// Who did not answer, or cannot say now.
    missed: Vec<ReplicaId>,
    rounds: u32,
    /// It was looked for, and is kept until it is mended.
    is_kept: bool,
    /// When that is given up, or the members are asked again.
    at: Time,
    waiting: Vec<(Time, FetchFor)>,
}

/// Damage that cannot be mended yet.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    list: Vec<(Damage, Told)>,
    /// When it is looked at again, and how long to wait after that.
    at: Option<Time>,
    pause: u64,
}

impl Kept {
    fn is(one: &Damage, other: &Damage) -> bool {
        (one.color, one.number, one.end) == (other.color, other.number, other.end)
    }
}

/// Whether it was said that this is damaged: that is when others are asked first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Told {
    No,
    Yes,
}

impl Replica {
    /// When something is to be done about what is being mended.
    pub(crate) fn repairs_at(&self) -> Option<Time> {
        let each = |repair: &Repair| repair.waiting.iter().map(|(until, _)| *until).chain([repair.at]).min();
        self.repairs.iter().filter_map(each).chain(self.kept.at).min()
    }

    /// Whether so much is to be mended that no more should be looked for now.
    #[must_use]
    pub fn has_much_to_repair(&self) -> bool {
        self.kept.list.len() + self.repairs.len() >= MAX_REPAIRS / 2
    }

    /// How much is damaged of which [`Output::Damaged`] was not said yet.
    #[must_use]
    pub fn untold_damage(&self) -> u64 {
        self.kept.list.iter().filter(|(_, told)| *told == Told::No).count() as u64
    }

    /// Has damage mended that nobody waits for, now or later.
    pub(crate) fn found_damaged(&mut self, now: Time, damage: Damage, out: &mut Vec<Output>) {
        let known = self.kept.list.iter().position(|(known, _)| Kept::is(known, &damage));
        let told = known.map_or(Told::No, |at| self.kept.list.swap_remove(at).1);
        self.repair_or_keep(now, damage, told, out);
    }

    fn repair_or_keep(&mut self, now: Time, mut damage: Damage, mut told: Told, out: &mut Vec<Output>) {
        let (color, end, mut begun) = (damage.color, damage.end, false);
        while self.knows_settled(&damage) && self.repairs.len() < MAX_REPAIRS {
            let first = match self.colors.get(&color) {
                // Each record is asked for by itself.
                Some(ColorState::Narrow(state)) => state.next_record(damage.number),
                _ => {
                    let rest = Damage { number: self.stable(color), ..damage.clone() };
                    self.begin_repair(now, damage, None, told, out);
                    if rest.number < end && end < SeqNum::MAX {
                        self.keep(now, rest, Told::Yes);
                    }
                    return;
                }
            };
            let stable = self.stable(color);
            if damage.number < end {
                match first.filter(|first| *first < end && *first < stable) {
                    Some(first) => damage.number = first,
                    None => return,
                }
            }
            self.begin_repair(now, damage.clone(), None, told, out);
            (damage.number, told, begun) = (damage.number.above(), Told::No, true);
            if damage.number >= end {
                return;
            }
        }
        if color.is_wide() {
            // So that the leaf says how far it is settled.
            self.follow(color, out);
        }
        // What was given a number since is not what was damaged.
        let is_over = begun && self.repairs.len() < MAX_REPAIRS;
        if !is_over && self.kept.list.len() < MAX_REPAIRS {
            self.keep(now, damage, told);
        }
    }

    /// Whether this member can ask others for it, or see that there is nothing to ask for: once it is led it knows of all that
    /// was settled before.
    fn knows_settled(&self, damage: &Damage) -> bool {
        let is_trimmed = self.trim_point(damage.color).is_some_and(|point| point >= damage.number.max(damage.end));
        let is_member = self.is_led() && !self.not_in_view && self.learning.is_none();
        is_trimmed || is_member && self.stable(damage.color) > damage.number
    }

    fn keep(&mut self, now: Time, damage: Damage, told: Told) {
        self.kept.list.push((damage, told));
        if self.kept.at.is_none() {
            self.kept.pause = FIRST_PAUSE_MICROS;
            self.kept.at = Some(now.after(FIRST_PAUSE_MICROS));
        }
    }

    /// It is time to look at what is kept.
    fn look_at_kept(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.kept.at.take_if(|at| *at <= now).is_none() {
            return;
        }
        let pause = (self.kept.pause * 2).clamp(FIRST_PAUSE_MICROS, LAST_PAUSE_MICROS);
        for (damage, told) in std::mem::take(&mut self.kept.list) {
            self.repair_or_keep(now, damage, told, out);
        }
        if self.kept.at.is_some() {
            (self.kept.at, self.kept.pause) = (Some(now.after(pause)), pause);
        }
    }

    /// Has records mended, and then goes on with what they were read for.
    pub(crate) fn repair(&mut self, now: Time, damage: Damage, waits: Option<FetchFor>, out: &mut Vec<Output>) {
        // It stays kept: the reader may be gone before it is mended.
        let begins = self.knows_settled(&damage);
        let known = self.kept.list.iter_mut().find(|(known, _)| begins && Kept::is(known, &damage));
        let told = known.map_or(Told::No, |(_, told)| std::mem::replace(told, Told::Yes));
        self.begin_repair(now, damage, waits, told, out);
    }

    fn begin_repair(&mut self, now: Time, damage: Damage, waits: Option<FetchFor>, told: Told, out: &mut Vec<Output>) {
        let Damage { color, number, end, .. } = damage;
        if self.colors.get(&color).and_then(ColorState::trim_point).is_some_and(|point| point >= number) {
            // It was trimmed since it was read.
            return waits.into_iter().for_each(|purpose| self.look_again(purpose, out));
        }
        let range = match self.colors.get(&color) {
            // It is known which numbers name records.
            Some(ColorState::Narrow(state)) => state.next_record(number).map(|first| (first, first.above())),
            Some(ColorState::Wide(_)) => Some((number, end)).filter(|_| number < end),
            None => None,
        };
        if color.is_wide() {
            self.follow(color, out);
        }
        let stable = self.stable(color);
        let Some((first, upto)) = range.map(|(first, upto)| (first, upto.min(stable))).filter(|(n, upto)| n < upto)
        else {
            // What is not settled must not be written under a number.
            return self.unreadable(waits, Failure::Unreadable(damage.why), out);
        };
        if number < end && first >= end {
            // What is damaged is of no record.
            return self.read_on(waits, (number, end), out);
        }
        if self.not_in_view || self.learning.is_some() {
            let why = format!("replica {} catches up with its shard", self.id);
            return self.unreadable(waits, Failure::NotReady(why), out);
        }
        let same =
            |repair: &Repair| (repair.damage.color, repair.damage.number, repair.damage.end) == (color, first, upto);
        let waiting: usize = self.repairs.iter().map(|repair| repair.waiting.len()).sum();
        let known = self.repairs.iter().position(same);
        if waits.is_some() && waiting >= MAX_WAITING || known.is_none() && self.repairs.len() >= MAX_REPAIRS {
            let why = format!("replica {} has too many damaged records to mend at once", self.id);
            return self.unreadable(waits, Failure::NotReady(why), out);
        }
        let is_kept = waits.is_none();
        let waits = waits.map(|purpose| (now.after(WAIT_MICROS), purpose));
        if let Some(nth) = known {
            self.repairs[nth].is_kept |= is_kept;
            return self.repairs[nth].waiting.extend(waits);
        }
        self.next_copy += 1;
        let name = REPAIRS | self.next_copy;
        let damage = Damage { number: first, end: upto, ..damage };
        if told == Told::No {
            out.push(Output::Damaged(damage.clone()));
        }
        let (bad, missed, waiting) = (Vec::new(), Vec::new(), waits.into_iter().collect());
        self.repairs.push(Repair { name, damage, asked: None, bad, missed, rounds: 0, is_kept, at: now, waiting });
        self.ask_for(now, name, out);
    }

    /// Asks the next member.
    fn ask_for(&mut self, now: Time, name: u64, out: &mut Vec<Output>) {
        let Some(nth) = self.repairs.iter().position(|repair| repair.name == name) else { return };
        let Damage { color, number, end, .. } = self.repairs[nth].damage;
        if self.colors.get(&color).and_then(ColorState::trim_point).is_some_and(|point| point >= number) {
            let repair = self.repairs.remove(nth);
            return repair.waiting.into_iter().for_each(|(_, purpose)| self.look_again(purpose, out));
        }
        let others: Vec<ReplicaId> =
            self.log.view().iter().flat_map(|view| &view.members).copied().filter(|id| *id != self.id).collect();
        let repair = &mut self.repairs[nth];
        if let Some(to) = others.iter().find(|id| !repair.bad.contains(id) && !repair.missed.contains(id)) {
            repair.asked = Some(*to);
            repair.at = now.after(REPLY_MICROS);
            let message = PeerMessage::CopyRead { copy: name, color, from: number, upto: end };
            return out.push(Output::ToPeer { to: *to, message });
        }
        repair.asked = None;
        if repair.missed.is_empty() {
            let repair = self.repairs.remove(nth);
            let why = format!(
                "{}; and no other member of shard {} has the record {color}/{number} whole",
                repair.damage.why, self.shard
            );
            out.push(Output::Lost(Damage { why: why.clone(), ..repair.damage }));
            for (_, purpose) in repair.waiting {
                self.unreadable(Some(purpose), Failure::Unreadable(why.clone()), out);
            }
            return;
        }
        repair.missed.clear();
        repair.rounds += 1;
        repair.at = now.after(AGAIN_MICROS);
        if repair.waiting.is_empty() && repair.rounds >= ROUNDS {
            let repair = self.repairs.remove(nth);
            if repair.is_kept {
                self.keep(now, repair.damage, Told::Yes);
            }
        }
    }

    /// A member has sent what there is of damaged numbers.
    pub(crate) fn on_repaired(
        &mut self,
        now: Time,
        from: ReplicaId,
        name: u64,
        records: Vec<(SeqNum, Record)>,
        out: &mut Vec<Output>,
    ) {
        let Some(nth) = self.repairs.iter().position(|repair| repair.name == name) else { return };
        let Damage { color, number, end, .. } = self.repairs[nth].damage;
        let fits = records.iter().all(|(found, _)| (number..end).contains(found));
        // Of a color on one shard it was one record that was asked for. One that is gone under its tags others may have given
        // up; they may know that before it is committed here.
        let is_gone = !color.is_wide() && records.is_empty() && Some(number) <= self.tags.may_lack_upto(color);
        let there = if color.is_wide() { fits } else { fits && records.len() == 1 || is_gone };
        if !there {
            let is_coming = records.is_empty() && Some(number) <= self.log.open_tag_trim(color);
            return self.on_not_repaired(now, from, name, !is_coming, out);
        }
        if is_gone {
            out.push(Output::Void { color, first: number, count: 1 });
        }
        let repair = self.repairs.remove(nth);
        self.kept.list.retain(|(kept, _)| (kept.color, kept.number) != (color, number) || kept.end > end);
        let trim = self.colors.get(&color).and_then(ColorState::trim_point);
        for (number, record) in records.iter().filter(|(number, _)| trim.is_none_or(|point| point < *number)) {
            if self.stopped.is_none() {
                self.persist(Persist::Repair { color, number: *number, record: record.clone() }, out);
                self.repaired.push_back((color, *number, self.next_fetch));
            }
        }
        // Who begins to read from here on sees it.
        self.next_fetch += 1;
        self.repaired.drain(..self.repaired.len().saturating_sub(MAX_REPAIRS));
        for (_, purpose) in repair.waiting {
            // Not read again by tag: whether that finds what was written again is the store's affair.
            let tag = self.tag_of(&purpose);
            let has_it = |record: &Record| tag.as_ref().is_none_or(|tag| record.has_tag(tag));
            let found: Vec<_> = records.iter().filter(|(_, record)| has_it(record)).cloned().collect();
            if found.is_empty() {
                self.read_on(Some(purpose), (number, end), out);
            } else {
                self.fetched(now, purpose, Ok(found), out);
            }
        }
    }

    /// Whether a fetch found damage that was mended after it began.
    pub(crate) fn is_repaired_since(&self, fetch: u64, damage: &Damage) -> bool {
        let same = |color: Color, number: SeqNum| {
            color == damage.color && (number == damage.number || (damage.number..damage.end).contains(&number))
        };
        self.repaired.iter().any(|(color, number, newest)| same(*color, *number) && fetch <= *newest)
    }

    /// What a fetch found is not so any more. The others may have lost the record meanwhile, and are not asked.
    pub(crate) fn read_again(&mut self, now: Time, purpose: FetchFor, damage: Damage, out: &mut Vec<Output>) {
        match purpose {
            FetchFor::Ask { .. } | FetchFor::Search { .. } | FetchFor::Subscription { .. } => {
                self.look_again(purpose, out);
            }
            FetchFor::Copy { from, .. } => self.read_on(Some(purpose), (from, from), out),
            FetchFor::Pull { .. } => self.fetched(now, purpose, Err(damage), out),
        }
    }

    /// A member has none that is whole (`bad`), or cannot say.
    pub(crate) fn on_not_repaired(&mut self, now: Time, from: ReplicaId, name: u64, bad: bool, out: &mut Vec<Output>) {
        let Some(repair) = self.repairs.iter_mut().find(|repair| repair.name == name) else { return };
        if bad && !repair.bad.contains(&from) {
            repair.bad.push(from);
        }
        if repair.asked == Some(from) {
            repair.asked = None;
            if !bad {
                repair.missed.push(from);
            }
            self.ask_for(now, name, out);
        }
    }

    /// Time has passed, or what was said to `lost` is lost.
    pub(crate) fn tick_repairs(&mut self, now: Time, lost: Option<ReplicaId>, out: &mut Vec<Output>) {
        let mut late = Vec::new();
        for repair in &mut self.repairs {
            let (gone, stay) = std::mem::take(&mut repair.waiting).into_iter().partition(|(until, _)| *until <= now);
            repair.waiting = stay;
            let Damage { color, number, .. } = repair.damage;
            let gone: Vec<(Time, FetchFor)> = gone;
            late.extend(gone.into_iter().map(|(_, purpose)| (color, number, purpose)));
        }
        for (color, number, purpose) in late {
            let why = format!(
                "the record {color}/{number} is damaged at replica {}, and no other member has sent it so far: try again",
                self.id
            );
            self.unreadable(Some(purpose), Failure::NotReady(why), out);
        }
        let due = |repair: &&mut Repair| repair.at <= now || lost.is_some() && repair.asked == lost;
        let mut names = Vec::new();
        for repair in self.repairs.iter_mut().filter(due) {
            repair.missed.extend(repair.asked.take());
            names.push(repair.name);
        }
        for name in names {
            self.ask_for(now, name, out);
        }
        self.look_at_kept(now, out);
    }

    /// It serves nobody from now on.
    pub(crate) fn drop_repairs(&mut self, out: &mut Vec<Output>) {
        let why = format!("replica {} catches up with its shard", self.id);
        for repair in std::mem::take(&mut self.repairs) {
            if repair.is_kept {
                self.kept.at.get_or_insert(repair.at);
                self.kept.list.push((repair.damage, Told::Yes));
            }
            for (_, purpose) in repair.waiting {
                self.unreadable(Some(purpose), Failure::NotReady(why.clone()), out);
            }
        }
    }

    /// Nothing comes of a read.
    fn unreadable(&mut self, purpose: Option<FetchFor>, why: Failure, out: &mut Vec<Output>) {
        match purpose {
            None => {}
            Some(FetchFor::Ask { ask, .. } | FetchFor::Search { ask, .. }) => {
                out.push(Output::Answer { to: ask.from, answer: Answer::Failed { id: ask.id, why } });
            }
            Some(FetchFor::Subscription { from, id, .. }) if self.readers.subscription(from, id).is_some() => {
                self.unsubscribe(from, id);
                out.push(Output::Answer { to: from, answer: Answer::Failed { id, why } });
            }
            Some(FetchFor::Subscription { .. }) => {}
            Some(FetchFor::Copy { to, copy, .. }) => {
                let damaged = matches!(why, Failure::Unreadable(_));
                let message = PeerMessage::CannotCopy { copy, why: why.to_string(), damaged };
                out.push(Output::ToPeer { to, message });
            }
            Some(FetchFor::Pull { to, token, .. }) => {
                out.push(Output::ToPeer { to, message: PeerMessage::NotHere { token } });
            }
        }
    }

    /// The numbers were trimmed meanwhile, or written again.
    fn look_again(&mut self, purpose: FetchFor, out: &mut Vec<Output>) {
        match purpose {
            FetchFor::Ask { ask, .. } | FetchFor::Search { ask, .. } => self.decide(ask, out),
            FetchFor::Subscription { from, id, .. } => {
                if let Some(subscription) = self.readers.subscription(from, id) {
                    subscription.fetching = false;
                    self.feed(from, id, out);
                }
            }
            FetchFor::Copy { color, upto, .. } => {
                let point = self.colors.get(&color).and_then(ColorState::trim_point);
                let from = point.map_or(upto, SeqNum::above);
                self.read_on(Some(purpose), (from, from), out);
            }
            FetchFor::Pull { .. } => self.unreadable(Some(purpose), Failure::NotReady("trimmed".into()), out),
        }
    }

    /// The tag that records are read by.
    fn tag_of(&mut self, purpose: &FetchFor) -> Option<Tag> {
        match purpose {
            FetchFor::Search { ask, .. } => ask.tag.clone(),
            FetchFor::Subscription { from, id, .. } => self.readers.subscription(*from, *id)?.tag.clone(),
            FetchFor::Ask { .. } | FetchFor::Copy { .. } | FetchFor::Pull { .. } => None,
        }
    }

    /// From `low` on and below `from` there is no record: a read goes on from there.
    fn read_on(&mut self, purpose: Option<FetchFor>, (low, from): (SeqNum, SeqNum), out: &mut Vec<Output>) {
        let Some(purpose) = purpose else { return };
        let (color, tag, upto, max_records, max_bytes) = match &purpose {
            FetchFor::Search { ask, upto } => {
                if let Question::Prev(_) = ask.question {
                    // Nothing is above what was damaged.
                    let (color, tag, upto) = (ask.color, ask.tag.clone(), before(low));
                    let fetch = self.remember(purpose);
                    return out.push(Output::FetchPrev { fetch, color, tag, upto });
                }
                (ask.color, ask.tag.clone(), *upto, 1, 1)
            }
            FetchFor::Ask { ask, number, .. } => (ask.color, None, number.above(), 1, 1),
            FetchFor::Subscription { from: conn, id, upto } => {
                let (conn, id, upto) = (*conn, *id, *upto);
                let Some(subscription) = self.readers.subscription(conn, id) else { return };
                (subscription.color, subscription.tag.clone(), upto, DELIVERY_RECORDS, DELIVERY_BYTES as usize)
            }
            FetchFor::Copy { color, upto, .. } => (*color, None, *upto, limits::MAX_RECORDS_PER_TOKEN, COPY_BYTES),
            FetchFor::Pull { .. } => return self.unreadable(Some(purpose), Failure::NotReady(String::new()), out),
        };
        let fetch = self.remember(purpose);
        out.push(Output::Fetch { fetch, color, tag, from: from.min(upto), upto, max_records, max_bytes });
    }

    /// Whether this member can say what there is of these numbers: they are settled here, and none is trimmed, or about to
    /// be.
    pub(crate) fn can_repair(&self, color: Color, from: SeqNum, upto: SeqNum) -> bool {
        let trim = self.colors.get(&color).and_then(ColorState::trim_point).max(self.log.open_trim(color));
        !self.not_in_view
            && self.learning.is_none()
            && upto <= self.stable(color)
            && trim.is_none_or(|point| point < from)
    }
}
