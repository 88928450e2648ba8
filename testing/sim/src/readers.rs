//! Model readers: they ask about numbers, tails and neighbours, subscribe and trim, each time at a member of chance,
//! and hold every answer against what was acknowledged, read and committed before.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use flexlog_history::Operation;
use flexlog_protocol::api::{Answer, Failure, Request, RequestId, StatsReport, delivered_cost};
use flexlog_protocol::transaction::Stable;
use flexlog_protocol::{Color, Epoch, Record, SeqNum, Tag, Token, UnixNanos};
use flexlog_replica::ConnId;

use crate::client::{Outside, Wish, draw_tag, nth_tag};
use crate::history::{History, Scope};
use crate::invariants::{
    Checked, i03_settled_before_shown as i03, i05_stays_readable as i05, i06_alike_below_stable as i06,
    i07_conditions_alike as i07, i08_all_or_none as i08, i12_bounds, i26_removed_stays_gone as i26, liveness,
};
use crate::noting::{Notes, trim_of_tag};
use crate::shape::Shape;

/// Longer than any run.
const FOR_EVER: u64 = 1 << 50;
/// Questions and subscriptions that a reader has open.
const MAX_OPEN: usize = 6;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Question {
    Read(SeqNum),
    Next(SeqNum),
    Prev(SeqNum),
    Tail,
    Stats,
    /// Whether the tag is held, and the holes from this number on.
    Stable(SeqNum),
    /// Asked only at rest.
    Seek(Option<UnixNanos>),
    Trim(SeqNum),
}

#[derive(Clone, Debug)]
struct Asked {
    scope: Scope,
    question: Question,
    /// What was given away when it was asked, and when that was.
    floor: SeqNum,
    event: u64,
    /// It does not give up.
    patient: bool,
}

#[derive(Clone, Debug)]
struct Subscription {
    scope: Scope,
    member: usize,
    next: SeqNum,
    credit: i64,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    pub(crate) conn: Option<ConnId>,
    asked: BTreeMap<RequestId, Asked>,
    subscriptions: BTreeMap<RequestId, Subscription>,
    next_id: RequestId,
    /// Decisions that it ends, and tags that it trims.
    pub(crate) notes: Notes,
    /// It only does what it is told, and keeps the answers.
    pub(crate) auditor: bool,
    /// Every member is there: each must answer.
    pub(crate) strict: bool,
    /// What an auditor heard: the answers in words, by color and by whether it asked by tag.
    pub(crate) heard: BTreeMap<(Color, bool), Vec<String>>,
}

impl Reader {
    /// One that is told what to ask.
    pub(crate) fn auditor() -> Self {
        Self { auditor: true, ..Self::default() }
    }

    /// Questions without an answer, and what it wants to have noted.
    pub(crate) fn open(&self) -> usize {
        self.asked.len() + self.notes.open()
    }

    /// Human-readable.
    pub(crate) fn state(&self) -> String {
        format!("{:?}, notes: {:?}", self.asked, self.notes)
    }

    /// Wants these decisions to end.
    pub(crate) fn end(&mut self, open: &[(Color, Token)], shape: &Shape) {
        for (color, decision) in open {
            if let Some(shard) = shape.narrow_on(*color) {
                self.notes.end(*decision, *color, shard);
            }
        }
    }

    /// Asks for everything that it wants to have noted, again if need be.
    pub(crate) fn notes_on(&mut self, world: &mut Outside<'_>) {
        let Some(conn) = self.conn else { return };
        (0..self.notes.open()).for_each(|_| self.notes.ask(conn, world));
    }

    pub(crate) fn disconnected(&mut self) {
        self.conn = None;
        self.asked.clear();
        self.subscriptions.clear();
    }

