//! Decides when acknowledgements and commits are piggybacked on the next message, which saves a third of an append's
//! messages.
//!
//! Neither is on the path to an append's answer, but readers wait for them. So they are delayed only while appends
//! arrive in quick succession and the leader and members have recently exchanged nothing else. A waiting reader causes
//! a tail query, which the leader and every member see. To the cores this is just network delay, so safety does not
//! depend on it.

use flexlog_protocol::peer::{NodeMessage, ToLeader, ToMember};
use flexlog_protocol::transfer::Command;
use flexlog_protocol::{Body, Entry, Time};

/// The longest that a message waits for another one, in microseconds.
pub(crate) const MAX_DELAY_MICROS: u64 = 5_000;
/// Entries further apart than this are not worth waiting for, in microseconds.
const CLOSE_MICROS: u64 = 2_000;
/// Readers query the tail while entries are at most this far apart, in microseconds. It exceeds [`CLOSE_MICROS`],
/// because another process may see the same entries closer together.
const ASK_MICROS: u64 = 20_000;
/// How long nothing is delayed after any message other than a plain append, in microseconds.
const PROMPT_MICROS: u64 = 100_000;

/// Tracks recent traffic to decide whether a message may be delayed.
#[derive(Default)]
pub(crate) struct Piggyback {
    last_entries: Time,
    /// The latest entries closely followed the previous ones.
    is_busy: bool,
    prompt_until: Time,
    /// Until then a tail query keeps the leader and all members prompt. Other messages reach only some of them.
    queried_until: Time,
}

impl Piggyback {
    /// Observes a message that this process sends or receives. Returns whether readers must query the tail now to keep
    /// their commits from being delayed.
    pub(crate) fn observe(&mut self, now: Time, message: &NodeMessage) -> bool {
        let is_plain = match message {
            NodeMessage::ToLeader { message, .. } => {
                matches!(message.message, ToLeader::Persisted(_) | ToLeader::Acked(_) | ToLeader::Offer(_))
            }
            NodeMessage::ToMember { message, .. } => match &message.message {
                ToMember::Entries { entries, .. } if entries.is_empty() => true,
                ToMember::Entries { entries, .. } if entries.iter().all(|entry| is_plain(entry)) => {
                    // A leader sends the same entries to each member, at the same time.
                    if now <= self.last_entries {
                        return false;
                    }
                    let previous = std::mem::replace(&mut self.last_entries, now);
                    self.is_busy = now <= previous.after(CLOSE_MICROS);
                    return now <= previous.after(ASK_MICROS) && self.queried_until <= now.after(PROMPT_MICROS / 2);
                }
                other => matches!(other, ToMember::Notice(_)),
            },
            NodeMessage::Peer { .. } | NodeMessage::Up { .. } | NodeMessage::Down { .. } => true,
        };
        if !is_plain {
            self.prompt_until = now.after(PROMPT_MICROS);
        }
        if is_tail_query(message) {
            self.queried_until = self.prompt_until;
        }
        false
    }

    /// Whether a reader at some member has recently waited for a commit.
    pub(crate) fn has_readers(&self, now: Time) -> bool {
        now < self.queried_until
    }

    /// Whether these messages to one peer may wait for the next message.
    pub(crate) fn may_wait(&self, now: Time, messages: &[NodeMessage]) -> bool {
        self.is_busy && self.prompt_until <= now && messages.iter().all(is_acknowledgement_or_commit)
    }
}

/// Whether only local readers wait for an entry's commit. Readers of a wide color may be at another shard.
fn is_plain(entry: &Entry) -> bool {
    match &entry.body {
        Body::Assign(runs) => runs.iter().all(|run| !run.color.is_wide()),
        body => matches!(body, Body::Command(Command::Clock(_))),
    }
}

fn is_tail_query(message: &NodeMessage) -> bool {
    match message {
        NodeMessage::ToLeader { message, .. } => matches!(message.message, ToLeader::TailAsk { .. }),
        NodeMessage::ToMember { message, .. } => matches!(message.message, ToMember::Confirm { .. }),
        _ => false,
    }
}

/// Whether the leader cannot commit before this message has arrived.
pub(crate) fn precedes_commit(message: &NodeMessage) -> bool {
    match message {
        NodeMessage::ToLeader { message, .. } => matches!(message.message, ToLeader::Acked(_)),
        NodeMessage::ToMember { message, .. } => {
            matches!(&message.message, ToMember::Entries { entries, .. } if !entries.is_empty())
        }
        _ => false,
    }
}

