//! The checkpoint format: a member's state as of the last committed entry.
//!
//! Uncommitted changes are omitted: they are in the following entries, and may be truncated. Staged records are omitted
//! too, since the store recovers them itself.
//!
//! It is a sequence of protobuf fields. Those of [`StateBytes`] and the packed holes are its *head*. The others have
//! the tags and the idle colors, and may come from the [`Journal`], or from a donor that sends only changes.

#[cfg(any(flexlog_fuzz, clippy))]
pub mod fuzz;
mod journal;
mod pass;
mod stream;

use bytes::Bytes;
use flexlog_protocol::ages::{ClockReading, ShardClock};
use flexlog_protocol::holes::PackedHoles;
use flexlog_protocol::media::LogEnd;
use flexlog_protocol::transfer::{Command, Phase, PhaseChange};
use flexlog_protocol::wire::MAX_SEQ;
use flexlog_protocol::{
    Color, Condition, Epoch, Extended, Guard, Lsn, Marks, ReplicaId, SeqNum, SessionId, Tag, Token, View, ViewNumber,
};
use prost::Message;
use uuid::Uuid;

use crate::color::codec::{ColorBytes, decode_color, encode_color};
use crate::decisions::{Decisions, Undecided};
use crate::log::ShardLog;
use crate::message::RestoreError;
use crate::phases::Phases;
use crate::session::{Identity, LatestAppend, Marked, Session, Slot, SlotState};
use crate::session_table::SessionTable;
use crate::state::State;
use crate::tags::codec::put_field;
use crate::tags::{Outcome, Tags};
pub(crate) use journal::Journal;
pub(crate) use stream::{Decoded, Decoder, Encoder, Tables};

/// The version of this format.
const VERSION: u32 = 4;
/// The version of a checkpoint whose tags are in the store's journal.
const JOURNALED_VERSION: u32 = 5;
/// Those two versions with packed holes.
const PACKED_VERSION: u32 = 6;
const PACKED_JOURNALED_VERSION: u32 = 7;
/// The version whose head lists only the active colors.
const IDLE_VERSION: u32 = 8;

/// A color's id in big-endian order, and its encoding as an idle color.
const IDLE_COLOR: u32 = 24;
/// Such an id alone.
const FORGOTTEN_COLOR: u32 = 25;
/// A block of the table of idle colors, and one of the last numbers of tags. The blocks of a table ascend.
const IDLE_COLORS: u32 = 26;
const LASTS: u32 = 27;
/// An empty first field: the others change the learner's own colors and tags.
const ONLY_CHANGES: u32 = 28;
/// An empty field before all blocks and changes: the totals of tags come with them.
const HAS_TOTALS: u32 = 30;
/// A block of the table of those totals, and one of the index of pages.
const TOTALS_BLOCK: u32 = 31;
const PAGE_INDEX: u32 = 32;

/// What a head lists, and so which version it has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Listed {
    /// The tags follow.
    AllColors,
    AllColorsAfterJournal,
    Active,
}

/// The fields 7, 8, 20 to 23 and 29 are those of [`crate::tags::codec`], and 60 has [`PackedHoles`].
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
    /// For each color that is not open, the command that would repeat its phase. Below [`IDLE_VERSION`], also for those
    /// that were opened.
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
    /// [`ShardClock::time`], and the epoch, clock and milliseconds of [`ShardClock::last`].
    #[prost(sint64, optional, tag = "17")]
    time: Option<i64>,
    #[prost(uint64, repeated, tag = "18")]
    reading: Vec<u64>,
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

fn encode_head(state: &State, listed: Listed, leaders: Vec<u64>) -> Vec<u8> {
    let packed = state.colors.packed(..);
    let version = match (listed, packed.0.is_empty()) {
        (Listed::AllColors, true) => VERSION,
        (Listed::AllColors, false) => PACKED_VERSION,
        (Listed::AllColorsAfterJournal, true) => JOURNALED_VERSION,
        (Listed::AllColorsAfterJournal, false) => PACKED_JOURNALED_VERSION,
        (Listed::Active, _) => IDLE_VERSION,
    };
    let mut bytes = to_parts(state, version, leaders).encode_to_vec();
    packed.put(&mut bytes);
    bytes
}

