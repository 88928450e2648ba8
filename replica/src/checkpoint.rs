//! The checkpoint format: a member's state as of the last committed entry.
//!
//! Uncommitted changes are omitted: they are in the following entries, and may be truncated. Staged records are omitted
//! too, since the store recovers them itself.

#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod journal;
mod stream;

use bytes::Bytes;
use flexlog_protocol::holes::{Compacted, PackedHoles, run_of};
use flexlog_protocol::media::LogEnd;
use flexlog_protocol::transfer::Command;
use flexlog_protocol::wire::MAX_SEQ;
use flexlog_protocol::{
    Color, Condition, Epoch, Extended, Guard, Lsn, Marks, ReplicaId, SeqNum, SessionId, Tag, Token, View, ViewNumber,
};
use prost::Message;
use uuid::Uuid;

use crate::color::{ColorState, Colors, Narrow, Settled, Span, Wide};
use crate::decisions::{Decisions, Undecided};
use crate::log::ShardLog;
use crate::message::RestoreError;
use crate::phases::Phases;
use crate::session::{Identity, LatestAppend, Marked, Session, Slot, SlotState};
use crate::session_table::SessionTable;
use crate::state::State;
use crate::tags::{Outcome, Tags};
pub(crate) use journal::Journal;
pub(crate) use stream::{Decoder, Encoder};

/// The version of this format.
const VERSION: u32 = 4;
/// The version of a checkpoint whose tags are in the store's journal.
const JOURNALED_VERSION: u32 = 5;
/// Those two versions with packed holes.
const PACKED_VERSION: u32 = 6;
const PACKED_JOURNALED_VERSION: u32 = 7;

/// The fields 7, 8 and 20 to 23 are those of [`crate::tags::codec`], and 60 has [`PackedHoles`].
#[derive(Clone, PartialEq, Message)]
struct StateBytes {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(uint32, tag = "2")]
    last_epoch: u32,
    #[prost(message, optional, tag = "3")]
    view: Option<ViewBytes>,
    #[prost(message, repeated, tag = "4")]
    sessions: Vec<SessionBytes>,
    #[prost(message, repeated, tag = "5")]
    colors: Vec<ColorBytes>,
    /// The last lsn of each remembered leader epoch, as flattened pairs of epoch and lsn.
    #[prost(uint64, repeated, tag = "6")]
    runs: Vec<u64>,
    #[prost(message, repeated, tag = "9")]
    waiting: Vec<PendingRangeBytes>,
    #[prost(message, repeated, tag = "10")]
    decisions: Vec<DecisionBytes>,
    /// See [`Decisions::forgotten_upto`]. Older releases ignore it.
    #[prost(bytes = "vec", optional, tag = "15")]
    forgotten_upto: Option<Vec<u8>>,
    /// For each color that has had a change of phase, the command that would repeat it.
    #[prost(bytes = "vec", repeated, tag = "11")]
    phases: Vec<Vec<u8>>,
    /// Only in the state that a donor sends: flattened pairs of an epoch and its leader.
    #[prost(uint64, repeated, tag = "12")]
    leaders: Vec<u64>,
    /// Only 0.1.2 sets it, in place of [`ShardLog::forget_view`].
    #[prost(bool, tag = "13")]
    is_trimmed_ahead: bool,
    /// [`State::copied`], as flattened triples of color, lsn and number. Older releases ignore it.
    #[prost(uint64, repeated, tag = "16")]
    copied: Vec<u64>,
}

