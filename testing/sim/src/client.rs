//! Unruly clients, which do what the protocol allows and the client's own core does not: they send to some members
//! only, repeat at will, give up, and die in the middle of sending. A few break the rules and send different records
//! under one token.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flexlog_protocol::api::{Answer, AppendRefusal, AppendRequest, Appended, Failure, Request};
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::{
    Append, Attributes, Color, Condition, Extended, Guard, Record, ReplicaId, SeqNum, SessionId, Tag, Token,
    TraceContext, UnixNanos, ViewNumber, limit,
};
use flexlog_replica::ConnId;
use uuid::Uuid;

use crate::history::History;
use crate::invariants::i07_conditions_alike::{self as i07, Told};
use crate::invariants::{
    Checked, i01_one_number_one_record as i01, i03_settled_before_shown as i03, i12_bounds, i13_in_their_order as i13,
};
use crate::kind::Load;
use crate::machine::{member_of, replica_id};
use crate::model::Outcome;
use crate::net::{Net, Packet, Stream};
use crate::schedule::Chooser;
use crate::shape::{Shape, shard_id};

/// What those outside the cluster act with.
pub(crate) struct Outside<'a> {
    pub(crate) chooser: &'a mut Chooser,
    pub(crate) history: &'a mut History,
    pub(crate) net: &'a mut Net,
    pub(crate) shape: &'a Shape,
    /// The most bytes of a record's payload.
    pub(crate) payload: u64,
    /// Most records are large.
    pub(crate) is_bulk: bool,
    /// Records have keys for compaction, and idempotency keys.
    pub(crate) has_keys: bool,
    /// One in so many appends has a condition; none where it is 0.
    pub(crate) conditions: u64,
    pub(crate) load: Load,
}

impl Outside<'_> {
    /// Any color, and any replica of a shard that it is on.
    pub(crate) fn color_and_replica(&mut self) -> (Color, usize) {
        let shape = self.shape;
        let (color, shards) = &shape.colors[self.chooser.index(shape.colors.len())];
        let shard = if shards.len() > 1 { self.chooser.pick(shards) } else { shards[0] };
        let replicas = &shape.shards[shard].replicas;
        (*color, self.chooser.pick(replicas))
    }

    /// Any color of a shard.
    pub(crate) fn color_on(&mut self, shard: usize) -> Color {
        self.chooser.pick(&self.shape.shards[shard].colors)
    }

    pub(crate) fn request(&mut self, conn: ConnId, member: usize, request: Request) {
        self.net.push(Stream::Request { conn, member }, Packet::Request(request));
    }

    /// Sends some appends of one session to a member.
    pub(crate) fn append(&mut self, conn: ConnId, member: usize, low: u64, appends: Vec<Arc<Append>>) {
        let Token { shard, session, .. } = appends[0].token();
        let request = AppendRequest { shard, session, low, members: vec![replica_id(member)], appends };
        self.request(conn, member, Request::Append(Arc::new(request)));
    }
}

/// What a client wants of its surroundings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Wish {
    Nothing,
    Connect,
    Disconnect,
}

#[derive(Debug, Default)]
enum Session {
    #[default]
    None,
    Opening {
        nonce: Uuid,
        id: u64,
    },
    Open(SessionId),
}

#[derive(Debug)]
struct Open {
    append: Arc<Append>,
    /// Who said that it has this number, in which view, and what came of its condition.
    votes: BTreeMap<(ViewNumber, SeqNum), BTreeMap<ReplicaId, Told>>,
    /// Other records were sent to others under this token.
    lie: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Client {
    pub(crate) alive: bool,
    pub(crate) conn: Option<ConnId>,
    /// The shard that its session is at.
    shard: usize,
    session: Session,
    open: BTreeMap<u64, Open>,
    next_seq: u64,
    /// For each member the first seq that was not sent over the connection in force.
    unsent: BTreeMap<usize, u64>,
    next_id: u64,
    most_open: usize,
    liar: bool,
    /// The members of the view, as it was told some time.
    members: Vec<usize>,
    /// Some member had no room.
    pub(crate) met_full: bool,
    /// How often members refused something for a while.
    pub(crate) refusals: u64,
    /// It does only what it is told.
    pub(crate) is_led: bool,
    /// All its sessions are at the same shard.
    is_pinned: bool,
}

impl Client {
    /// One that appends at a shard what it is told.
    pub(crate) fn led(shard: usize) -> Self {
        Self { shard, is_led: true, ..Self::new(0, false) }
    }

