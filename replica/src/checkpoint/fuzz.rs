//! The fuzz target for checkpoints, with their tag journals.
#![allow(clippy::unwrap_used, reason = "a panic is how a target fails")]

use bytes::Bytes;
use flexlog_protocol::fuzz::{TOKEN, appends, number, tag};
use flexlog_protocol::holes::{PackedHoles, run_of};
use flexlog_protocol::transfer::{Command, PhaseChange};
use flexlog_protocol::{Color, Epoch, Lsn, Position};
use prost::Message as _;

use super::pass::Pass;
use super::{
    AnswerBytes, DecisionBytes, Decoder, Encoder, FORGOTTEN_COLOR, IDLE_COLOR, Journal, Listed, PendingRangeBytes,
    SessionBytes, StateBytes, VERSION, ViewBytes, encode_color, encode_condition, encode_head, put_field,
};
use crate::session::Marked;
use crate::state::State;
use crate::tags::PageWriter;

const UPTO: Lsn = Lsn(9);

/// The state as a donor sends it, in blocks or as every release reads it.
fn snapshot(state: &State, has_blocks: bool) -> Vec<u8> {
    let mut journal = Journal::default();
    if has_blocks {
        journal.allow_colors();
    }
    let mut encoder = Encoder::new(state, &journal, None);
    let mut bytes = Vec::new();
    loop {
        let (chunk, is_last) = encoder.next_chunk(100);
        bytes.extend_from_slice(&chunk);
        if is_last {
            return bytes;
        }
    }
}

/// A restart and a learner decode the same state, and its next checkpoint is valid.
pub fn checkpoint(input: &[u8]) -> Option<()> {
    let (_, state) = Journal::recover(UPTO, &Bytes::copy_from_slice(input)).ok()?;
    assert!(PackedHoles::of_checkpoint(input).is_some(), "the store must find the holes too");
    state.log.validate().unwrap();
    if state.tags.base().is_some() {
        // No page is ever read.
        let _ = (state.tags.last(Color(1), &tag()), state.tags.spent(Color(1), number(9), |_| true));
        return Some(());
    }
    let plain = snapshot(&state, false);
    for written in [plain.clone(), snapshot(&state, true)] {
        let mut decoder = Decoder::default();
        for chunk in written.chunks(written.len().div_ceil(3)) {
            decoder.add(&Bytes::copy_from_slice(chunk)).unwrap();
        }
        assert_eq!(snapshot(&decoder.finish(UPTO).unwrap().state, false), plain);
        assert_eq!(snapshot(&Journal::recover(UPTO, &written.into()).unwrap().1, false), plain);
    }
    Some(())
}

pub fn checkpoint_seeds() -> Vec<Vec<u8>> {
    let mut state = State::default();
    state.tags.changes.get_or_insert_default();
    for color in [Color(1), Color(2), Color::new(Position(3), true, 7).unwrap()] {
        state.colors.update(color, |known| {
            known.assign(number(0), 8).unwrap();
            known.hole(number(8), 2).unwrap();
            known.end_epoch(number(10), Epoch(3)).unwrap();
        });
        state.tags.set_last(Lsn(0), color, &tag(), Some(number(5))).unwrap();
        state.tags.commit(Lsn(0));
        state.tags.merge_all();
        state.tags.raise_trim(color, &tag(), number(3));
        state.tags.raise_released(color, number(2));
    }
    let plain = snapshot(&state, false);
    let idle = encode_color(Color(0), &state.colors.get_or_new(Color(2))).encode_to_vec();
    state.colors.restore_idle(Color(5), &idle).unwrap();
    let mut blocks = snapshot(&state, true);
    put_field(&mut blocks, IDLE_COLOR, &[&6_u64.to_be_bytes(), &idle]);
    put_field(&mut blocks, FORGOTTEN_COLOR, &[&5_u64.to_be_bytes()]);

    let (mut pass, mut paged) = (Pass::new(true), Vec::new());
    pass.pages = Some(PageWriter::new(1, 100));
    pass.encode(state.colors.states(), state.tags.committed(), usize::MAX, &mut paged);
    paged.extend(encode_head(&state, Listed::Active, Vec::new()));

    state.colors.update(Color(1), |known| known.remove(&run_of(number(4), 1)));
    state.commit_trim(Color(1), number(1));
    state.tags.drop_color(Color(2));
    let journal = state.tags.changes.take().unwrap().bytes;
    let head = encode_head(&state, Listed::AllColorsAfterJournal, Vec::new());
    vec![plain, blocks, paged, [journal, head].concat(), with_sessions().encode_to_vec()]
}

fn with_sessions() -> StateBytes {
    let mut session = SessionBytes { epoch: 1, lsn: 1, nonce: vec![1; 16], base: 1, ..SessionBytes::default() };
    session.latest = vec![1, 1, number(0).to_raw()];
    for (seq, append) in (1..).zip(appends()) {
        let condition = encode_condition(&Marked { marks: append.marks(), outcome: None });
        session.answers.push(AnswerBytes { seq, color: 1, records: 1, lsn: seq, condition, ..AnswerBytes::default() });
    }
    let decision = TOKEN.to_bytes().to_vec();
    StateBytes {
        version: VERSION,
        last_epoch: 2,
        view: Some(ViewBytes { number: 1, members: vec![1, 2] }),
        sessions: vec![session],
        runs: vec![1, 4, 2, UPTO.0],
        waiting: vec![PendingRangeBytes { color: 1, count: 1, decision: decision.clone(), ..Default::default() }],
        decisions: vec![DecisionBytes { decision, ..Default::default() }],
        phases: vec![Command::Enter(PhaseChange::forget(Color(4))).to_vec()],
        leaders: vec![2, 7],
        ..StateBytes::default()
    }
}
