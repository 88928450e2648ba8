use std::collections::BTreeMap;
use std::sync::Arc;

use flexlog_protocol::probes::{self, Observer, take_visits};
use flexlog_protocol::table::Block;
use flexlog_protocol::{Body, Entry, Epoch, SeqNum, Tag};
use proptest::prelude::*;

use super::*;
use crate::checkpoint::{Encoder, Tables};
use crate::state::Origin;
use crate::tags::Miss;

/// A state with its journal, over a model of the store.
#[derive(Default)]
struct Member {
    state: State,
    journal: Journal,
    io: Io,
    stored: Vec<u8>,
    rewritten: Vec<u8>,
    written: usize,
    files: BTreeMap<u64, Bytes>,
    pages_read: usize,
    merges_late: bool,
    is_full: bool,
}

fn tag(name: u64) -> Tag {
    Tag::new(if name == 3 { "idempotency-key:kafka:3".into() } else { format!("{name:05}") }).unwrap()
}

/// Keeps only two colors active on this thread, and few pages.
fn keep_few_active() {
    let limit = |name| match name {
        "MAX_ACTIVE" => Some(2),
        "PAGE_CACHE_BYTES" => Some(4000),
        "PAGES_PER_READ" => Some(4),
        _ => None,
    };
    probes::attach(Some(Observer { on_mark: |_| {}, limit }));
}

/// Reads the pages that a state has missed. Returns how many.
fn read_pages(state: &State, files: &BTreeMap<u64, Bytes>) -> usize {
    let Some(mut pages) = state.tags.base().map(|base| base.pages()) else { return 0 };
    pages.evict();
    let wanted = std::mem::take(&mut pages.wanted);
    for page in &wanted {
        let bytes = &files[&page.file][page.offset as usize..][..page.len.into()];
        pages.on_read(*page, Ok(Block::from_bytes(bytes).unwrap()));
    }
    wanted.len()
}

type Contents = (Vec<(Color, Arc<crate::color::ColorState>)>, Vec<u8>, usize, String);

impl Member {
    fn new(chunk_bytes: usize, has_colors: bool) -> Self {
        keep_few_active();
        let mut member = Self::default();
        member.journal.enable(chunk_bytes);
        member.journal.may_have_colors = has_colors;
        member
    }

    /// The colors and the tags, in an encoding that does not depend on which are idle.
    fn contents(&self, state: &State) -> Contents {
        let (mut pass, mut tags) = (Pass::new(false), Vec::new());
        while !pass.encode(state.colors.states(), state.tags.committed(), usize::MAX, &mut tags) {
            read_pages(state, &self.files);
        }
        let totals = format!("{:?}", Vec::from_iter(state.tags.committed().totals_from(Color(0))));
        (state.colors.iter().collect(), tags, state.tags.occupied_slots(), totals)
    }

    /// Repeats a lookup until it has its pages.
    fn look<T>(&mut self, look: impl Fn(&State) -> Result<T, Miss>) -> T {
        loop {
            match look(&self.state) {
                Ok(found) => return found,
                Err(_kept) => self.pages_read += read_pages(&self.state, &self.files),
            }
        }
    }

    fn set_last(&mut self, color: Color, name: u64, last: Option<SeqNum>) {
        self.look(|state| state.tags.last(color, &tag(name)));
        self.commit(|state, _| state.tags.set_last(Lsn(0), color, &tag(name), last).unwrap());
    }

    /// Commits an entry that `change` stands for.
    fn commit(&mut self, change: impl FnOnce(&mut State, &Journal)) {
        let lsn = self.state.log.commit().next();
        let body = Body::Trim { color: Color(0), upto: SeqNum::MIN };
        self.state.append(&Arc::new(Entry { lsn, epoch: Epoch(1), body }), Origin::Leader).unwrap();
        self.state.log.commit_next(lsn);
        change(&mut self.state, &self.journal);
        self.state.tags.commit(lsn);
        self.state.tags.merge(if self.merges_late { 0 } else { self.state.tags.recent() });
        self.state.tags.clean_up();
        self.journal.maintain(&mut self.state, &mut self.io);
    }

    fn append(&mut self, color: Color, name: u64) {
        self.look(|state| state.tags.last(color, &tag(name)));
        self.commit(|state, _| {
            let number = state.colors.stable(color).max(SeqNum::first_of(Epoch(1)));
            state.colors.entry(color).assign(number, 1).unwrap();
            state.tags.set_last(Lsn(0), color, &tag(name), Some(number)).unwrap();
        });
    }

    fn work(&mut self) {
        if self.journal.wants_rewrite(&self.state) {
            self.rewrite();
        }
    }

    /// Takes a step of a rewrite. Returns whether it was the last.
    fn rewrite(&mut self) -> bool {
        let store = JournalReady {
            unused_file: self.files.keys().last().map_or(0, |id| id + 1),
            is_full: self.is_full,
            ..Default::default()
        };
        let is_last = self.journal.advance_rewrite(store, &mut self.state, &mut self.io);
        for output in &self.io.out {
            if let Output::Journal(JournalWrite::AddPageFile(id, bytes)) = output {
                self.files.insert(*id, bytes.clone());
            }
        }
        self.store();
        read_pages(&self.state, &self.files);
        is_last
    }

    /// Writes a checkpoint, and returns what a store would recover.
    fn checkpoint(&mut self) -> Bytes {
        let Persist::Checkpoint { state, .. } = self.journal.checkpoint(&mut self.state, &mut self.io) else {
            panic!("expected a checkpoint")
        };
        self.written += state.len();
        self.store();
        [&self.stored[..], &state].concat().into()
    }