/// Records that wait for a decision.
#[derive(Clone, PartialEq, Message)]
struct PendingRangeBytes {
    #[prost(uint64, tag = "1")]
    color: u64,
    #[prost(fixed64, tag = "2")]
    first: u64,
    #[prost(uint32, tag = "3")]
    count: u32,
    #[prost(bytes = "vec", tag = "4")]
    decision: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct DecisionBytes {
    #[prost(bytes = "vec", tag = "1")]
    decision: Vec<u8>,
    #[prost(bool, tag = "2")]
    commit: bool,
}

#[derive(Clone, PartialEq, Message)]
struct ConditionBytes {
    #[prost(bytes = "bytes", optional, tag = "1")]
    tag: Option<Bytes>,
    /// The tag's last number, or the color's next where there is no tag.
    #[prost(fixed64, optional, tag = "2")]
    number: Option<u64>,
    #[prost(bool, tag = "3")]
    void: bool,
    /// The actual value, if the condition failed.
    #[prost(fixed64, optional, tag = "4")]
    met: Option<u64>,
    /// The decision that the append depends on. If it is set, the other condition fields are absent.
    #[prost(bytes = "vec", optional, tag = "5")]
    decision: Option<Vec<u8>>,
    /// An extended guard, which replaces `tag` and `number`. The tag is then empty, so that the first release can read
    /// the outcome.
    #[prost(bytes = "vec", optional, tag = "6")]
    extended: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
struct ViewBytes {
    #[prost(uint32, tag = "1")]
    number: u32,
    #[prost(uint32, repeated, tag = "2")]
    members: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
struct SessionBytes {
    #[prost(uint32, tag = "1")]
    epoch: u32,
    #[prost(uint64, tag = "2")]
    lsn: u64,
    #[prost(bytes = "vec", tag = "3")]
    nonce: Vec<u8>,
    #[prost(uint64, tag = "4")]
    base: u64,
    #[prost(message, repeated, tag = "5")]
    answers: Vec<AnswerBytes>,
    /// The seq, color and last number of the most recently numbered append, if any.
    #[prost(uint64, repeated, tag = "6")]
    latest: Vec<u64>,
    /// `base` minus [`Session::unknown_below`].
    #[prost(uint64, tag = "7")]
    known: u64,
    // Field 8 is reserved: 0.1.2 writes it.
}

#[derive(Clone, PartialEq, Message)]
struct AnswerBytes {
    #[prost(uint64, tag = "1")]
    seq: u64,
    #[prost(uint64, tag = "2")]
    color: u64,
    #[prost(uint32, tag = "3")]
    records: u32,
    #[prost(fixed64, tag = "4")]
    digest: u64,
    #[prost(fixed64, tag = "5")]
    first: u64,
    #[prost(uint64, tag = "6")]
    lsn: u64,
    #[prost(message, optional, tag = "7")]
    condition: Option<ConditionBytes>,
    #[prost(fixed64, tag = "8")]
    stamp: u64,
}

#[derive(Clone, PartialEq, Message)]
struct ColorBytes {
    #[prost(uint64, tag = "1")]
    color: u64,
    #[prost(fixed64, tag = "2")]
    stable: u64,
    #[prost(fixed64, optional, tag = "3")]
    trim: Option<u64>,
    /// For each epoch: its number, its exclusive end, and 1 if it is closed.
    #[prost(uint32, repeated, tag = "4")]
    spans: Vec<u32>,
    #[prost(fixed64, repeated, tag = "5")]
    holes: Vec<u64>,
    #[prost(uint32, repeated, tag = "6")]
    hole_counts: Vec<u32>,
    /// For a wide color, which has no spans: the known epoch ends. `nexts` has the epoch after each.
    #[prost(fixed64, repeated, tag = "7")]
    ends: Vec<u64>,
    #[prost(uint32, repeated, tag = "8")]
    nexts: Vec<u32>,
    /// The exclusive end of its last epoch with a number or an end, and whether it is closed.
    #[prost(fixed64, optional, tag = "9")]
    end: Option<u64>,
    #[prost(bool, tag = "10")]
    closed: bool,
    /// The first number of each of the shard's ranges at or above stable. `own_counts` has their lengths.
    #[prost(fixed64, repeated, tag = "11")]
    own: Vec<u64>,
    #[prost(uint32, repeated, tag = "12")]
    own_counts: Vec<u32>,
    /// The start and the end of each of [`Settled::trimmed_holes`]. Older releases ignore them.
    #[prost(fixed64, repeated, tag = "13")]
    trimmed_holes: Vec<u64>,
}

/// Encodes all of a state but its tags.
fn without_tags(state: &State, is_journaled: bool, leaders: Vec<u64>) -> Vec<u8> {
    let packed = state.colors.packed(..);
    let version = match (packed.0.is_empty(), is_journaled) {
        (true, false) => VERSION,
        (true, true) => JOURNALED_VERSION,
        (false, false) => PACKED_VERSION,
        (false, true) => PACKED_JOURNALED_VERSION,
    };
    let mut bytes = encode_head(state, version, leaders).encode_to_vec();
    packed.put(&mut bytes);
    bytes
}

fn encode_head(state: &State, version: u32, leaders: Vec<u64>) -> StateBytes {
    let State { log, sessions, colors, tags: _, undecided, decisions, phases, copied: _ } = state;
    let commit = log.commit();
    let view = log
        .view()
        .map(|view| ViewBytes { number: view.number.0, members: view.members.iter().map(|member| member.0).collect() });
    let mut sessions: Vec<SessionBytes> =
        sessions.committed(commit).into_iter().map(|(id, session)| encode_session(id, session, commit)).collect();
    sessions.sort_unstable_by_key(|session| session.lsn);
    let colors: Vec<ColorBytes> = colors.iter().map(|(color, state)| encode_color(color, state)).collect();
    let runs = log.committed_runs().into_iter().flat_map(|(epoch, last)| [u64::from(epoch.0), last.0]).collect();
    let pending = |(color, first, count, decision): (Color, SeqNum, u32, Token)| PendingRangeBytes {
        color: color.0,
        first: first.to_raw(),
        count,
        decision: decision.to_bytes().to_vec(),
    };
    let decided = |(decision, commit): (Token, bool)| DecisionBytes { decision: decision.to_bytes().to_vec(), commit };
    StateBytes {
        version,
        last_epoch: log.commit_epoch().0,
        view,
        sessions,
        colors,
        runs,
        waiting: undecided.list().map(pending).collect(),
        decisions: decisions.list().map(decided).collect(),
        forgotten_upto: decisions.forgotten_upto.map(|decision| decision.to_bytes().to_vec()),
        phases: phases.list().into_iter().map(|change| Command::Enter(change).to_vec()).collect(),
        leaders,
        is_trimmed_ahead: false,
        copied: state.copied_after(commit).flat_map(|(color, (lsn, end))| [color.0, lsn.0, end.to_raw()]).collect(),
    }
}

fn encode_session(id: SessionId, session: &Session, commit: Lsn) -> SessionBytes {
    let answers = session.settled(commit).map(|(seq, first, lsn, slot)| AnswerBytes {
        seq,
        color: slot.color.0,
        records: slot.records,
        digest: slot.identity.digest,
        stamp: slot.identity.stamp,
        first: first.to_raw(),
        lsn: lsn.0,
        condition: session.marked(seq).and_then(encode_condition),
    });
    SessionBytes {
        epoch: id.epoch.0,
        lsn: id.lsn.0,
        nonce: session.nonce.as_bytes().to_vec(),
        base: session.base(),
        known: session.base().saturating_sub(session.unknown_below),
        answers: answers.collect(),
        latest: session.latest(commit).map_or_else(Vec::new, |it| vec![it.seq, it.color.0, it.last.to_raw()]),
    }
}

fn encode_condition(marked: &Marked) -> Option<ConditionBytes> {
    let (void, actual) = match marked.outcome {
        Some(Outcome::Void(actual)) => (true, actual.map(SeqNum::to_raw)),
        _ => (false, None),
    };
    let bytes = ConditionBytes { void, met: actual, ..ConditionBytes::default() };
    Some(match marked.marks.condition.as_ref()? {
        Guard::One(Condition::Tag { tag, last }) => {
            ConditionBytes { tag: Some(tag.as_bytes().clone()), number: last.map(SeqNum::to_raw), ..bytes }
        }
        Guard::One(Condition::Tail(number)) => ConditionBytes { number: Some(number.to_raw()), ..bytes },
        Guard::One(Condition::Decided(decision)) => {
            ConditionBytes { decision: Some(decision.to_bytes().to_vec()), ..bytes }
        }
        Guard::Extended(guard) => ConditionBytes { tag: Some(Bytes::new()), extended: Some(guard.to_vec()), ..bytes },
    })
}

fn decode_condition(bytes: ConditionBytes) -> Result<(Guard, Outcome), RestoreError> {
    let outcome = if bytes.void { Outcome::Void(bytes.met.map(SeqNum::from_raw)) } else { Outcome::Passed };
    if let Some(guard) = bytes.extended {
        let guard = Extended::decode(&guard).ok_or(RestoreError("a list of conditions is damaged".into()))?;
        return Ok((Guard::Extended(guard), outcome));
    }
    let number = bytes.number.map(SeqNum::from_raw);
    let condition = match (bytes.tag, number) {
        _ if bytes.decision.is_some() => {
            let decision = bytes.decision.as_deref().and_then(Token::from_bytes);
            Condition::Decided(decision.ok_or(RestoreError("a condition names no decision".into()))?)
        }
        (Some(tag), last) => Condition::Tag { tag: decode_tag(tag)?, last },
        (None, Some(number)) => Condition::Tail(number),
        (None, None) => return Err(RestoreError("a condition has an unknown kind".into())),
    };
    Ok((Guard::One(condition), outcome))
}

/// Copies the tag, so that it does not keep the whole checkpoint buffer alive.
fn decode_tag(bytes: Bytes) -> Result<Tag, RestoreError> {
    Tag::new(Bytes::copy_from_slice(&bytes)).map_err(|error| RestoreError(error.to_string()))
}

fn encode_color(color: Color, state: &ColorState) -> ColorBytes {
    let (holes, hole_counts) = state.settled().listed_holes().map(|hole| (hole.first.to_raw(), hole.count)).unzip();
    let stable = state.stable().to_raw();
    let trim = state.trim_point().map(SeqNum::to_raw);
    let bounds = state.settled().trimmed_holes.iter().flat_map(|hole| [hole.start, hole.end]);
    let trimmed_holes = bounds.map(SeqNum::to_raw).collect();
    let bytes = ColorBytes { color: color.0, stable, trim, holes, hole_counts, trimmed_holes, ..ColorBytes::default() };
    match state {
        ColorState::Narrow(state) => {
            let spans = state.spans.iter().flat_map(|s| [s.epoch.0, s.end, u32::from(s.closed)]).collect();
            ColorBytes { spans, ..bytes }
        }
        ColorState::Wide(state) => {
            let (ends, nexts) = state.ends.iter().map(|(end, next)| (end.to_raw(), next.0)).unzip();
            let (own, own_counts) = state.own().map(|range| (range.first.to_raw(), range.count)).unzip();
            let (end, closed) = state.last.map_or((None, false), |(end, closed)| (Some(end.to_raw()), closed));
            ColorBytes { ends, nexts, end, closed, own, own_counts, ..bytes }
        }
    }
}

fn decode_color(bytes: ColorBytes, packed: Option<Compacted>) -> Result<ColorState, RestoreError> {
    let (spans, rest) = bytes.spans.as_chunks::<3>();
    let paired = bytes.holes.len() == bytes.hole_counts.len()
        && bytes.ends.len() == bytes.nexts.len()
        && bytes.own.len() == bytes.own_counts.len();
    if !rest.is_empty() || !paired {
        return Err(RestoreError(format!("its checkpoint of color {} is incomplete", bytes.color)));
    }
    let Compacted { mut holes, extents: removed_extents } = packed.unwrap_or_default();
    for (first, count) in bytes.holes.into_iter().zip(bytes.hole_counts) {
        holes.insert(run_of(SeqNum::from_raw(first), count));
    }
    let trim = bytes.trim.map(SeqNum::from_raw);
    let bounds = bytes.trimmed_holes.as_chunks::<2>().0.iter();
    let trimmed_holes = bounds.map(|&[start, end]| SeqNum::from_raw(start)..SeqNum::from_raw(end)).collect();
    let settled = Settled { stable: SeqNum::from_raw(bytes.stable), trim, holes, removed_extents, trimmed_holes };
    if Color(bytes.color).is_wide() {
        let ends = bytes.ends.into_iter().map(SeqNum::from_raw).zip(bytes.nexts.into_iter().map(Epoch)).collect();
        let own = bytes.own.into_iter().map(SeqNum::from_raw).zip(bytes.own_counts).collect();
        let last = bytes.end.map(|end| (SeqNum::from_raw(end), bytes.closed));
        return Ok(ColorState::Wide(Wide { settled, ends, last, own, assigned: SeqNum::MIN }));
    }
    let spans = spans.iter().map(|[epoch, end, closed]| Span { epoch: Epoch(*epoch), end: *end, closed: *closed == 1 });
    Ok(ColorState::Narrow(Narrow { spans: spans.collect(), settled }))
}

/// The state of the checkpoint that was written at `upto`.
fn from_parts(upto: Lsn, state: StateBytes, tags: Tags, mut packed: PackedHoles) -> Result<State, RestoreError> {
    let mut sessions = SessionTable::default();
    for bytes in state.sessions {
        let nonce = Uuid::from_slice(&bytes.nonce).map_err(|error| RestoreError(error.to_string()))?;
        let seqs = bytes.answers.iter().map(|answer| &answer.seq).chain(bytes.latest.first());
        if seqs.chain([&bytes.base]).any(|seq| *seq > MAX_SEQ) {
            return Err(RestoreError(format!("a session has a seq above {MAX_SEQ}")));
        }
        let mut session = Session::new(nonce);
        session.forget_below(bytes.base, None);
        session.unknown_below = bytes.base.saturating_sub(bytes.known);
        if let [seq, color, last] = bytes.latest[..] {
            session.set_latest(upto, LatestAppend { seq, color: Color(color), last: SeqNum::from_raw(last) }, upto);
        }
        for answer in bytes.answers {
            let state = SlotState::Assigned(SeqNum::from_raw(answer.first), Lsn(answer.lsn));
            let color = Color(answer.color);
            let records = answer.records;
            let identity = Identity { digest: answer.digest, stamp: answer.stamp };
            session.put(answer.seq, Slot::recovered(color, records, identity, state));
            if let Some((condition, outcome)) = answer.condition.map(decode_condition).transpose()? {
                session.mark(answer.seq, Marks { condition: Some(condition), tags: Vec::new() });
                session.set_outcome(answer.seq, Some(outcome));
            }
        }
        sessions.insert(SessionId { epoch: Epoch(bytes.epoch), lsn: Lsn(bytes.lsn) }, session);
    }
    let mut colors = Colors::default();
    for bytes in state.colors {
        let color = Color(bytes.color);
        let decoded = decode_color(bytes, packed.0.remove(&color))?;
        colors.update(color, |state| *state = decoded);
    }
    let view = state.view.map(|view| View {
        number: ViewNumber(view.number),
        members: view.members.into_iter().map(ReplicaId).collect(),
    });
    let decision =
        |bytes: &[u8]| Token::from_bytes(bytes).ok_or(RestoreError("the token of a decision is invalid".into()));
    let pending = |pending: PendingRangeBytes| {
        Ok((Color(pending.color), SeqNum::from_raw(pending.first), pending.count, decision(&pending.decision)?))
    };
    let undecided =
        Undecided::restore(state.waiting.into_iter().map(pending).collect::<Result<Vec<_>, RestoreError>>()?);
    let decided = |bytes: DecisionBytes| Ok((decision(&bytes.decision)?, bytes.commit));
    let outcomes = state.decisions.into_iter().map(decided).collect::<Result<Vec<_>, RestoreError>>()?;
    let decisions = Decisions::restore(outcomes, state.forgotten_upto.as_deref().map(decision).transpose()?);
    let (pairs, odd) = state.runs.as_chunks::<2>();
    let runs: Vec<LogEnd> = pairs.iter().map(|[epoch, last]| (Epoch(*epoch as u32), Lsn(*last))).collect();
    if !odd.is_empty() || runs.last().is_some_and(|(_, last)| *last != upto) {
        return Err(RestoreError("the epochs of its log do not end where its checkpoint does".into()));
    }
    if !runs.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1) {
        return Err(RestoreError("the epochs of its log do not ascend".into()));
    }
    let mut log = ShardLog::restore((Epoch(state.last_epoch), upto), view, runs);
    if state.is_trimmed_ahead {
        log.forget_view();
    }
    let change = |bytes: &Vec<u8>| Command::from_bytes(bytes).ok()?.phase_change();
    let phases: Option<Vec<_>> = state.phases.iter().map(change).collect();
    let phases = Phases::restore(phases.ok_or(RestoreError("the phase of a color is damaged".into()))?);
    log.leaders = state.leaders.as_chunks::<2>().0.iter().map(|[epoch, id]| (Epoch(*epoch as u32), *id)).collect();
    let copied = state.copied.as_chunks::<3>().0.iter();
    let copied = copied.map(|&[color, lsn, end]| (Color(color), (Lsn(lsn), SeqNum::from_raw(end)))).collect();
    Ok(State { log, sessions, colors, tags, undecided, decisions, phases, copied })
}

/// The state after a restart, without its tags.
#[cfg(test)]
pub(crate) fn round_trip(state: &State) -> State {
    let mut decoder = Decoder::default();
    decoder.add(&without_tags(state, false, Vec::new()).into()).unwrap();
    decoder.finish(state.log.commit()).unwrap().0
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::Position;

    fn is_accepted(state: StateBytes) -> bool {
        Journal::recover(Lsn(9), &StateBytes { version: VERSION, ..state }.encode_to_vec().into()).is_ok()
    }

    #[test]
    fn seqs_that_could_overflow_are_refused() {
        let empty = SessionBytes { nonce: vec![0; 16], ..SessionBytes::default() };
        for seq in [MAX_SEQ, MAX_SEQ + 1, u64::MAX] {
            for session in [
                SessionBytes { base: seq, ..empty.clone() },
                SessionBytes { latest: vec![seq, 1, 1], ..empty.clone() },
                SessionBytes { answers: vec![AnswerBytes { seq, ..AnswerBytes::default() }], ..empty.clone() },
            ] {
                assert_eq!(is_accepted(StateBytes { sessions: vec![session], ..Default::default() }), seq == MAX_SEQ);
            }
        }
    }

    #[test]
    fn epochs_out_of_order_are_refused() {
        for (runs, is_valid) in [([1, 4, 2, 9], true), ([2, 4, 2, 9], false), ([1, 9, 2, 9], false)] {
            assert_eq!(is_accepted(StateBytes { runs: runs.into(), ..Default::default() }), is_valid, "{runs:?}");
        }
    }

    #[test]
    fn a_wide_color_round_trips() {
        let n = |epoch, counter| SeqNum::new(Epoch(epoch), counter);
        let color = Color::new(Position(3), true, 7).unwrap();
        let mut state = ColorState::new(color);
        state.assign(n(1, 2), 3).unwrap();
        state.hole(n(1, 8), 2).unwrap();
        state.end_epoch(n(1, 12), Epoch(3)).unwrap();
        state.assign(n(3, 4), 2).unwrap();
        let ColorState::Wide(wide) = &mut state else { panic!("expected a wide color") };
        wide.settle(n(1, 4));
        wide.trim(n(1, 2));
        let Ok(ColorState::Wide(found)) = decode_color(encode_color(color, &state), None) else {
            panic!("expected a wide color")
        };
        assert_eq!(
            (found.settled.stable, found.settled.trim, found.last),
            (n(1, 4), Some(n(1, 2)), Some((n(3, 6), false)))
        );
        assert_eq!(
            found.own().map(|r| (r.first, r.count)).collect::<Vec<_>>(),
            [(n(1, 4), 1), (n(1, 8), 2), (n(3, 4), 2)]
        );
        assert_eq!(found.settled.holes.hull(), n(1, 8)..n(1, 10));
        assert_eq!(found.ends.iter().collect::<Vec<_>>(), [(&n(1, 12), &Epoch(3))]);
        let incomplete = ColorBytes { nexts: vec![], ..encode_color(color, &state) };
        assert!(decode_color(incomplete, None).is_err());
    }

    #[test]
    fn a_compacted_color_takes_about_a_byte_for_each_gap() {
        let (color, n) = (Color(1), |counter| SeqNum::new(Epoch(1), counter));
        for count in [1000, 10_000] {
            let mut state = State::default();
            state.colors.entry(color).assign(n(0), 2 * count).unwrap();
            for at in 0..count {
                state.colors.update(color, |known| known.remove(&run_of(n(2 * at), 1)));
            }
            assert!(state.commit_trim(color, n(2)));
            let bytes = without_tags(&state, false, Vec::new());
            assert!(bytes.len() < count as usize * 5 / 4 && bytes.starts_with(&[8, 6]));
            let mut decoder = Decoder::default();
            for piece in bytes.chunks(100) {
                decoder.add(&Bytes::copy_from_slice(piece)).unwrap();
            }
            assert_eq!(decoder.finish(Lsn(0)).unwrap().0.colors.get(color), state.colors.get(color));
        }
    }
}
