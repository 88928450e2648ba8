//! Buffers answers to clients until the server sends them, and applies backpressure: no more records are read for a
//! client whose outbound buffer is full.

use flexlog_protocol::api::{Answer, Appended};
use flexlog_protocol::limits::MAX_OUTBOUND_BYTES;
use flexlog_replica::{ConnId, Input};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::router::Router;
use crate::{Mark, Message};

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

    /// Buffers an answer for a connection. Returns false if it was merged with another member's identical one.
    pub(crate) fn push(&mut self, to: ConnId, answer: Answer, router: &mut Router) -> bool {
        let pending = self.pending.entry(to).or_default();
        if let Answer::Appended(new) = &answer {
            router.trace(Mark::Answered);
            let same = |old: &Appended| {
                old.settled == new.settled && old.view.number == new.view.number && old.runs == new.runs
            };
            let old = pending.answers.iter_mut().rev().take(2).find_map(|old| match old {
                Answer::Appended(old) if same(old) => Some(old),
                _ => None,
            });
            if let Some(old) = old {
                old.members.extend_from_slice(&new.members);
                return false;
            }
        }
        pending.bytes += cost(&answer);
        pending.answers.push(answer);
        if pending.bytes > FULL_BYTES {
            self.set_full(to, true, router);
        }
        true
    }

    pub(crate) fn take(&mut self) -> impl Iterator<Item = (ConnId, Vec<Answer>)> {
        let pending = &mut self.pending;
        if !pending.is_empty() {
            pending.shrink_to(KEPT_CLIENTS.max(4 * pending.len()));
        }
        pending.drain().map(|(to, pending)| (to, pending.answers))
    }

    pub(crate) fn set_full(&mut self, client: ConnId, is_full: bool, router: &mut Router) {
        let full = &mut self.full;
        let has_changed = if is_full { full.insert(client) } else { !full.is_empty() && full.remove(&client) };
        if has_changed {
            // An older notice that is still queued would be handled after this one, and undo it.
            router.queue.retain(
                |message| !matches!(message, Message::Member(_, Input::Full(of) | Input::Taken(of)) if *of == client),
            );
            // Ahead of any message that would read more records.
            router.tell_members_first(|| if is_full { Input::Full(client) } else { Input::Taken(client) });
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
