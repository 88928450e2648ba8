use std::sync::Arc;

use flexlog_protocol::probes::{self, Observer, take_visits};
use flexlog_protocol::{Body, Entry, Epoch, SeqNum, Tag};
use proptest::prelude::*;

use super::*;
use crate::checkpoint::{Encoder, Tables};
use crate::state::Origin;

/// A state with its journal, over a model of the store.
#[derive(Default)]
struct Member {
    state: State,
    journal: Journal,
    io: Io,
    stored: Vec<u8>,
    rewritten: Vec<u8>,
    written: usize,
}

fn tag(name: u64) -> Tag {
    Tag::new(format!("{name:05}")).unwrap()
}

/// Keeps only two colors active on this thread.
fn keep_few_active() {
    probes::attach(Some(Observer { on_mark: |_| {}, limit: |name| (name == "MAX_ACTIVE").then_some(2) }));
}

/// The colors and the tags, in an encoding that does not depend on which colors are idle.
fn contents(state: &State) -> (Vec<(Color, Arc<crate::color::ColorState>)>, Vec<u8>) {
    let mut tags = Vec::new();
    Pass::new(false).encode(state.colors.states(), state.tags.committed(), usize::MAX, &mut tags);
    (state.colors.iter().collect(), tags)
}

impl Member {
    fn new(chunk_bytes: usize, has_colors: bool) -> Self {
        keep_few_active();
        let mut member = Self::default();
        member.journal.enable(chunk_bytes);
        member.journal.may_have_colors = has_colors;
        member
    }

    /// Commits an entry that `change` stands for.
    fn commit(&mut self, change: impl FnOnce(&mut State, &Journal)) {
        let lsn = self.state.log.commit().next();
        let body = Body::Trim { color: Color(0), upto: SeqNum::MIN };
        self.state.append(&Arc::new(Entry { lsn, epoch: Epoch(1), body }), Origin::Leader).unwrap();
        self.state.log.commit_next(lsn);
        change(&mut self.state, &self.journal);
        self.state.tags.commit(lsn);
        self.state.tags.clean_up();
        self.journal.maintain(&mut self.state, &mut self.io);
    }

    fn append(&mut self, color: Color, name: u64) {
        self.commit(|state, _| {
            let number = state.colors.stable(color).max(SeqNum::first_of(Epoch(1)));
            state.colors.entry(color).assign(number, 1).unwrap();
            state.tags.set_last(Lsn(0), color, &tag(name), Some(number));
        });
    }

    fn work(&mut self) {
        if self.journal.wants_rewrite(&self.state) {
            self.journal.advance_rewrite(&mut self.state, &mut self.io);
        }
    }

    /// Writes a checkpoint, and returns what a store would recover.
    fn checkpoint(&mut self) -> Bytes {
        let Persist::Checkpoint { state, .. } = self.journal.checkpoint(&mut self.state, &mut self.io) else {
            panic!("expected a checkpoint")
        };
        self.written += state.len();
        for output in self.io.out.drain(..) {
            let Output::Journal(write) = output else { panic!("unexpected {output:?}") };
            if let JournalWrite::Append(bytes) | JournalWrite::AppendToRewrite(bytes) = &write {
                self.written += bytes.len();
            }
            write.apply_to(&mut self.stored, &mut self.rewritten);
        }
        [&self.stored[..], &state].concat().into()
    }

    /// What a learner with this state decodes, and the bytes that it gets. `between` runs after each chunk.
    fn send_to(&mut self, known: Option<&State>, mut between: impl FnMut(&mut Self)) -> (Decoded, usize) {
        let upto = self.state.log.commit();
        let mut encoder = Encoder::new(&self.state, &self.journal, known.map(|state| state.log.commit()));
        let (mut decoder, mut sent) = (Decoder::with_base(known.map(Tables::of)), 0);
        loop {
            let (mut chunk, is_last) = encoder.next_chunk(2000);
            sent += chunk.len();
            decoder.add(&chunk.split_to(sent % (chunk.len() + 1))).unwrap();
            decoder.add(&chunk).unwrap();
            between(self);
            if is_last {
                return (decoder.finish(upto).unwrap(), sent);
            }
        }
    }
}

