//! Reads, tails, trims and subscriptions: who gets to see what, and when.

use flexlog_protocol::api::{Answer, Failure, PayloadFilter, Request, RequestId};
use flexlog_protocol::peer::{PeerMessage, ToLeaf};
use flexlog_protocol::{Color, Record, SeqNum, Tag, Time, limits};
use uuid::Uuid;

use crate::color::{ColorState, Place, before};
use crate::message::{ConnId, Damage, FetchId, Output};
use crate::readers::{Ask, Question, Subscription, Told, Verdict};
use crate::repair::is_repair;
use crate::replica::{FetchFor, Replica};
use crate::turns::Turn;

/// How long a client waits for the shard to answer where it did not say itself, in microseconds: 10 s.
const ANSWER_MICROS: u64 = 10_000_000;
/// Bytes of records in one message of a subscription.
pub(crate) const DELIVERY_BYTES: u64 = 256 << 10;
/// Records in one message of a subscription.
pub(crate) const DELIVERY_RECORDS: usize = 4096;

impl Replica {
    /// Those of the records that readers may see: their numbers name them, they have the tag, and are not gone under it, or
    /// under all of theirs.
    pub(crate) fn visible(
        &self,
        color: Color,
        tag: Option<&Tag>,
        mut records: Vec<(SeqNum, Record)>,
    ) -> Vec<(SeqNum, Record)> {
        let state = self.colors.get(&color);
        let trim = tag.and_then(|tag| self.tags.trim_point(color, tag));
        records.retain(|(number, record)| {
            let is_void = state.is_some_and(|state| matches!(state.place(*number), Place::Hole));
            let has_it = tag.is_none_or(|tag| record.has_tag(tag) && Some(*number) > trim);
            !is_void && has_it && !self.tags.is_gone(color, *number, record)
        });
        records
    }

    pub(crate) fn on_request(&mut self, now: Time, from: ConnId, request: Request, out: &mut Vec<Output>) {
        if let Some(filter) = PayloadFilter::of(&request) {
            if let Some(subscription) = self.readers.subscription(from, filter.subscription) {
                subscription.omitted = filter.tags;
            }
            return;
        }
        let mut fail = |id, why| out.push(Output::Answer { to: from, answer: Answer::Failed { id, why } });
        if self.not_in_view
            && let Some(id) = request.awaited()
        {
            return fail(id, Failure::NotReady(format!("replica {} catches up with its shard", self.id)));
        }
        match request {
            Request::OpenSession { id, shard, .. } if shard != self.shard => fail(id, Failure::NoSuchShard(shard)),
            Request::OpenSession { id, nonce, .. } => self.on_open_session(from, id, nonce, out),
            Request::CloseSession { shard, session } => {
                if shard == self.shard && self.sessions.contains_key(&session) {
                    self.to_leaf(ToLeaf::CloseSession { session }, out);
                }
            }
            Request::Read { id, color, number, wait_micros } => {
                self.ask(now, (from, id), color, (Question::Read(number), None), wait_micros, out);
            }
            Request::ReadNext { id, color, tag, from: first, wait_micros } => {
                self.ask(now, (from, id), color, (Question::Next(first), tag), wait_micros, out);
            }
            Request::ReadPrev { id, color, tag, upto, wait_micros } => {
                self.ask(now, (from, id), color, (Question::Prev(upto), tag), wait_micros, out);
            }
            Request::Tail { id, color } => self.ask(now, (from, id), color, (Question::Tail, None), 0, out),
            Request::Note { id, shard, note } => self.on_note(now, (from, id), shard, note, out),
            Request::Trim { id, color, upto } => self.ask(now, (from, id), color, (Question::Trim(upto), None), 0, out),
            Request::Subscribe { id, color, tag, from: first, credit } => {
                if self.readers.subscriptions_from(from) >= limits::MAX_SUBSCRIPTIONS_PER_CONNECTION {
                    return fail(id, Failure::TooMany("subscriptions".into()));
                }
                let credit = credit.min(limits::MAX_CREDIT_BYTES) as i64;
                let (next, told, fetching, queued, waits) = (first, first, false, false, None);
                self.unsubscribe(from, id);
                let subscription =
                    Subscription { color, tag, next, told, credit, fetching, queued, waits, omitted: Vec::new() };
                self.readers.subscribe(from, id, subscription);
                self.follow(color, out);
                self.feed(from, id, out);
            }
            Request::Credit { id, bytes } => {
                if let Some(subscription) = self.readers.subscription(from, id) {
                    let bytes = bytes.min(limits::MAX_CREDIT_BYTES) as i64;
                    subscription.credit = (subscription.credit + bytes).min(limits::MAX_CREDIT_BYTES as i64);
                    self.feed(from, id, out);
                }
            }
            Request::Unsubscribe { id } => self.unsubscribe(from, id),
            // The node answers these itself.
            Request::Lookup { id, .. }
            | Request::Colors { id, .. }
            | Request::Status { id }
            | Request::Ping { id }
            | Request::Aux { id, .. }
            | Request::Since { id, .. } => {
                fail(id, Failure::Unsupported("this request at a replica".into()));
            }
            Request::Append(request) => self.on_append(from, &request, out),
        }
    }

