//! Planted bugs that say something in a member's place.

use std::sync::Arc;

use flexlog_engine::Message;
use flexlog_protocol::api::{Answer, AppendRequest, Request};
use flexlog_protocol::media::{LogStore, Query, Room};
use flexlog_protocol::peer::{LeaderEnvelope, NodeMessage, PeerMessage, ToLeader, ToMember};
use flexlog_protocol::refill::RefillStore;
use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::{Body, Color, Note, Record, SeqNum};
use flexlog_replica::{ConnId, CopyPurpose, Input};

use crate::bug::Bug;
use crate::forged;
use crate::invariants::Checked;
use crate::machine::replica_id;
use crate::store::read_one;
use crate::world::World;

impl World {
    /// What a member is told in the place of this, if anything.
    pub(crate) fn told_wrongly(&self, at: usize, input: Input) -> Option<Input> {
        let Some(bug) = self.config.bug else { return Some(input) };
        let member = self.member(at)?;
        match (bug, input) {
            (Bug::RottenBytesShown, Input::Fetched { fetch, result: Err(damage) }) => {
                Some(Input::Fetched { fetch, result: Ok(vec![(damage.number, Record::new("as it is").ok()?)]) })
            }
            (Bug::FenceCoversLaterWrites, Input::Durable { upto }) => {
                Some(Input::Durable { upto: upto + member.observed().written - member.observed().covered })
            }
            (Bug::FullWhileFreeingSpace, Input::Room(Room::Soon)) => Some(Input::Room(Room::None)),
            (Bug::StopsWithAnotherStore, _) if self.has_broken_store() && member.store_failure.is_none() => {
                Some(Input::StoreFailed("another member's store has failed".to_owned()))
            }
            (Bug::RefillCompletesColor, Input::Refilled { copy, mut missing }) => {
                let whole = |color| [(color, SeqNum::MIN, SeqNum::MAX)];
                missing.retain(|(color, ..)| member.store().missing(&whole(*color)) == whole(*color));
                Some(Input::Refilled { copy, missing })
            }
            (Bug::RetryMatchedByToken, Input::Append { from, mut request }) => {
                for append in &mut Arc::make_mut(&mut request).appends {
                    if let Some(written) = self.history.ledgers[at].written(append.token()) {
                        *append = Arc::clone(&written.append);
                    }
                }
                Some(Input::Append { from, request })
            }
            (Bug::CompareTimesDropped, Input::Leader(LeaderEnvelope { message: ToMember::CompareTimes, .. })) => None,
            (Bug::RotNotLookedFor, Input::Damaged { .. }) => None,
            (Bug::EarlyDamageForgotten, Input::Damaged { .. }) if !member.replica().is_led() => None,
            (_, input) => Some(input),
        }
    }

    /// Has a member take what it refused behind another append of the same color, as if it had asked for it.
    pub(crate) fn takes_behind_refused(&mut self, at: usize, request: &AppendRequest, answers: &[(ConnId, Answer)]) {
        let refused = |(_, answer): &(ConnId, Answer)| match answer {
            Answer::AppendRefused { token, why, .. } if why.is_retryable() => Some(*token),
            _ => None,
        };
        let refused: Vec<_> = answers.iter().filter_map(refused).collect();
        let refused: Vec<_> = request.appends.iter().filter(|append| refused.contains(&append.token())).collect();
        let Some(member) = self.machines[at].up_mut() else { return };
        let Some(leader) = member.follows else { return };
        for (nth, append) in refused.iter().enumerate() {
            if refused[..nth].iter().any(|first| first.color() == append.color()) {
                let (token, from) = (append.token(), replica_id(at));
                let complete = Input::Leader(LeaderEnvelope { leader, message: ToMember::Complete { token, from } });
                let pulled = Input::Peer { from, message: PeerMessage::Pulled(Arc::clone(append)) };
                member.engine.step(self.now, Message::Member(0, complete));
                // It has asked itself.
                member.engine.step(self.now, Message::Member(0, pulled));
            }
        }
    }