    /// One that stays at a shard.
    pub(crate) fn pinned(shard: usize) -> Self {
        Self { shard, is_pinned: true, ..Self::new(4, false) }
    }

    pub(crate) fn new(most_open: usize, liar: bool) -> Self {
        Self { alive: true, next_seq: 1, most_open, liar, ..Self::default() }
    }

    /// A new client with the same habits.
    pub(crate) fn successor(&self) -> Self {
        Self { refusals: self.refusals, ..Self::new(self.most_open, self.liar) }
    }

    /// Keeps a client that has not acted yet at a shard.
    pub(crate) fn pin(&mut self, shard: usize) {
        self.shard = shard;
        self.is_pinned = true;
    }

    /// Its session, if one is open.
    pub(crate) fn session(&self) -> Option<SessionId> {
        if let Session::Open(session) = self.session { Some(session) } else { None }
    }

    /// Whether it waits to hear what became of an append.
    pub(crate) fn waits_for(&self, token: Token) -> bool {
        self.is_at(token) && self.open.contains_key(&token.seq)
    }

    /// Appends something under a condition; `None` where it has no session for that.
    pub(crate) fn append_one(&mut self, color: Color, condition: Condition, world: &mut Outside<'_>) -> Option<Token> {
        let conn = self.conn?;
        let append = self.open_append(color, Some(condition), draw_records(world)?, world)?;
        let token = append.token();
        self.members = world.history.shards[self.shard].view.clone();
        self.send(conn, &[append], None, world);
        Some(token)
    }

    /// Opens an append without sending it, if it has a session with space in its window.
    pub(crate) fn open_append(
        &mut self,
        color: Color,
        condition: Option<Condition>,
        records: Vec<Record>,
        world: &mut Outside<'_>,
    ) -> Option<Arc<Append>> {
        if self.window_space() == 0 {
            return None;
        }
        let token = Token { shard: shard_id(self.shard), session: self.session()?, seq: self.next_seq };
        let append = Arc::new(Append::new(token, color, condition, records).ok()?);
        self.opens(&append, world);
        Some(append)
    }

    fn window_space(&self) -> u64 {
        limit!(TOKEN_WINDOW).saturating_sub(self.next_seq - self.low())
    }

    /// Opens an unconditional append to each color of its shard, for [`Client::retry_all`] to send.
    pub(crate) fn append_to_each_color(&mut self, world: &mut Outside<'_>) -> Vec<Token> {
        let mut tokens = Vec::new();
        for color in world.shape.shards[self.shard].colors.clone() {
            let append = draw_records(world).and_then(|records| self.open_append(color, None, records, world));
            tokens.extend(append.map(|append| append.token()));
        }
        tokens
    }

    /// Does the next thing that an append needs: connects, has its session opened, or sends again what is open.
    pub(crate) fn keep_on(&mut self, world: &mut Outside<'_>) -> Wish {
        let Some(conn) = self.conn else { return Wish::Connect };
        if self.members.is_empty() || world.chooser.one_in(4) {
            self.members = world.history.shards[self.shard].view.clone();
        }
        match self.session {
            Session::None => self.open_session(conn, world),
            Session::Opening { .. } if world.chooser.one_in(4) => self.ask_for_session(conn, world),
            Session::Open(_) if world.chooser.one_in(4) => self.retry(conn, world),
            _ => {}
        }
        if world.chooser.one_in(60) { Wish::Disconnect } else { Wish::Nothing }
    }

    fn opens(&mut self, append: &Arc<Append>, world: &mut Outside<'_>) {
        self.next_seq += 1;
        world.history.sends(append);
        let open = Open { append: Arc::clone(append), votes: BTreeMap::new(), lie: false };
        self.open.insert(append.token().seq, open);
    }

    /// Whether it waits for appends or for its session.
    pub(crate) fn waits(&self) -> bool {
        self.alive && (!self.open.is_empty() || matches!(self.session, Session::Opening { .. }))
    }

    /// Human-readable.
    pub(crate) fn state(&self) -> String {
        format!("{:?}, open: {:?}", self.session, self.open.keys().collect::<Vec<_>>())
    }

    /// Whether a token is of its session.
    fn is_at(&self, token: Token) -> bool {
        token.shard == shard_id(self.shard) && self.session() == Some(token.session)
    }

    fn low(&self) -> u64 {
        self.open.keys().next().copied().unwrap_or(self.next_seq)
    }

