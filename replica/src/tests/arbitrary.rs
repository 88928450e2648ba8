//! A replica stays valid under arbitrary inputs in any order. They are random but mostly plausible, so that a walk
//! reaches deep states.

use flexlog_protocol::Note;
use flexlog_protocol::media::Room;

use super::*;
use crate::Summary;

const WIDE: Color = Color::new(Position(0), true, 9).unwrap();

/// A replica, and the state of its input generator.
struct Walk {
    replica: Replica,
    seed: u64,
    now: Time,
    epoch: u32,
    writes: u64,
    /// The lsn of the last entry sent to the replica, and the next counter of each color.
    lsn: u64,
    next: BTreeMap<Color, u32>,
    session: SessionId,
    /// The last appended seq, and the last numbered seq.
    seqs: (u64, u64),
    snapshots: Vec<(Lsn, Bytes)>,
    /// Outputs that can be answered.
    unanswered: Vec<Output>,
}

impl Walk {
    fn random_below(&mut self, bound: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % bound
    }

    fn one_in(&mut self, odds: u64) -> bool {
        self.random_below(odds) == 0
    }

    fn color(&mut self) -> Color {
        if self.one_in(4) { WIDE } else { COLOR }
    }

    fn number(&mut self, color: Color) -> SeqNum {
        let next = self.next.get(&color).copied().unwrap_or_default();
        n(1, (next + 1).saturating_sub(self.random_below(8) as u32))
    }

    fn peer(&mut self) -> ReplicaId {
        ReplicaId(1 + 2 * self.random_below(2) as u32)
    }

    fn tag(&mut self) -> Tag {
        Tag::new(format!("{}", self.random_below(2))).unwrap()
    }

    fn token(&mut self) -> Token {
        Token { shard: SHARD, session: self.session, seq: (self.seqs.1 + 2).saturating_sub(self.random_below(4)) }
    }

    fn record(&mut self) -> Record {
        let tags = if self.one_in(2) { vec![self.tag()] } else { vec![] };
        Record::with_tags("x", tags).unwrap()
    }

    fn records(&mut self, from: SeqNum, upto: SeqNum) -> Vec<(SeqNum, Record)> {
        let first = from.max(n(1, 0)).plus(self.one_in(6).into());
        let numbers = (0..self.random_below(4) as u32).filter_map(|i| first?.plus(i)).filter(|number| *number < upto);
        numbers.map(|number| (number, self.record())).collect()
    }

    fn append(&mut self, token: Token) -> Arc<Append> {
        let condition = match self.random_below(10) {
            0 => Some(Condition::Decided(self.token())),
            1 => Some(Condition::Tag { tag: self.tag(), last: None }),
            _ => None,
        };
        Arc::new(Append::new(token, color_of(token), condition, vec![self.record()]).unwrap())
    }

    fn note(&mut self) -> Note {
        let decision = self.token();
        let commit = self.one_in(2);
        match self.random_below(4) {
            0 => Note::Decide { decision, commit },
            1 => Note::Resolve { color: COLOR, decision, commit },
            2 => Note::Forget { decision },
            _ => Note::TrimTag { color: COLOR, tag: self.tag(), upto: self.number(COLOR), forget: commit },
        }
    }

    fn take_number(&mut self, color: Color) -> SeqNum {
        let next = self.next.entry(color).or_default();
        *next += 1;
        n(1, *next - 1)
    }

    fn entry(&mut self) -> Arc<Entry> {
        self.lsn += 1;
        let lsn = Lsn(self.lsn);
        let epoch = Epoch(self.epoch);
        let color = self.color();
        let body = match if self.session.lsn == Lsn(0) { 0 } else { self.random_below(40) } {
            0 => {
                self.session = SessionId { epoch, lsn };
                self.seqs = (0, 0);
                Body::OpenSession { nonce: Uuid::from_u128(self.lsn.into()) }
            }
            1 => Body::CloseSession(std::mem::take(&mut self.session)),
            2..=6 => {
                let members = [1, 3, 2].into_iter().take(if self.one_in(8) { 2 } else { 3 }).map(ReplicaId).collect();
                Body::NewView(View { number: ViewNumber(self.random_below(3) as u32), members })
            }
            7..=8 => Body::Trim { color, upto: n(1, self.number(color).counter().saturating_sub(3)) },
            9..=11 => Body::Hole { color, first: self.take_number(color), count: 1 },
            12..=18 => Body::Note(self.note()),
            _ => {
                self.seqs.1 += 1;
                let token = Token { shard: SHARD, session: self.session, seq: self.seqs.1 };
                Body::Assign(vec![Assign::one(token, color_of(token), self.take_number(color_of(token)), 1)])
            }
        };
        Arc::new(Entry { lsn, epoch, body })
    }