    /// Does one thing of its choice.
    pub(crate) fn act(&mut self, world: &mut Outside<'_>) -> Wish {
        let Some(conn) = self.conn else { return Wish::Connect };
        if world.chooser.one_in(30) {
            return Wish::Disconnect;
        }
        if let Some((id, subscription)) = self.subscriptions.iter_mut().next()
            && world.chooser.one_in(3)
        {
            let (id, member) = (*id, subscription.member);
            if world.chooser.one_in(8) {
                self.subscriptions.remove(&id);
                world.request(conn, member, Request::Unsubscribe { id });
            } else {
                let bytes = world.chooser.between(1, 600);
                subscription.credit += bytes as i64;
                world.request(conn, member, Request::Credit { id, bytes });
            }
            return Wish::Nothing;
        }
        if self.notes.open() > 0 && world.chooser.one_in(3) {
            self.notes.ask(conn, world);
            return Wish::Nothing;
        }
        if self.asked.len() + self.subscriptions.len() >= MAX_OPEN {
            return Wish::Nothing;
        }
        let (color, member) = world.color_and_replica();
        let number = draw_number(color, member, world);
        let tag = if world.chooser.one_in(3) { draw_tag(world) } else { None };
        let shard = world.history.home(member);
        let (all, scope) = (Scope { shard, color, tag: None }, Scope { shard, color, tag });
        match world.chooser.below(22) {
            0..=6 => self.ask(conn, member, all, Question::Read(number), world),
            7..=9 => self.ask(conn, member, scope, Question::Next(number), world),
            10..=12 => self.ask(conn, member, scope, Question::Prev(number), world),
            19 if !color.is_wide() && world.chooser.one_in(2) => {
                let scope = Scope { tag: draw_tag(world), ..all };
                self.ask(conn, member, scope, Question::Stable(number), world)
            }
            13..=15 => self.ask(conn, member, all, Question::Tail, world),
            16..=17 if number > SeqNum::MIN && world.chooser.one_in(world.load.trims) => {
                self.ask(conn, member, all, Question::Trim(number), world)
            }
            18 if world.chooser.one_in(2) => self.ask(conn, member, all, Question::Stats, world),
            20 => self.end_a_decision(world),
            16 | 21 if !color.is_wide() => {
                trim_of_tag(color, number, world).into_iter().for_each(|note| self.notes.want(note, shard))
            }
            _ => {
                let credit = world.chooser.between(0, 2000) as i64;
                self.subscribe(conn, Subscription { scope, member, next: number, credit }, world);
            }
        }
        Wish::Nothing
    }

    /// Asks a member for the tail of each of its colors, and for some records.
    pub(crate) fn sample(&mut self, member: usize, world: &mut Outside<'_>) {
        let Some(conn) = self.conn else { return };
        let shard = world.history.home(member);
        for color in world.shape.shards[shard].colors.clone() {
            for question in
                [Question::Tail, Question::Next(SeqNum::MIN), Question::Read(draw_number(color, member, world))]
            {
                self.ask(conn, member, Scope { shard, color, tag: None }, question, world);
            }
        }
    }

    /// Does as if it had waited for long for something that is not decided.
    fn end_a_decision(&mut self, world: &mut Outside<'_>) {
        let open: Vec<(Color, Token)> = world.history.open_decisions().into_iter().collect();
        if !open.is_empty() {
            let one = world.chooser.pick(&open);
            self.end(&[one], world.shape);
        }
    }

    /// Asks everything that can be asked of every color at one member.
    pub(crate) fn audit(&mut self, member: usize, world: &mut Outside<'_>) {
        let Some(conn) = self.conn else { return };
        let shard = world.history.home(member);
        for color in world.shape.shards[shard].colors.clone() {
            let truth = world.history.color(color);
            let mut numbers: Vec<SeqNum> = truth.records.keys().chain(truth.voids.keys()).copied().collect();
            numbers.extend(truth.holes.iter().map(|(first, _)| *first));
            for number in numbers {
                self.ask(conn, member, Scope { shard, color, tag: None }, Question::Read(number), world);
            }
            self.ask(conn, member, Scope { shard, color, tag: None }, Question::Stats, world);
            for tag in [None, nth_tag(0), nth_tag(2)] {
                let scope = Scope { shard, color, tag };
                self.ask(conn, member, scope.clone(), Question::Next(SeqNum::MIN), world);
                self.ask(conn, member, scope.clone(), Question::Prev(SeqNum::MAX), world);
                self.subscribe(conn, Subscription { scope, member, next: SeqNum::MIN, credit: 1 << 30 }, world);
            }
        }
    }

