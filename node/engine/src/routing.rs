//! Drives the members: passes each output of a replica to the part that executes it, and handles failed stores.

use std::mem;
use std::sync::Arc;

use flexlog_protocol::api::{Answer, Failure};
use flexlog_protocol::media::{LogStore, Room, StoreError};
use flexlog_protocol::peer::PeerMessage;
use flexlog_replica::{ConnId, Input, Output, Persist};

use crate::members::{Outcome, discard};
use crate::position::PositionCores;
use crate::router::Router;
use crate::{Engine, Member, OWN, SlowRead};

impl<S: LogStore> Engine<S> {
    /// Applies `act` to each member. An error fails that member's store.
    #[inline]
    pub(crate) fn each_member(&mut self, act: impl Fn(&mut Member<S>, &mut Router) -> Result<(), StoreError>) {
        for index in 0..self.members.len() {
            let result = act(&mut self.members[index], &mut self.router);
            self.check(index, result);
        }
    }

    /// Applies `act` to each member, and routes its replica's outputs if it returns true.
    #[inline]
    pub(crate) fn each_replica(&mut self, act: impl Fn(&mut Member<S>, &mut Vec<Output>) -> bool) {
        for index in 0..self.members.len() {
            if act(&mut self.members[index], &mut self.member_out) {
                self.route_member(index);
            }
        }
    }

    pub(crate) fn route_member(&mut self, index: usize) {
        let member = &mut self.members[index];
        if let Some(recorder) = &mut member.recorder {
            member.replica.record_history(recorder);
        }
        let from = member.id;
        let mut outputs = mem::take(&mut self.member_out);
        for output in outputs.drain(..) {
            match output {
                Output::Persist(write) => self.write(index, &write),
                Output::Journal(write) => match self.members[index].store.journal() {
                    Some(journal) => journal.write_journal(write),
                    None => self.fail(
                        index,
                        "its tags are in a journal, which this store cannot write: give it its SSD folder",
                    ),
                },
                Output::ReadPages(pages) => {
                    let reader = self.members[index].store.journal().map(|journal| journal.pages());
                    self.router.reads.extend(reader.map(|reader| SlowRead::of_pages(index, reader, pages)));
                }
                Output::PageDamaged(why) => {
                    tracing::error!(replica = %from, why, "a page of tags is damaged: see `flexlog status`");
                }
                Output::Fetch(fetch) => self.reads.fetch(&self.members[index], fetch, &mut self.router),
                Output::Scan(fetch) => self.reads.scan(&self.members[index], fetch, &mut self.router),
                Output::Summarize { query, fallback } => {
                    self.reads.summarize(&self.members[index], query, *fallback, &mut self.router);
                }
                Output::FetchStaged { token, to } => {
                    let message = match self.members[index].store.read_staged(token) {
                        Ok(Some(append)) => PeerMessage::Pulled(Arc::new(append)),
                        Ok(None) => PeerMessage::NotHere { token },
                        Err(error) => {
                            tracing::error!(%error, %token, "cannot read a staged record");
                            PeerMessage::NotHere { token }
                        }
                    };
                    self.router.send_to_peer(from, to, message);
                }
                Output::StartRefill { donor, copy, upto, ranges } => {
                    self.members[index].start_refill(donor, copy, upto, ranges)
                }
                Output::Refill { from, copy, message } => {
                    let result = self.members[index].on_refill(self.now, from, copy, message, &mut self.router);
                    self.check(index, result);
                }
                Output::Void { .. } => discard(&mut self.members[index].store, output),
                Output::Trim { .. } | Output::TrimTag { .. } | Output::Remove { .. } | Output::DropStaged(_) => {
                    if let Output::Trim { color, .. } | Output::TrimTag { color, .. } = output {
                        self.growth.on_trimmed(color);
                    }
                    discard(&mut self.members[index].store, output);
                    self.members[index].checkpoint_blocked = false;
                }
                Output::ToLeader(message) => {
                    let held = self.cores.as_ref().and_then(PositionCores::incarnation);
                    self.router.send_to_leader(index, held, message);
                }
                Output::ToPeer { to, message } => self.router.send_to_peer(from, to, message),
                Output::Answer { to, answer } => self.answer_from(index, to, answer),
                Output::Damaged(damage) => {
                    // Only a narrow color's range is known to have no gaps.
                    let numbers = damage.end.to_raw() - damage.number.to_raw();
                    let records = if damage.color.is_wide() { 1 } else { numbers };
                    self.members[index].damaged += records;
                    tracing::warn!(
                        replica = %from, why = damage.why, records,
                        "found a damaged record; fetching it from another replica"
                    );
                }
                Output::Lost(damage) => {
                    self.members[index].lost += 1;
                    tracing::error!(
                        replica = %from, why = damage.why, "no replica has an intact copy of this record; restore it from a backup"
                    );
                }
                Output::Stopped(why) => {
                    tracing::error!(replica = %from, why, "a replica stopped");
                    self.members[index].failed.get_or_insert(why);
                }
            }
        }
        self.member_out = outputs;
    }