    fn on_open_session(&mut self, from: ConnId, id: RequestId, nonce: Uuid, out: &mut Vec<Output>) {
        let known = self.nonces.get(&nonce).copied().filter(|session| session.lsn <= self.log.commit());
        if let Some(session) = known {
            out.push(Output::Answer { to: from, answer: Answer::SessionOpened { id, session } });
            return;
        }
        if self.opening.values().map(Vec::len).sum::<usize>() >= limits::MAX_SESSIONS {
            out.push(Output::Answer { to: from, answer: Answer::Failed { id, why: Failure::TooManySessions } });
            return;
        }
        let waiting = self.opening.entry(nonce).or_default();
        let first = waiting.is_empty();
        if !waiting.contains(&(from, id)) {
            waiting.push((from, id));
        }
        if first {
            self.to_leaf(ToLeaf::OpenSession { nonce }, out);
        }
    }

    pub(crate) fn on_disconnected(&mut self, conn: ConnId) {
        self.connections.retain(|_, other| *other != conn);
        self.opening.retain(|_, waiting| {
            waiting.retain(|(other, _)| *other != conn);
            !waiting.is_empty()
        });
        self.noting.disconnect(conn);
        self.readers.disconnect(conn);
        self.turns.disconnect(conn);
    }

    pub(crate) fn ask(
        &mut self,
        now: Time,
        (from, id): (ConnId, RequestId),
        color: Color,
        (question, tag): (Question, Option<Tag>),
        wait_micros: u64,
        out: &mut Vec<Output>,
    ) {
        let mut fail = |why| out.push(Output::Answer { to: from, answer: Answer::Failed { id, why } });
        if self.readers.waiting_of(from) >= limits::MAX_WAITING_READS_PER_CONNECTION {
            return fail(Failure::TooMany("requests that wait".into()));
        }
        let before = self.turns.waiting_of(from);
        if before >= limits::MAX_WAITING_READS_PER_CONNECTION {
            return fail(Failure::NotReady(format!(
                "replica {} has {before} reads of this client to do first",
                self.id
            )));
        }
        let until = now.after(wait_micros);
        let deadline = until.max(now.after(ANSWER_MICROS));
        self.decide(
            Ask {
                from,
                id,
                color,
                question,
                tag,
                until,
                deadline,
                tail: None,
                told: None,
                searched: SeqNum::MIN,
                passed: 0,
            },
            out,
        );
    }