    /// Searches every color at one member by time: for the highest, and at and just after some records' times.
    pub(crate) fn seek_times(&mut self, member: usize, world: &mut Outside<'_>) {
        let Some(conn) = self.conn else { return };
        let shard = world.history.home(member);
        for color in world.shape.shards[shard].colors.clone() {
            let records = i05::visible(world.history, shard, color);
            let mut times: Vec<u64> = records.iter().map(|(_, it)| UnixNanos::to_raw(it.attributes().time)).collect();
            times.sort_unstable();
            let high = times.get(times.len() * 3 / 4).copied().unwrap_or_default();
            let highest = times.last().copied().unwrap_or_default();
            for raw in BTreeSet::from([0, 1, high, high.saturating_add(1), highest.saturating_add(1)]) {
                let question = Question::Seek(UnixNanos::from_raw(raw));
                self.ask(conn, member, Scope { shard, color, tag: None }, question, world);
            }
        }
    }

    /// Asks for a tail, or a trim up to the last record, even if that is void or undecided.
    pub(crate) fn ask_of(&mut self, member: usize, color: Color, trim: bool, world: &mut Outside<'_>) {
        let Some(conn) = self.conn else { return };
        let truth = world.history.color(color);
        let last = [&truth.records, &truth.voids, &truth.waiting]
            .into_iter()
            .filter_map(|it| it.keys().next_back())
            .max()
            .copied();
        let question = last.filter(|_| trim).map_or(Question::Tail, Question::Trim);
        self.ask(conn, member, Scope { shard: world.history.home(member), color, tag: None }, question, world);
    }

    fn ask(&mut self, conn: ConnId, member: usize, scope: Scope, question: Question, world: &mut Outside<'_>) {
        self.next_id += 1;
        let (id, color, tag) = (self.next_id, scope.color, scope.tag.clone());
        let wait_micros = if self.auditor { FOR_EVER } else { world.chooser.pick(&[0, 500, 50_000, FOR_EVER]) };
        let (floor, event) = (world.history.floor(color), world.history.event);
        self.asked.insert(id, Asked { scope, question, floor, event, patient: wait_micros == FOR_EVER });
        let request = match question {
            Question::Read(number) => Request::Read { id, color, number, wait_micros },
            Question::Next(from) => Request::ReadNext { id, color, tag, from, wait_micros },
            Question::Prev(upto) => Request::ReadPrev { id, color, tag, upto, wait_micros },
            Question::Tail => Request::Tail { id, color },
            Question::Stats => Request::Stats { id, color, upto: SeqNum::MAX },
            Question::Seek(time) => Request::SeekTime { id, color, time, upto: SeqNum::MAX },
            Question::Stable(from) => {
                // Nobody may ever release the tag.
                Request::Stable { id, color, from, tag, wait_micros: wait_micros % FOR_EVER }
            }
            Question::Trim(upto) => Request::Trim { id, color, upto },
        };
        world.request(conn, member, request);
    }

    fn subscribe(&mut self, conn: ConnId, subscription: Subscription, world: &mut Outside<'_>) {
        self.next_id += 1;
        let Subscription { scope: Scope { color, tag, .. }, member, next: from, credit } = subscription.clone();
        self.subscriptions.insert(self.next_id, subscription);
        world.request(conn, member, Request::Subscribe { id: self.next_id, color, tag, from, credit: credit as u64 });
    }