    pub(crate) fn disconnected(&mut self) {
        self.conn = None;
        self.unsent.clear();
    }

    /// A member's process is another one: it has nothing of what was sent.
    pub(crate) fn lost(&mut self, member: usize) {
        self.unsent.remove(&member);
    }

    /// Does one thing of its choice.
    pub(crate) fn act(&mut self, world: &mut Outside<'_>) -> Wish {
        let Some(conn) = self.conn else { return Wish::Connect };
        if matches!(self.session, Session::None) && world.shape.shards.len() > 1 && !self.is_pinned {
            let shard = world.chooser.index(world.shape.shards.len());
            self.shard = if world.shape.shards[shard].is_open { shard } else { 0 };
            self.members.clear();
        }
        if self.members.is_empty() || world.chooser.one_in(10) {
            self.members = world.history.shards[self.shard].view.clone();
        }
        let session = match &self.session {
            Session::Open(session) => *session,
            Session::None => {
                self.open_session(conn, world);
                return Wish::Nothing;
            }
            Session::Opening { .. } => {
                if world.chooser.one_in(4) {
                    self.ask_for_session(conn, world);
                }
                return if world.chooser.one_in(40) { Wish::Disconnect } else { Wish::Nothing };
            }
        };
        let room = u64::from(self.open.len() < self.most_open && self.window_space() > 0);
        let patience = world.load.patience;
        let choices =
            [(0, (60 + 30 * patience) * room), (1, 12), (2, 2), (3, 2), (4, 1), (5, 1), (6, 1), (7, 10 * patience)];
        match world.chooser.weighted(&choices) {
            Some(0) => self.append(conn, session, world),
            Some(1) => self.retry(conn, world),
            Some(2) => return Wish::Disconnect,
            Some(3) => self.gives_up(world.chooser.index(self.open.len() + 1), world),
            Some(4) => self.probe_window(conn, session, world),
            Some(5) if world.chooser.one_in(3) => {
                // Another session comes next. What is open it will not hear of.
                let member = world.chooser.pick(&self.members);
                world.request(conn, member, Request::CloseSession { shard: shard_id(self.shard), session });
                self.session = Session::None;
                self.gives_up(0, world);
            }
            Some(6) if world.chooser.one_in(6) => {
                self.alive = false;
                self.gives_up(0, world);
                return Wish::Disconnect;
            }
            _ => {}
        }
        Wish::Nothing
    }

    /// It waits for the last `keep` appends only: for what it hears of the others later, it is not there.
    fn gives_up(&mut self, keep: usize, world: &mut Outside<'_>) {
        while self.open.len() > keep
            && let Some((_, open)) = self.open.pop_first()
        {
            world.history.gives_up(open.append.token());
        }
    }

    /// Sends everything that is open again, to all; opens a session where appends wait for one.
    pub(crate) fn retry_all(&mut self, world: &mut Outside<'_>) -> Wish {
        let Some(conn) = self.conn else { return Wish::Connect };
        self.members = world.history.shards[self.shard].view.clone();
        match self.session {
            Session::Open(_) => self.send(conn, &self.open_from(0), None, world),
            _ => self.ask_for_session(conn, world),
        }
        Wish::Nothing
    }

    /// What is open, but for the first `skip`.
    fn open_from(&self, skip: usize) -> Vec<Arc<Append>> {
        self.open.values().skip(skip).map(|open| Arc::clone(&open.append)).collect()
    }

    /// Prepares the request for a session, if it has none.
    pub(crate) fn want_session(&mut self, world: &mut Outside<'_>) {
        if matches!(self.session, Session::None) {
            self.next_id += 1;
            self.session = Session::Opening { nonce: world.chooser.uuid(), id: self.next_id };
        }
    }

    fn open_session(&mut self, conn: ConnId, world: &mut Outside<'_>) {
        self.want_session(world);
        self.ask_for_session(conn, world);
    }

    fn ask_for_session(&self, conn: ConnId, world: &mut Outside<'_>) {
        let Session::Opening { nonce, id } = self.session else { return };
        let member = world.chooser.pick(&self.members);
        world.request(conn, member, Request::OpenSession { id, shard: shard_id(self.shard), nonce, early: false });
    }