#[test]
fn writes_follow_the_changes_and_steps_are_bounded() {
    for (has_colors, many_colors) in [(false, false), (true, false), (true, true)] {
        let written = [1000, 10_000].map(|count| {
            let mut member = Member::new(2000, has_colors);
            let append = |member: &mut Member, nth| member.append(Color(if many_colors { nth } else { 1 }), nth);
            for step in 0..4 * count {
                take_visits();
                append(&mut member, step % count);
                member.work();
                if step.is_multiple_of(500) {
                    assert!(member.checkpoint().len() as u64 <= 80 * count + 8000);
                }
                assert!(take_visits() < 600);
            }
            assert!(member.written as u64 <= 180 * 4 * count, "{}", member.written);
            while !member.journal.advance_rewrite(&mut member.state, &mut member.io) {}
            member.checkpoint();
            member.written = 0;
            (0..1000).for_each(|step| append(&mut member, step % 2));
            member.work();
            member.checkpoint();
            member.written
        });
        assert!(written.iter().all(|bytes| *bytes < 200), "{written:?}");
    }
}

#[test]
fn a_snapshot_is_of_one_moment_and_its_steps_are_bounded() {
    for count in [1000, 10_000] {
        let mut member = Member::new(2000, true);
        for name in 0..count {
            member.append(Color(name / 2), name);
            member.state.tags.raise_trim(Color(1), &tag(name / 4), SeqNum::from_raw(1));
        }
        let (expected, mut step) = (contents(&member.state), 0);
        take_visits();
        let (decoded, _) = member.send_to(None, |member| {
            assert!(take_visits() < 2000);
            step += 1;
            member.append(Color(count / 2 - step), 0);
        });
        assert_eq!(contents(&decoded.state), expected);
    }
}

#[test]
fn a_returning_replica_gets_only_the_changes_while_they_are_in_memory() {
    let sent = [1000, 10_000].map(|count| {
        let mut member = Member::new(2000, true);
        for name in 0..count {
            member.append(Color(name), name);
            member.work();
        }
        let (Decoded { state: known, .. }, whole) = member.send_to(None, |_| {});
        (0..20).for_each(|name| member.append(Color(name * 7), 0));
        member.commit(|state, journal| journal.forget_color(Color(500), state));
        take_visits();
        let (decoded, sent) = member.send_to(Some(&known), |_| {});
        assert!(decoded.state.differing(&known).contains(&Color(500)) && take_visits() < 1500);
        assert_eq!((contents(&decoded.state), decoded.changes.is_some()), (contents(&member.state), true));
        (0..500).for_each(|name| member.append(Color(name), 0));
        let (decoded, again) = member.send_to(Some(&known), |_| {});
        assert!(decoded.changes.is_none() && again > whole);
        sent
    });
    assert!(sent.iter().all(|bytes| *bytes < 4000), "{sent:?}");
}

proptest! {
    #[test]
    fn every_checkpoint_and_snapshot_restores_the_colors_and_tags(
        steps in proptest::collection::vec((0..26, 0..5_u64, 0..4_u64), 0..150),
    ) {
        let (mut member, mut known) = (Member::new(50, false), State::default());
        for (action, color, name) in steps {
            member.journal.enable(50);
            let (color, upto) = (Color(color), SeqNum::new(Epoch(1), name as u32));
            match action {
                0 => member.commit(|state, journal| {
                    state.tags.drop_color(color);
                    journal.forget_color(color, state);
                }),
                1 => member.commit(|state, _| state.tags.on_color_trimmed(color, upto)),
                2 => member.commit(|state, _| state.tags.raise_released(color, upto)),
                3..6 => member.commit(|state, _| _ = state.tags.raise_trim(color, &tag(name), upto.above())),
                6..8 => member.commit(|state, _| state.tags.set_last(Lsn(0), color, &tag(name), None)),
                8..16 => member.append(color, name),
                16..21 => member.work(),
                21 => member.journal.allow_colors(),
                22..24 => {
                    known = member.send_to(Some(&known), |_| {}).0.state;
                    prop_assert_eq!(contents(&known), contents(&member.state));
                }
                _ => {
                    let recovered = Journal::recover(member.state.log.commit(), &member.checkpoint()).unwrap();
                    prop_assert_eq!(contents(&recovered.1), contents(&member.state));
                    if name == 0 {
                        (member.journal, member.state) = recovered;
                    }
                }
            }
        }
    }
}