    /// Takes an answer.
    pub(crate) fn answer(&mut self, answer: Answer, history: &mut History) -> Checked {
        self.notes.answer(&answer, history)?;
        let id = match &answer {
            Answer::Record { id, .. }
            | Answer::Hole { id }
            | Answer::Elsewhere { id }
            | Answer::Trimmed { id, .. }
            | Answer::NotYet { id, .. }
            | Answer::NothingBefore { id }
            | Answer::Tail { id, .. }
            | Answer::TrimDone { id, .. }
            | Answer::Delivered { id, .. }
            | Answer::Pending { id, .. }
            | Answer::Noted { id, .. }
            | Answer::Stats { id, .. }
            | Answer::Failed { id, .. } => *id,
            other => return Err(i12_bounds::wrong_refusal(format!("a reader is answered {other:?}"))),
        };
        let scope = self.subscriptions.get(&id).map(|it| &it.scope).or(self.asked.get(&id).map(|it| &it.scope));
        match (scope, &answer) {
            (Some(scope), Answer::Record { number, .. }) if self.strict => i26::shows(history, scope.color, *number)?,
            (Some(scope), Answer::Delivered { records, .. }) if self.strict => {
                records.iter().try_for_each(|(number, _)| i26::shows(history, scope.color, number))?;
            }
            _ => {}
        }
        if let Answer::Failed { why: Failure::NoSuchColor(_), .. } = answer
            && scope.is_some_and(|scope| history.may_refuse(scope.shard, scope.color))
        {
            self.subscriptions.remove(&id);
            self.asked.remove(&id);
            return Ok(());
        }
        if let Answer::Pending { number, decision, .. } = answer {
            let of = self.subscriptions.get(&id).map(|subscription| subscription.scope.clone());
            let asked = self.asked.remove(&id).map(|asked| asked.scope);
            let Some(Scope { color, shard, .. }) = of.or(asked) else { return Ok(()) };
            i08::told_to_wait(history, color, number, decision)?;
            self.notes.end(decision, color, shard);
            return Ok(());
        }
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            if let Answer::Failed { why: Failure::NotReady(_), .. } = answer
                && !self.strict
            {
                self.subscriptions.remove(&id);
                return Ok(());
            }
            return subscription.take(answer, history);
        }
        // What comes for an ended subscription is of no interest.
        let Some(asked) = self.asked.remove(&id) else { return Ok(()) };
        match answer {
            Answer::Stats { report: StatsReport::Counted(told), .. } if self.strict => {
                return i05::sum(history, &asked.scope, told);
            }
            // While the color changes there is no one right sum. What the member keeps of it shows in the audit.
            Answer::Stats { .. } => return Ok(()),
            _ => {}
        }
        if self.auditor {
            if let Answer::Failed { why: Failure::NotReady(why), .. } = &answer
                && self.strict
            {
                return Err(liveness::stuck(format!("{asked:?} is answered: {why}")));
            }
            let heard = self.heard.entry((asked.scope.color, asked.scope.tag.is_some())).or_default();
            heard.push(format!("{:?} {}", asked.question, strip_id(&answer)));
        }
        asked.take(answer, history)
    }

    /// Takes the answer to a [`Question::Stable`].
    pub(crate) fn hears_stable(&mut self, id: RequestId, told: &Stable, history: &mut History) -> Checked {
        let Some(Asked { scope: Scope { color, tag: Some(tag), .. }, question: Question::Stable(from), floor, .. }) =
            self.asked.remove(&id)
        else {
            return Err(i12_bounds::wrong_refusal(format!("a reader is answered {told:?}")));
        };
        i05::tail(color, told.end, floor)?;
        told.trim_point.map_or(Ok(()), |point| i06::told_trimmed(history, color, point))?;
        let records = history.color(color).records.keys().copied();
        for number in Vec::from_iter(records.filter(|number| told.is_hole(*number) && Some(*number) > told.trim_point))
        {
            i06::told_hole(history, color, number)?;
        }
        i06::told_stable(history, color, told.end);
        i07::told_hold(history, color, &tag, from, told)
    }

    /// How far the slowest of its subscriptions to a color came; one by tag is told of that only now and then.
    pub(crate) fn subscribed_upto(&self, color: Color) -> Option<SeqNum> {
        let all = self.subscriptions.values().filter(|of| of.scope.color == color && of.scope.tag.is_none());
        all.map(|subscription| subscription.next).min()
    }
}

/// An answer in words, without the number of its request.
fn strip_id(answer: &Answer) -> String {
    match answer {
        Answer::Record { number, record, .. } => format!("{number} {:08x}", record.crc()),
        Answer::Hole { .. } => "hole".to_owned(),
        Answer::Elsewhere { .. } => "elsewhere".to_owned(),
        Answer::Trimmed { point, .. } => format!("trimmed {point}"),
        Answer::NotYet { tail, .. } => format!("not yet {tail}"),
        Answer::NothingBefore { .. } => "nothing before".to_owned(),
        Answer::Tail { tail, .. } => format!("tail {tail}"),
        Answer::TrimDone { point, .. } => format!("trim done {point}"),
        other => format!("{other:?}"),
    }
}