    fn append(&mut self, conn: ConnId, session: SessionId, world: &mut Outside<'_>) {
        let count = world.chooser.pick(&[1, 1, 2, 3, 6]).min(self.window_space());
        let mut appends = Vec::new();
        for _ in 0..count {
            let token = Token { shard: shard_id(self.shard), session, seq: self.next_seq };
            let color = world.color_on(self.shard);
            let Some(append) = draw_append(token, color, world) else { return };
            self.opens(&append, world);
            appends.push(append);
        }
        if self.liar && world.chooser.one_in(5) {
            return self.lie(conn, &appends, world);
        }
        let upto = world.chooser.one_in(12).then(|| world.chooser.index(self.members.len()));
        self.send(conn, &appends, upto, world);
        if world.chooser.one_in(10) {
            self.send(conn, &appends, None, world);
        }
    }

    /// To the first members what it should send, to the others something else.
    fn lie(&mut self, conn: ConnId, appends: &[Arc<Append>], world: &mut Outside<'_>) {
        let mut others = Vec::new();
        for append in appends {
            let Some(mut other) = draw_append(append.token(), append.color(), world) else { return };
            // With as many records, only their digest tells the two apart.
            if !appends[0].token().seq.is_multiple_of(4) {
                let more = std::iter::from_fn(|| draw_records(world)).flatten();
                let records = other.records().iter().cloned().chain(more).take(append.records().len()).collect();
                other = Append::guarded(other.token(), other.color(), other.guard().cloned(), records)
                    .map_or(other, Arc::new);
            }
            world.history.sends(&other);
            others.push(other);
            if let Some(open) = self.open.get_mut(&append.token().seq) {
                open.lie = true;
            }
        }
        let first = world.chooser.index(self.members.len());
        for (nth, member) in self.members.clone().into_iter().enumerate() {
            self.send_to(conn, if nth < first { appends } else { &others }, member, world);
        }
    }

    fn retry(&mut self, conn: ConnId, world: &mut Outside<'_>) {
        if self.open.is_empty() {
            return;
        }
        let appends = self.open_from(world.chooser.index(self.open.len()));
        if world.chooser.one_in(3) {
            self.send_to(conn, &appends, world.chooser.pick(&self.members), world);
        } else {
            self.send(conn, &appends, None, world);
        }
    }

    /// Sends to all members, or to the first of them only: the others will have to get it from these.
    fn send(&mut self, conn: ConnId, appends: &[Arc<Append>], upto: Option<usize>, world: &mut Outside<'_>) {
        let (from, count) = (world.chooser.index(self.members.len()), self.members.len());
        for nth in 0..upto.unwrap_or(count) {
            self.send_to(conn, appends, self.members[(from + nth) % count], world);
        }
    }

    /// Sends to a member, behind what is open and was not sent there: nothing overtakes anything.
    fn send_to(&mut self, conn: ConnId, appends: &[Arc<Append>], member: usize, world: &mut Outside<'_>) {
        let (Some(first), Some(last)) = (appends.first(), appends.last()) else { return };
        let (first, last) = (first.token().seq, last.token().seq);
        let unsent = self.unsent.entry(member).or_default();
        let before = self.open.range(first.min(*unsent)..first).map(|(_, open)| &open.append);
        let appends = before.chain(appends).cloned().collect();
        *unsent = (*unsent).max(last + 1);
        world.append(conn, member, self.low(), appends);
    }

    /// A token beyond the window must be refused. It is so far up that no member takes it, whatever it hears meanwhile:
    /// what is numbered there would come before all that the client still appends.
    fn probe_window(&mut self, conn: ConnId, session: SessionId, world: &mut Outside<'_>) {
        let seq = self.next_seq + 2 * TOKEN_WINDOW + world.chooser.below(3);
        let token = Token { shard: shard_id(self.shard), session, seq };
        let color = world.color_on(self.shard);
        let member = world.chooser.pick(&self.members);
        let Some(append) = draw_append(token, color, world) else { return };
        world.history.sends(&append);
        world.append(conn, member, self.low(), vec![append]);
    }

    /// Takes an answer of a member.
    pub(crate) fn answer(&mut self, answer: Answer, history: &mut History) -> Checked {
        match answer {
            Answer::SessionOpened { id: of, session } => {
                if let Session::Opening { nonce, id } = self.session
                    && id == of
                {
                    i03::session_told(history, self.shard, nonce, session)?;
                    self.session = Session::Open(session);
                    self.next_seq = 1;
                    self.unsent.clear();
                    self.open.clear();
                }
            }
            Answer::Appended(appended) => self.appended(&appended, history)?,
            Answer::AppendRefused { token, member, why } => self.refused(token, member_of(member), why, history)?,
            Answer::Failed { why: Failure::TooManySessions | Failure::NotReady(_), .. } => {}
            other => {
                return Err(i12_bounds::wrong_refusal(format!("a client that only appends is answered {other:?}")));
            }
        }
        Ok(())
    }

