//! What the cores say to clients, until it is handed over; and which clients have so much to take that nothing more is read
//! for them.

use flexlog_protocol::api::{Answer, Appended, StagedReport, delivered_cost};
use flexlog_protocol::limits::MAX_OUTBOUND_BYTES;
use flexlog_protocol::media::LogStore;
use flexlog_replica::{ConnId, Input};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{Engine, Mark, Message};

/// A client that has more to take is full. As much again may be said to it by then.
pub const FULL_BYTES: usize = MAX_OUTBOUND_BYTES / 2;
/// What an answer takes beside its payload, about.
const ANSWER_BYTES: usize = 64;

/// What is to be handed over to one client.
#[derive(Default)]
struct Waiting {
    answers: Vec<Answer>,
    /// They become answers when they are handed over: until then other members may join in.
    staged: Vec<StagedReport>,
    bytes: usize,
}

impl Waiting {
    fn into_answers(mut self) -> Vec<Answer> {
        self.answers.extend(self.staged.iter().map(StagedReport::to_answer));
        self.answers
    }
}

#[derive(Default)]
pub(crate) struct Answers {
    waiting: FxHashMap<ConnId, Waiting>,
    full: FxHashSet<ConnId>,
}

impl Answers {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

impl<S: LogStore> Engine<S> {
    /// Puts an answer to those that wait for the same connection. Members that say the same of the same appends say it
    /// in one message.
    pub(crate) fn answer(&mut self, to: ConnId, answer: Answer) {
        if matches!(answer, Answer::Appended(_)) {
            self.trace(Mark::Answered);
        }
        let waiting = self.answers.waiting.entry(to).or_default();
        if let Answer::Appended(new) = &answer {
            let same = |old: &Appended| {
                old.settled == new.settled && old.view.number == new.view.number && old.runs == new.runs
            };
            let old = waiting.answers.iter_mut().rev().take(2).find_map(|old| match old {
                Answer::Appended(old) if same(old) => Some(old),
                _ => None,
            });
            if let Some(old) = old {
                old.members.extend_from_slice(&new.members);
                return;
            }
            if new.members.first() == self.members.first().map(|member| &member.id) {
                self.appends += new.runs.iter().map(|run| u64::from(run.tokens)).sum::<u64>();
            }
        }
        waiting.bytes += cost(&answer);
        waiting.answers.push(answer);
        if waiting.bytes > FULL_BYTES {
            self.set_full(to, true);
        }
    }

    /// As [`Engine::answer`], for a report of what is staged.
    pub(crate) fn report_staged(&mut self, to: ConnId, new: StagedReport) {
        let waiting = self.answers.waiting.entry(to).or_default();
        let same = |old: &&mut StagedReport| {
            (old.shard, old.session, old.view.number, &old.seqs) == (new.shard, new.session, new.view.number, &new.seqs)
        };
        if let Some(old) = waiting.staged.iter_mut().rev().take(2).find(same) {
            old.members.extend(new.members);
            return;
        }
        waiting.bytes += ANSWER_BYTES + size_of_val(&new.seqs[..]);
        waiting.staged.push(new);
        if waiting.bytes > FULL_BYTES {
            self.set_full(to, true);
        }
    }

    /// What to say to clients, by connection. The server hands it over, and calls [`Engine::set_full`] for each of them.
    pub fn take_answers(&mut self) -> impl Iterator<Item = (ConnId, Vec<Answer>)> + use<'_, S> {
        self.answers.waiting.drain().map(|(to, waiting)| (to, waiting.into_answers()))
    }

    /// Whether a client has more to take than it should. While it has, nothing is read for it. [`Engine::run`] comes next.
    pub fn set_full(&mut self, client: ConnId, is_full: bool) {
        let full = &mut self.answers.full;
        let is_news = if is_full { full.insert(client) } else { !full.is_empty() && full.remove(&client) };
        if is_news {
            // What was said before and is not handled yet would come after this.
            self.queue.retain(
                |message| !matches!(message, Message::Member(_, Input::Full(of) | Input::Taken(of)) if *of == client),
            );
            for at in 0..self.members.len() {
                let input = if is_full { Input::Full(client) } else { Input::Taken(client) };
                // Before anything that would have more read.
                self.queue.push_front(Message::Member(at, input));
            }
        }
    }
}

/// What an answer takes until it is sent, in bytes, about.
pub fn cost(answer: &Answer) -> usize {
    let payload = match answer {
        Answer::Delivered { records, .. } => records.iter().map(|(_, record)| delivered_cost(record) as usize).sum(),
        Answer::Record { record, .. } => record.payload().len(),
        Answer::Appended(appended) => appended.runs.len() * 48,
        Answer::Colors { colors, .. } => colors.len() * 128,
        Answer::Aux { value, .. } => value.as_ref().map_or(0, |value| value.len()),
        Answer::Status { status, .. } => (status.tree.positions.len() + status.tree.shards.len()) * 128,
        _ => 0,
    };
    ANSWER_BYTES + payload
}
