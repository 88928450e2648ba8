//! The fuzz target for the blocks of a snapshot.

use flexlog_protocol::{Color, ShardId};

use super::state::State;
use crate::{ColorName, ColorRecord, Key, Kind, Revision};

const NEWEST: Revision = Revision(u64::MAX);

/// Every record of an accepted block can be listed, and is saved again unchanged.
pub fn block(input: &[u8]) -> Option<()> {
    let (mut state, mut again) = (State::at(NEWEST), State::at(NEWEST));
    state.restore_block(input)?;
    state.blocks().for_each(|block| assert!(again.restore_block(block.as_bytes()).is_some()));
    assert!(state.entries().count() == state.len() && state.entries().eq(again.entries()));
    assert!(state.colors_of(ShardId(1)).len() <= state.list(Kind::Color, None, usize::MAX).entries.len());
    Some(())
}

/// A block with a name, a plain color, one with labels, and a tombstone.
#[must_use]
pub fn block_seeds() -> Vec<Vec<u8>> {
    let mut state = State::at(NEWEST);
    if let Ok(name) = ColorName::new("orders") {
        let color = |id| ColorRecord::new(Color(id), name.clone(), vec![ShardId(1)]).with_creator(Some(id));
        let labelled = color(2).with_labels([("a".to_owned(), "b".to_owned())].into());
        for record in [color(1), labelled, color(3).into_tombstone()] {
            state.restore(&Key::Color(record.color), Revision(300), &record.into());
        }
        state.restore(&Key::ColorName(name), Revision(1), &Color(1).into());
    }
    state.blocks().map(|block| block.as_bytes().to_vec()).collect()
}
