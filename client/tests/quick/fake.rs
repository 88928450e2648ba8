//! An in-memory node that delays, disconnects and refuses on demand.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use uuid::Uuid;

use flexlog_net::{ClientConnection, Connect, ConnectError, NodeConnection, in_process, tcp};
use flexlog_protocol::api::{
    Answer, AppendRefusal, AppendRequest, Appended, ColorInfo, Failure, Hello, Request, RequestId, Retention,
    ShardInfo, Status, delivered_cost,
};
use flexlog_protocol::entry::push_assign;
use flexlog_protocol::limits::TOKEN_WINDOW;
use flexlog_protocol::{
    Append, Assign, ClusterId, Color, Condition, Epoch, Lsn, Note, Record, ReplicaId, SeqNum, SessionId, ShardId, Tag,
    Token, View, ViewNumber,
};

pub fn cluster() -> ClusterId {
    ClusterId(Uuid::from_u128(5))
}

fn view() -> View {
    View { number: ViewNumber(1), members: vec![ReplicaId(1), ReplicaId(2), ReplicaId(3)] }
}

#[derive(Default)]
pub struct Log {
    pub name: String,
    owner: String,
    /// On more than one shard, each is at the node of the same number.
    width: usize,
    pub records: Vec<(SeqNum, Record)>,
    /// The shard of each record.
    pub shards: Vec<u32>,
    pub trimmed: Option<SeqNum>,
    pub next: u32,
    /// The last number of each tag, and its trim point.
    lasts: BTreeMap<Tag, SeqNum>,
    pub tag_trims: BTreeMap<Tag, SeqNum>,
    /// First numbers of appends that wait for a decision.
    pub waiting: BTreeMap<SeqNum, Token>,
}

/// An append's first number, and what its condition found if it was false.
type AppendOutcome = (SeqNum, Option<Option<SeqNum>>);

impl Log {
    /// The records that a node has.
    fn at(&self, node: usize) -> impl DoubleEndedIterator<Item = &(SeqNum, Record)> {
        let all = self.records.iter().zip(&self.shards);
        all.filter(move |(_, shard)| self.width < 2 || **shard as usize == node).map(|(record, _)| record)
    }

    /// Those of them that have the tag and are not trimmed under it.
    fn tagged(&self, node: usize, tag: Option<Tag>) -> impl DoubleEndedIterator<Item = &(SeqNum, Record)> {
        let trim = tag.as_ref().and_then(|tag| self.tag_trims.get(tag)).copied();
        self.at(node).filter(move |(n, record)| tag.as_ref().is_none_or(|tag| record.has_tag(tag) && Some(*n) > trim))
    }

    /// The answer for a reader of these numbers, if something blocks it.
    fn blocker(&self, id: RequestId, numbers: impl RangeBounds<SeqNum>) -> Option<Answer> {
        let (number, decision) = self.waiting.range(numbers).next()?;
        Some(Answer::Pending { id, number: *number, decision: *decision })
    }

    /// What a false condition found; `None` if it holds.
    fn judge(&self, condition: Option<&Condition>) -> Option<Option<SeqNum>> {
        let next = number(self.next);
        match condition {
            Some(Condition::Tag { tag, last }) if self.lasts.get(tag) != last.as_ref() => {
                Some(self.lasts.get(tag).copied())
            }
            Some(Condition::Tail(tail)) if *tail != next => Some(Some(next)),
            _ => None,
        }
    }

    fn take(&mut self, append: &Append) -> AppendOutcome {
        let (first, void) = (number(self.next), self.judge(append.condition()));
        for (n, record) in (self.next..).map(number).zip(append.records()).filter(|_| void.is_none()) {
            self.records.push((n, record.clone()));
            self.shards.push(append.token().shard.0);
            self.lasts.extend(record.tags().iter().map(|tag| (tag.clone(), n)));
        }
        if let Some(Condition::Decided(decision)) = append.condition() {
            self.waiting.insert(first, *decision);
        }
        self.next += append.count();
        (first, void)
    }