    fn store(&mut self) {
        for output in self.io.out.drain(..) {
            let Output::Journal(write) = output else { panic!("unexpected {output:?}") };
            if let JournalWrite::Append(bytes)
            | JournalWrite::AppendToRewrite(bytes)
            | JournalWrite::AddPageFile(_, bytes) = &write
            {
                self.written += bytes.len();
            }
            write.apply_to(&mut self.stored, &mut self.rewritten);
        }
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
            read_pages(&self.state, &self.files);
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
            while !member.rewrite() {}
            member.checkpoint();
            (member.written, member.merges_late) = (0, true);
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
        let (expected, mut step) = (member.contents(&member.state), 0);
        take_visits();
        let (decoded, _) = member.send_to(None, |member| {
            assert!(take_visits() < 2000);
            step += 1;
            member.append(Color(count / 2 - step), 0);
        });
        assert_eq!(member.contents(&decoded.state), expected);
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
        assert_eq!(
            (member.contents(&decoded.state), decoded.changes.is_some()),
            (member.contents(&member.state), true)
        );
        (0..500).for_each(|name| member.append(Color(name), 0));
        let (decoded, again) = member.send_to(Some(&known), |_| {});
        assert!(decoded.changes.is_none() && again > whole);
        sent
    });
    assert!(sent.iter().all(|bytes| *bytes < 4000), "{sent:?}");
}

#[test]
fn idle_tags_leave_the_memory_and_cost_one_read_each() {
    for count in [3000, 30_000] {
        let (mut member, color) = (Member::new(500, true), Color(1));
        let scattered = |nth: u64| 10 + nth * 7919 % count;
        for nth in 0..count {
            member.append(color, scattered(nth));
            member.work();
        }
        assert!(member.pages_read < count as usize / 50, "a new tag needs no read: {}", member.pages_read);
        // The first may have begun before the last appends.
        for _ in 0..2 {
            while !member.rewrite() {}
        }
        let stored = member.checkpoint();
        assert!(stored.len() < 3 * count as usize, "a start reads {} bytes", stored.len());
        (member.journal, member.state) = Journal::recover(member.state.log.commit(), &stored).unwrap();
        assert_eq!(
            (member.state.tags.committed().lasts.delta_bytes(), member.state.tags.occupied_slots()),
            (0, count as usize)
        );
        for nth in (0..count).step_by(97) {
            member.pages_read = 0;
            let last = member.look(|state| state.tags.last(color, &tag(scattered(nth))));
            assert!(last == Some(SeqNum::new(Epoch(1), nth as u32)) && member.pages_read <= 1);
        }

        // Each listing starts over, and yet the pages that are exhausted are not read again and again.
        let (point, mut forgotten) = (SeqNum::new(Epoch(1), count as u32 / 2), 0);
        member.pages_read = 0;
        while let spent @ [_, ..] = &member.look(|state| state.tags.spent(color, point, |_| true))[..] {
            for tag in spent {
                member.set_last(color, str::from_utf8(tag.as_bytes()).unwrap().parse().unwrap(), None);
                forgotten += 1;
            }
        }
        assert!(forgotten == count / 2 + 1 && member.pages_read < count as usize / 8, "{}", member.pages_read);
    }
}

proptest! {
    #[test]
    fn every_checkpoint_and_snapshot_restores_the_colors_and_tags(
        steps in proptest::collection::vec((0..26, 0..5_u64, 0..4_u64), 0..300),
    ) {
        let (mut member, mut known) = (Member::new(50, false), State::default());
        let limit = |name| match name {
            "MAX_ACTIVE" | "BLOCK_ENTRIES" | "PAGES_PER_READ" => Some(2),
            "UNPAGED_CHUNKS" | "PAGE_CACHE_BYTES" => Some(0),
            _ => None,
        };
        probes::attach(Some(Observer { on_mark: |_| {}, limit }));
        let mut lasts = BTreeMap::new();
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
                6..8 => member.set_last(color, name, None),
                8..16 => member.append(color, name),
                16..19 => member.work(),
                19..21 => _ = member.rewrite(),
                21 => {
 member.journal.allow_colors(); member.is_full = name == 0; }
                22..24 => {
                    known = member.send_to(Some(&known), |_| {}).0.state;
                    prop_assert_eq!(member.contents(&known), member.contents(&member.state));
                }
                _ => {
                    let recovered = Journal::recover(member.state.log.commit(), &member.checkpoint()).unwrap();
                    prop_assert_eq!(member.contents(&recovered.1), member.contents(&member.state));
                    if name == 0 {
                        (member.journal, member.state) = recovered;
                    }
                }
            }
            match action {
                0 => lasts.retain(|(of, _), _| *of != color),
                6..8 => _ = lasts.remove(&(color, tag(name))),
                8..16 => _ = lasts.insert((color, tag(name)), member.state.colors.stable(color).below().unwrap()),
                _ => {}
            }
            let last = member.look(|state| state.tags.last(color, &tag(name)));
            prop_assert_eq!((last, member.state.tags.occupied_slots_of(color) > 0 || last.is_none()), (lasts.get(&(color, tag(name))).copied(), true));
            let mut misses = Vec::new();
            let listed = loop {
                match member.state.tags.slots(color, &[], upto).collect::<Result<Vec<_>, _>>() {
                    Ok(listed) => break listed,
                    Err(miss) => misses.push(miss),
                }
                read_pages(&member.state, &member.files);
            };
            let expected = lasts.iter().filter(|((of, _), last)| *of == color && **last <= upto);
            prop_assert_eq!(listed, Vec::from_iter(expected.map(|((_, tag), last)| (tag.as_bytes().to_vec(), *last))));
        }
    }
}