    fn appended(&mut self, appended: &Appended, history: &mut History) -> Checked {
        for (token, first) in appended.runs.iter().flat_map(flexlog_protocol::Assign::each) {
            let told: Told = appended.voids.iter().find(|(of, _)| *of == token).map(|(_, met)| *met);
            if appended.settled {
                i03::acknowledged(history, token, first)?;
                i01::told(history, token, first)?;
            }
            if !self.is_at(token) {
                continue;
            }
            // What it does not care for any more a member may have forgotten.
            let Some(open) = self.open.get_mut(&token.seq) else { continue };
            i07::told(history, token, first, told)?;
            let votes = open.votes.entry((appended.view.number, first)).or_default();
            votes.extend(appended.members.iter().map(|member| (*member, told)));
            let done = appended.settled || appended.view.members.iter().all(|member| votes.contains_key(member));
            if done {
                i03::acknowledged(history, token, first)?;
                i01::told(history, token, first)?;
                // What was said before it was settled must be what it came to.
                votes.values().try_for_each(|told| i07::told(history, token, first, *told))?;
                // Where a client breaks the rules, what settled may be another one than what it holds for it.
                let append = history.appends.get(&token).map_or(Arc::clone(&open.append), Arc::clone);
                if history.model.outcome(token) == Outcome::Counts {
                    i07::wins(history, &append)?;
                }
                history.acknowledges(token, append.color(), first, append.count());
                self.open.remove(&token.seq);
            }
        }
        Ok(())
    }