    fn resolve(&mut self, decision: Token, commit: bool) {
        let of_it: Vec<_> =
            self.waiting.extract_if(.., |_, other| *other == decision).map(|(first, _)| first).collect();
        if !commit {
            // Each has one record.
            let keep: Vec<bool> = self.records.iter().map(|(n, _)| !of_it.contains(n)).collect();
            let mut kept = keep.iter();
            self.records.retain(|_| *kept.next().unwrap());
            let mut kept = keep.iter();
            self.shards.retain(|_| *kept.next().unwrap());
        }
    }
}

/// The node's configured behaviour, and what it observed.
#[derive(Default)]
pub struct State {
    pub logs: BTreeMap<u64, Log>,
    /// Former ids of colors, each with its successor; `None` for a deleted color.
    moved: BTreeMap<u64, Option<u64>>,
    sessions: HashMap<Uuid, SessionId>,
    pub tokens: HashMap<Token, AppendOutcome>,
    /// Appends are accepted, but not answered until this is cleared.
    pub hold: bool,
    /// Close the connection after so many more records were taken, without an answer.
    pub close_after: Option<usize>,
    /// The reason given on closing; without one the connection just breaks.
    pub reason: Option<String>,
    /// Existing connections are no longer served, but stay open.
    pub mute: usize,
    /// New connections are closed at once.
    pub away: bool,
    /// The members' addresses, in order. If empty, all members are at the queried node.
    pub addresses: Vec<String>,
    /// How many messages with appends came.
    pub messages: usize,
    /// Sessions that the shard has closed.
    pub expired: BTreeSet<SessionId>,
    /// The recorded decisions.
    pub decisions: BTreeMap<Token, bool>,
    /// How many notes were received, by kind: decide, resolve, forget and trim.
    pub notes: [usize; 4],
    /// Close the connection after so many more notes were taken, without an answer.
    pub close_after_notes: Option<usize>,
    /// Simulates a reader that aborts as soon as appends wait for a decision.
    pub impatient: bool,
    /// Auxiliary values, by node.
    aux: HashMap<(usize, Color, SeqNum), Bytes>,
    /// Unreachable nodes, by listener index.
    pub down: BTreeSet<usize>,
    /// Nodes that are not ready for reads.
    pub not_ready: BTreeSet<usize>,
    /// Which node answered how many reads.
    pub reads: BTreeMap<usize, usize>,
    listeners: usize,
    /// All members refuse appends.
    pub refuse: Option<AppendRefusal>,
    /// How many backward reads time out before one is answered.
    pub unsettled: usize,
    pub connections: usize,
    pub unsubscribed: usize,
    /// Sessions that clients closed.
    pub closed: Vec<SessionId>,
    /// The most bytes that a subscription was sent beyond what its user had allowed at that time.
    pub sent_to_subscribers: u64,
    pub allowed_to_subscribers: u64,
}

#[derive(Clone)]
pub struct Node {
    pub state: Arc<Mutex<State>>,
    changed: watch::Sender<u64>,
}

struct Sub {
    color: Color,
    next: SeqNum,
    credit: u64,
    told: SeqNum,
    tag: Option<Tag>,
    /// The pending decision that was reported to it.
    waits: Option<Token>,
}

pub fn number(counter: u32) -> SeqNum {
    SeqNum::new(Epoch(1), counter)
}

impl Node {
    pub fn new() -> Self {
        Self { state: Arc::default(), changed: watch::channel(0).0 }
    }

    /// Changes the node's behaviour, and wakes it.
    pub fn tell(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.send_modify(|count| *count += 1);
    }

    /// Waits until something holds.
    pub async fn until(&self, holds: impl Fn(&State) -> bool) {
        let mut changed = self.changed.subscribe();
        tokio::time::timeout(Duration::from_secs(20), async {
            while !holds(&self.state.lock()) {
                changed.changed().await.unwrap();
            }
        })
        .await
        .expect("what the test waits for does not happen");
    }

    pub fn payloads(&self) -> Vec<String> {
        let state = self.state.lock();
        let all = state.logs.values().flat_map(|log| &log.records);
        all.map(|(_, record)| String::from_utf8(record.payload().to_vec()).unwrap()).collect()
    }