    fn leader_message(&mut self) -> ToMember {
        let commit = Lsn(self.lsn.saturating_sub(self.random_below(3)));
        match self.random_below(100) {
            0..=3 => {
                self.epoch += u32::from(self.one_in(2));
                ToMember::Seal
            }
            4 => ToMember::Learn { from: self.peer(), behind: commit },
            5..=8 => ToMember::Complete { token: self.token(), from: self.peer() },
            9 => ToMember::Conflict { token: self.token() },
            10..=17 => ToMember::Stable { upto: vec![(WIDE, self.number(WIDE).min(self.number(WIDE)))], commit },
            18..=50 => ToMember::Entries { entries: vec![], commit },
            _ if self.replica.is_learning() || self.lsn > self.replica.summary().last.0 + 2 => {
                ToMember::Confirm { round: 1 }
            }
            _ => ToMember::Entries { entries: vec![self.entry()], commit },
        }
    }

    fn request(&mut self) -> Request {
        let id = self.random_below(3);
        let color = self.color();
        let wait_micros = self.random_below(2) * SECOND;
        let number = self.number(color);
        let tag = self.one_in(3).then(|| self.tag());
        match self.random_below(12) {
            0..=1 => Request::Read { id, color, number, wait_micros },
            2..=3 => Request::ReadNext { id, color, tag, from: number, wait_micros },
            4..=5 => Request::ReadPrev { id, color, tag, upto: number, wait_micros },
            6 => Request::Subscribe { id, color, tag, from: number, credit: 200 },
            7 => Request::Credit { id, bytes: 200 },
            8 => Request::Trim { id, color, upto: number },
            9 => Request::Note { id, shard: SHARD, note: self.note() },
            10 => {
                Request::OpenSession { id, shard: SHARD, nonce: Uuid::from_u128((self.lsn + id).into()), early: false }
            }
            _ => Request::Unsubscribe { id },
        }
    }

    fn peer_message(&mut self) -> PeerMessage {
        let color = self.color();
        let copy = [0, 1, 1 << 63][self.random_below(3) as usize];
        match self.random_below(4) {
            0 => PeerMessage::Pull { token: self.token() },
            1 => PeerMessage::CopyFrom { copy, behind: Lsn(self.lsn), runs: vec![(Epoch(1), Lsn(3))] },
            _ => PeerMessage::CopyRead { copy, color, from: self.number(color), upto: self.number(color) },
        }
    }

    /// A plausible answer of a peer.
    fn reply(&mut self, message: PeerMessage) -> Option<PeerMessage> {
        Some(match message {
            PeerMessage::Pull { token } if self.one_in(3) => PeerMessage::NotHere { token },
            PeerMessage::Pull { token } => PeerMessage::Pulled(self.append(token)),
            PeerMessage::CopyFrom { copy, .. } => {
                let commit = self.replica.commit();
                let (upto, piece) = self.snapshots.iter().rfind(|(upto, _)| *upto >= commit)?.clone();
                PeerMessage::CopyState { copy, same: Lsn(commit.0 + self.random_below(2)), upto, piece, whole: true }
            }
            PeerMessage::CopyRead { copy, .. } if self.one_in(8) => {
                PeerMessage::CannotCopy { copy, why: String::new(), damaged: self.one_in(2) }
            }
            PeerMessage::CopyRead { copy, color, from, upto } => {
                PeerMessage::Copied { copy, color, records: self.records(from, upto), covered: upto, condition: None }
            }
            _ => return None,
        })
    }

    /// An answer to one of the outputs so far.
    fn answer(&mut self) -> Option<Input> {
        let at = self.random_below(self.unanswered.len().max(1) as u64) as usize;
        Some(match (at < self.unanswered.len()).then(|| self.unanswered.remove(at))? {
            Output::Fetch(Fetch { id: fetch, query: Query { color, from, upto, .. }, is_backward, .. }) => {
                let last = crate::color::predecessor(upto);
                let result = match is_backward {
                    true => Ok(self.records(last, last.above())),
                    false if self.one_in(6) => Err(damage((color, from))),
                    false => Ok(self.records(from, upto)),
                };
                Input::Fetched { fetch, result }
            }
            Output::ToPeer { to, message } => Input::Peer { from: to, message: self.reply(message)? },
            Output::ToLeader(LeaderEnvelope { leader, message: ToLeader::TailAsk { ask, color } }) => {
                let message = ToMember::Tail { ask, tail: self.number(color), after: Lsn(self.lsn) };
                Input::Leader(LeaderEnvelope { leader, message })
            }
            _ => return None,
        })
    }