    /// Answers `ask`, or keeps it until more is known.
    pub(crate) fn decide(&mut self, ask: Ask, out: &mut Vec<Output>) {
        match self.verdict(&ask) {
            Verdict::Answer(answer) => out.push(Output::Answer { to: ask.from, answer }),
            Verdict::Fetch(_) | Verdict::Search { .. } if !self.turns.may_read(ask.from) => {
                self.turns.wait(ask.from, Turn::Ask(Box::new(ask)));
            }
            Verdict::Fetch(number) => self.fetch_one(ask, number, false, out),
            Verdict::Search { from, upto } => self.search(ask, from, upto, out),
            Verdict::Trim(_) | Verdict::TrimTag(_) | Verdict::NeedTail | Verdict::Wait => {
                let name = self.readers.wait(ask);
                self.judge(name, out);
            }
        }
    }

    fn verdict(&self, ask: &Ask) -> Verdict {
        let (commit, coming) = (self.log.commit(), self.log.open_trim(ask.color));
        let Some(color) = self.colors.get(&ask.color) else {
            return ask.judge(&ColorState::new(ask.color), commit, coming, None);
        };
        let Some((number, decision, is_late)) = self.waiting.first(ask.color) else {
            return ask.judge(color, commit, coming, None);
        };
        let verdict = ask.judge(color, commit, coming, Some(number));
        // Nothing but the decision is in the way, and has been for long.
        let is_answer = |verdict| matches!(verdict, Verdict::Answer(_) | Verdict::Fetch(_) | Verdict::Search { .. });
        match verdict {
            Verdict::Wait | Verdict::NeedTail if is_late && is_answer(ask.judge(color, commit, coming, None)) => {
                Verdict::Answer(Answer::Pending { id: ask.id, number, decision })
            }
            verdict => verdict,
        }
    }

    /// Looks again at a question that waits.
    pub(crate) fn judge(&mut self, name: u64, out: &mut Vec<Output>) {
        let Some(ask) = self.readers.ask(name) else { return };
        let verdict = self.verdict(ask);
        let (color, told) = (ask.color, ask.told);
        let tell = match verdict {
            Verdict::Answer(answer) => {
                if let Some(ask) = self.readers.finish(name) {
                    out.push(Output::Answer { to: ask.from, answer });
                }
                return;
            }
            Verdict::Fetch(_) | Verdict::Search { .. } => {
                if let Some(ask) = self.readers.finish(name) {
                    self.decide(ask, out);
                }
                return;
            }
            Verdict::Wait => return,
            Verdict::NeedTail => (Told::Tail, ToLeaf::TailAsk { ask: name, color }),
            Verdict::Trim(upto) => (Told::Trim, ToLeaf::Trim { color, upto }),
            Verdict::TrimTag(note) => {
                if let Some(ask) = self.readers.finish(name) {
                    self.have_noted((ask.from, ask.id), note, ask.deadline, out);
                }
                return;
            }
        };
        if told != Some(tell.0)
            && self.to_leaf(tell.1, out)
            && let Some(ask) = self.readers.ask_mut(name)
        {
            ask.told = Some(tell.0);
        }
    }

    fn fetch_one(&mut self, ask: Ask, number: SeqNum, again: bool, out: &mut Vec<Output>) {
        let (color, upto) = (ask.color, number.above());
        let fetch = self.remember(FetchFor::Ask { ask, number, again });
        out.push(Output::Fetch { fetch, color, tag: None, from: number, upto, max_records: 1, max_bytes: 1 });
    }

    /// The record that would have been the answer is gone under all of its tags, whether the store has it still or not. So may
    /// be many around it, and the store passes by those that it gave up.
    fn pass_by(&mut self, ask: Ask, number: SeqNum, out: &mut Vec<Output>) {
        match ask.question {
            Question::Next(_) => {
                let (from, stable) = (number.above(), self.stable(ask.color));
                let upto = self.waiting.first(ask.color).map_or(stable, |(first, ..)| stable.min(first));
                let ask = Ask { question: Question::Next(from), ..ask };
                if from < upto { self.search(ask, from, upto, out) } else { self.decide(ask, out) }
            }
            Question::Prev(_) if number > SeqNum::MIN => {
                self.search(Ask { question: Question::Prev(before(number)), ..ask }, SeqNum::MIN, number, out);
            }
            _ => out.push(Output::Answer { to: ask.from, answer: Answer::Hole { id: ask.id } }),
        }
    }