fn is_acknowledgement_or_commit(message: &NodeMessage) -> bool {
    match message {
        NodeMessage::ToLeader { message, .. } => matches!(message.message, ToLeader::Acked(_)),
        NodeMessage::ToMember { message, .. } => {
            matches!(&message.message, ToMember::Entries { entries, .. } if entries.is_empty())
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flexlog_protocol::peer::LeaderEnvelope;
    use flexlog_protocol::{
        Assign, Color, Epoch, Incarnation, Lsn, Position, ReplicaId, SeqNum, SessionId, ShardId, Token,
    };

    use super::*;

    const LEADER: Incarnation = Incarnation { position: Position(0), epoch: Epoch(1), uuid: uuid::Uuid::nil() };
    const SHARD: ShardId = ShardId(1);
    const NARROW: Color = Color(1);
    const WIDE: Color = Color(1 << 63 | 1);

    fn to_leader(message: ToLeader) -> NodeMessage {
        NodeMessage::ToLeader { shard: SHARD, from: ReplicaId(1), message: LeaderEnvelope { leader: LEADER, message } }
    }

    fn to_member(message: ToMember) -> NodeMessage {
        NodeMessage::ToMember { shard: SHARD, to: ReplicaId(1), message: LeaderEnvelope { leader: LEADER, message } }
    }

    fn entries(body: Option<Body>) -> NodeMessage {
        let entries = body.into_iter().map(|body| Arc::new(Entry { lsn: Lsn(2), epoch: Epoch(1), body })).collect();
        to_member(ToMember::Entries { entries, commit: Lsn(1) })
    }

    fn numbers(color: Color) -> NodeMessage {
        let token = Token { shard: SHARD, session: SessionId::default(), seq: 1 };
        entries(Some(Body::Assign(vec![Assign::one(token, color, SeqNum::MIN, 1)])))
    }

    /// Observes two entries in quick succession, the second at `now`. Returns whether readers must query the tail.
    fn busy(piggyback: &mut Piggyback, now: Time) -> bool {
        piggyback.observe(Time(now.0 - CLOSE_MICROS), &numbers(NARROW));
        piggyback.observe(now, &numbers(NARROW))
    }

    #[test]
    fn only_acknowledgements_and_commits_wait_and_only_between_close_appends() {
        let mut piggyback = Piggyback::default();
        let now = Time(1_000_000);
        let acked = to_leader(ToLeader::Acked(Lsn(1)));
        let commit = entries(None);
        let both = [acked.clone(), commit];
        (0..3).for_each(|_| assert!(!piggyback.observe(Time(50_000), &numbers(NARROW))));
        assert!(!piggyback.may_wait(Time(50_000), &both), "one entry for three members");
        busy(&mut piggyback, now);
        both.iter().for_each(|message| assert!(!piggyback.observe(now, message)));
        assert!(piggyback.may_wait(now, &both));
        assert!(!piggyback.may_wait(now, &[acked, to_leader(ToLeader::Persisted(Vec::new()))]));
        assert!(!piggyback.may_wait(now, &[numbers(NARROW)]));
        let later = now.after(CLOSE_MICROS + 1);
        piggyback.observe(later, &numbers(NARROW));
        assert!(!piggyback.may_wait(later, &both));
    }

    #[test]
    fn readers_query_although_the_entries_are_not_close_here() {
        let mut piggyback = Piggyback::default();
        let asks = [100_000, 103_000, 200_000].map(|now| piggyback.observe(Time(now), &numbers(NARROW)));
        assert_eq!(asks, [false, true, false]);
    }

    #[test]
    fn other_traffic_suspends_delays_and_readers_query_before_they_resume() {
        for other in [
            to_leader(ToLeader::TailAsk { ask: 0, color: NARROW }),
            to_member(ToMember::Confirm { round: 1 }),
            entries(Some(Body::Trim { color: NARROW, upto: SeqNum::MIN })),
            numbers(WIDE),
        ] {
            let mut piggyback = Piggyback::default();
            let start = Time(1_000_000);
            piggyback.observe(start, &other);
            let asks_and_waits = [1, 3, 4].map(|quarters| {
                let now = start.after(quarters * PROMPT_MICROS / 4);
                (busy(&mut piggyback, now), piggyback.may_wait(now, &[entries(None)]))
            });
            assert_eq!(asks_and_waits, [(!is_tail_query(&other), false), (true, false), (true, true)], "{other:?}");
        }
    }
}