    /// By TCP; returns the address.
    pub async fn serve_tcp(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let node = self.clone();
        let which = self.state.lock().listeners;
        self.state.lock().listeners += 1;
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let node = node.clone();
                tokio::spawn(async move {
                    let patience = Duration::from_secs(5);
                    let away = node.state.lock().away || node.state.lock().down.contains(&which);
                    if !away && let Ok(connection) = tcp::accept_client(stream, &Hello::node(cluster()), patience).await
                    {
                        node.serve(which, connection).await;
                    }
                });
            }
        });
        address
    }

    pub fn serve_in_process(&self) -> InProcess {
        let (connector, mut listener) = in_process::listen("the fake node", Hello::node(cluster()));
        let node = self.clone();
        tokio::spawn(async move {
            while let Some(connection) = listener.accept().await {
                let node = node.clone();
                tokio::spawn(async move {
                    if !node.state.lock().away {
                        node.serve(0, connection).await;
                    }
                });
            }
        });
        InProcess { connector }
    }

    async fn serve(&self, which: usize, connection: NodeConnection) {
        let NodeConnection { mut sender, mut receiver, .. } = connection;
        self.tell(|state| state.connections += 1);
        let mine = self.state.lock().connections;
        let mut changed = self.changed.subscribe();
        let (mut requests, mut answers) = (Vec::new(), Vec::new());
        let mut held = Vec::new();
        let mut subs: BTreeMap<RequestId, Sub> = BTreeMap::new();
        loop {
            tokio::select! {
                got = receiver.recv(&mut requests) => if !matches!(got, Ok(true)) { return },
                _ = changed.changed() => {}
            }
            if mine <= self.state.lock().mute {
                receiver.discard().await;
                return;
            }
            let mut close = false;
            let any = !requests.is_empty();
            {
                let mut state = self.state.lock();
                for request in requests.drain(..) {
                    close |= state.take(which, request, &mut answers, &mut held, &mut subs);
                }
                if !state.hold {
                    answers.append(&mut held);
                }
                for (id, sub) in subs.extract_if(.., |_, sub| state.moved.contains_key(&sub.color.0)) {
                    answers.push(Answer::failed(id, Failure::deleted(sub.color)));
                }
                for (id, sub) in &mut subs {
                    state.pump(which, *id, sub, &mut answers);
                }
                close |= state.away || state.down.contains(&which);
            }
            if any {
                self.changed.send_modify(|count| *count += 1);
            }
            if close {
                let reason = self.state.lock().reason.clone();
                if let Some(reason) = reason {
                    flexlog_net::close(&mut *sender, &mut *receiver, reason).await;
                }
                return;
            }
            if !answers.is_empty() && sender.send(&mut answers).await.is_err() {
                return;
            }
        }
    }
}

impl State {
    fn info(&self, color: u64) -> ColorInfo {
        let addresses = if self.addresses.is_empty() { vec![String::new(); 3] } else { self.addresses.clone() };
        let shards = match self.logs[&color].width {
            0 | 1 => vec![ShardInfo { shard: ShardId(0), view: view(), addresses }],
            width => {
                let at = |shard: usize| vec![self.addresses[shard].clone(); 3];
                let shard = |i| ShardInfo { shard: ShardId(i as u32), view: view(), addresses: at(i) };
                (0..width).map(shard).collect()
            }
        };
        let (name, owner) = (self.logs[&color].name.clone(), self.logs[&color].owner.clone());
        ColorInfo { color: Color(color), name, shards, owner, retention: Retention::default() }
    }

