//! Buffers answers to clients until the server sends them, and applies backpressure: no more records are read for a
//! client whose outbound buffer is full.

use flexlog_protocol::api::{Answer, Appended, Failure};
use flexlog_protocol::limits::MAX_OUTBOUND_BYTES;
use flexlog_protocol::media::LogStore;
use flexlog_replica::{ConnId, Input};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::{Engine, Mark, Message, OWN};

/// Outbound bytes above which a client counts as full. Half the limit, because as much again may be queued before the
/// backpressure takes effect.
pub const FULL_BYTES: usize = MAX_OUTBOUND_BYTES / 2;
/// Approximate size of an answer without its payload, in bytes.
const ANSWER_BYTES: usize = 64;
/// The capacity for clients that is kept after a burst. Taking the answers costs time for each.
const KEPT_CLIENTS: usize = 512;

/// Answers buffered for one client.
#[derive(Default)]
struct Pending {
    answers: Vec<Answer>,
    bytes: usize,
}

#[derive(Default)]
pub(crate) struct Answers {
    pending: FxHashMap<ConnId, Pending>,
    full: FxHashSet<ConnId>,
    /// The index of the member to try first, for connections whose reader was not ready.
    pub(crate) next_readers: FxHashMap<ConnId, usize>,
}

impl Answers {
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

impl<S: LogStore> Engine<S> {
    /// Buffers a member's answer. After `NotReady` a client tries the next member, which may have the same address.
    pub(crate) fn answer_from(&mut self, index: usize, to: ConnId, answer: Answer) {
        let is_not_ready = matches!(answer, Answer::Failed { why: Failure::NotReady(_), .. });
        if is_not_ready && to != OWN && self.members.len() > 1 && index == self.reader_of(to) {
            self.answers.next_readers.insert(to, index + 1);
        }
        self.answer(to, answer);
    }

    /// Buffers an answer for a connection. Identical acknowledgements from several members are merged into one message.
    pub(crate) fn answer(&mut self, to: ConnId, answer: Answer) {
        if matches!(answer, Answer::Appended(_)) {
            self.trace(Mark::Answered);
        }
        let pending = self.answers.pending.entry(to).or_default();
        if let Answer::Appended(new) = &answer {
            let same = |old: &Appended| {
                old.settled == new.settled && old.view.number == new.view.number && old.runs == new.runs
            };
            let old = pending.answers.iter_mut().rev().take(2).find_map(|old| match old {
                Answer::Appended(old) if same(old) => Some(old),
                _ => None,
            });
            if let Some(old) = old {
                old.members.extend_from_slice(&new.members);
                return;
            }
            if let Some(member) = self.members.first().filter(|member| new.members.first() == Some(&member.id)) {
                self.appends += new.runs.iter().map(|run| member.replica.appends_in(run)).sum::<u64>();
            }
        }
        pending.bytes += cost(&answer);
        pending.answers.push(answer);
        if pending.bytes > FULL_BYTES {
            self.set_full(to, true);
        }
    }

    /// Takes the buffered answers, by connection. The caller sends them, then calls [`Engine::set_full`] for each
    /// connection.
    pub fn take_answers(&mut self) -> impl Iterator<Item = (ConnId, Vec<Answer>)> + use<'_, S> {
        let pending = &mut self.answers.pending;
        if !pending.is_empty() {
            pending.shrink_to(KEPT_CLIENTS.max(4 * pending.len()));
        }
        pending.drain().map(|(to, pending)| (to, pending.answers))
    }

    /// Sets whether a client's outbound buffer is full. No records are read for a full client. Call [`Engine::run`]
    /// next.
    pub fn set_full(&mut self, client: ConnId, is_full: bool) {
        let full = &mut self.answers.full;
        let has_changed = if is_full { full.insert(client) } else { !full.is_empty() && full.remove(&client) };
        if has_changed {
            // An older notice that is still queued would be handled after this one, and undo it.
            self.queue.retain(
                |message| !matches!(message, Message::Member(_, Input::Full(of) | Input::Taken(of)) if *of == client),
            );
            for index in 0..self.members.len() {
                let input = if is_full { Input::Full(client) } else { Input::Taken(client) };
                // At the front, ahead of any message that would read more records.
                self.queue.push_front(Message::Member(index, input));
            }
        }
    }
}

/// The approximate memory that an answer occupies until it is sent, in bytes.
pub fn cost(answer: &Answer) -> usize {
    let payload = match answer {
        Answer::Delivered { records, .. } => records.cost() as usize,
        Answer::Record { record, .. } => record.read_len(),
        Answer::Appended(appended) => appended.runs.len() * 48,
        Answer::Colors { colors, .. } => colors.len() * 128,
        Answer::Aux { value, .. } => value.as_ref().map_or(0, |value| value.len()),
        Answer::AppendNotice(notice) => notice.why.len(),
        Answer::SpentTags { spent, .. } => spent.tags.iter().map(|tag| tag.as_bytes().len()).sum(),
        Answer::Labels { reply, .. } => {
            reply.colors.iter().flat_map(|(_, labels)| labels).map(|(name, value)| name.len() + value.len()).sum()
        }
        Answer::Status { status, .. } => (status.tree.positions.len() + status.tree.shards.len()) * 128,
        _ => 0,
    };
    ANSWER_BYTES + payload
}