    /// What the planted faults answer in a member's place.
    pub(crate) fn answered_wrongly(&self, at: usize, request: &Request) -> Option<Answer> {
        match *request {
            Request::Read { id, color, number, .. } if self.is_bug(Bug::UncommittedRead) => {
                let record = read_one(self.member(at)?.store(), color, number).ok()??;
                Some(Answer::Record { id, number, record, is_committed: false })
            }
            Request::OpenSession { id, nonce, .. } if self.is_bug(Bug::SessionToldEarly) => {
                let mut log = self.history.ledgers[at].log.iter();
                let entry = log.rfind(|entry| matches!(entry.body, Body::OpenSession { nonce: of } if of == nonce))?;
                let session = flexlog_protocol::SessionId { epoch: entry.epoch, lsn: entry.lsn };
                Some(Answer::SessionOpened { id, session })
            }
            Request::ReadNext { id, color, tag: Some(ref tag), from, .. } if self.is_bug(Bug::VoidShownByTag) => {
                let (store, stable, mut found) = (self.member(at)?.store(), self.stable(at, color), Vec::new());
                store.read_through(Query::new(color, from..stable).with_tag(Some(tag)).limit(1, 1), &mut found).ok()?;
                let (number, record) = found.into_iter().next()?;
                Some(Answer::Record { id, number, record, is_committed: false })
            }
            Request::ReadNext { id, color, tag: None, from, .. } if self.is_bug(Bug::PassesWhatWaits) => {
                let (truth, stable) = (self.history.colors.get(&color)?, self.stable(at, color));
                let number = truth.records.range(from..).next().map(|(number, _)| *number).filter(|n| *n < stable)?;
                let record = self.history.record(color, number)?.clone();
                (!truth.is_trimmed(self.history.home(at), from)).then_some(Answer::Record {
                    id,
                    number,
                    record,
                    is_committed: false,
                })
            }
            Request::Note { id, note: Note::Decide { commit, .. }, .. } if self.is_bug(Bug::DecidedAsWished) => {
                Some(Answer::Noted { id, commit })
            }
            Request::Tail { id, color } if self.is_bug(Bug::LocalTail) => {
                Some(Answer::Tail { id, tail: self.stable(at, color), is_committed: false })
            }
            _ => None,
        }
    }

    /// Changes what a replica is sent of another one's records and state.
    pub(crate) fn forge_copy(&self, at: usize, message: &mut NodeMessage) {
        let NodeMessage::Peer { message, .. } = message else { return };
        match (self.config.bug, message) {
            (Some(Bug::MendsWithOtherBytes), PeerMessage::Copied { copy, records, .. }) => {
                if let (CopyPurpose::Repair, Ok(other)) = (CopyPurpose::of(*copy), Record::new("another")) {
                    records.iter_mut().for_each(|(_, record)| *record = other.clone());
                }
            }
            (Some(Bug::LearnerLosesLasts), PeerMessage::CopyState { piece, .. }) => {
                *piece = forged::without_lasts(piece);
            }
            (Some(Bug::LearnerLosesRemovals), PeerMessage::CopyState { piece, .. }) => {
                *piece = forged::without_removals(piece);
            }
            (Some(Bug::LastsNotTakenBack), PeerMessage::CopyState { same, piece, whole: true, .. }) => {
                *piece = forged::with_lasts(piece, &self.history.ledgers[at].lasts_above(*same));
            }
            _ => {}
        }
    }

    /// Tells a member's store the trims that its replica keeps from it.
    pub(crate) fn trims_in_spite_of_snapshots(&mut self, at: usize) {
        let is_planted = self.is_bug(Bug::TrimsNotDeferred);
        let Some(member) = self.machines[at].up_mut().filter(|_| is_planted) else { return };
        let replica = member.replica();
        let trims: Vec<_> =
            replica.colors_from(Color(0)).filter_map(|color| Some((color, replica.trim_point(color)?))).collect();
        trims.into_iter().for_each(|(color, upto)| member.observed_mut().store.trim(color, upto));
    }

    /// Has members hear that a color is closed when it begins to close.
    pub(crate) fn close_at_once(&self, message: &mut ToMember) {
        let (ToMember::Entries { entries, .. }, true) = (message, self.is_bug(Bug::ClosesWithoutDraining)) else {
            return;
        };
        for entry in entries {
            if let Body::Command(Command::Enter(change @ PhaseChange { phase: Phase::Closing, .. })) = entry.body {
                Arc::make_mut(entry).body =
                    Body::Command(Command::Enter(PhaseChange { phase: Phase::Closed, ..change }));
            }
        }
    }

    /// Has a leader hear that an imported append is to follow on whatever its shard has.
    pub(crate) fn unchain(&mut self, shard: usize, message: &mut ToLeader) {
        if let (ToLeader::Placed { color, placement, .. }, true) = (message, self.is_bug(Bug::ImportsWithoutChain)) {
            let part = self.history.color(*color).parts_of.get(&shard);
            placement.after = part.and_then(|part| part.end).unwrap_or_default();
        }
    }

    /// Every member reports what it has numbered last once more.
    pub(crate) fn report_again(&mut self) -> Checked {
        let Some(leader) = self.metadata.holders[self.shape.shards[0].place] else { return Ok(()) };
        for at in self.shape.shards[0].replicas.clone() {
            let Some(written) = self.history.ledgers[at].staged.values().next_back() else { continue };
            let message = ToLeader::Persisted(vec![written.staged()]);
            self.send_to_leader(at, LeaderEnvelope { leader, message })?;
        }
        Ok(())
    }
}
