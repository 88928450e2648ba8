//! Demands that a restarted or blank replica joins its view while the load goes on, although its copy is slow.
//!
//! The load is that of a queue's worker: whatever it appends in one round is void, trimmed or removed in the next. So
//! the entries after the learner's snapshot name records that the members no longer need.

use flexlog_protocol::media::{LogStore, Room};
use flexlog_protocol::peer::{NodeMessage, ToLeader};
use flexlog_protocol::{Color, Condition, Note, Record, SeqNum};
use flexlog_sequencer::ShardLeader;
use flexlog_tree_config::StoreState;

use crate::client::{Client, nth_tag};
use crate::finale::JOIN_MICROS;
use crate::invariants::{Checked, liveness};
use crate::ledger::Ledger;
use crate::machine::replica_id;
use crate::readers::Reader;
use crate::releases::CONN;
use crate::world::{Action, Owner, World};

/// The rounds after the first copy. Together they exceed a leader's longest backoff, and then many copies.
const ROUNDS: usize = 120;
/// The limit for a learner that needs no second copy: ten seconds, since a small area pauses after each segment.
const FIRST_COPY_ROUNDS: usize = 600;
/// The rounds for which the end of each copy is delayed.
const COPY_ROUNDS: usize = 4;
/// The steps of the clock in a round with a learner. A donor sends one chunk of its state in each.
const STEPS: usize = 8;
const STEP_MICROS: u64 = 2_000;

/// How the worker disposes of its records.
#[derive(Clone, Copy, Debug)]
enum Disposal {
    TrimColor,
    TrimTag,
    Remove,
}

struct Queue {
    shard: usize,
    color: Color,
    disposals: &'static [Disposal],
    worker: usize,
    trimmer: usize,
}

impl World {
    /// Adds a client that acts only when told, and has it ask for a session.
    pub(crate) fn add_worker(&mut self, shard: usize) -> usize {
        let at = self.clients.len();
        self.clients.push(Client::led(shard));
        self.resend(at);
        at
    }

    /// Has a worker send its open appends, or ask for a session.
    pub(crate) fn resend(&mut self, worker: usize) {
        if self.clients[worker].conn.is_none() {
            self.connect(Owner::Client(worker));
        }
        let (mut outside, clients, ..) = self.users();
        clients[worker].want_session(&mut outside);
        self.client_acts(worker, true);
    }

    /// Has a worker open an append with one tagged record of `bytes`.
    pub(crate) fn open_append(&mut self, worker: usize, color: Color, condition: Option<Condition>, bytes: usize) {
        let payload: Vec<u8> = (0..bytes).map(|_| self.chooser.draw() as u8).collect();
        let records = Vec::from_iter(Record::with_tags(payload, Vec::from_iter(nth_tag(0))));
        let (mut outside, clients, ..) = self.users();
        clients[worker].open_append(color, condition, records, &mut outside);
    }

    /// Has a worker append ten records of `bytes`. With 2,400 bytes they fill three small segments.
    pub(crate) fn fill_segments(&mut self, worker: usize, color: Color, bytes: usize) -> Checked {
        for _ in 0..10 {
            self.open_append(worker, color, None, bytes);
            self.resend(worker);
            self.rest()?;
            self.wait(10_000)?;
        }
        Ok(())
    }

    /// In a run with many files, appends so much that the earlier records move to the SSD.
    pub(crate) fn move_records(&mut self, shard: usize, color: Color) -> Checked {
        if self.kind.many_files {
            let worker = self.add_worker(shard);
            self.resolve()?;
            self.fill_segments(worker, color, 2400)?;
        }
        self.resolve()
    }

    /// A replica leaves with a full store. The others trim all and take new records, and it must join without more space.
    pub(crate) fn join_when_full(&mut self) -> Checked {
        let at = self.chooser.index(self.machines.len());
        let shard = self.history.home(at);
        let of = self.shape.shards[shard].clone();
        let is_intact = self.history.ledgers_of(shard).all(|ledger| ledger.rot.is_none());
        if of.replicas.len() <= of.min_view as usize || !is_intact {
            return Ok(());
        }
        self.record(|| format!("replica {at} fills up and leaves"));
        let color = self.chooser.pick(&of.colors);
        let worker = self.add_worker(shard);
        self.resolve()?;
        for _ in 0..ROUNDS {
            if self.member(at).is_some_and(|member| member.store().room() == Room::Enough)
                && !self.clients[worker].waits()
            {
                self.open_append(worker, color, None, 2000);
                self.resend(worker);
                self.wait(STEP_MICROS)?;
            }
        }
        self.loses(at)?;
        self.go_on_without(&[at])?;
        self.trim_everything();
        self.rest()?;
        self.wait(JOIN_MICROS)?;
        self.fill_segments(worker, color, 600)?;
        self.machines[at].down_until = 0;
        self.go_on_without(&[])
    }