    fn refused(&mut self, token: Token, member: usize, why: AppendRefusal, history: &History) -> Checked {
        if !self.is_at(token) {
            return Ok(());
        }
        let wrong = || Err(i12_bounds::wrong_refusal(format!("{token} is refused: {why:?}; low is {}", self.low())));
        match why {
            AppendRefusal::Full => (self.met_full, self.refusals) = (true, self.refusals + 1),
            // The member has no room for it, or catches up with its shard.
            AppendRefusal::Busy | AppendRefusal::NotReady => self.refusals += 1,
            // Checked against its member's store when it was sent.
            AppendRefusal::StorageFailed => {}
            // The outcome stays unknown.
            AppendRefusal::TooOld | AppendRefusal::SessionExpired
                if history.is_unverifiable(member, token)
                    && (why == AppendRefusal::TooOld || !history.is_closed(token)) =>
            {
                self.open.remove(&token.seq);
            }
            AppendRefusal::TooOld | AppendRefusal::Conflict => match self.open.get(&token.seq) {
                // Members do not agree on it, and pass over it.
                Some(open) if open.lie => _ = self.open.remove(&token.seq),
                Some(_) if why == AppendRefusal::TooOld => return Err(i13::passed_over(token)),
                Some(_) => return wrong(),
                None => {}
            },
            AppendRefusal::NoSuchColor => {
                // Probes of the window may share a token.
                let mut sent = history.sent.get(&token).into_iter().flat_map(|sent| &sent.variants);
                if !sent.any(|append| history.may_refuse(self.shard, append.color())) {
                    return wrong();
                }
                self.open.remove(&token.seq);
            }
            AppendRefusal::WindowFull if token.seq >= self.next_seq => {}
            AppendRefusal::SessionExpired => {
                // One that is not in the view any more may not know of it.
                if !history.is_closed(token) {
                    return Ok(());
                }
                // Whether what is open was appended it will never know.
                self.session = Session::None;
                self.open.clear();
            }
            _ => return wrong(),
        }
        Ok(())
    }
}

fn draw_append(token: Token, color: Color, world: &mut Outside<'_>) -> Option<Arc<Append>> {
    let mut records = draw_records(world)?;
    let condition = draw_condition(color, &mut records, world);
    let guard = condition.and_then(|condition| extend(condition, token, color, world));
    Append::guarded(token, color, guard, records).ok().map(Arc::new)
}

/// Now and then a condition on a tag becomes a link of a chain, or one of two.
fn extend(condition: Condition, token: Token, color: Color, world: &mut Outside<'_>) -> Option<Guard> {
    match (condition, token.seq % 4) {
        (Condition::Tag { tag, .. }, 2) => Some(Guard::Extended(Extended::Chained(tag))),
        (first @ Condition::Tag { .. }, 3) => {
            let tag = draw_tag(world)?;
            Guard::all(vec![first, Condition::Tag { last: world.history.model.last(color, &tag), tag }])
        }
        (condition, _) => Some(Guard::One(condition)),
    }
}

/// Now and then a condition: what the client believes to be last, which it may be or not.
pub(crate) fn draw_condition(color: Color, records: &mut [Record], world: &mut Outside<'_>) -> Option<Condition> {
    if world.conditions == 0 || !world.chooser.one_in(world.conditions) {
        return None;
    }
    let end = world.history.color(color).end.unwrap_or_default();
    if color.is_wide() || world.chooser.one_in(4) {
        let back = if world.chooser.one_in(4) { 1 } else { 0 };
        return Some(Condition::Tail(SeqNum::new(end.epoch(), end.counter().saturating_sub(back))));
    }
    let tag = draw_tag(world)?;
    // Most of them go on with the tag that they look at.
    if !world.chooser.one_in(4) && !records[0].has_tag(&tag) {
        records[0] = with_attributes(Record::with_tags(records[0].payload().clone(), vec![tag.clone()]).ok()?);
    }
    let last = match world.chooser.below(8) {
        0 => None,
        1 => Some(end),
        _ => world.history.model.last(color, &tag),
    };
    Some(Condition::Tag { tag, last })
}

/// One of a few tags.
pub(crate) fn draw_tag(world: &mut Outside<'_>) -> Option<Tag> {
    nth_tag(world.chooser.below(3))
}

pub(crate) fn nth_tag(nth: u64) -> Option<Tag> {
    Tag::new(vec![b'a' + nth as u8; 1 + nth as usize]).ok()
}

/// Gives most records a time, and some a trace context. They follow from the checksum, which is as good as chance.
fn with_attributes(record: Record) -> Record {
    let crc = record.crc();
    let time = UnixNanos::from_raw(u64::from(crc) << 24).filter(|_| crc & 3 != 0);
    let trace = TraceContext::new([crc as u8; 16], [1; 8], 1).filter(|_| crc & 12 == 0).map(Box::new);
    record.with_attributes(Attributes { time, trace })
}

/// Gives some short records headers, and some more than eight tags. They too follow from the checksum.
fn with_extensions(mut record: Record) -> Option<Record> {
    let crc = record.crc();
    if record.payload().len() >= 64 {
        return Some(record);
    }
    if crc >> 8 & 7 == 0 {
        let value = crc.to_le_bytes();
        record = record.with_headers([("k", Some(&value[..])), ("k", None), ("", Some(&[]))]).ok()?;
    }
    if crc >> 12 & 15 == 0 {
        // The tags that readers ask for come last, beyond the eighth.
        let own = record.tags().iter().cloned();
        let tags = (b'0'..=b'8').filter_map(|name| Tag::new(vec![name]).ok()).chain(own).collect();
        record = Record::with_tags(record.payload().clone(), tags).ok()?.with_headers(record.headers()).ok()?;
    }
    Some(record)
}

pub(crate) fn draw_records(world: &mut Outside<'_>) -> Option<Vec<Record>> {
    let count = world.chooser.pick(&[1, 1, 1, 1, 2, 3, 5]);
    let mut records = Vec::new();
    for _ in 0..count {
        let len = match world.chooser.below(8) {
            0 => 0,
            1 => world.payload,
            _ if world.is_bulk => world.chooser.between(world.payload / 2, world.payload),
            _ => world.chooser.below(64),
        };
        let mut payload = Vec::with_capacity(len as usize + 8);
        while (payload.len() as u64) < len {
            payload.extend_from_slice(&world.chooser.draw().to_le_bytes());
        }
        payload.truncate(len as usize);
        // Half of the payloads compress. Their first bytes keep them distinct.
        if let Some((start, rest)) = payload.split_at_mut_checked(24).filter(|(start, _)| start[7] % 2 == 0) {
            rest.fill(start[0]);
        }
        let tags = if world.chooser.one_in(world.load.tagged) { world.chooser.between(1, 3) } else { 0 };
        let record = Record::with_tags(Bytes::from(payload), (0..tags).filter_map(nth_tag).collect()).ok()?;
        let record = with_extensions(record)?;
        records.push(with_attributes(if world.has_keys {
            crate::jobs::with_keys(record, world.chooser)?
        } else {
            record
        }));
    }
    Some(records)
}
