//! The binary form of records, in memory and in snapshots.

use std::num::NonZeroU64;

use flexlog_protocol::api::Retention;
use flexlog_protocol::{Color, Position, ShardId};

use super::file;
use super::packed::Packed;
use super::state::State;
use crate::level::{BASE_LEVEL, LEVEL};
use crate::nodes::ROOT;
use crate::{ColorName, ColorRecord, Key, Kind, PositionRecord, Revision, Value};

/// Colors of every form, in turn.
fn color(nth: u64) -> ColorRecord {
    let name = ColorName::new(format!("größe \"{nth}\"")).unwrap();
    let plain = ColorRecord::new(Color::new(Position(2), false, nth).unwrap(), name, vec![ShardId(nth as u32 % 2)]);
    match nth % 14 / 2 {
        0 => plain,
        1 => plain.with_creator(Some(u64::MAX - nth)),
        2 => ColorRecord { retention: Retention { max_age_secs: NonZeroU64::new(nth), max_bytes: None }, ..plain },
        3 => plain.with_creator(Some(nth)).with_labels([("a".to_owned(), "b".to_owned())].into()),
        4 => ColorRecord { more: [("creator".to_owned(), "of a later release".into())].into(), ..plain },
        5 => ColorRecord { width: 2, shards: vec![ShardId(0), ShardId(1)], ..plain },
        _ => plain.into_tombstone(),
    }
}

fn state(level: u32, colors: u64) -> State {
    let mut state = State::at(Revision(colors));
    state.restore(&Key::Position(ROOT), Revision(1), &PositionRecord::new(ROOT, None, "a", "").raised_to(level).into());
    for (nth, record) in (1..=colors).map(|nth| (Revision(nth), color(nth))) {
        state.restore(&Key::ColorName(record.name.clone()), nth, &record.color.into());
        state.restore(&Key::Color(record.color), nth, &record.into());
    }
    state
}

fn snapshot(state: &State) -> String {
    let mut bytes = Vec::new();
    assert_eq!(file::write_snapshot(state, &mut bytes).unwrap(), bytes.len() as u64);
    String::from_utf8(bytes).unwrap()
}

#[test]
fn every_form_of_a_color_keeps_its_record() {
    for value in (1..=14).map(|nth| Value::Color(color(nth))) {
        assert_eq!(Packed::new(&value).unpack(), value);
    }
}

#[test]
fn a_color_keeps_its_bytes() {
    let name = ColorName::new("a").unwrap();
    let plain = ColorRecord::new(Color(300), name, vec![ShardId(2)]).with_creator(Some(7));
    assert_eq!(*Packed::new(&plain.clone().into()).0, *b"\0\x02\xac\x02\x01a\0\0\x01\x07\0");
    let bounded = ColorRecord { retention: Retention { max_age_secs: None, max_bytes: NonZeroU64::new(9) }, ..plain };
    assert_eq!(*Packed::new(&bounded.into()).0, *b"\x01\x02\xac\x02\x01a\0\x01\x09\x01\x07\0");
    assert_eq!(*Packed::new(&Color(300).into()).0, *b"\x02\xac\x02");
}

#[test]
fn only_a_large_and_finalized_cluster_is_saved_in_blocks() {
    for (level, colors, format) in [(BASE_LEVEL, 2100, 3), (LEVEL, 20, 3), (LEVEL, 2100, 10)] {
        let state = state(level, colors);
        let text = snapshot(&state);
        assert!(text[9..].starts_with(&format!(r#"{{"flexlog-metadata":{format},"#)));
        let (read, len) = file::scan("journal".as_ref(), text.as_bytes()).unwrap();
        assert!(len == text.len() as u64 && read.entries().eq(state.entries()));
        assert!((len / 2..2 * len).contains(&state.live_bytes()), "{} estimates {len}", state.live_bytes());
    }
}

#[test]
fn a_block_that_is_missing_repeated_or_too_new_is_damage() {
    let text = snapshot(&state(LEVEL, 2100));
    let lines = Vec::from_iter(text.split_inclusive('\n'));
    let refusal = |lines: &[&[&str]]| file::scan("journal".as_ref(), lines.concat().concat().as_bytes()).unwrap_err();
    assert!(refusal(&[&lines[..2], &lines[3..]]).to_string().contains("it is missing"));
    assert!(refusal(&[&lines[..3], &lines[2..]]).to_string().contains("line 4 is damaged: its records are invalid"));
    let block = state(LEVEL, 9).blocks().next().unwrap();
    assert_eq!([8, 9].map(|at| State::at(Revision(at)).restore_block(block.as_bytes())), [None, Some(())]);
}

#[test]
fn a_server_lists_only_the_colors_that_need_its_attention() {
    let state = state(LEVEL, 28);
    let all = || (1..=28).map(color);
    let on_shard = || all().filter(|record| record.shards.contains(&ShardId(1)));
    assert!(state.colors_of(ShardId(1)).into_iter().eq(on_shard().map(|record| record.color)));
    let is_wanted = |(nth, _): &(u64, _)| nth % 14 >= 10 || nth % 14 >= 4 && nth % 2 == 1;
    let listed = state.list_for(Some(ShardId(1)), Kind::Color, None, usize::MAX).entries.into_iter();
    assert!(listed.map(|(_, it)| it.value).eq((1..).zip(all()).filter(is_wanted).map(|(_, record)| record.into())));
}