    /// Reads for a client what has waited for its turn, as much as may be now.
    pub(crate) fn take_turns(&mut self, client: ConnId, out: &mut Vec<Output>) {
        while let Some(turn) = self.turns.next(client) {
            match turn {
                Turn::Ask(ask) => self.decide(*ask, out),
                Turn::Subscription(id) => {
                    if let Some(subscription) = self.readers.subscription(client, id) {
                        subscription.queued = false;
                        self.feed(client, id, out);
                    }
                }
            }
        }
    }

    /// Ends a subscription without a word.
    pub(crate) fn unsubscribe(&mut self, from: ConnId, id: RequestId) {
        if self.readers.subscription(from, id).is_some_and(|subscription| subscription.queued) {
            self.turns.forget(from, id);
        }
        self.readers.unsubscribe(from, id);
    }

    /// Looks again at everyone who waits for news of `color`.
    pub(crate) fn wake(&mut self, color: Color, out: &mut Vec<Output>) {
        let commit = self.log.commit();
        for name in self.readers.asks_of(color) {
            if let Some((tail, after)) = self.readers.ask(name).and_then(|ask| ask.tail)
                && after <= commit
            {
                self.goes_on(color, tail);
            }
            self.judge(name, out);
        }
        for (from, id) in self.readers.subscriptions_of(color) {
            self.feed(from, id, out);
        }
    }

    /// Sends a subscription what it may have now.
    pub(crate) fn feed(&mut self, from: ConnId, id: RequestId, out: &mut Vec<Output>) {
        let Some(subscription) = self.readers.subscription(from, id) else { return };
        let Some(color) = self.colors.get(&subscription.color) else { return };
        if subscription.fetching || subscription.credit <= 0 || subscription.queued {
            return;
        }
        if !self.turns.may_read(from) {
            subscription.queued = true;
            return self.turns.wait(from, Turn::Subscription(id));
        }
        if let Some(point) = color.trim_point().filter(|point| *point >= subscription.next) {
            // As a bound, the number after the trim point may be one that names no record.
            subscription.next = point.above();
            out.push(Output::Answer { to: from, answer: Answer::Trimmed { id, point } });
        }
        let (name, mut stable) = (subscription.color, color.stable());
        if let Some((number, decision, is_late)) = self.waiting.first(name).filter(|(number, ..)| *number < stable) {
            if is_late && subscription.next >= number && subscription.waits != Some(number) {
                subscription.waits = Some(number);
                out.push(Output::Answer { to: from, answer: Answer::Pending { id, number, decision } });
            }
            stable = number;
        }
        if subscription.next >= stable {
            return;
        }
        let first = match color {
            ColorState::Narrow(state) if subscription.tag.is_none() => {
                state.next_record(subscription.next).filter(|next| *next < stable)
            }
            // The commit of the trim wakes it.
            _ if Some(subscription.next) <= self.log.open_trim(name) => return,
            _ => Some(subscription.next),
        };
        match first {
            None => {
                (subscription.next, subscription.told) = (stable, stable);
                out.push(Output::Answer { to: from, answer: Answer::Delivered { id, records: vec![], upto: stable } });
                // Only now is it at what waits for a decision, if anything does.
                self.feed(from, id, out);
            }
            Some(first) => {
                subscription.fetching = true;
                let max_bytes = DELIVERY_BYTES.min(subscription.credit as u64) as usize;
                // The smallest record costs 32: small ones alone must not run far over the credit.
                let affordable = (subscription.credit as u64).div_ceil(32) as usize;
                let tag = subscription.tag.clone();
                let fetch = self.remember(FetchFor::Subscription { from, id, upto: stable });
                let (color, max_records) = (name, DELIVERY_RECORDS.min(affordable));
                out.push(Output::Fetch { fetch, color, tag, from: first, upto: stable, max_records, max_bytes });
            }
        }
    }