    /// Takes a replica out of its view, if its shard can spare one, and has it join again.
    pub(crate) fn join_under_load(&mut self) -> Checked {
        use Disposal::{Remove, TrimColor, TrimTag};
        let at = self.chooser.index(self.machines.len());
        let shard = self.history.home(at);
        let of = self.shape.shards[shard].clone();
        let is_intact = self.history.ledgers_of(shard).all(|ledger| ledger.rot.is_none());
        // A donor that is short of space may give up what the learner needs.
        let has_space = self.storage.has_ssd && self.storage.ssd_limit.is_none() || self.config.scenario.is_some();
        // A new leader starts the copy again, and short epochs would bring one every few rounds.
        let keeps_leader = self.kind.numbers_per_epoch == SeqNum::MAX_COUNT;
        if of.replicas.len() <= of.min_view as usize || !(is_intact && has_space && keeps_leader) {
            return Ok(());
        }
        self.record(|| format!("replica {at} leaves, and will join under load"));
        self.write_slowly()?;
        self.loses(at)?;
        self.go_on_without(&[at])?;
        if self.chooser.one_in(2) {
            self.machines[at].lose_media(false, self.storage);
            self.machines[at].down_until = u64::MAX;
            self.metadata.stores[at] = StoreState::Fresh;
            self.history.ledgers[at] = Ledger::default();
        }
        let queue = Queue {
            shard,
            color: self.chooser.pick(&of.colors),
            disposals: self.chooser.pick(&[&[TrimColor][..], &[TrimTag], &[Remove], &[TrimColor, TrimTag, Remove]]),
            worker: self.add_worker(shard),
            trimmer: self.auditor(),
        };
        self.rest()?;
        self.work_on(&queue)?;
        self.machines[at].down_until = 0;
        self.held.push(Box::new(move |world, action| world.ends_copy(at, action)));
        self.await_join(at, &queue)?;
        self.held.pop();
        self.counts.joined_under_load += 1;
        Ok(())
    }

    fn await_join(&mut self, at: usize, queue: &Queue) -> Checked {
        let (mut delayed, mut first_copy_end) = (0, 0);
        for round in 0..FIRST_COPY_ROUNDS {
            // The backlog grows during the first copy, and a small area pauses as often while it takes that.
            let backlog = if self.kind.small_areas { first_copy_end } else { 0 };
            if delayed == 0 {
                first_copy_end = round;
            } else if round >= first_copy_end + backlog + ROUNDS && delayed > COPY_ROUNDS {
                break;
            }
            self.work_on(queue)?;
            let end = self.net.streams().map(Action::Deliver).find(|action| self.ends_copy(at, *action));
            if let Some(end) = end {
                delayed += 1;
                if delayed % COPY_ROUNDS == 0 {
                    self.act(end)?;
                    self.rest()?;
                }
            }
            if self.history.of(at).view.contains(&at) {
                return Ok(());
            }
            if self.leader(queue.shard).is_some_and(|leader| leader.status().learner.is_some()) {
                (0..STEPS).try_for_each(|_| self.wait(STEP_MICROS))?;
                // A probation takes seconds, however few records arrive.
                if self.leader(queue.shard).is_some_and(ShardLeader::has_learner_on_probation) {
                    self.wait(JOIN_MICROS)?;
                }
            } else {
                self.wait(JOIN_MICROS)?;
            }
        }
        let copies = delayed / COPY_ROUNDS;
        Err(liveness::stuck(format!("replica {at} does not join during {:?}, after {copies} copies", queue.disposals)))
    }

    pub(crate) fn ends_copy(&self, at: usize, action: Action) -> bool {
        let Some(NodeMessage::ToLeader { from, message, .. }) = self.next_message(action) else { return false };
        *from == replica_id(at) && matches!(message.message, ToLeader::Learned { .. })
    }

    /// One round: disposes of the earlier records, and appends a new one and a void one.
    fn work_on(&mut self, queue: &Queue) -> Checked {
        let &Queue { shard, color, worker, trimmer, .. } = queue;
        if self.readers[trimmer].conn.is_none() {
            self.connect(Owner::Reader(trimmer));
        }
        let member = self.chooser.pick(&self.history.shards[shard].view);
        let last = self.history.color(color).records.keys().next_back().copied();
        match (self.chooser.pick(queue.disposals), last.zip(nth_tag(0))) {
            (Disposal::TrimTag, Some((upto, tag))) if !color.is_wide() => {
                self.readers[trimmer].notes.want(Note::TrimTag { color, tag, upto, forget: false }, shard);
                self.reader(trimmer, Reader::notes_on);
            }
            (Disposal::Remove, _) => {
                if let Some(request) = self.draw_removal(member, color, 1) {
                    self.at_member(member, |engine| engine.request(CONN, request))?;
                }
            }
            _ => self.reader(trimmer, |reader, outside| reader.ask_of(member, color, true, outside)),
        }
        if !self.clients[worker].waits() {
            self.open_append(worker, color, None, 24);
            self.open_append(worker, color, Some(Condition::Tail(SeqNum::MIN)), 24);
        }
        self.resend(worker);
        self.rest()
    }
}