fn to_parts(state: &State, version: u32, leaders: Vec<u64>) -> StateBytes {
    let State { log, sessions, colors, tags: _, undecided, decisions, phases, clock, copied: _ } = state;
    let commit = log.commit();
    let view = log
        .view()
        .map(|view| ViewBytes { number: view.number.0, members: view.members.iter().map(|member| member.0).collect() });
    let mut sessions: Vec<SessionBytes> =
        sessions.committed(commit).into_iter().map(|(id, session)| encode_session(id, session, commit)).collect();
    sessions.sort_unstable_by_key(|session| session.lsn);
    let (colors, phases): (Vec<_>, Vec<_>) = if version == IDLE_VERSION {
        (colors.states().active().collect(), phases.list())
    } else {
        let colors = Vec::from_iter(colors.iter());
        let phases = state.phases_of(&colors);
        (colors, phases)
    };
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
        colors: colors.iter().map(|(color, state)| encode_color(*color, state)).collect(),
        runs,
        waiting: undecided.list().map(pending).collect(),
        decisions: decisions.list().map(decided).collect(),
        forgotten_upto: decisions.forgotten_upto.map(|decision| decision.to_bytes().to_vec()),
        phases: phases.into_iter().map(|change| Command::Enter(change).to_vec()).collect(),
        leaders,
        is_trimmed_ahead: false,
        copied: state.copied_after(commit).flat_map(|(color, (lsn, end))| [color.0, lsn.0, end.to_raw()]).collect(),
        time: clock.time,
        reading: clock.last.iter().flat_map(|(epoch, last)| [epoch.0.into(), last.clock, last.millis]).collect(),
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

/// The state of the checkpoint that was written at `upto`.
fn from_parts(upto: Lsn, state: StateBytes, tables: Tables, mut packed: PackedHoles) -> Result<State, RestoreError> {
    let (mut colors, tags) = (tables.colors, Tags::from(tables.tags));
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
    let mut phases = phases.ok_or(RestoreError("the phase of a color is damaged".into()))?;
    for PhaseChange { color, attempt, .. } in phases.extract_if(.., |change| change.phase == Phase::Open) {
        colors.entry(color).set_attempt(attempt);
    }
    let phases = Phases::restore(phases);
    log.leaders = state.leaders.as_chunks::<2>().0.iter().map(|[epoch, id]| (Epoch(*epoch as u32), *id)).collect();
    let copied = state.copied.as_chunks::<3>().0.iter();
    let copied = copied.map(|&[color, lsn, end]| (Color(color), (Lsn(lsn), SeqNum::from_raw(end)))).collect();
    let last =
        state.reading.as_array().map(|&[epoch, clock, millis]| (Epoch(epoch as u32), ClockReading { clock, millis }));
    let clock = ShardClock { time: state.time, last, applied_at: None };
    Ok(State { log, sessions, colors, tags, undecided, decisions, phases, clock, copied })
}

/// The state after a restart, without its tags.
#[cfg(test)]
pub(crate) fn round_trip(state: &State) -> State {
    let mut decoder = Decoder::default();
    decoder.add(&encode_head(state, Listed::AllColors, Vec::new()).into()).unwrap();
    decoder.finish(state.log.commit()).unwrap().state
}

#[cfg(test)]
mod tests {
    use super::*;
    use flexlog_protocol::holes::run_of;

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
    fn a_compacted_color_takes_about_a_byte_for_each_gap() {
        let (color, n) = (Color(1), |counter| SeqNum::new(Epoch(1), counter));
        for count in [1000, 10_000] {
            let mut state = State::default();
            state.colors.entry(color).assign(n(0), 2 * count).unwrap();
            for at in 0..count {
                state.colors.update(color, |known| known.remove(&run_of(n(2 * at), 1)));
            }
            assert!(state.commit_trim(color, n(2)));
            let bytes = encode_head(&state, Listed::AllColors, Vec::new());
            assert!(bytes.len() < count as usize * 5 / 4 && bytes.starts_with(&[8, 6]));
            let mut decoder = Decoder::default();
            for piece in bytes.chunks(100) {
                decoder.add(&Bytes::copy_from_slice(piece)).unwrap();
            }
            assert_eq!(decoder.finish(Lsn(0)).unwrap().state.colors.get(color), state.colors.get(color));
        }
    }
}