    /// Returns whether the connection is to be closed.
    fn take(
        &mut self,
        which: usize,
        request: Request,
        answers: &mut Vec<Answer>,
        held: &mut Vec<Answer>,
        subs: &mut BTreeMap<RequestId, Sub>,
    ) -> bool {
        if let Some(answer) = self.about_old_id(&request) {
            answers.push(answer);
            return false;
        }
        let answer = match request {
            Request::Append(append) => return self.append(&append, held),
            Request::Lookup { id, name, create, retention: _ } => {
                let found = self.logs.iter().find(|(_, log)| log.name == name).map(|(color, _)| *color);
                match found {
                    Some(color) => Answer::Color { id, info: self.info(color) },
                    None => match create {
                        Some(placement) => {
                            let color = self.next_id();
                            let owner = placement.owner.unwrap_or_else(|| "root".into());
                            let width = placement.width as usize;
                            self.logs.insert(color, Log { name, owner, width, ..Log::default() });
                            Answer::Color { id, info: self.info(color) }
                        }
                        None => Answer::failed(id, Failure::NoSuchColor(name)),
                    },
                }
            }
            Request::Colors { id, after } => {
                let mut all: Vec<_> = self.logs.keys().map(|color| self.info(*color)).collect();
                all.sort_by(|a, b| a.name.cmp(&b.name));
                let colors = all.into_iter().filter(|info| Some(&info.name) > after.as_ref()).take(2).collect();
                Answer::Colors { id, colors }
            }
            Request::Status { id } => {
                let status = Status { cluster: cluster(), version: "fake".into(), ..Status::default() };
                Answer::Status { id, status: Box::new(status) }
            }
            Request::OpenSession { id, nonce, .. } => {
                let next = SessionId { epoch: Epoch(1), lsn: Lsn(self.sessions.len() as u64 + 1) };
                Answer::SessionOpened { id, session: *self.sessions.entry(nonce).or_insert(next) }
            }
            Request::Read { id, .. } if self.not_ready.contains(&which) => {
                Answer::failed(id, Failure::NotReady("asked to".into()))
            }
            Request::Read { id, color, number, .. } => {
                *self.reads.entry(which).or_default() += 1;
                let log = &self.logs[&color.0];
                if let Some(point) = log.trimmed.filter(|point| number <= *point) {
                    Answer::Trimmed { id, point }
                } else if let Some(answer) = log.blocker(id, ..=number) {
                    answer
                } else if let Some((_, record)) = log.at(which).find(|(n, _)| *n == number) {
                    Answer::Record { id, number, record: record.clone(), is_committed: true }
                } else if log.width > 1 && number < super::fake::number(log.next) {
                    Answer::Elsewhere { id }
                } else if number < super::fake::number(log.next) {
                    Answer::Hole { id }
                } else {
                    Answer::NotYet { id, tail: super::fake::number(log.next) }
                }
            }
            Request::ReadNext { id, color, tag, from, .. } => {
                let log = &self.logs[&color.0];
                match log.tagged(which, tag).find(|(n, _)| *n >= from) {
                    _ if log.trimmed.is_some_and(|point| from <= point) => {
                        Answer::Trimmed { id, point: log.trimmed.unwrap() }
                    }
                    found if log.blocker(id, ..=found.map_or(SeqNum::MAX, |(n, _)| *n)).is_some() => {
                        log.blocker(id, ..).unwrap()
                    }
                    Some((number, record)) => {
                        Answer::Record { id, number: *number, record: record.clone(), is_committed: true }
                    }
                    None => Answer::NotYet { id, tail: number(log.next) },
                }
            }
            Request::ReadPrev { id, .. } if self.unsettled > 0 => {
                self.unsettled -= 1;
                Answer::NotYet { id, tail: SeqNum::MAX }
            }
            Request::ReadPrev { id, color, tag, upto, .. } => {
                let log = &self.logs[&color.0];
                match log.tagged(which, tag).rev().find(|(n, _)| *n <= upto) {
                    _ if log.blocker(id, ..=upto).is_some() => log.blocker(id, ..).unwrap(),
                    Some((n, _)) if log.trimmed.is_some_and(|point| *n <= point) => {
                        Answer::Trimmed { id, point: log.trimmed.unwrap() }
                    }
                    Some((number, record)) => {
                        Answer::Record { id, number: *number, record: record.clone(), is_committed: true }
                    }
                    None => Answer::NothingBefore { id },
                }
            }
            Request::Tail { id, color } => {
                Answer::Tail { id, tail: number(self.logs[&color.0].next), is_committed: true }
            }
            Request::Note { id, note, .. } => {
                let answer = match self.note(note) {
                    Ok(commit) => Answer::Noted { id, commit },
                    Err(why) => Answer::failed(id, why),
                };
                if let Some(left) = &mut self.close_after_notes {
                    *left -= 1;
                    if *left == 0 {
                        self.close_after_notes = None;
                        return true;
                    }
                }
                answer
            }
            Request::Aux { id, color, number, set } => {
                let place = (which, color, number);
                if let Some(set) = set {
                    self.aux.insert(place, set);
                }
                Answer::Aux { id, value: self.aux.get(&place).cloned() }
            }
            Request::SeekTime { id, color, time, .. } => {
                match self.logs[&color.0].at(which).find(|(_, record)| record.attributes().time >= time) {
                    Some((number, record)) => {
                        Answer::Record { id, number: *number, record: record.clone(), is_committed: false }
                    }
                    None => Answer::NothingBefore { id },
                }
            }
            Request::Trim { id, color, upto } => {
                let log = self.logs.get_mut(&color.0).unwrap();
                let tail = number(log.next);
                if upto >= tail {
                    Answer::failed(id, Failure::TrimBeyondTail { upto, tail })
                } else {
                    log.trimmed = log.trimmed.max(Some(upto));
                    Answer::TrimDone { id, point: log.trimmed.unwrap() }
                }
            }
            Request::Subscribe { id, color, tag, from, credit } => {
                self.allowed_to_subscribers += credit;
                subs.insert(id, Sub { color, next: from, credit, told: SeqNum::MIN, tag, waits: None });
                return false;
            }
            Request::Credit { id, bytes } => {
                self.allowed_to_subscribers += bytes;
                if let Some(sub) = subs.get_mut(&id) {
                    sub.credit += bytes;
                }
                return false;
            }
            Request::CloseSession { session, .. } => {
                self.closed.push(session);
                return false;
            }
            Request::Ping { id } => Answer::Pong { id, holder: false },
            Request::Locate { id, color } => Answer::Color { id, info: self.info(color.0) },
            Request::Bind { .. } | Request::PayloadFilter { .. } => return false,
            Request::Unsubscribe { id } => {
                self.unsubscribed += usize::from(subs.remove(&id).is_some());
                return false;
            }
            other => Answer::failed(other.awaited().unwrap(), Failure::Unsupported("this request in a test".into())),
        };
        answers.push(answer);
        false
    }