    pub(crate) fn on_fetched(
        &mut self,
        now: Time,
        fetch: FetchId,
        result: Result<Vec<(SeqNum, Record)>, Damage>,
        out: &mut Vec<Output>,
    ) {
        let Some(purpose) = self.forget_fetch(fetch.0) else { return self.on_came_fetched(fetch, result, out) };
        let client = purpose.client();
        match result {
            Err(damage) if self.is_repaired_since(fetch.0, &damage) => self.read_again(now, purpose, damage, out),
            result => self.fetched(now, purpose, result, out),
        }
        if let Some(client) = client {
            self.take_turns(client, out);
        }
    }

    /// What was read for something, here or by another member.
    pub(crate) fn fetched(
        &mut self,
        now: Time,
        purpose: FetchFor,
        result: Result<Vec<(SeqNum, Record)>, Damage>,
        out: &mut Vec<Output>,
    ) {
        let result = match result {
            Ok(records) => records,
            Err(damage) => return self.on_damaged(now, purpose, damage, out),
        };
        match (purpose, result) {
            (FetchFor::Copy { to, copy, color, from, upto }, records) => {
                self.on_copy_fetched(to, copy, color, (from, upto), records, out);
            }
            (FetchFor::Pull { to, token, color, records: count, condition }, records) => {
                Self::on_pull_fetched(to, (token, color, count), condition, records, out);
            }
            (FetchFor::Ask { ask, number, again }, records) => {
                match records.into_iter().find(|(n, _)| *n == number) {
                    Some((number, record)) if self.tags.is_gone(ask.color, number, &record) => {
                        self.pass_by(ask, number, out);
                    }
                    Some((number, record)) => {
                        let answer = Answer::Record { id: ask.id, number, record };
                        out.push(Output::Answer { to: ask.from, answer });
                    }
                    None if self.trim_is_coming(ask.color, number) => _ = self.readers.wait(ask),
                    None if self.trim_point(ask.color) >= Some(number) => self.decide(ask, out),
                    None if Some(number) <= self.tags.may_lack_upto(ask.color) => self.pass_by(ask, number, out),
                    None if Some(number) <= self.log.open_tag_trim(ask.color) => _ = self.readers.wait(ask),
                    // It may have been trimmed meanwhile; then the second look says so.
                    None => match self.verdict(&ask) {
                        Verdict::Fetch(same) if again || same == number => {
                            let why = Failure::Unreadable(format!(
                                "replica {} does not find the record {}/{number}, which is settled",
                                self.id, ask.color
                            ));
                            out.push(Output::Answer { to: ask.from, answer: Answer::Failed { id: ask.id, why } });
                        }
                        Verdict::Fetch(other) => self.fetch_one(ask, other, true, out),
                        _ => self.decide(ask, out),
                    },
                }
            }
            (FetchFor::Search { ask, upto }, records) => self.on_searched(ask, upto, records, out),
            (FetchFor::Subscription { from, id, upto }, records) => {
                let subscription = self.readers.subscription(from, id);
                if subscription.is_some_and(|it| it.color.is_wide() || it.tag.is_some()) {
                    return self.on_delivery((from, id), upto, records, out);
                }
                self.on_fetched_for_subscription(from, id, upto, records, out);
            }
        }
    }