    /// Buffers a member's answer. After `NotReady` a client tries the next member, which may have the same address.
    fn answer_from(&mut self, index: usize, to: ConnId, answer: Answer) {
        let is_not_ready = matches!(answer, Answer::Failed { why: Failure::NotReady(_), .. });
        if is_not_ready && to != OWN && self.members.len() > 1 && index == self.reader_of(to) {
            self.answers.next_readers.insert(to, index + 1);
        }
        let appends = match &answer {
            Answer::Appended(new) if index == 0 => {
                new.runs.iter().map(|run| self.members[0].replica.appends_in(run)).sum()
            }
            _ => 0,
        };
        if self.answers.push(to, answer, &mut self.router) {
            self.counts.answered += appends;
        }
    }

    fn write(&mut self, index: usize, write: &Persist) {
        let is_counted = index == self.reader_of(OWN);
        if is_counted && let Persist::Entry(entry) = write {
            self.growth.on_entry(entry);
        }
        let member = &mut self.members[index];
        member.written += 1;
        if member.failed.is_some() {
            return;
        }
        match (member.write(write, self.intake.announced(), &mut self.router), write) {
            (Ok(Outcome::Submitted), _) => {
                if is_counted && !member.replica.is_learning() {
                    self.counts.add(write, &member.replica);
                }
                // All members stage the same appends, so only the first one counts them.
                if let (0, Persist::Stage(append)) = (index, write) {
                    self.growth.on_staged(append);
                }
            }
            (Ok(Outcome::Refused), Persist::Stage(append)) => {
                // The replica derives the reason from this. The store may have less space than it assumed before.
                let room = member.store.room().min(Room::Soon);
                member.refusing.refused(append);
                self.intake.announce(room, &mut self.members, &mut self.router);
                self.router.tell_member(index, Input::StageRefused(append.token()));
            }
            (Ok(Outcome::Refused), _) => {}
            (Err(error), _) => self.fail(index, &error.to_string()),
        }
    }

    #[inline]
    fn check(&mut self, index: usize, result: Result<(), StoreError>) {
        if let Err(error) = result {
            self.fail(index, &error.to_string());
        }
    }

    fn fail(&mut self, index: usize, why: &str) {
        let member = &mut self.members[index];
        if member.failed.is_some() {
            return;
        }
        let (now, replica) = (self.now, member.id);
        tracing::error!(%replica, why, "a store failed");
        member.failed = Some(why.to_owned());
        self.router.tell_member(index, Input::StoreFailed(why.to_owned()));
        self.with_cores(|cores, router| cores.on_store_failed(now, replica, router));
        if !self.is_stuck() {
            self.router.tell_member(index, Input::LeftOut);
        }
    }
}