    fn next_id(&self) -> u64 {
        (self.logs.len() + self.moved.len()) as u64 + 1
    }

    /// Gives a color a new id and this width; without a width, deletes it.
    pub fn move_color(&mut self, name: &str, width: Option<usize>) {
        let new = self.next_id();
        let (old, log) = self.logs.extract_if(.., |_, log| log.name == name).next().unwrap();
        self.moved.insert(old, width.map(|_| new));
        self.logs.extend(width.map(|width| (new, Log { width, ..log })));
    }

    /// The answer to a call that names an id which its color does not have any more.
    fn about_old_id(&self, request: &Request) -> Option<Answer> {
        use Request::{Aux, Read, ReadNext, ReadPrev, SeekTime, Tail, Trim};
        let &(Read { id, color, .. }
        | ReadNext { id, color, .. }
        | ReadPrev { id, color, .. }
        | Tail { id, color }
        | Trim { id, color, .. }
        | SeekTime { id, color, .. }
        | Aux { id, color, .. }
        | Request::Locate { id, color }
        | Request::Note { id, note: Note::Resolve { color, .. } | Note::TrimTag { color, .. }, .. }) = request
        else {
            return None;
        };
        let mut newest = *self.moved.get(&color.0)?;
        while let Some(next) = newest.and_then(|color| self.moved.get(&color)) {
            newest = *next;
        }
        Some(match newest.filter(|_| *request == Request::Locate { id, color }) {
            Some(color) => Answer::Color { id, info: self.info(color) },
            None => Answer::failed(id, Failure::deleted(color)),
        })
    }

    /// Closes all sessions there are.
    pub fn expire_sessions(&mut self) {
        self.expired.extend(self.sessions.values());
    }

    /// Applies a note. For a decision, returns whether it is a commit.
    fn note(&mut self, note: Note) -> Result<bool, Failure> {
        let (kind, commit) = match note {
            Note::Decide { decision, commit } => {
                let is_over = self.expired.contains(&decision.session);
                let stands = !is_over && *self.decisions.entry(decision).or_insert(commit);
                // Decisions are noted where all colors on one shard are.
                self.logs.values_mut().for_each(|log| log.resolve(decision, stands));
                (0, stands)
            }
            Note::Resolve { color, decision, commit } => {
                self.logs.get_mut(&color.0).unwrap().resolve(decision, commit);
                (1, true)
            }
            Note::Forget { decision } => {
                self.decisions.remove(&decision);
                (2, true)
            }
            Note::TrimTag { color, tag, upto, .. } => {
                let log = self.logs.get_mut(&color.0).unwrap();
                if log.width > 1 {
                    return Err(Failure::Unsupported("notes about a color that is on several shards".into()));
                }
                log.tag_trims.insert(tag, upto);
                (3, true)
            }
        };
        self.notes[kind] += 1;
        Ok(commit)
    }