pub(crate) fn shown(
    history: &mut History,
    color: Color,
    tag: Option<&Tag>,
    number: SeqNum,
    record: &Record,
) -> Checked {
    i08::shows(history, color, number)?;
    i07::shows(history, color, number, record, tag)?;
    i03::shows(history, color, number)?;
    i05::same_bytes(history, color, number, record)?;
    history.shows(color, number);
    if let Some(record) = history.name(color, number) {
        let now = history.event;
        history.saw(color, now, Operation::Read { number: number.to_raw(), record });
    }
    Ok(())
}

/// A reader that asked at the event `asked` was given `numbers` as all records in a range.
fn all(history: &mut History, scope: &Scope, range: Range<SeqNum>, numbers: &[SeqNum], asked: u64) -> Checked {
    i08::passes(history, scope, &range, numbers, u64::MAX)?;
    i06::told_all(history, scope, &range, numbers)?;
    i06::told_no_trim(history, scope, &range, numbers)?;
    if !scope.color.is_wide() && scope.tag.is_none() {
        let named = |number: &SeqNum| Some((number.to_raw(), history.name(scope.color, *number)?));
        let (from, upto, records) =
            (range.start.to_raw(), range.end.to_raw(), numbers.iter().filter_map(named).collect());
        history.saw(scope.color, asked, Operation::Range { from, upto, records });
    }
    Ok(())
}

impl Asked {
    /// The shard says that it has no record there.
    fn none(&self, range: Range<SeqNum>, history: &mut History) -> Checked {
        i08::passes(history, &self.scope, &range, &[], self.event)?;
        i05::none_shown(history, &self.scope, range, self.event)
    }

    fn tail(&self, tail: SeqNum, history: &mut History) -> Checked {
        i05::tail(self.scope.color, tail, self.floor)?;
        let truth = history.color(self.scope.color);
        truth.floor = truth.floor.max(tail);
        history.saw(self.scope.color, self.event, Operation::Tail { number: tail.to_raw() });
        Ok(())
    }

    fn take(&self, answer: Answer, history: &mut History) -> Checked {
        let (scope, color, tag, event) = (&self.scope, self.scope.color, self.scope.tag.as_ref(), self.event);
        match (self.question, answer) {
            (Question::Read(n), Answer::Record { number, record, .. }) if n == number => {
                shown(history, color, None, number, &record)
            }
            (Question::Read(n), Answer::Hole { .. }) => {
                i08::passes(history, scope, &(n..n.above()), &[], u64::MAX)?;
                history.saw(color, event, Operation::Hole { number: n.to_raw() });
                i06::told_hole(history, color, n)
            }
            (Question::Read(n) | Question::Next(n), Answer::Trimmed { point, .. }) if n <= point => {
                i06::told_trim_point(history, scope, point)
            }
            (Question::Next(from), Answer::Record { number, record, .. }) if number >= from => {
                shown(history, color, tag, number, &record)?;
                all(history, scope, from..number.above(), &[number], event)?;
                // Of a wide color other shards may yet settle numbers before this one.
                if !color.is_wide() {
                    i06::told_stable(history, color, number.above());
                }
                Ok(())
            }
            (Question::Read(n), Answer::Elsewhere { .. }) => i06::told_elsewhere(history, self.scope.shard, color, n),
            (Question::Read(n), Answer::NotYet { tail, .. }) if tail <= n => {
                history.saw(color, event, Operation::NotYet { number: n.to_raw() });
                self.tail(tail, history)
            }
            (Question::Read(_) | Question::Prev(_) | Question::Stable(_), Answer::NotYet { tail, .. }) => {
                self.tail(tail, history)
            }
            // Who gives up says how far this shard has come with a wide color: that is no tail.
            (Question::Next(from), Answer::NotYet { tail, .. }) if color.is_wide() && !self.patient => {
                i05::none_shown(history, scope, from..tail, event)
            }
            (Question::Next(from), Answer::NotYet { tail, .. }) => {
                self.tail(tail, history)?;
                if !self.patient {
                    return Ok(());
                }
                i06::told_no_trim(history, scope, &(from..tail), &[])?;
                self.none(from..tail, history)
            }
            (Question::Prev(upto), Answer::Record { number, record, .. }) if number <= upto => {
                shown(history, color, tag, number, &record)?;
                self.none(number.above()..upto.above(), history)
            }
            (Question::Prev(upto), Answer::NothingBefore { .. }) => {
                // Later records may have been appended and trimmed while the answer was in flight.
                i06::told_no_trim(history, scope, &(SeqNum::MIN..upto.above().min(self.floor)), &[])?;
                self.none(SeqNum::MIN..upto.above(), history)
            }
            (Question::Prev(upto), Answer::Trimmed { point, .. }) => {
                i06::told_trim_point(history, scope, point)?;
                self.none(SeqNum::MIN..upto.above(), history)
            }
            (Question::Seek(time), Answer::Record { number, record, .. }) => {
                i05::same_bytes(history, color, number, &record)?;
                i05::sought(history, scope, time, Some(number))
            }
            (Question::Seek(time), Answer::NothingBefore { .. }) => i05::sought(history, scope, time, None),
            // The member has reached its limit of reads for one request.
            (Question::Seek(_), Answer::NotYet { .. }) => Ok(()),
            (Question::Seek(_), Answer::Failed { why: Failure::Unsupported(_), .. })
                if i05::may_exceed_seek_reads(history, scope) =>
            {
                Ok(())
            }
            (Question::Tail, Answer::Tail { tail, .. }) => self.tail(tail, history),
            (Question::Trim(upto), Answer::TrimDone { point, .. }) if upto <= point => {
                i06::told_trimmed(history, color, point)
            }
            (Question::Trim(upto), Answer::Failed { why: Failure::TrimBeyondTail { tail, .. }, .. })
                if upto >= tail =>
            {
                self.tail(tail, history)
            }
            (_, Answer::Failed { why: Failure::NotReady(_), .. }) => Ok(()),
            (_, Answer::Failed { why: Failure::Unreadable(why), .. }) => Err(i05::unreadable(&why)),
            (_, answer) => Err(i12_bounds::wrong_refusal(format!("{self:?} is answered {answer:?}"))),
        }
    }
}