    fn fault(&mut self) -> Input {
        let conn = ConnId(self.random_below(2));
        let color = self.color();
        match self.random_below(40) {
            0..=1 => Input::Disconnected(conn),
            2..=3 => Input::Full(conn),
            4..=11 => Input::Taken(conn),
            12..=13 => Input::LeaderReplaced(Position(0)),
            14..=15 => Input::PeerReplaced(self.peer()),
            16..=19 => Input::Room(if self.one_in(5) { Room::Soon } else { Room::Enough }),
            20..=21 => Input::StageRefused(self.token()),
            22..=24 => Input::CopyRefused,
            25 => Input::CheckpointRefused,
            26 => Input::LeftOut,
            27..=32 => {
                Input::Damaged { damage: damage((color, self.number(color))), since: self.replica.newest_fetch() }
            }
            33 if self.one_in(8) => Input::StoreFailed(String::new()),
            _ => Input::CheckpointWanted,
        }
    }

    fn input(&mut self) -> Option<Input> {
        let from = ConnId(self.random_below(2));
        Some(match self.random_below(100) {
            0..=19 => {
                let message = self.leader_message();
                Input::Leader(LeaderEnvelope { leader: leader(self.epoch - u32::from(self.one_in(200))), message })
            }
            20..=34 => Input::Durable { upto: (self.writes + 1).saturating_sub(self.random_below(3)) },
            35..=42 => {
                self.seqs.0 += u64::from(!self.one_in(4));
                let session = self.session;
                let (seq, low) = self.seqs;
                let appends = vec![self.append(Token { shard: SHARD, session, seq })];
                let request = AppendRequest { shard: SHARD, session, low: low / 2, members: vec![ME], appends };
                Input::Append { from, request: Arc::new(request) }
            }
            43..=54 => Input::Request { from, request: self.request() },
            55..=57 => Input::Peer { from: self.peer(), message: self.peer_message() },
            58..=62 => self.fault(),
            63..=66 => {
                self.now = self.now.after(self.random_below(SECOND));
                Input::Tick
            }
            _ => self.answer()?,
        })
    }

    fn step(&mut self, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.replica.handle(self.now, input, &mut out);
        assert_eq!(self.replica.validate(), Ok(()));
        for output in &out {
            self.writes += u64::from(matches!(output, Output::Persist(_)));
            match output {
                Output::Persist(Persist::Checkpoint { upto, state }) => self.snapshots.push((*upto, state.clone())),
                // The leader continues from the replica's report.
                Output::ToLeader(LeaderEnvelope {
                    message: ToLeader::Learned { .. } | ToLeader::Sealed(_), ..
                }) => {
                    let Summary { last, commit, .. } = self.replica.summary();
                    if std::mem::replace(&mut self.lsn, last.0) != last.0 && last == commit {
                        self.session = SessionId::default();
                        self.next.insert(COLOR, self.replica.stable(COLOR).counter());
                    }
                }
                Output::Persist(_) | Output::Answer { .. } => {}
                other => self.unanswered.push(other.clone()),
            }
        }
        out
    }
}

fn color_of(token: Token) -> Color {
    if token.seq % 4 == 3 { WIDE } else { COLOR }
}

/// Passes each step to `inspect`. The checkpoints of earlier walks serve as the snapshots of donors.
fn walk(seeds: u64, mut inspect: impl FnMut(&Replica, Vec<Output>)) {
    let mut snapshots = Vec::new();
    for seed in 0..seeds {
        let (replica, _) = Replica::restore(ME, SHARD, Recovered::default()).unwrap();
        let mut walk = Walk {
            replica,
            seed,
            now: Time::default(),
            epoch: 1,
            writes: 0,
            lsn: 0,
            next: BTreeMap::new(),
            session: SessionId::default(),
            seqs: (0, 0),
            snapshots,
            unanswered: Vec::new(),
        };
        walk.step(Input::Leader(LeaderEnvelope { leader: leader(1), message: ToMember::Seal }));
        walk.step(Input::Durable { upto: 1 });
        for _ in 0..1000 {
            if let Some(input) = walk.input() {
                let out = walk.step(input);
                inspect(&walk.replica, out);
            }
        }
        snapshots = walk.snapshots;
    }
}

#[test]
fn no_input_makes_a_replica_invalid() {
    let mut reached = BTreeSet::new();
    walk(300, |replica, out| {
        reached.extend(replica.is_waiting_for_records().then_some("pull"));
        reached.extend(out.iter().filter_map(|output| match output {
            Output::Persist(Persist::Copy { .. }) => Some("copy"),
            Output::Persist(Persist::Repair { .. }) => Some("repair"),
            Output::Persist(Persist::Truncate { .. }) => Some("truncate"),
            Output::Stopped(_) => Some("stop"),
            _ => None,
        }));
    });
    assert_eq!(reached, BTreeSet::from(["copy", "pull", "repair", "stop", "truncate"]));
}