    fn append(&mut self, request: &AppendRequest, held: &mut Vec<Answer>) -> bool {
        let (mut runs, mut voids) = (Vec::new(), Vec::new());
        self.messages += 1;
        for append in &request.appends {
            let token = append.token();
            assert!(token.seq >= request.low && token.seq < request.low + TOKEN_WINDOW, "{token} of {}", request.low);
            let log = self.logs.get_mut(&append.color().0);
            let is_dropped = log.is_none() && !self.tokens.contains_key(&token);
            let needs_one_shard = matches!(append.condition(), Some(Condition::Tag { .. } | Condition::Decided(_)));
            let is_wide = log.as_ref().is_some_and(|log| log.width > 1);
            let unsupported = (needs_one_shard && is_wide).then_some(AppendRefusal::Unsupported);
            let expired = self.expired.contains(&token.session).then_some(AppendRefusal::SessionExpired);
            if let Some(why) =
                is_dropped.then_some(AppendRefusal::NoSuchColor).or(self.refuse).or(unsupported).or(expired)
            {
                held.extend(request.members.iter().map(|member| Answer::AppendRefused { token, member: *member, why }));
                continue;
            }
            let (first, void) = *self.tokens.entry(token).or_insert_with(|| log.unwrap().take(append));
            voids.extend(void.map(|met| (token, met)));
            if let Some(Condition::Decided(decision)) = append.condition().filter(|_| self.impatient) {
                self.decisions.entry(*decision).or_insert(false);
            }
            push_assign(&mut runs, Assign::one(token, append.color(), first, append.count()));
            if let Some(left) = &mut self.close_after {
                *left = left.saturating_sub(append.records().len());
                if *left == 0 {
                    self.close_after = None;
                    return true;
                }
            }
        }
        held.push(Answer::Appended(Appended {
            members: request.members.clone(),
            view: view(),
            settled: false,
            runs,
            voids,
        }));
        false
    }

    /// Sends a subscription the records that its credit allows.
    fn pump(&mut self, which: usize, id: RequestId, sub: &mut Sub, answers: &mut Vec<Answer>) {
        let log = &self.logs[&sub.color.0];
        if let Some(point) = log.trimmed.filter(|point| sub.next <= *point) {
            answers.push(Answer::Trimmed { id, point });
            sub.next = point.plus(1).unwrap();
        }
        let mut records = Vec::new();
        let waiting = log.waiting.first_key_value().map(|(n, decision)| (*n, *decision));
        let stable = waiting.map_or(number(log.next), |(n, _)| n);
        let mut upto = stable;
        for (n, record) in log.tagged(which, sub.tag.clone()).filter(|(n, _)| *n >= sub.next && *n < stable) {
            let cost = delivered_cost(record);
            if cost > sub.credit {
                upto = *n;
                break;
            }
            sub.credit -= cost;
            self.sent_to_subscribers += cost;
            records.push((*n, record.clone()));
        }
        sub.next = sub.next.max(upto);
        if !records.is_empty() || upto > sub.told {
            sub.told = upto;
            answers.push(Answer::Delivered {
                id,
                records: Vec::into_iter(records).collect(),
                upto,
                is_committed: true,
            });
        }
        if let Some((number, decision)) = waiting.filter(|(n, _)| *n == sub.next)
            && sub.waits.replace(decision) != Some(decision)
        {
            answers.push(Answer::Pending { id, number, decision });
        }
    }
}

/// A custom connector.
#[derive(Clone)]
pub struct InProcess {
    connector: in_process::Connector,
}

#[async_trait]
impl Connect for InProcess {
    async fn connect(&self, hello: &Hello) -> Result<ClientConnection, ConnectError> {
        self.connector.connect(hello).await
    }

    fn address(&self) -> String {
        self.connector.address()
    }
}