impl Subscription {
    fn take(&mut self, answer: Answer, history: &mut History) -> Checked {
        match answer {
            Answer::Trimmed { point, .. } => {
                i06::told_trim_point(history, &self.scope, point)?;
                self.next = self.next.max(point.above());
                Ok(())
            }
            Answer::Delivered { records, upto, .. } => {
                let records = records.to_records();
                let numbers: Vec<SeqNum> = records.iter().map(|(number, _)| *number).collect();
                for (number, record) in &records {
                    shown(history, self.scope.color, self.scope.tag.as_ref(), *number, record)?;
                    self.credit -= delivered_cost(record) as i64;
                }
                all(history, &self.scope, self.next..upto, &numbers, history.event)?;
                i06::told_stable(history, self.scope.color, upto);
                self.next = upto;
                // What surrounds a record counts, but nothing is held back for it.
                let last = records.last().map_or(0, |(_, record)| delivered_cost(record) as i64);
                let around = 32 * records.len() as i64;
                if self.credit + last + around <= 0 && !records.is_empty() {
                    let what = format!("a subscriber was sent {} more than its credit", -self.credit);
                    return Err(i12_bounds::wrong_refusal(what));
                }
                Ok(())
            }
            Answer::Failed { why: Failure::Unreadable(why), .. } => Err(i05::unreadable(&why)),
            other => Err(i12_bounds::wrong_refusal(format!("{self:?} is answered {other:?}"))),
        }
    }
}

/// A number that is there, or near one.
fn draw_number(color: Color, member: usize, world: &mut Outside<'_>) -> SeqNum {
    let shard = world.history.home(member);
    let truth = world.history.color(color);
    let count = truth.records.len();
    let end = truth.end.unwrap_or_default();
    let (low, high) = (truth.trim(shard).unwrap_or_default(), truth.floor);
    match world.chooser.below(10) {
        0 => SeqNum::MIN,
        1 => high,
        2 => SeqNum::new(Epoch(end.epoch().0 + 1), 0),
        3 => low,
        4 => SeqNum::new(Epoch(end.epoch().0.saturating_sub(1)), world.chooser.below(40) as u32),
        5 => SeqNum::new(end.epoch(), end.counter().saturating_add(world.chooser.below(4) as u32)),
        _ if count > 0 => truth.records.keys().nth(world.chooser.index(count)).copied().unwrap_or_default(),
        _ => end,
    }
}