    /// What was to be read is damaged: it is had from another member, unless it is about to be trimmed.
    fn on_damaged(&mut self, now: Time, purpose: FetchFor, damage: Damage, out: &mut Vec<Output>) {
        match purpose {
            FetchFor::Ask { ask, number, .. } if self.trim_is_coming(ask.color, number) => {
                self.readers.wait(ask);
            }
            FetchFor::Search { ask, upto } if self.is_trimmed_or_soon(&ask) => {
                self.on_searched(ask, upto, Vec::new(), out);
            }
            FetchFor::Subscription { from, id, .. } if self.trim_is_coming(damage.color, damage.number) => {
                // The trim will wake it.
                if let Some(subscription) = self.readers.subscription(from, id) {
                    subscription.fetching = false;
                }
            }
            FetchFor::Copy { to, copy, .. } if is_repair(copy) => {
                // It is not mended for that: members whose copies are all damaged would ask each other without end.
                let message = PeerMessage::CannotCopy { copy, why: damage.why, damaged: true };
                out.push(Output::ToPeer { to, message });
            }
            FetchFor::Pull { to, token, .. } => {
                out.push(Output::ToPeer { to, message: PeerMessage::NotHere { token } });
                self.repair(now, damage, None, out);
            }
            purpose => self.repair(now, damage, Some(purpose), out),
        }
    }

    fn on_fetched_for_subscription(
        &mut self,
        from: ConnId,
        id: RequestId,
        upto: SeqNum,
        records: Vec<(SeqNum, Record)>,
        out: &mut Vec<Output>,
    ) {
        let Some(subscription) = self.readers.subscription(from, id) else { return };
        subscription.fetching = false;
        let color = subscription.color;
        // Which numbers name nothing is forgotten with a trim: what was read before that is read again behind it.
        if Some(subscription.next) <= self.colors.get(&color).and_then(ColorState::trim_point) {
            return self.feed(from, id, out);
        }
        let last = records.last().map(|(last, _)| *last);
        let records = self.visible(color, None, records);
        let Some(subscription) = self.readers.subscription(from, id) else { return };
        let state = self.colors.get(&color).and_then(ColorState::narrow);
        let expected = state.and_then(|state| state.next_record(subscription.next));
        let lost = || {
            // Up to there all may be gone under their tags, and given up.
            let from =
                self.tags.may_lack_upto(color).map_or(subscription.next, |gone| gone.above().max(subscription.next));
            state.and_then(|state| state.next_record(from)).filter(|lost| *lost < upto)
        };
        let lost = if last.is_none() { lost() } else { None };
        match (last, expected) {
            (Some(last), _) => {
                let next = last.above();
                // Where nothing but holes follows, the subscription is through to the end of what it asked for.
                let rest = state.and_then(|state| state.next_record(next)).filter(|n| *n < upto);
                subscription.next = if rest.is_none() { upto } else { next };
                let records = subscription.send(records);
                let upto = subscription.next;
                out.push(Output::Answer { to: from, answer: Answer::Delivered { id, records, upto } });
            }
            // The trim will wake it.
            (None, Some(missing)) if self.trim_is_coming(color, missing) => return,
            (None, Some(missing)) if missing < upto && lost.is_none() => {
                if let Some(subscription) = self.readers.subscription(from, id) {
                    subscription.next = upto;
                }
                out.push(Output::Answer { to: from, answer: Answer::Delivered { id, records: vec![], upto } });
            }
            (None, Some(missing)) if missing < upto && lost <= self.log.open_tag_trim(color) => return,
            (None, Some(missing)) if missing < upto => {
                let missing = lost.unwrap_or(missing);
                let why = format!("replica {} does not find the record {color}/{missing}, which is settled", self.id);
                self.end_subscription(from, id, why, out);
                return;
            }
            (None, _) => {}
        }
        self.feed(from, id, out);
    }

    /// Whether the log has a trim of this number that is not known to be committed: after a restart the store may have
    /// given up already what its replica is yet to hear of.
    fn trim_is_coming(&self, color: Color, number: SeqNum) -> bool {
        Some(number) <= self.log.open_trim(color)
    }

    pub(crate) fn end_subscription(&mut self, from: ConnId, id: RequestId, why: String, out: &mut Vec<Output>) {
        self.unsubscribe(from, id);
        out.push(Output::Answer { to: from, answer: Answer::Failed { id, why: Failure::Unreadable(why) } });
    }
}
