//! A clone: sends and resends its appends, gives them up, and moves those that were not stored to its own session.

use super::Sessions;
use super::member::Answer;
use super::state::{Append, Lane, MEMBERS, Outcome, Phase, State};
use crate::fault::Fault;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// An append reaches a member, and a refusal returns at once.
    Send {
        seq: usize,
        member: usize,
    },
    /// A member tells the client a committed number.
    Acknowledge {
        seq: usize,
        number: u8,
    },
    GiveUp {
        seq: usize,
    },
    /// The low mark reaches a member, as it would with any later append.
    LowMark {
        low: usize,
        member: usize,
    },
    Disconnect {
        member: usize,
    },
    /// Opens its own session, and appends the rest there.
    Renew,
}

impl Sessions {
    pub(super) fn client_steps(&self, state: &State, client: usize, mut offer: impl FnMut(Step)) {
        let appends = &state.clients[client][..self.bounds.appends[client]];
        let open = || (0..appends.len()).filter(|seq| appends[*seq].outcome == Outcome::Open);
        let low = open().next().unwrap_or(appends.len());
        for (member, known) in state.members.iter().enumerate() {
            for seq in open() {
                offer(Step::Send { seq, member });
                // A connection keeps the order.
                if appends[seq].lanes[member] == Lane::Unsent {
                    break;
                }
            }
            let is_open = known.accepted > 0 && matches!(known.phase, Phase::Open | Phase::Closing);
            if self.bounds.low_marks && low > 0 && is_open {
                offer(Step::LowMark { low, member });
            }
            if state.disconnects < self.bounds.disconnects {
                offer(Step::Disconnect { member });
            }
        }
        for seq in open() {
            offer(Step::GiveUp { seq });
            let is_sender = state.members.iter().any(|member| member.slots[seq].senders.has(client));
            if let Some(number) = state.committed_number(seq)
                && (is_sender || self.has(Fault::NumberToAnyConnection))
            {
                offer(Step::Acknowledge { seq, number });
            }
        }
        if low == appends.len() || self.has(Fault::RenewedEarly) {
            offer(Step::Renew);
        }
    }

    pub(super) fn step_client(&self, state: &mut State, client: usize, step: Step) {
        match step {
            Step::Send { seq, member } => {
                let answer = self.on_append(state, member, client, seq);
                self.on_answer(&mut state.clients[client][seq], member, answer);
            }
            Step::Acknowledge { seq, number } => state.clients[client][seq].finish(Outcome::Acknowledged(number)),
            Step::GiveUp { seq } => state.clients[client][seq].finish(Outcome::Unknown),
            Step::LowMark { low, member } => {
                for slot in &mut state.members[member].slots[..low] {
                    self.forget(slot, client);
                }
            }
            Step::Disconnect { member } => {
                state.disconnects += 1;
                state.disconnect(client, member);
            }
            Step::Renew => self.renew(&mut state.clients[client]),
        }
    }

    fn on_answer(&self, append: &mut Append, member: usize, answer: Answer) {
        if answer == Answer::Accepted {
            append.lanes[member] = Lane::Waiting;
            return;
        }
        append.sent_earlier |= append.lanes[member] == Lane::Waiting;
        append.lanes[member] = Lane::Refused;
        let all_refuse = append.lanes == [Lane::Refused; MEMBERS] || self.has(Fault::ExpiredByOne);
        let is_sent_once = !append.sent_earlier || self.has(Fault::ExpiredAfterResend);
        if answer == Answer::NotStored || (answer == Answer::Expired && all_refuse && is_sent_once) {
            append.finish(Outcome::NotStored);
        }
    }

    fn renew(&self, appends: &mut [Append]) {
        let mut is_overtaken = false;
        for append in appends.iter_mut().rev() {
            match append.outcome {
                Outcome::NotStored if is_overtaken => append.finish(Outcome::Overtaken),
                Outcome::NotStored => append.finish(Outcome::Moved),
                Outcome::Acknowledged(_) => is_overtaken |= !self.has(Fault::MovedBehindCommitted),
                Outcome::Unknown => is_overtaken |= !self.has(Fault::MovedBehindUnknown),
                Outcome::Open | Outcome::Moved | Outcome::Overtaken => {}
            }
        }
    }
}
